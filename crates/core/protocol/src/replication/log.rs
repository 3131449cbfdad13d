//! The in-memory tail of the log, from which followers are sent records.

use std::collections::VecDeque;

use bytes::Bytes;
use plurix_wire::message::replication::LogId;
use plurix_wire::wal_record::{self, Decoded, Record};
use plurix_wire::{CommitNumber, Error};

/// Records are sent in their on-disk encoding, with a segment number that no real log uses.
const WIRE_SEGMENT: u64 = 0;

/// The most recent log records.
#[derive(Debug, Clone, Default)]
pub(super) struct Log {
    /// The position just before the oldest retained record.
    base: LogId,
    /// The latest heap commit at `base`.
    base_commit: CommitNumber,
    records: VecDeque<Record>,
    /// Total encoded size of `records`.
    bytes: u64,
}

impl Log {
    pub(super) fn new(base: LogId, number: CommitNumber) -> Self {
        Self {
            base,
            base_commit: number,
            ..Self::default()
        }
    }

    pub(super) fn base(&self) -> LogId {
        self.base
    }

    pub(super) fn last_position(&self) -> LogId {
        let last = self.records.back();
        let term = last.map_or(self.base.term, |record| record.stamp.term);
        LogId::new(term, self.base.index + self.records.len() as u64)
    }

    pub(super) fn push(&mut self, record: Record) {
        self.bytes += record.encoded_bytes() as u64;
        self.records.push_back(record);
    }

    /// Returns the position at index `records`, if it is retained.
    pub(super) fn position_at(&self, records: u64) -> Option<LogId> {
        let index = records.checked_sub(self.base.index)?;
        if index == 0 {
            return Some(self.base);
        }
        let record = self.records.get(index as usize - 1)?;
        Some(LogId::new(record.stamp.term, records))
    }

    pub(super) fn contains(&self, position: LogId) -> bool {
        self.position_at(position.index) == Some(position)
    }

    /// Returns the last position in this log whose index and term do not exceed those of
    /// `position`. No later record can be shared with a log that ends at `position`. Returns `None`
    /// if that part of the log was compacted.
    pub(super) fn find_common_position(&self, position: LogId) -> Option<LogId> {
        let is_older = |record: &Record| record.stamp.term <= position.term;
        let older = self.records.partition_point(is_older) as u64;
        let records = (self.base.index + older).min(position.index);
        self.position_at(records)
            .filter(|found| found.term <= position.term)
    }

    /// Returns the latest heap commit at index `records`, which must be retained.
    pub(super) fn commit_at(&self, records: u64) -> CommitNumber {
        let index = records.checked_sub(self.base.index + 1);
        let last = index.and_then(|index| self.records.get(index as usize));
        last.map_or(self.base_commit, |record| record.stamp.number)
    }

    /// Encodes the records after `after`, and returns them with the position of the last one.
    ///
    /// The output is limited to `bytes_max` bytes, except that it holds at least one record if any
    /// is available. Returns `None` if the records were compacted.
    pub(super) fn encode(&self, after: LogId, bytes_max: usize) -> Option<(Bytes, LogId)> {
        let begin = after.index.checked_sub(self.base.index)? as usize;
        let mut encoded = Vec::new();
        let mut end = after;
        for record in self.records.range(begin.min(self.records.len())..) {
            let is_full = !encoded.is_empty() && encoded.len() + record.encoded_bytes() > bytes_max;
            if is_full {
                break;
            }
            record.encode(WIRE_SEGMENT, CommitNumber(0), &mut encoded);
            end = LogId::new(record.stamp.term, end.index + 1);
        }
        Some((encoded.into(), end))
    }

    /// Drops the oldest records until at most `bytes_max` bytes remain. Records after index
    /// `needed` are never dropped.
    pub(super) fn compact(&mut self, needed: u64, bytes_max: u64) {
        while self.bytes > bytes_max && self.base.index < needed {
            let Some(record) = self.records.pop_front() else {
                return;
            };
            self.bytes -= record.encoded_bytes() as u64;
            self.base_commit = record.stamp.number;
            self.base = LogId::new(record.stamp.term, self.base.index + 1);
        }
    }
}

/// Decodes the output of [`Log::encode`].
pub(super) fn decode(bytes: &Bytes) -> Result<Vec<Record>, Error> {
    let (mut records, mut at) = (Vec::new(), 0);
    while at < bytes.len() {
        match wal_record::decode(bytes, WIRE_SEGMENT, at)? {
            Decoded::Record { record, next, .. } => {
                records.push(record);
                at = next;
            }
            Decoded::End => return Err(Error::Record("expected a record in the append message")),
        }
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use super::*;
    use plurix_wire::wal_record::{Body, Stamp};
    use plurix_wire::{Generation, Incarnation, Term};

    /// Builds a log with one record for each of `terms`.
    fn log(terms: &[u64]) -> Log {
        let mut log = Log::default();
        for (number, term) in terms.iter().enumerate() {
            let number = CommitNumber(number as u64 + 1);
            let stamp = Stamp::new(Generation(0), Term(*term), number);
            let body = Body::Left(Incarnation(number.0));
            log.push(Record { stamp, body });
        }
        log
    }

    fn position(term: u64, records: u64) -> LogId {
        LogId::new(Term(term), records)
    }

    #[test]
    fn divergence_point_is_found_by_term() {
        let log = log(&[1, 1, 2, 4, 4]);
        assert!(log.contains(position(2, 3)) && !log.contains(position(3, 4)));
        for (query, found) in [
            (position(4, 9), position(4, 5)),
            (position(3, 4), position(2, 3)),
            (position(1, 5), position(1, 2)),
            (position(4, 4), position(4, 4)),
            (position(0, 3), position(0, 0)),
        ] {
            assert_eq!(log.find_common_position(query), Some(found), "{query:?}");
        }
    }

    #[test]
    fn records_round_trip_and_compaction_drops_oldest() {
        let mut log = log(&[1, 1, 2, 4, 4]);
        let first = position(1, 1);
        let (bytes, end) = log.encode(first, 1).unwrap();
        assert_eq!((decode(&bytes).unwrap().len(), end), (1, position(1, 2)));
        let (bytes, end) = log.encode(first, 1 << 20).unwrap();
        assert_eq!((decode(&bytes).unwrap().len(), end), (4, position(4, 5)));
        assert!(decode(&bytes.slice(..bytes.len() - 8)).is_err());
        log.compact(3, 0);
        assert_eq!(log.base(), position(2, 3));
        assert_eq!(log.last_position(), position(4, 5));
        assert_eq!(log.commit_at(3), CommitNumber(3));
        assert!(log.encode(position(1, 2), 1).is_none());
        assert_eq!(log.find_common_position(position(1, 5)), None);
    }
}
