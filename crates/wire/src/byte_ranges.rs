//! A set of bytes of the heap, to which ranges are added as a program touches them.

use std::ops::Range;

/// Fewer ranges than this are kept as they come.
const COMPACT_AT_MIN: usize = 256;

/// Ranges of offsets. They are joined now and then, so that a loop over the same bytes needs no memory.
#[derive(Debug, Clone, Default)]
pub struct ByteRanges {
    ranges: Vec<Range<u64>>,
    /// How many were left when they were last joined.
    compacted_len: usize,
}

impl ByteRanges {
    /// Adds these bytes.
    #[inline]
    pub fn add(&mut self, range: Range<u64>) {
        // Most often rows of an array, one after the other.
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

    /// All of them, ascending; none is empty, and no two touch.
    #[inline]
    pub fn sorted(&mut self) -> &[Range<u64>] {
        if !self.ranges.is_empty() {
            self.compact();
        }
        &self.ranges
    }

    /// Forgets all, and keeps its memory.
    #[inline]
    pub fn clear(&mut self) {
        self.ranges.clear();
        self.compacted_len = 0;
    }

    /// Sorts the ranges and joins those that overlap or touch.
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
