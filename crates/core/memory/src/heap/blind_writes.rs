//! Blind writes: byte ranges that the current transaction overwrote without reading them. They
//! enter the write set in full, even if the bytes are unchanged locally, because a concurrent
//! commit may have modified them and the blind write must win.

use std::ops::Range;

use plurix_wire::{ByteRanges, CACHE_LINE_BYTES};

/// Reports the blindly written bytes of cache lines that are visited in ascending order.
pub(super) struct Cursor<'a> {
    rest: &'a [Range<u64>],
}

impl<'a> Cursor<'a> {
    /// Creates a cursor positioned before the first range.
    pub(super) fn new(blind: &'a mut ByteRanges) -> Self {
        Self {
            rest: blind.sorted(),
        }
    }

    /// Returns whether any of `bytes` were written blindly. Calls must use ascending ranges.
    pub(super) fn overlaps(&mut self, bytes: &Range<usize>) -> bool {
        self.skip_to(bytes.start as u64);
        let first = self.rest.first();
        first.is_some_and(|range| range.start < bytes.end as u64)
    }

    /// Skips the ranges that end at or before `start`.
    fn skip_to(&mut self, start: u64) {
        let skipped = self.rest.iter().take_while(|range| range.end <= start);
        self.rest = &self.rest[skipped.count()..];
    }

    /// Returns the blindly written bytes of the cache line at offset `start`, with bit `i` for byte
    /// `i`. Calls must use ascending offsets.
    pub(super) fn mask(&mut self, start: u64) -> u64 {
        let end = start + CACHE_LINE_BYTES as u64;
        self.skip_to(start);
        let overlapping = self.rest.iter().take_while(|range| range.start < end);
        overlapping.fold(0, |mask, range| {
            let (first, last) = (range.start.max(start) - start, range.end.min(end) - start);
            mask | (u64::MAX >> (CACHE_LINE_BYTES as u64 - (last - first))) << first
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn masks(ranges: &[Range<u64>], lines: &[u64]) -> Vec<u64> {
        let mut blind = ByteRanges::default();
        ranges.iter().for_each(|range| blind.add(range.clone()));
        let mut cursor = Cursor::new(&mut blind);
        let starts = lines.iter().map(|line| line * CACHE_LINE_BYTES as u64);
        starts.map(|start| cursor.mask(start)).collect()
    }

    #[test]
    fn masks_are_independent_of_insertion_order() {
        let short = masks(&[130..132, 0..4, 2..8, 63..65], &[0, 1, 2, 3]);
        assert_eq!(short, [0xff | 1 << 63, 1, 0b1100, 0]);
        let long = masks(&[100..300, 10..110], &[1, 3, 4]);
        assert_eq!(long, [u64::MAX, u64::MAX, (1 << 44) - 1]);
    }
}
