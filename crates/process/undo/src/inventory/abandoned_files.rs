//! Tracks the scratch files that the job leaves behind when it moves to another host, and deletes
//! these *abandoned* files if it returns. A *scratch* file is local to one host, as in `/tmp`. An
//! *outdated copy* is an abandoned file on this host that is unmodified, and belongs to this user.
//!
//! The `Catalog` is a checkpoint's list of files. A `Scan` compares the undo log, which has the
//! job's changes after that checkpoint, with this host's disk. It has one *node* for each file or
//! directory that the log mentions. Its `locate_old_path` takes a path from the checkpoint, and
//! returns the object's present location and its node, if it has one.

use std::collections::BTreeMap;
use std::fs;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::{Catalog, Entry, Relocation, Status, is_own};
use crate::error::Result;
use crate::rollback::Context;
use crate::rollback::scan::Scan;
use crate::{FileId, Location, Root};

/// Maximum number of files that are remembered from before the latest move.
const ABANDONED_MAX: usize = 1 << 14;

/// The state of a copy that the job has abandoned on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AbandonedCopy {
    /// It is as the job has left it. A directory always counts as unmodified.
    Unmodified,
    /// Another process has written it since the job has left.
    Modified,
}

/// The scratch files that the job has left on other hosts.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Abandoned {
    /// The inodes that a name has on other hosts, each with the time at which the job had left.
    copies: BTreeMap<Location, Vec<(FileId, SystemTime)>>,
}

impl Abandoned {
    /// Notes that the job has left the copy `id` of `file` on a host at the time `left_at`.
    pub(super) fn add_copy(&mut self, file: &Location, id: FileId, left_at: SystemTime) {
        let copies = self.copies.entry(file.clone()).or_default();
        copies.retain(|(copy, _)| !copy.is_same_inode(id));
        copies.push((id, left_at));
    }

    /// Forgets the copy of `file` that has the inode of `id`.
    pub(super) fn forget_copy(&mut self, file: &Location, id: FileId) {
        let copies = self.copies.entry(file.clone()).or_default();
        copies.retain(|(copy, _)| !copy.is_same_inode(id));
    }

    pub(super) fn contains(&self, file: &Location) -> bool {
        self.copies.contains_key(file)
    }

    /// Returns the state of `file`, which has the status `now`, if it is a copy that the job has
    /// abandoned on this host.
    pub(super) fn state_of(&self, file: &Location, now: &Status) -> Option<AbandonedCopy> {
        let copies = self.copies.get(file)?;
        let (_, left_at) = copies.iter().find(|(copy, _)| copy.is_same_inode(now.id))?;
        if now.modified <= Some(*left_at) || now.kind() == libc::S_IFDIR {
            Some(AbandonedCopy::Unmodified)
        } else {
            Some(AbandonedCopy::Modified)
        }
    }

    /// Returns whether `file` is an outdated copy that the job has left on this host earlier.
    pub(crate) fn is_outdated_copy(&self, root: &Root, file: &Location) -> bool {
        if !self.copies.contains_key(file) {
            return false;
        }
        let path = root.resolve(file);
        let is_unchanged = |now| self.state_of(file, &now) == Some(AbandonedCopy::Unmodified);
        Status::at(&path).is_some_and(is_unchanged) && is_own(&path)
    }

    /// Deletes the temporary files that the job has left on this host when it moved away earlier.
    fn delete_outdated_copies(&self, context: &Context<'_>) -> Result<()> {
        // In reverse order, a directory is emptied before it is removed.
        for file in self.copies.keys().rev() {
            let path = context.root.resolve(file);
            if self.is_outdated_copy(context.root, file) {
                // Fail if the job may be running on another host by now.
                context.host.check_lease()?;
                // The error is ignored, because a directory that has other files is meant to stay.
                let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir(&path));
            }
        }
        Ok(())
    }

    /// Bounds the list of scratch files that the job has left behind on other hosts. Retains those
    /// whose names are still in `entries`, and at most [`ABANDONED_MAX`] others. A forgotten file
    /// is not deleted if the job returns to its host.
    fn limit(&mut self, entries: &BTreeMap<Location, Entry>) {
        let mut unused_name_count = 0;
        self.copies.retain(|file, copies| {
            if copies.is_empty() {
                return false;
            }
            if entries.contains_key(file) {
                return true;
            }
            unused_name_count += 1;
            unused_name_count <= ABANDONED_MAX
        });
    }
}

impl Catalog {
    /// Does the bookkeeping for scratch files, which are local to a host, before a rollback that
    /// may run on another host than the job did. Deletes the outdated copies from an earlier stay
    /// on this host, and bounds the list of such copies. Then logs the files whose ctime the
    /// rollback will change, and the files that now remain on the previous host.
    pub(crate) fn clean_up_scratch_copies(
        &mut self,
        context: &Context<'_>,
        scan: &Scan,
    ) -> Result<()> {
        self.abandoned.delete_outdated_copies(context)?;
        self.abandoned.limit(&self.entries);
        self.log_upcoming_ctime_changes(context, scan)?;

        let newly_abandoned = self.find_newly_abandoned(context.root, scan);
        self.log_relocation(context, &newly_abandoned, |batch| {
            Relocation::Abandoned(batch, SystemTime::now())
        })
    }

    /// Logs which of the checkpoint's files the rollback is about to touch, so that a later restore
    /// does not mistake their new ctime for a write by another process.
    fn log_upcoming_ctime_changes(&mut self, context: &Context<'_>, scan: &Scan) -> Result<()> {
        let mut files = Vec::new();
        for (file, Entry { status, .. }) in &self.entries {
            // `changed` is the ctime, which is cleared when a file is logged. Do not log it twice.
            if status.changed.is_none() {
                continue;
            }
            let is_path_in_undo_log = scan.locate_old_path(file).node.is_some();
            // The log may also know the inode under another name.
            if is_path_in_undo_log || scan.changes.get(status.id).is_some() {
                files.push((file.clone(), status.id));
            }
        }
        self.log_relocation(context, &files, Relocation::RolledBack)
    }

    /// Returns the scratch files that the job has created or changed on a previous host, and that
    /// this host does not see. The rollback cannot reach them, so the caller records them for
    /// deletion in case the job returns to that host.
    fn find_newly_abandoned(&self, root: &Root, scan: &Scan) -> Vec<(Location, FileId)> {
        let mut files = self.abandoned_checkpoint_files(root, scan);
        // If the job has renamed a file after the checkpoint, the other host may have either name.
        let renamed = files
            .iter()
            .filter_map(|(file, id)| Some((new_name(scan, file)?, *id)));
        files.extend(Vec::from_iter(renamed));

        files.extend(abandoned_new_files(scan));
        files.retain(|(file, _)| self.scratch_space.is_scratch(file));
        files
    }

    /// Returns the disposable scratch files in the checkpoint whose inodes are not on this host.
    fn abandoned_checkpoint_files(&self, root: &Root, scan: &Scan) -> Vec<(Location, FileId)> {
        let mut files = Vec::new();
        for (file, entry) in &self.entries {
            if !entry.is_disposable() || !self.scratch_space.is_scratch(file) {
                continue;
            }

            // Look for the inode under its present name, which the job may have changed.
            let location = scan.locate_old_path(file).location;
            let present = location.and_then(|location| Status::at(&root.resolve(&location)));
            let is_on_this_host = present.is_some_and(|now| now.id.is_same_inode(entry.status.id));
            if !is_on_this_host {
                files.push((file.clone(), entry.status.id));
            }
        }
        files
    }
}

/// Returns the names of the objects that the job has created after the checkpoint, and that `scan`
/// has not found on this host.
fn abandoned_new_files(scan: &Scan) -> Vec<(Location, FileId)> {
    let mut files = Vec::new();
    for (node_id, node) in scan.changes.iter() {
        let is_on_this_host = scan.found.contains_key(&node_id);
        if !node.is_new() || is_on_this_host {
            continue;
        }
        let Some(file_id) = node.id else {
            continue;
        };
        // With hard links, a file has several names.
        for name in &node.names {
            if let Some(location) = scan.changes.location_of(name) {
                files.push((location, file_id));
            }
        }
    }
    files
}

/// Returns the name that `file` has got since the checkpoint, if the job has renamed it or a
/// directory above it.
fn new_name(scan: &Scan, file: &Location) -> Option<Location> {
    // Find the nearest ancestor that the undo log mentions, starting with `file` itself.
    let with_node = |ancestor: Location| {
        scan.locate_old_path(&ancestor)
            .node
            .map(|node| (ancestor, node))
    };
    let (recorded_ancestor, node) = file.ancestors().find_map(with_node)?;

    // Replace that prefix of the path with the ancestor's latest path according to the log.
    let mut latest = file.clone();
    latest.on_rename(&recorded_ancestor, &scan.changes.location(node)?);
    (latest != *file).then_some(latest)
}
