//! Finds the objects of a change set on disk, without changing anything.
//!
//! A power failure or an interrupted rollback can leave an object under any name that it has had
//! (invariant 5). The scan also reconstructs the records that were lost with a host (invariant 2).

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;

use rustc_hash::FxHashMap;

use super::identify::{Likelihood, Sighting};
use super::missing_backup;
use crate::backup::{BackupName, keeping_time};
use crate::error::Context as _;
use crate::inventory::{Recovery, is_own};
use crate::location::is_hidden_name;
use crate::log::change_set::{Author, ChangeSet, NodeId, Place, location_by};
use crate::log::record::{Event, Record, hash_name};
use crate::stat::Time;
use crate::{Creation, Error, FileId, Location, Result, Root, Snapshot, Stat, nfs};

/// An object of the change set that exists.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) stat: Stat,
    /// The names that the program can see, and those among the backups.
    pub(super) names: Vec<Place>,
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

/// What has become of the object that had a certain name at the checkpoint.
#[derive(Debug, Default)]
pub(crate) struct Followed {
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
    pub(super) findings: Vec<Record>,
    by_inode: FxHashMap<u64, Vec<NodeId>>,
    /// Whether the user has copied the job's directory, so that only names identify its files.
    is_copied: bool,
    /// The directories that are found, but not visited yet.
    unvisited: Vec<NodeId>,
}

impl Scan {
    /// Finds out where the files and directories that the job has changed (`changes`) are now.
    /// After a crash or an interrupted rollback, each may be under any name that it has had, or in
    /// a backup directory. Also reconstructs lost records from what is on disk, and collects them
    /// in `findings`.
    pub(super) fn new(
        root: &Root,
        changes: ChangeSet,
        recovery: &Recovery,
        snapshot: &Snapshot,
    ) -> Result<Self> {
        let mut scan = Self {
            changes,
            found: BTreeMap::new(),
            entries: Vec::new(),
            findings: Vec::new(),
            by_inode: FxHashMap::default(),
            is_copied: false,
            unvisited: Vec::new(),
        };
        // A lease is a logged period in which the job may change files. If the log lacks its end,
        // the host has failed, and records from that period may be missing.
        if scan.changes.lease.is_some() {
            scan.conclude(Record::Released(None));
        }
        let backups = scan.read_backups(root)?;
        for (id, node) in scan.changes.iter() {
            if let Some(file) = node.id {
                scan.by_inode.entry(file.inode).or_default().push(id);
            }
        }

        // Search the visible names first, and then the backups.
        scan.add_top_directories(root)?;
        scan.visit_all(root, recovery)?;
        // `add` retains the first object that it sees for a node. Originals therefore come first,
        // and a backup that is a copy is used only if the original is lost.
        let (copies, originals): (Vec<_>, Vec<_>) = backups
            .into_iter()
            .partition(|backup| scan.is_copy(backup.node, &backup.stat));
        for FoundBackup {
            node,
            location,
            stat,
        } in originals.into_iter().chain(copies)
        {
            let found = scan.add(node, stat);
            if found.stat.id == stat.id {
                found.backups.push(location);
            }
            scan.visit_all(root, recovery)?;
        }

        delete_hidden_names(root, snapshot);
        // Record the new identities of copied objects, so that later records can refer to them.
        for (id, found) in scan.found.iter().rev().filter(|(_, found)| found.is_copy) {
            let original = scan.changes[*id].id.unwrap_or_default();
            scan.findings
                .push(Record::Object(original, Event::Copied(found.stat.id)));
        }
        Ok(scan)
    }

    /// Returns the present path of the object `id`: a name that the program can see if it has one,
    /// and otherwise a path in a backup directory. Returns `None` if the scan has not found it.
    pub(crate) fn location(&self, id: NodeId) -> Option<Location> {
        if let Some(visible) = location_by(id, |node| self.found.get(&node)?.names.first()) {
            return Some(visible);
        }
        let found = self.found.get(&id)?;
        match found.names.first() {
            // The object has a name, but a directory above it has been moved to a backup directory.
            Some(place) => self.location_of(place),
            None => found.backups.first().cloned(),
        }
    }

    /// Returns where the entry at `place` is at present.
    pub(super) fn location_of(&self, place: &Place) -> Option<Location> {
        Some(self.location(place.directory)?.child(&place.name))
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
    /// if the undo log mentions it. Resolves the path one component at a time, with the entries
    /// that each directory had at the checkpoint (`binding.old`), so that the job's later renames
    /// are followed.
    pub(crate) fn follow(&self, location: &Location) -> Followed {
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
                return Followed {
                    node: Some(node),
                    location: self.location(node),
                };
            };
            let binding = self.changes.binding(node, name);
            match binding.old {
                Some(old) => node = old,
                // The job has created this name later, so nothing had the path at the checkpoint.
                None if binding.is_changed => return Followed::default(),
                // The log does not mention the rest of the path, which is therefore unchanged below
                // the present location of `node`.
                None => {
                    let location = self
                        .location(node)
                        .map(|directory| directory.child(rest.as_os_str()));
                    return Followed {
                        node: None,
                        location,
                    };
                }
            }
        }
    }

    /// Returns the node of the existing file `id`.
    pub(crate) fn find(&self, id: FileId) -> Option<NodeId> {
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
        if node.has_foreign_changes {
            return Author::Other;
        }
        // Copying changes timestamps, so they prove nothing for a copy. It counts as the job's if
        // it is a backup (which has no visible names), or has the recorded size.
        if found.is_copy && (found.names.is_empty() || found.stat.version.size == node.size()) {
            return Author::Job;
        }
        // An unexplained ctime can mean that another process has written the file and reset its
        // mtime.
        let is_status_explained = found.is_copy || self.changes.explains_status(node, &found.stat);
        match self.changes.author(node, found.stat.version) {
            Author::Job if node.is_unattributed || !is_status_explained => Author::Unknown,
            author => author,
        }
    }

    /// Applies a `record` that the log lacks, and retains it for the log.
    fn conclude(&mut self, record: Record) {
        self.findings.push(record.clone());
        self.changes.apply(record);
    }

    /// Returns whether the object with `stat` has another inode than the one recorded for `id`.
    fn is_copy(&self, id: NodeId, stat: &Stat) -> bool {
        self.changes[id]
            .id
            .is_some_and(|recorded| recorded.inode != stat.id.inode)
    }

    /// Returns what is known about the present state of the object `id`. The first call for an
    /// object records `stat`, and queues a directory for `visit_all`. Later calls ignore `stat`.
    fn add(&mut self, id: NodeId, stat: Stat) -> &mut Found {
        let is_copy = self.is_copy(id, &stat);
        self.found.entry(id).or_insert_with(|| {
            if stat.is_directory() {
                self.unvisited.push(id);
            }
            Found {
                stat,
                names: Vec::new(),
                backups: Vec::new(),
                is_copy,
            }
        })
    }

    /// Adds the job's working directory and `/`, where the search starts. Sets `is_copied` if the
    /// user has replaced the working directory with a copy, in which inode numbers identify
    /// nothing.
    fn add_top_directories(&mut self, root: &Root) -> Result<()> {
        for id in [NodeId::WORKING, NodeId::ROOT] {
            if let Some(stat) = stat(root, &self.changes.location(id).unwrap_or_default())? {
                self.add(id, stat);
            }
        }
        let working = self.found.get(&NodeId::WORKING);
        self.is_copied = !root.has_original_inodes && working.is_some_and(|found| found.is_copy);
        Ok(())
    }

    /// Lists the backup directories, and returns the objects in them that existed at the
    /// checkpoint.
    ///
    /// The job deletes a file by moving it there, under a name that encodes its identity and its
    /// former directory entry. If the record of the deletion is lost, it is reconstructed from that
    /// name.
    fn read_backups(&mut self, root: &Root) -> Result<Vec<FoundBackup>> {
        let mut backups = Vec::new();
        for directory in self.changes.backup_directories.clone() {
            let Some(directory) = self.changes.location(directory) else {
                continue;
            };
            for name in list_backups(root, &directory)? {
                let location = directory.child(&name);
                let (Some(backup), Some(stat)) =
                    (BackupName::decode(&name), stat(root, &location)?)
                else {
                    continue;
                };
                if let Some((parent, entry)) = backup.origin {
                    self.conclude_deletion(parent, entry, backup.id, stat.kind());
                }
                if let Some(node) = self.changes.find(backup.id)
                    && !self.changes[node].is_new()
                    && self.changes[node].kind == stat.kind()
                {
                    backups.push(FoundBackup {
                        node,
                        location,
                        stat,
                    });
                }
            }
        }
        Ok(backups)
    }

    /// Concludes that the job has deleted the entry `name` of `directory`, unless that is recorded.
    /// The entry referred to the object `victim` of the file type `kind`.
    fn conclude_deletion(&mut self, directory: FileId, name: &OsStr, victim: FileId, kind: u32) {
        if let Some(node) = self.changes.find(directory)
            && !self.changes.binding(node, name).is_changed
            && let Some(parent) = self.changes.location(node)
        {
            self.conclude(Record::Found(victim, kind, Some(parent.child(name))));
            self.conclude(Record::Object(directory, Event::Restoring(name.to_owned())));
        }
    }

    /// Visits the unvisited directories, and all that it finds in them.
    fn visit_all(&mut self, root: &Root, recovery: &Recovery) -> Result<()> {
        while let Some(directory) = self.unvisited.pop() {
            self.visit(root, recovery, directory)?;
        }
        Ok(())
    }

    /// Examines the entries of `directory` that the job has changed or may have created, and adds
    /// the existing ones to the scan.
    fn visit(&mut self, root: &Root, recovery: &Recovery, directory: NodeId) -> Result<()> {
        let Some(parent) = self.location(directory) else {
            return Ok(());
        };
        let path = root.resolve(&parent);
        let is_local = nfs::is_local(&path);
        // On NFS, this host's cache may predate the job's changes. A failed host also leaves
        // `.nfsXXXX` names of the job's deleted files, which would keep the directory from being
        // removed.
        if !is_local && self.changes[directory].is_tracked() {
            nfs::revalidate(&path);
            nfs::delete_silly_renamed(&path, |inode| self.by_inode.contains_key(&inode));
        }

        for name in self.names_to_examine(root, directory, &parent)? {
            let location = parent.child(&name);
            if !is_local {
                nfs::revalidate(&root.resolve(&location));
            }
            // Ignore an outdated scratch file from an earlier execution here. `change_host` deletes
            // it.
            if let Some(stat) = stat(root, &location)?
                && !recovery.is_stale(root, &location)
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
        // A failed host may have lost records of created entries. The log then has hashes of the
        // directory's earlier names (`listing`), so the new ones can be found by reading it. All
        // entries of a new directory matter, because they decide whether it can be deleted.
        let may_lack_records = node.is_listed() && !self.changes.unrecorded.is_empty();
        if node.is_new() || may_lack_records {
            let is_old = |name: &OsStr| {
                node.claim
                    .as_ref()
                    .is_some_and(|claim| claim.listing.contains(&hash_name(name)))
            };
            names.extend(
                list(root, location)?
                    .into_iter()
                    .filter(|name| !is_old(name)),
            );
        }
        names.retain(|name| !is_hidden_name(name));
        Ok(names)
    }

    /// Adds the existing directory entry `place`, whose path is `location` and whose object has
    /// `stat`, to the scan. Classifies it as one of the objects in the undo log, or as another
    /// process's.
    fn add_entry(
        &mut self,
        root: &Root,
        place: Place,
        location: &Location,
        mut stat: Stat,
    ) -> Result<()> {
        let binding = self.changes.binding_at(&place);
        // If the job has not touched this directory's name and it is now a symbolic link, the user
        // has moved the directory. Examine the link's target instead.
        let should_be_directory = !binding.is_changed
            && binding
                .old
                .is_some_and(|id| self.changes[id].is_directory());
        if should_be_directory && stat.kind() == libc::S_IFLNK {
            let parent = &self.found[&place.directory].stat;
            stat = follow_moved_directory(root, location, parent)?.unwrap_or(stat);
        }

        let node = match self.recognize(&place, location, &stat) {
            Some(id) if binding.is_changed || binding.old == Some(id) => Some(id),
            // The log does not explain how the object has got this name, so the record may be lost.
            known => self.find_unrecorded(&place, &stat, known),
        };
        match node {
            Some(id) => {
                self.entries.push((place.clone(), Occupant::Node(id)));
                self.add(id, stat).names.push(place);
            }
            None => self.entries.push((place, Occupant::Foreign(stat.kind()))),
        }
        Ok(())
    }

    fn sighting<'a>(&'a self, place: &'a Place, stat: &'a Stat) -> Sighting<'a> {
        let binding = self.changes.binding_at(place);
        Sighting {
            changes: &self.changes,
            place,
            binding,
            stat,
        }
    }

    /// Returns the object of the undo log that the directory entry `place` refers to, or to a copy
    /// of which it refers. `location` is the entry's path, and `stat` describes its present object.
    fn recognize(&self, place: &Place, location: &Location, stat: &Stat) -> Option<NodeId> {
        let sighting = self.sighting(place, stat);
        // In a copy of the job's directory, all inode numbers are different, so only the name
        // counts.
        if self.is_copied && location.path().is_relative() {
            return sighting.expected_object();
        }
        // Several recorded objects can have had this inode number. Prefer the latest.
        if let Some(candidates) = self.by_inode.get(&stat.id.inode)
            && let Some(id) = candidates.iter().rfind(|id| sighting.is_object(**id))
        {
            return Some(*id);
        }
        sighting
            .expected_object()
            .filter(|id| sighting.is_copy_of(*id))
    }

    /// Handles a directory entry `place` that the undo log does not explain. If the timestamps in
    /// `stat` suggest that the job has made it and the record is lost, reconstructs the records,
    /// and returns the object's node. Returns `None` if the entry is another process's.
    ///
    /// `known` is set if the log has the object under another name.
    fn find_unrecorded(
        &mut self,
        place: &Place,
        stat: &Stat,
        known: Option<NodeId>,
    ) -> Option<NodeId> {
        // The creation time dates the entry only if the object was created under this name, and has
        // not been copied. A copy of the job's directory preserves only the modification time.
        let has_birth = stat.id.created.is_some() && known.is_none() && !self.is_copied;
        let birth = has_birth.then(|| stat.id.birth_word() as Time);
        let changed = if self.is_copied {
            stat.version.modified
        } else {
            stat.version.changed
        };
        let likelihood = self.sighting(place, stat).is_made_by_job(birth, changed);

        let user = rustix::process::geteuid();
        let has_other_owner = stat.owner != user.as_raw() && !user.is_root();
        // The job never moves or links an object from the checkpoint without a durable record.
        let is_old = known.is_some_and(|id| !self.changes[id].is_new());
        if likelihood == Likelihood::No || has_other_owner || is_old {
            return None;
        }

        let directory = self.changes[place.directory].id?;
        let id = match known {
            Some(node) => self.changes[node].id?,
            None => self.conclude_creation(stat, directory.device),
        };
        // Record that the job has changed the entry, and which object it refers to.
        self.conclude(Record::Object(
            directory,
            Event::Restoring(place.name.clone()),
        ));
        self.conclude(Record::Object(
            directory,
            Event::Bound(place.name.clone(), Some(id)),
        ));
        // If the object is only possibly the job's, the rollback copies its data before deleting
        // it.
        if known.is_none() && likelihood == Likelihood::Possibly {
            self.conclude(Record::Object(id, Event::Unattributed));
        }
        self.changes.find(id)
    }

    /// Reconstructs the lost record that the job has created the object with `stat`, and returns
    /// the identity in that record. It has the number `device` that the file system had on the
    /// job's former host, so that it matches the other records.
    fn conclude_creation(&mut self, stat: &Stat, device: u64) -> FileId {
        let id = FileId { device, ..stat.id };
        // A rename of a directory always has a durable record, so this directory comes from
        // `mkdir`.
        let creation = if stat.is_directory() {
            Creation::Directory
        } else {
            Creation::Other
        };
        self.conclude(Record::Created(id, stat.kind(), stat.version, creation));
        id
    }
}

/// Deletes the `.nfsXXXX` names of the files that the program had deleted, but still had open, at
/// the checkpoint of `snapshot`. An NFS client removes such a name when the file is closed, which a
/// failed host never does.
fn delete_hidden_names(root: &Root, snapshot: &Snapshot) {
    for (inode, location) in &snapshot.hidden {
        let directory = location.parent();
        let path = root.resolve(&directory);
        nfs::delete_silly_renamed(&path, |found| found == *inode);
        if directory.is_hidden() {
            // The file was in a backup directory, and may have kept it from being deleted when it
            // expired. The call fails harmlessly if the directory still has backups.
            let _ = keeping_time(&path, || fs::remove_dir(&path));
        }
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
