//! Page replacement with the clock algorithm (Corbató 1968), an approximation of LRU. Reference
//! bits are set from the list of touched pages when a transaction ends, so accesses pay nothing for
//! them.
//!
//! The clock hand sweeps the pages in ascending order, 64 at a time. Victims are therefore often
//! adjacent, and one system call can release their memory.

use plurix_wire::{PageNumber, set_bits};

use super::HeapMemory;
use super::page_table::WORD_BITS;

impl HeapMemory {
    /// Selects up to `max_pages` pages to evict: pages that were neither installed nor accessed
    /// since the clock hand last passed them. The result is ascending except where the hand wraps
    /// around. It has fewer pages only if fewer are present.
    ///
    /// # Panics
    /// If a transaction is in progress, because its reference bits are not yet set.
    pub fn eviction_candidates(&mut self, max_pages: usize) -> Vec<PageNumber> {
        self.assert_idle();
        let max_pages = max_pages.min(self.present_count());
        let mut pages = Vec::with_capacity(max_pages);
        let words = self.table.word_count.get();
        // Two sweeps suffice: the first may find every page referenced, but the second finds none.
        // The second sweep must not select a page again.
        let mut steps_left = 2 * words;
        while pages.len() < max_pages && steps_left > 0 {
            steps_left -= 1;
            let word = self.table.hand % words;
            let used = &self.table.referenced[word];
            let unused = self.table.present[word].get() & !used.get();
            let remaining = max_pages - pages.len();
            for bit in set_bits(unused).take(remaining) {
                pages.push(PageNumber((word * WORD_BITS + bit) as u32));
            }
            if unused.count_ones() as usize > remaining {
                break;
            }
            // Mark the pages selected in the first sweep, so that the second sweep skips them.
            used.set(if steps_left >= words { unused } else { 0 });
            self.table.hand = (word + 1) % words;
        }
        pages
    }
}
