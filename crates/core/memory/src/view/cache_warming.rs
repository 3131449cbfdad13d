//! Loads a page into the CPU cache while its new contents are in flight. Otherwise the cache
//! misses while filling the page would take longer than the copy itself.

use std::hint::black_box;
use std::sync::atomic::Ordering;

use plurix_wire::{CACHE_LINE_BYTES, PageNumber};

use super::{Mechanism, View, page_offset};

impl View {
    /// Loads `page` into the CPU cache to speed up a later [`fill`](Self::fill). Call this while
    /// idly waiting for the page's contents. It does not modify the page.
    ///
    /// # Panics
    /// If the page is out of bounds.
    pub fn warm_cache(&self, page: PageNumber) {
        // An emulated view may have live references to this memory. An unfilled page must stay
        // unallocated, so that it can be filled and mapped in one call.
        if self.mechanism() == Mechanism::Emulated || !self.filled.contains(page) {
            return;
        }
        let words = self.inner.memory.page(page_offset(page));
        let lines = words.iter().step_by(CACHE_LINE_BYTES / size_of::<u64>());
        let loaded = lines.fold(0, |sum, word| sum ^ word.load(Ordering::Relaxed));
        black_box(loaded);
    }
}
