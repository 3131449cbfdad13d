//! Tracks which bytes of a page a worker has changed.

use std::ops::Range;

use plurix_wire::{CACHE_LINE_BYTES, CACHE_LINES_PER_PAGE};

/// Size of the header of a run of bytes in a commit.
const RUN_HEADER_BYTES: usize = 4;

/// Returns byte ranges that stand for an [`Event::Changed`](plurix::team::Event::Changed): one in
/// each of its `cache_lines`, and together as large in a commit as its `bytes`.
pub(super) fn changed_ranges(cache_lines: u64, bytes: u16) -> impl Iterator<Item = Range<usize>> {
    let (count, bytes) = (cache_lines.count_ones() as usize, usize::from(bytes));
    let lines = (0..CACHE_LINES_PER_PAGE).filter(move |line| cache_lines >> line & 1 == 1);
    lines.enumerate().map(move |(index, line)| {
        let share = (bytes + index) / count;
        let length = share.saturating_sub(RUN_HEADER_BYTES);
        let start = line * CACHE_LINE_BYTES;
        start..start + length.clamp(1, CACHE_LINE_BYTES)
    })
}

/// A bitmap of the changed bytes of one page, with one word per cache line.
#[derive(Debug, Clone)]
pub(super) struct DirtyBytes([u64; CACHE_LINES_PER_PAGE]);

impl Default for DirtyBytes {
    fn default() -> Self {
        Self([0; _])
    }
}

impl DirtyBytes {
    pub(super) fn add(&mut self, mut bytes: Range<usize>) {
        while !bytes.is_empty() {
            let first = bytes.start % CACHE_LINE_BYTES;
            let count = bytes.len().min(CACHE_LINE_BYTES - first);
            self.0[bytes.start / CACHE_LINE_BYTES] |=
                u64::MAX >> (CACHE_LINE_BYTES - count) << first;
            bytes.start += count;
        }
    }

    pub(super) fn has_cache_line(&self, line: usize) -> bool {
        self.0[line] != 0
    }

    /// Returns one mask per cache line, in which bit `i` stands for byte `i`.
    pub(super) fn cache_line_masks(&self) -> impl Iterator<Item = u64> {
        self.0.iter().copied()
    }

    /// Returns the written byte ranges in ascending order, split at cache line boundaries.
    pub(super) fn ranges(&self) -> impl Iterator<Item = Range<usize>> {
        let starts = (0..).step_by(CACHE_LINE_BYTES);
        starts.zip(self.0).flat_map(|(start, mut rest)| {
            std::iter::from_fn(move || {
                let first = (rest != 0).then(|| rest.trailing_zeros())?;
                let end = first + (rest >> first).trailing_ones();
                rest &= u64::MAX.unbounded_shl(end);
                Some(start + first as usize..start + end as usize)
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_exactly_the_added_bytes() {
        let mut dirty = DirtyBytes::default();
        [60..130, 3..5, 5..6, 4095..4096]
            .into_iter()
            .for_each(|it| dirty.add(it));
        let ranges: Vec<_> = dirty.ranges().collect();
        assert_eq!(ranges, [3..6, 60..64, 64..128, 128..130, 4095..4096]);
    }
}
