//! The storage of the undo log.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use crate::Result;

/// Stores the records of the undo log, and connects it to the job.
pub trait Host {
    /// Appends a record to the undo log, and returns its position. Positions increase. The record
    /// must survive the failure of this process.
    fn log(&mut self, record: &[u8]) -> Result<u64>;

    /// Atomically replaces the last record, which is at the start of `positions`, with `records`,
    /// which are within them. Later records follow `positions`.
    fn replace_last(
        &mut self,
        positions: Range<u64>,
        records: &BTreeMap<u64, Vec<u8>>,
    ) -> Result<()>;

    /// Waits until all changes to the undo log would survive a power failure of all hosts.
    fn sync_log(&mut self) -> Result<()>;

    /// Returns a number that changes whenever the log may have lost records that were not synced,
    /// or `None` if the job would not be resumed after that.
    fn log_generation(&self) -> Option<u32>;

    /// Returns whether the job could continue after this host has failed.
    fn survives_host_loss(&mut self) -> bool {
        true
    }

    /// Reports time spent on saving bytes before a write. Each checkpoint can cause it again.
    fn on_saved(&mut self, _time: std::time::Duration) {}

    /// Requests a checkpoint and the deletion of all older backups. Changes to files wait until
    /// [`crate::Files::end_reclaim`] is called.
    fn request_space(&mut self);

    /// Returns the last record of the undo log whose position is in `range`.
    fn last_record(&mut self, range: Range<u64>) -> Result<Option<(u64, Vec<u8>)>>;

    /// Removes a record from the undo log.
    fn remove_record(&mut self, position: u64) -> Result<()>;

    /// Called before every change to a file. Fails if the program may be running elsewhere.
    fn check_lease(&mut self) -> Result<()>;

    /// Records that the directory in which the job was started has moved to `path`.
    fn set_directory(&mut self, path: &Path) -> Result<()>;

    /// Shows a warning to the user.
    fn warn(&mut self, text: String);
}
