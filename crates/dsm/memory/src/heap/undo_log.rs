//! Undo log: before-images of the cache lines that the current transaction opened or overwrote.
//!
//! Consecutive cache lines that are saved together form one extent, which is copied, compared and
//! restored with a single memory operation.

use std::ops::Range;

use plurix_wire::{CACHE_LINE_BYTES, CACHE_LINES_PER_PAGE, CacheLineNumber};

use crate::simd_compare::CacheLine;

/// The location of consecutive saved cache lines.
#[derive(Debug, Clone, Copy)]
struct Extent {
    first: CacheLineNumber,
    lines: u32,
    /// Index of the extent's first cache line in `UndoLog::bytes`.
    start_index: u32,
}

/// Before-images of cache lines, each saved once. The buffers are reused across transactions.
#[derive(Default)]
pub(super) struct UndoLog {
    extents: Vec<Extent>,
    bytes: Vec<CacheLine>,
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
            start_index: self.bytes.len() as u32,
        });
        self.bytes.extend_from_slice(lines);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.extents.is_empty()
    }

    /// Iterates over all extents in unspecified order.
    pub(super) fn extents(&self) -> impl Iterator<Item = SavedExtent<'_>> {
        self.extents.iter().map(|extent| SavedExtent {
            first: extent.first,
            lines: &self.bytes[extent.start_index as usize..][..extent.lines as usize],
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
