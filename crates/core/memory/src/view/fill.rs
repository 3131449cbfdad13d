//! Fills inaccessible pages. The kernel can fill and map a page in one call only if the page has no
//! physical memory yet, so [`FilledPages`] tracks which pages may have some.

#![allow(unsafe_code)]

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber};

use super::{Access, PageRange, View, byte_range, page_offset};
use crate::Error;
use crate::sys::{Backend, ZeroedSlice};

/// Bitmap of the pages that have been filled.
pub(super) struct FilledPages(ZeroedSlice<AtomicU64>);

impl FilledPages {
    pub(super) fn new(backend: Backend, pages: usize) -> io::Result<Self> {
        Ok(Self(ZeroedSlice::new(backend, pages.div_ceil(64))?))
    }

    pub(super) fn contains(&self, page: PageNumber) -> bool {
        let (word, bit) = self.find(page);
        word.load(Ordering::Relaxed) & bit != 0
    }

    pub(super) fn insert(&mut self, page: PageNumber) {
        let (word, bit) = self.find(page);
        word.fetch_or(bit, Ordering::Relaxed);
    }

    pub(super) fn remove(&mut self, range: PageRange) {
        let (mut page, end) = (u64::from(range.first.0), range.end());
        while page < end {
            let count = (64 - page % 64).min(end - page);
            let bits = (u64::MAX >> (64 - count)) << (page % 64);
            let word = &self.0[page as usize / 64];
            // A store would allocate the memory of an untouched part of the bitmap.
            if word.load(Ordering::Relaxed) & bits != 0 {
                word.fetch_and(!bits, Ordering::Relaxed);
            }
            page += count;
        }
    }

    /// Returns the filled pages in ascending order.
    pub(super) fn ranges(&self) -> Vec<PageRange> {
        let words = self.0.iter().map(|word| word.load(Ordering::Relaxed));
        let used = words.enumerate().filter(|(_, word)| *word != 0);
        PageRange::coalesce(used.flat_map(|(index, word)| {
            let bits = (0..64).filter(move |bit| word & (1 << bit) != 0);
            bits.map(move |bit| PageNumber(index as u32 * 64 + bit))
        }))
    }

    fn find(&self, page: PageNumber) -> (&AtomicU64, u64) {
        (&self.0[page.0 as usize / 64], 1 << (page.0 % 64))
    }
}

impl View {
    /// [Fills](Self::fill) inaccessible pages and [sets their access level](Self::set_access), in
    /// one system call where possible for pages that were never filled. `bytes` holds the contents
    /// of all pages, or is empty for zeroed pages.
    ///
    /// # Panics
    /// Under the same conditions as [`fill`](Self::fill), or if `bytes` is neither empty nor the
    /// size of the range.
    pub fn fill_and_map(
        &mut self,
        range: PageRange,
        bytes: &[u8],
        access: Access,
    ) -> Result<(), Error> {
        let total_bytes = byte_range(self.inner.page_indices(range)).len();
        assert!(
            bytes.is_empty() || bytes.len() == total_bytes,
            "data length does not match {range}"
        );
        range
            .pages()
            .for_each(|page| self.assert_can_be_filled(page));
        self.before_fill(range);
        let first_filled = range.pages().position(|page| self.filled.contains(page));
        let unfilled = first_filled.map_or(range.count, |count| count as u32);
        let mapped = self.map_unfilled(PageRange::new(range.first, unfilled), bytes, access);
        let (pages, _) = bytes.as_chunks();
        let bytes = pages.iter().map(Some).chain(std::iter::repeat(None));
        for (page, bytes) in range.pages().zip(bytes).skip(mapped as usize) {
            self.overwrite(page, bytes);
        }
        let first = PageNumber(range.first.0 + mapped);
        self.set_access(PageRange::new(first, range.count - mapped), access)
    }

    /// Tries to fill and map pages in one operation. Returns how many leading pages succeeded.
    fn map_unfilled(&mut self, range: PageRange, bytes: &[u8], access: Access) -> u32 {
        let inner = &*self.inner;
        let pages = inner.page_indices(range);
        let _guard = inner.lock();
        if pages.is_empty() || inner.is_abandoned() {
            return 0;
        }
        let bytes = &bytes[..bytes.len().min(byte_range(pages.clone()).len())];
        let access_control = inner.memory.access_control();
        let (done, calls) = access_control.fill_and_map(byte_range(pages.clone()), bytes, access);
        self.system_calls += calls;
        let count = done / PAGE_BYTES;
        for page in range.pages().take(count) {
            self.filled.insert(page);
            inner.table[page.0 as usize].store(access as u8, Ordering::Release);
        }
        count as u32
    }

    fn assert_can_be_filled(&self, page: PageNumber) {
        let inner = &*self.inner;
        assert!(
            inner.is_abandoned() || inner.access(page) == Access::None,
            "cannot fill page {page}: it is accessible to the application"
        );
        assert!(
            !self.twins.contains(page),
            "cannot fill page {page}: it has a twin, which would become stale"
        );
        inner.assert_not_borrowed(page, true);
    }

    /// Overwrites an inaccessible page with `bytes`, or with zeros if `bytes` is `None`.
    ///
    /// # Panics
    /// If the page is accessible, has a twin, or is out of bounds.
    pub fn fill(&mut self, page: PageNumber, bytes: Option<&PageBytes>) {
        self.assert_can_be_filled(page);
        self.before_fill(page.into());
        self.overwrite(page, bytes);
    }

    /// Fills a page that [can be filled](Self::assert_can_be_filled) through the alias.
    fn overwrite(&mut self, page: PageNumber, bytes: Option<&PageBytes>) {
        self.filled.insert(page);
        let words = self.inner.memory.page(page_offset(page));
        // Unlike a store, a load that faults also maps the page's neighbors.
        std::hint::black_box(words[0].load(Ordering::Relaxed));
        let target = words.as_ptr().cast_mut().cast::<PageBytes>();
        let bytes = bytes.unwrap_or(&[0; PAGE_BYTES]);
        // SAFETY: the application cannot access the page, and the protocol only accesses it through
        // this `View`, which is borrowed exclusively. `bytes` cannot overlap the page, because all
        // references into the alias are to atomic words.
        unsafe { target.copy_from_nonoverlapping(bytes, 1) };
    }
}
