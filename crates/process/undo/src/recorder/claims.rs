//! Adds objects to the change set, claims them before their first change (invariant 1), and
//! notices the changes of other processes (invariant 3).

use std::fs::File;

use super::{INSPECT, Recorder, State};
use crate::backup::BackupName;
use crate::error::Context as _;
use crate::inventory::Role;
use crate::location::is_hidden_name;
use crate::log::change_set::{ChangeSet, NodeId};
use crate::log::record::{Event, Record};
use crate::mutant::Mutant;
use crate::nfs::FileSystem;
use crate::stat::{Attributes, SECOND, Time, Version, now};
use crate::{Caller, Error, FileId, Location, Result, Stat, is_unlinked, procfs};

/// The only file in the job's `--dir` that the job may change.
const REQUESTS: &str = "plurix-control/requests";
/// Maximum difference between a file server's clock and this host's until it has been measured.
const SKEW_MAX: Time = 60 * SECOND;
/// Maximum error of a measured difference.
const SKEW_TOLERANCE: Time = 2 * SECOND;

impl Recorder {
    /// Adds an object of `caller` to the change set. Returns `None` if no rollback could reach it.
    ///
    /// # Errors
    /// [`Error::Busy`] if another thread is changing the object's name.
    pub(super) fn introduce(
        &self,
        caller: &mut dyn Caller,
        file: &File,
        stat: &Stat,
    ) -> Result<Option<NodeId>> {
        if stat.links == 0 || self.file_system(file, stat) == FileSystem::Virtual {
            return Ok(None);
        }
        if let Some(node) = self.state().changes.find(stat.id) {
            return Ok(Some(node));
        }

        let _paths = self.paths.read();
        let Some(location) = self.locate(caller, file) else {
            return Ok(None);
        };
        // A command such as `plurix checkpoint` appends its request to this file.
        if self.is_in_job_directory(&location) && location.path().ends_with(REQUESTS) {
            return Ok(None);
        }
        let name = if is_deleted(&location) {
            self.other_name(stat.id.inode)
        } else {
            // The user may have redirected the job's output to its `--dir`.
            if self.root.output(stat.id).is_none() {
                self.check_unprotected(&location)?;
            }
            Some(location)
        };
        // An earlier checkpoint may need a file that has only a backup.
        if name.is_none() && self.backups.links(stat.id.device, stat.id.inode) == 0 {
            return Ok(None);
        }
        self.record_found(stat, name)
    }

    /// Records an old object with its `name`, and with a name outside scratch space if it has one.
    fn record_found(&self, stat: &Stat, name: Option<Location>) -> Result<Option<NodeId>> {
        let anchor = self.state().hard_links.anchors.get(&stat.id.inode).cloned();
        let anchor = anchor.filter(|it| self.root.refers_to(it, stat.id.inode));
        self.record_working_directory()?;

        let state = &mut *self.state();
        // Another thread may just have created the object, or moved it.
        if let Some(node) = state.changes.find(stat.id) {
            return Ok(Some(node));
        }
        if name.as_ref().is_some_and(|it| state.changes.is_pending(it)) {
            return Err(Error::Busy);
        }
        if anchor.is_some() {
            self.record(state, Record::Found(stat.id, stat.kind(), anchor));
        }
        self.record(state, Record::Found(stat.id, stat.kind(), name));
        Ok(state.changes.find(stat.id))
    }

    /// Records the identity of the job's directory once per epoch. By that, a rollback recognizes a
    /// copy of the directory.
    fn record_working_directory(&self) -> Result<()> {
        let is_recorded = self.state().changes[NodeId::WORKING].id.is_some();
        if !is_recorded && let Some(stat) = self.root.stat(&Location::default()).context(INSPECT)? {
            let found = Record::Found(stat.id, stat.kind(), Some(Location::default()));
            self.record(&mut self.state(), found);
        }
        Ok(())
    }

    /// Returns the location of a `file` of `caller`, preferably one in the job's directory. There
    /// is none if only the caller's container has mounted the file system.
    pub(super) fn locate(&self, caller: &mut dyn Caller, file: &File) -> Option<Location> {
        let paths = caller.locate(file);
        let locations = paths.iter().map(|path| self.root.locate(path));
        if let Some(location) = locations.min_by_key(|it| it.path().has_root()) {
            return Some(location);
        }

        // A container's own tmpfs ends with the container, so its files need no rollback.
        let is_tmpfs = rustix::fs::fstatfs(file).is_ok_and(|it| it.f_type == libc::TMPFS_MAGIC);
        if !is_tmpfs && self.warnings.container.is_first() {
            let path = procfs::path_of(file).read_link().unwrap_or_default();
            self.warn(format!(
                "changes to {} cannot be rolled back, because only a container of the job has \
                 mounted its file system",
                path.display()
            ));
        }
        None
    }

    /// Claims a reserved object before its first change, or else compares its version with the
    /// recorded one (invariants 1 and 3).
    pub(super) fn claim(&self, node: NodeId, file: &File, stat: &Stat) -> Result<()> {
        if self.state().changes[node].is_tracked() {
            self.verify(stat);
            return Ok(());
        }
        let attributes = Attributes::read(file, stat);
        let has_own_clock = self.file_system(file, stat) != FileSystem::Local;

        let mut state = self.state();
        if has_own_clock && !state.changes.clocks.contains_key(&stat.id.device) {
            self.record(
                &mut state,
                Record::Clock(stat.id.device, -SKEW_MAX..SKEW_MAX),
            );
        }
        let claimed = Event::Claimed(stat.version, attributes);
        self.record(&mut state, Record::Object(stat.id, claimed));
        self.on_claimed(&mut state, stat);
        self.journal.require();

        let Some(location) = state.changes.location(node) else {
            return Ok(());
        };
        if !stat.is_directory() {
            state
                .inventory_changes
                .on_changed(&self.scratch_space, &location, Role::Changed);
        }
        drop(state);
        // Scratch files are restored from the checkpoint, so they need no position marker.
        if !self.scratch_space.is_temporary(&location) {
            self.marker.advance(&self.root, &self.journal)?;
        }
        Ok(())
    }

    /// Records that the job is about to change a new or claimed object. The record is durable
    /// before the change, unless that can be lazy (invariant 2).
    pub(super) fn announce(&self, id: FileId, event: Event) {
        // A rollback restores only the aspects of an old object that the job has changed, so the
        // first change to an aspect is part of the claim.
        let changed_aspects = |state: &State| {
            let old = state.changes.get(id).filter(|node| !node.is_new())?;
            Some((old.access, old.has_new_attributes))
        };
        let state = &mut *self.state();
        let aspects_before = changed_aspects(state);
        self.record(state, Record::Object(id, event));
        let extends_claim = changed_aspects(state) != aspects_before;

        let node = state.changes.get(id);
        assert!(
            node.is_none_or(|it| it.is_tracked()),
            "invariant 1: the object has no claim"
        );
        let is_contended = node.is_some_and(|it| it.sharing.is_contended);
        if !self.is_lazy() || extends_claim || is_contended {
            self.journal.require();
        }
        self.on_own_change(state, id);
    }

    /// Records that the job has changed an object from version `before` to `after`.
    pub(super) fn confirm(&self, id: FileId, before: Version, after: Version) {
        let state = &mut *self.state();
        self.record(state, Record::Object(id, Event::Changed(after)));

        // A new timestamp from a file server measures the difference between its clock and ours.
        if let Some(known) = state.changes.clocks.get(&id.device)
            && after.changed != before.changed
        {
            let skew = after.changed - now();
            let measured = skew - SKEW_TOLERANCE..skew + SKEW_TOLERANCE;
            if (measured.end - known.end).abs() > SKEW_TOLERANCE / 2 {
                self.record(state, Record::Clock(id.device, measured));
            }
        }
    }

    /// Records the current version of a reserved object, and who has caused it.
    pub(super) fn verify(&self, stat: &Stat) {
        if Mutant::UncheckedVersion.is_active() {
            return;
        }
        let state = self.state();
        let node = state.changes.get(stat.id).filter(|it| it.is_tracked());
        let is_foreign = node.is_some_and(|it| !it.explains(stat.version));
        let has_unconfirmed_change = node.is_some_and(|it| it.change.is_some());
        drop(state);

        if is_foreign {
            self.record_last_append(stat);
            self.record_event(stat.id, Event::Foreign(stat.version));
        } else if has_unconfirmed_change {
            self.record_event(stat.id, Event::Changed(stat.version));
        } else {
            self.verify_status(stat);
        }
    }

    /// Records that another process may have overwritten a file without changing its version. Call
    /// this before the job advances the file's status change time.
    pub(super) fn verify_status(&self, stat: &Stat) {
        let is_suspect = |changes: &ChangeSet| {
            changes.get(stat.id).is_some_and(|node| {
                node.is_tracked()
                    && !node.is_unattributed
                    && node.version.has_same_contents(stat.version)
                    && !changes.explains_status(node, stat)
            })
        };
        // The grant is checked first, because its changes move from there to the change set.
        if !self.has_unrecorded_changes(stat.id) && is_suspect(&self.state().changes) {
            self.record_event(stat.id, Event::Unattributed);
        }
    }

    /// Records where a granted append has ended up, now that another process has written too.
    fn record_last_append(&self, stat: &Stat) {
        let state = self.state();
        let Some(change) = state.changes.get(stat.id).and_then(|it| it.change.clone()) else {
            return;
        };
        let Some(location) = state.changes.location_of_file(stat.id) else {
            return;
        };
        drop(state);
        let Some(append) = change.find_append(&self.root, &location, stat.version.size) else {
            return;
        };
        // The first record withdraws the intended bytes, and the second skips the foreign ones.
        for size in [append.intended.start, append.actual.start] {
            self.record_event(stat.id, Event::Foreign(stat.version.with_size(size)));
        }
        self.confirm_append(stat.id, append.actual);
    }
}

/// Returns whether an open file with this `location` is one that the program has deleted.
fn is_deleted(location: &Location) -> bool {
    let path = location.path();
    let name = path.file_name().unwrap_or_default();
    if is_hidden_name(name) {
        // The other hidden files have never been the program's.
        BackupName::decode(name).is_some() || crate::strip_deleted(path).is_some()
    } else {
        is_unlinked(path)
    }
}
