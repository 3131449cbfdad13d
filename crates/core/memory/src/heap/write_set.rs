//! End of a transaction: computes the read set and write set, and keeps or rolls back the writes.
//!
//! The write set is computed by comparing each cache line with the undo log, in ascending order:
//!
//! ```text
//!  old      . . a b c d . . . .      the write set contains the changed bytes, and
//!  new      . . A b C D . . x x      blind writes (x) even if they changed nothing
//!  extents      [     ]     [ ]      gaps of up to 8 bytes are filled if they were read
//! ```
//!
//! Filling a gap is safe in a cache line that was read, because validation rejects the commit if
//! another transaction changed that cache line. In a cache line that was only written blindly, it
//! could overwrite another station's change.

#![allow(unsafe_code)]

use std::ops::Range;
use std::slice;

use bytes::Bytes;
use plurix_wire::message::PageCacheLines;
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CACHE_LINE_BYTES, CacheLineMask, PAGE_BYTES, PageNumber, WriteSet};

use super::HeapMemory;
use super::page_table::PageTable;
use crate::simd_compare::CacheLine;

/// Maximum number of unchanged bytes that are included to merge two extents. An extent costs a
/// four-byte header plus decoding time worth a few more bytes. With this limit, adjacent numbers in
/// which only the low bytes changed form one extent.
const GAP_BYTES_MAX: usize = 8;
/// Transactions that have opened this many bytes reuse the buffer of an earlier write set.
const REUSED_BYTES_MIN: usize = 1 << 20;
/// Number of buffers that a program needs if it alternates between two arrays.
const SPARE_BUFFERS_MAX: usize = 3;

impl HeapMemory {
    /// Returns whether the transaction opened or overwrote anything, even without changing it.
    #[must_use]
    pub fn has_writes(&self) -> bool {
        !self.undo.is_empty()
    }

    /// Returns the cache lines that were read or opened, sorted by page. Blind writes are excluded.
    #[must_use]
    pub fn read_set(&self) -> Vec<PageCacheLines> {
        let mut reads = Vec::new();
        self.table.for_each_touched(|page, read| {
            if read != 0 {
                reads.push(PageCacheLines::new(page, CacheLineMask(read)));
            }
        });
        reads
    }

    /// Returns the bytes that the transaction changed or wrote blindly, which may be none. The
    /// transaction remains in progress.
    pub fn write_set(&mut self) -> WriteSet {
        self.build_write_set(false)
    }

    /// Like [`write_set`](Self::write_set), but includes every byte of a page that was opened in
    /// full and has changed. This is faster, because the comparison ends at the first difference.
    pub fn coarse_write_set(&mut self) -> WriteSet {
        let bytes = self.undo.lines() * CACHE_LINE_BYTES;
        if bytes < REUSED_BYTES_MIN {
            return self.build_write_set(true);
        }
        let unused = self.spare.iter().position(Bytes::is_unique);
        let unused = unused.and_then(|it| self.spare.remove(it));
        let mut buffer = Vec::from(unused.unwrap_or_default());
        // The headers take less than 1/256 of a write set of whole pages.
        if buffer.capacity() < bytes + bytes / 256 {
            buffer = plurix_sys::mapping::large_buffer(bytes + bytes / 256);
        }
        self.builder.set_buffer(buffer);
        let writes = self.build_write_set(true);
        self.spare.push_front(writes.as_bytes().clone());
        self.spare.truncate(SPARE_BUFFERS_MAX);
        writes
    }

    fn build_write_set(&mut self, is_coarse: bool) -> WriteSet {
        let memory = &self.memory;
        let table = &self.table;
        let builder = &mut self.builder;
        let mut push = |extent: Range<usize>| {
            let page = PageNumber::containing(extent.start as u64);
            let offset = extent.start % PAGE_BYTES;
            // SAFETY: `&mut self` excludes writers, and every page in the undo log is present.
            let bytes = unsafe { memory.array::<PAGE_BYTES>(extent.start - offset) };
            match extent.len() {
                PAGE_BYTES => builder.push_page(page, bytes),
                length => builder.push(page, offset, &bytes[offset..offset + length]),
            }
        };
        let mut overwritten = super::blind_writes::Cursor::new(&mut self.blind_writes);
        let mut pending: Option<Range<usize>> = None;
        let drops_silent_stores = mutant::triggers(Mutant::DropSilentStores);
        for extent in self.undo.sorted().flat_map(|extent| extent.split_by_page()) {
            let range = extent.range();
            if pending.as_ref().is_some_and(|it| it.end >= range.end) {
                continue;
            }
            // SAFETY: the cache lines are in a present page, and `&mut self` excludes writers
            // during the comparison.
            let current: &[CacheLine] = unsafe {
                slice::from_raw_parts(memory.pointer(range.start).cast(), extent.lines.len())
            };
            // Large opened ranges are often unchanged, so compare the whole extent first.
            let is_long = extent.lines.len() > 1 && !drops_silent_stores;
            let page = range.start / PAGE_BYTES;
            let is_whole = is_coarse && table.read(page) & table.saved(page) == u64::MAX;
            if (is_long || is_whole) && current == extent.lines && !overwritten.overlaps(&range) {
                continue;
            }
            if is_whole {
                let whole = page * PAGE_BYTES..(page + 1) * PAGE_BYTES;
                pending.replace(whole).into_iter().for_each(&mut push);
                continue;
            }
            for ((line, before), current) in extent.iter_lines().zip(current) {
                let start = line.0 as usize * CACHE_LINE_BYTES;
                let changed = self.comparer.changed(before, current);
                if changed == 0 && drops_silent_stores {
                    let entry = table.touch(start / PAGE_BYTES);
                    let line = CacheLineMask::covering(start % PAGE_BYTES, CACHE_LINE_BYTES);
                    entry.read.set(entry.read.get() & !line.0);
                }
                let mut sent = changed | overwritten.mask(start as u64);
                if sent != 0 && table.read(start / PAGE_BYTES) >> (line.0 % 64) & 1 != 0 {
                    sent = fill_gaps(sent);
                }
                for ones in set_bit_ranges(sent) {
                    let next = start + ones.start..start + ones.end;
                    pending = match pending {
                        Some(extent) if can_merge(table, &extent, &next) => {
                            Some(extent.start..next.end)
                        }
                        before => {
                            before.into_iter().for_each(&mut push);
                            Some(next)
                        }
                    };
                }
            }
        }
        pending.into_iter().for_each(&mut push);
        builder.finish()
    }

    /// Undoes the transaction's writes and returns them exactly, without filling gaps. The
    /// transaction continues with its read set intact.
    pub fn take_writes(&mut self) -> WriteSet {
        // Remove the read set temporarily, so that `write_set` includes no unchanged bytes. It only
        // fills the gaps between extents in cache lines that were read.
        let reads = self.table.take_reads();
        let writes = self.write_set();
        self.rollback();
        for (page, lines) in reads {
            self.table.touch(page.0 as usize).read.set(lines);
        }
        writes
    }

    /// Restores the undo log and ends the transaction. To rebase the transaction onto remote
    /// changes, take the [`write_set`](Self::write_set) first and [`apply`](Self::apply) it after
    /// them.
    pub fn rollback(&mut self) {
        for extent in self.undo.extents() {
            if mutant::triggers(Mutant::ForgetUndo) {
                continue;
            }
            let (start, bytes) = (extent.range().start, extent.lines.as_flattened());
            // SAFETY: `&mut self` excludes every reference into the heap, and the undo log is a
            // separate allocation.
            unsafe { self.memory.store(start, bytes) };
        }
        self.end();
    }

    /// Ends the transaction and keeps its writes.
    pub fn finish(&mut self) {
        self.table.for_each_touched(|page, _| {
            if self.table.saved(page.0 as usize) != 0 {
                self.table.set_zero(page, false);
                self.undo.images.remove(page);
            }
        });
        self.end();
    }

    /// Like [`finish`](Self::finish), but keeps the whole pages in `writes` as the before-images of
    /// later transactions. `writes` must be the transaction's complete write set.
    pub fn finish_retained(&mut self, writes: &WriteSet) {
        self.end();
        writes.pages().for_each(|it| self.table.set_zero(it, false));
        self.undo.images.add(writes, |_, _| {});
    }

    fn end(&mut self) {
        self.table.clear_touched();
        self.undo.clear();
        self.blind_writes.clear();
    }
}

/// Fills gaps of up to [`GAP_BYTES_MAX`] bytes in the byte mask of a cache line.
fn fill_gaps(bytes: u64) -> u64 {
    const { assert!(GAP_BYTES_MAX == 8) };
    // Extend each run of set bits by eight bits, then shrink each run by eight bits again. Runs
    // that have merged in between stay merged.
    let mut wide = u128::from(bytes);
    wide |= wide << 1;
    wide |= wide << 2;
    wide |= wide << 4;
    wide |= wide << 1;
    wide &= wide >> 1;
    wide &= wide >> 2;
    wide &= wide >> 4;
    (wide & wide >> 1) as u64
}

/// Returns whether two ascending extents can be merged. The gap must be short, within one page, and
/// in cache lines that were read.
fn can_merge(table: &PageTable, first: &Range<usize>, second: &Range<usize>) -> bool {
    let page = first.start / PAGE_BYTES;
    let gap = second.start - first.end;
    if gap > GAP_BYTES_MAX || page != second.start / PAGE_BYTES {
        return false;
    }
    gap == 0 || {
        let lines = CacheLineMask::covering(first.end % PAGE_BYTES, gap).0;
        table.read(page) & lines == lines
    }
}

/// Iterates over the ranges of consecutive set bits in `mask`, in ascending order.
pub(super) fn set_bit_ranges(mut mask: u64) -> impl Iterator<Item = Range<usize>> {
    std::iter::from_fn(move || {
        if mask == 0 {
            return None;
        }
        let start = mask.trailing_zeros() as usize;
        let end = start + (mask >> start).trailing_ones() as usize;
        mask &= u64::MAX.checked_shl(end as u32).unwrap_or(0);
        Some(start..end)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_short_gaps_are_filled() {
        for (bytes, filled) in [
            (0, 0),
            (1, 1),
            (1 << 63, 1 << 63),
            (1 | 1 << 9, 0x3ff),
            (1 | 1 << 10, 1 | 1 << 10),
            (1 << 54 | 1 << 63, 0x3ff << 54),
            (0x0707_0707_0707_0707, 0x07ff_ffff_ffff_ffff),
        ] {
            assert_eq!(fill_gaps(bytes), filled, "{bytes:#x}");
        }
    }
}
