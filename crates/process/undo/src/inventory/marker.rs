//! Detects that a job is resumed from an older copy of its heap.
//!
//! Such a heap lacks the undo records of the later changes, which look like those of another
//! process. A hidden file in the job's directory therefore has the position that the log has
//! reached.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use plurix_wire::envelope::{Format, FormatError};
use serde::{Deserialize, Serialize};

use super::{Status, is_own, open};
use crate::access::create_private;
use crate::error::Result;
use crate::{BACKUP_PREFIX, Files, Host, Location, Root};

const FORMAT: Format = Format::new("undo marker", 1);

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

    pub(crate) fn marker(&self) -> Location {
        Location::default().sibling(&self.hidden_name("position"))
    }
}

/// The position that was last written to the hidden file, if any.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Marker(pub(crate) Option<u64>);

impl Marker {
    fn open(root: &Root) -> io::Result<File> {
        let path = root.resolve(&root.history.marker());
        let status = Status::at(&path).filter(|it| it.links == 1 && is_own(&path));
        open(&path, status.ok_or(io::ErrorKind::NotFound)?.id, true)
    }

    pub(crate) fn read(root: &Root) -> Result<Self> {
        let mut bytes = [0; 64];
        let read = Self::open(root).and_then(|it| it.read_at(&mut bytes, 0));
        if read.is_err() {
            return Ok(Self(None));
        }
        match FORMAT.decode(&bytes) {
            // A crash or a full disk has prevented the first write.
            Err(FormatError::Damaged(_)) => Ok(Self(Some(0))),
            position => Ok(Self(Some(u64::from_le_bytes(position?)))),
        }
    }

    /// Records `position`, unless the job's directory is read-only or full.
    fn write(root: &Root, position: u64) -> Self {
        let create = |_| create_private(&root.resolve(&root.history.marker()));
        let file = Self::open(root).or_else(create);
        let written = file.and_then(|it| it.write_all_at(&FORMAT.wrap(&position.to_le_bytes()), 0));
        let is_written = written.and_then(|()| Self::open(root)).is_ok();
        Self(is_written.then_some(position))
    }

    pub(crate) fn remove(root: &Root) {
        // A job that has not changed any file has no marker.
        let _ = fs::remove_file(root.resolve(&root.history.marker()));
    }
}

impl Files {
    /// Makes an existing marker cover all changes before a checkpoint.
    pub(crate) fn complete_marker(&mut self, host: &mut dyn Host) -> Result<()> {
        if self.marker.0.is_some_and(|it| it < self.log_position) {
            self.marked_at = None;
            self.advance_marker(host)?;
        }
        Ok(())
    }

    /// Updates the marker before a change to a file. It never gets ahead of the durable log.
    pub(crate) fn advance_marker(&mut self, host: &mut dyn Host) -> Result<()> {
        let period = self.sync_period();
        if self.root.history.job != 0 && self.marked_at.is_none_or(|it| it.elapsed() >= period) {
            // The announcement of a batch is already durable, whereas a sync would end the batch.
            let announced = self.batches.unscoped().map(|it| it.start + 1);
            self.needs_flush |= announced.is_none();
            self.flush(host)?;
            self.marker = Marker::write(&self.root, announced.unwrap_or(self.log_position));
            self.marked_at = Some(Instant::now());
            self.unsynced
                .extend([self.root.history.marker(), Location::default()]);
        }
        Ok(())
    }
}
