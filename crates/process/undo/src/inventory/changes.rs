//! Reports to the inventory what the program has changed, and which files it uses.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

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

/// The program's changes that the [`Inventory`] does not know yet.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Each event comes with whether it concerns scratch space.
    events: Vec<(Event, bool)>,
    /// Number of the other events. Only the latest are retained.
    permanent_events: usize,
    /// The inodes whose link counts may include backups.
    backed_up: BTreeSet<u64>,
    written: FxHashMap<FileId, Written>,
    /// The mapped files for which a [survey](crate::mapped_files) will report the modified pages.
    tracked: BTreeSet<FileId>,
}

impl Changes {
    pub(crate) fn on_changed(&mut self, scratch_space: &ScratchSpace, file: &Location, role: Role) {
        self.push(
            Event::Changed(file.clone(), role),
            scratch_space.may_be_scratch(file),
        );
    }

    pub(crate) fn on_renamed(
        &mut self,
        scratch_space: &ScratchSpace,
        from: &Location,
        to: &Location,
    ) {
        self.push(
            Event::Renamed(from.clone(), to.clone()),
            scratch_space.may_be_scratch(from) || scratch_space.may_be_scratch(to),
        );
    }

    pub(crate) fn on_deleted(
        &mut self,
        scratch_space: &ScratchSpace,
        file: &Location,
        stat: &Stat,
    ) {
        if stat.is_file() && stat.links > 1 {
            self.backed_up.insert(stat.id.inode);
        }
        self.push(
            Event::Deleted(file.clone()),
            scratch_space.may_be_scratch(file),
        );
    }

    fn push(&mut self, event: Event, is_scratch: bool) {
        self.events.push((event, is_scratch));
        self.permanent_events += usize::from(!is_scratch);
        if self.permanent_events > (2 * CLOSED_FILES_MAX).max(self.events.len() / 2) {
            let mut excess = 0..self.permanent_events - CLOSED_FILES_MAX;
            self.events
                .retain(|(_, is_scratch)| *is_scratch || excess.next().is_none());
            self.permanent_events = CLOSED_FILES_MAX;
        }
    }

    /// Drops the assumption that stores change all of a mapped file in the new epoch.
    pub(crate) fn on_tracked(&mut self, id: FileId) {
        self.written.remove(&id);
    }

    /// Notes that the metadata of a file and its `bytes` may have changed.
    pub(crate) fn on_written(&mut self, id: FileId, bytes: Range<u64>, is_append: bool) {
        let written = self.written.entry(id).or_default();
        written.bytes.insert(bytes);
        written.is_log |= is_append;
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
    output: Option<usize>,
}

/// Returns the lock that is held through a `descriptor` in `/proc/PID/fd`.
fn held_lock(descriptor: &fs::DirEntry) -> RangeLock {
    const READ_WRITE: u32 = libc::S_IRUSR | libc::S_IWUSR;
    if !descriptor
        .metadata()
        .is_ok_and(|it| it.mode() & READ_WRITE == READ_WRITE)
    {
        return RangeLock::None;
    }
    let info = descriptor
        .path()
        .with_file_name("../fdinfo")
        .join(descriptor.file_name());
    let info = fs::read_to_string(info).unwrap_or_default();
    let ranges = info
        .lines()
        .filter(|it| Lock::parse(it) == Some(Lock::Range));
    let locks = ranges.map(|it| match it.contains("WRITE") {
        true => RangeLock::Write,
        false => RangeLock::Read,
    });
    locks.max().unwrap_or_default()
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
        let examine = |descriptor: fs::DirEntry| {
            let lock = Some(held_lock(&descriptor)).filter(|it| *it > RangeLock::None)?;
            let link = descriptor.path();
            let id = FileId::of(&fs::metadata(&link).ok().filter(|it| it.len() > 0)?);
            let location = self.root.locate(&fs::read_link(&link).ok()?);
            let is_shared = self.recorder.shared_paths.contains(&location)
                || self.recorder.state().neighbors.is_contended(id);
            Some(match lock {
                _ if !is_shared => Transaction::Private,
                RangeLock::Write => Transaction::SharedWrite,
                _ => Transaction::SharedRead,
            })
        };
        descriptors.filter_map(examine).max()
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
        let locate = |link: &Path| match fs::read_link(link).ok()? {
            path if is_unlinked(&path) => self.other_name(fs::metadata(link).ok()?.ino()),
            path => path.is_absolute().then(|| self.root.locate(&path)),
        };
        let mut used = BTreeMap::<Location, Used>::new();
        for link in descriptors {
            let Some((file, metadata)) = locate(&link.path()).zip(link.metadata().ok()) else {
                continue;
            };
            let it = used.entry(file).or_default();
            it.usage = Usage::Open;
            it.access |= metadata.mode() & (libc::S_IRUSR | libc::S_IWUSR);
            it.lock = it.lock.max(held_lock(&link));
        }
        let mapped = mapped.map(|it| (it, Usage::Open, libc::S_IRUSR));
        for (file, usage, access) in
            mapped.chain(writable.map(|it| (it, Usage::MappedForWriting, libc::S_IWUSR)))
        {
            let it = used.entry(file.clone()).or_default();
            (it.usage, it.access) = (it.usage.max(usage), it.access | access);
        }
        for (index, output) in self.root.outputs.iter().enumerate().rev() {
            if let Some(file) = output.as_ref().and_then(|it| it.location(&self.root)) {
                let it = used.entry(file).or_default();
                (it.usage, it.output) = (it.usage.max(Usage::Open), Some(index));
                it.access |= libc::S_IWUSR;
            }
        }
        for (file, it) in used
            .iter_mut()
            .filter(|it| it.1.access & libc::S_IWUSR != 0)
        {
            let Ok(Some(Stat { id, .. })) = self.root.stat(file) else {
                continue;
            };
            let state = self.recorder.state();
            it.uses_locks = state.neighbors.uses_locks(id);
            it.role = match state.changes.get(id) {
                Some(node) if node.is_new() => Role::Created,
                Some(node) if node.is_tracked() => Role::Changed,
                _ => Role::Input,
            };
        }
        let directories = directories.filter_map(|it| locate(&it)).collect();
        let mut changes = std::mem::take(&mut self.recorder.state().inventory_changes);
        changes.tracked = self.surveys.tracked.clone();
        self.inventory.lock().apply(changes, used, directories);
    }
}

impl Inventory {
    /// Takes over the `changes` of the paused program, which has the `used` files open or mapped,
    /// and is in `directories`.
    pub(super) fn apply(
        &mut self,
        changes: Changes,
        used: BTreeMap<Location, Used>,
        mut directories: Vec<Location>,
    ) {
        self.catalog.backed_up.extend(changes.backed_up);
        for (event, _) in changes.events {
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
        let everything = RangeSet::from(0..u64::MAX);
        for entry in self.catalog.entries.values_mut() {
            (entry.access, entry.lock, entry.output) = (0, RangeLock::None, None);
            let was_mapped = std::mem::take(&mut entry.usage) == Usage::MappedForWriting;
            let dirty = changes
                .written
                .get(&entry.status.id)
                .map(|it| RangeSet::from_iter(it.bytes.iter().map(whole_pages)));
            entry.is_touched |= was_mapped;
            let is_unknown = was_mapped && !changes.tracked.contains(&entry.status.id);
            if let Some(bytes) = is_unknown.then_some(&everything).or(dirty.as_ref()) {
                entry.invalidate(bytes);
                entry.is_touched = true;
            }
        }
        for (file, used) in used {
            let entry = self.catalog.entries.entry(file).or_default();
            (entry.usage, entry.access, entry.lock) = (used.usage, used.access, used.lock);
            entry.role = entry.role.max(used.role);
            entry.uses_locks |= used.uses_locks;
            entry.output = used.output;
            entry.is_touched |= entry.status == Status::default();
        }
        self.catalog.entries.retain(|file, entry| {
            let is_output = entry.role > Role::Input
                && (!scratch_space::is_cache(file)
                    || self.catalog.scratch_space.is_temporary(file));
            (entry.usage > Usage::Closed || is_output || entry.is_staged)
                && !scratch_space::is_generated(file)
                && !file.is_root()
        });
        self.written.push(changes.written);
    }

    /// Notes that `bytes` of file `id` may have changed.
    pub(crate) fn invalidate(&mut self, id: FileId, bytes: &RangeSet) {
        let entries = self.catalog.entries.values_mut();
        let names = entries.filter(|it| it.status.id == id);
        names.for_each(|it| it.invalidate(bytes));
    }

    fn touch(&mut self, file: Location, role: Role) {
        let entry = self.catalog.entries.entry(file).or_default();
        if role == Role::Created {
            *entry = Entry::default();
        }
        entry.is_staged = false;
        (entry.role, entry.is_touched) = (entry.role.max(role), true);
    }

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
