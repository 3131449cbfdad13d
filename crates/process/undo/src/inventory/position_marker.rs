//! Detects that a job is resumed from an older copy of its heap.
//!
//! Such a heap lacks the undo records of the later changes, which look like those of another
//! process. A hidden file in the job's directory therefore has the position that the log has
//! reached.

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

    /// Returns the log position in the marker, or `None` if there is no marker.
    pub(crate) fn read(root: &Root) -> Result<Option<u64>> {
        let mut bytes = [0; 64];
        let read = Self::open(root).and_then(|it| it.read_at(&mut bytes, 0));
        if read.is_err() {
            return Ok(None);
        }
        match FORMAT.decode(&bytes) {
            // A crash or a full disk has prevented the first write.
            Err(FormatError::Damaged(_)) => Ok(Some(0)),
            position => Ok(Some(u64::from_le_bytes(position?))),
        }
    }

    /// Records `position`, unless the job's directory is read-only or full.
    fn write(&self, root: &Root, position: u64) {
        let mut state = lock(&self.0);
        // The first write of an execution may lower the position, after `--on-conflict`.
        let is_current = state.written_at.is_some() && state.position >= Some(position);
        if state.is_frozen || is_current {
            return;
        }
        let path = root.resolve(&root.history.marker());
        let file = Self::open(root).or_else(|_| {
            keeping_time(&path, || create_private(&path)).and_then(|_| Self::open(root))
        });
        let written = file.and_then(|it| it.write_all_at(&FORMAT.wrap(&position.to_le_bytes()), 0));
        state.position = written.is_ok().then_some(position);
        state.written_at = Some(Instant::now());
        state.is_unsynced = true;
    }

    /// Creates or updates the marker before a change to a file, unless it is recent.
    pub(crate) fn advance(&self, root: &Root, journal: &Journal) -> Result<()> {
        let period = PERIOD.max(journal.sync_time() * PERIOD_PER_SYNC);
        let is_due = lock(&self.0)
            .written_at
            .is_none_or(|it| it.elapsed() >= period);
        if is_due && root.history.job != 0 {
            self.write(root, journal.sync()?);
        }
        Ok(())
    }

    /// Like [`advance`](Self::advance), for a marker that exists.
    pub(crate) fn refresh(&self, root: &Root, journal: &Journal) -> Result<()> {
        if self.exists() {
            self.advance(root, journal)?;
        }
        Ok(())
    }

    /// Makes the log durable, and an existing marker that covers all of it.
    pub(crate) fn complete(&self, root: &Root, journal: &Journal) -> Result<()> {
        let position = journal.sync()?;
        if self.exists() {
            self.write(root, position);
        }
        if std::mem::take(&mut lock(&self.0).is_unsynced) {
            // A lost update only weakens the detection.
            let _ = Self::open(root).and_then(|it| it.sync_data());
        }
        Ok(())
    }

    pub(crate) fn remove(root: &Root) {
        let path = root.resolve(&root.history.marker());
        // A job that has not changed any file has no marker.
        let _ = keeping_time(&path, || fs::remove_file(&path));
    }
}
