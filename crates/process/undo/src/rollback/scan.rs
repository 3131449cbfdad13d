//! Finds the objects of a change set on disk, without changing anything.
//!
//! A power failure or an interrupted rollback can leave an object under any name that it has had
//! (invariant 5). The scan also reconstructs the records that were lost with a host (invariant 2).

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;

use rustc_hash::FxHashMap;

use crate::backup::BackupName;
use crate::error::Context as _;
use crate::inventory::{Recovery, is_own};
use crate::location::is_hidden_name;
use crate::log::change_set::{Author, Binding, ChangeSet, NodeId, Place, location_by};
use crate::log::record::{Event, Record, hash_name};
use crate::{Creation, Error, Location, Result, Root, Snapshot, Stat, nfs};

/// An object of the change set that exists.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) stat: Stat,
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
}

impl Scan {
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
        };
        if scan.changes.lease.is_some() {
            scan.conclude(Record::Released(None));
        }
        let backups = scan.read_backups(root)?;
        for (node, id) in scan
            .changes
            .iter()
            .filter_map(|(node, it)| Some((node, it.id?)))
        {
            scan.by_inode.entry(id.inode).or_default().push(node);
        }
        let mut pending = Vec::new();
        for node in [NodeId::WORKING, NodeId::ROOT] {
            if let Some(stat) = stat(root, &scan.changes.location(node).unwrap_or_default())? {
                scan.add(node, stat, &mut pending);
            }
        }
        scan.is_copied = !root.has_original_inodes
            && scan
                .found
                .get(&NodeId::WORKING)
                .is_some_and(|it| it.is_copy);
        // A copy among the backups is needed only if the original is lost.
        let is_copy = |it: &(NodeId, Location, Stat)| {
            scan.changes[it.0]
                .id
                .is_some_and(|id| id.inode != it.2.id.inode)
        };
        let (copies, originals): (Vec<_>, Vec<_>) = backups.into_iter().partition(is_copy);
        let mut backups = originals.into_iter().chain(copies);
        loop {
            while let Some(directory) = pending.pop() {
                scan.visit(root, recovery, directory, &mut pending)?;
            }
            let Some((node, location, stat)) = backups.next() else {
                break;
            };
            let found = scan.add(node, stat, &mut pending);
            if found.stat.id == stat.id {
                found.backups.push(location);
            }
        }
        for (inode, location) in &snapshot.hidden {
            let directory = location.parent();
            let path = root.resolve(&directory);
            nfs::delete_silly_renamed(&path, |it| it == *inode);
            if directory.is_hidden() {
                // The open file may have kept an expired backup directory from being deleted.
                let _ = crate::backup::keeping_time(&path, || fs::remove_dir(&path));
            }
        }
        for (node, found) in scan.found.iter().rev().filter(|it| it.1.is_copy) {
            let id = scan.changes[*node].id.unwrap_or_default();
            scan.findings
                .push(Record::Object(id, Event::Copied(found.stat.id)));
        }
        Ok(scan)
    }

    /// Returns where `node` is at present.
    pub(crate) fn location(&self, node: NodeId) -> Option<Location> {
        location_by(node, |it| self.found.get(&it)?.names.first()).or_else(|| {
            let found = self.found.get(&node)?;
            found
                .names
                .first()
                .map_or_else(|| found.backups.first().cloned(), |it| self.location_of(it))
        })
    }

    pub(super) fn location_of(&self, place: &Place) -> Option<Location> {
        Some(self.location(place.0)?.child(&place.1))
    }

    /// Returns the node that was at `location` at the checkpoint, if the change set has it, and
    /// where the object is at present.
    pub(crate) fn follow(&self, location: &Location) -> (Option<NodeId>, Option<Location>) {
        let path = location.path();
        let mut node = if path.has_root() {
            NodeId::ROOT
        } else {
            NodeId::WORKING
        };
        let mut names = path.strip_prefix("/").unwrap_or(path).iter();
        while let (rest, Some(name)) = (names.as_path(), names.next()) {
            match self.changes.binding(node, name) {
                Binding { old: Some(old), .. } => node = old,
                Binding {
                    is_changed: true, ..
                } => return (None, None),
                _ => {
                    return (
                        None,
                        self.location(node).map(|it| it.child(rest.as_os_str())),
                    );
                }
            }
        }
        (Some(node), self.location(node))
    }

    /// Returns the node of the existing file `id`.
    pub(crate) fn find(&self, id: crate::FileId) -> Option<NodeId> {
        let is_match = |it: &NodeId| self.found.get(it).is_some_and(|it| it.stat.id == id);
        self.by_inode.get(&id.inode)?.iter().copied().find(is_match)
    }

    /// Returns who has given `node` its present contents.
    pub(super) fn author(&self, node: NodeId) -> Author {
        let (recorded, found) = (&self.changes[node], &self.found[&node]);
        let is_faithful = found.names.is_empty() || found.stat.version.size == recorded.size();
        if recorded.has_foreign_changes {
            Author::Other
        } else if found.is_copy && is_faithful {
            Author::Job
        } else {
            let is_explained = found.is_copy || self.changes.explains_status(recorded, &found.stat);
            match self.changes.author(recorded, found.stat.version) {
                Author::Job if recorded.is_unattributed || !is_explained => Author::Unknown,
                author => author,
            }
        }
    }

    fn conclude(&mut self, record: Record) {
        self.findings.push(record.clone());
        self.changes.apply(record);
    }

    fn add(&mut self, node: NodeId, stat: Stat, pending: &mut Vec<NodeId>) -> &mut Found {
        self.found.entry(node).or_insert_with(|| {
            if stat.is_directory() {
                pending.push(node);
            }
            let is_copy = self.changes[node]
                .id
                .is_some_and(|it| it.inode != stat.id.inode);
            Found {
                stat,
                names: Vec::new(),
                backups: Vec::new(),
                is_copy,
            }
        })
    }

    /// Returns the backups of old objects, and adds the deletions that only their names record.
    fn read_backups(&mut self, root: &Root) -> Result<Vec<(NodeId, Location, Stat)>> {
        let mut backups = Vec::new();
        for directory in self.changes.backup_directories.clone() {
            let Some(directory) = self.changes.location(directory) else {
                continue;
            };
            nfs::revalidate_all(root, [&directory].into_iter());
            match stat(root, &directory)? {
                None => continue,
                // A file server may map the superuser to another user.
                Some(it)
                    if it.is_directory()
                        && (is_own(&root.resolve(&directory))
                            || nfs::is_squashed(&root.resolve(&directory))) => {}
                Some(_) => return Err(missing_backup(root, &directory)),
            }
            for name in list(root, &directory)? {
                let location = directory.child(&name);
                let Some((backup, stat)) = BackupName::decode(&name).zip(stat(root, &location)?)
                else {
                    continue;
                };
                if let Some((parent, name)) = backup.origin
                    && let Some(node) = self.changes.find(parent)
                    && !self.changes.binding(node, name).is_changed
                    && let Some(former) = self.changes.location(node)
                {
                    self.conclude(Record::Found(
                        backup.id,
                        stat.kind(),
                        Some(former.child(name)),
                    ));
                    self.conclude(Record::Object(parent, Event::Restoring(name.to_owned())));
                }
                let is_needed = |it: &NodeId| {
                    !self.changes[*it].is_new() && self.changes[*it].kind == stat.kind()
                };
                backups.extend(
                    self.changes
                        .find(backup.id)
                        .filter(is_needed)
                        .map(|it| (it, location, stat)),
                );
            }
        }
        Ok(backups)
    }

    /// Examines the entries of `directory` that the job has changed, or may have created.
    fn visit(
        &mut self,
        root: &Root,
        recovery: &Recovery,
        directory: NodeId,
        pending: &mut Vec<NodeId>,
    ) -> Result<()> {
        let (Some(parent), node) = (self.location(directory), &self.changes[directory]) else {
            return Ok(());
        };
        let mut names = BTreeSet::from_iter(node.entries.keys().cloned());
        let is_local = nfs::is_local(&root.resolve(&parent));
        if !is_local && node.is_tracked() {
            nfs::revalidate(&root.resolve(&parent));
            nfs::delete_silly_renamed(&root.resolve(&parent), |it| self.by_inode.contains_key(&it));
        }
        if node.is_new() || node.is_listed() && !self.changes.unrecorded.is_empty() {
            let is_old = |name: &OsString| {
                node.claim
                    .as_ref()
                    .is_some_and(|it| it.listing.contains(&hash_name(name)))
            };
            names.extend(list(root, &parent)?.into_iter().filter(|it| !is_old(it)));
        }
        names.retain(|it| !is_hidden_name(it));
        for name in names {
            let (location, place) = (parent.child(&name), (directory, name));
            if !is_local {
                nfs::revalidate(&root.resolve(&location));
            }
            let Some(mut stat) =
                stat(root, &location)?.filter(|_| !recovery.is_stale(root, &location))
            else {
                continue;
            };
            let binding = self.changes.binding(directory, &place.1);
            if stat.kind() == libc::S_IFLNK
                && !binding.is_changed
                && binding
                    .old
                    .is_some_and(|it| self.changes[it].is_directory())
            {
                stat = follow_moved_directory(root, &location, &self.found[&directory].stat)?
                    .unwrap_or(stat);
            }
            let is_copied = self.is_copied && location.path().is_relative();
            let known = if is_copied {
                None
            } else {
                self.find_by_inode(&place, &stat)
            };
            let node = match known.or_else(|| self.find_by_name(binding, &stat, is_copied)) {
                Some(node) if binding.is_changed || binding.old == Some(node) => Some(node),
                known => self.find_unrecorded(&place, &stat, known),
            };
            self.entries.push((
                place.clone(),
                node.map_or(Occupant::Foreign(stat.kind()), Occupant::Node),
            ));
            if let Some(node) = node {
                self.add(node, stat, pending).names.push(place);
            }
        }
        Ok(())
    }

    fn find_by_inode(&self, place: &Place, stat: &Stat) -> Option<NodeId> {
        let binding = self.changes.binding(place.0, &place.1);
        let is_match = |id: &NodeId| {
            let (node, is_expected) = (
                &self.changes[*id],
                [binding.old, binding.current].contains(&Some(*id)),
            );
            let recorded = node.id.unwrap_or_default();
            // An overlay changes the time of creation when it copies a file up.
            let is_same = recorded.is_same_inode(stat.id) || is_expected && !node.is_new();
            let is_near = is_expected
                || self.changes[place.0]
                    .id
                    .is_some_and(|it| it.device == recorded.device);
            // Only a power failure brings back a deleted file. Otherwise its inode has been reused.
            let is_reused = node.is_new()
                && node.names.is_empty()
                && stat.version.changed > node.version.changed
                && stat.id.created.is_none();
            node.kind == stat.kind() && is_same && is_near && !is_reused
        };
        self.by_inode
            .get(&stat.id.inode)?
            .iter()
            .copied()
            .rfind(is_match)
    }

    /// Recognizes a copy that has taken the place of an object.
    fn find_by_name(&self, binding: Binding, stat: &Stat, is_copied: bool) -> Option<NodeId> {
        binding.current.filter(|it| {
            let node = &self.changes[*it];
            let is_untouched = !binding.is_changed && (node.is_directory() || !node.is_tracked());
            let has_version = node.is_tracked() && node.version.has_same_contents(stat.version);
            // The time of a write that a kill has interrupted is known only approximately.
            let is_later_copy = stat.version.size == node.size()
                && self.changes.is_during_change(node, stat.version.modified)
                && !self.changes.is_during_change(node, stat.version.changed);
            node.kind == stat.kind() && (is_copied || is_untouched || has_version || is_later_copy)
        })
    }

    /// Decides whether the job has put an object at `place` with a call whose record is missing.
    fn find_unrecorded(
        &mut self,
        place: &Place,
        stat: &Stat,
        known: Option<NodeId>,
    ) -> Option<NodeId> {
        let (directory, binding) = (
            &self.changes[place.0],
            self.changes.binding(place.0, &place.1),
        );
        let user = rustix::process::geteuid();
        let birth = stat
            .id
            .created
            .map(|_| stat.id.to_words()[2] as i64)
            .filter(|_| known.is_none() && !self.is_copied);
        let changed = if self.is_copied {
            stat.version.modified
        } else {
            stat.version.changed
        };
        // Others can add entries to the job's directory, but not data to its file.
        let times = [
            birth.unwrap_or(changed),
            birth.filter(|_| stat.is_directory()).unwrap_or(changed),
        ];
        let is_pending = binding.is_pending
            && binding.current.is_none()
            && times
                .iter()
                .all(|it| self.changes.is_during_change(directory, *it));
        let is_lazy = (binding.is_changed || directory.is_listed() && binding.old.is_none())
            && times
                .iter()
                .all(|it| self.changes.may_be_unrecorded(directory, *it));
        // Only a link to an unnamed file has data from the start.
        let is_certain = is_pending && stat.version.size == 0;
        let is_possible = is_certain || is_lazy || is_pending && !directory.sharing.is_contended;
        if !is_possible
            || (stat.owner != user.as_raw() && !user.is_root())
            || known.is_some_and(|it| !self.changes[it].is_new())
        {
            return None;
        }
        let parent = directory.id?;
        let id = match known {
            Some(node) => self.changes[node].id?,
            None => {
                let id = crate::FileId {
                    device: parent.device,
                    ..stat.id
                };
                // The rename of a directory always has a durable record.
                let creation = match stat.is_directory() {
                    true => Creation::Directory,
                    false => Creation::Other,
                };
                self.conclude(Record::Created(id, stat.kind(), stat.version, creation));
                id
            }
        };
        self.conclude(Record::Object(parent, Event::Restoring(place.1.clone())));
        self.conclude(Record::Object(
            parent,
            Event::Bound(place.1.clone(), Some(id)),
        ));
        if known.is_none() && !is_certain {
            self.conclude(Record::Object(id, Event::Unattributed));
        }
        self.changes.find(id)
    }
}

fn stat(root: &Root, location: &Location) -> Result<Option<Stat>> {
    root.stat(location)
        .or_else(|error| Err(error).context(format_args!("examine {}", root.describe(location))))
}

fn list(root: &Root, directory: &Location) -> Result<Vec<OsString>> {
    let names = fs::read_dir(root.resolve(directory))
        .and_then(|all| all.map(|it| Ok(it?.file_name())).collect());
    names.or_else(|error| Err(error).context(format_args!("list {}", root.describe(directory))))
}

/// Follows a symbolic link that has replaced a directory, as the user or an administrator may do.
fn follow_moved_directory(root: &Root, link: &Location, parent: &Stat) -> Result<Option<Stat>> {
    if !is_own(&root.resolve(link)) && parent.mode & 0o022 != 0 {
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
