//! Undo log: before-images of the cache lines that the current transaction opened or overwrote.
//!
//! Consecutive cache lines that are saved together form one extent, which is copied, compared and
//! restored with a single memory operation.
//!
//! A station that retains its commits already has a copy of the pages that it has recently written.
//! The log uses these *images* instead of copying the pages again. Nor does it copy a page that is
//! known to be all zeros.
//!
//! **Invariant**: between transactions, each image equals its page.

use std::ops::Range;

use plurix_protocol::station::WholePages;
use plurix_wire::{CACHE_LINE_BYTES, CACHE_LINES_PER_PAGE, CacheLineNumber, PAGE_BYTES, PageBytes};

use crate::simd_compare::CacheLine;

static ZEROS: PageBytes = [0; PAGE_BYTES];

/// The location of consecutive saved cache lines.
#[derive(Debug, Clone, Copy)]
struct Extent {
    first: CacheLineNumber,
    lines: u32,
    /// Index of the extent's first cache line in `UndoLog::bytes`, or `None` if the extent lies
    /// within a page that has an image or is all zeros.
    start_index: Option<u32>,
}

/// Before-images of cache lines, each saved once. The buffers are reused across transactions.
#[derive(Default)]
pub(super) struct UndoLog {
    extents: Vec<Extent>,
    bytes: Vec<CacheLine>,
    pub(super) images: WholePages,
}

/// Consecutive cache lines with their contents before the transaction.
#[derive(Clone, Copy)]
pub(super) struct SavedExtent<'u> {
    first: CacheLineNumber,
    pub(super) lines: &'u [CacheLine],
}

impl<'u> SavedExtent<'u> {
    /// Splits the extent at page boundaries.
    pub(super) fn split_by_page(self) -> impl Iterator<Item = Self> {
        let (mut first, mut rest) = (self.first, self.lines);
        std::iter::from_fn(move || {
            let lines_left_in_page = CACHE_LINES_PER_PAGE - first.0 as usize % CACHE_LINES_PER_PAGE;
            let (lines, tail) = rest.split_at(lines_left_in_page.min(rest.len()));
            let chunk = Self { first, lines };
            (first, rest) = (CacheLineNumber(first.0 + lines.len() as u64), tail);
            (!lines.is_empty()).then_some(chunk)
        })
    }

    /// Returns the extent's byte range in the heap.
    pub(super) fn range(self) -> Range<usize> {
        let start = self.first.0 as usize * CACHE_LINE_BYTES;
        start..start + self.lines.len() * CACHE_LINE_BYTES
    }

    /// Iterates over the cache line numbers and their saved contents.
    pub(super) fn iter_lines(self) -> impl Iterator<Item = (CacheLineNumber, &'u CacheLine)> {
        (self.first.0..).map(CacheLineNumber).zip(self.lines)
    }
}

impl UndoLog {
    /// Appends the before-images of consecutive cache lines, starting at `first`.
    pub(super) fn save(&mut self, first: CacheLineNumber, lines: &[CacheLine]) {
        self.extents.push(Extent {
            first,
            lines: lines.len() as u32,
            start_index: Some(self.bytes.len() as u32),
        });
        self.bytes.extend_from_slice(lines);
    }

    /// Like [`save`](Self::save), for cache lines within a page that has an image or is all zeros.
    pub(super) fn save_in_image(&mut self, lines: Range<usize>) {
        self.extents.push(Extent {
            first: CacheLineNumber(lines.start as u64),
            lines: lines.len() as u32,
            start_index: None,
        });
    }

    /// Returns the number of saved cache lines.
    pub(super) fn lines(&self) -> usize {
        self.extents.iter().map(|it| it.lines as usize).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.extents.is_empty()
    }

    /// Iterates over all extents in unspecified order.
    pub(super) fn extents(&self) -> impl Iterator<Item = SavedExtent<'_>> {
        self.extents.iter().map(|extent| {
            let first = extent.first;
            let saved = match extent.start_index {
                Some(index) => &self.bytes[index as usize..],
                None => {
                    let image = first.page().and_then(|page| self.images.get(page));
                    let image = image.unwrap_or(&ZEROS);
                    &image.as_chunks().0[first.0 as usize % CACHE_LINES_PER_PAGE..]
                }
            };
            let lines = &saved[..extent.lines as usize];
            SavedExtent { first, lines }
        })
    }

    /// Iterates over all extents in ascending address order.
    pub(super) fn sorted(&mut self) -> impl Iterator<Item = SavedExtent<'_>> {
        self.extents.sort_unstable_by_key(|extent| extent.first);
        self.extents()
    }

    pub(super) fn clear(&mut self) {
        self.extents.clear();
        self.bytes.clear();
    }
}
