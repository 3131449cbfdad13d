//! The old bytes of each line that the running transaction opened or overwrote.
//!
//! Lines that are saved together, because a slice covers them, are one run: they are copied, compared and put back
//! by one operation on memory.

use std::ops::Range;

use plurix_wire::{CACHE_LINE_BYTES, CACHE_LINES_PER_PAGE, CacheLineNumber};

use crate::simd_compare::CacheLine;

/// Consecutive lines, as they were before the transaction.
#[derive(Debug, Clone, Copy)]
struct Extent {
    first: CacheLineNumber,
    lines: u32,
    /// Where their bytes begin among those of all runs, in lines.
    start_index: u32,
}

/// The saved lines, each once; the room for them is kept from one transaction to the next.
#[derive(Default)]
pub(super) struct UndoLog {
    extents: Vec<Extent>,
    bytes: Vec<CacheLine>,
}

/// A run with its bytes.
#[derive(Clone, Copy)]
pub(super) struct SavedExtent<'u> {
    first: CacheLineNumber,
    pub(super) lines: &'u [CacheLine],
}

impl<'u> SavedExtent<'u> {
    /// The run, page by page.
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

    /// Where in the heap it lies, in bytes.
    pub(super) fn range(self) -> Range<usize> {
        let start = self.first.0 as usize * CACHE_LINE_BYTES;
        start..start + self.lines.len() * CACHE_LINE_BYTES
    }

    /// Each of its lines.
    pub(super) fn iter_lines(self) -> impl Iterator<Item = (CacheLineNumber, &'u CacheLine)> {
        (self.first.0..).map(CacheLineNumber).zip(self.lines)
    }
}

impl UndoLog {
    /// Saves consecutive lines.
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

    /// All runs, in any order.
    pub(super) fn extents(&self) -> impl Iterator<Item = SavedExtent<'_>> {
        self.extents.iter().map(|extent| SavedExtent {
            first: extent.first,
            lines: &self.bytes[extent.start_index as usize..][..extent.lines as usize],
        })
    }

    /// All runs, ascending.
    pub(super) fn sorted(&mut self) -> impl Iterator<Item = SavedExtent<'_>> {
        self.extents.sort_unstable_by_key(|extent| extent.first);
        self.extents()
    }

    pub(super) fn clear(&mut self) {
        self.extents.clear();
        self.bytes.clear();
    }
}
