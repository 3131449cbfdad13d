//! Reports to the inventory what the program has changed, and which files it uses.
//!
//! The *inventory* is the list of files that a checkpoint depends on. Changes are queued while the
//! program runs, and applied to the list during a pause. *Scratch* files are local to one host.
//!
//! An `Entry` describes one listed file, with checksums, and possibly with *stored pages*: its
//! contents in the checkpoint. Its `Role` is `Input`, `Parent` (a directory that scratch files
//! need), `Changed` or `Created`, in ascending order. *Staged* files were in `TMPDIR` before the
//! job started, and `unlisted` has the names of those that have no entry.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use libc::{S_IRUSR, S_IWUSR};
use rustc_hash::FxHashMap;

use super::{
    CLOSED_FILES_MAX, Catalog, Entry, Inventory, RangeLock, Role, ScratchSpace, Status, Usage,
    Written, scratch_space,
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
    droppable_events: usize,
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

    /// Queues the rename of `from` to `to`, so that the next checkpoint lists the new name.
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

    /// Queues the deletion of the name `file`, whose object had `stat`, so that the next checkpoint
    /// removes it from its list of files.
    pub(crate) fn on_deleted(
        &mut self,
        scratch_space: &ScratchSpace,
        file: &Location,
        stat: &Stat,
    ) {
        // The deleted name survives as a backup, so the link count of the remaining names stays too
        // high. Remember that, so that a restore does not report the extra link as a conflict.
        if stat.is_file() && stat.links > 1 {
            self.backed_up.insert(stat.id.inode);
        }
        let event = Event::Deleted(file.clone());
        self.push(QueuedEvent {
            event,
            is_scratch: scratch_space.may_be_scratch(file),
        });
    }

    /// Queues a change for the next checkpoint's list of files, and bounds the queue by dropping
    /// old events. Events about scratch files are never dropped, because checkpoints must contain
    /// those files. Of the others, a checkpoint lists only the latest `CLOSED_FILES_MAX` anyway.
    fn push(&mut self, event: QueuedEvent) {
        if !event.is_scratch {
            self.droppable_events += 1;
        }
        self.events.push(event);
        // Dropping visits the whole queue, so it waits until it can remove a constant fraction of
        // it. That keeps the amortized cost per event constant.
        let limit = (2 * CLOSED_FILES_MAX).max(self.events.len() / 2);
        if self.droppable_events > limit {
            self.drop_oldest_events();
        }
    }

    /// Drops the oldest events outside scratch space, until `CLOSED_FILES_MAX` of them remain.
    fn drop_oldest_events(&mut self) {
        self.events.retain(|event| {
            if event.is_scratch || self.droppable_events <= CLOSED_FILES_MAX {
                return true;
            }
            self.droppable_events -= 1;
            false
        });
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

/// Returns the strongest `fcntl(2)` lock that is held through `descriptor`, an entry of
/// `/proc/PID/fd`. Only a descriptor that is open for both reading and writing counts, as that of a
/// database is.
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

    /// Returns the kind of database transaction that the program has open through `descriptor`, an
    /// entry of `/proc/PID/fd`. An `fcntl(2)` lock on a file with data counts as a transaction. The
    /// transaction is shared if other processes use the file too, because their writes could
    /// invalidate a checkpoint taken now.
    fn transaction_of(&self, descriptor: &fs::DirEntry) -> Option<Transaction> {
        let kind_if_shared = match held_lock(descriptor) {
            RangeLock::None => return None,
            RangeLock::Read => Transaction::SharedRead,
            RangeLock::Write => Transaction::SharedWrite,
        };
        let link = descriptor.path();
        // An empty file is a lock file, not a database.
        let metadata = fs::metadata(&link).ok().filter(|file| file.len() > 0)?;
        let location = self.root.locate(&fs::read_link(&link).ok()?);
        let is_shared = self.is_used_by_others(&location, FileId::of(&metadata));
        Some(if is_shared {
            kind_if_shared
        } else {
            Transaction::Private
        })
    }

    /// Returns whether the user has named the file `id` at `location` with `--shared`, or another
    /// process was seen to change it.
    fn is_used_by_others(&self, location: &Location, id: FileId) -> bool {
        self.recorder.shared_paths.contains(location)
            || self.recorder.state().other_writers.is_contended(id)
    }

    /// Updates the inventory, the list of files that the next checkpoint depends on, with the files
    /// that the paused program uses and with its changes since the last call.
    ///
    /// `descriptors` are the entries of `/proc/PID/fd`, and `directories` the `/proc` links to
    /// working directories. `mapped` are all mapped files and mounted directories, and `writable`
    /// the files that are mapped for writing.
    ///
    /// `path_on_host` reads a link in `/proc/PID`. It converts the path of a file that was opened
    /// in a container, and returns `None` if only the container has the file.
    pub fn update_inventory<'a>(
        &mut self,
        descriptors: impl Iterator<Item = fs::DirEntry>,
        directories: impl Iterator<Item = PathBuf>,
        mapped: impl Iterator<Item = &'a Location>,
        writable: impl Iterator<Item = &'a Location>,
        path_on_host: &dyn Fn(&Path) -> Option<PathBuf>,
    ) {
        let used = self.collect_used_files(descriptors, mapped, writable, path_on_host);
        let directories = directories
            .filter_map(|link| self.locate_link(&link, path_on_host(&link)?))
            .collect();
        let mut changes = std::mem::take(&mut self.recorder.state().inventory_changes);
        // The modified pages of these mapped files are reported later, by `end_survey`.
        changes.tracked = self.surveys.tracked.clone();
        self.inventory.lock().apply(changes, used, directories);
    }

    /// Returns how the paused program uses each file. `descriptors` are the entries of
    /// `/proc/PID/fd`, `mapped` are all mapped files, and `writable` those mapped for writing.
    fn collect_used_files<'a>(
        &self,
        descriptors: impl Iterator<Item = fs::DirEntry>,
        mapped: impl Iterator<Item = &'a Location>,
        writable: impl Iterator<Item = &'a Location>,
        path_on_host: &dyn Fn(&Path) -> Option<PathBuf>,
    ) -> BTreeMap<Location, Used> {
        let mut used = BTreeMap::<Location, Used>::new();
        for descriptor in descriptors {
            if let Some(path) = path_on_host(&descriptor.path())
                && let Some(location) = self.locate_link(&descriptor.path(), path)
                && let Ok(link) = descriptor.metadata()
            {
                let file = used.entry(location).or_default();
                // The mode of the symbolic link shows the access mode of the descriptor.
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
        self.add_output_files(&mut used);

        for (location, file) in &mut used {
            if file.access & S_IWUSR != 0 {
                self.add_write_history(location, file);
            }
        }
        used
    }

    /// Adds the files on standard output and standard error to `used`.
    fn add_output_files(&self, used: &mut BTreeMap<Location, Used>) {
        // In reverse order, standard output prevails if both are the same file.
        for (stream, output) in self.root.outputs.iter().enumerate().rev() {
            if let Some(output) = output
                && let Some(location) = output.location(&self.root)
            {
                let file = used.entry(location).or_default();
                file.add(Usage::Open, S_IWUSR);
                file.output = Some(stream);
            }
        }
    }

    /// Returns a name of the file that a symbolic `link` in `/proc/PID` shows as `path`.
    fn locate_link(&self, link: &Path, path: PathBuf) -> Option<Location> {
        if is_unlinked(&path) {
            return self.other_name(fs::metadata(link).ok()?.ino());
        }
        // The link of a pipe or a socket has no absolute path.
        path.is_absolute().then(|| self.root.locate(&path))
    }

    /// Completes `used`, the description of a file that is open for writing at `location`, with
    /// whether the program writes it under locks, and whether it has created or changed it since
    /// the last checkpoint. Does nothing if the file cannot be examined.
    fn add_write_history(&self, location: &Location, used: &mut Used) {
        let Ok(Some(Stat { id, .. })) = self.root.stat(location) else {
            return;
        };
        let state = self.recorder.state();
        used.uses_locks = state.other_writers.uses_locks(id);
        // `changes` has the objects that the program has touched since the last checkpoint. It
        // *claims* an existing file before its first change.
        used.role = match state.changes.get(id) {
            Some(node) if node.is_new() => Role::Created,
            Some(node) if node.is_claimed_or_new() => Role::Changed,
            _ => Role::Input,
        };
    }
}

impl Entry {
    /// Discards this file's checksums and stored pages where the program may have written according
    /// to `changes`. This reads the previous `usage`, so it must precede `mark_closed`.
    fn apply_writes(&mut self, changes: &Changes) {
        let id = self.status.id;
        let was_mapped = self.usage == Usage::MappedForWriting;
        let written = changes.written.get(&id);
        // With page tracking, the modified pages of a mapped file are reported separately, later.
        let has_page_tracking = changes.tracked.contains(&id);
        if was_mapped && !has_page_tracking {
            // Stores to a mapping are not intercepted, so any byte may have changed.
            self.invalidate(&RangeSet::from(0..u64::MAX));
        } else if let Some(written) = written {
            self.invalidate(&written.bytes.iter().map(whole_pages).collect());
        }
        // A touched entry has its metadata read again.
        self.is_touched |= was_mapped || written.is_some();
    }

    fn mark_closed(&mut self) {
        self.usage = Usage::Closed;
        self.access = 0;
        self.lock = RangeLock::None;
        self.output = None;
    }

    /// Records in this entry how the paused program has the file open or mapped. `role` and
    /// `uses_locks` describe the whole run, so they accumulate. The other fields are replaced.
    fn apply_use(&mut self, used: Used) {
        self.usage = used.usage;
        self.access = used.access;
        self.lock = used.lock;
        self.output = used.output;
        self.role = self.role.max(used.role);
        self.uses_locks |= used.uses_locks;
        // A new entry has no metadata yet. Marking it as touched makes the checkpoint read that.
        self.is_touched |= self.status == Status::default();
    }
}

impl Inventory {
    /// Brings the list of files that a checkpoint depends on up to date while the program is
    /// paused. `changes` are the program's operations since the last call, `used` the files that it
    /// has open or mapped, and `directories` its working directories.
    pub(super) fn apply(
        &mut self,
        mut changes: Changes,
        mut used: BTreeMap<Location, Used>,
        directories: Vec<Location>,
    ) {
        // A restore must know which link counts include the backups of deleted names.
        self.catalog.backed_up.extend(&changes.backed_up);
        for QueuedEvent { event, .. } in std::mem::take(&mut changes.events) {
            self.catalog.apply_event(event);
        }
        // A restore must notice if one of these directories has been replaced.
        for directory in &directories {
            if !self.catalog.scratch_space.is_scratch(directory) {
                used.entry(directory.clone())
                    .or_default()
                    .add(Usage::Open, S_IRUSR);
            }
        }
        self.catalog.add_scratch_directories(directories);

        // Mark all entries as closed, and then those that are in use as open again.
        for entry in self.catalog.entries.values_mut() {
            entry.apply_writes(&changes);
            entry.mark_closed();
        }
        for (file, current_use) in used {
            let entry = self.catalog.entries.entry(file).or_default();
            entry.apply_use(current_use);
        }
        self.catalog.remove_unneeded_entries();

        // The next update of the checksums needs to know which bytes the program has written.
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
}

impl Catalog {
    /// Applies one of the program's operations to the list of files.
    fn apply_event(&mut self, event: Event) {
        match event {
            Event::Changed(file, role) => self.note_change(file, role),
            Event::Renamed(from, to) => self.rename(&from, &to),
            Event::Deleted(file) => {
                self.unlisted.remove(&file);
                self.entries.remove(&file);
            }
        }
    }

    /// Lists the temporary directories that the environment names, and those `working_directories`
    /// that are local to this host, so that another host can re-create them.
    fn add_scratch_directories(&mut self, mut working_directories: Vec<Location>) {
        let scratch_space = &self.scratch_space;
        working_directories.retain(|directory| scratch_space.is_scratch(directory));
        let temporary_directories = scratch_space.named.clone();
        for directory in temporary_directories.into_iter().chain(working_directories) {
            self.note_change(directory, Role::Parent);
        }
    }

    /// Reduces the list to the files that a checkpoint depends on: those that are open, that the
    /// program has written, or that are staged, and the directories that scratch files need.
    fn remove_unneeded_entries(&mut self) {
        self.entries.retain(|file, entry| {
            // `/proc`, `/sys` and the job's directory itself have nothing to restore.
            if scratch_space::is_generated(file) || file.is_root() {
                return false;
            }
            if entry.usage != Usage::Closed || entry.is_staged {
                return true;
            }
            // The job does not depend on an input that it has closed.
            if entry.role == Role::Input {
                return false;
            }
            // A written file or a parent directory stays, except in a cache such as `~/.cache`,
            // which other programs may clear at any time. A cache in a temporary directory stays
            // like other scratch files.
            let is_in_permanent_cache =
                scratch_space::is_cache(file) && !self.scratch_space.is_temporary(file);
            !is_in_permanent_cache
        });
    }

    /// Adds or updates the entry of a `file` that the program has used in `role`. The entry keeps
    /// the highest role so far, stops counting as staged, and will have its metadata read again.
    fn note_change(&mut self, file: Location, role: Role) {
        let entry = self.entries.entry(file).or_default();
        if role == Role::Created {
            // An existing entry describes an earlier file with the same name.
            *entry = Entry::default();
        }
        entry.is_staged = false;
        entry.role = entry.role.max(role);
        entry.is_touched = true;
    }

    /// Applies the program's rename of `from` to `to` to the list of files, including all files
    /// below a renamed directory. They count as changed afterwards, and `to` is listed even if
    /// `from` was not.
    fn rename(&mut self, from: &Location, to: &Location) {
        // Staged files below `from` that have no entry follow the rename too.
        self.unlisted.on_rename(from, to);

        let entries = &mut self.entries;
        let entries_below = entries.extract_if(from.descendants(), |_, _| true);
        let mut moved = Vec::from_iter(entries_below);
        let own_entry = entries.remove(from).unwrap_or_default();
        moved.push((from.clone(), own_entry));
        for (mut file, entry) in moved {
            // Replace the prefix `from` of the path with `to`.
            file.on_rename(from, to);
            self.entries.insert(file.clone(), entry);
            self.note_change(file, Role::Changed);
        }
    }
}
