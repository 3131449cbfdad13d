//! File locks: those of `flock(2)`, POSIX record locks, open file description locks, and read
//! leases. A write lease is refused, because a checkpoint reads the file, which would break it.

use std::time::{Duration, Instant};

use libc::*;
use procfs_core::{FromBufRead as _, LockKind, LockType, Locks};
use serde::{Deserialize, Serialize};

use super::open_files::OpenFile;
use crate::error::{Error, Result};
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
    /// Parses a line in the format of `/proc/locks`. Returns `None` for other leases.
    fn parse(line: &str) -> Option<Self> {
        let kind = line.split_whitespace().skip(1).take(3);
        if kind.eq(["LEASE", "ACTIVE", "READ"]) {
            return Some(Self::ReadLease);
        }
        let lock = Locks::from_buf_read(line.as_bytes()).ok()?.0.pop()?;
        let (operation, kind) = match lock.kind {
            LockKind::Write => (LOCK_EX | LOCK_NB, F_WRLCK),
            _ => (LOCK_SH | LOCK_NB, F_RDLCK),
        };
        let command = match lock.lock_type {
            LockType::FLock => return Some(Self::Whole { operation }),
            LockType::Posix => F_SETLK,
            LockType::ODF => F_OFD_SETLK,
            LockType::Other(_) => return None,
        };
        let range = FileLock {
            kind: kind as i16,
            start: lock.offset_first,
            length: lock.offset_last.map_or(0, |it| it + 1 - lock.offset_first),
            ..FileLock::default()
        };
        Some(Self::Range { command, range })
    }

    fn take(&self, batch: &mut Batch, number: u64) {
        let (call, command, argument) = match self {
            Self::Whole { operation } => (SYS_flock, *operation, 0),
            Self::Range { command, range } => (SYS_fcntl, *command, batch.put(range)),
            Self::ReadLease => (SYS_fcntl, F_SETLEASE, F_RDLCK as u64),
        };
        let arguments = [number, command as u64, argument];
        batch.call("take a file lock that the program held", call, &arguments);
    }
}

pub(super) fn capture(file: &OpenFile) -> Result<Vec<Lock>> {
    let lines = file.info.lines().filter_map(|it| it.strip_prefix("lock:"));
    // The companion has a deleted file open for writing while it restores the file.
    let is_possible = |it: &Lock| !matches!(it, Lock::ReadLease) || !is_unlinked(&file.path);
    let locks = lines.map(|it| Lock::parse(it).filter(is_possible));
    let locks: Option<_> = locks.collect();
    locks.ok_or_else(|| Error::Unsupported(format!("holds a lease on {}", file.path.display())))
}

/// Takes the locks of each descriptor, which the previous process may hold until it has exited.
pub(super) fn restore<'a>(
    process: &mut Target<'_>,
    descriptors: impl Iterator<Item = (i32, &'a [Lock])>,
) -> Result<()> {
    let (start, mut batch) = (Instant::now(), Batch::default());
    for (number, locks) in descriptors {
        for lock in locks {
            lock.take(&mut batch, number as u64);
        }
    }
    loop {
        match process.run(&mut batch) {
            Err(Error::System { .. }) if start.elapsed() < LOCK_TIMEOUT => {
                std::thread::sleep(Duration::from_secs(1).min(start.elapsed() / 4));
            }
            result => return result,
        }
    }
}
