//! How closed pages get their bytes, and give their memory back. The kernel can fill and open a page at
//! once only where it has no memory: [`FilledPages`] tells which pages may have some.

#![allow(unsafe_code)]

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber};

use super::{Access, PageRange, View, byte_range, page_offset};
use crate::Error;
use crate::sys::{Backend, ZeroedSlice};

/// Pages that were filled and not discarded since, a bit for each.
pub(super) struct FilledPages(ZeroedSlice<AtomicU64>);

impl FilledPages {
    pub(super) fn new(backend: Backend, pages: usize) -> io::Result<Self> {
        Ok(Self(ZeroedSlice::new(backend, pages.div_ceil(64))?))
    }

    pub(super) fn contains(&self, page: PageNumber) -> bool {
        let (word, bit) = self.find(page);
        word.load(Ordering::Relaxed) & bit != 0
    }

    fn insert(&mut self, page: PageNumber) {
        let (word, bit) = self.find(page);
        word.fetch_or(bit, Ordering::Relaxed);
    }

    fn remove(&mut self, page: PageNumber) {
        let (word, bit) = self.find(page);
        word.fetch_and(!bit, Ordering::Relaxed);
    }

    fn find(&self, page: PageNumber) -> (&AtomicU64, u64) {
        (&self.0[page.0 as usize / 64], 1 << (page.0 % 64))
    }
}

impl View {
    /// [Fills](Self::fill) pages that are closed, and [opens](Self::set_access) them: at once, where that can
    /// be done and they were not filled before. `bytes` are those of all pages; without any they are zero.
    ///
    /// # Panics
    /// As [`fill`](Self::fill); if there are bytes, and not of so many pages.
    pub fn fill_and_map(
        &mut self,
        range: PageRange,
        bytes: &[u8],
        access: Access,
    ) -> Result<(), Error> {
        let total_bytes = byte_range(self.inner.page_indices(range)).len();
        assert!(
            bytes.is_empty() || bytes.len() == total_bytes,
            "{range} have other bytes"
        );
        range
            .pages()
            .for_each(|page| self.assert_can_be_filled(page));
        let first_filled = range.pages().position(|page| self.filled.contains(page));
        let unfilled = first_filled.map_or(range.count, |count| count as u32);
        let mapped = self.map_unfilled(PageRange::new(range.first, unfilled), bytes, access);
        let (pages, _) = bytes.as_chunks();
        let bytes = pages.iter().map(Some).chain(std::iter::repeat(None));
        for (page, bytes) in range.pages().zip(bytes).skip(mapped as usize) {
            self.fill(page, bytes);
        }
        let first = PageNumber(range.first.0 + mapped);
        self.set_access(PageRange::new(first, range.count - mapped), access)
    }

    /// [Opens](Self::set_access) pages to which nobody has ever stored, so that they are zeros; where others
    /// [have the same memory](Self::adopt), they may be storing already.
    pub fn map_zeroed(&mut self, range: PageRange, access: Access) -> Result<(), Error> {
        self.map_unfilled(range, &[], access);
        self.set_access(range, access)
    }

    /// Returns how many pages, from the first one on, could be filled and opened at once.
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
            "page {page} is open: the program may be at work in it"
        );
        assert!(
            !self.twins.contains(page),
            "page {page} has a twin, which would not fit its new bytes"
        );
        inner.assert_not_borrowed(page, true);
    }

    /// Puts `bytes`, or zeros, into a page that is closed.
    ///
    /// # Panics
    /// If the page is open, has a twin, or lies beyond the view.
    pub fn fill(&mut self, page: PageNumber, bytes: Option<&PageBytes>) {
        self.assert_can_be_filled(page);
        let inner = &*self.inner;
        self.filled.insert(page);
        let target = inner.memory.page(page_offset(page)).as_ptr();
        let bytes = bytes.unwrap_or(&[0; PAGE_BYTES]);
        // SAFETY: the page is closed, so that the program does not touch it; the protocol reaches it
        // by `View` alone, which is borrowed exclusively; `bytes` is elsewhere, for no reference
        // into the alias is made but to atomic words.
        unsafe {
            target
                .cast_mut()
                .cast::<PageBytes>()
                .copy_from_nonoverlapping(bytes, 1);
        }
    }

    /// Gives the memory of pages back that are closed; they are zero afterwards.
    ///
    /// # Panics
    /// If one of them is open, has a twin, or lies beyond the view.
    pub fn discard(&mut self, range: PageRange) {
        for page in range.pages() {
            let is_unused = self.inner.access(page) == Access::None && !self.twins.contains(page);
            assert!(is_unused, "page {page} is in use");
            self.inner.assert_not_borrowed(page, true);
        }
        let bytes = byte_range(self.inner.page_indices(range));
        self.system_calls += 1;
        if !self.inner.memory.access_control().discard(bytes) {
            return range.pages().for_each(|page| self.fill(page, None));
        }
        range.pages().for_each(|page| self.filled.remove(page));
    }
}
