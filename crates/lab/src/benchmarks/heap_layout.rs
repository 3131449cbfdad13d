//! Where in the heap the benchmarks work: words at fixed places, which every process of a
//! measurement knows without asking, in a part of the heap that nobody allocates from.

use plurix::{Ptr, Station};
use plurix_wire::{CACHE_LINE_BYTES, PAGE_BYTES, PageNumber};

/// Far behind what a new heap uses, and far before its end.
const BASE: u64 = 1 << 34;
/// Pages that are written, or read, by one access where there are many.
pub(crate) const CHUNK_PAGES: u64 = 256;

/// The first word of line `line` of page `page`, counted from the benchmarks' first one.
pub(crate) fn word_at(page: u64, line: u64) -> Ptr<u64> {
    Ptr::at(BASE + page * PAGE_BYTES as u64 + line * CACHE_LINE_BYTES as u64)
}

/// Word `index` of words that lie one behind the other.
pub(crate) fn dense_word(index: u64) -> Ptr<u64> {
    Ptr::at(BASE + index * 8)
}

/// The heap's number of the page that holds `ptr`.
pub(crate) fn page_of(ptr: Ptr<u64>) -> PageNumber {
    PageNumber::containing(ptr.offset())
}

/// `pages` pages from `first` on, as words.
pub(crate) fn page_slice(first: u64, pages: u64) -> Ptr<[u64]> {
    Ptr::slice_at(word_at(first, 0).offset(), pages * PAGE_BYTES as u64 / 8)
}

/// Writes all words of the first `pages` pages, each as `next_word` draws it.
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

/// Reads `count` dense words from `first` on, so that their pages are here.
pub(crate) fn read_all(station: &mut Station, first: u64, count: u64) -> plurix::Result<()> {
    station.transaction(|tx| {
        let words = Ptr::<[u64]>::slice_at(dense_word(first).offset(), count);
        tx.get(words).map(drop)
    })
}
