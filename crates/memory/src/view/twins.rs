//! Twins, and what they are for: the bytes that this station changed in a page, and the bytes of
//! others put into it.
//!
//! A twin is the page as it was when the program was let write to it. What differs from it is what
//! the program stored; what others send goes into page and twin alike, so that it never does.

use std::collections::HashMap;

use plurix_wire::PageNumber;
use plurix_wire::{
    CACHE_LINE_BYTES, CACHE_LINES_PER_PAGE, DiffsBuilder, PAGE_BYTES, PageBytes, PageDiff,
};

use super::{Access, View, page_offset};
use crate::simd_compare::CacheLine;

/// Twins that are kept for the next pages, at most: 16 MiB.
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

    fn recycle(&mut self, twin: Box<PageBytes>) {
        if self.spare.len() < SPARE_MAX {
            self.spare.push(twin);
        }
    }
}

impl View {
    /// Keeps `page` as it is now, to tell later what the program changed.
    ///
    /// # Panics
    /// If the program may write to the page, if it has a twin, or lies beyond the view.
    pub fn create_twin(&mut self, page: PageNumber) {
        self.assert_not_writable(page);
        assert!(!self.has_twin(page), "page {page} has a twin already");
        let spare = self.twins.spare.pop();
        let mut twin = spare.unwrap_or_else(|| Box::new([0; PAGE_BYTES]));
        self.read_page(page, &mut twin);
        self.twins.by_page.insert(page, twin);
    }

    /// Forgets the twin of `page`, if there is one.
    pub fn drop_twin(&mut self, page: PageNumber) {
        if let Some(twin) = self.twins.by_page.remove(&page) {
            self.twins.recycle(twin);
        }
    }

    /// Forgets all twins.
    pub fn drop_twins(&mut self) {
        self.twins.by_page.clear();
    }

    /// Whether `page` has a twin.
    #[must_use]
    pub fn has_twin(&self, page: PageNumber) -> bool {
        self.twins.contains(page)
    }

    /// Adds to `into` the bytes of `page` that differ from its twin; nothing if there are none.
    ///
    /// # Panics
    /// If the program may write to the page, if it has no twin, or if `into` holds a later page.
    pub fn diff(&mut self, page: PageNumber, into: &mut DiffsBuilder) {
        self.assert_not_writable(page);
        let mut current = [0; PAGE_BYTES];
        self.read_page(page, &mut current);
        let twin = self.twins.by_page.get(&page);
        let twin = twin.unwrap_or_else(|| panic!("page {page} has no twin to compare it with"));
        let lines = twin.as_chunks::<CACHE_LINE_BYTES>().0.iter();
        for (line, (old, new)) in lines.zip(current.as_chunks().0).enumerate() {
            into.push_cache_line(page, line, self.comparer.changed(old, new), new);
        }
    }

    /// Stores exactly the bytes that another station changed, also into the twin, while the program
    /// may be at work on the others.
    ///
    /// # Panics
    /// If the page lies beyond the view.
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

    /// Stores bytes from place `at` of a page on, in place of the program: so not into the twin. The page may be closed, or the
    /// program at work on its other bytes.
    ///
    /// # Panics
    /// If the bytes leave the page, or that lies beyond the view.
    pub fn store(&mut self, page: PageNumber, at: usize, mut bytes: &[u8]) {
        assert!(at + bytes.len() <= PAGE_BYTES, "bytes leave page {page}");
        self.inner.assert_not_borrowed(page, true);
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
            "the program may be writing to page {page}: protect it first"
        );
    }
}
