//! A set of byte ranges that records which parts of the heap a program has accessed.

use std::ops::Range;

/// Minimum number of ranges at which an insertion triggers compaction.
const COMPACT_AT_MIN: usize = 256;

/// A set of heap offset ranges.
///
/// Ranges are merged periodically, so a loop that accesses the same bytes repeatedly uses bounded
/// memory.
#[derive(Debug, Clone, Default)]
pub struct ByteRanges {
    ranges: Vec<Range<u64>>,
    /// Number of ranges after the last compaction.
    compacted_len: usize,
}

impl ByteRanges {
    /// Adds `range` to the set.
    #[inline]
    pub fn add(&mut self, range: Range<u64>) {
        // Fast path: extend the last range, as in a sequential scan of an array.
        if let Some(last) = self.ranges.last_mut()
            && range.start <= last.end
            && last.start <= range.end
        {
            *last = last.start.min(range.start)..last.end.max(range.end);
            return;
        }
        if self.ranges.len() >= COMPACT_AT_MIN.max(2 * self.compacted_len) {
            self.compact();
        }
        self.ranges.push(range);
    }

    /// Returns the ranges in ascending order. No range is empty, and no two overlap or are
    /// adjacent.
    #[inline]
    pub fn sorted(&mut self) -> &[Range<u64>] {
        if !self.ranges.is_empty() {
            self.compact();
        }
        &self.ranges
    }

    /// Removes all ranges but keeps the allocation.
    #[inline]
    pub fn clear(&mut self) {
        self.ranges.clear();
        self.compacted_len = 0;
    }

    /// Sorts the ranges and merges those that overlap or are adjacent.
    fn compact(&mut self) {
        self.ranges.retain(|range| !range.is_empty());
        self.ranges.sort_unstable_by_key(|range| range.start);
        self.ranges.dedup_by(|next, previous| {
            let overlaps = next.start <= previous.end;
            if overlaps {
                previous.end = previous.end.max(next.end);
            }
            overlaps
        });
        self.compacted_len = self.ranges.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_ranges_use_bounded_memory() {
        let mut set = ByteRanges::default();
        for round in 0..100_000 {
            let start = round % 100 * 64;
            set.add(start..start + 8);
        }
        assert!(set.ranges.len() <= 2 * COMPACT_AT_MIN);
    }

    #[test]
    fn ranges_are_merged_regardless_of_insertion_order() {
        let mut set = ByteRanges::default();
        for _ in 0..10_000 {
            for range in [40..50, 0..8, 4..12, 30..30, 12..16] {
                set.add(range);
            }
        }
        assert!(set.ranges.len() <= 2 * COMPACT_AT_MIN);
        assert_eq!(set.sorted(), [0..16, 40..50]);
        set.clear();
        assert!(set.sorted().is_empty());
    }
}
