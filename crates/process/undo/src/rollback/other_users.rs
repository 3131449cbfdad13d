//! Finds out whether other processes have a file open, and keeps them out during a rollback.

use std::fs::File;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use crate::nfs;
use crate::sys::{self, LeaseKind};

/// An NFS 4 server keeps the locks of a failed client for up to two lease periods of 90 s.
const REMOTE_LOCK_TIMEOUT: Duration = Duration::from_secs(240);
/// Maximum time between two attempts to take such a lock.
const LOCK_PAUSE_MAX: Duration = Duration::from_secs(1);

/// How other processes on this host use a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Users {
    None,
    Readers,
    Writers,
}

impl Users {
    /// Finds out whether other processes on this host have `file` open, by trying to take leases
    /// (`F_SETLEASE`). The kernel refuses a write lease if the file is open elsewhere, and a read
    /// lease if it is open for writing. This process must have no other descriptor of the file.
    ///
    /// A granted lease lasts until `file` is closed, and makes conflicting `open` calls wait.
    pub(super) fn probe_and_lease(file: &File) -> Self {
        let is_refused =
            |kind| sys::lease(file, kind).is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        // An NFS or SMB client refuses leases even without other users, so assume that there are
        // none.
        if nfs::is_remote(file) || !is_refused(LeaseKind::Write) {
            Self::None
        } else if is_refused(LeaseKind::Read) {
            Self::Writers
        } else {
            Self::Readers
        }
    }
}

/// Locks all of `file` until it is closed. Returns `false` if another process has a lock. On a file
/// server, that process may be the job on a failed host, so this waits for its locks to expire.
/// Other errors, as from a file system without locks, are ignored.
pub(super) fn lock_out_others(file: &File) -> bool {
    let start = Instant::now();
    while sys::lock_whole(file).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
        if !nfs::is_remote(file) || start.elapsed() > REMOTE_LOCK_TIMEOUT {
            return false;
        }
        // Exponential backoff: each pause is as long as the wait so far, up to a limit.
        std::thread::sleep(LOCK_PAUSE_MAX.min(start.elapsed()));
    }
    true
}
