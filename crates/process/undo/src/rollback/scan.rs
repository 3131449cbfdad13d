//! Finds the objects of a change set on disk. It changes nothing but stale `.nfsXXXX` names.
//!
//! A power failure or an interrupted rollback can leave an object under any name that it has had.
//! The scan also reconstructs the last records of the undo log, if they were lost with a host.
//!
//! The *job* is the checkpointed program. An *object* is a file or directory, and a *node* is what
//! the undo log records about it. The *change set* (`changes`) has all nodes. An object is *new* if
//! the job has created it after the checkpoint. Otherwise, its `claim` is the state that was saved
//! before the job's first change. An *entry* (`Place`) is a name in a directory.
//!
//! The job deletes an object from the checkpoint by moving it to a hidden *backup directory*, where
//! it is a *backup*. All other names are *visible*. A *copy* stands for a logged object but has
//! another inode, as after the user has moved the files to another file system.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;

use rustc_hash::FxHashMap;

use super::identify::ExaminedEntry;
use super::missing_backup;
use crate::backup::BackupName;
use crate::error::Context as _;
use crate::inventory::{Catalog, is_own};
use crate::location::is_hidden_name;
use crate::log::change_set::{Author, ChangeSet, NodeId, Place, location_by};
use crate::log::record::{Event, Record, hash_name};
use crate::{Error, FileId, Location, Result, Root, Stat, nfs};

/// An object of the change set that exists.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) stat: Stat,
    /// The names that the program can see, and those among the backups.
    pub(super) visible_names: Vec<Place>,
    pub(super) backups: Vec<Location>,
    /// Whether this is a copy of the recorded object.
    pub(super) is_copy: bool,
}

/// What an entry refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Occupant {
    Node(NodeId),
    /// An object that another process has put there, with its file type.
    Foreign(u32),
}

/// An old object that is among the backups.
struct FoundBackup {
    node: NodeId,
    location: Location,
    stat: Stat,
}

/// A file that did not exist at the checkpoint, and is among the backups.
#[derive(Debug)]
pub(super) struct DeletedFile {
    pub(super) last_name: Location,
    pub(super) backup: Location,
}

/// What has become of the object that had a certain name at the checkpoint.
#[derive(Debug, Default)]
pub(crate) struct Whereabouts {
    /// The object, if the change set has it.
    pub(crate) node: Option<NodeId>,
    /// Where the object is at present, unless it is known to be missing.
    pub(crate) location: Option<Location>,
}

/// The present state of the objects that the job has changed.
#[derive(Debug)]
pub(crate) struct Scan {
    pub(crate) changes: ChangeSet,
    pub(crate) found: BTreeMap<NodeId, Found>,
    /// The existing entries. Each follows that of its directory.
    pub(super) entries: Vec<(Place, Occupant)>,
    /// The records with which a later attempt reaches the same conclusions.
    pub(super) inferred_records: Vec<Record>,
    /// The new files that the job has deleted after another process had written them.
    pub(super) deleted_foreign_data: Vec<DeletedFile>,
    by_inode: FxHashMap<u64, Vec<NodeId>>,
    /// Whether the user has copied the job's directory, so that only names identify its files.
    pub(super) is_working_directory_copy: bool,
    /// The directories that are found, but not visited yet.
    unvisited: Vec<NodeId>,
}

impl Scan {
    /// Finds out where the files and directories that the job has changed (`changes`) are now.
    /// After a crash or an interrupted rollback, each may be under any name that it has had, or in
    /// a backup directory. Also reconstructs lost records from what is on disk, and collects them
    /// in `inferred_records`. `catalog` identifies outdated copies on this host, which are skipped.
    pub(super) fn new(root: &Root, changes: ChangeSet, catalog: &Catalog) -> Result<Self> {
        let mut scan = Self {
            changes,
            found: BTreeMap::new(),
            entries: Vec::new(),
            inferred_records: Vec::new(),
            deleted_foreign_data: Vec::new(),
            by_inode: FxHashMap::default(),
            is_working_directory_copy: false,
            unvisited: Vec::new(),
        };
        // The job logs a lease while it changes files. If that was never released, its host has
        // failed. A release at an unknown time (`None`) marks the last records as possibly lost.
        let has_host_failed = scan.changes.lease.is_some();
        if has_host_failed {
            scan.infer(Record::Released(None));
        }
        // This can add nodes for deletions whose records were lost, so it precedes the indexing.
        let backups = scan.read_backups(root)?;
        scan.index_by_inode();

        // Search the visible names first, and then the backups.
        scan.add_top_directories(root)?;
        scan.visit_all(root, catalog)?;
        scan.add_backups(root, catalog, backups)?;
        scan.record_copies();
        Ok(scan)
    }

    /// Fills `by_inode` with the objects that the undo log mentions.
    fn index_by_inode(&mut self) {
        for (id, node) in self.changes.iter() {
            if let Some(file) = node.id {
                self.by_inode.entry(file.inode).or_default().push(id);
            }
        }
    }

    /// Adds the objects that were found in backup directories to the scan, and searches those that
    /// are directories. A backup that is only a copy of its object counts if the original is lost.
    fn add_backups(
        &mut self,
        root: &Root,
        catalog: &Catalog,
        backups: Vec<FoundBackup>,
    ) -> Result<()> {
        // For each object, `found_or_insert` keeps the first inode that it is given. Backups with
        // another inode are ignored. The originals must therefore come first.
        let (copies, originals): (Vec<_>, Vec<_>) = backups
            .into_iter()
            .partition(|backup| self.is_copy(backup.node, &backup.stat));
        for backup in originals.into_iter().chain(copies) {
            let found = self.found_or_insert(backup.node, backup.stat);
            let is_first_inode_found = found.stat.id == backup.stat.id;
            if is_first_inode_found {
                found.backups.push(backup.location);
            }
            // If this backup is a directory, it may contain the original of a later backup.
            self.visit_all(root, catalog)?;
        }
        Ok(())
    }

    /// Records the new identities of copied objects, so that later records can refer to them.
    fn record_copies(&mut self) {
        for (id, found) in self.found.iter().rev().filter(|(_, found)| found.is_copy) {
            let original = self.changes[*id].id.unwrap_or_default();
            let record = Record::Object(original, Event::Copied(found.stat.id));
            self.inferred_records.push(record);
        }
    }

    /// Returns the present path of the object `id`: a name that the program can see if it has one,
    /// and otherwise a path in a backup directory. Returns `None` if the scan has not found it.
    pub(crate) fn object_location(&self, id: NodeId) -> Option<Location> {
        // Walk up the parent directories, which succeeds only if each has a visible name.
        let first_name = |node: NodeId| self.found.get(&node)?.visible_names.first();
        if let Some(visible) = location_by(id, first_name) {
            return Some(visible);
        }
        let found = self.found.get(&id)?;
        match found.visible_names.first() {
            // The object has a name, but a directory above it has been moved to a backup directory.
            Some(entry) => self.entry_location(entry),
            None => found.backups.first().cloned(),
        }
    }

    /// Returns where `entry` is at present.
    pub(super) fn entry_location(&self, entry: &Place) -> Option<Location> {
        Some(self.object_location(entry.directory)?.child(&entry.name))
    }

    /// Returns the name by which the user knows the object `id`: its present `location`, or its old
    /// one if it is among the backups.
    pub(super) fn name_for_user(&self, id: NodeId, location: &Location) -> Location {
        match self.changes.old_location(id) {
            Some(old_location) if location.is_hidden() => old_location,
            _ => location.clone(),
        }
    }

    /// Returns where the object that had the path `location` at the checkpoint is now, and its node
    /// if the undo log mentions it. Resolves the path one component at a time through the directory
    /// entries as they were at the checkpoint, so that the job's later renames are followed.
    pub(crate) fn locate_old_path(&self, location: &Location) -> Whereabouts {
        let path = location.path();
        let mut node = if path.has_root() {
            NodeId::ROOT
        } else {
            NodeId::WORKING
        };
        let mut names = path.strip_prefix("/").unwrap_or(path).iter();
        loop {
            let rest = names.as_path();
            let Some(name) = names.next() else {
                return Whereabouts {
                    node: Some(node),
                    location: self.object_location(node),
                };
            };
            let logged = self.changes.entry_state(node, name);
            let object_at_checkpoint = logged.old;
            match object_at_checkpoint {
                Some(child) => node = child,
                // The job has created this name later, so nothing had the path at the checkpoint.
                None if logged.is_changed => return Whereabouts::default(),
                // The log does not mention the rest of the path, which is therefore unchanged below
                // the present location of `node`.
                None => {
                    let location = self
                        .object_location(node)
                        .map(|directory| directory.child(rest.as_os_str()));
                    return Whereabouts {
                        node: None,
                        location,
                    };
                }
            }
        }
    }

    /// Returns whether `id` is a regular file that exists only in a backup directory.
    pub(super) fn is_file_without_visible_name(&self, id: NodeId) -> bool {
        let found = self.found.get(&id);
        found.is_some_and(|found| found.visible_names.is_empty() && found.stat.is_file())
    }

    /// Returns the entries that `directory` had at the checkpoint, as far as the undo log mentions
    /// them, each with the object that it referred to. Omits objects that the scan has not found.
    pub(super) fn entries_at_checkpoint(&self, directory: NodeId) -> Vec<(Place, NodeId)> {
        let mut entries = Vec::new();
        for (name, logged) in &self.changes[directory].entries {
            if let Some(id) = logged.old
                && self.found.contains_key(&id)
            {
                entries.push((Place::new(directory, name.clone()), id));
            }
        }
        entries
    }

    /// Returns the node of the existing file `id`.
    pub(crate) fn find_by_identity(&self, id: FileId) -> Option<NodeId> {
        let has_id = |node: &NodeId| {
            self.found
                .get(node)
                .is_some_and(|found| found.stat.id == id)
        };
        self.by_inode.get(&id.inode)?.iter().copied().find(has_id)
    }

    /// Infers from its size and timestamps who has last written the existing object `id`: the job,
    /// another process, or an unknown author. A rollback may discard only the job's own data.
    pub(super) fn author(&self, id: NodeId) -> Author {
        let node = &self.changes[id];
        let found = &self.found[&id];
        // The log itself may record a change by another process.
        if node.has_foreign_changes {
            return Author::Other;
        }
        // Copying changes timestamps, so they prove nothing for a copy. It counts as the job's if
        // it is a backup (which has no visible names), or has the recorded size.
        if found.is_copy
            && (found.visible_names.is_empty() || found.stat.version.size == node.size())
        {
            return Author::Job;
        }

        // An unexplained ctime may mean that another process has written the object and reset its
        // mtime. For a copy, the copying explains it.
        let is_ctime_explained = found.is_copy || self.changes.explains_status(node, &found.stat);
        match self.changes.author(node, found.stat.version) {
            Author::Job if !is_ctime_explained => Author::Unknown,
            // The object itself was only presumed to be the job's.
            Author::Job if node.is_unattributed => Author::Unknown,
            author => author,
        }
    }

    /// Returns whether the object with `stat` has another inode than the one recorded for `id`.
    fn is_copy(&self, id: NodeId, stat: &Stat) -> bool {
        self.changes[id]
            .id
            .is_some_and(|recorded| recorded.inode != stat.id.inode)
    }

    /// Returns what is known about the present state of the object `id`. The first call for an
    /// object records `stat`, and queues a directory for `visit_all`. Later calls ignore `stat`.
    fn found_or_insert(&mut self, id: NodeId, stat: Stat) -> &mut Found {
        let is_copy = self.is_copy(id, &stat);
        self.found.entry(id).or_insert_with(|| {
            if stat.is_directory() {
                self.unvisited.push(id);
            }
            Found {
                stat,
                visible_names: Vec::new(),
                backups: Vec::new(),
                is_copy,
            }
        })
    }

    /// Adds the job's working directory and `/`, where the search starts. Also notes whether the
    /// user has replaced the working directory with a copy, in which inode numbers prove nothing.
    fn add_top_directories(&mut self, root: &Root) -> Result<()> {
        for id in [NodeId::WORKING, NodeId::ROOT] {
            if let Some(stat) = stat(root, &self.changes.location(id).unwrap_or_default())? {
                self.found_or_insert(id, stat);
            }
        }
        // `is_copy_of_original` stays true once the job has been resumed in a copy. The log may
        // have been written in that copy, so also compare with the logged inode (`is_copy`).
        let working = self.found.get(&NodeId::WORKING);
        self.is_working_directory_copy =
            root.is_copy_of_original && working.is_some_and(|found| found.is_copy);
        Ok(())
    }

    /// Lists the backup directories, and returns the objects in them that existed at the
    /// checkpoint. Adds new files that have another process's data to `deleted_foreign_data`.
    ///
    /// The name of a backup encodes the deleted object's identity and its former directory entry.
    /// If the record of the deletion is lost, this reconstructs the record from that name.
    fn read_backups(&mut self, root: &Root) -> Result<Vec<FoundBackup>> {
        let mut backups = Vec::new();
        for directory_node in self.changes.backup_directories.clone() {
            let Some(directory) = self.changes.location(directory_node) else {
                continue;
            };
            for name in list_backups(root, &directory)? {
                let location = directory.child(&name);
                // Skip a name that encodes no identity, or that has just been deleted.
                let (Some(backup), Some(stat)) =
                    (BackupName::decode(&name), stat(root, &location)?)
                else {
                    continue;
                };
                if let Some((former_directory, former_name)) = backup.origin {
                    // This does nothing if the log has the deletion.
                    self.infer_deletion(former_directory, former_name, backup.id, stat.kind());
                }
                if let Some(node) = self.find_old_object(backup.id, stat.kind()) {
                    backups.push(FoundBackup {
                        node,
                        location,
                        stat,
                    });
                } else if self.changes.may_have_foreign_data(backup.id, &stat) {
                    // A new file is not restored, but this one has another process's data to save.
                    // The log lacks that fact if the job has deleted the file in a later epoch.
                    let logged_name = self.changes.location_of_foreign_data(backup.id);
                    let former_name = backup.origin.map(|(_, it)| Location::default().child(it));
                    let last_name = logged_name.or(former_name).unwrap_or(location.clone());
                    self.deleted_foreign_data.push(DeletedFile {
                        last_name,
                        backup: location,
                    });
                }
            }
        }
        Ok(backups)
    }

    /// Returns the node of the object `id` if it existed at the checkpoint. Its file type must be
    /// `kind`, because inode numbers are reused.
    fn find_old_object(&self, id: FileId, kind: u32) -> Option<NodeId> {
        let node = self.changes.find(id)?;
        (!self.changes[node].is_new() && self.changes[node].kind == kind).then_some(node)
    }

    /// Visits the unvisited directories, and all that it finds in them.
    fn visit_all(&mut self, root: &Root, catalog: &Catalog) -> Result<()> {
        while let Some(directory) = self.unvisited.pop() {
            self.visit(root, catalog, directory)?;
        }
        Ok(())
    }

    /// Examines the entries of `directory` that the job has changed or may have created, and adds
    /// the existing ones to the scan. On NFS, first refreshes the cache and deletes stale names.
    fn visit(&mut self, root: &Root, catalog: &Catalog, directory: NodeId) -> Result<()> {
        let Some(parent) = self.object_location(directory) else {
            return Ok(());
        };
        let path = root.resolve(&parent);
        let is_local = nfs::is_local(&path);
        let is_changed_by_job = self.changes[directory].is_claimed_or_new();
        if !is_local && is_changed_by_job {
            // This host's NFS cache may predate the job's changes.
            nfs::revalidate(&path);
            // A failed host leaves `.nfsXXXX` names of the job's deleted files, which would keep
            // the directory from being removed.
            nfs::delete_silly_renamed(&path, |inode| self.by_inode.contains_key(&inode));
        }

        for name in self.names_to_examine(root, directory, &parent)? {
            let location = parent.child(&name);
            if !is_local {
                nfs::revalidate(&root.resolve(&location));
            }
            // Skip an outdated temporary file that the job has left when it last ran on this host.
            // A later stage of the rollback deletes it.
            if let Some(stat) = stat(root, &location)?
                && !catalog.abandoned.is_outdated_copy(root, &location)
            {
                self.add_entry(root, Place::new(directory, name), &location, stat)?;
            }
        }
        Ok(())
    }

    /// Returns the names to look up in `directory`, which is at `location`: those that the undo log
    /// mentions, and possibly those that have appeared since the checkpoint. Omits Plurix's hidden
    /// files.
    fn names_to_examine(
        &self,
        root: &Root,
        directory: NodeId,
        location: &Location,
    ) -> Result<BTreeSet<OsString>> {
        let node = &self.changes[directory];
        let mut names = BTreeSet::from_iter(node.entries.keys().cloned());
        // A failed host may have lost the records of new entries. These are recognizable only if
        // the log lists the old names, as hashes.
        let has_host_failed = !self.changes.unrecorded_periods.is_empty();
        let may_have_unlogged_names = has_host_failed && node.is_listed();
        // In a new directory, all entries matter, because they decide whether it can be deleted.
        if node.is_new() || may_have_unlogged_names {
            let old_hashes = node.claim.as_ref().map(|old_state| &old_state.listing);
            for name in list(root, location)? {
                let is_old = old_hashes.is_some_and(|hashes| hashes.contains(&hash_name(&name)));
                if !is_old {
                    names.insert(name);
                }
            }
        }
        names.retain(|name| !is_hidden_name(name));
        Ok(names)
    }

    /// Adds the existing directory entry, whose path is `location` and whose object has
    /// `stat`, to the scan. Classifies it as one of the objects in the undo log, or as another
    /// process's.
    fn add_entry(
        &mut self,
        root: &Root,
        entry: Place,
        location: &Location,
        mut stat: Stat,
    ) -> Result<()> {
        // The user may have moved a directory and left a link in its place. Examine the target.
        if stat.kind() == libc::S_IFLNK && self.should_be_directory(&entry) {
            let parent = &self.found[&entry.directory].stat;
            stat = follow_moved_directory(root, location, parent)?.unwrap_or(stat);
        }
        match self.recognize_or_infer(&entry, location, &stat) {
            Some(id) => {
                self.entries.push((entry.clone(), Occupant::Node(id)));
                self.found_or_insert(id, stat).visible_names.push(entry);
            }
            None => self.entries.push((entry, Occupant::Foreign(stat.kind()))),
        }
        Ok(())
    }

    /// Returns whether `entry` was a directory at the checkpoint, and the job has not changed it.
    fn should_be_directory(&self, entry: &Place) -> bool {
        let logged = self.changes.entry_state_at(entry);
        !logged.is_changed && logged.old.is_some_and(|id| self.changes[id].is_directory())
    }

    /// Returns the object at `entry`, or `None` if another process has put it there. If the undo
    /// log does not explain the entry, this tries to reconstruct lost records.
    fn recognize_or_infer(
        &mut self,
        entry: &Place,
        location: &Location,
        stat: &Stat,
    ) -> Option<NodeId> {
        let logged = self.changes.entry_state_at(entry);
        match self.recognize(entry, location, stat) {
            // The job has changed this name, or the object had it at the checkpoint.
            Some(id) if logged.is_changed || logged.old == Some(id) => Some(id),
            recognized => self.infer_unlogged_entry(entry, stat, recognized),
        }
    }

    pub(super) fn examine<'a>(&'a self, entry: &'a Place, stat: &'a Stat) -> ExaminedEntry<'a> {
        let logged = self.changes.entry_state_at(entry);
        ExaminedEntry {
            changes: &self.changes,
            entry,
            logged,
            stat,
        }
    }

    /// Returns which of the objects in the undo log the directory entry refers to, either as the
    /// original or as a copy. `location` is the entry's path, and `stat` its present metadata.
    fn recognize(&self, entry: &Place, location: &Location, stat: &Stat) -> Option<NodeId> {
        let examined = self.examine(entry, stat);
        // A relative path is in the job's working directory. In a copy of that, all inode numbers
        // are different, so take the object that the log expects under this name.
        if self.is_working_directory_copy && location.path().is_relative() {
            return examined.expected_object();
        }
        // Several recorded objects can have had this inode number. Prefer the latest.
        if let Some(candidates) = self.by_inode.get(&stat.id.inode)
            && let Some(id) = candidates.iter().rfind(|id| examined.is_object(**id))
        {
            return Some(*id);
        }
        // No inode matches, but the entry may be a copy of the object that the log expects here.
        examined
            .expected_object()
            .filter(|id| examined.is_copy_of(*id))
    }
}

/// Returns the names in the backup `directory`, or none if it does not exist. Fails if it is not
/// the user's own directory, because another user could then supply the contents to restore.
fn list_backups(root: &Root, directory: &Location) -> Result<Vec<OsString>> {
    nfs::revalidate_all(root, [directory].into_iter());
    let Some(stat) = stat(root, directory)? else {
        return Ok(Vec::new());
    };
    let path = root.resolve(directory);
    // With root squashing, root's own directory on a file server has another owner.
    if !stat.is_directory() || !(is_own(&path) || nfs::is_squashed(&path)) {
        return Err(missing_backup(root, directory));
    }
    list(root, directory)
}

/// Like [`Root::stat`], with the path in the error.
fn stat(root: &Root, location: &Location) -> Result<Option<Stat>> {
    // Describing the location takes a system call, so that happens only after an error.
    root.stat(location)
        .or_else(|error| Err(error).context(format_args!("examine {}", root.describe(location))))
}

/// Returns the names in `directory`.
fn list(root: &Root, directory: &Location) -> Result<Vec<OsString>> {
    let names = fs::read_dir(root.resolve(directory))
        .and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    names.or_else(|error| Err(error).context(format_args!("list {}", root.describe(directory))))
}

/// Returns the metadata of the target of `link`, a symbolic link that is where the job had a
/// directory. Users leave such links when they move a directory. Fails if another user may have
/// planted it to redirect the rollback. `parent` is the directory that contains the link.
fn follow_moved_directory(root: &Root, link: &Location, parent: &Stat) -> Result<Option<Stat>> {
    let others_can_plant_links = parent.mode & (libc::S_IWGRP | libc::S_IWOTH) != 0;
    if others_can_plant_links && !is_own(&root.resolve(link)) {
        return Err(Error::Incompatible(format!(
            "cannot roll back the files in {}, which is now a symbolic link of another user; put \
             the directory back",
            root.describe(link)
        )));
    }
    // `stat` does not follow a final symbolic link, but resolves `link/.`.
    stat(root, &link.child(".".as_ref()))
}
