//! The bytes of requests in flight: they are in memory, above what others have made of it, until they
//! are settled.
//!
//! ```text
//!   memory    a B C d     what transactions see
//!   layers    . 1 2 .     bytes of the requests 1 and 2, which are in flight
//!   base      a b c d     what is settled; what others change goes here, and shows where no layer is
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

/// The lines that hold bytes of requests in flight.
#[derive(Default)]
pub(super) struct PendingWrites(FxHashMap<CacheLineNumber, PendingLine>);

/// A line with bytes of requests in flight.
struct PendingLine {
    base: CacheLine,
    /// The bytes of a run, bit `i` for byte `i`; ascending by request. Mostly there is one.
    first: Layer,
    more: Vec<Layer>,
}

type Layer = (CommitSequence, u64);

impl PendingLine {
    fn push(&mut self, layer: Layer) {
        self.more.push(layer);
    }

    /// The bytes that some request in flight has written.
    fn covered(&self) -> u64 {
        let more = self.more.iter().fold(0, |mask, (_, bytes)| mask | bytes);
        self.first.1 | more
    }

    /// Whether the oldest layer is that of `sequence`: it has one unless the page had left memory.
    fn oldest_is(&self, sequence: CommitSequence) -> bool {
        self.first.0 == sequence
    }

    /// Forgets the oldest layer; returns whether there is none left.
    fn pop(&mut self) -> bool {
        if self.more.is_empty() {
            return true;
        }
        self.first = self.more.remove(0);
        false
    }

    /// What is seen: the base, where no layer is; else what is in memory.
    fn merged(&self, in_memory: &CacheLine) -> CacheLine {
        let covered = self.covered();
        std::array::from_fn(|byte| {
            let is_covered = covered >> byte & 1 != 0;
            if is_covered {
                in_memory[byte]
            } else {
                self.base[byte]
            }
        })
    }
}

impl PendingWrites {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The page leaves memory.
    pub(super) fn remove_page(&mut self, page: PageNumber) {
        if !self.0.is_empty() {
            let lines = 0..(PAGE_BYTES / CACHE_LINE_BYTES) as u32;
            lines.for_each(|line| drop(self.0.remove(&CacheLineNumber::new(page, line))));
        }
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

/// The part of a run that lies in one line.
struct Fragment<'a> {
    line: CacheLineNumber,
    /// Where in the line.
    range: Range<usize>,
    bytes: &'a [u8],
}

impl Fragment<'_> {
    fn mask(&self) -> u64 {
        u64::MAX >> (CACHE_LINE_BYTES - self.range.len()) << self.range.start
    }

    /// Where in the heap.
    fn start(&self) -> usize {
        line_offset(self.line) + self.range.start
    }
}

fn line_offset(line: CacheLineNumber) -> usize {
    line.0 as usize * CACHE_LINE_BYTES
}

/// The run, line by line.
fn fragments(page: PageNumber, extent: Extent<'_>) -> impl Iterator<Item = Fragment<'_>> {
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
    /// Ends the transaction; its bytes, all of `writes`, stay as those of request `sequence`, which is
    /// newer than all in flight. From now on [`apply`](Self::apply) goes beneath them.
    ///
    /// # Panics
    /// If `writes` names a line that the transaction did not change.
    pub fn finish_pending(&mut self, sequence: CommitSequence, writes: &WriteSet) {
        let mut saved = self.undo.sorted().flat_map(|extent| extent.iter_lines());
        let mut current = None;
        for section in writes.sections() {
            for fragment in section
                .extents()
                .flat_map(|extent| fragments(section.page(), extent))
            {
                let layer = (sequence, fragment.mask());
                if let Some(entry) = self.pending.0.get_mut(&fragment.line) {
                    entry.push(layer);
                    continue;
                }
                let before = current
                    .filter(|(line, _)| *line == fragment.line)
                    .or_else(|| saved.find(|(line, _)| *line == fragment.line));
                current = before;
                let (_, bytes) = before.expect("a line that is written was saved");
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

    /// One section of request `sequence`, the oldest in flight, is settled: its bytes become part of
    /// what lies beneath, or of nothing if they are not to be `apply_to_base` there.
    ///
    /// # Panics
    /// If a transaction is in progress.
    pub fn settle(&mut self, sequence: CommitSequence, section: &Section<'_>, apply_to_base: bool) {
        self.assert_idle();
        for fragment in section
            .extents()
            .flat_map(|extent| fragments(section.page(), extent))
        {
            let Some(entry) = self.pending.0.get_mut(&fragment.line) else {
                // The page left memory, and has come back without them.
                if apply_to_base && self.is_present(section.page()) {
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

    /// The bytes of everything in flight are replaced by what lies beneath.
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

    /// Writes `section` beneath what is in flight.
    pub(super) fn apply_to_base(&mut self, section: &Section<'_>) {
        for fragment in section
            .extents()
            .flat_map(|extent| fragments(section.page(), extent))
        {
            if let Some(entry) = self.pending.0.get_mut(&fragment.line) {
                entry.base[fragment.range.clone()].copy_from_slice(fragment.bytes);
                self.refresh_line(fragment.line, mutant::triggers(Mutant::OverwritePending));
            } else {
                let start = page_offset(section.page());
                self.write_present(section.page(), fragment.start() - start, fragment.bytes);
            }
        }
    }

    /// Makes a line with bytes in flight what is to be seen of it; all of its base if it is `base_only`.
    fn refresh_line(&mut self, line: CacheLineNumber, base_only: bool) {
        let entry = &self.pending.0[&line];
        let start = line_offset(line);
        // SAFETY: `&mut self` excludes writers; lines with bytes in flight are in present pages.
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
