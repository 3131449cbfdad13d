//! Records the job's operations before they take effect.
//!
//! Any number of threads serve requests concurrently. A request *reserves* the objects that it
//! changes, and holds the lock of the shared [`State`] only while it does no I/O. A slow request
//! therefore delays only those for the same file or directory.
//!
//! [`Recorder`] orchestrates the operations (`contents.rs`, `names/`) and the epochs (`epoch.rs`).
//! Its components do not know it. They all write their records through the [`ChangeLog`], and
//! borrow only the other components that they use.

mod change_log;
mod claims;
mod contents;
mod coverage;
mod disk_space;
mod epoch;
mod grants;
mod hard_links;
mod hidden_files;
mod lease;
mod locator;
mod names;
mod nodes;
mod old_contents;
mod other_writers;
mod reservations;
mod shared_logs;
mod state;
mod target;
mod write;
mod write_behind;

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::backup::{BackupDirectory, Backups};
use crate::inventory::{Marker, ScratchSpace};
use crate::log::journal::Journal;
use crate::log::record::{Note, Record};
use crate::nfs::FileSystem;
use crate::outside_commands::OutsideCommand;
use crate::shared_paths::SharedPaths;
use crate::{
    Caller, Error, FileId, GrantTable, Host, Location, Operation, Outcome, OutsideWork, Policy,
    Result, Root,
};
use change_log::ChangeLog;
use claims::Claims;
#[cfg(test)]
pub(crate) use disk_space::FORFEITED_NODES_MAX;
pub use disk_space::Reclaim;
use disk_space::{DiskSpace, is_full};
use grants::Grants;
use hidden_files::HiddenFiles;
use lease::{Flusher, Request};
use locator::Locator;
use names::{EntryLog, VictimBackups};
use nodes::NodeFinder;
use old_contents::OldContents;
use other_writers::ConflictSearch;
use reservations::Reservations;
use shared_logs::SharedLogs;
use state::State;
pub(crate) use state::UnnamedFile;
use write::Writer;
use write_behind::EarlyWriteback;

const INSPECT: &str = "inspect a file of the program";

/// Records how to undo the job's changes to files.
#[derive(Debug)]
pub struct Recorder {
    pub(crate) root: Root,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) journal: Arc<Journal>,
    log: ChangeLog,
    pub(crate) backups: Backups,
    pub(crate) shared_paths: SharedPaths,
    pub(crate) hidden_files: HiddenFiles,
    pub(crate) shared_logs: SharedLogs,
    pub(crate) scratch_space: ScratchSpace,
    pub(crate) marker: Marker,
    reservations: Reservations,
    locator: Locator,
    /// Serializes the work outside requests: flushes, searches for conflicts, and ending an epoch.
    housekeeping: Mutex<()>,
    flusher: Flusher,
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
            log: ChangeLog::new(&root, &journal),
            locator: Locator::new(&root, &host),
            root,
            host,
            journal,
            backups: Backups::default(),
            scratch_space,
            reservations: Reservations::default(),
            housekeeping: Mutex::default(),
            flusher: Flusher::default(),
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
        if self.disk_space().must_wait(operation) {
            return Ok(Outcome::Retry);
        }

        // The job may change files only during a period that the log announces, its lease. This
        // starts one if necessary, and keeps it from ending during the operation.
        let _request = Request::begin(&self.log, &self.flusher);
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
            Err(Error::System { source, .. })
                if is_full(&source) && self.disk_space().can_free_space() =>
            {
                self.disk_space().prepare_retry_after_full_disk();
                Ok(Outcome::Retry)
            }
            outcome => outcome,
        }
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
        self.log.other_name(inode)
    }

    /// Notes that the job has released its exclusive lock on `id`, which was empty when locked.
    ///
    /// Such a lock file protects other files, which other processes may use next. If the job has
    /// changed any file with data, this requests a checkpoint, so that no rollback undoes that
    /// change.
    pub fn on_unlocked(&self, id: FileId) {
        let state = &mut *self.state();
        state.other_writers.on_unlocked(&state.changes, id);
    }

    /// Returns whether the job has committed a transaction that other processes may build on, and
    /// that only a checkpoint can make permanent.
    pub fn has_published_changes(&self) -> bool {
        let state = &mut *self.state();
        state.other_writers.poll_published_changes(&state.changes)
    }

    /// Searches for files that would prevent a rollback, because another process has changed or
    /// removed them. Each call examines only a batch of the files that the job has written.
    ///
    /// Returns the names of all such files found in this epoch, as text for a message, or `None`.
    pub fn find_conflicts(&self) -> Option<String> {
        self.conflict_search().run()
    }

    /// Records durably that the job is about to start `work` with the given command `line`.
    /// Also requests an early checkpoint, after which no rollback repeats the command.
    ///
    /// # Errors
    /// After any error, the command must not run.
    pub fn record_outside_command(&self, work: OutsideWork, line: &str) -> Result<()> {
        self.host.check_lease()?;
        let note = Note::OutsideCommand(OutsideCommand::new(work, line));
        self.journal.append(&Record::Note(note));
        self.state().other_writers.request_checkpoint();
        self.journal.sync().map(drop)
    }

    /// Starts the writeback of the bytes by which the job has extended large files. This blocks
    /// while the disk's queue is full. A write error is reported by the next checkpoint's sync.
    pub fn write_behind(&self) {
        self.early_writeback().start();
    }

    /// Returns the backups that only records before `position` refer to. Pass them to
    /// [`Files::delete_backups`](crate::Files::delete_backups) before those records are removed.
    pub fn take_backups(&self, position: u64) -> Vec<PathBuf> {
        self.backups.take_expired(position)
    }

    /// Lets changes to files continue after they have waited for the checkpoint that
    /// [`request_space`](Host::request_space) asked for, in order to free the backups.
    ///
    /// If no checkpoint was possible, but a call of the program has failed for lack of space, the
    /// backups are deleted anyway. The job then cannot roll back until its next checkpoint.
    pub fn end_reclaim(&self, reclaim: Reclaim) -> Result<()> {
        self.disk_space().end_reclaim(reclaim)
    }

    /// Returns whether backups have recently competed with the program for disk space, and a
    /// rollback is possible.
    #[must_use]
    pub fn was_short_of_space(&self) -> bool {
        let state = self.state();
        !state.changes.is_forfeited && state.space.was_recently_short()
    }

    /// Returns the table of grants. A thread that follows its rules may write without a request.
    pub fn grant_table(&self) -> &Arc<GrantTable> {
        &self.journal.table
    }

    /// Calls `store` with a backup directory for `file` on `device`. See
    /// [`Backups::store`].
    pub(crate) fn store_backup<T>(
        &self,
        file: &Location,
        device: u64,
        store: impl FnMut(&Arc<BackupDirectory>) -> io::Result<T>,
    ) -> Result<io::Result<T>> {
        self.backups
            .store(&self.root, &self.journal, file, device, store)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.log.state()
    }
}

/// The components that borrow parts of the recorder.
impl Recorder {
    fn conflict_search(&self) -> ConflictSearch<'_> {
        ConflictSearch {
            root: &self.root,
            log: &self.log,
            backups: &self.backups,
            reservations: &self.reservations,
            housekeeping: &self.housekeeping,
            grants: self.grants(),
        }
    }

    fn early_writeback(&self) -> EarlyWriteback<'_> {
        EarlyWriteback {
            root: &self.root,
            host: &*self.host,
            log: &self.log,
            scratch_space: &self.scratch_space,
        }
    }

    fn disk_space(&self) -> DiskSpace<'_> {
        DiskSpace {
            root: &self.root,
            host: &*self.host,
            log: &self.log,
            backups: &self.backups,
        }
    }

    fn grants(&self) -> Grants<'_> {
        Grants {
            root: &self.root,
            log: &self.log,
            backups: &self.backups,
            reservations: &self.reservations,
            shared_logs: &self.shared_logs,
            disk_space: self.disk_space(),
        }
    }

    fn nodes(&self) -> NodeFinder<'_> {
        NodeFinder {
            root: &self.root,
            log: &self.log,
            backups: &self.backups,
            locator: &self.locator,
            hidden_files: &self.hidden_files,
        }
    }

    fn claims(&self) -> Claims<'_> {
        Claims {
            root: &self.root,
            log: &self.log,
            scratch_space: &self.scratch_space,
            marker: &self.marker,
        }
    }

    fn old_contents(&self) -> OldContents<'_> {
        OldContents {
            root: &self.root,
            host: &*self.host,
            log: &self.log,
            backups: &self.backups,
            disk_space: self.disk_space(),
        }
    }

    fn writer(&self) -> Writer<'_> {
        Writer {
            log: &self.log,
            shared_logs: &self.shared_logs,
            old_contents: self.old_contents(),
            grants: self.grants(),
            disk_space: self.disk_space(),
        }
    }

    fn entry_log(&self) -> EntryLog<'_> {
        EntryLog {
            log: &self.log,
            hidden_files: &self.hidden_files,
            nodes: self.nodes(),
            claims: self.claims(),
        }
    }

    fn victim_backups(&self) -> VictimBackups<'_> {
        VictimBackups {
            root: &self.root,
            log: &self.log,
            backups: &self.backups,
            scratch_space: &self.scratch_space,
            shared_paths: &self.shared_paths,
            grants: self.grants(),
            disk_space: self.disk_space(),
        }
    }
}

/// Returns whether changes on `file_system` must be synced. That is unnecessary only on a local
/// disk of a job that is not resumable, since such a job does not outlive a power failure.
fn needs_sync(host: &dyn Host, file_system: Option<FileSystem>) -> bool {
    host.is_resumable() || file_system != Some(FileSystem::Local)
}
