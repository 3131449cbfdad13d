//! Read side of the WAL. Validates every written byte and yields the records in append order.
//! [`repair`](crate::repair) handles the position where reading stops.

use std::path::PathBuf;
use std::{fmt, mem};

use bytes::Bytes;
use plurix_wire::wal_record::{self, Body, Decoded, HEADER_BYTES, Record, Stamp};
use plurix_wire::{ClusterId, CommitNumber, Generation, Term};

use crate::checkpoint::RecoveryBase;
use crate::disk::Directory;
use crate::error::StoreError;
use crate::manifest::LogPosition;
use crate::preamble::{Metadata as _, u32_at, u64_at};
use crate::record_order;
use crate::segment::{
    self, SEAL_OFFSET, SEGMENT_BYTES_MAX, SEGMENT_HEADER_BYTES, START_MARKER_OFFSET, Seal,
    StartMarker, StaticHeader,
};
use crate::sync_frontier::SyncFrontier;
use crate::wal::LogEnd;

/// Summary of a WAL replay.
#[derive(Debug)]
pub struct Recovered {
    /// Stamp of the last record, or all zero for a new store.
    pub last: Stamp,
    /// Number of records replayed.
    pub records: u64,
    /// Whether the last leader shut down cleanly. Also true if there was no leader.
    pub ended_clean: bool,
    /// Whether the last leader ran during the current boot, so that no cached WAL data was lost.
    pub same_boot: bool,
    /// The torn tail that was truncated after a power failure, if any. It held no synced commits.
    pub torn: Option<Damage>,
    /// Generation that must start before the next commit, because acknowledged commits may be lost
    /// and their numbers must not be reused within the same generation.
    pub new_generation: Option<Generation>,
}

/// Invalid data in the WAL, such as the incomplete end that a power failure has left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// Path of the segment.
    pub file: PathBuf,
    /// Offset of the first invalid byte.
    pub offset: u64,
    /// Description of the invalid data.
    pub reason: String,
}

/// The reason why reading stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Stop {
    /// No completed record follows.
    End,
    /// The requested number of records has been read.
    Limit,
    Damaged(Damage),
}

/// Sequential reader of the WAL.
pub(crate) struct LogReader<'a> {
    directory: &'a dyn Directory,
    cluster: ClusterId,
    /// Index of the first segment to read. All segments from `first` to `newest` exist.
    pub(crate) first: u64,
    pub(crate) newest: u64,
    /// End of the prefix that has been validated so far.
    pub(crate) end: LogEnd,
    clean: bool,
    frontier: SyncFrontier,
    /// Maximum number of records to replay.
    max_records: Option<u64>,
    pub(crate) records: u64,
    /// Contents of the loaded segment, possibly without trailing zeros.
    buffer: Bytes,
    /// Index of the loaded segment, or zero if none is loaded.
    loaded_index: u64,
    loaded_bytes: u64,
}

impl<'a> LogReader<'a> {
    /// Creates a reader that starts at the WAL position of `base`, and checks that no segment is
    /// missing.
    pub(crate) fn new(
        directory: &'a dyn Directory,
        cluster: ClusterId,
        base: &RecoveryBase,
        max_records: Option<u64>,
    ) -> Result<Self, StoreError> {
        if let Some(error) = &base.error {
            return Err(error.clone());
        }
        let begin = base.position().unwrap_or(LogPosition::segment_start(1));
        let last = base.stamp();
        let mut indices = segment::list(directory)?;
        indices.retain(|index| *index >= begin.segment);
        let is_unreachable = base.checkpoint.is_none()
            && !base.skipped.is_empty()
            && indices.first() != Some(&begin.segment);
        if is_unreachable {
            let reasons = base.skip_reasons();
            let message = format!("no checkpoint can be used: {reasons}; nothing was loaded");
            return Err(StoreError::Unrecoverable(message));
        }
        let missing = |index| missing(directory, index);
        for (expected, &found) in (begin.segment..).zip(&indices) {
            if expected != found {
                return Err(missing(expected));
            }
        }
        let newest = *indices.last().ok_or_else(|| missing(begin.segment))?;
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
            buffer: Bytes::new(),
            loaded_index: 0,
            loaded_bytes: 0,
        })
    }

    /// Returns whether the WAL ends with the clean-shutdown record of `term`, or no term has
    /// started.
    pub(crate) fn ended_clean(&self, term: Term) -> bool {
        self.clean && self.end.last.term == term
    }

    /// Calls `apply` for each valid record until the WAL ends.
    pub(crate) fn run<E: fmt::Display>(
        &mut self,
        apply: &mut impl FnMut(&Record) -> Result<(), E>,
    ) -> Result<Stop, StoreError> {
        for index in self.first..=self.newest {
            let is_first = index == self.first;
            // Skip the records that the checkpoint already covers.
            let from = if is_first { self.end.last_offset } else { 0 };
            let starts_mid_segment = from > 0;
            self.load(index, from)?;
            let invalid_marker = match segment::start_marker(&self.buffer, index) {
                StartMarker::After(stamp) if starts_mid_segment || stamp == self.end.last => None,
                StartMarker::Spare if !is_first => return Ok(Stop::End),
                StartMarker::Spare => Some("the segment has no start marker"),
                _ if is_first => Some("the start marker is damaged"),
                StartMarker::After(_) => {
                    Some("the start marker does not match the end of the previous segment")
                }
                StartMarker::Damaged => Some("checksum mismatch"),
            };
            match invalid_marker.map(|reason| self.damage(index, START_MARKER_OFFSET, reason)) {
                Some(damage) if is_first => return Err(self.error(damage)),
                Some(damage) => return Ok(Stop::Damaged(damage)),
                None => {}
            }
            if starts_mid_segment {
                self.check_checkpoint_record()?;
            } else {
                (self.end.index, self.end.offset, self.end.last_offset) =
                    (index, SEGMENT_HEADER_BYTES as u64, 0);
            }
            self.end.bytes = self.loaded_bytes;
            if let Some(reason) = self.replay_segment(apply)? {
                return Ok(Stop::Damaged(self.damage_at_end(reason)));
            }
            if self.max_records == Some(self.records) {
                return Ok(Stop::Limit);
            }
            match segment::seal(&self.buffer, index) {
                Seal::Open => return Ok(Stop::End),
                Seal::Damaged => {
                    let damage = self.damage(index, SEAL_OFFSET, "checksum mismatch in the seal");
                    return Ok(Stop::Damaged(damage));
                }
                Seal::End(end) if end != self.end.offset => {
                    let reason =
                        format!("a record is missing: the segment was sealed at byte {end}");
                    return Ok(Stop::Damaged(self.damage_at_end(reason)));
                }
                Seal::End(end) => self.frontier.on_segment_end((index, end)),
            }
        }
        Err(missing(self.directory, self.newest + 1))
    }

    /// Applies the records of the loaded segment. Returns a description of the invalid data at
    /// `self.end.offset`, or `None` if no completed record is there.
    fn replay_segment<E: fmt::Display>(
        &mut self,
        apply: &mut impl FnMut(&Record) -> Result<(), E>,
    ) -> Result<Option<String>, StoreError> {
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
                return Ok(Some("the record reports a later commit as synced".into()));
            }
            if let Err(rule) = record_order::check(&self.end.last, &record) {
                return Ok(Some(rule.into()));
            }
            if let Body::RetainedCommit { .. } = record.body {
                return Err(StoreError::RetainedCommit(self.end.last.number));
            }
            apply(&record).map_err(|error| {
                let file = self.directory.path(&segment::name(self.end.index));
                let record = format!("the record in {} at byte {offset}", file.display());
                StoreError::Apply(format!("{record} cannot be applied: {error}"))
            })?;
            let (position, previous) = ((self.end.index, self.end.offset), self.end.last.number);
            self.frontier.on_record(position, previous, synced);
            self.end.last = record.stamp;
            self.clean = matches!(record.body, Body::CleanShutdown);
            self.end.synced = self.end.synced.max(synced);
            self.records += 1;
            (self.end.offset, self.end.last_offset) = (next as u64, offset as u64);
        }
    }

    /// Checks that the WAL contains the last record covered by the checkpoint. A WAL that is too
    /// short or unrelated must not be mistaken for one that ends at the checkpoint.
    fn check_checkpoint_record(&mut self) -> Result<(), StoreError> {
        let offset = self.end.last_offset as usize;
        let reason = match self.decode(offset) {
            Ok(Decoded::Record { record, next, .. }) => {
                if record.stamp == self.end.last && next as u64 == self.end.offset {
                    self.clean = matches!(record.body, Body::CleanShutdown);
                    return Ok(());
                }
                "the log does not match the checkpoint".to_owned()
            }
            Ok(Decoded::End) => "the log ends before the checkpoint position".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(self.error(self.damage(self.first, offset, reason)))
    }

    /// Decodes the record at `offset` in the loaded segment.
    fn decode(&mut self, offset: usize) -> Result<Decoded, plurix_wire::Error> {
        let word = self.buffer.get(offset..offset + 4).unwrap_or(&[0; 4]);
        let length = u32::from_le_bytes(word.try_into().expect("four bytes")) as usize;
        let end = (offset + length).next_multiple_of(wal_record::ALIGN);
        let is_short = end > self.buffer.len() && end as u64 <= self.loaded_bytes;
        if is_short && length <= wal_record::RECORD_BYTES_MAX {
            // Pad the buffer to the end of this record, because `Directory::read` may omit trailing
            // zeros.
            let mut bytes = Vec::from(mem::take(&mut self.buffer));
            bytes.resize(end, 0);
            self.buffer = Bytes::from(bytes);
        }
        wal_record::decode(&self.buffer, self.loaded_index, offset)
    }

    /// Scans for valid records after the position where reading stopped. Returns the latest commit
    /// that any of them reports as synced, or `None` if there is no such record and no later
    /// segment was started. Leaves the segment in which reading stopped in the buffer.
    pub(crate) fn scan_past_end(&mut self) -> Result<Option<CommitNumber>, StoreError> {
        let mut newest = None;
        // The last segment is usually still loaded. Save it to avoid reading it again.
        let last = (self.loaded_index == self.end.index).then(|| self.take_buffer());
        for index in self.end.index + 1..=self.newest {
            self.load(index, 0)?;
            // A damaged marker is no evidence of a start: one flipped bit in a preallocated
            // segment produces it. If the segment holds records, the scan below finds them.
            if let StartMarker::After(_) = segment::start_marker(&self.buffer, index) {
                newest = newest.max(Some(CommitNumber(0)));
            }
            newest = newest.max(self.newest_synced(SEGMENT_HEADER_BYTES));
        }
        match last {
            Some(last) => (self.loaded_index, self.loaded_bytes, self.buffer) = last,
            None => self.load(self.end.index, 0)?,
        }
        Ok(newest.max(self.newest_synced(self.end.offset as usize)))
    }

    /// Empties the buffer and returns the index, length and contents of the loaded segment.
    fn take_buffer(&mut self) -> (u64, u64, Bytes) {
        let index = mem::take(&mut self.loaded_index);
        (index, self.loaded_bytes, mem::take(&mut self.buffer))
    }

    /// Returns the latest commit that a valid record at or after `from` in the loaded segment
    /// reports as synced.
    ///
    /// Every aligned offset is tried. Header fields are checked before the checksum is computed, so
    /// offsets that hold no record are almost always rejected cheaply.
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

    /// Returns whether the bytes at `offset` could be a record header of this WAL. The buffer must
    /// contain a full header there.
    fn may_be_record(&self, offset: usize) -> bool {
        let header = &self.buffer[offset..offset + HEADER_BYTES];
        let field = |offset: usize| u64_at(header, offset);
        let (term, number, synced) = (field(16), field(24), field(32));
        field(0) != 0
            && header[9..12] == [0; 3]
            && term >= self.end.last.term.0
            && number >= self.end.last.number.0
            && synced <= number
    }

    /// Returns the end of the WAL and the contents of its last segment, possibly without trailing
    /// zeros. Call this after [`scan_past_end`](Self::scan_past_end).
    pub(crate) fn into_end(self, same_boot: bool) -> (LogEnd, Bytes) {
        let mut end = self.end;
        assert_eq!(self.loaded_index, end.index);
        if same_boot {
            end.unsynced = self.frontier.unsynced((end.index, end.offset));
        } else {
            // After a reboot, all replayed records came from the disk, so they are durable.
            end.synced = end.last.number;
        }
        (end, self.buffer)
    }

    /// Loads segment `index` into the buffer if necessary, and validates its header.
    /// The bytes between the header and offset `from` are not read, and remain zero.
    fn load(&mut self, index: u64, from: u64) -> Result<(), StoreError> {
        if self.loaded_index == index {
            return Ok(());
        }
        let name = segment::name(index);
        let found = self.directory.length(&name)?;
        let file = self.directory.path(&name);
        let wrong_length = |expected: u64| {
            let reason = format!("the file has {found} bytes instead of {expected}");
            StoreError::damaged(&file, found.min(expected), reason)
        };
        if found > SEGMENT_BYTES_MAX {
            return Err(wrong_length(SEGMENT_BYTES_MAX));
        }
        self.loaded_index = 0;
        // Reuse the buffer unless a replayed record still shares it.
        let buffer = mem::take(&mut self.buffer);
        let mut bytes = buffer.try_into_mut().map_or(Vec::new(), Vec::from);
        let header = SEGMENT_HEADER_BYTES as u64;
        let skip = header..from.max(header);
        self.directory.read(&name, skip, &mut bytes)?;
        bytes.resize(bytes.len().max(SEGMENT_HEADER_BYTES).min(found as usize), 0);
        self.buffer = Bytes::from(bytes);
        if found < header {
            return Err(wrong_length(header));
        }
        let header = StaticHeader::from_bytes(&self.buffer[..START_MARKER_OFFSET], &file, 0)?;
        if (header.index, header.cluster) != (index, self.cluster) {
            let reason = format!(
                "it is segment {} of cluster {}",
                header.index, header.cluster
            );
            return Err(StoreError::damaged(file, 0, reason));
        }
        if found != header.bytes {
            return Err(wrong_length(header.bytes));
        }
        (self.loaded_index, self.loaded_bytes) = (index, found);
        Ok(())
    }

    /// Describes invalid data that directly follows the last valid record.
    pub(crate) fn damage_at_end(&self, reason: impl Into<String>) -> Damage {
        self.damage(self.end.index, self.end.offset as usize, reason)
    }

    fn damage(&self, index: u64, offset: usize, reason: impl Into<String>) -> Damage {
        Damage {
            file: self.directory.path(&segment::name(index)),
            offset: offset as u64,
            reason: reason.into(),
        }
    }

    pub(crate) fn error(&self, damage: Damage) -> StoreError {
        let (reason, last) = (damage.reason, self.end.last.number);
        let reason = format!("{reason}, after commit {last}; nothing was loaded");
        StoreError::damaged(damage.file, damage.offset, reason)
    }
}

fn missing(directory: &dyn Directory, index: u64) -> StoreError {
    StoreError::Missing(directory.path(&segment::name(index)))
}

/// Returns whether the padding between the record at `offset` and the `next` record is zero. No
/// checksum covers the padding.
fn padding_is_zero(segment: &[u8], offset: usize, next: usize) -> bool {
    let length = u32_at(segment, offset) as usize;
    let padding = segment.get(offset + length..next);
    padding.is_some_and(|padding| padding.iter().all(|&byte| byte == 0))
}
