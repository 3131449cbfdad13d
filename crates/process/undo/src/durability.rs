//! Makes undo information durable before the change that it undoes.
//!
//! The kernel may write a change to disk at any time, but syncing the log for every write would be
//! too slow. The records of single writes are therefore *lazy*: a power failure may lose them. They
//! serve to tell the program's bytes from those of other processes, and a coarser, durable record
//! precedes them:
//!
//! | lazy record | durable record |
//! |---|---|
//! | `Appended`, `Extended`, `Granted` | the file's size at its first change in the epoch |
//! | `Overwritten`, `Copied`, in a block with many writes | a *reserve* copy of the whole block |
//!
//! After a power failure, the last [`Window`] decides whether unrecorded changes are the program's.
//! A file that another process is known to extend has no lazy records.

use std::fs::Metadata;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::{Change, FileId, Files, Host, Location, Unsynced};

/// Periodic records are due after this multiple of the time that a sync takes, within the bounds
/// below. On a slow file server, the program would otherwise do nothing but wait for them.
const PERIOD_PER_SYNC: u32 = 20;
const PERIOD_MAX: Duration = Duration::from_secs(30);
const PERIOD_MIN: Duration = Duration::from_secs(1);
/// Covers that minimum, the rounding of timestamps, and the delay between a record and its write.
const MARGIN_SECONDS: i64 = 4;

/// Announces lazy records.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Window {
    /// The [generation](Host::log_generation) of the log.
    pub(super) generation: u32,
    /// The position of the first record of this execution of the program.
    pub(super) first_position: u64,
    /// The status change times that the program's writes can give a file, in seconds.
    pub(super) times: Range<i64>,
}

impl Files {
    /// Makes the records durable that are not lazy. Call this before their change takes effect.
    pub(super) fn flush(&mut self, host: &mut dyn Host) -> Result<()> {
        self.copy_batch(host)?;
        if std::mem::take(&mut self.needs_flush) {
            self.end_batch(host)?;
            let start = Instant::now();
            host.sync_log()?;
            self.sync_times = [start.elapsed(), self.sync_times[0]];
        }
        host.check_lease()
    }

    /// Returns the time between two periodic records. A single slow sync does not affect it.
    pub(super) fn sync_period(&self) -> Duration {
        let [last, previous] = self.sync_times;
        (last.min(previous) * PERIOD_PER_SYNC).clamp(PERIOD_MIN, PERIOD_MAX)
    }

    /// Logs a record that does not concern a single file.
    pub(super) fn log_global(&mut self, host: &mut dyn Host, change: Change) -> Result<()> {
        self.log(host, &self.root.locate(Path::new("/")), None, change)
            .map(drop)
    }

    /// Logs a window for a write to a file, unless the current one covers the write.
    pub(super) fn renew_window(&mut self, host: &mut dyn Host, file: &Metadata) -> Result<()> {
        let Some(generation) = host.log_generation() else {
            return Ok(());
        };
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() as i64;
        // The program's previous write reveals the clock of a file server.
        let id = FileId::of(file);
        let has_own_clock = !id.is_on_block_device() && self.changed.contains_key(&id);
        let time = if has_own_clock { file.ctime() } else { now };
        let period = self.sync_period();
        let ahead = MARGIN_SECONDS + (period - PERIOD_MIN).as_secs_f64().ceil() as i64;
        let (end, times) = match self.window.clone().filter(|it| Instant::now() < it.0) {
            Some((_, times)) if times.contains(&time) && times.contains(&(time + 2)) => {
                return Ok(());
            }
            Some(current) => current,
            None => (Instant::now() + period, now - MARGIN_SECONDS..now + ahead),
        };
        let times = times.start.min(time - MARGIN_SECONDS)..times.end.max(time + ahead);
        self.window = Some((end, times.clone()));
        let first_position = self.first_position;
        let change = Change::Window(Window {
            generation,
            first_position,
            times,
        });
        self.log_global(host, change)
    }

    /// Makes the latest name of a file durable. Otherwise, a later change could reach the disk
    /// first, and the rollback would not find the file that its record names.
    pub(super) fn sync_name(&mut self, host: &dyn Host, id: Option<FileId>) -> Result<()> {
        let name = id.and_then(|it| self.new_names.remove(&it.inode));
        name.map_or(Ok(()), |(_, it)| self.order_directory_of(host, &it))
    }

    /// Makes the changes to the directory of `file` reach the disk before later ones.
    pub(super) fn order_directory_of(&self, host: &dyn Host, file: &Location) -> Result<()> {
        match outlasts_disk(host, &self.root.resolve(&file.sibling(""))) {
            true => self.sync_directory_of(file),
            false => Ok(()),
        }
    }

    pub(super) fn sync_directory_of(&self, file: &Location) -> Result<()> {
        Unsynced::new(std::iter::once(self.root.resolve(&file.sibling("")))).sync()
    }
}

/// Returns whether the job could continue after the disk of `directory` has lost power. A temporary
/// job cannot if that disk is its own.
pub(super) fn outlasts_disk(host: &dyn Host, directory: &Path) -> bool {
    host.log_generation().is_some() || !crate::nfs::is_local(directory)
}
