//! Detects that a job is resumed from an older copy of its heap.
//!
//! Such a heap lacks the undo records of the later changes, which look like those of another
//! process. A hidden file in the job's directory, the *marker*, therefore has the position that the
//! undo log has reached. The *heap* is the storage that holds the job's checkpoints and that log.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use plurix_wire::envelope::{Format, FormatError};
use rustix::fs::OFlags;

use super::{Status, is_own, open};
use crate::access::create_private;
use crate::backup::keeping_time;
use crate::error::Result;
use crate::log::journal::Journal;
use crate::{BACKUP_PREFIX, Location, Root, lock};

const FORMAT: Format = Format::new("undo marker", 1);
/// Minimum time between two updates, and its multiple of the time for a sync.
const PERIOD: Duration = Duration::from_secs(1);
const PERIOD_PER_SYNC: u32 = 100;

/// The identity of a job, and how far its undo log reaches.
#[derive(Debug, Clone, Copy, Default)]
pub struct History {
    /// A number that no other job with the same directory has, or zero outside a job.
    pub job: u64,
    /// The position of the next undo record.
    pub log_end: u64,
}

impl History {
    /// Returns the name of a hidden file of the job.
    pub(crate) fn hidden_name(&self, suffix: impl std::fmt::Display) -> String {
        format!("{BACKUP_PREFIX}{:016x}-{suffix}", self.job)
    }

    /// Returns the location of the [`Marker`].
    pub(crate) fn marker(&self) -> Location {
        Location::default().sibling(&self.hidden_name("position"))
    }
}

/// The hidden file. It never gets ahead of the durable log.
#[derive(Debug)]
pub(crate) struct Marker(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The position in the file, if that exists.
    position: Option<u64>,
    written_at: Option<Instant>,
    is_unsynced: bool,
    /// Set once the job has ended.
    is_frozen: bool,
}

impl State {
    /// Returns whether `position` must be written to the file.
    fn needs_write(&self, position: u64) -> bool {
        if self.is_frozen {
            return false;
        }
        // The first write of an execution may lower the position, because the user may have
        // continued from an older log with `--on-conflict`. Later writes only raise it.
        let is_first_write = self.written_at.is_none();
        is_first_write || self.position.is_none_or(|written| written < position)
    }
}

impl Marker {
    pub(crate) fn new(root: &Root) -> Result<Self> {
        Ok(Self(Mutex::new(State {
            position: Self::read(root)?,
            ..State::default()
        })))
    }

    pub(crate) fn exists(&self) -> bool {
        lock(&self.0).position.is_some()
    }

    /// Prevents further writes, which could create the marker again after its removal.
    pub(crate) fn freeze(&self) {
        lock(&self.0).is_frozen = true;
    }

    /// Opens the marker, unless another user or a hard link has taken its place.
    fn open(root: &Root) -> io::Result<File> {
        let path = root.resolve(&root.history.marker());
        match Status::at(&path) {
            Some(status) if status.links == 1 && is_own(&path) => {
                open(&path, status.id, OFlags::RDWR)
            }
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn open_or_create(root: &Root) -> io::Result<File> {
        let path = root.resolve(&root.history.marker());
        Self::open(root).or_else(|_| {
            // Creating the marker must not change the modification time of the job's directory.
            keeping_time(&path, || create_private(&path)).and_then(|_| Self::open(root))
        })
    }

    /// Reads the marker, a hidden file in the job's directory that records how far the undo log has
    /// reached. Returns that position, or `None` if there is no readable marker.
    pub(crate) fn read(root: &Root) -> Result<Option<u64>> {
        let mut bytes = [0; 64];
        let read = Self::open(root).and_then(|file| file.read_at(&mut bytes, 0));
        if read.is_err() {
            return Ok(None);
        }
        match FORMAT.decode(&bytes) {
            // A crash or a full disk has prevented the first write. Position 0 accepts any undo
            // log.
            Err(FormatError::Damaged(_)) => Ok(Some(0)),
            position => Ok(Some(u64::from_le_bytes(position?))),
        }
    }

    /// Writes the undo log's `position` to the hidden marker file, which is created if necessary. A
    /// resume compares the two to detect an outdated copy of the log. A failure, as in a read-only
    /// or full directory, is ignored, because it only weakens that detection.
    fn write(&self, root: &Root, position: u64) {
        let mut state = lock(&self.0);
        if !state.needs_write(position) {
            return;
        }

        let file = Self::open_or_create(root);
        let contents = FORMAT.wrap(&position.to_le_bytes());
        let written = file.and_then(|file| file.write_all_at(&contents, 0));
        state.position = written.is_ok().then_some(position);
        state.written_at = Some(Instant::now());
        state.is_unsynced = true;
    }

    /// Called before the job changes a file. Syncs the undo log and writes its position to the
    /// hidden marker file, by which a resume detects an outdated copy of the log. Does so at most
    /// once per period, which grows with the time of a sync so that the overhead stays small.
    pub(crate) fn update_if_due(&self, root: &Root, journal: &Journal) -> Result<()> {
        let period = PERIOD.max(journal.sync_time() * PERIOD_PER_SYNC);
        let is_due = lock(&self.0)
            .written_at
            .is_none_or(|time| time.elapsed() >= period);
        // The job number is zero outside a job, where no marker is needed.
        if is_due && root.history.job != 0 {
            self.write(root, journal.sync()?);
        }
        Ok(())
    }

    /// Like [`update_if_due`](Self::update_if_due), but does nothing if the job has no marker yet.
    pub(crate) fn update_existing_if_due(&self, root: &Root, journal: &Journal) -> Result<()> {
        if self.exists() {
            self.update_if_due(root, journal)?;
        }
        Ok(())
    }

    /// Makes the undo log durable after the job's files have been synced. If the job has a marker,
    /// also writes the log's end position to the marker, however recent its last write was, and
    /// syncs the marker.
    pub(crate) fn sync_with_log(&self, root: &Root, journal: &Journal) -> Result<()> {
        let position = journal.sync()?;
        if self.exists() {
            self.write(root, position);
        }
        let needs_sync = std::mem::take(&mut lock(&self.0).is_unsynced);
        if needs_sync {
            // An error is ignored, because a marker that lags behind only weakens the detection.
            let _ = Self::open(root).and_then(|file| file.sync_data());
        }
        Ok(())
    }

    pub(crate) fn remove(root: &Root) {
        let path = root.resolve(&root.history.marker());
        // A job that has not changed any file has no marker.
        let _ = keeping_time(&path, || fs::remove_file(&path));
    }
}
