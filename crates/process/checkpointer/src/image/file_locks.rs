//! File locks: those of `flock(2)`, POSIX record locks, open file description locks, and read
//! leases. A write lease is refused, because a checkpoint reads the file, which would break it.

use std::time::{Duration, Instant};

use libc::*;
use procfs_core::{FromBufRead as _, LockKind, LockType, Locks};
use serde::{Deserialize, Serialize};

use super::open_files::OpenFile;
use crate::error::{Error, Result, unsupported};
use crate::files::is_unlinked;
use crate::sys::abi::FileLock;
use crate::tracer::{Batch, Target};

/// An NFS 4 server keeps the locks of a failed client for up to two lease periods of 90 s.
const LOCK_TIMEOUT: Duration = Duration::from_secs(240);

/// A file lock, as the arguments of the system call that takes it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Lock {
    Whole { operation: i32 },
    Range { command: i32, range: FileLock },
    ReadLease,
}

impl Lock {
    /// Parses a line in the format of `/proc/locks` into the arguments of the call that takes the
    /// lock again. Returns `None` for a malformed line, and for any lease (`F_SETLEASE`) but an
    /// active read lease, because those cannot be restored.
    fn parse(line: &str) -> Option<Self> {
        // A lease has a line such as `1: LEASE ACTIVE READ 359 08:01:11691 0 EOF`.
        let words = line.split_whitespace().skip(1).take(3);
        if words.eq(["LEASE", "ACTIVE", "READ"]) {
            return Some(Self::ReadLease);
        }

        // `Locks` parses a list of lines, which here has one entry.
        let lock = Locks::from_buf_read(line.as_bytes()).ok()?.0.pop()?;
        let is_exclusive = matches!(lock.kind, LockKind::Write);
        let flock_mode = if is_exclusive { LOCK_EX } else { LOCK_SH };
        let fcntl_type = if is_exclusive { F_WRLCK } else { F_RDLCK };
        let range_lock = |command| Self::Range {
            command,
            range: FileLock {
                kind: fcntl_type as i16,
                start: lock.offset_first,
                // A length of zero extends to the end of the file.
                length: lock.offset_last.map_or(0, |it| it + 1 - lock.offset_first),
                ..FileLock::default()
            },
        };
        match &lock.lock_type {
            LockType::FLock => Some(Self::Whole {
                operation: flock_mode | LOCK_NB,
            }),
            LockType::Posix => Some(range_lock(F_SETLK)),
            // This is the parser's spelling of OFD, an open file description lock.
            LockType::ODF => Some(range_lock(F_OFD_SETLK)),
            LockType::Other(_) => None,
        }
    }

    /// Adds the call that takes this lock through descriptor `number`, without blocking.
    fn add_call(&self, batch: &mut Batch, number: u64) {
        let (call, command, argument) = match self {
            Self::Whole { operation } => (SYS_flock, *operation, 0),
            Self::Range { command, range } => (SYS_fcntl, *command, batch.put(range)),
            Self::ReadLease => (SYS_fcntl, F_SETLEASE, F_RDLCK as u64),
        };
        let arguments = [number, command as u64, argument];
        batch.call("take a file lock that the program held", call, &arguments);
    }
}

/// Returns the locks that are held through the descriptor of `file`, as its `fdinfo` lists them.
/// Refuses the checkpoint for a lease (`F_SETLEASE`) that a restore could not take again.
pub(super) fn capture(file: &OpenFile) -> Result<Vec<Lock>> {
    let refuse = || unsupported(format!("holds a lease on {}", file.path.display()));
    let mut locks = Vec::new();
    for line in file.info.lines().filter_map(|it| it.strip_prefix("lock:")) {
        match Lock::parse(line) {
            // The kernel grants no read lease while a file is open for writing, and a restore
            // has a deleted file open for writing while it re-creates the contents.
            Some(Lock::ReadLease) if is_unlinked(&file.path) => return refuse(),
            Some(lock) => locks.push(lock),
            None => return refuse(),
        }
    }
    Ok(locks)
}

/// Makes `process` take its file locks again. `descriptors` has each descriptor number with its
/// locks. Retries for up to `LOCK_TIMEOUT`, because the failed original of the process holds the
/// locks until it has exited, or on NFS until the server has given up on its host.
pub(super) fn restore<'a>(
    process: &mut Target<'_>,
    descriptors: impl Iterator<Item = (i32, &'a [Lock])>,
) -> Result<()> {
    let start = Instant::now();
    let mut batch = Batch::default();
    for (number, locks) in descriptors {
        for lock in locks {
            lock.add_call(&mut batch, number as u64);
        }
    }
    // Taking a lock again has no effect, so the whole batch can be repeated.
    loop {
        match process.run(&mut batch) {
            // A call of the batch has failed, presumably because its lock is still held.
            Err(Error::System { .. }) if start.elapsed() < LOCK_TIMEOUT => {
                // The delay grows with the time waited, up to one second.
                std::thread::sleep(Duration::from_secs(1).min(start.elapsed() / 4));
            }
            result => return result,
        }
    }
}
