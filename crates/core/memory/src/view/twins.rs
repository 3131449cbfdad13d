//! Twins and diffs for the multiple-writer protocol.
//!
//! A twin is a copy of a page, taken before the application is given write access. Comparing the
//! page with its twin yields the local writes. Remote diffs are applied to both the page and the
//! twin, so they never appear in a local diff.

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use plurix_wire::{
    CACHE_LINE_BYTES, CACHE_LINES_PER_PAGE, DiffsBuilder, PAGE_BYTES, PageBytes, PageDiff,
    PageNumber,
};

use super::{Access, View, page_offset};
use crate::simd_compare::CacheLine;

/// Maximum number of freed twin buffers that are kept for reuse (16 MiB).
const SPARE_MAX: usize = 4096;

/// The twins of a view's pages.
#[derive(Default)]
pub(super) struct Twins {
    by_page: HashMap<PageNumber, Box<PageBytes>>,
    spare: Vec<Box<PageBytes>>,
}

impl Twins {
    pub(super) fn contains(&self, page: PageNumber) -> bool {
        self.by_page.contains_key(&page)
    }

    pub(super) fn len(&self) -> usize {
        self.by_page.len()
    }
}

impl View {
    /// Saves the current contents of `page` as its twin.
    ///
    /// # Panics
    /// If the page is writable, already has a twin, or is out of bounds.
    pub fn create_twin(&mut self, page: PageNumber) {
        self.assert_not_writable(page);
        assert!(!self.has_twin(page), "page {page} already has a twin");
        let spare = self.twins.spare.pop();
        let mut twin = spare.unwrap_or_else(|| Box::new([0; PAGE_BYTES]));
        self.read_page(page, &mut twin);
        self.twins.by_page.insert(page, twin);
    }

    /// Discards the twin of `page`, if it has one.
    pub fn drop_twin(&mut self, page: PageNumber) {
        if let Some(twin) = self.twins.by_page.remove(&page)
            && self.twins.spare.len() < SPARE_MAX
        {
            self.twins.spare.push(twin);
        }
    }

    /// Discards all twins.
    pub fn drop_twins(&mut self) {
        self.twins.by_page.clear();
    }

    /// Returns whether `page` has a twin.
    #[must_use]
    pub fn has_twin(&self, page: PageNumber) -> bool {
        self.twins.contains(page)
    }

    /// Appends the bytes of `page` that differ from its twin to `into`.
    ///
    /// # Panics
    /// If the page is writable or has no twin, or if `into` already contains a later page.
    pub fn diff(&mut self, page: PageNumber, into: &mut DiffsBuilder) {
        self.assert_not_writable(page);
        let mut current = [0; PAGE_BYTES];
        self.read_page(page, &mut current);
        let twin = self.twins.by_page.get(&page);
        let twin = twin.unwrap_or_else(|| panic!("page {page} has no twin to diff against"));
        let lines = twin.as_chunks::<CACHE_LINE_BYTES>().0.iter();
        for (line, (old, new)) in lines.zip(current.as_chunks().0).enumerate() {
            into.push_cache_line(page, line, self.comparer.changed(old, new), new);
        }
    }

    /// Applies a remote diff to the page and its twin. Only the changed bytes are written, so the
    /// application may concurrently access the rest of the page.
    ///
    /// # Panics
    /// If the page is out of bounds.
    pub fn apply(&mut self, diff: &PageDiff<'_>) {
        let page = diff.page();
        self.inner.assert_not_borrowed(page, true);
        let mut twin = self.twins.by_page.get_mut(&page);
        for line in diff.cache_line_diffs() {
            debug_assert!(line.index < CACHE_LINES_PER_PAGE);
            let at = page_offset(page) + line.index * CACHE_LINE_BYTES;
            let words = self.inner.memory.cache_line(at);
            self.patcher.store(words, line.changed, line.bytes);
            if let Some(twin) = &mut twin {
                let lines: &mut [CacheLine] = twin.as_chunks_mut().0;
                line.apply(&mut lines[line.index]);
            }
        }
    }

    /// Writes `bytes` at offset `at` of `page` on behalf of the application, so the twin is not
    /// updated. The page may be inaccessible, and the application may concurrently access its other
    /// bytes.
    ///
    /// # Panics
    /// If the page is out of bounds or the write crosses the end of the page.
    pub fn store(&mut self, page: PageNumber, at: usize, mut bytes: &[u8]) {
        assert!(at + bytes.len() <= PAGE_BYTES, "write overruns page {page}");
        self.inner.assert_not_borrowed(page, true);
        if let Ok(whole) = <&PageBytes>::try_from(bytes) {
            let words = self.inner.memory.page(page_offset(page));
            for (word, bytes) in words.iter().zip(whole.as_chunks().0) {
                word.store(u64::from_ne_bytes(*bytes), Ordering::Relaxed);
            }
            return;
        }
        let mut at = page_offset(page) + at;
        while !bytes.is_empty() {
            let first = at % CACHE_LINE_BYTES;
            let count = bytes.len().min(CACHE_LINE_BYTES - first);
            let mut new = [0; CACHE_LINE_BYTES];
            new[first..first + count].copy_from_slice(&bytes[..count]);
            let changed = u64::MAX >> (CACHE_LINE_BYTES - count) << first;
            let words = self.inner.memory.cache_line(at - first);
            self.patcher.store(words, changed, &new);
            (at, bytes) = (at + count, &bytes[count..]);
        }
    }

    fn assert_not_writable(&self, page: PageNumber) {
        assert!(
            self.access(page) != Access::Write,
            "page {page} is writable by the application: protect it first"
        );
    }
}
