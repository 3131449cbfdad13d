//! The storage of the undo log.

use std::path::Path;
use std::time::Duration;

use crate::Result;

/// When an entry of the undo log must become durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// At any later time.
    Deferred,
    /// Before the append returns. The whole log must then survive a power failure of all hosts.
    Immediate,
}

/// Stores the undo log, and connects it to the job. Several threads use it concurrently.
pub trait Host: Send + Sync + std::fmt::Debug {
    /// Appends an entry to the log, and returns the position of the next one.
    fn append(&self, entry: &[u8], durability: Durability) -> Result<u64>;

    /// Returns the last entry of the log whose position is less than `end`, with that position.
    fn entry_before(&self, end: u64) -> Result<Option<(u64, Vec<u8>)>>;

    /// Returns whether the job can be resumed after a power failure. Otherwise, local files are not
    /// synced.
    fn is_resumable(&self) -> bool;

    /// Called before changes to files. Fails if the program may be running elsewhere.
    fn check_lease(&self) -> Result<()>;

    /// Reports time spent on saving bytes before a write. Each checkpoint can cause it again.
    fn on_saved(&self, _time: Duration) {}

    /// Requests a checkpoint and the deletion of all older backups. Changes to files wait until
    /// [`crate::Recorder::end_reclaim`] is called.
    fn request_space(&self);

    /// Records that the directory in which the job was started has moved to `path`.
    fn set_directory(&self, path: &Path) -> Result<()>;

    /// Shows a warning to the user.
    fn warn(&self, text: String);
}
