//! Determines during replay how much of the WAL is known to be durable. Each record carries the
//! latest commit that had been synced when the record was written.

use std::collections::VecDeque;

use plurix_wire::CommitNumber;

use crate::disk::UnsyncedRange;
use crate::segment;

/// Minimum distance between two sampled record positions within a segment.
const SAMPLE_INTERVAL_BYTES: u64 = 64 << 10;

/// A position in the WAL as (segment index, byte offset).
type LogOffset = (u64, u64);

/// Tracks the boundary between the durable and the possibly unsynced part of the WAL.
pub(crate) struct SyncFrontier {
    /// All records before this position are durable.
    durable_until: LogOffset,
    /// Sampled record positions after `durable_until`, each with the latest preceding commit.
    samples: VecDeque<(CommitNumber, LogOffset)>,
    /// End positions of the sealed segments.
    segment_ends: VecDeque<LogOffset>,
}

impl SyncFrontier {
    /// Starts at the `position` of a checkpoint, up to which the WAL is durable.
    pub(crate) fn new(position: LogOffset) -> Self {
        Self {
            durable_until: position,
            samples: VecDeque::new(),
            segment_ends: VecDeque::new(),
        }
    }

    /// Accounts for a record at `position` that follows `previous_commit` and was written when
    /// commit `synced` was durable.
    pub(crate) fn on_record(
        &mut self,
        position: LogOffset,
        previous_commit: CommitNumber,
        synced: CommitNumber,
    ) {
        let last = self.samples.back().map_or(self.durable_until, |it| it.1);
        if position.0 > last.0 || position.1 >= last.1 + SAMPLE_INTERVAL_BYTES {
            self.samples.push_back((previous_commit, position));
        }
        // A sampled position is durable once a commit after it is synced. A sync of only
        // `previous_commit` is not enough, because control records may lie between that commit and
        // the position.
        while let Some(&(previous_commit, position)) = self.samples.front()
            && previous_commit < synced
        {
            self.durable_until = position;
            self.samples.pop_front();
        }
    }

    /// Notes that the records of a segment end at `position`.
    pub(crate) fn on_segment_end(&mut self, position: LogOffset) {
        self.segment_ends.push_back(position);
    }

    /// Returns the ranges that may not be durable, for a WAL that ends at `end`.
    pub(crate) fn unsynced(&self, end: LogOffset) -> Vec<UnsyncedRange> {
        let (first, from) = self.durable_until;
        let segment_ends = self.segment_ends.iter().chain([&end]);
        segment_ends
            .filter(|(index, _)| *index >= first)
            .map(|&(index, end)| UnsyncedRange {
                name: segment::name(index),
                bytes: if index == first { from } else { 0 }..end,
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_after_last_durable_commit_are_unsynced() {
        let mut frontier = SyncFrontier::new((3, 128));
        let number = CommitNumber;
        frontier.on_record((3, 128), number(5), number(5));
        frontier.on_record((3, 80_000), number(6), number(5));
        frontier.on_segment_end((3, 90_000));
        frontier.on_record((4, 128), number(7), number(6));
        let range = |index, bytes| UnsyncedRange {
            name: segment::name(index),
            bytes,
        };
        let all = [range(3, 128..90_000), range(4, 0..200)];
        assert_eq!(frontier.unsynced((4, 200)), all);
        frontier.on_record((4, 200), number(8), number(7));
        assert_eq!(frontier.unsynced((4, 300))[0], range(3, 80_000..90_000));
        frontier.on_record((4, 300), number(9), number(8));
        assert_eq!(frontier.unsynced((4, 400)), [range(4, 128..400)]);
    }
}
