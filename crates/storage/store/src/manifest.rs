//! The manifest lists the checkpoints, the checkpoint files of each, and the WAL position at which
//! replay resumes. A checkpoint exists once a manifest that lists it is durable.
//!
//! Two manifest files are written alternately, and the one with the higher sequence number is
//! current. If the current file is corrupt, the older file still lists the previous checkpoint,
//! whose files are retained.

use plurix_wire::message::CheckpointStatus;
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::wal_record::{ALIGN, Stamp};
use plurix_wire::{CheckpointId, CheckpointStrategy, ClusterId};
use serde::{Deserialize, Serialize};

use crate::checkpoint_file::CHECKPOINT_FILE_VERSION;
use crate::disk::Directory;
use crate::error::{FileError, StoreError};
use crate::preamble::Metadata;
use crate::segment;

/// Names of the two manifest files.
pub(crate) const NAMES: [&str; 2] = ["manifest.0", "manifest.1"];

/// How a checkpoint was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// Taken by this page server with the given strategy.
    Taken(CheckpointStrategy),
    /// Created by a rollback, as a duplicate of an earlier checkpoint.
    Restored,
    /// Imported from a backup or a snapshot.
    Imported,
}

impl Origin {
    /// Returns the name shown to users.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Taken(strategy) => strategy.name(),
            Self::Restored => "restored",
            Self::Imported => "imported",
        }
    }

    /// Returns whether a new WAL starts at this checkpoint, so that it cannot be reached by replay
    /// from an older checkpoint.
    pub(crate) fn starts_new_log(self) -> bool {
        matches!(self, Self::Restored | Self::Imported)
    }
}

/// A position between two WAL records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub(crate) struct LogPosition {
    /// Segment index, or zero if no WAL continues from this position.
    pub(crate) segment: u64,
    /// Offset of the next record, whether or not it has been written.
    pub(crate) offset: u64,
    /// Offset of the previous record, or zero if this segment has none.
    pub(crate) last_offset: u64,
}

impl LogPosition {
    /// Returns the position before the first record of `segment`.
    pub(crate) fn segment_start(segment: u64) -> Self {
        Self {
            segment,
            offset: segment::SEGMENT_HEADER_BYTES as u64,
            last_offset: 0,
        }
    }

    fn is_valid(self) -> bool {
        let begin = segment::SEGMENT_HEADER_BYTES as u64;
        let is_aligned = |offset: u64| offset.is_multiple_of(ALIGN as u64);
        let is_after_last = match self.last_offset {
            0 => self.offset == begin,
            last_offset => (begin..self.offset).contains(&last_offset),
        };
        self == Self::default()
            || (self.segment > 0
                && is_aligned(self.offset)
                && is_aligned(self.last_offset)
                && is_after_last
                && self.offset <= segment::SEGMENT_BYTES_MAX)
    }
}

/// A durable snapshot of the heap as of one commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Id of the checkpoint and of the checkpoint file written for it.
    pub id: CheckpointId,
    /// Stamp of the latest commit that the checkpoint includes.
    pub stamp: Stamp,
    /// How the checkpoint was created.
    pub origin: Origin,
    /// Completion time in milliseconds since the Unix epoch.
    pub taken_at_ms: u64,
    /// Time from start to completion in microseconds.
    pub duration_us: u64,
    /// Number of heap pages in the checkpoint, across all of its files.
    pub pages: u64,
    /// Number of pages written because they had changed.
    pub changed: u64,
    /// Number of unchanged pages that compaction copied from older checkpoint files.
    pub compacted: u64,
    /// Percentage of the changed pages that did not have to be fetched from the stations that owned
    /// them. `None` if stations cannot own dirty pages.
    pub snooped_percent: Option<u8>,
    /// Size in bytes of the checkpoint file written for this checkpoint.
    pub bytes: u64,
    /// Ids of the files that make up the checkpoint, in ascending order. The last is its own.
    pub files: Vec<CheckpointId>,
    /// WAL position at which replay resumes.
    pub(crate) position: LogPosition,
}

impl Checkpoint {
    /// Returns the summary that is reported to users.
    #[must_use]
    pub fn status(&self) -> CheckpointStatus {
        CheckpointStatus {
            id: self.id.0,
            generation: self.stamp.generation.0,
            term: self.stamp.term.0,
            commit: self.stamp.number.0,
            strategy: self.origin.name().to_owned(),
            taken_at_ms: self.taken_at_ms,
            duration_us: self.duration_us,
            pages: self.pages,
            changed: self.changed,
            compacted: self.compacted,
            snooped_percent: self.snooped_percent,
            bytes: self.bytes,
            files: self.files.len() as u64,
        }
    }
}

/// Manifest entry for a checkpoint file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CheckpointFileInfo {
    /// Id of the file and of the checkpoint that it was written for.
    pub id: CheckpointId,
    /// Checksum of the footer, which distinguishes files with the same id from other stores.
    #[serde(with = "postcard::fixint::le")]
    pub checksum: u32,
    /// Length of the file in bytes.
    #[serde(with = "postcard::fixint::le")]
    pub bytes: u64,
    /// Number of pages in the file.
    pub pages: u64,
    /// Set if corruption was detected in the file. Checkpoints that depend on it must not be used.
    pub is_marked_damaged: bool,
}

/// Contents of a manifest file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) cluster: ClusterId,
    /// Incremented each time a manifest is written.
    #[serde(with = "postcard::fixint::le")]
    pub(crate) sequence: u64,
    /// Highest checkpoint id assigned so far.
    pub(crate) newest_id: CheckpointId,
    /// Sorted by id.
    pub(crate) checkpoints: Vec<Checkpoint>,
    /// The files that the checkpoints use, sorted by id.
    pub(crate) files: Vec<CheckpointFileInfo>,
}

impl Manifest {
    pub(crate) fn file(&self, id: CheckpointId) -> Option<&CheckpointFileInfo> {
        let index = self.files.binary_search_by_key(&id, |file| file.id);
        index.ok().map(|index| &self.files[index])
    }

    /// Returns the records of the files that make up `checkpoint`, oldest first.
    pub(crate) fn files_of(
        &self,
        checkpoint: &Checkpoint,
    ) -> impl Iterator<Item = &CheckpointFileInfo> {
        checkpoint.files.iter().filter_map(|id| self.file(*id))
    }

    /// Returns checkpoint `id`, or the latest checkpoint if `id` is `None`.
    pub(crate) fn checkpoint(&self, id: Option<CheckpointId>) -> Result<&Checkpoint, StoreError> {
        let none = "there is no checkpoint yet; run 'plurix cluster checkpoint now' to take one";
        let newest = self.checkpoints.last();
        let newest = newest.ok_or_else(|| StoreError::NotFound(none.into()))?;
        let Some(id) = id else {
            return Ok(newest);
        };
        let found = self.checkpoints.iter().find(|known| known.id == id);
        found.ok_or_else(|| {
            let known = Vec::from_iter(self.checkpoints.iter().map(|it| it.id.0.to_string()));
            let (id, known) = (id.0, known.join(", "));
            StoreError::NotFound(format!(
                "there is no checkpoint {id}; available checkpoints: {known}"
            ))
        })
    }

    /// Drops all but the latest `count` checkpoints, and the files that only the dropped ones use.
    pub(crate) fn retain_newest(&mut self, count: usize) {
        let surplus = self.checkpoints.len().saturating_sub(count);
        self.checkpoints.drain(..surplus);
        self.drop_unused_files();
    }

    /// Drops the records of files that no checkpoint uses.
    pub(crate) fn drop_unused_files(&mut self) {
        let is_used = |id| self.checkpoints.iter().any(|it| it.files.contains(&id));
        self.files.retain(|file| is_used(file.id));
    }

    /// Returns the index of the oldest WAL segment that must be retained.
    ///
    /// The WAL is kept from the second latest checkpoint, so that nothing is lost if the latest
    /// turns out to be corrupt. If the latest checkpoint starts a new WAL, older segments describe
    /// an abandoned history and are not needed.
    pub(crate) fn first_needed_segment(&self) -> u64 {
        if let Some(newest) = self.checkpoints.last()
            && newest.origin.starts_new_log()
        {
            return newest.position.segment;
        }
        let skipped = usize::from(!mutant::triggers(Mutant::DropLogEarly));
        let fallback = self.checkpoints.iter().nth_back(skipped);
        fallback.map_or(0, |fallback| fallback.position.segment)
    }

    /// Increments the sequence number and overwrites the older of the two manifest files.
    pub(crate) fn write(&mut self, directory: &dyn Directory) -> Result<(), FileError> {
        self.sequence += 1;
        let name = NAMES[(self.sequence % 2) as usize];
        directory.replace(name, &self.to_bytes())
    }

    /// Writes both manifest files, so that recovery cannot fall back to the previous state if one
    /// is corrupted.
    pub(crate) fn write_both(&mut self, directory: &dyn Directory) -> Result<(), FileError> {
        self.write(directory)?;
        self.write(directory)
    }
}

impl Metadata for Manifest {
    const MAGIC: &str = "PLURIXMF";
    const VERSION: u32 = CHECKPOINT_FILE_VERSION;

    /// Returns whether the ids ascend and can be incremented, and every checkpoint refers to listed
    /// files and to a valid WAL position.
    fn is_valid(&self) -> bool {
        let files_ascend = self.files.is_sorted_by(|a, b| a.id < b.id)
            && self.files.first().is_none_or(|file| file.id.0 > 0);
        let has_successor = self.sequence < u64::MAX && self.newest_id.0 < u32::MAX;
        let ids_ascend = self.checkpoints.is_sorted_by(|a, b| a.id < b.id)
            && self.checkpoints.iter().all(|it| it.id <= self.newest_id);
        let checkpoints_are_valid = self.checkpoints.iter().all(|checkpoint| {
            checkpoint.files.iter().all(|id| self.file(*id).is_some())
                && checkpoint.files.is_sorted_by(|a, b| a < b)
                && checkpoint.files.last() == Some(&checkpoint.id)
                && checkpoint.stamp.has_successor()
                && checkpoint.position.is_valid()
        });
        files_ascend && has_successor && ids_ascend && checkpoints_are_valid
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use plurix_wire::{CommitNumber, Generation, Term};

    use super::*;
    use crate::preamble::testing::{assert_protected, is_damaged};

    pub(crate) fn sample() -> Manifest {
        let file = |id| CheckpointFileInfo {
            id: CheckpointId(id),
            bytes: 4096 * u64::from(id),
            pages: 5,
            checksum: 9,
            is_marked_damaged: id == 2,
        };
        let checkpoint = |id, origin| Checkpoint {
            id: CheckpointId(id),
            stamp: Stamp::new(Generation(1), Term(2), CommitNumber(100 * u64::from(id))),
            origin,
            taken_at_ms: 1,
            duration_us: 2,
            pages: 3,
            changed: 4,
            compacted: 5,
            snooped_percent: (id > 1).then_some(93),
            bytes: 6,
            files: (1..=id).map(CheckpointId).collect(),
            position: LogPosition {
                segment: 7,
                offset: 256,
                last_offset: 200,
            },
        };
        Manifest {
            cluster: ClusterId([4; 16]),
            sequence: 17,
            newest_id: CheckpointId(4),
            checkpoints: vec![
                checkpoint(2, Origin::Taken(CheckpointStrategy::Blocking)),
                checkpoint(3, Origin::Taken(CheckpointStrategy::Log)),
            ],
            files: (1..=3).map(file).collect(),
        }
    }

    #[test]
    fn round_trips_and_detects_bit_flips_newer_versions_and_truncation() {
        assert_protected(Manifest::default());
        assert_protected(sample());
    }

    #[test]
    fn rejects_missing_files_and_invalid_ids_and_positions() {
        let mut invalid = vec![sample(); 9];
        invalid[8].files.remove(0);
        invalid[0].files[0].id = CheckpointId(0);
        invalid[1].sequence = u64::MAX;
        invalid[2].newest_id = CheckpointId(u32::MAX);
        for (manifest, (segment, offset, last_offset)) in invalid[3..].iter_mut().zip([
            (7, 8, 0),
            (7, 256, 256),
            (7, u64::MAX - 7, 200),
            (7, 257, 200),
            (0, 256, 200),
        ]) {
            manifest.checkpoints[1].position = LogPosition {
                segment,
                offset,
                last_offset,
            };
        }
        for manifest in invalid {
            assert!(is_damaged::<Manifest>(&manifest.to_bytes()));
        }
    }
}
