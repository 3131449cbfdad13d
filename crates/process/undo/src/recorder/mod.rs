//! Records the job's operations before they take effect.
//!
//! Any number of threads serve requests concurrently. A request *reserves* the objects that it
//! changes, and holds the lock of the shared [`State`] only while it does no I/O. A slow request
//! therefore delays only those for the same file or directory.

mod claims;
mod contents;
mod disk_space;
mod epoch;
mod grants;
mod hard_links;
mod hidden_files;
mod names;
mod old_contents;
mod other_writers;
mod reservations;
mod shared_logs;
mod write;
mod write_behind;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock};

use rustc_hash::FxHashMap;

use crate::backup::Backups;
use crate::inventory::{Changes, Marker, Names, ScratchSpace};
use crate::log::change_set::ChangeSet;
use crate::log::journal::Journal;
use crate::log::record::{Event, Record};
use crate::nfs::FileSystem;
use crate::shared_paths::SharedPaths;
use crate::warnings::WarnOnce;
use crate::{
    Caller, Error, FileId, Host, Location, Operation, Outcome, Policy, RangeSet, Result, Root,
    Stat, lock,
};
#[cfg(test)]
pub(crate) use disk_space::FORFEITED_NODES_MAX;
pub use disk_space::Reclaim;
use disk_space::is_full;
use hidden_files::HiddenFiles;
use reservations::{Reservation, Reservations};
use shared_logs::SharedLogs;

const INSPECT: &str = "inspect a file of the program";

/// Records how to undo the job's changes to files.
#[derive(Debug)]
pub struct Recorder {
    pub(crate) root: Root,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) backups: Backups,
    pub(crate) shared_paths: SharedPaths,
    pub(crate) hidden_files: HiddenFiles,
    pub(crate) shared_logs: SharedLogs,
    pub(crate) scratch_space: ScratchSpace,
    pub(crate) marker: Marker,
    state: Mutex<State>,
    reservations: Reservations,
    /// Held for writing while a directory is renamed, and for reading while a path is recorded.
    rename_lock: RwLock<()>,
    /// Serializes the work outside requests: flushes, searches for conflicts, and ending an epoch.
    housekeeping: Mutex<()>,
    flusher: OnceLock<std::thread::Thread>,
    container_warning: WarnOnce,
}

/// What the requests share.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// The changes of the current epoch.
    pub(crate) changes: ChangeSet,
    load: epoch::Load,
    pub(crate) space: disk_space::Space,
    pub(crate) other_writers: other_writers::OtherWriters,
    /// The kind of file system on each device.
    file_systems: BTreeMap<u64, FileSystem>,
    new_files: grants::NewFiles,
    growing_files: write_behind::GrowingFiles,
    saved: FxHashMap<FileId, old_contents::SavedFile>,
    /// Descriptors that will report whether a file server has accepted the granted writes.
    error_descriptors: FxHashMap<FileId, Arc<File>>,
    /// What the inventory does not know yet.
    pub(crate) inventory_changes: Changes,
    pub(crate) hard_links: hard_links::HardLinks,
    /// The files that were in `TMPDIR` at the job's start, and were missing at the restore.
    pub(crate) lost_staged_files: Names,
    pub(crate) unnamed: BTreeMap<FileId, UnnamedFile>,
    /// The mapped files whose results in the current [`Survey`](crate::Survey) still hold. The
    /// recorder removes a file when a system call of the program changes it.
    pub(crate) valid_survey_results: BTreeSet<FileId>,
}

/// An open file without a name. It is not rolled back, but stored in each checkpoint.
#[derive(Debug)]
pub(crate) struct UnnamedFile {
    /// The index under which the contents are stored.
    pub(crate) index: usize,
    /// The bytes that may have changed since the last checkpoint.
    pub(crate) written: RangeSet,
}

impl Recorder {
    /// Creates the recorder of one execution of the job, and starts its first epoch (the time until
    /// the next checkpoint) at the current end of the log.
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
            hidden_files: HiddenFiles::new(&root, &host, policy),
            shared_logs: SharedLogs::new(&root, &host, policy),
            root,
            host,
            journal,
            backups: Backups::default(),
            scratch_space,
            state: Mutex::default(),
            reservations: Reservations::default(),
            container_warning: WarnOnce::default(),
            rename_lock: RwLock::default(),
            housekeeping: Mutex::default(),
            flusher: OnceLock::new(),
        };

        // Writing out the queued records yields the end of the log. Backups are tagged with that
        // position, which decides when they expire.
        let log_end = recorder.journal.send_queued()?;
        recorder.backups.begin_epoch(log_end);
        Ok(recorder)
    }

    /// Handles one file operation of the waiting thread `caller`: records how to undo it, usually
    /// has it executed, and returns how the thread continues. This is the recorder's entry point.
    ///
    /// # Errors
    /// After any error, the program must not continue.
    pub fn perform(&self, caller: &mut dyn Caller, operation: &Operation) -> Result<Outcome> {
        self.journal.check_not_failed()?;
        // If backups are crowding the disk, the thread retries until a checkpoint has freed them.
        if self.must_wait_for_space(operation) {
            return Ok(Outcome::Retry);
        }

        // The job may change files only during a period that the log announces, its lease. This
        // starts one if necessary, and keeps it from ending during the operation.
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
            // Another thread or process is changing the same file or name.
            Err(Error::Busy) => Ok(Outcome::Retry),
            // Plurix's own files appear not to exist.
            Err(Error::Protected) => Ok(Outcome::failure(libc::ENOENT)),
            // Backups may have filled the disk. Retry after a checkpoint has released them.
            Err(Error::System { source, .. }) if is_full(&source) && self.can_free_space() => {
                self.prepare_retry_after_full_disk();
                Ok(Outcome::Retry)
            }
            outcome => outcome,
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Adds `record` to the journal and to the change set.
    fn record(&self, state: &mut State, record: Record) {
        if !state.changes.is_forfeited {
            self.journal.append(&record);
        }
        state.changes.apply(record);
    }

    /// Records an `event` of object `id`. The caller must not hold the lock of the state.
    fn record_event(&self, id: FileId, event: Event) {
        let state = &mut *self.state();
        let is_foreign = matches!(event, Event::Foreign(_));
        self.record(state, Record::Object(id, event));
        if is_foreign {
            self.on_foreign_change(state, id);
        }
    }

    /// Returns the kind of file system that `file` is on. It is examined only once per device.
    fn file_system(&self, file: &File, stat: &Stat) -> FileSystem {
        if let Some(known) = self.state().file_systems.get(&stat.id.device) {
            return *known;
        }
        let kind = FileSystem::of(file);
        self.state().file_systems.insert(stat.id.device, kind);
        kind
    }

    /// Makes all further changes and checkpoints fail with `reason`, so that the job rolls back.
    pub fn fail(&self, reason: String) {
        self.journal.fail(&Error::WritesLost(reason));
    }

    /// Returns whether the program's listings of `directory` must omit the entry `name`.
    pub fn is_hidden(&self, directory: impl AsFd, name: &OsStr) -> bool {
        self.hidden_files.contains(directory, name)
    }

    /// Shows a warning to the user.
    pub fn warn(&self, text: String) {
        self.host.warn(text);
    }

    /// Like [`Files::other_name`](crate::Files::other_name), as a path for this process.
    pub fn other_path(&self, inode: u64) -> Option<PathBuf> {
        self.other_name(inode)
            .map(|it| self.root.resolve(&it))
            .or_else(|| self.backups.find(inode))
    }

    /// Returns a remaining name of a file that was opened under a name which has been deleted.
    pub(crate) fn other_name(&self, inode: u64) -> Option<Location> {
        let link = self.state().hard_links.latest.get(&inode).cloned();
        link.filter(|it| self.root.refers_to(it, inode))
    }
}
