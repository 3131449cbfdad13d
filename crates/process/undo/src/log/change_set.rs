//! The state machine of the undo log: the objects that a job has changed, with their former and
//! their current names and versions. It performs no I/O.
//!
//! The recorder has the change set of the current epoch. A rollback builds one from all records
//! since its checkpoint, in which the first claim of each object or name takes precedence.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::ops::{Index, Range};
use std::path::Component;

use rustc_hash::{FxHashMap, FxHashSet};

pub(crate) use super::node::{Access, Binding, Claim, Node};
use super::record::{Change, ChangeKind, Event, Lease, Record, Sharing};
use crate::backup::BeforeImage;
use crate::stat::{MILLISECOND, Time, Version};
use crate::{Creation, FileId, Location, Stat};

/// Maximum time by which the timestamps of a local file system precede the clock.
const TIMESTAMP_LAG: Time = 10 * MILLISECOND;
/// No path has more components. Renames by other processes can make the known names cyclic.
pub(crate) const DEPTH_MAX: usize = 2048;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct NodeId(usize);

impl NodeId {
    /// The job's working directory, and the root of the file system.
    pub(crate) const WORKING: Self = Self(0);
    pub(crate) const ROOT: Self = Self(1);
}

/// A directory and the name of an entry.
pub(crate) type Place = (NodeId, OsString);

/// The author of the version of an object that a rollback finds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Author {
    Job,
    /// Probably the job, in the moment of its failure.
    Unknown,
    Other,
}

#[derive(Debug)]
pub(crate) struct ChangeSet {
    nodes: Vec<Node>,
    by_id: FxHashMap<FileId, NodeId>,
    claimed: Vec<NodeId>,
    pub(crate) backup_directories: Vec<NodeId>,
    pub(crate) clocks: BTreeMap<u64, Range<Time>>,
    pub(crate) lease: Option<Lease>,
    /// The objects that have changed under the current lease.
    leased: FxHashSet<NodeId>,
    /// The directories whose entries are changing, each with an object that gains or loses a name.
    renamed: Vec<(NodeId, NodeId)>,
    /// The periods in which changes may have lost their records.
    pub(crate) unrecorded: Vec<Range<Time>>,
    pub(crate) is_forfeited: bool,
    /// Whether a rollback has preserved the data of unknown authors, and begun to change entries.
    is_rolling_back: bool,
}

impl Default for ChangeSet {
    fn default() -> Self {
        let directory = || Node {
            kind: libc::S_IFDIR,
            ..Node::default()
        };
        Self {
            nodes: vec![directory(), directory()],
            by_id: FxHashMap::default(),
            claimed: Vec::new(),
            backup_directories: Vec::new(),
            clocks: BTreeMap::new(),
            lease: None,
            leased: FxHashSet::default(),
            renamed: Vec::new(),
            unrecorded: Vec::new(),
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

    pub(crate) fn get(&self, id: FileId) -> Option<&Node> {
        Some(&self[self.find(id)?])
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (NodeId, &Node)> {
        self.nodes
            .iter()
            .enumerate()
            .map(|(index, node)| (NodeId(index), node))
    }

    pub(crate) fn claimed(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        self.claimed.iter().map(|it| (*it, &self[*it]))
    }

    pub(crate) fn binding(&self, directory: NodeId, name: &OsStr) -> Binding {
        self[directory]
            .entries
            .get(name)
            .copied()
            .unwrap_or_default()
    }

    /// Returns whether the job is changing the entry at `location`.
    pub(crate) fn is_pending(&self, location: &Location) -> bool {
        let mut binding = Binding {
            current: Some(NodeId::WORKING),
            ..Binding::default()
        };
        for component in location.path().components() {
            match (component, binding.current) {
                (Component::RootDir, _) => binding.current = Some(NodeId::ROOT),
                (name, Some(directory)) => binding = self.binding(directory, name.as_os_str()),
                (_, None) => break,
            }
        }
        binding.is_pending
    }

    /// Returns the current location of `node`, if it has a name.
    pub(crate) fn location(&self, node: NodeId) -> Option<Location> {
        location_by(node, |it| self[it].names.last())
    }

    /// Returns the location that an old `node` had before the job's changes.
    pub(crate) fn old_location(&self, node: NodeId) -> Option<Location> {
        location_by(node, |it| self[it].old_name.as_ref())
    }

    /// Returns whether the job has taken the old name of `node` from it.
    pub(crate) fn was_moved(&self, node: NodeId) -> bool {
        let old_name = self[node].old_name.as_ref();
        old_name.is_some_and(|it| self.binding(it.0, &it.1).current != Some(node))
    }

    /// Converts a `period` of the job's clock to the timestamps that files on `device` get in it.
    fn timestamps(&self, device: u64, period: &Range<Time>) -> Range<Time> {
        let skew = self.clocks.get(&device).unwrap_or(&(-TIMESTAMP_LAG..0));
        period.start.saturating_add(skew.start)..period.end.saturating_add(skew.end)
    }

    /// Returns whether a change with the timestamp `time` may have lost its record.
    pub(crate) fn may_be_unrecorded(&self, node: &Node, time: Time) -> bool {
        let device = node.id.unwrap_or_default().device;
        let contains = |period| self.timestamps(device, period).contains(&time);
        !node.sharing.is_contended && self.unrecorded.iter().any(contains)
    }

    /// Returns whether the timestamp `time` may be that of the unfinished change to `node`.
    pub(crate) fn is_during_change(&self, node: &Node, time: Time) -> bool {
        let period = 0..node.deadline.unwrap_or(Time::MAX);
        let end = self
            .timestamps(node.id.unwrap_or_default().device, &period)
            .end;
        node.change.is_some() && (node.version.changed..end).contains(&time)
    }

    /// Returns whether the job accounts for the status change time of the file `node`. Otherwise,
    /// another process may have overwritten it and set its modification time back, as `tar` does.
    pub(crate) fn explains_status(&self, node: &Node, now: &Stat) -> bool {
        let time = now.version.changed;
        // A change to any other name of the file advances that time too.
        now.is_empty()
            || now.links > 1
            || self.is_rolling_back
            || time <= node.version.changed.max(node.renamed_until)
            || self.is_during_change(node, time)
    }

    /// Decides who has changed `node` from its recorded version to `now` (invariant 3).
    pub(crate) fn author(&self, node: &Node, now: Version) -> Author {
        let recorded = node.version;
        // A power failure can return a file to an earlier version.
        let is_earlier = (now.changed, now.size) <= (recorded.changed, recorded.size);
        // It can also preserve a later rename, but lose data whose blocks were not allocated yet.
        let lacks_data = now.size < recorded.size
            && now.modified <= recorded.modified
            && now.changed <= node.renamed_until;
        if now.has_same_contents(recorded) || is_earlier || lacks_data {
            return Author::Job;
        }
        // The program can set the first time, and `ln` or `chmod` advance the second.
        let times = [now.modified, now.changed];
        if let Some(change) = &node.change
            && (change.permits(now.size) || now.size <= change.size.max(recorded.size))
            && times.iter().any(|it| self.is_during_change(node, *it))
        {
            return match node.sharing {
                Sharing {
                    is_contended: true, ..
                } => Author::Other,
                Sharing {
                    is_locked: true, ..
                } if node.access < Access::Mapped => Author::Unknown,
                _ if node.is_result_lost && node.access < Access::Mapped => Author::Unknown,
                _ => Author::Job,
            };
        }
        match times.iter().any(|it| self.may_be_unrecorded(node, *it)) {
            true => Author::Unknown,
            false => Author::Other,
        }
    }

    pub(crate) fn apply(&mut self, record: Record) {
        match record {
            Record::Found(id, kind, location) => self.on_found(id, kind, location),
            Record::Created(id, kind, version, creation) => {
                let creation = Some(creation);
                let node = self.add(Node {
                    kind,
                    creation,
                    version,
                    ..Node::default()
                });
                self.identify(node, id);
            }
            // The job can continue to write a new file after it has deleted the file.
            Record::Object(id, event) => {
                if let Some(node) = self.find(id) {
                    self.on_event(node, event);
                }
            }
            Record::BackupDirectory(location) => {
                let node = self.directory_at(&location);
                self.backup_directories.push(node);
            }
            Record::Clock(device, skew) => _ = self.clocks.insert(device, skew),
            Record::Lease(lease) => self.lease = Some(lease),
            Record::Released(time) => self.on_released(time),
            Record::Forfeited => self.is_forfeited = true,
            Record::RolledBack(..) | Record::Note(_) => {}
        }
    }

    fn on_released(&mut self, time: Option<Time>) {
        let Some(lease) = self.lease.take() else {
            return;
        };
        if let (None, Some(since)) = (time, lease.lazy_since) {
            self.unrecorded.push(since..lease.until);
        }
        for node in self.leased.drain() {
            self.nodes[node.0].deadline = time.or(Some(lease.until));
            self.nodes[node.0].is_result_lost |= time.is_none();
        }
    }

    fn on_found(&mut self, id: FileId, kind: u32, location: Option<Location>) {
        let place = match location.as_ref().map(|it| (it, it.path().file_name())) {
            Some((location, Some(name))) => {
                Some((self.directory_at(&location.parent()), name.to_owned()))
            }
            Some((top, None)) => {
                let node = self.directory_at(top);
                return self.identify(node, id);
            }
            None => None,
        };
        // The device differs between hosts, and an overlay changes the time of creation.
        let is_same = |it: &NodeId| {
            let node = &self[*it];
            node.kind == kind && node.id.is_none_or(|it| it.inode == id.inode)
        };
        let occupant = place
            .as_ref()
            .and_then(|it| self.binding(it.0, &it.1).current);
        let known = self
            .find(id)
            .filter(|it| self[*it].kind == kind)
            .or(occupant.filter(is_same));
        let node = known.unwrap_or_else(|| {
            self.add(Node {
                kind,
                ..Node::default()
            })
        });
        self.identify(node, id);
        if let Some(place) = place {
            self.observe(place, Some(node));
        }
    }

    fn on_event(&mut self, id: NodeId, event: Event) {
        let node = &mut self.nodes[id.0];
        match event {
            Event::Claimed(version, _) if node.is_tracked() => {
                match self.author(&self[id], version) {
                    Author::Other => self.nodes[id.0].on_foreign_change(version),
                    Author::Job | Author::Unknown => self.nodes[id.0].set_version(version),
                }
            }
            Event::Claimed(version, attributes) => {
                self.claimed.push(id);
                node.version = version;
                node.claim = Some(Box::new(Claim {
                    version,
                    attributes,
                    contents: BeforeImage::new(version.size),
                    listing: FxHashSet::default(),
                    is_listed: false,
                }));
            }
            Event::Saved(extents) => {
                if let Some(claim) = &mut node.claim {
                    extents.into_iter().for_each(|it| claim.contents.insert(it));
                }
            }
            Event::Listed(hashes) => {
                if let Some(claim) = &mut node.claim {
                    claim.is_listed |= hashes.is_empty();
                    claim.listing.extend(hashes);
                }
            }
            Event::Binding(name, occupant) => {
                let occupant = occupant.and_then(|it| self.find(it));
                occupant.inspect(|it| self.on_renaming(id, *it));
                let binding = self.observe((id, name), occupant);
                (binding.is_changed, binding.is_pending) = (true, true);
                self.on_changing(
                    id,
                    Change {
                        kind: ChangeKind::Write,
                        size: 0,
                        next_size: 0,
                    },
                );
            }
            Event::Bound(name, occupant) => self.on_bound((id, name), occupant),
            Event::Changing(change) => self.on_changing(id, change),
            Event::Changed(version) => {
                node.extend_to(version.size);
                node.appended.remove(version.size..u64::MAX);
                node.set_version(version);
                for (_, entry) in self.renamed.extract_if(.., |it| it.0 == id) {
                    self.nodes[entry.0].renamed_until = version.changed + TIMESTAMP_LAG;
                }
            }
            Event::Foreign(version) => node.on_foreign_change(version),
            Event::Sharing(sharing) => node.sharing = sharing,
            Event::Copied(copy) => self.identify(id, copy),
            Event::Restoring(name) => node.entries.entry(name).or_default().is_changed = true,
            Event::Unattributed => node.is_unattributed = true,
        }
    }

    fn on_changing(&mut self, id: NodeId, change: Change) {
        let node = &mut self.nodes[id.0];
        self.is_rolling_back |= change.kind == ChangeKind::Undo && node.is_directory();
        node.has_new_attributes |= change.kind == ChangeKind::Attributes;
        node.access = node.access.max(match change.kind {
            ChangeKind::Attributes | ChangeKind::Undo => Access::None,
            ChangeKind::Append(_) => Access::Appended,
            ChangeKind::Write => Access::Written,
            ChangeKind::Map => Access::Mapped,
        });
        if let ChangeKind::Append(head) = &change.kind {
            // A grant reports only the latest of its appends.
            let is_first = head.offset == node.size();
            let bytes = || {
                if is_first {
                    head.bytes.clone()
                } else {
                    Vec::new()
                }
            };
            node.first_append.get_or_insert_with(bytes);
        }
        node.extend_to(change.size);
        (node.change, node.deadline) = (Some(change), None);
        // The recorder's own change set has no leases.
        if self.lease.is_some() {
            self.leased.insert(id);
        }
    }

    /// Notes that `entry` gains or loses a name in `directory`, whose next version dates that.
    fn on_renaming(&mut self, directory: NodeId, entry: NodeId) {
        self.nodes[entry.0].renamed_until = Time::MAX;
        self.renamed.push((directory, entry));
    }

    fn on_bound(&mut self, place: Place, occupant: Option<FileId>) {
        let occupant = occupant.and_then(|it| self.by_id.get(&it).copied());
        // The version of a new object already includes its first name.
        if let Some(node) = occupant.filter(|it| !self[*it].names.is_empty()) {
            self.on_renaming(place.0, node);
        }
        let previous = self.binding(place.0, &place.1).current;
        if let Some(node) = occupant
            .filter(|_| occupant != previous)
            .map(|it| &mut self.nodes[it.0])
            && !node.names.is_empty()
            && let Some(creation) = &mut node.creation
        {
            // Creating the first name again would not find the object.
            *creation = Creation::Other;
        }
        let binding = self.bind(place, occupant);
        binding.was_vacated |= previous.is_some() && previous != occupant;
        binding.is_pending = false;
    }

    /// Notes that the entry at `place` refers to `occupant` without the job having changed it.
    fn observe(&mut self, place: Place, occupant: Option<NodeId>) -> &mut Binding {
        let Binding { old, current, .. } = self.binding(place.0, &place.1);
        // Unless the job has displaced an old object, another process's change is the new baseline.
        let is_baseline = current != occupant && (old == current || old.is_none());
        let old_occupant = occupant.filter(|it| !self[*it].is_new());
        if let Some(node) = old_occupant.filter(|_| is_baseline) {
            self.nodes[node.0]
                .old_name
                .get_or_insert_with(|| place.clone());
        }
        let binding = self.bind(place, occupant);
        if is_baseline {
            binding.old = occupant;
        }
        binding
    }

    fn bind(&mut self, place: Place, occupant: Option<NodeId>) -> &mut Binding {
        let previous = self.binding(place.0, &place.1).current;
        if previous != occupant {
            if let Some(node) = previous {
                self.nodes[node.0].names.retain(|it| *it != place);
            }
            if let Some(node) = occupant {
                let names = &mut self.nodes[node.0].names;
                names.reserve_exact(1);
                names.push(place.clone());
            }
        }
        let binding = self.nodes[place.0.0].entries.entry(place.1).or_default();
        binding.current = occupant;
        binding
    }

    fn directory_at(&mut self, location: &Location) -> NodeId {
        let mut directory = NodeId::WORKING;
        for component in location.path().components() {
            let name = component.as_os_str();
            directory = match self.binding(directory, name).current {
                _ if component == Component::RootDir => NodeId::ROOT,
                Some(known) if self[known].is_directory() => known,
                _ => {
                    let node = self.add(Node {
                        kind: libc::S_IFDIR,
                        ..Node::default()
                    });
                    self.observe((directory, name.to_owned()), Some(node));
                    node
                }
            };
        }
        directory
    }

    fn add(&mut self, node: Node) -> NodeId {
        self.nodes.push(node);
        NodeId(self.nodes.len() - 1)
    }

    fn identify(&mut self, node: NodeId, id: FileId) {
        self.nodes[node.0].id = Some(id);
        self.by_id.insert(id, node);
    }
}

/// Returns the location of `node`, given the place of each object.
pub(crate) fn location_by<'a>(
    mut node: NodeId,
    place_of: impl Fn(NodeId) -> Option<&'a Place>,
) -> Option<Location> {
    let mut names = Vec::new();
    while node > NodeId::ROOT {
        let (directory, name) = place_of(node).filter(|_| names.len() < DEPTH_MAX)?;
        names.push(name.as_os_str());
        node = *directory;
    }
    if node == NodeId::ROOT {
        names.push("/".as_ref());
    }
    Some(Location::new(names.into_iter().rev().collect()))
}
