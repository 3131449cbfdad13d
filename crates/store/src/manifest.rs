//! The manifest: which checkpoints there are, of which images each is made, and where the log goes on
//! behind it. A checkpoint exists from the moment in which a manifest that names it is on disk.
//!
//! There are two files, written in turn; the one with the higher sequence counts. If it is damaged,
//! the other still names the checkpoint before, and what that needs is kept.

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

/// The two files.
pub(crate) const NAMES: [&str; 2] = ["manifest.0", "manifest.1"];
/// Longer than any manifest that was written.
pub(crate) const BYTES_MAX: u64 = 64 << 20;

const MAGIC: &[u8; 8] = b"PLURIXMF";
const HEADER_BYTES: usize = 64;

/// How a checkpoint came to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// It was taken here.
    Taken(CheckpointStrategy),
    /// It is an earlier one, to which the heap went back.
    Restored,
    /// It came from a file.
    Imported,
}

impl Default for Origin {
    fn default() -> Self {
        Self::Taken(CheckpointStrategy::default())
    }
}

impl Origin {
    const ALL: [Self; 6] = [
        Self::Taken(CheckpointStrategy::Blocking),
        Self::Taken(CheckpointStrategy::NonBlocking),
        Self::Taken(CheckpointStrategy::Log),
        Self::Restored,
        Self::Imported,
        Self::Taken(CheckpointStrategy::Independent),
    ];

    /// Its name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Taken(strategy) => strategy.name(),
            Self::Restored => "restored",
            Self::Imported => "imported",
        }
    }

    /// Whether the log behind it is a new one, which no older checkpoint leads to.
    pub(crate) fn starts_new_log(self) -> bool {
        matches!(self, Self::Restored | Self::Imported)
    }
}

/// Its place among all of them.
impl Field for Origin {
    fn put(&self, out: &mut Vec<u8>) {
        let index = Self::ALL.iter().position(|origin| origin == self);
        out.push(index.expect("all of them are there") as u8);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let [index]: [u8; 1] = Field::take(input)?;
        Self::ALL.get(usize::from(index)).copied()
    }
}

/// A place between two records of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct LogPosition {
    /// The segment; zero if the log does not lead on from here.
    pub(crate) segment: u64,
    /// Where the next record stands, or would.
    pub(crate) offset: u64,
    /// Where the record before stands; zero if there is none in this segment.
    pub(crate) last_offset: u64,
}

layout!(LogPosition {
    segment,
    offset,
    last_offset
});

impl LogPosition {
    /// Before the first record of a segment.
    pub(crate) fn segment_start(segment: u64) -> Self {
        Self {
            segment,
            offset: segment::SEGMENT_HEADER_BYTES as u64,
            last_offset: 0,
        }
    }

    fn is_valid(self) -> bool {
        let begin = segment::SEGMENT_HEADER_BYTES as u64;
        let is_aligned = [self.offset, self.last_offset]
            .iter()
            .all(|offset| offset % ALIGN as u64 == 0);
        let is_after_last = match self.last_offset {
            0 => self.offset == begin,
            last_offset => (begin..self.offset).contains(&last_offset),
        };
        self == Self::default()
            || (self.segment > 0
                && is_aligned
                && is_after_last
                && self.offset <= segment::SEGMENT_BYTES_MAX)
    }
}

/// A durable image of the heap at a cut.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Checkpoint {
    /// Its number, and that of the image written for it.
    pub id: CheckpointId,
    /// The stamp of the newest commit in it: the cut.
    pub stamp: Stamp,
    /// How it came to be.
    pub origin: Origin,
    /// When it was complete, in milliseconds since 1970.
    pub taken_at_ms: u64,
    /// From the cut to its completion, in microseconds.
    pub duration_us: u64,
    /// Pages of the heap that it holds with the images before it.
    pub pages: u64,
    /// Pages written because they had changed.
    pub changed: u64,
    /// Pages written because the images that held them are being emptied.
    pub compacted: u64,
    /// Of the changed pages, so many per cent were not asked of stations that had kept them; nothing if none can keep any.
    pub snooped_percent: Option<u8>,
    /// Length of its image, in bytes.
    pub bytes: u64,
    /// The images that it is made of, ascending; the last is its own.
    pub files: Vec<CheckpointId>,
    /// Where the log goes on.
    pub(crate) position: LogPosition,
}

impl Checkpoint {
    /// What people are told of it.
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

/// An image that a checkpoint is made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileRecord {
    pub(crate) id: CheckpointId,
    /// Length of the file.
    pub(crate) bytes: u64,
    /// Pages in it.
    pub(crate) entries: u64,
    pub(crate) footer_crc: u32,
    /// It was found damaged: no checkpoint made of it is to be used.
    pub(crate) damaged: bool,
}

layout!(FileRecord { id, footer_crc, bytes, entries, damaged [7] });

/// What stands before the lists of a manifest.
struct Header {
    cluster: ClusterId,
    sequence: u64,
    newest_id: CheckpointId,
    /// How many there are.
    checkpoints: u32,
    files: u32,
}

layout!(Header { cluster, sequence, newest_id [4], checkpoints, files });

/// What a manifest says.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Manifest {
    pub(crate) cluster: ClusterId,
    /// Rises with each manifest written.
    pub(crate) sequence: u64,
    /// Numbers up to here were given.
    pub(crate) newest_id: CheckpointId,
    /// Ascending by number.
    pub(crate) checkpoints: Vec<Checkpoint>,
    /// Ascending by number; those that a checkpoint is made of.
    pub(crate) files: Vec<FileRecord>,
}

impl Manifest {
    pub(crate) fn file(&self, id: CheckpointId) -> Option<&FileRecord> {
        let index = self.files.binary_search_by_key(&id, |file| file.id);
        index.ok().map(|index| &self.files[index])
    }

    /// The checkpoint `id`, or the newest.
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

    /// Drops all checkpoints but the newest `count`, with what only they are made of.
    pub(crate) fn retain_newest(&mut self, count: usize) {
        let surplus = self.checkpoints.len().saturating_sub(count);
        self.checkpoints.drain(..surplus);
        self.drop_unused_files();
    }

    /// Drops the records of images that no checkpoint is made of.
    pub(crate) fn drop_unused_files(&mut self) {
        let checkpoints = &self.checkpoints;
        self.files.retain(|file| {
            checkpoints
                .iter()
                .any(|checkpoint| checkpoint.files.contains(&file.id))
        });
    }

    /// The first segment of the log that is needed: behind the second newest checkpoint, so that the
    /// newest may turn out to be damaged and nothing is lost. Where the heap went back, what is older
    /// leads elsewhere, and the log behind it tells what has not happened.
    pub(crate) fn first_needed_segment(&self) -> u64 {
        if let Some(newest) = self.checkpoints.last()
            && newest.origin.starts_new_log()
        {
            return newest.position.segment;
        }
        let mut newest = self.checkpoints.iter().rev();
        let fallback = usize::from(!mutant::triggers(Mutant::DropLogEarly));
        newest
            .nth(fallback)
            .map_or(0, |second| second.position.segment)
    }

    /// Writes it behind the one before, in the other file.
    pub(crate) fn write(&mut self, directory: &dyn Directory) -> Result<(), FileError> {
        self.sequence += 1;
        let name = NAMES[(self.sequence % 2) as usize];
        directory.replace(name, &self.encode())
    }

    /// Writes it into both files, so that no damage to one of them alone leads back to what was before.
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
        let bad_magic = "it does not begin with PLURIXMF";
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

    /// Whether numbers ascend and have successors, and every checkpoint is made of images that there
    /// are and leads on to a place that a segment can have.
    fn is_consistent(&self) -> bool {
        let files_ascend = self.files.windows(2).all(|pair| pair[0].id < pair[1].id)
            && self.files.first().is_none_or(|file| file.id.0 > 0);
        let has_successor = self.sequence < u64::MAX && self.newest_id.0 < u32::MAX;
        let checkpoints = self
            .checkpoints
            .windows(2)
            .all(|pair| pair[0].id < pair[1].id);
        let newest = self
            .checkpoints
            .last()
            .is_none_or(|last| last.id <= self.newest_id);
        let checkpoints_are_valid = self.checkpoints.iter().all(|checkpoint| {
            checkpoint.files.iter().all(|id| self.file(*id).is_some())
                && checkpoint.files.windows(2).all(|pair| pair[0] < pair[1])
                && checkpoint.files.last() == Some(&checkpoint.id)
                && checkpoint.stamp.has_successor()
                && checkpoint.position.is_valid()
        });
        files_ascend && has_successor && checkpoints && newest && checkpoints_are_valid
    }
}

/// So many of a kind.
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
        let numbers = [self.taken_at_ms, self.duration_us]
            .into_iter()
            .chain(counts);
        numbers.for_each(|number| number.put(out));
        self.origin.put(out);
        [self.snooped_percent.map_or(0, |percent| percent + 1), 0, 0].put(out);
        (self.files.len() as u32).put(out);
        self.files.iter().for_each(|file| file.put(out));
    }

    /// The order is that of the file.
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
            snooped_percent: {
                let [share]: [u8; 1] = Field::take(input)?;
                share.checked_sub(1)
            },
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
    fn round_trips() {
        for manifest in [sample(), Manifest::default()] {
            assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest));
        }
    }

    #[test]
    fn detects_bit_flips_newer_versions_and_truncation() {
        let bytes = sample().encode();
        testing::assert_detects_flips_and_versions(&bytes, Manifest::decode);
        testing::assert_detects_truncation(&bytes, Manifest::decode);
    }

    #[test]
    fn rejects_checkpoint_with_missing_file() {
        let mut manifest = sample();
        manifest.files.remove(0);
        assert!(Manifest::decode(&manifest.encode()).is_err());
    }

    #[test]
    fn rejects_invalid_ids_and_positions() {
        let mut invalid = vec![sample(); 8];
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
            let decoded = Manifest::decode(&manifest.encode());
            assert!(
                matches!(decoded, Err(DecodeError::Damaged(_))),
                "{manifest:?}"
            );
        }
    }
}
