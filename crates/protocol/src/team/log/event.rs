//! What a log holds of a worker, and what a worker tells it.

use std::ops::Range;

use bytes::Bytes;
use plurix_wire::SyncId;

/// So many ranges are lent before any are merged.
const UNMERGED: usize = 1024;

/// What others can notice of a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// It stores these bytes there.
    Store(u64, Bytes),
    /// It comes to a barrier.
    Meet {
        /// With that.
        brings: Bytes,
        /// Another phase begins behind it.
        ends_phase: bool,
    },
    /// It takes a lock.
    Lock(SyncId),
    /// It gives it back.
    Unlock(SyncId),
    /// It raises a flag to this.
    Raise(SyncId, u64),
    /// It waits until a flag is so high.
    Await(SyncId, u64),
    /// It adds this to a counter.
    Add(SyncId, u64),
    /// It is about to see what others do at the same time, with nothing that orders them.
    Race,
}

impl Event {
    /// What it takes in memory.
    pub(super) fn bytes(&self) -> u64 {
        let more = match self {
            Self::Store(_, bytes) | Self::Meet { brings: bytes, .. } => bytes.len(),
            _ => 0,
        };
        (size_of::<Self>() + more) as u64
    }

    pub(super) fn ends_phase(&self) -> bool {
        matches!(self, Self::Meet { ends_phase, .. } if *ends_phase)
    }

    /// Whether it is a release or an acquire. Nothing is lent to a worker then.
    pub(super) fn orders_memory(&self) -> bool {
        !matches!(self, Self::Store(..) | Self::Add(..) | Self::Race)
    }
}

/// What a worker learns by an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// That it has happened.
    Done,
    /// What a counter was before.
    Before(u64),
    /// What all have brought to a barrier, one after the other.
    Brought(Vec<u8>),
}

/// The bytes that a worker was lent to be changed since its last release or acquire. All of them count as stored.
#[derive(Debug, Clone, Default)]
pub struct Lent {
    ranges: Vec<Range<u64>>,
    /// How many were left when they were last merged.
    merged: usize,
}

impl Lent {
    /// These are lent, too.
    pub fn add(&mut self, range: Range<u64>) {
        match self.ranges.last_mut() {
            // Rows of an array, one after the other.
            Some(last) if last.end == range.start => last.end = range.end,
            Some(last) if *last == range => {}
            _ => self.ranges.push(range),
        }
        if self.ranges.len() > 2 * self.merged + UNMERGED {
            self.merge();
        }
    }

    /// All of them, ascending and apart; none are lent afterwards.
    pub(super) fn take(&mut self) -> impl Iterator<Item = Range<u64>> {
        self.merge();
        self.merged = 0;
        self.ranges.drain(..)
    }

    fn merge(&mut self) {
        self.ranges.retain(|range| !range.is_empty());
        self.ranges.sort_unstable_by_key(|range| range.start);
        self.ranges.dedup_by(|next, last| {
            let touch = next.start <= last.end;
            if touch {
                last.end = last.end.max(next.end);
            }
            touch
        });
        self.merged = self.ranges.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_lent_again_and_again_takes_no_more_room() {
        let mut lent = Lent::default();
        for _ in 0..10_000 {
            [40..50, 0..8, 4..12, 30..30, 12..16]
                .into_iter()
                .for_each(|range| lent.add(range));
        }
        assert!(lent.ranges.len() < 2 * UNMERGED);
        assert_eq!(lent.take().collect::<Vec<_>>(), [0..16, 40..50]);
        assert_eq!(lent.take().count(), 0);
    }
}
