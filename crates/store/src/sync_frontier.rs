//! How far a log is known to be on disk, found while it is read: each record says which commit its writer
//! knew to be there.

use std::collections::VecDeque;

use plurix_wire::CommitNumber;

use crate::disk::UnsyncedRange;
use crate::segment;

/// Of so many bytes one place is remembered.
const SAMPLE_INTERVAL_BYTES: u64 = 64 << 10;

/// A place in the log: the segment, and the byte.
type LogOffset = (u64, u64);

/// See the module's text.
pub(crate) struct SyncFrontier {
    /// Everything before this is on disk.
    durable_until: LogOffset,
    /// Places behind it where a record begins, with the newest commit before.
    samples: VecDeque<(CommitNumber, LogOffset)>,
    /// Where segments end.
    segment_ends: VecDeque<LogOffset>,
}

impl SyncFrontier {
    /// Before `position` there is a checkpoint, which is on disk with its part of the log.
    pub(crate) fn new(position: LogOffset) -> Self {
        Self {
            durable_until: position,
            samples: VecDeque::new(),
            segment_ends: VecDeque::new(),
        }
    }

    /// A record begins at `position`, behind commit `previous_commit`, whose writer knew `synced` to be on disk.
    pub(crate) fn on_record(
        &mut self,
        position: LogOffset,
        previous_commit: CommitNumber,
        synced: CommitNumber,
    ) {
        let last = self
            .samples
            .back()
            .map_or(self.durable_until, |(_, position)| *position);
        if position.0 > last.0 || position.1 >= last.1 + SAMPLE_INTERVAL_BYTES {
            self.samples.push_back((previous_commit, position));
        }
        // A commit goes to the disk with everything before it; of what follows the same commit nothing
        // is known.
        while let Some(&(previous_commit, position)) = self.samples.front()
            && previous_commit < synced
        {
            self.durable_until = position;
            self.samples.pop_front();
        }
    }

    /// The records of a segment end at `position`.
    pub(crate) fn on_segment_end(&mut self, position: LogOffset) {
        self.segment_ends.push_back(position);
    }

    /// What is not known to be on disk of a log that ends at `end`.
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
