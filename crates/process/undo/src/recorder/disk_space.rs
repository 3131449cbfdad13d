//! Keeps the backups and the log from using the space that the program needs
//! ([invariant 9](crate#invariants)).
//!
//! If the backups on a disk exceed its free space, or a call fails with `ENOSPC` or `EDQUOT`, all
//! changes to files wait for a *reclaim*: an early checkpoint, which releases the backups. The call
//! is then repeated. If no checkpoint is possible, or if the log of one epoch exceeds its budget,
//! the epoch is *forfeited*: the program continues, but cannot roll back until its next checkpoint.
//!
//! A file server reports an exceeded quota only when the data is flushed, which is too late to
//! repeat the call. If that happens to a grant, the execution fails. The next one is *cautious*: it
//! flushes each write while backups exist. (A *grant* lets the program write on the *fast path*,
//! without a request to the recorder.)
//!
//! *Backups* hold the old contents of files for a rollback. An *epoch* is the time between two
//! checkpoints, and its *change set* is the in-memory summary of its undo records.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use rustix::fs::fstatvfs;

use super::change_log::ChangeLog;
use super::target::Target;
use super::write::WriteFailure;
use crate::backup::{BackupDirectory, Backups};
use crate::error::Context as _;
use crate::log::change_set::ChangeSet;
use crate::log::record::{Note, Record};
use crate::nfs::FileSystem;
use crate::{Error, Files, GrantTable, Host, Location, Operation, Outcome, Result, Root, Write};

/// Maximum size of the records of one epoch. A checkpoint is attempted much earlier.
const LOG_BYTES_MAX: u64 = 1 << 30;
/// Maximum number of objects that a forfeited epoch remembers.
pub(crate) const FORFEITED_NODES_MAX: usize = 100_000;
/// Number of written bytes between two checks of the free space.
const CHECK_BYTES: u64 = 1 << 20;
/// The least number of bytes that a call counts as.
const CALL_BYTES: u64 = 4 << 10;
/// A disk with backups and less free space than this gets no grants.
const ROOM_BYTES: u64 = 1 << 30;
/// Backups are forfeited only if they have this size or number. Otherwise, they are unlikely to be
/// the reason why the disk is full.
const FORFEIT_BYTES_MIN: u64 = 1 << 20;
const FORFEIT_COUNT_MIN: u64 = 16;
/// Time after a lack of space during which a failure of the program is attributed to it.
const SHORTAGE_PERIOD: Duration = Duration::from_secs(60);
/// Time that a file system gets to free the space of deleted backups.
const RELEASE_DELAY: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The result of a request for a checkpoint that frees the backups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reclaim {
    /// The checkpoint was taken.
    Checkpointed,
    /// No checkpoint was possible.
    CheckpointImpossible,
}

/// What must happen before a file operation, for the sake of disk space.
enum Admission {
    Proceed,
    WaitForCheckpoint,
    CheckFreeSpace,
}

/// A reclaim that has been requested, and for which all changes wait.
#[derive(Debug, Clone, Copy)]
struct PendingReclaim {
    /// Number of backup directories at the time of the request.
    backup_directories: usize,
}

/// What is known about the disk space, and about the attempts to free some.
#[derive(Debug, Default)]
pub(crate) struct Space {
    pending_reclaim: Option<PendingReclaim>,
    /// Whether a call has failed, and waits for that reclaim.
    has_failed_call: bool,
    /// When the changes have last stopped waiting for a reclaim.
    reclaim_ended_at: Option<Instant>,
    /// Number of bytes that count as written since the latest check of the free space.
    unchecked_bytes: u64,
    /// Whether a request for a checkpoint has failed in this epoch.
    was_checkpoint_refused: bool,
    pub(crate) is_cautious: bool,
    /// The devices that had backups and little free space at the latest check.
    tight_devices: BTreeSet<u64>,
    /// The length of the journal at the start of the epoch.
    journal_bytes_at_start: u64,
    /// An object on each device that has changes which the change set no longer lists. The next
    /// checkpoint must still sync those devices.
    pub(super) forgotten_devices: BTreeMap<u64, Location>,
}

impl Space {
    /// Notes the devices of `changes`, which are about to be dropped.
    pub(super) fn remember_devices(&mut self, changes: &ChangeSet) {
        for (id, node) in changes.claimed() {
            if let Entry::Vacant(entry) = self.forgotten_devices.entry(node.device())
                && let Some(location) = changes.location(id)
            {
                entry.insert(location);
            }
        }
    }

    /// Decides what must precede a file operation that is about to write `new_bytes`. Free space is
    /// checked only once per `CHECK_BYTES` of writes, to keep most calls cheap.
    fn admit(&mut self, new_bytes: u64) -> Admission {
        // Every call counts as `CALL_BYTES`, so that operations without data also lead to a check.
        // `new_bytes` are added to the count later, by the write itself.
        self.count_unchecked_bytes(CALL_BYTES);

        if self.pending_reclaim.is_some() {
            return Admission::WaitForCheckpoint;
        }
        // If no checkpoint was possible earlier in this epoch, a check could not help.
        if self.was_checkpoint_refused {
            return Admission::Proceed;
        }
        if self.unchecked_bytes.saturating_add(new_bytes) < CHECK_BYTES {
            return Admission::Proceed;
        }
        self.unchecked_bytes = 0;
        Admission::CheckFreeSpace
    }

    pub(super) fn count_unchecked_bytes(&mut self, bytes: u64) {
        self.unchecked_bytes = self.unchecked_bytes.saturating_add(bytes);
    }

    pub(super) fn end_epoch(&mut self, journal_bytes: u64) {
        self.was_checkpoint_refused = false;
        self.journal_bytes_at_start = journal_bytes;
    }

    /// Returns whether any checkpoint has freed backup directories since the pending reclaim was
    /// requested, given the number of `remaining` ones.
    fn has_freed_directories(&self, remaining: usize) -> bool {
        self.pending_reclaim
            .is_some_and(|it| remaining < it.backup_directories)
    }

    /// Lets the changes that wait for the pending reclaim continue.
    fn end_pending_reclaim(&mut self) {
        self.pending_reclaim = None;
        self.reclaim_ended_at = Some(Instant::now());
    }

    /// Returns whether changes have waited for a reclaim within [`SHORTAGE_PERIOD`].
    pub(super) fn was_recently_short(&self) -> bool {
        self.has_reclaim_ended_within(SHORTAGE_PERIOD)
    }

    fn has_reclaim_ended_within(&self, period: Duration) -> bool {
        self.reclaim_ended_at
            .is_some_and(|it| it.elapsed() < period)
    }
}

/// The space that a checkpoint would free in some backup directories.
#[derive(Debug, Default)]
struct Usage {
    bytes: u64,
    inodes: u64,
}

impl Usage {
    fn of(directories: &[Arc<BackupDirectory>]) -> Self {
        let mut usage = Self::default();
        for directory in directories {
            usage.bytes += directory.bytes.load(Relaxed);
            usage.inodes += directory.count.load(Relaxed);
        }
        usage
    }
}

/// How short of space the disks with backups are.
#[derive(Debug, Default)]
struct Shortage {
    /// Whether the backups on some disk occupy more space or inodes than remain free.
    needs_checkpoint: bool,
    /// The nearly full disks. Writes to them get no grants, so that they can be retried.
    tight_devices: BTreeSet<u64>,
}

impl Shortage {
    /// Examines each disk that has `backups`, as if the program had written `new_bytes` more to it.
    /// A checkpoint is needed if the backups on some disk take more blocks or inodes than are free.
    /// A disk is tight if less than `ROOM_BYTES` are free.
    fn measure(backups: &Backups, new_bytes: u64) -> Self {
        let mut directories = backups.all();
        directories.sort_by_key(|it| it.device);
        let mut shortage = Self::default();
        for on_device in directories.chunk_by(|one, next| one.device == next.device) {
            let Ok(disk) = fstatvfs(&on_device[0].handle) else {
                continue;
            };
            let backup_usage = Usage::of(on_device);
            let available = disk.f_bavail.saturating_mul(disk.f_frsize);
            let free = available.saturating_sub(new_bytes);
            // A file system without a limit reports a total of zero.
            let lacks_blocks = disk.f_blocks > 0 && free < backup_usage.bytes;
            let lacks_inodes = disk.f_files > 0 && disk.f_favail < backup_usage.inodes;
            shortage.needs_checkpoint |= lacks_blocks || lacks_inodes;
            if disk.f_blocks > 0 && free < ROOM_BYTES {
                shortage.tight_devices.insert(on_device[0].device);
            }
        }
        shortage
    }
}

/// Returns whether `error` is `ENOSPC` or `EDQUOT`.
pub(crate) fn is_full(error: &io::Error) -> bool {
    [ErrorKind::StorageFull, ErrorKind::QuotaExceeded].contains(&error.kind())
}

/// Returns whether the `result` of a system call reports a lack of space.
fn is_full_result(result: i64) -> bool {
    result == -i64::from(libc::ENOSPC) || result == -i64::from(libc::EDQUOT)
}

/// Returns whether `write`, which has returned `result`, has written fewer bytes than requested,
/// and only a full disk explains that.
fn is_cut_short_by_full_disk(write: &Write, result: i64) -> bool {
    let length = write.length as i64;
    let is_short = (0..length).contains(&result);
    // A call such as `sendfile` is also short if its source has run out.
    if !is_short || write.copies_from_descriptor {
        return false;
    }
    // A write is also short if a part of the program's buffer is inaccessible. Rule that out with a
    // dry run, which fetches the bytes and discards them as if they had been written.
    let dry_run = write.emulate(|bytes| Ok(Ok(bytes.len())));
    dry_run.is_ok_and(|count| count == length)
}

/// Returns whether the disk of `file` can spare `bytes` for a backup.
pub(super) fn can_spare(file: &File, bytes: u64) -> bool {
    match fstatvfs(file) {
        Ok(disk) if disk.f_blocks > 0 => {
            disk.f_bavail.saturating_mul(disk.f_frsize) >= bytes + bytes / 8
        }
        // The size of the file system is unknown.
        _ => true,
    }
}

/// Arbitrates disk space between the program and the backups: delays and retries calls, requests
/// reclaims, and forfeits the epoch. Its state is [`Space`].
pub(super) struct DiskSpace<'a> {
    pub(super) root: &'a Root,
    pub(super) host: &'a dyn Host,
    pub(super) log: &'a ChangeLog,
    pub(super) backups: &'a Backups,
}

impl DiskSpace<'_> {
    /// Returns whether `operation` must wait for a checkpoint, which frees disk space by releasing
    /// the backups of old file contents. Requests that checkpoint if space is short.
    pub(super) fn must_wait(&self, operation: &Operation) -> bool {
        let new_bytes = match operation {
            Operation::Write(write) => write.length,
            // A store that fails for lack of space cannot be retried, so count the whole file.
            Operation::Map(file) => file.metadata().map_or(0, |it| it.len()),
            _ => 0,
        };
        let admission = self.log.state().space.admit(new_bytes);
        match admission {
            Admission::Proceed => false,
            Admission::WaitForCheckpoint => true,
            Admission::CheckFreeSpace => {
                let shortage = Shortage::measure(self.backups, new_bytes);
                // Nearly full disks get no new grants, so that a failed write can be retried.
                self.log.state().space.tight_devices = shortage.tight_devices;
                if shortage.needs_checkpoint {
                    self.request_reclaim();
                }
                shortage.needs_checkpoint
            }
        }
    }

    /// Returns whether writes to `device` need requests, because backups could make them fail.
    pub(super) fn must_watch_writes(&self, device: u64, file_system: FileSystem) -> bool {
        let space = &self.log.state().space;
        let is_cautious = space.is_cautious && file_system == FileSystem::Caching;
        (is_cautious || space.tight_devices.contains(&device)) && self.backups.exist_on(device)
    }

    /// Returns whether releasing backups could help a call that has failed for lack of space.
    fn is_reclaim_useful(&self) -> bool {
        let Usage { bytes, inodes } = Usage::of(&self.backups.all());
        if bytes + inodes == 0 {
            return false;
        }
        // Once a checkpoint has been refused, only forfeiting the epoch can release the backups.
        let is_worth_forfeiting = inodes >= FORFEIT_COUNT_MIN || bytes >= FORFEIT_BYTES_MIN;
        is_worth_forfeiting || !self.log.state().space.was_checkpoint_refused
    }

    /// Returns whether a call that has failed for lack of space should be repeated, because a
    /// reclaim could help, or the file system may still be freeing the space of the latest one.
    pub(super) fn can_free_space(&self) -> bool {
        if self.is_reclaim_useful() {
            return true;
        }
        let state = self.log.state();
        state.space.has_reclaim_ended_within(RELEASE_DELAY)
    }

    /// Returns the outcome of a call that the thread has made, or an error if it must be repeated.
    pub(super) fn proceed_unless_disk_full(&self, result: Option<i64>) -> Result<Outcome> {
        if result.is_some_and(is_full_result) && self.can_free_space() {
            return Err(ErrorKind::StorageFull).context("change a file");
        }
        Ok(Outcome::Proceed)
    }

    /// Flushes `target` before a write that [`check_write`](Self::check_write) will flush too.
    ///
    /// Only that write is repeated if its flush fails, so the failure must not concern earlier
    /// ones. A file without unflushed data needs no request to its server.
    pub(super) fn flush_earlier_writes(&self, target: &Target<'_>) -> io::Result<()> {
        if target.file_system == FileSystem::Caching && self.can_free_space() {
            target.file.sync_data()?;
        }
        Ok(())
    }

    /// Fails if the `write` that has returned `result` has run out of space, so that the caller can
    /// have it retried. The check is skipped if Plurix cannot free any space for such a retry.
    ///
    /// NFS and SMB (`FileSystem::Caching`) report a lack of space only when data is flushed. There,
    /// this flushes the write, and fails with any error of the flush.
    pub(super) fn check_write(
        &self,
        target: &Target<'_>,
        write: &Write,
        result: i64,
    ) -> Result<(), WriteFailure> {
        let may_fail_later = target.file_system == FileSystem::Caching;
        let has_surely_succeeded = result == write.length as i64 && !may_fail_later;
        if has_surely_succeeded || !self.can_free_space() {
            return Ok(());
        }

        if is_full_result(result) || is_cut_short_by_full_disk(write, result) {
            return Err(WriteFailure::OutOfSpace);
        }
        if may_fail_later {
            // Flush now. Closing `write.file` would flush too, but would discard the error.
            write.file.sync_data().map_err(WriteFailure::Flush)?;
        }
        Ok(())
    }

    /// Checks that a file server has accepted the fast-path writes to `file`, by flushing them.
    /// `file` must have been opened before those writes, so that it reports their errors.
    ///
    /// The program has already seen the writes succeed, so a rejection makes the job roll back.
    pub(super) fn check_writes_accepted(&self, file: &File) -> Result<()> {
        match file.sync_data() {
            Ok(()) => Ok(()),
            Err(rejection) => self.fail_after_rejected_writes(&rejection),
        }
    }

    /// Makes the job roll back and repeat the writes that a file server has rejected with
    /// `rejection`. Always returns an error.
    fn fail_after_rejected_writes(&self, rejection: &io::Error) -> Result<()> {
        // This note survives the rollback. It makes the next execution flush each write while
        // backups exist, so that a rejected write can be retried.
        self.log.journal().append(&Record::Note(Note::WritesLost));
        self.log.journal().sync()?;

        // The table of grants lists the rejected writes as done, so delete it. Without the table,
        // the rollback expects that writes may be missing, as after the loss of the host.
        GrantTable::remove(self.root);
        self.host.warn(format!(
            "a file server has rejected the program's writes: {rejection}; rolling back to \
             repeat them more slowly, because the old contents of files may have used up the space"
        ));
        let error = Error::WritesLost(format!(
            "cannot write the program's files to their server: {rejection}"
        ));
        // All further changes and checkpoints fail, which forces the rollback.
        self.log.journal().fail(&error);
        Err(error)
    }

    /// Prepares the repetition of a call that has failed for lack of space.
    pub(super) fn prepare_retry_after_full_disk(&self) {
        if self.is_reclaim_useful() {
            self.log.state().space.has_failed_call = true;
            self.request_reclaim();
        } else {
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    /// Makes all changes wait for a checkpoint that frees the backups.
    fn request_reclaim(&self) {
        let space = &mut self.log.state().space;
        space.pending_reclaim = Some(PendingReclaim {
            backup_directories: self.backups.all().len(),
        });
        space.is_cautious = true;
        self.host.request_space();
    }

    /// Lets the changes that wait for a reclaim continue. Forfeits the epoch first if a call has
    /// failed for lack of space, and the reclaim has freed none.
    pub(super) fn end_reclaim(&self, reclaim: Reclaim) -> Result<()> {
        let has_checkpoint = reclaim == Reclaim::Checkpointed;
        let mut state = self.log.state();
        let has_freed_directories = state.space.has_freed_directories(self.backups.all().len());
        let has_failed_call = std::mem::take(&mut state.space.has_failed_call);
        // `is_reclaim_useful` below depends on this.
        state.space.was_checkpoint_refused = !has_checkpoint;
        drop(state);

        // Without new space the failed call would fail again, so delete the backups instead.
        let has_freed_space = has_checkpoint || has_freed_directories;
        if has_failed_call && !has_freed_space && self.is_reclaim_useful() {
            self.forfeit_rollback()?;
        }
        self.log.state().space.end_pending_reclaim();
        Ok(())
    }

    /// Bounds the log and the memory of an epoch that lasts long because no checkpoint is possible.
    /// If the epoch's log exceeds its limit, *forfeits* the epoch: gives up the ability to roll
    /// back until the next checkpoint. If the change set of a forfeited epoch is large, empties it.
    ///
    /// The caller must hold the housekeeping lock.
    pub(super) fn limit_epoch_size(&self) -> Result<()> {
        let mut state = self.log.state();
        state.limit_forfeited_changes();

        let log_limit = state.space.journal_bytes_at_start + LOG_BYTES_MAX;
        let is_log_too_large = self.log.journal().len() > log_limit;
        drop(state);
        if is_log_too_large {
            self.forfeit_rollback()?;
        }
        Ok(())
    }

    /// Forfeits the epoch, and ends it as soon as possible.
    pub(super) fn forfeit_until_checkpoint(&self) -> Result<()> {
        self.forfeit_rollback()?;
        self.request_reclaim();
        Ok(())
    }

    /// Gives up the ability to roll back until the next checkpoint, so that the program can
    /// continue despite a lack of space. Deletes all backups, and warns the user.
    pub(super) fn forfeit_rollback(&self) -> Result<()> {
        let mut state = self.log.state();
        if state.changes.is_forfeited {
            return Ok(());
        }

        // This record makes a rollback fail. It must be durable before the backups disappear.
        self.log.record(&mut state, Record::Forfeited);
        self.log.journal().require_sync_before_next_change();
        drop(state);
        self.log.journal().sync_if_required()?;
        let text = "there is no space to record how to undo the program's changes, so the job \
                    cannot recover from a failure until its next checkpoint; provide more disk \
                    space, or remove what prevents checkpoints";
        self.host.warn(text.to_owned());

        // No position in the log is later than `u64::MAX`, so this covers all epochs.
        Files::delete_backups(self.backups.take_expired(u64::MAX));
        Ok(())
    }
}
