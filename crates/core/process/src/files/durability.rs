//! Makes undo information durable before the change that it undoes.
//!
//! The kernel may write a change to disk at any time, but syncing the log for every write would be
//! too slow. The records of single writes are therefore *lazy*: a power failure may lose them. They
//! serve to tell the program's bytes from those of other processes, and a coarser, durable record
//! precedes them:
//!
//! | lazy record | durable record |
//! |---|---|
//! | `Appended`, `Extended` | the file's size at its first change in the epoch |
//! | `Overwritten`, in a block with many writes | a *reserve* copy of the whole block |
//!
//! After a power failure, the last [`Window`] decides whether unrecorded changes are the program's.
//! A file that another process is known to extend has no lazy records.

use std::fs::Metadata;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::{Change, FileId, Files, Location, Unsynced};
use crate::error::Result;
use crate::tracer::Host;

/// Time after which a write needs a new window.
const WINDOW_PERIOD: Duration = Duration::from_secs(1);
/// Covers that period, the rounding of timestamps, and the delay between a record and its write.
pub(super) const MARGIN_SECONDS: i64 = 4;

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
        if std::mem::take(&mut self.needs_flush) {
            host.sync_log()?;
        }
        host.check_lease()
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
        let (start, times) = match self
            .window
            .clone()
            .filter(|it| it.0.elapsed() < WINDOW_PERIOD)
        {
            Some((_, times)) if times.contains(&time) && times.contains(&(time + 2)) => {
                return Ok(());
            }
            Some(current) => current,
            None => (Instant::now(), now - MARGIN_SECONDS..now + MARGIN_SECONDS),
        };
        let times = times.start.min(time - MARGIN_SECONDS)..times.end.max(time + MARGIN_SECONDS);
        self.window = Some((start, times.clone()));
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
    pub(super) fn sync_name(&mut self, id: Option<FileId>) -> Result<()> {
        let name = id.and_then(|it| self.new_names.remove(&it.inode));
        name.map_or(Ok(()), |(_, it)| self.sync_directory_of(&it))
    }

    pub(super) fn sync_directory_of(&self, file: &Location) -> Result<()> {
        Unsynced::new(std::iter::once(self.root.resolve(&file.sibling("")))).sync()
    }
}
