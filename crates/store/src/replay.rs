//! Reads the log from its first segment to its end, checks every byte that was written, and hands
//! the records out in order. What to do where the reading stops is [`repair`](crate::repair)'s.

use std::path::PathBuf;
use std::{fmt, mem};

use bytes::Bytes;
use plurix_wire::wal_record::{self, Body, Decoded, HEADER_BYTES, Record, Stamp};
use plurix_wire::{ClusterId, CommitNumber, Generation, Term};

use crate::checkpoint::RecoveryBase;
use crate::disk::Directory;
use crate::error::{NewerVersion, ReplayError};
use crate::fields::array;
use crate::identity::FORMAT_VERSION;
use crate::manifest::LogPosition;
use crate::preamble::DecodeError;
use crate::record_order;
use crate::segment::{
    self, SEAL_OFFSET, SEGMENT_BYTES_MAX, SEGMENT_HEADER_BYTES, START_MARKER_OFFSET, Seal,
    StartMarker, StaticHeader,
};
use crate::sync_frontier::SyncFrontier;
use crate::wal::LogEnd;

/// What a replay found.
#[derive(Debug)]
pub struct Recovered {
    /// The stamp of the last record; all zero in a new store.
    pub last: Stamp,
    /// Records handed out.
    pub records: u64,
    /// Bytes that they take in the log.
    pub bytes: u64,
    /// Whether the last leadership ended in order, or there was none.
    pub ended_clean: bool,
    /// Whether the last leadership ran on this boot, so that the kernel lost nothing of the log.
    pub same_boot: bool,
    /// What a power cut left unfinished, never promised, and was cut off.
    pub torn: Option<TornTail>,
    /// The generation that must begin before the next commit, because answered commits may be
    /// missing: their numbers must not be given a second meaning.
    pub new_generation: Option<Generation>,
}

/// The end of a log that a power cut tore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TornTail {
    /// The segment.
    pub file: PathBuf,
    /// Offset of the first byte that was not whole.
    pub offset: u64,
    /// What is wrong there.
    pub reason: String,
}

impl fmt::Display for TornTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            file,
            offset,
            reason,
        } = self;
        write!(
            f,
            "the log was cut off in {} at byte {offset}: {reason}",
            file.display()
        )
    }
}

/// Where the reading stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Stop {
    /// Nothing was completed at the end reached.
    End,
    /// There are as many records as there shall be.
    Limit,
    /// Something is there, and it is not what was written.
    Damaged {
        index: u64,
        offset: u64,
        reason: String,
    },
}

/// A reading of the log, and how far it came.
pub(crate) struct LogReader<'a> {
    pub(crate) directory: &'a dyn Directory,
    cluster: ClusterId,
    /// The segments there are; they follow each other.
    pub(crate) first: u64,
    pub(crate) newest: u64,
    /// How far the log is whole.
    pub(crate) end: LogEnd,
    clean: bool,
    frontier: SyncFrontier,
    /// So many records are handed out at most.
    max_records: Option<u64>,
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    /// A segment as it is on disk, perhaps without zeros at its end.
    buffer: Bytes,
    /// Its index, zero if there is none, and its length.
    loaded_index: u64,
    loaded_bytes: u64,
}

impl<'a> LogReader<'a> {
    /// Finds the segments from the one on where the log leads on from `base`.
    pub(crate) fn new(
        directory: &'a dyn Directory,
        cluster: ClusterId,
        base: &RecoveryBase,
        max_records: Option<u64>,
    ) -> Result<Self, ReplayError> {
        if let Some(newer) = &base.newer_version {
            return Err(newer.clone().into());
        }
        let begin = base
            .position()
            .unwrap_or_else(|| LogPosition::segment_start(1));
        let last = base.stamp();
        let entries = directory.list(segment::DIRECTORY)?;
        let mut indices: Vec<u64> = entries
            .iter()
            .filter_map(|entry| segment::index_of(entry))
            .filter(|index| *index >= begin.segment)
            .collect();
        indices.sort_unstable();
        let is_unreachable = base.checkpoint.is_none()
            && !base.skipped.is_empty()
            && indices.first() != Some(&begin.segment);
        if is_unreachable || base.rollback_target_unusable {
            let reason: Vec<_> = base
                .skipped
                .iter()
                .map(|skipped| &*skipped.reason)
                .collect();
            let reason = reason.join("; ");
            return Err(match base.rollback_target_unusable {
                true => ReplayError::RollbackTargetUnusable { reason },
                false => ReplayError::NoCheckpoint { reason },
            });
        }
        for (expected, &found) in (begin.segment..).zip(&indices) {
            if expected != found {
                return Err(missing(directory, expected, last.number));
            }
        }
        let newest = *indices
            .last()
            .ok_or_else(|| missing(directory, begin.segment, last.number))?;
        Ok(Self {
            directory,
            cluster,
            first: begin.segment,
            newest,
            end: LogEnd {
                index: begin.segment,
                bytes: 0,
                offset: begin.offset,
                last_offset: begin.last_offset,
                last,
                synced: last.number,
                unsynced: Vec::new(),
            },
            clean: last == Stamp::default(),
            frontier: SyncFrontier::new((begin.segment, begin.offset)),
            max_records,
            records: 0,
            bytes: 0,
            buffer: Bytes::new(),
            loaded_index: 0,
            loaded_bytes: 0,
        })
    }

    /// Whether the log ends with the mark of the leadership `term`, or before the first one.
    pub(crate) fn ended_clean(&self, term: Term) -> bool {
        self.clean && self.end.last.term == term
    }

    /// Hands out the whole records up to where the log stops.
    pub(crate) fn run<E>(
        &mut self,
        apply: &mut impl FnMut(&Record) -> Result<(), E>,
    ) -> Result<Stop, ReplayError>
    where
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        for index in self.first..=self.newest {
            let starts_mid_segment = index == self.first && self.end.last_offset > 0;
            // What the checkpoint holds is not read.
            self.load_from(
                index,
                if starts_mid_segment {
                    self.end.last_offset
                } else {
                    0
                },
            )?;
            match segment::start_marker(&self.buffer, index) {
                StartMarker::After(_) if starts_mid_segment => self.check_checkpoint_record()?,
                StartMarker::After(stamp) if stamp == self.end.last => {}
                StartMarker::Spare if index > self.first => return Ok(Stop::End),
                StartMarker::Spare => {
                    return Err(self.damaged(index, START_MARKER_OFFSET, "it is not begun"));
                }
                _ if index == self.first => {
                    return Err(self.damaged(
                        index,
                        START_MARKER_OFFSET,
                        "its beginning is damaged",
                    ));
                }
                StartMarker::After(_) => {
                    let reason = "it does not begin where the segment before it ends";
                    return Ok(damaged_at(index, START_MARKER_OFFSET, reason));
                }
                StartMarker::Damaged => {
                    return Ok(damaged_at(index, START_MARKER_OFFSET, "checksum mismatch"));
                }
            }
            if !starts_mid_segment {
                (self.end.index, self.end.offset, self.end.last_offset) =
                    (index, SEGMENT_HEADER_BYTES as u64, 0);
            }
            self.end.bytes = self.loaded_bytes;
            if let Some(reason) = self.replay_segment(apply)? {
                return Ok(damaged_at(index, self.end.offset as usize, reason));
            }
            if self.max_records == Some(self.records) {
                return Ok(Stop::Limit);
            }
            match segment::seal(&self.buffer, index) {
                Seal::Open => return Ok(Stop::End),
                Seal::Damaged => {
                    return Ok(damaged_at(
                        index,
                        SEAL_OFFSET,
                        "checksum mismatch of the seal",
                    ));
                }
                Seal::End(end) if end != self.end.offset => {
                    let reason =
                        format!("nothing is there, but the segment was sealed at byte {end}");
                    return Ok(damaged_at(index, self.end.offset as usize, reason));
                }
                Seal::End(end) => self.frontier.on_segment_end((index, end)),
            }
        }
        Err(missing(
            self.directory,
            self.newest + 1,
            self.end.last.number,
        ))
    }

    /// Hands out the records of the segment in the buffer; returns what is wrong at `self.end.offset`, or
    /// nothing if no record was completed there.
    fn replay_segment<E>(
        &mut self,
        apply: &mut impl FnMut(&Record) -> Result<(), E>,
    ) -> Result<Option<String>, ReplayError>
    where
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        loop {
            if self.max_records == Some(self.records) {
                return Ok(None);
            }
            let offset = self.end.offset as usize;
            let (record, synced, next) = match self.decode(offset) {
                Ok(Decoded::Record {
                    record,
                    synced,
                    next,
                }) => (record, synced, next),
                Ok(Decoded::End) => return Ok(None),
                Err(error) => return Ok(Some(error.to_string())),
            };
            if !padding_is_zero(&self.buffer, offset, next) {
                return Ok(Some("the padding is not zero".into()));
            }
            if synced > record.stamp.number {
                return Ok(Some("it knows of commits after it".into()));
            }
            if let Err(rule) = record_order::check(&self.end.last, &record) {
                return Ok(Some(rule.into()));
            }
            if let Body::RetainedCommit { .. } = record.body {
                let last_commit = self.end.last.number;
                return Err(ReplayError::RetainedCommit { last_commit });
            }
            apply(&record).map_err(|source| ReplayError::Apply {
                file: self.directory.path(&segment::name(self.end.index)),
                offset: self.end.offset,
                source: source.into(),
            })?;
            self.frontier.on_record(
                (self.end.index, self.end.offset),
                self.end.last.number,
                synced,
            );
            self.end.last = record.stamp;
            self.clean = matches!(record.body, Body::CleanShutdown);
            self.end.synced = self.end.synced.max(synced);
            self.records += 1;
            self.bytes += (next - offset) as u64;
            (self.end.offset, self.end.last_offset) = (next as u64, offset as u64);
        }
    }

    /// Checks that the log holds the record before which a checkpoint was taken: a log that does not
    /// reach that far, or is another one, must not be taken for one that ends there.
    fn check_checkpoint_record(&mut self) -> Result<(), ReplayError> {
        let offset = self.end.last_offset as usize;
        let reason = match self.decode(offset) {
            Ok(Decoded::Record { record, next, .. }) => {
                if record.stamp == self.end.last && next as u64 == self.end.offset {
                    self.clean = matches!(record.body, Body::CleanShutdown);
                    return Ok(());
                }
                "it is not the log that the checkpoint was taken of".to_owned()
            }
            Ok(Decoded::End) => "it ends before the checkpoint was taken".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(self.damaged(self.first, offset, reason))
    }

    /// Reads what stands at byte `offset` of the segment in the buffer.
    fn decode(&mut self, offset: usize) -> Result<Decoded, plurix_wire::Error> {
        let word = self.buffer.get(offset..offset + 4).unwrap_or(&[0; 4]);
        let length = u32::from_le_bytes(word.try_into().expect("four bytes")) as usize;
        let end = (offset + length).next_multiple_of(wal_record::ALIGN);
        let is_short = end > self.buffer.len() && end as u64 <= self.loaded_bytes;
        if is_short && length <= wal_record::RECORD_BYTES_MAX {
            // The zeros at the end of this record were left out.
            let mut bytes = Vec::from(mem::take(&mut self.buffer));
            bytes.resize(end, 0);
            self.buffer = Bytes::from(bytes);
        }
        wal_record::decode(&self.buffer, self.loaded_index, offset)
    }

    /// Looks for whole records behind the end reached; returns the newest commit that one of them
    /// knew to be on disk, if there is any record or any later segment was begun. The last segment
    /// begun is then in the buffer.
    pub(crate) fn scan_past_end(&mut self) -> Result<Option<CommitNumber>, ReplayError> {
        let mut newest = None;
        // Mostly it is in the buffer now, and need not be read a second time.
        let last = (self.loaded_index == self.end.index).then(|| self.take_buffer());
        for index in self.end.index + 1..=self.newest {
            self.load(index)?;
            if segment::start_marker(&self.buffer, index) != StartMarker::Spare {
                newest = newest.max(Some(CommitNumber(0)));
            }
            newest = newest.max(self.newest_synced(SEGMENT_HEADER_BYTES));
        }
        match last {
            Some(last) => (self.loaded_index, self.loaded_bytes, self.buffer) = last,
            None => self.load(self.end.index)?,
        }
        Ok(newest.max(self.newest_synced(self.end.offset as usize)))
    }

    /// Empties the buffer; returns the segment that was in it, its length, and its bytes.
    fn take_buffer(&mut self) -> (u64, u64, Bytes) {
        let index = mem::take(&mut self.loaded_index);
        (index, self.loaded_bytes, mem::take(&mut self.buffer))
    }

    /// The newest commit known to be on disk to a whole record at or behind `from` of the segment
    /// in the buffer.
    ///
    /// Records are looked for at every aligned position. The fields that are compared before a
    /// checksum is computed make it improbable that other bytes cost more than a glance.
    fn newest_synced(&mut self, from: usize) -> Option<CommitNumber> {
        let mut newest = None;
        let mut offset = from;
        while offset + HEADER_BYTES <= self.buffer.len() {
            if self.may_be_record(offset)
                && let Ok(Decoded::Record { synced, .. }) = self.decode(offset)
            {
                newest = newest.max(Some(synced));
            }
            offset += wal_record::ALIGN;
        }
        newest
    }

    /// Whether a record of this log may begin at `offset`, where there are the bytes of a header.
    fn may_be_record(&self, offset: usize) -> bool {
        let header = &self.buffer[offset..offset + HEADER_BYTES];
        let field = |offset: usize| u64::from_le_bytes(array(header, offset));
        let (term, number, synced) = (field(16), field(24), field(32));
        field(0) != 0
            && header[9..12] == [0; 3]
            && term >= self.end.last.term.0
            && number >= self.end.last.number.0
            && synced <= number
    }

    /// Where the log ends, and the bytes of its last segment, perhaps without zeros at its end; after a
    /// [`scan_past_end`](Self::scan_past_end).
    pub(crate) fn into_end(self, same_boot: bool) -> (LogEnd, Bytes) {
        let mut end = self.end;
        assert_eq!(self.loaded_index, end.index);
        if same_boot {
            end.unsynced = self.frontier.unsynced((end.index, end.offset));
        } else {
            // What another boot reads came from the disk.
            end.synced = end.last.number;
        }
        (end, self.buffer)
    }

    /// Reads segment `index` into the buffer, unless it is there, and checks that it is what its
    /// name says.
    fn load(&mut self, index: u64) -> Result<(), ReplayError> {
        self.load_from(index, 0)
    }

    /// As [`load`](Self::load), but zeros stand between the head and byte `from`.
    fn load_from(&mut self, index: u64, from: u64) -> Result<(), ReplayError> {
        if self.loaded_index == index {
            return Ok(());
        }
        let name = segment::name(index);
        let file = self.directory.path(&name);
        let found = self.directory.length(&name)?;
        if found > SEGMENT_BYTES_MAX {
            return Err(ReplayError::Length {
                file,
                expected: SEGMENT_BYTES_MAX,
                found,
            });
        }
        self.loaded_index = 0;
        // The buffer is used again unless a record that was handed out still shares it.
        let buffer = mem::take(&mut self.buffer);
        let mut bytes = if buffer.is_unique() {
            Vec::from(buffer)
        } else {
            Vec::new()
        };
        let header = SEGMENT_HEADER_BYTES as u64;
        let skip = header..from.max(header);
        self.directory.read(&name, skip, &mut bytes)?;
        bytes.resize(bytes.len().max(SEGMENT_HEADER_BYTES).min(found as usize), 0);
        self.buffer = Bytes::from(bytes);
        self.check_header(index, found)?;
        (self.loaded_index, self.loaded_bytes) = (index, found);
        Ok(())
    }

    /// Checks the head of the segment in the buffer, whose file has `found` bytes.
    fn check_header(&self, index: u64, found: u64) -> Result<(), ReplayError> {
        let file = self.directory.path(&segment::name(index));
        if self.buffer.len() < SEGMENT_HEADER_BYTES {
            return Err(ReplayError::Length {
                file,
                expected: SEGMENT_HEADER_BYTES as u64,
                found,
            });
        }
        let header = match StaticHeader::decode(&self.buffer) {
            Ok(header) => header,
            Err(DecodeError::Damaged(reason)) => return Err(self.damaged(index, 0, reason)),
            Err(DecodeError::NewerVersion(found)) => {
                let supported = FORMAT_VERSION;
                return Err(NewerVersion {
                    file,
                    found,
                    supported,
                }
                .into());
            }
        };
        if header.cluster != self.cluster {
            let reason = format!("it is of cluster {}, not {}", header.cluster, self.cluster);
            return Err(ReplayError::Foreign { file, reason });
        }
        if header.index != index {
            return Err(ReplayError::Foreign {
                file,
                reason: format!("it is number {}", header.index),
            });
        }
        if header.bytes != found {
            return Err(ReplayError::Length {
                file,
                expected: header.bytes,
                found,
            });
        }
        Ok(())
    }

    pub(crate) fn damaged(
        &self,
        index: u64,
        offset: usize,
        reason: impl Into<String>,
    ) -> ReplayError {
        ReplayError::Damaged {
            file: self.directory.path(&segment::name(index)),
            offset: offset as u64,
            last_commit: self.end.last.number,
            reason: reason.into(),
        }
    }
}

fn damaged_at(index: u64, offset: usize, reason: impl Into<String>) -> Stop {
    Stop::Damaged {
        index,
        offset: offset as u64,
        reason: reason.into(),
    }
}

fn missing(directory: &dyn Directory, index: u64, last_commit: CommitNumber) -> ReplayError {
    ReplayError::Missing {
        file: directory.path(&segment::name(index)),
        last_commit,
    }
}

/// Whether the bytes between the record at `offset` and the `next` one are zero: no checksum covers
/// them.
fn padding_is_zero(segment: &[u8], offset: usize, next: usize) -> bool {
    let length = u32::from_le_bytes(array(segment, offset)) as usize;
    let padding = segment.get(offset + length..next);
    padding.is_some_and(|padding| padding.iter().all(|&byte| byte == 0))
}
