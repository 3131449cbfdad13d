//! Records the job's operations before they take effect.
//!
//! Any number of threads serve requests concurrently. A request *reserves* the objects that it
//! changes, and holds the lock of the shared [`State`] only while it does no I/O. A slow request
//! therefore delays only those for the same file or directory.

mod contents;
mod disk_space;
mod epoch;
mod grants;
mod names;
mod old_contents;
mod sharing;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};

use rustc_hash::{FxHashMap, FxHashSet};

use crate::backup::{BackupName, Backups};
use crate::error::Context as _;
use crate::inventory::{Changes, Marker, Names, Role, ScratchSpace};
use crate::location::is_hidden_name;
use crate::log::change_set::{ChangeSet, NodeId};
use crate::log::journal::Journal;
use crate::log::record::{Event, Record};
use crate::mutant::Mutant;
use crate::nfs::FileSystem;
use crate::policy::{JobDirectory, SharedPaths};
use crate::stat::{Attributes, SECOND, Time, Version, now};
use crate::{
    Caller, Error, FileId, Host, Location, Operation, Outcome, Policy, RangeSet, Replay, Result,
    Root, Stat, is_unlinked, lock,
};
use disk_space::is_full;

const INSPECT: &str = "inspect a file of the program";
/// The only file in the job's `--dir` that the job may change.
const REQUESTS: &str = "plurix-control/requests";
/// Maximum difference between a file server's clock and this host's until it has been measured, and
/// the tolerance afterwards.
const SKEW_MAX: Time = 60 * SECOND;
const SKEW_TOLERANCE: Time = 2 * SECOND;

/// Records how to undo the job's changes to files.
#[derive(Debug)]
pub struct Recorder {
    pub(crate) root: Root,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) backups: Backups,
    pub(crate) shared_paths: SharedPaths,
    job_directory: Option<JobDirectory>,
    pub(crate) scratch_space: ScratchSpace,
    pub(crate) marker: Marker,
    state: Mutex<State>,
    /// Signals the end of a reservation.
    released: Condvar,
    /// Held for writing while a directory is renamed, and for reading while a path is recorded.
    paths: RwLock<()>,
    /// Held while the grants are examined as a whole.
    collecting: Mutex<()>,
    flusher: OnceLock<std::thread::Thread>,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) changes: ChangeSet,
    reserved: FxHashSet<FileId>,
    /// Number of threads that wait for a reservation.
    waiting: usize,
    has_warned_of_container: bool,
    has_warned_of_protection: bool,
    load: epoch::Load,
    pub(crate) space: disk_space::Space,
    pub(crate) neighbors: sharing::Neighbors,
    file_systems: BTreeMap<u64, FileSystem>,
    saved: FxHashMap<FileId, old_contents::SavedFile>,
    /// Descriptors that will report whether a file server has accepted the granted writes.
    unconfirmed: FxHashMap<FileId, Arc<File>>,
    /// What the inventory does not know yet.
    pub(crate) inventory_changes: Changes,
    /// The latest hard link that the program has made to each inode.
    pub(crate) links: FxHashMap<u64, Location>,
    /// For each inode that the program has linked into scratch space, a name outside it.
    pub(crate) anchors: BTreeMap<u64, Location>,
    /// For each log whose appended bytes a rollback has left in place, a filter that drops them.
    pub(crate) replays: BTreeMap<FileId, (Location, Replay)>,
    /// New directories that a rollback has left in place. The program does not see them until it
    /// creates them again, because `cp -r` and many scripts test whether a directory exists.
    pub(crate) retained_directories: BTreeSet<Location>,
    /// The files that were in `TMPDIR` at the job's start, and were missing at the restore.
    pub(crate) lost: Names,
    /// The index of each unnamed file, and the bytes written since the last checkpoint.
    pub(crate) unnamed: BTreeMap<FileId, (usize, RangeSet)>,
    /// The files of the current survey that no system call has changed.
    pub(crate) surveyed: BTreeSet<FileId>,
}

/// The exclusive right to record changes to one or two objects.
struct Reservation<'a>(&'a Recorder, [FileId; 2]);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state();
        for id in &self.1 {
            state.reserved.remove(id);
        }
        if state.waiting > 0 {
            self.0.released.notify_all();
        }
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

impl Recorder {
    pub(crate) fn new(
        root: Root,
        host: Arc<dyn Host>,
        journal: Arc<Journal>,
        policy: &Policy,
        scratch_space: ScratchSpace,
    ) -> Result<Self> {
        let recorder = Self {
            marker: Marker::new(&root)?,
            shared_paths: SharedPaths::new(&root, policy),
            job_directory: JobDirectory::find(&root, policy),
            root,
            host,
            journal,
            backups: Backups::default(),
            scratch_space,
            state: Mutex::default(),
            released: Condvar::new(),
            paths: RwLock::default(),
            collecting: Mutex::default(),
            flusher: OnceLock::new(),
        };
        recorder.backups.begin_epoch(recorder.journal.flush()?);
        Ok(recorder)
    }

    /// Records how to undo `operation`, usually lets `caller` perform it, and returns how the
    /// thread continues.
    ///
    /// # Errors
    /// After any error, the program must not continue.
    pub fn perform(&self, caller: &mut dyn Caller, operation: &Operation) -> Result<Outcome> {
        self.journal.check()?;
        if self.must_wait_for_space(operation) {
            return Ok(Outcome::Retry);
        }
        let _request = self.begin_request();
        let outcome = match operation {
            Operation::Write(write) => self.write(caller, write),
            Operation::Resize(file, size) => self.resize(caller, file, *size),
            Operation::Allocate(file, range, mode) => {
                self.allocate(caller, file, range.clone(), *mode)
            }
            Operation::Map(file) => self.map(caller, file),
            Operation::SetAttributes(file) => self.set_attributes(caller, file),
            Operation::Create(entry, creation) => self.create(caller, entry, *creation),
            Operation::Link(file, entry) => self.link(caller, file, entry),
            Operation::Unlink(entry) => self.unlink(caller, entry),
            Operation::RemoveDirectory(entry) => self.remove_directory(caller, entry),
            Operation::Rename(from, to, flags) => self.rename(caller, from, to, *flags),
        };
        match outcome {
            Err(Error::Busy) => Ok(Outcome::Retry),
            Err(Error::Protected) => Ok(Outcome::Return(-i64::from(libc::ENOENT))),
            Err(Error::System { source, .. }) if is_full(&source) && self.can_free_space() => {
                self.wait_for_space();
                Ok(Outcome::Retry)
            }
            outcome => outcome,
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Waits until no other request changes `ids`. Directories are reserved before their entries.
    fn reserve(&self, ids: [FileId; 2]) -> Reservation<'_> {
        let mut state = self.state();
        while ids.iter().any(|it| state.reserved.contains(it)) {
            state.waiting += 1;
            state = self
                .released
                .wait(state)
                .unwrap_or_else(PoisonError::into_inner);
            state.waiting -= 1;
        }
        state.reserved.extend(ids);
        Reservation(self, ids)
    }

    fn try_reserve(&self, id: FileId) -> Option<Reservation<'_>> {
        let is_free = self.state().reserved.insert(id);
        is_free.then(|| Reservation(self, [id; 2]))
    }

    fn record(&self, state: &mut State, record: Record) {
        if !state.changes.is_forfeited {
            self.journal.append(&record);
        }
        state.changes.apply(record);
    }

    fn record_event(&self, id: FileId, event: Event) {
        let state = &mut *self.state();
        let is_foreign = matches!(event, Event::Foreign(_));
        self.record(state, Record::Object(id, event));
        if is_foreign {
            self.on_foreign_change(state, id);
        }
    }

    /// Records the announcement of a change. It is durable before the change, unless that is lazy.
    fn announce(&self, id: FileId, event: Event) {
        let state = &mut *self.state();
        // A rollback restores only the aspects of an old object that the job has changed.
        let aspects = |state: &State| {
            state
                .changes
                .get(id)
                .filter(|it| !it.is_new())
                .map(|it| (it.access, it.has_new_attributes))
        };
        let claimed = aspects(state);
        self.record(state, Record::Object(id, event));
        let node = state.changes.get(id);
        assert!(
            node.is_none_or(|it| it.is_tracked()),
            "invariant 1: the object has no claim"
        );
        if !self.is_lazy()
            || aspects(state) != claimed
            || node.is_some_and(|it| it.sharing.is_contended)
        {
            self.journal.require();
        }
        self.on_own_change(state, id);
    }

    /// Records that the job has changed an object from version `before` to `after`.
    fn confirm(&self, id: FileId, before: Version, after: Version) {
        let state = &mut *self.state();
        self.record(state, Record::Object(id, Event::Changed(after)));
        if let Some(known) = state.changes.clocks.get(&id.device)
            && after.changed != before.changed
            && let skew = after.changed - now()
            && let measured = (skew - SKEW_TOLERANCE..skew + SKEW_TOLERANCE)
            && (measured.end - known.end).abs() > SKEW_TOLERANCE / 2
        {
            self.record(state, Record::Clock(id.device, measured));
        }
    }

    fn file_system(&self, file: &File, stat: &Stat) -> FileSystem {
        let known = self.state().file_systems.get(&stat.id.device).copied();
        known.unwrap_or_else(|| {
            let kind = FileSystem::of(file);
            self.state().file_systems.insert(stat.id.device, kind);
            kind
        })
    }

    /// Makes all further changes and checkpoints fail with `reason`, so that the job rolls back.
    pub fn fail(&self, reason: String) {
        self.journal.fail(&Error::WritesLost(reason));
    }

    /// Shows a warning to the user.
    pub fn warn(&self, text: String) {
        self.host.warn(text);
    }

    /// Returns the location of a `file` of `caller`, preferably one in the job's directory.
    fn locate(&self, caller: &mut dyn Caller, file: &File) -> Option<Location> {
        let locations = caller
            .locate(file)
            .into_iter()
            .map(|it| self.root.locate(&it));
        let location = locations.min_by_key(|it| it.path().has_root());
        // A container's own tmpfs ends with the container.
        let is_volatile =
            || rustix::fs::fstatfs(file).is_ok_and(|it| it.f_type == libc::TMPFS_MAGIC);
        if location.is_none()
            && !is_volatile()
            && !std::mem::replace(&mut self.state().has_warned_of_container, true)
        {
            let path = crate::procfs::path_of(file).read_link().unwrap_or_default();
            self.warn(format!(
                "changes to {} cannot be rolled back, because only a container of the job has \
                 mounted its file system",
                path.display()
            ));
        }
        location
    }

    fn is_in_job_directory(&self, location: &Location) -> bool {
        self.job_directory
            .as_ref()
            .is_some_and(|it| it.contains(location))
    }

    /// Returns whether the entry `name` of `directory` is hidden from the job: it belongs to Plurix
    /// (invariant 9), or the job has yet to create it again.
    pub fn is_hidden(&self, directory: impl AsFd, name: &OsStr) -> bool {
        let is_job_directory = |own: &JobDirectory| {
            own.name() == Some(name)
                && matches!(Stat::at(&directory, name), Ok(Some(it)) if own.is(it.id))
        };
        let is_retained = || {
            let parent = crate::procfs::path_of(&directory).read_link();
            parent.is_ok_and(|it| self.is_retained(&it.join(name)))
        };
        is_hidden_name(name)
            || self.job_directory.as_ref().is_some_and(is_job_directory)
            || self.has_retained_directories() && is_retained()
    }

    pub(crate) fn has_retained_directories(&self) -> bool {
        !self.state().retained_directories.is_empty()
    }

    /// Returns whether the canonical `path` is one of [`State::retained_directories`].
    pub(crate) fn is_retained(&self, path: &Path) -> bool {
        let location = self.root.locate(path);
        self.state().retained_directories.contains(&location)
    }

    /// Explains the first call that fails in order to protect the job's `--dir`.
    fn warn_of_protection(&self, location: &Location) {
        if !std::mem::replace(&mut self.state().has_warned_of_protection, true) {
            self.warn(format!(
                "the program must not change {}, because the job's --dir is there; choose a --dir \
                 outside the directories that it uses",
                self.root.describe(location)
            ));
        }
    }

    /// Fails if `location` belongs to Plurix (invariant 9).
    fn check_unprotected(&self, location: Location) -> Result<Location> {
        let is_in_job_directory = self.is_in_job_directory(&location);
        if is_in_job_directory {
            self.warn_of_protection(&location);
        }
        let is_own = location.is_hidden() || is_in_job_directory;
        match is_own && !Mutant::UnprotectedBackups.is_active() {
            true => Err(Error::Protected),
            false => Ok(location),
        }
    }

    /// Adds an object of `caller` to the change set. Returns `None` if no rollback could reach it.
    fn introduce(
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
        let location = match self.locate(caller, file) {
            None => return Ok(None),
            // A command such as `plurix checkpoint` appends its request to this file.
            Some(it) if self.is_in_job_directory(&it) && it.path().ends_with(REQUESTS) => {
                return Ok(None);
            }
            // The user may have redirected the job's output there.
            Some(it) if self.root.output(stat.id).is_some() && !is_deleted(&it) => Some(it),
            Some(it) if is_deleted(&it) => self.other_name(stat.id.inode),
            Some(it) => Some(self.check_unprotected(it)?),
        };
        // An earlier checkpoint may need a file that has only a backup.
        if location.is_none() && self.backups.links(stat.id.device, stat.id.inode) == 0 {
            return Ok(None);
        }
        let anchor = self.state().anchors.get(&stat.id.inode).cloned();
        let anchor = anchor.filter(|it| self.root.refers_to(it, stat.id.inode));
        let is_first = self.state().changes[NodeId::WORKING].id.is_none();
        if is_first && let Some(working) = self.root.stat(&Location::default()).context(INSPECT)? {
            // By this, a rollback recognizes a copy of the job's directory.
            let found = Record::Found(working.id, working.kind(), Some(Location::default()));
            self.record(&mut self.state(), found);
        }
        let state = &mut *self.state();
        // Another thread may just have created the object, or moved it.
        if let Some(node) = state.changes.find(stat.id) {
            return Ok(Some(node));
        } else if location
            .as_ref()
            .is_some_and(|it| state.changes.is_pending(it))
        {
            return Err(Error::Busy);
        }
        for location in anchor.map(Some).into_iter().chain([location]) {
            self.record(state, Record::Found(stat.id, stat.kind(), location));
        }
        Ok(state.changes.find(stat.id))
    }

    /// Claims a reserved object before its first change, or else compares its version with the
    /// recorded one (invariants 1 and 3).
    fn claim(&self, node: NodeId, file: &File, stat: &Stat) -> Result<()> {
        if self.state().changes[node].is_tracked() {
            self.verify(stat);
            return Ok(());
        }
        let attributes = Attributes::read(file, stat);
        let is_remote = self.file_system(file, stat) != FileSystem::Local;
        let mut state = self.state();
        if is_remote && !state.changes.clocks.contains_key(&stat.id.device) {
            self.record(
                &mut state,
                Record::Clock(stat.id.device, -SKEW_MAX..SKEW_MAX),
            );
        }
        self.record(
            &mut state,
            Record::Object(stat.id, Event::Claimed(stat.version, attributes)),
        );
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
        // Scratch files are restored from the checkpoint.
        if !self.scratch_space.is_temporary(&location) {
            self.marker.advance(&self.root, &self.journal)?;
        }
        Ok(())
    }

    /// Records the current version of a reserved object, and who has caused it.
    fn verify(&self, stat: &Stat) {
        let state = self.state();
        let event = match state.changes.get(stat.id).filter(|it| it.is_tracked()) {
            _ if Mutant::UncheckedVersion.is_active() => return,
            Some(node) if !node.explains(stat.version) => Event::Foreign(stat.version),
            Some(node) if node.change.is_some() => Event::Changed(stat.version),
            _ => {
                drop(state);
                return self.verify_status(stat);
            }
        };
        drop(state);
        if matches!(event, Event::Foreign(_)) {
            self.find_last_append(stat);
        }
        self.record_event(stat.id, event);
    }

    /// Records that another process may have overwritten a file without changing its version. Call
    /// this before the job advances the file's status change time.
    fn verify_status(&self, stat: &Stat) {
        let is_suspect = |changes: &ChangeSet| {
            changes.get(stat.id).is_some_and(|node| {
                node.is_tracked()
                    && !node.is_unattributed
                    && node.version.has_same_contents(stat.version)
                    && !changes.explains_status(node, stat)
            })
        };
        // A grant's changes move to the change set in this order.
        if !self.has_unrecorded_changes(stat.id) && is_suspect(&self.state().changes) {
            self.record_event(stat.id, Event::Unattributed);
        }
    }

    /// Records where a granted append has ended up, now that another process has written too.
    fn find_last_append(&self, stat: &Stat) -> Option<()> {
        let state = self.state();
        let node = state.changes.find(stat.id)?;
        let (change, location) = (
            state.changes[node].change.clone()?,
            state.changes.location(node)?,
        );
        drop(state);
        let [meant, found] = change.find_append(&self.root, &location, stat.version.size)?;
        for size in [meant.start, found.start] {
            self.record_event(
                stat.id,
                Event::Foreign(Version {
                    size,
                    ..stat.version
                }),
            );
        }
        self.confirm_append(stat.id, found);
        Some(())
    }

    /// Like [`Files::other_name`](crate::Files::other_name), as a path for this process.
    pub fn other_path(&self, inode: u64) -> Option<std::path::PathBuf> {
        self.other_name(inode)
            .map(|it| self.root.resolve(&it))
            .or_else(|| self.backups.find(inode))
    }

    /// Returns a remaining name of a file that was opened under a name which has been deleted.
    pub(crate) fn other_name(&self, inode: u64) -> Option<Location> {
        let link = self.state().links.get(&inode).cloned();
        link.filter(|it| self.root.refers_to(it, inode))
    }
}
