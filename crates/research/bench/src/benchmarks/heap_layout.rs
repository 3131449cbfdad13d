//! Fixed heap addresses for benchmark data. They are outside the range that the allocator uses, so
//! all processes know them without coordination.

use plurix::{Ptr, Station};
use plurix_wire::{CACHE_LINE_BYTES, PAGE_BYTES, PageNumber};

/// Heap offset of the benchmark data, far from both the allocated area and the end of the heap.
const BASE: u64 = 1 << 34;
/// Number of pages per access in bulk reads and writes.
pub(crate) const CHUNK_PAGES: u64 = 256;

/// Returns the first word of cache line `line` in `page`, counting pages from [`BASE`].
pub(crate) fn word_at(page: u64, line: u64) -> Ptr<u64> {
    Ptr::at(BASE + page * PAGE_BYTES as u64 + line * CACHE_LINE_BYTES as u64)
}

/// Returns element `index` of a contiguous array of words at [`BASE`].
pub(crate) fn dense_word(index: u64) -> Ptr<u64> {
    Ptr::at(BASE + index * 8)
}

/// Returns the absolute number of `page`, which counts from [`BASE`].
pub(crate) fn page_number(page: u64) -> PageNumber {
    PageNumber::containing(word_at(page, 0).offset())
}

/// Returns `pages` pages starting at `first` as a slice of words.
pub(crate) fn page_slice(first: u64, pages: u64) -> Ptr<[u64]> {
    Ptr::slice_at(word_at(first, 0).offset(), pages * PAGE_BYTES as u64 / 8)
}

/// Commits a transaction that increments `word`.
pub(crate) fn increment(station: &mut Station, word: Ptr<u64>) -> plurix::Result<()> {
    station.transaction(|tx| tx.get_mut(word).map(|word| *word += 1))
}

/// Fills the first `pages` pages with words from `next_word`.
pub(crate) fn fill(
    station: &mut Station,
    pages: u64,
    mut next_word: impl FnMut() -> u64,
) -> plurix::Result<()> {
    let mut words = vec![0; page_slice(0, CHUNK_PAGES).len()];
    for first in (0..pages).step_by(CHUNK_PAGES as usize) {
        let chunk = page_slice(first, CHUNK_PAGES.min(pages - first));
        let words = &mut words[..chunk.len()];
        words.fill_with(&mut next_word);
        station.transaction(|tx| tx.set_slice(chunk, words))?;
    }
    Ok(())
}

/// Reads `count` contiguous words starting at `first`, so that the station caches their pages.
pub(crate) fn read_all(station: &mut Station, first: u64, count: u64) -> plurix::Result<()> {
    station.transaction(|tx| {
        let words = Ptr::<[u64]>::slice_at(dense_word(first).offset(), count);
        tx.get(words).map(drop)
    })
}
