//! Speculative writes of in-flight commits. They are layered over the committed state until the
//! outcome of each commit is known.
//!
//! ```text
//!   memory    a B C d     what transactions see
//!   layers    . 1 2 .     bytes written by the in-flight commits 1 and 2
//!   base      a b c d     committed state; receives remote changes, visible where no layer is
//! ```

#![allow(unsafe_code)]

use std::ops::Range;

use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{
    CACHE_LINE_BYTES, CacheLineNumber, CommitSequence, Extent, PAGE_BYTES, PageNumber, Section,
    WriteSet,
};
use rustc_hash::FxHashMap;

use super::{HeapMemory, page_offset};
use crate::simd_compare::CacheLine;

/// The cache lines that contain writes of in-flight commits.
#[derive(Default)]
pub(super) struct PendingWrites(FxHashMap<CacheLineNumber, PendingLine>);

/// A cache line that contains writes of in-flight commits.
struct PendingLine {
    base: CacheLine,
    /// The oldest layer, stored inline because it is usually the only one. A layer is the byte mask
    /// of one extent, with bit `i` for byte `i`. Layers are ordered by commit sequence.
    first: Layer,
    more: Vec<Layer>,
}

type Layer = (CommitSequence, u64);

impl PendingLine {
    /// Returns the mask of the bytes that any in-flight commit has written.
    fn covered(&self) -> u64 {
        let more = self.more.iter().fold(0, |mask, (_, bytes)| mask | bytes);
        self.first.1 | more
    }

    /// Returns whether this cache line's oldest layer of speculative writes belongs to commit
    /// `sequence`. Evicting a page drops its layers, so an in-flight commit may have none.
    fn oldest_is(&self, sequence: CommitSequence) -> bool {
        self.first.0 == sequence
    }

    /// Removes the oldest layer. Returns `true` if it was the last one.
    fn pop(&mut self) -> bool {
        if self.more.is_empty() {
            return true;
        }
        self.first = self.more.remove(0);
        false
    }

    /// Returns the contents that transactions see: `in_memory` for bytes that an in-flight commit
    /// has written, and the committed state (`base`) for all other bytes.
    fn merged(&self, in_memory: &CacheLine) -> CacheLine {
        let covered = self.covered();
        std::array::from_fn(|byte| match covered >> byte & 1 {
            0 => self.base[byte],
            _ => in_memory[byte],
        })
    }
}

impl PendingWrites {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Drops the pending writes of a page that is being evicted.
    pub(super) fn remove_page(&mut self, page: PageNumber) {
        if !self.0.is_empty() {
            let lines = 0..(PAGE_BYTES / CACHE_LINE_BYTES) as u32;
            lines.for_each(|line| drop(self.0.remove(&CacheLineNumber::new(page, line))));
        }
    }
}

/// The part of a write set extent that lies within one cache line.
struct Fragment<'a> {
    line: CacheLineNumber,
    /// Byte range within the cache line.
    range: Range<usize>,
    bytes: &'a [u8],
}

impl Fragment<'_> {
    fn mask(&self) -> u64 {
        u64::MAX >> (CACHE_LINE_BYTES - self.range.len()) << self.range.start
    }

    /// Returns the heap offset of the fragment.
    fn start(&self) -> usize {
        line_offset(self.line) + self.range.start
    }
}

fn line_offset(line: CacheLineNumber) -> usize {
    line.0 as usize * CACHE_LINE_BYTES
}

/// Splits the extents of `section` at cache line boundaries.
fn fragments<'a>(section: &Section<'a>) -> impl Iterator<Item = Fragment<'a>> {
    let (page, extents) = (section.page(), section.extents());
    extents.flat_map(move |extent| split_extent(page, extent))
}

fn split_extent(page: PageNumber, extent: Extent<'_>) -> impl Iterator<Item = Fragment<'_>> {
    let (mut at, mut rest) = (usize::from(extent.offset), extent.bytes);
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let first = at % CACHE_LINE_BYTES;
        let (bytes, tail) = rest.split_at(rest.len().min(CACHE_LINE_BYTES - first));
        let line = CacheLineNumber::new(page, (at / CACHE_LINE_BYTES) as u32);
        (at, rest) = (at + bytes.len(), tail);
        Some(Fragment {
            line,
            range: first..first + bytes.len(),
            bytes,
        })
    })
}

impl HeapMemory {
    /// Ends the transaction and keeps `writes`, its complete write set, as the speculative writes
    /// of commit `sequence`. The sequence must be above all in-flight sequences. Later calls to
    /// [`apply`](Self::apply) do not overwrite these bytes.
    ///
    /// # Panics
    /// If `writes` includes a cache line that the transaction did not write.
    pub fn finish_pending(&mut self, sequence: CommitSequence, writes: &WriteSet) {
        let mut saved = self.undo.sorted().flat_map(|extent| extent.iter_lines());
        let mut current = None;
        for section in writes.sections() {
            for fragment in fragments(&section) {
                let layer = (sequence, fragment.mask());
                if let Some(entry) = self.pending.0.get_mut(&fragment.line) {
                    entry.more.push(layer);
                    continue;
                }
                let before = current
                    .filter(|(line, _)| *line == fragment.line)
                    .or_else(|| saved.find(|(line, _)| *line == fragment.line));
                current = before;
                let (_, bytes) = before.expect("a written cache line is in the undo log");
                let entry = PendingLine {
                    base: *bytes,
                    first: layer,
                    more: Vec::new(),
                };
                self.pending.0.insert(fragment.line, entry);
            }
        }
        drop(saved);
        self.finish();
    }

    /// Resolves one section of `sequence`, the oldest in-flight commit. Its bytes become part of
    /// the committed state if `apply_to_base` is set, and are discarded otherwise.
    ///
    /// # Panics
    /// If a transaction is in progress.
    pub fn settle(&mut self, sequence: CommitSequence, section: &Section<'_>, apply_to_base: bool) {
        self.assert_idle();
        for fragment in fragments(section) {
            let Some(entry) = self.pending.0.get_mut(&fragment.line) else {
                // The page was evicted while the commit was in flight. If it has been fetched
                // again, it may lack the commit's bytes, so write them directly.
                if apply_to_base && self.is_present(section.page()) {
                    self.forget_image(section.page());
                    // SAFETY: `&mut self` excludes every reference into the heap.
                    unsafe { self.memory.store(fragment.start(), fragment.bytes) };
                }
                continue;
            };
            if apply_to_base {
                entry.base[fragment.range.clone()].copy_from_slice(fragment.bytes);
            }
            let had_layer = entry.oldest_is(sequence);
            let is_last = had_layer && entry.pop();
            if !had_layer || !apply_to_base {
                self.refresh_line(fragment.line, is_last);
            }
            if is_last {
                self.pending.0.remove(&fragment.line);
            }
        }
    }

    /// Undoes the writes of all in-flight commits, restoring the committed state.
    ///
    /// # Panics
    /// If a transaction is in progress.
    pub fn rollback_pending(&mut self) {
        self.assert_idle();
        for (line, entry) in self.pending.0.drain() {
            // SAFETY: `&mut self` excludes every reference into the heap.
            unsafe { self.memory.store(line_offset(line), &entry.base) };
        }
    }

    /// Applies `section` to the committed state, leaving the writes of in-flight commits visible.
    pub(super) fn apply_to_base(&mut self, section: &Section<'_>) {
        for fragment in fragments(section) {
            if let Some(entry) = self.pending.0.get_mut(&fragment.line) {
                entry.base[fragment.range.clone()].copy_from_slice(fragment.bytes);
                self.refresh_line(fragment.line, mutant::triggers(Mutant::OverwritePending));
            } else {
                let start = page_offset(section.page());
                self.write_present(section.page(), fragment.start() - start, fragment.bytes);
            }
        }
    }

    /// Rewrites a cache line in memory as its committed state overlaid with the writes of in-flight
    /// commits. With `base_only`, those writes are left out.
    fn refresh_line(&mut self, line: CacheLineNumber, base_only: bool) {
        let entry = &self.pending.0[&line];
        let start = line_offset(line);
        // SAFETY: `&mut self` excludes writers, and pending cache lines are in present pages.
        let in_memory = unsafe { self.memory.array::<CACHE_LINE_BYTES>(start) };
        let merged = if base_only {
            entry.base
        } else {
            entry.merged(in_memory)
        };
        // SAFETY: `&mut self` excludes every reference into the heap.
        unsafe { self.memory.store(start, &merged) };
    }
}
