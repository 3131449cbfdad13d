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

use crate::checkpoint_file::CHECKPOINT_FILE_VERSION;
use crate::disk::Directory;
use crate::error::{FileError, NoSuchCheckpoint};
use crate::fields::{Field, layout, zeros};
use crate::preamble::{self, DecodeError, INVALID_CONTENTS};
use crate::segment;

/// Names of the two manifest files.
pub(crate) const NAMES: [&str; 2] = ["manifest.0", "manifest.1"];
/// Upper bound on the size of a valid manifest.
pub(crate) const BYTES_MAX: u64 = 64 << 20;

const MAGIC: &[u8; 8] = b"PLURIXMF";
const HEADER_BYTES: usize = 64;

/// How a checkpoint was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// Taken by this page server with the given strategy.
    Taken(CheckpointStrategy),
    /// Created by a rollback, as a duplicate of an earlier checkpoint.
    Restored,
    /// Imported from a backup or a snapshot.
    Imported,
}

impl Default for Origin {
    fn default() -> Self {
        Self::Taken(CheckpointStrategy::default())
    }
}

impl Origin {
    const ALL: [Self; 5] = [
        Self::Taken(CheckpointStrategy::Blocking),
        Self::Taken(CheckpointStrategy::NonBlocking),
        Self::Taken(CheckpointStrategy::Log),
        Self::Restored,
        Self::Imported,
    ];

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

/// Encoded as the first index in `Origin::ALL`.
impl Field for Origin {
    fn put(&self, out: &mut Vec<u8>) {
        let index = Self::ALL.iter().position(|origin| origin == self);
        out.push(index.expect("ALL lists every origin") as u8);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Self::ALL.get(usize::from(u8::take(input)?)).copied()
    }
}

/// A position between two WAL records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct LogPosition {
    /// Segment index, or zero if no WAL continues from this position.
    pub(crate) segment: u64,
    /// Offset of the next record, whether or not it has been written.
    pub(crate) offset: u64,
    /// Offset of the previous record, or zero if this segment has none.
    pub(crate) last_offset: u64,
}

layout!(LogPosition {
    segment,
    offset,
    last_offset
});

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
#[derive(Debug, Clone, PartialEq, Eq, Default)]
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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileRecord {
    pub(crate) id: CheckpointId,
    /// Length of the file in bytes.
    pub(crate) bytes: u64,
    /// Number of pages in the file.
    pub(crate) entries: u64,
    pub(crate) footer_crc: u32,
    /// Set if corruption was detected in the file. Checkpoints that depend on it must not be used.
    pub(crate) damaged: bool,
}

layout!(FileRecord { id, footer_crc, bytes, entries, damaged [7] });

/// Fixed-size header that precedes the file and checkpoint lists.
struct Header {
    cluster: ClusterId,
    sequence: u64,
    newest_id: CheckpointId,
    /// Number of checkpoints in the manifest.
    checkpoints: u32,
    files: u32,
}

layout!(Header { cluster, sequence, newest_id [4], checkpoints, files });

/// Contents of a manifest file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Manifest {
    pub(crate) cluster: ClusterId,
    /// Incremented each time a manifest is written.
    pub(crate) sequence: u64,
    /// Highest checkpoint id assigned so far.
    pub(crate) newest_id: CheckpointId,
    /// Sorted by id.
    pub(crate) checkpoints: Vec<Checkpoint>,
    /// The files that the checkpoints use, sorted by id.
    pub(crate) files: Vec<FileRecord>,
}

impl Manifest {
    pub(crate) fn file(&self, id: CheckpointId) -> Option<&FileRecord> {
        let index = self.files.binary_search_by_key(&id, |file| file.id);
        index.ok().map(|index| &self.files[index])
    }

    /// Returns the records of the files that make up `checkpoint`, oldest first.
    pub(crate) fn files_of(&self, checkpoint: &Checkpoint) -> impl Iterator<Item = &FileRecord> {
        checkpoint.files.iter().filter_map(|id| self.file(*id))
    }

    /// Returns checkpoint `id`, or the latest checkpoint if `id` is `None`.
    pub(crate) fn checkpoint(
        &self,
        id: Option<CheckpointId>,
    ) -> Result<&Checkpoint, NoSuchCheckpoint> {
        let newest = self.checkpoints.last().ok_or(NoSuchCheckpoint::None)?;
        let Some(id) = id else {
            return Ok(newest);
        };
        let found = self.checkpoints.iter().find(|known| known.id == id);
        found.ok_or_else(|| NoSuchCheckpoint::Unknown {
            id,
            known: self.checkpoints.iter().map(|known| known.id).collect(),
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
        directory.replace(name, &self.encode())
    }

    /// Writes both manifest files, so that recovery cannot fall back to the previous state if one
    /// is corrupted.
    pub(crate) fn write_both(&mut self, directory: &dyn Directory) -> Result<(), FileError> {
        self.write(directory)?;
        self.write(directory)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let header = Header {
            cluster: self.cluster,
            sequence: self.sequence,
            newest_id: self.newest_id,
            checkpoints: self.checkpoints.len() as u32,
            files: self.files.len() as u32,
        };
        let mut out = preamble::encode(MAGIC, CHECKPOINT_FILE_VERSION, &header, HEADER_BYTES);
        self.files.iter().for_each(|file| file.put(&mut out));
        let checkpoints = self.checkpoints.iter();
        checkpoints.for_each(|checkpoint| checkpoint.put(&mut out));
        preamble::write_checksum(&mut out);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let bad_magic = "expected magic bytes PLURIXMF";
        let header: Header = preamble::decode(bytes, MAGIC, CHECKPOINT_FILE_VERSION, bad_magic)?;
        let mut input = bytes.get(HEADER_BYTES..).ok_or(INVALID_CONTENTS)?;
        let manifest = Self {
            cluster: header.cluster,
            sequence: header.sequence,
            newest_id: header.newest_id,
            files: take_list(&mut input, header.files).ok_or(INVALID_CONTENTS)?,
            checkpoints: take_list(&mut input, header.checkpoints).ok_or(INVALID_CONTENTS)?,
        };
        match input.is_empty() && manifest.is_consistent() {
            true => Ok(manifest),
            false => Err(INVALID_CONTENTS),
        }
    }

    /// Returns whether the ids ascend and can be incremented, and every checkpoint refers to listed
    /// files and to a valid WAL position.
    fn is_consistent(&self) -> bool {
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

/// Decodes `count` consecutive values.
fn take_list<T: Field>(input: &mut &[u8], count: u32) -> Option<Vec<T>> {
    (0..count).map(|_| T::take(input)).collect()
}

impl Field for Checkpoint {
    fn put(&self, out: &mut Vec<u8>) {
        self.id.put(out);
        self.stamp.generation.put(out);
        self.stamp.term.put(out);
        self.stamp.number.put(out);
        self.position.put(out);
        let counts = [self.pages, self.changed, self.compacted, self.bytes];
        let times = [self.taken_at_ms, self.duration_us];
        times.iter().chain(&counts).for_each(|it| it.put(out));
        self.origin.put(out);
        [self.snooped_percent.map_or(0, |percent| percent + 1), 0, 0].put(out);
        (self.files.len() as u32).put(out);
        self.files.iter().for_each(|file| file.put(out));
    }

    /// The struct fields are initialized in on-disk order.
    fn take(input: &mut &[u8]) -> Option<Self> {
        Some(Self {
            id: Field::take(input)?,
            stamp: Stamp {
                generation: Field::take(input)?,
                term: Field::take(input)?,
                number: Field::take(input)?,
            },
            position: Field::take(input)?,
            taken_at_ms: Field::take(input)?,
            duration_us: Field::take(input)?,
            pages: Field::take(input)?,
            changed: Field::take(input)?,
            compacted: Field::take(input)?,
            bytes: Field::take(input)?,
            origin: Field::take(input)?,
            snooped_percent: u8::take(input)?.checked_sub(1),
            files: {
                zeros::<2>(input)?;
                let count = Field::take(input)?;
                take_list(input, count)?
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use plurix_wire::{CommitNumber, Generation, Term};

    use super::*;
    use crate::preamble::testing;

    fn sample() -> Manifest {
        let file = |id| FileRecord {
            id: CheckpointId(id),
            bytes: 4096 * u64::from(id),
            entries: 5,
            footer_crc: 9,
            damaged: id == 2,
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
        let empty = Manifest::default();
        assert_eq!(Manifest::decode(&empty.encode()), Ok(empty));
        let bytes = sample().encode();
        testing::assert_decodes(&bytes, sample(), Manifest::decode);
        testing::assert_detects_truncation(&bytes, Manifest::decode);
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
            testing::assert_damaged(Manifest::decode(&manifest.encode()));
        }
    }
}
