//! Reports to the inventory what the program has changed, and which files it uses.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use libc::{S_IRUSR, S_IWUSR};
use rustc_hash::FxHashMap;

use super::{
    CLOSED_FILES_MAX, Entry, Inventory, RangeLock, Role, ScratchSpace, Status, Usage, Written,
    scratch_space,
};
use crate::pages::whole_pages;
use crate::{FileId, Files, Location, Lock, RangeSet, Stat, is_unlinked};

#[derive(Debug)]
enum Event {
    Changed(Location, Role),
    Renamed(Location, Location),
    Deleted(Location),
}

#[derive(Debug)]
struct QueuedEvent {
    event: Event,
    /// Whether the event may concern scratch space. Such an event is never dropped.
    is_scratch: bool,
}

/// The program's changes that the [`Inventory`] does not know yet.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    events: Vec<QueuedEvent>,
    /// Number of the events outside scratch space. Only the latest are retained.
    permanent_events: usize,
    /// The inodes whose link counts may include backups.
    backed_up: BTreeSet<u64>,
    written: FxHashMap<FileId, Written>,
    /// The mapped files for which a [survey](crate::mapped_files) will report the modified pages.
    tracked: BTreeSet<FileId>,
}

impl Changes {
    /// Notes that the program has created or changed `file`, depending on `role`.
    pub(crate) fn on_changed(&mut self, scratch_space: &ScratchSpace, file: &Location, role: Role) {
        let event = Event::Changed(file.clone(), role);
        self.push(QueuedEvent {
            event,
            is_scratch: scratch_space.may_be_scratch(file),
        });
    }

    pub(crate) fn on_renamed(
        &mut self,
        scratch_space: &ScratchSpace,
        from: &Location,
        to: &Location,
    ) {
        let event = Event::Renamed(from.clone(), to.clone());
        let is_scratch = scratch_space.may_be_scratch(from) || scratch_space.may_be_scratch(to);
        self.push(QueuedEvent { event, is_scratch });
    }

    /// Notes that the object with `stat` has lost the name `file`.
    pub(crate) fn on_deleted(
        &mut self,
        scratch_space: &ScratchSpace,
        file: &Location,
        stat: &Stat,
    ) {
        // A backup takes the place of this name in the link count of the remaining ones.
        if stat.is_file() && stat.links > 1 {
            self.backed_up.insert(stat.id.inode);
        }
        let event = Event::Deleted(file.clone());
        self.push(QueuedEvent {
            event,
            is_scratch: scratch_space.may_be_scratch(file),
        });
    }

    /// Adds an event, and drops the oldest ones outside scratch space if there are too many.
    fn push(&mut self, event: QueuedEvent) {
        if !event.is_scratch {
            self.permanent_events += 1;
        }
        self.events.push(event);
        // With this limit, dropping events takes constant time per event on average.
        let limit = (2 * CLOSED_FILES_MAX).max(self.events.len() / 2);
        if self.permanent_events > limit {
            self.events.retain(|event| {
                let is_dropped = !event.is_scratch && self.permanent_events > CLOSED_FILES_MAX;
                if is_dropped {
                    self.permanent_events -= 1;
                }
                !is_dropped
            });
        }
    }

    /// Drops the assumption that stores change all of a mapped file in the new epoch.
    pub(crate) fn on_tracked(&mut self, id: FileId) {
        self.written.remove(&id);
    }

    /// Notes that the metadata of file `id` and its `bytes` may have changed.
    pub(crate) fn on_written(&mut self, id: FileId, bytes: Range<u64>) {
        self.written.entry(id).or_default().bytes.insert(bytes);
    }

    /// Notes that the metadata of file `id` may have changed.
    pub(crate) fn on_metadata_changed(&mut self, id: FileId) {
        self.written.entry(id).or_default();
    }

    /// Notes that the program appends to file `id`.
    pub(crate) fn mark_as_log(&mut self, id: FileId) {
        self.written.entry(id).or_default().is_log = true;
    }
}

/// A file that the paused program has open or mapped.
#[derive(Debug, Clone, Default)]
pub(super) struct Used {
    usage: Usage,
    /// `S_IRUSR` and `S_IWUSR`, if a descriptor or mapping permits reading and writing.
    access: u32,
    role: Role,
    uses_locks: bool,
    lock: RangeLock,
    /// Set for an output file, to the first standard stream that it is on.
    output: Option<usize>,
}

impl Used {
    /// Adds a descriptor or a mapping with `usage`, which permits `access`.
    fn add(&mut self, usage: Usage, access: u32) {
        self.usage = self.usage.max(usage);
        self.access |= access;
    }
}

/// Returns the strongest range lock that is held through a `descriptor` in `/proc/PID/fd`, if that
/// permits both reading and writing.
fn held_lock(descriptor: &fs::DirEntry) -> RangeLock {
    // The mode of the symbolic link shows the access mode of the descriptor.
    let mode = descriptor.metadata().map_or(0, |link| link.mode());
    if mode & S_IRUSR == 0 || mode & S_IWUSR == 0 {
        return RangeLock::None;
    }
    let info_directory = descriptor.path().with_file_name("../fdinfo");
    let info = fs::read_to_string(info_directory.join(descriptor.file_name())).unwrap_or_default();
    info.lines()
        .filter(|line| Lock::parse(line) == Some(Lock::Range))
        .map(|line| {
            if line.contains("WRITE") {
                RangeLock::Write
            } else {
                RangeLock::Read
            }
        })
        .max()
        .unwrap_or_default()
}

/// An open transaction on a database. Other processes could invalidate a checkpoint that has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transaction {
    /// No other process is known to use the database.
    Private,
    /// The program has a read lock on a database that other processes use.
    SharedRead,
    /// The program has a write lock on a database that other processes use.
    SharedWrite,
}

impl Files {
    /// Returns the most critical transaction among the paused program's `descriptors`.
    pub fn find_transaction(
        &self,
        descriptors: impl Iterator<Item = fs::DirEntry>,
    ) -> Option<Transaction> {
        descriptors
            .filter_map(|descriptor| self.transaction_of(&descriptor))
            .max()
    }

    /// Returns the transaction that a lock on the file of a `descriptor` in `/proc/PID/fd` implies.
    fn transaction_of(&self, descriptor: &fs::DirEntry) -> Option<Transaction> {
        let if_shared = match held_lock(descriptor) {
            RangeLock::None => return None,
            RangeLock::Read => Transaction::SharedRead,
            RangeLock::Write => Transaction::SharedWrite,
        };
        let link = descriptor.path();
        // An empty file is a lock file, not a database.
        let metadata = fs::metadata(&link).ok().filter(|file| file.len() > 0)?;
        let location = self.root.locate(&fs::read_link(&link).ok()?);
        let is_shared = self.recorder.shared_paths.contains(&location)
            || self
                .recorder
                .state()
                .neighbors
                .is_contended(FileId::of(&metadata));
        Some(if is_shared {
            if_shared
        } else {
            Transaction::Private
        })
    }

    /// Updates the inventory while the program is paused. `descriptors` and `directories` are
    /// links to its open files and working directories. `writable` is a subset of `mapped`.
    pub fn update_inventory<'a>(
        &mut self,
        descriptors: impl Iterator<Item = fs::DirEntry>,
        directories: impl Iterator<Item = PathBuf>,
        mapped: impl Iterator<Item = &'a Location>,
        writable: impl Iterator<Item = &'a Location>,
    ) {
        let mut used = BTreeMap::<Location, Used>::new();
        for descriptor in descriptors {
            if let Some(file) = self.locate_link(&descriptor.path())
                && let Ok(link) = descriptor.metadata()
            {
                let file = used.entry(file).or_default();
                file.add(Usage::Open, link.mode() & (S_IRUSR | S_IWUSR));
                file.lock = file.lock.max(held_lock(&descriptor));
            }
        }
        for file in mapped {
            used.entry(file.clone())
                .or_default()
                .add(Usage::Open, S_IRUSR);
        }
        for file in writable {
            used.entry(file.clone())
                .or_default()
                .add(Usage::MappedForWriting, S_IWUSR);
        }
        // If both streams are on one file, the first prevails.
        for (stream, output) in self.root.outputs.iter().enumerate().rev() {
            if let Some(file) = output.as_ref().and_then(|it| it.location(&self.root)) {
                let file = used.entry(file).or_default();
                file.add(Usage::Open, S_IWUSR);
                file.output = Some(stream);
            }
        }
        for (location, file) in &mut used {
            if file.access & S_IWUSR != 0 {
                self.add_recorded_facts(location, file);
            }
        }

        let directories = directories
            .filter_map(|link| self.locate_link(&link))
            .collect();
        let mut changes = std::mem::take(&mut self.recorder.state().inventory_changes);
        changes.tracked = self.surveys.tracked.clone();
        self.inventory.lock().apply(changes, used, directories);
    }

    /// Returns a name of the file that a symbolic `link` in `/proc/PID` leads to.
    fn locate_link(&self, link: &Path) -> Option<Location> {
        let path = fs::read_link(link).ok()?;
        if is_unlinked(&path) {
            return self.other_name(fs::metadata(link).ok()?.ino());
        }
        // The link of a pipe or a socket has no absolute path.
        path.is_absolute().then(|| self.root.locate(&path))
    }

    /// Adds to `used` what the recorder knows about the program's writes to the file at `location`.
    fn add_recorded_facts(&self, location: &Location, used: &mut Used) {
        let Ok(Some(Stat { id, .. })) = self.root.stat(location) else {
            return;
        };
        let state = self.recorder.state();
        used.uses_locks = state.neighbors.uses_locks(id);
        used.role = match state.changes.get(id) {
            Some(node) if node.is_new() => Role::Created,
            Some(node) if node.is_tracked() => Role::Changed,
            _ => Role::Input,
        };
    }
}

impl Entry {
    /// Invalidates the bytes that `changes` may have affected, and marks the file as closed.
    fn apply_writes_and_close(&mut self, changes: &Changes) {
        let id = self.status.id;
        let was_mapped = self.usage == Usage::MappedForWriting;
        let written = changes.written.get(&id);
        if was_mapped && !changes.tracked.contains(&id) {
            // Stores to a mapping are not observed.
            self.invalidate(&RangeSet::from(0..u64::MAX));
        } else if let Some(written) = written {
            self.invalidate(&written.bytes.iter().map(whole_pages).collect());
        }
        self.is_touched |= was_mapped || written.is_some();
        self.usage = Usage::Closed;
        self.access = 0;
        self.lock = RangeLock::None;
        self.output = None;
    }

    /// Takes over how the paused program uses the file.
    fn apply_use(&mut self, used: Used) {
        self.usage = used.usage;
        self.access = used.access;
        self.lock = used.lock;
        self.output = used.output;
        self.role = self.role.max(used.role);
        self.uses_locks |= used.uses_locks;
        // The metadata of a new entry has yet to be read.
        self.is_touched |= self.status == Status::default();
    }
}

impl Inventory {
    /// Takes over the `changes` of the paused program, which has the `used` files open or mapped,
    /// and is in `directories`.
    pub(super) fn apply(
        &mut self,
        mut changes: Changes,
        used: BTreeMap<Location, Used>,
        mut directories: Vec<Location>,
    ) {
        self.catalog.backed_up.extend(&changes.backed_up);
        for QueuedEvent { event, .. } in std::mem::take(&mut changes.events) {
            match event {
                Event::Changed(file, role) => self.touch(file, role),
                Event::Renamed(from, to) => self.rename(&from, &to),
                Event::Deleted(file) => {
                    self.catalog.unlisted.remove(&file);
                    self.catalog.entries.remove(&file);
                }
            }
        }
        let scratch_space = &self.catalog.scratch_space;
        directories.retain(|it| scratch_space.is_scratch(it));
        for directory in scratch_space.named.clone().into_iter().chain(directories) {
            self.touch(directory, Role::Parent);
        }

        for entry in self.catalog.entries.values_mut() {
            entry.apply_writes_and_close(&changes);
        }
        for (file, used) in used {
            self.catalog
                .entries
                .entry(file)
                .or_default()
                .apply_use(used);
        }
        self.catalog.entries.retain(|file, entry| {
            // Other programs may clear a cache at any time, so the job cannot depend on it.
            let is_result = entry.role > Role::Input
                && (!scratch_space::is_cache(file)
                    || self.catalog.scratch_space.is_temporary(file));
            let is_needed = entry.usage > Usage::Closed || is_result || entry.is_staged;
            is_needed && !scratch_space::is_generated(file) && !file.is_root()
        });
        self.written.push(changes.written);
    }

    /// Notes that `bytes` of file `id` may have changed.
    pub(crate) fn invalidate(&mut self, id: FileId, bytes: &RangeSet) {
        for entry in self.catalog.entries.values_mut() {
            if entry.status.id == id {
                entry.invalidate(bytes);
            }
        }
    }

    /// Adds or updates the entry of a `file` that the program has used in `role`.
    fn touch(&mut self, file: Location, role: Role) {
        let entry = self.catalog.entries.entry(file).or_default();
        if role == Role::Created {
            *entry = Entry::default();
        }
        entry.is_staged = false;
        entry.role = entry.role.max(role);
        entry.is_touched = true;
    }

    /// Moves the entries at and below `from` to `to`.
    fn rename(&mut self, from: &Location, to: &Location) {
        self.catalog.unlisted.on_rename(from, to);
        let entries = &mut self.catalog.entries;
        let mut moved = Vec::from_iter(entries.extract_if(from.descendants(), |_, _| true));
        moved.push((from.clone(), entries.remove(from).unwrap_or_default()));
        for (mut file, entry) in moved {
            file.on_rename(from, to);
            self.catalog.entries.insert(file.clone(), entry);
            self.touch(file, Role::Changed);
        }
    }
}
