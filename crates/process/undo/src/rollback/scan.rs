//! Finds the objects of a change set on disk, without changing anything.
//!
//! A power failure or an interrupted rollback can leave an object under any name that it has had
//! (invariant 5). The scan also reconstructs the records that were lost with a host (invariant 2).

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;

use rustc_hash::FxHashMap;

use super::identify::{Likelihood, Sighting};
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
    /// Searches the job's directory, the rest of the file system and the backups for the objects of
    /// `changes`.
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
        // A lease without an end has been lost with its host.
        if scan.changes.lease.is_some() {
            scan.conclude(Record::Released(None));
        }
        let backups = scan.read_backups(root)?;
        for (id, node) in scan.changes.iter() {
            if let Some(file) = node.id {
                scan.by_inode.entry(file.inode).or_default().push(id);
            }
        }

        scan.add_top_directories(root)?;
        scan.visit_all(root, recovery)?;
        // A copy among the backups is needed only if the original is lost.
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
        for (id, found) in scan.found.iter().rev().filter(|(_, found)| found.is_copy) {
            let original = scan.changes[*id].id.unwrap_or_default();
            scan.findings
                .push(Record::Object(original, Event::Copied(found.stat.id)));
        }
        Ok(scan)
    }

    /// Returns where the object `id` is at present. That may be among the backups.
    pub(crate) fn location(&self, id: NodeId) -> Option<Location> {
        if let Some(visible) = location_by(id, |it| self.found.get(&it)?.names.first()) {
            return Some(visible);
        }
        let found = self.found.get(&id)?;
        match found.names.first() {
            // A directory above the object is among the backups.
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

    /// Follows the object that was at `location` at the checkpoint through the job's renames.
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
                // The name did not exist before the job's change.
                None if binding.is_changed => return Followed::default(),
                // The job has not touched the rest of the path.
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

    /// Returns who has given the existing object `id` its present contents.
    pub(super) fn author(&self, id: NodeId) -> Author {
        let node = &self.changes[id];
        let found = &self.found[&id];
        if node.has_foreign_changes {
            return Author::Other;
        }
        // The timestamps of a copy reveal nothing. It is trusted if it is a backup, or has the
        // recorded size.
        if found.is_copy && (found.names.is_empty() || found.stat.version.size == node.size()) {
            return Author::Job;
        }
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

    /// Notes that the object `id` exists with `stat`, unless it has been found before.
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

    /// Adds the job's directory and `/`, and notices whether the user has copied the former.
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

    /// Returns the backups of old objects, and adds the deletions that only their names record.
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

    /// Examines the entries of `directory` that the job has changed, or may have created.
    fn visit(&mut self, root: &Root, recovery: &Recovery, directory: NodeId) -> Result<()> {
        let Some(parent) = self.location(directory) else {
            return Ok(());
        };
        let path = root.resolve(&parent);
        let is_local = nfs::is_local(&path);
        if !is_local && self.changes[directory].is_tracked() {
            nfs::revalidate(&path);
            nfs::delete_silly_renamed(&path, |inode| self.by_inode.contains_key(&inode));
        }

        for name in self.names_to_examine(root, directory, &parent)? {
            let location = parent.child(&name);
            if !is_local {
                nfs::revalidate(&root.resolve(&location));
            }
            if let Some(stat) = stat(root, &location)?
                && !recovery.is_stale(root, &location)
            {
                self.add_entry(root, Place::new(directory, name), &location, stat)?;
            }
        }
        Ok(())
    }

    /// Returns the recorded names of `directory`, which is at `location`. If the job may have
    /// created names without a record, adds all that are not known to be old.
    fn names_to_examine(
        &self,
        root: &Root,
        directory: NodeId,
        location: &Location,
    ) -> Result<BTreeSet<OsString>> {
        let node = &self.changes[directory];
        let mut names = BTreeSet::from_iter(node.entries.keys().cloned());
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

    /// Adds the entry at `place` and `location`, which refers to an object with `stat`.
    fn add_entry(
        &mut self,
        root: &Root,
        place: Place,
        location: &Location,
        mut stat: Stat,
    ) -> Result<()> {
        let binding = self.changes.binding_at(&place);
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
            // The log does not explain how the object has got this name.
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

    /// Returns the recorded object that the one with `stat` at `place` and `location` is, or is a
    /// copy of.
    fn recognize(&self, place: &Place, location: &Location, stat: &Stat) -> Option<NodeId> {
        let sighting = self.sighting(place, stat);
        if self.is_copied && location.path().is_relative() {
            return sighting.expected_object();
        }
        if let Some(candidates) = self.by_inode.get(&stat.id.inode)
            && let Some(id) = candidates.iter().rfind(|id| sighting.is_object(**id))
        {
            return Some(*id);
        }
        sighting
            .expected_object()
            .filter(|id| sighting.is_copy_of(*id))
    }

    /// Returns the node of the object with `stat` if the job may have put it at `place` with a call
    /// whose record is missing, and adds that record. The object may be `known` by another name.
    fn find_unrecorded(
        &mut self,
        place: &Place,
        stat: &Stat,
        known: Option<NodeId>,
    ) -> Option<NodeId> {
        // A copy preserves only the modification time. A known object is older than its new name.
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
        // Moving or linking an old object always has a durable record.
        let is_old = known.is_some_and(|id| !self.changes[id].is_new());
        if likelihood == Likelihood::No || has_other_owner || is_old {
            return None;
        }

        let directory = self.changes[place.directory].id?;
        let id = match known {
            Some(node) => self.changes[node].id?,
            None => self.conclude_creation(stat, directory.device),
        };
        self.conclude(Record::Object(
            directory,
            Event::Restoring(place.name.clone()),
        ));
        self.conclude(Record::Object(
            directory,
            Event::Bound(place.name.clone(), Some(id)),
        ));
        if known.is_none() && likelihood == Likelihood::Possibly {
            self.conclude(Record::Object(id, Event::Unattributed));
        }
        self.changes.find(id)
    }

    /// Concludes that the job has created the object with `stat`. Returns its identity on the
    /// job's former host, where its file system had the number `device`.
    fn conclude_creation(&mut self, stat: &Stat, device: u64) -> FileId {
        let id = FileId { device, ..stat.id };
        // The rename of a directory always has a durable record, so a directory is from `mkdir`.
        let creation = if stat.is_directory() {
            Creation::Directory
        } else {
            Creation::Other
        };
        self.conclude(Record::Created(id, stat.kind(), stat.version, creation));
        id
    }
}

/// Deletes the hidden names that NFS has given to the files which the program had deleted, but
/// still open, at the checkpoint of `snapshot`.
fn delete_hidden_names(root: &Root, snapshot: &Snapshot) {
    for (inode, location) in &snapshot.hidden {
        let directory = location.parent();
        let path = root.resolve(&directory);
        nfs::delete_silly_renamed(&path, |it| it == *inode);
        if directory.is_hidden() {
            // The open file may have kept an expired backup directory from being deleted.
            let _ = keeping_time(&path, || fs::remove_dir(&path));
        }
    }
}

/// Returns the names in a backup `directory`, which need not exist. Fails if another user may have
/// planted it.
fn list_backups(root: &Root, directory: &Location) -> Result<Vec<OsString>> {
    nfs::revalidate_all(root, [directory].into_iter());
    let Some(stat) = stat(root, directory)? else {
        return Ok(Vec::new());
    };
    let path = root.resolve(directory);
    // A file server may map the superuser to another user.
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

/// Follows a symbolic link that has replaced a directory, as the user or an administrator may do.
fn follow_moved_directory(root: &Root, link: &Location, parent: &Stat) -> Result<Option<Stat>> {
    let others_can_plant_links = parent.mode & (libc::S_IWGRP | libc::S_IWOTH) != 0;
    if others_can_plant_links && !is_own(&root.resolve(link)) {
        return Err(Error::Incompatible(format!(
            "cannot roll back the files in {}, which is now a symbolic link of another user; put \
             the directory back",
            root.describe(link)
        )));
    }
    stat(root, &link.child(".".as_ref()))
}

/// Returns the error for a backup that a rollback needs.
pub(super) fn missing_backup(root: &Root, backup: &Location) -> Error {
    Error::Incompatible(format!(
        "cannot roll back the program's files, because the backup {} was deleted or replaced; put \
         it back, or start over with a new --dir",
        root.describe(backup)
    ))
}
