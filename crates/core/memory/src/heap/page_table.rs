//! Software page table. For each page, it records whether the page is present, and which cache
//! lines the current transaction has read and saved in the undo log.
//!
//! The two masks of a page take 16 bytes in one cache line, and the fast path needs nothing else.
//! The masks of an absent page are zero, so the separate presence bit is only checked on first
//! access. A list of touched pages makes the cost of ending a transaction proportional to the pages
//! that it touched. Those pages are then marked as referenced for [`eviction`](super::eviction).

use std::cell::{Cell, RefCell};
use std::io;

use plurix_wire::{PageNumber, set_bits};
use zerocopy::FromZeros;

use crate::AccessError;
use crate::sys::{Backend, ZeroedSlice};

pub(super) const WORD_BITS: usize = u64::BITS as usize;

/// The current transaction's accesses to one page, with bit `i` for cache line `i`.
#[derive(FromZeros)]
pub(super) struct Entry {
    /// Cache lines that were read or opened.
    pub(super) read: Cell<u64>,
    /// Cache lines that were opened or overwritten. Their old contents are in the undo log.
    pub(super) saved: Cell<u64>,
}

impl Entry {
    fn is_touched(&self) -> bool {
        self.read.get() | self.saved.get() != 0
    }
}

/// Per-page access masks, presence bits and reference bits of a heap.
pub(super) struct PageTable {
    entries: ZeroedSlice<Entry>,
    pub(super) present: ZeroedSlice<Cell<u64>>,
    present_count: Cell<usize>,
    /// The present pages that are known to be all zeros, apart from the current transaction's
    /// writes.
    zero: ZeroedSlice<Cell<u64>>,
    /// Reference bits for clock page replacement: the pages that were installed or accessed since
    /// the clock hand passed them. The bit of an absent page is meaningless.
    pub(super) referenced: ZeroedSlice<Cell<u64>>,
    /// High-water mark of the `present` bitmap. Words from this index on have always been zero.
    pub(super) word_count: Cell<usize>,
    /// Position of the page replacement algorithm's clock hand, as a bitmap word index.
    pub(super) hand: usize,
    /// The pages with a nonzero entry, without duplicates.
    touched: RefCell<Vec<PageNumber>>,
}

impl PageTable {
    /// Creates a table of `pages` absent pages.
    pub(super) fn new(backend: Backend, pages: usize) -> io::Result<Self> {
        Ok(Self {
            entries: ZeroedSlice::new(backend, pages)?,
            present: ZeroedSlice::new(backend, pages.div_ceil(WORD_BITS))?,
            present_count: Cell::new(0),
            zero: ZeroedSlice::new(backend, pages.div_ceil(WORD_BITS))?,
            referenced: ZeroedSlice::new(backend, pages.div_ceil(WORD_BITS))?,
            word_count: Cell::new(0),
            hand: 0,
            touched: RefCell::default(),
        })
    }

    /// Returns the mask of the cache lines in `page` that were read or opened.
    #[inline]
    pub(super) fn read(&self, page: usize) -> u64 {
        self.entries[page].read.get()
    }

    /// Returns the mask of the cache lines in `page` that were opened or overwritten.
    #[inline]
    pub(super) fn saved(&self, page: usize) -> u64 {
        self.entries[page].saved.get()
    }

    pub(super) fn is_present(&self, page: PageNumber) -> bool {
        let (word, bit) = position(page);
        let word = self.present.get(word);
        word.is_some_and(|word| word.get() & bit != 0)
    }

    pub(super) fn is_zero(&self, page: PageNumber) -> bool {
        let (word, bit) = position(page);
        self.zero[word].get() & bit != 0
    }

    pub(super) fn set_zero(&self, page: PageNumber, is_zero: bool) {
        let (word, bit) = position(page);
        let others = self.zero[word].get() & !bit;
        self.zero[word].set(if is_zero { others | bit } else { others });
    }

    /// Marks `page` as present and referenced.
    ///
    /// # Panics
    /// If the page is out of bounds or already present.
    pub(super) fn set_present(&self, page: PageNumber) {
        let in_bounds = (page.0 as usize) < self.entries.len();
        assert!(in_bounds, "page {page} is out of bounds");
        assert!(!self.is_present(page), "page {page} is already present");
        let (word, bit) = position(page);
        self.present[word].set(self.present[word].get() | bit);
        self.referenced[word].set(self.referenced[word].get() | bit);
        self.word_count.set(self.word_count.get().max(word + 1));
        self.present_count.set(self.present_count.get() + 1);
    }

    /// Marks `page` as absent.
    ///
    /// # Panics
    /// If the page is absent.
    pub(super) fn set_absent(&self, page: PageNumber) {
        assert!(self.is_present(page), "page {page} is not present");
        let (word, bit) = position(page);
        self.present[word].set(self.present[word].get() & !bit);
        self.present_count.set(self.present_count.get() - 1);
    }

    pub(super) fn present_count(&self) -> usize {
        self.present_count.get()
    }

    pub(super) fn present_pages(&self) -> impl Iterator<Item = PageNumber> {
        self.present.iter().enumerate().flat_map(|(word, bits)| {
            set_bits(bits.get()).map(move |bit| PageNumber((word * WORD_BITS + bit) as u32))
        })
    }

    /// Returns [`AccessError::Missing`] if `page` is absent.
    pub(super) fn require_present(&self, page: usize) -> Result<(), AccessError> {
        let number = PageNumber(page as u32);
        if self.entries[page].is_touched() || self.is_present(number) {
            Ok(())
        } else {
            Err(AccessError::Missing { page: number })
        }
    }

    /// Adds a present page to the touched list. The caller must then set a bit in the returned
    /// entry.
    pub(super) fn touch(&self, page: usize) -> &Entry {
        let entry = &self.entries[page];
        if !entry.is_touched() {
            self.touched.borrow_mut().push(PageNumber(page as u32));
        }
        entry
    }

    pub(super) fn is_idle(&self) -> bool {
        self.touched.borrow().is_empty()
    }

    /// Calls `visit` with each touched page and its read mask, in ascending page order.
    pub(super) fn for_each_touched(&self, mut visit: impl FnMut(PageNumber, u64)) {
        let mut touched = self.touched.borrow_mut();
        touched.sort_unstable();
        for &page in &*touched {
            visit(page, self.read(page.0 as usize));
        }
    }

    /// Clears all read masks and returns the nonzero ones with their pages.
    pub(super) fn take_reads(&mut self) -> Vec<(PageNumber, u64)> {
        let touched = self.touched.get_mut().iter();
        let reads = touched.map(|page| (*page, self.entries[page.0 as usize].read.take()));
        reads.filter(|(_, lines)| *lines != 0).collect()
    }

    /// Clears the masks of all touched pages and marks those pages as referenced.
    pub(super) fn clear_touched(&mut self) {
        for page in self.touched.get_mut().drain(..) {
            let entry = &self.entries[page.0 as usize];
            entry.read.set(0);
            entry.saved.set(0);
            let (word, bit) = position(page);
            self.referenced[word].set(self.referenced[word].get() | bit);
        }
    }
}

/// Returns the word index and bit mask of `page` in a page bitmap.
fn position(page: PageNumber) -> (usize, u64) {
    let page = page.0 as usize;
    (page / WORD_BITS, 1 << (page % WORD_BITS))
}
