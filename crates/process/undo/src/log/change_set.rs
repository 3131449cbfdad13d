//! The state machine of the undo log: the objects that a job has changed, with their former and
//! their current names and versions. It performs no I/O.
//!
//! The recorder has the change set of the current epoch. A rollback builds one from all records
//! since its checkpoint, in which the first claim of each object or name takes precedence.
//!
//! Each object has a *node*. Its *version* is its size and its times, and its *claim* is its state
//! before the job's first change. The *occupant* of a directory entry is the object it refers to.
//!
//! The *recorder* logs the running job's changes. An *epoch* is the time since a checkpoint. An
//! object is *new* if the job has created it in that time, and *old* otherwise. The job announces
//! each change, which is *unfinished* (for an entry: *pending*) until its result is logged too. A
//! *lease* is a logged period in which the job may change files.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::ops::{Index, Range};
use std::path::Component;

use rustc_hash::{FxHashMap, FxHashSet};

pub(crate) use super::authorship::Author;
use super::authorship::TIMESTAMP_LAG;
pub(crate) use super::node::{Access, Claim, EntryState, IfNameTaken, Node};
pub(crate) use super::place::{Place, location_by};
use super::record::{Change, ChangeKind, Event, Lease, Record};
use crate::backup::BeforeImage;
use crate::stat::{Attributes, Time, Version};
use crate::{FileId, Location, Stat};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct NodeId(usize);

impl NodeId {
    /// The job's working directory, and the root of the file system.
    pub(crate) const WORKING: Self = Self(0);
    pub(crate) const ROOT: Self = Self(1);
}

/// An `object` that is gaining or losing a name in `directory`.
#[derive(Debug)]
struct Renaming {
    directory: NodeId,
    object: NodeId,
}

#[derive(Debug)]
pub(crate) struct ChangeSet {
    nodes: Vec<Node>,
    pub(super) by_id: FxHashMap<FileId, NodeId>,
    claimed: Vec<NodeId>,
    pub(crate) backup_directories: Vec<NodeId>,
    /// The first name that the job has taken from each object with foreign data and no old name.
    pub(super) taken_names: FxHashMap<NodeId, Location>,
    /// For each device with a server, the bounds of the difference between its clock and ours.
    pub(crate) clocks: BTreeMap<u64, Range<Time>>,
    pub(crate) lease: Option<Lease>,
    /// The objects that have changed under the current lease.
    changed_under_lease: FxHashSet<NodeId>,
    /// The changes of names that the next version of their directory will date.
    renamings: Vec<Renaming>,
    /// The periods in which changes may have lost their records.
    pub(crate) unrecorded_periods: Vec<Range<Time>>,
    pub(crate) is_forfeited: bool,
    /// Whether a rollback has preserved the data of unknown authors, and begun to change entries.
    pub(super) is_rolling_back: bool,
}

impl Default for ChangeSet {
    /// Returns a change set that knows only the job's working directory and `/`.
    fn default() -> Self {
        Self {
            // These are `NodeId::WORKING` and `NodeId::ROOT`.
            nodes: vec![Node::of_kind(libc::S_IFDIR), Node::of_kind(libc::S_IFDIR)],
            by_id: FxHashMap::default(),
            claimed: Vec::new(),
            backup_directories: Vec::new(),
            taken_names: FxHashMap::default(),
            clocks: BTreeMap::new(),
            lease: None,
            changed_under_lease: FxHashSet::default(),
            renamings: Vec::new(),
            unrecorded_periods: Vec::new(),
            is_forfeited: false,
            is_rolling_back: false,
        }
    }
}

impl Index<NodeId> for ChangeSet {
    type Output = Node;

    fn index(&self, node: NodeId) -> &Node {
        &self.nodes[node.0]
    }
}

impl ChangeSet {
    /// Returns the object `id`. A new one that the job has deleted is not found, because another
    /// file can reuse its identity.
    pub(crate) fn find(&self, id: FileId) -> Option<NodeId> {
        let exists = |it: &NodeId| !self[*it].is_new() || !self[*it].names.is_empty();
        self.by_id.get(&id).copied().filter(exists)
    }

    /// Returns the name at which the job has found the data of another process in `node`, provided
    /// that the object had no name at the checkpoint, and that the job has moved or deleted it.
    pub(crate) fn taken_name(&self, node: NodeId) -> Option<&Location> {
        self.taken_names.get(&node)
    }

    /// Returns a name of the file `id`, even if the job has deleted it, provided that the job has
    /// created it and another process has written it.
    pub(crate) fn location_of_foreign_data(&self, id: FileId) -> Option<Location> {
        let node = *self.by_id.get(&id)?;
        if !self[node].is_new_with_foreign_data() {
            return None;
        }
        self.location(node)
            .or_else(|| self.taken_name(node).cloned())
    }

    /// Returns whether the job has created the file `id`, and another process may have written the
    /// data that it has in the state `now`.
    pub(crate) fn may_have_foreign_data(&self, id: FileId, now: &Stat) -> bool {
        self.by_id.get(&id).is_some_and(|&node| {
            let node = &self[node];
            let is_suspect =
                node.has_foreign_changes || self.author(node, now.version) != Author::Job;
            node.is_new() && now.is_file() && !now.is_empty() && is_suspect
        })
    }

    pub(crate) fn get(&self, id: FileId) -> Option<&Node> {
        Some(&self[self.find(id)?])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        self.nodes
            .iter()
            .enumerate()
            .map(|(index, node)| (NodeId(index), node))
    }

    /// Returns the number of objects.
    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Iterates over the old objects that the job has changed.
    pub(crate) fn claimed(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        self.claimed.iter().map(|it| (*it, &self[*it]))
    }

    /// Returns what is known about the entry `name` of `directory`, which may be nothing.
    pub(crate) fn entry_state(&self, directory: NodeId, name: &OsStr) -> EntryState {
        self[directory]
            .entries
            .get(name)
            .copied()
            .unwrap_or_default()
    }

    pub(crate) fn entry_state_at(&self, place: &Place) -> EntryState {
        self.entry_state(place.directory, &place.name)
    }

    /// Returns whether the job has announced a change to the directory entry at `location` whose
    /// result is not recorded yet. That includes the creation of a directory above it.
    pub(crate) fn is_pending(&self, location: &Location) -> bool {
        // Walk down the path. Relative paths start at the job's working directory.
        let mut directory = NodeId::WORKING;
        let mut is_pending = false;
        for component in location.path().components() {
            if component == Component::RootDir {
                directory = NodeId::ROOT;
                continue;
            }
            let entry = self.entry_state(directory, component.as_os_str());
            is_pending = entry.is_pending;
            // If an ancestor is not known to exist, the answer is whether it is being created.
            let Some(child) = entry.current else { break };
            directory = child;
        }
        is_pending
    }

    /// Returns the current location of `node`, if it has a name.
    pub(crate) fn location(&self, node: NodeId) -> Option<Location> {
        location_by(node, |it| self[it].names.last())
    }

    /// Returns the current location of the object `id`, if it is known and has a name.
    pub(crate) fn location_of_file(&self, id: FileId) -> Option<Location> {
        self.location(self.find(id)?)
    }

    /// Returns the current location of the entry at `place`.
    pub(crate) fn location_of(&self, place: &Place) -> Option<Location> {
        Some(self.location(place.directory)?.child(&place.name))
    }

    /// Returns the location that an old `node` had before the job's changes.
    pub(crate) fn old_location(&self, node: NodeId) -> Option<Location> {
        location_by(node, |it| self[it].old_name.as_ref())
    }

    /// Returns whether the job has taken the old name of `node` from it.
    pub(crate) fn was_moved(&self, node: NodeId) -> bool {
        let old_name = self[node].old_name.as_ref();
        old_name.is_some_and(|it| self.entry_state_at(it).current != Some(node))
    }

    /// Updates the change set with the next `record` of the undo log. The recorder calls this as it
    /// writes records, and a rollback as it reads them.
    pub(crate) fn apply(&mut self, record: Record) {
        match record {
            // These two introduce an old and a new object.
            Record::Found(id, kind, location) => self.on_found(id, kind, location),
            Record::Created(id, kind, version, creation) => {
                let node = self.add(Node {
                    creation: Some(creation),
                    version,
                    ..Node::of_kind(kind)
                });
                self.set_file_id(node, id);
            }
            // The job may keep writing a file that it has both created and deleted. No rollback
            // restores that file, but its version shows whether its backup has another's data.
            Record::Object(id, event) => {
                let deleted = match event {
                    Event::Claimed(..) | Event::Changing(_) | Event::Changed(_) => {
                        self.by_id.get(&id).copied()
                    }
                    _ => None,
                };
                if let Some(node) = self.find(id).or(deleted) {
                    self.on_event(node, event);
                }
            }
            // This hidden directory holds old contents and deleted files for a rollback.
            Record::BackupDirectory(location) => {
                let node = self.find_or_add_directory(&location);
                self.backup_directories.push(node);
            }
            // The clock of a file server, which sets the timestamps, differs from the job's.
            Record::Clock(device, skew) => _ = self.clocks.insert(device, skew),
            Record::Lease(lease) => self.lease = Some(lease),
            Record::Released(time) => self.on_lease_ended(time),
            // The backups were deleted for lack of space, so this epoch cannot be rolled back.
            Record::Forfeited => self.is_forfeited = true,
            // These records describe the log or the job, rather than changes to files.
            Record::RolledBack(..) | Record::Note(_) => {}
        }
    }

    /// Applies the end of a lease, which is the period in which the job may change files. That end
    /// becomes the deadline of all unfinished changes, so that later timestamps are not the job's.
    ///
    /// `ended_at` is `None` if the job's host has failed. The job may then have run until the lease
    /// expired, and its last records may be lost.
    fn on_lease_ended(&mut self, ended_at: Option<Time>) {
        let Some(lease) = self.lease.take() else {
            return;
        };
        let has_host_failed = ended_at.is_none();
        let deadline = ended_at.unwrap_or(lease.until);

        // A lazy lease lets changes precede the sync of their records, so some may have none.
        if has_host_failed && let Some(lazy_since) = lease.lazy_since {
            self.unrecorded_periods.push(lazy_since..lease.until);
        }
        for id in self.changed_under_lease.drain() {
            let node = &mut self.nodes[id.0];
            node.deadline = Some(deadline);
            node.may_have_lost_result |= has_host_failed;
        }
        // The deadline, in the file system's clock, also bounds the status change time that an
        // unfinished rename, link or unlink can have given to its object.
        for Renaming { object, .. } in &self.renamings {
            let latest_ctime = self.timestamps(self[*object].device(), &(0..deadline)).end;
            let node = &mut self.nodes[object.0];
            node.max_rename_ctime = node.max_rename_ctime.min(latest_ctime);
            node.may_have_lost_rename_result |= has_host_failed;
        }
    }

    /// Applies a record that the existing object `id`, of the file type `kind` (`S_IFREG` etc.),
    /// was found at `location`. Adds a node for the object unless it has one, and gives it that
    /// name. `location` is `None` if no name of the object is known.
    fn on_found(&mut self, id: FileId, kind: u32, location: Option<Location>) {
        // Only the working directory and `/` have no file name. Their nodes always exist, and have
        // no directory entry, so they need only the identity.
        if let Some(top) = &location
            && top.path().file_name().is_none()
        {
            let node = self.find_or_add_directory(top);
            self.set_file_id(node, id);
            return;
        }

        let entry = location.and_then(|location| {
            let name = location.path().file_name()?;
            let parent = self.find_or_add_directory(&location.parent());
            Some(Place::new(parent, name.to_owned()))
        });
        let node = match self.find_same_object(id, kind, entry.as_ref()) {
            Some(known) => known,
            None => self.add(Node::of_kind(kind)),
        };
        self.set_file_id(node, id);
        if let Some(entry) = entry {
            self.note_found_occupant(entry, Some(node));
        }
    }

    /// Returns the existing node for the object `id` of the file type `kind`, which was found at
    /// the directory entry `entry`.
    fn find_same_object(&self, id: FileId, kind: u32, entry: Option<&Place>) -> Option<NodeId> {
        if let Some(node) = self.find(id)
            && self[node].kind == kind
        {
            return Some(node);
        }

        // A `FileId` is not stable: its device differs between hosts, and overlayfs changes its
        // time of creation. For the node that has the same name, the inode number thus suffices.
        let node = self.entry_state_at(entry?).current?;
        let has_same_inode = self[node].id.is_none_or(|known| known.inode == id.inode);
        (self[node].kind == kind && has_same_inode).then_some(node)
    }

    /// Updates the node `id` with an `event`, which is a log record about that file or directory.
    fn on_event(&mut self, id: NodeId, event: Event) {
        let node = &mut self.nodes[id.0];
        match event {
            // These three build the claim: metadata, a file's old bytes, and the hashes of a
            // directory's old names.
            Event::Claimed(version, attributes) => self.on_claimed(id, version, attributes),
            Event::Saved(extents) => {
                if let Some(claim) = &mut node.claim {
                    for extent in extents {
                        claim.contents.insert(extent);
                    }
                }
            }
            Event::Listed(hashes) => {
                if let Some(claim) = &mut node.claim {
                    // An empty list ends the listing.
                    claim.is_listed |= hashes.is_empty();
                    claim.listing.extend(hashes);
                }
            }
            // These two precede and follow a call that changes the entry `name` of this directory.
            Event::EntryChanging(name, occupant) => {
                self.on_entry_changing(Place::new(id, name), occupant)
            }
            Event::EntryChanged(name, occupant) => {
                self.on_entry_changed(Place::new(id, name), occupant)
            }
            // These two announce the job's change to the object itself, and give its result.
            Event::Changing(change) => self.on_changing(id, change),
            Event::Changed(version) => self.on_changed(id, version),
            Event::Foreign(version) => node.on_foreign_change(version),
            // Tells whether to expect other writers, for example because the job uses locks.
            Event::Sharing(sharing) => node.sharing = sharing,
            // The object has been replaced with a copy, which has another identity.
            Event::Copied(copy) => self.set_file_id(id, copy),
            // A rollback has found that the job has changed the entry `name` without a record.
            Event::Restoring(name) => node.entries.entry(name).or_default().is_changed = true,
            // The object counts as the job's, but another process may have created or written it.
            Event::Unattributed => node.is_unattributed = true,
        }
    }

    /// Applies a claim: the `version` and `attributes` that object `id` had before the job's first
    /// change in an epoch. A rollback restores that state.
    fn on_claimed(&mut self, id: NodeId, version: Version, attributes: Attributes) {
        // A rollback can span several epochs, and an earlier one may have claimed or created the
        // object. That earliest state is the one to restore. This claim then only updates the
        // version, from which `author` infers whether another process has written in between.
        if self[id].is_claimed_or_new() {
            match self.author(&self[id], version) {
                Author::Other => self.nodes[id.0].on_foreign_change(version),
                Author::Job | Author::Unknown => self.nodes[id.0].set_version(version),
            }
            return;
        }

        // This is the first claim. Later events add the old contents or the directory's listing.
        self.claimed.push(id);
        let node = &mut self.nodes[id.0];
        node.version = version;
        node.claim = Some(Box::new(Claim {
            version,
            attributes,
            contents: BeforeImage::new(version.size),
            listing: FxHashSet::default(),
            is_listed: false,
        }));
    }

    /// Applies the result of the job's announced changes to object `id`, which now has `version`.
    fn on_changed(&mut self, id: NodeId, version: Version) {
        let node = &mut self.nodes[id.0];
        node.note_own_growth(version.size);
        // A truncation may have removed bytes that the job has appended.
        node.appended.remove(version.size..u64::MAX);
        node.set_version(version);
        // If `id` is a directory, its renames, links and unlinks have ended. Each has set the ctime
        // of both the directory and the named object, so `version` bounds the object's ctime.
        for renaming in self.renamings.extract_if(.., |it| it.directory == id) {
            self.nodes[renaming.object.0].max_rename_ctime = version.changed + TIMESTAMP_LAG;
        }
    }

    /// Notes that the job begins or continues `change` to the object `id`.
    pub(super) fn on_changing(&mut self, id: NodeId, change: Change) {
        let node = &mut self.nodes[id.0];
        self.is_rolling_back |= change.kind == ChangeKind::Undo && node.is_directory();
        node.on_changing(change);
        // The recorder's own change set has no leases.
        if self.lease.is_some() {
            self.changed_under_lease.insert(id);
        }
    }

    /// Notes that `object` gains or loses a name in `directory`. Any status change time of `object`
    /// counts as the job's until the directory's next version shows when that has happened.
    pub(super) fn expect_status_change(&mut self, directory: NodeId, object: NodeId) {
        self.nodes[object.0].max_rename_ctime = Time::MAX;
        self.renamings.push(Renaming { directory, object });
    }

    /// Returns the node of the directory at `location`, which is absolute or relative to the job's
    /// working directory. Adds a node for each directory on the path that is not known yet.
    fn find_or_add_directory(&mut self, location: &Location) -> NodeId {
        let mut directory = NodeId::WORKING;
        for component in location.path().components() {
            if component == Component::RootDir {
                directory = NodeId::ROOT;
                continue;
            }
            let name = component.as_os_str();
            directory = match self.entry_state(directory, name).current {
                Some(known) if self[known].is_directory() => known,
                _ => {
                    let node = self.add(Node::of_kind(libc::S_IFDIR));
                    self.note_found_occupant(Place::new(directory, name.to_owned()), Some(node));
                    node
                }
            };
        }
        directory
    }

    pub(super) fn node_mut(&mut self, node: NodeId) -> &mut Node {
        &mut self.nodes[node.0]
    }

    fn add(&mut self, node: Node) -> NodeId {
        self.nodes.push(node);
        NodeId(self.nodes.len() - 1)
    }

    fn set_file_id(&mut self, node: NodeId, id: FileId) {
        self.nodes[node.0].id = Some(id);
        self.by_id.insert(id, node);
    }
}
