//! Finds the bytes that a traced worker has changed, by comparing memory with before-images.

use std::collections::BTreeMap;

use plurix_memory::ViewHandle;
use plurix_wire::{CACHE_LINE_BYTES, CACHE_LINES_PER_PAGE, PAGE_BYTES};

use super::trace::Event;

/// Size of the header of a run of bytes in a commit.
const RUN_HEADER_BYTES: usize = 4;
/// A commit merges runs that are separated by at most this many unchanged bytes.
const GAP_BYTES_MAX: usize = 8;

/// One bit for each byte of a page, with one word per cache line.
type PageMask = [u64; CACHE_LINES_PER_PAGE];

/// The before-images of the ranges that a worker has written since it last synchronized.
#[derive(Default)]
pub(crate) struct Changes {
    /// The offset and length of each range. The before-images are concatenated in `bytes`.
    ranges: Vec<(u64, usize)>,
    bytes: Vec<u8>,
}

impl Changes {
    /// Saves the `length` bytes at `offset`, unless another worker is writing them.
    pub(crate) fn before_write(&mut self, view: &ViewHandle, offset: u64, length: usize) {
        if let Ok(old) = view.slice::<u8>(offset, length) {
            self.ranges.push((offset, length));
            self.bytes.extend_from_slice(&old);
        }
    }

    /// Returns an [`Event::Changed`] for each changed page, and discards the before-images.
    pub(crate) fn take(&mut self, view: &ViewHandle) -> Vec<Event> {
        let (mut pages, mut rest) = (BTreeMap::new(), &self.bytes[..]);
        for (offset, length) in self.ranges.drain(..) {
            let old;
            (old, rest) = rest.split_at(length);
            if let Ok(new) = view.slice::<u8>(offset, length) {
                compare(offset as usize, old, &new, &mut pages);
            }
        }
        self.bytes.clear();
        pages.iter().map(|(page, it)| event(*page, it)).collect()
    }
}

/// Marks the bytes in which `old` and `new`, which start at `offset`, differ.
fn compare(offset: usize, old: &[u8], new: &[u8], pages: &mut BTreeMap<u32, PageMask>) {
    let mut done = 0;
    while done < old.len() {
        let at = offset + done;
        let end = (done + CACHE_LINE_BYTES - at % CACHE_LINE_BYTES).min(old.len());
        if old[done..end] != new[done..end] {
            let pairs = old[done..end].iter().zip(&new[done..end]).rev();
            let bits = pairs.fold(0, |bits, (old, new)| bits << 1 | u64::from(old != new));
            let mask = pages.entry((at / PAGE_BYTES) as u32).or_insert([0; _]);
            mask[at % PAGE_BYTES / CACHE_LINE_BYTES] |= bits << (at % CACHE_LINE_BYTES);
        }
        done = end;
    }
}

fn event(page: u32, mask: &PageMask) -> Event {
    let (mut cache_lines, mut bytes, mut run_end) = (0, 0, None);
    for (line, mut bits) in mask.iter().copied().enumerate() {
        cache_lines |= u64::from(bits != 0) << line;
        while bits != 0 {
            let first = bits.trailing_zeros();
            let length = (bits >> first).trailing_ones();
            bits &= u64::MAX.unbounded_shl(first + length);
            let start = line * CACHE_LINE_BYTES + first as usize;
            let gap = run_end.map(|end| start - end);
            let gap = gap.filter(|gap| *gap <= GAP_BYTES_MAX);
            bytes += gap.unwrap_or(RUN_HEADER_BYTES) + length as usize;
            run_end = Some(start + length as usize);
        }
    }
    Event::Changed {
        page,
        cache_lines,
        bytes: bytes as u16,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_summarized_per_page() {
        let (old, mut new) = ([0; 200], [0; 200]);
        // The first two bytes form one run across a cache line boundary.
        for index in [30, 33, 60, 100] {
            new[index] = 1;
        }
        let mut pages = BTreeMap::new();
        compare(PAGE_BYTES - 96, &old, &new, &mut pages);
        let events: Vec<_> = pages.iter().map(|(page, it)| event(*page, it)).collect();
        let changed = |page, cache_lines, bytes| Event::Changed {
            page,
            cache_lines,
            bytes,
        };
        assert_eq!(events, [changed(0, 3 << 62, 8 + 5), changed(1, 1, 5)]);
    }
}
