//! Keeps backups from filling a disk or a quota that has enough space for the program itself.
//!
//! If the backups on a disk exceed its free space, or a call fails with `ENOSPC` or `EDQUOT`, all
//! changes to files wait for an early checkpoint, which releases the backups. The call is then
//! repeated. If a call has failed and no checkpoint is possible, the backups are *forfeited*: the
//! program continues, but cannot roll back until its next checkpoint.
//!
//! A file server reports an exceeded quota only when the data is flushed, which is too late to
//! repeat the call. If that happens to a grant, the execution fails. The next one is *cautious*: it
//! flushes each write while backups exist.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use rustix::fs::{fstatvfs, statvfs};

use crate::error::{Context as _, Error, Result};
use crate::{Change, Files, GrantTable, Host, Operation, Outcome, Request};

/// Number of written bytes between two checks of the free space.
const CHECK_BYTES: u64 = 1 << 20;
/// The least number of bytes that a call counts as.
const CALL_BYTES: u64 = 4 << 10;
/// Backups are forfeited only if they have this size or number. Otherwise, they are unlikely to be
/// the reason why the disk is full.
const FORFEIT_BYTES_MIN: u64 = 1 << 20;
const FORFEIT_COUNT_MIN: usize = 16;
/// Time after a lack of space during which a failure of the program is attributed to it.
const SHORTAGE_PERIOD: Duration = Duration::from_secs(60);
/// Time that a file system gets to free the space of deleted backups.
const RELEASE_DELAY: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Space {
    /// While changes wait for a checkpoint, the number of backups when it was requested.
    reclaiming: Option<usize>,
    /// The thread whose call has failed, until it has repeated the call.
    starved: Option<i32>,
    /// Whether the call's backup has failed, and not the call itself. It is then attempted again.
    was_saving: bool,
    released_at: Option<Instant>,
    unchecked_bytes: u64,
    /// Whether a request for a checkpoint has failed in this epoch.
    is_declined: bool,
    is_forfeited: bool,
    pub(super) is_cautious: bool,
    /// The error with which a file server has rejected granted writes.
    rejection: Option<String>,
}

impl Space {
    pub(super) fn is_reclaiming(&self) -> bool {
        self.reclaiming.is_some()
    }

    /// Fails if a file server has rejected granted writes, so that only a rollback can help.
    pub(super) fn check_rejection(&self) -> Result<()> {
        let rejection = self.rejection.clone().map(io::Error::other);
        let written = rejection.map_or(Ok(()), Err);
        written.context("write the program's files to their server")
    }

    /// Returns whether the disk of `file` can spare `bytes` for a backup.
    pub(super) fn admits_copy(&self, file: &File, bytes: u64) -> bool {
        let is_tight = |it: rustix::fs::StatVfs| {
            it.f_blocks > 0 && it.f_bavail.saturating_mul(it.f_frsize) < bytes + bytes / 8
        };
        self.starved.is_none() && !fstatvfs(file).is_ok_and(is_tight)
    }

    pub(super) fn on_written(&mut self, bytes: u64) {
        self.unchecked_bytes = self.unchecked_bytes.saturating_add(bytes);
    }

    pub(super) fn on_checkpoint(&mut self) {
        (self.is_declined, self.is_forfeited) = (false, false);
        if !self.is_reclaiming() && !self.is_releasing() {
            self.starved = None;
        }
    }

    fn is_releasing(&self) -> bool {
        self.has_released_within(RELEASE_DELAY)
    }

    fn has_released_within(&self, period: Duration) -> bool {
        self.released_at.is_some_and(|it| it.elapsed() < period)
    }
}

/// Returns whether the disk of `path` has more free space than one [grant](crate::grants) can use.
pub(super) fn has_room(path: &std::path::Path) -> bool {
    statvfs(path).is_ok_and(|it| it.f_bavail.saturating_mul(it.f_frsize) >= 1 << 30)
}

pub(super) fn is_full(error: &io::Error) -> bool {
    [ErrorKind::StorageFull, ErrorKind::QuotaExceeded].contains(&error.kind())
}

/// Returns whether the result of a system call reports a lack of space.
pub(super) fn is_full_result(result: i64) -> bool {
    -result == i64::from(libc::ENOSPC) || -result == i64::from(libc::EDQUOT)
}

impl Files {
    /// Logs how to undo `operation`, and returns how the requesting thread continues.
    pub fn on_request(
        &mut self,
        request: &mut Request<'_>,
        operation: &Operation<'_>,
    ) -> Result<Outcome> {
        let is_write = matches!(operation, Operation::Write(_));
        let wanted = match operation {
            Operation::Write(it) if !it.metadata.is_file() => return Ok(Outcome::Proceed),
            Operation::Write(it) => it.length,
            // A store to a mapping cannot be repeated.
            Operation::Map { length, .. } => *length,
            _ => 0,
        };
        match self.revoke_directory(request.host) {
            Err(Error::Busy) => return Ok(Outcome::Retry),
            revoked => revoked?,
        }
        if !self.space.is_reclaiming() && self.is_short_of_space(wanted) {
            self.begin_reclaim(request.host);
        }
        if self.space.is_reclaiming() {
            return Ok(Outcome::Retry);
        }
        let is_releasing = self.space.is_releasing();
        let outcome = self.on_operation(request, operation, is_releasing);
        self.copy_batch(request.host)?;
        let can_retry = self.can_reclaim() || is_releasing;
        let must_retry = match &outcome {
            Err(Error::Busy) => return Ok(Outcome::Retry),
            Ok(Outcome::Retry) => true,
            Ok(_) => can_retry && !is_write && request.result.is_some_and(is_full_result),
            Err(Error::System { source, .. }) => can_retry && is_full(source),
            Err(_) => false,
        };
        if !must_retry {
            self.space.starved.take_if(|it| *it == request.thread);
            self.grant_directory();
            return outcome;
        }
        if self.can_reclaim() {
            self.space.starved = Some(request.thread);
            self.space.was_saving = outcome.is_err();
            self.begin_reclaim(request.host);
        } else {
            std::thread::sleep(RETRY_PAUSE);
        }
        Ok(Outcome::Retry)
    }

    /// Flushes a file on a server, which has been open since before the writes to check.
    pub(super) fn confirm_writes(&mut self, host: &mut dyn Host, file: &File) -> Result<()> {
        if let Err(error) = file.sync_data() {
            self.space.rejection = Some(error.to_string());
            self.log_global(host, Change::WritesLost)?;
            // The table describes writes that the files lack, as after the loss of the host.
            GrantTable::remove(&self.root);
            host.warn(format!(
                "a file server has rejected the program's writes: {error}; rolling back to repeat \
                 them more slowly, because the old contents of files may have used up the space"
            ));
        }
        self.space.check_rejection()
    }

    /// Returns whether releasing backups could help a call that has failed for lack of space.
    pub(super) fn can_reclaim(&self) -> bool {
        let is_large = || {
            self.backups.len() >= FORFEIT_COUNT_MIN
                || self.backups.iter().map(|it| it.bytes).sum::<u64>() >= FORFEIT_BYTES_MIN
        };
        !self.backups.is_empty() && (!self.space.is_declined || is_large())
    }

    /// Returns whether backups have recently competed with the program for disk space, and a
    /// rollback is possible.
    #[must_use]
    pub fn was_short_of_space(&self) -> bool {
        !self.space.is_forfeited && self.space.has_released_within(SHORTAGE_PERIOD)
    }

    /// Returns whether the backups on some disk would exceed its free space or inodes after the
    /// program has written `wanted` bytes.
    fn is_short_of_space(&mut self, wanted: u64) -> bool {
        self.space.on_written(wanted.max(CALL_BYTES));
        if self.space.unchecked_bytes < CHECK_BYTES || self.space.is_declined {
            return false;
        }
        self.space.unchecked_bytes = 0;
        let mut disks = BTreeMap::new();
        // A checkpoint would only replace the backups of mapped files.
        for it in self.backups.iter().filter(|it| it.mapped.is_none()) {
            let (_, bytes, inodes) = disks.entry(it.id.map(|it| it.device)).or_insert((it, 0, 0));
            (*bytes, *inodes) = (*bytes + it.bytes, *inodes + 1);
        }
        disks.into_values().any(|(backup, bytes, inodes)| {
            statvfs(self.root.resolve(&backup.location.sibling(""))).is_ok_and(|it| {
                let free = it.f_bavail.saturating_mul(it.f_frsize);
                let free = free.saturating_sub(wanted);
                (it.f_blocks > 0 && free < bytes) || (it.f_files > 0 && it.f_favail < inodes)
            })
        })
    }

    pub(super) fn begin_reclaim(&mut self, host: &mut dyn Host) {
        self.space.reclaiming = Some(self.backups.len());
        self.space.is_cautious = true;
        host.request_space();
    }

    /// Lets changes to files continue after [`Host::request_space`]. `has_checkpoint` is `false` if
    /// no checkpoint was possible.
    pub fn end_reclaim(&mut self, host: &mut dyn Host, has_checkpoint: bool) -> Result<()> {
        let is_unchanged = self.space.reclaiming.take() <= Some(self.backups.len());
        self.space.is_declined = !has_checkpoint;
        if !has_checkpoint && is_unchanged && self.space.starved.is_some() && self.can_reclaim() {
            self.forfeit(host)?;
        }
        self.space.starved = self.space.starved.filter(|_| !self.space.was_saving);
        self.space.released_at = Some(Instant::now());
        Ok(())
    }

    /// Deletes all backups, and makes a rollback to an existing checkpoint fail.
    pub(super) fn forfeit(&mut self, host: &mut dyn Host) -> Result<()> {
        if !std::mem::replace(&mut self.space.is_forfeited, true) {
            self.log_global(host, Change::Forfeited)?;
            self.flush(host)?;
            let text = "the disk has no space for the old contents of the program's files, so the \
                        job cannot recover from a failure until its next checkpoint; provide more \
                        disk space to avoid this";
            host.warn(text.to_owned());
        }
        Self::delete_backups(self.take_backups(u64::MAX));
        Ok(())
    }
}
