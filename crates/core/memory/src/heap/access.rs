//! Transactional reads and writes: the hot path of the heap.
//!
//! An access that touches no new cache line checks only bounds, alignment and one mask, all inline.
//! Other accesses take a cold path, which first checks every page and changes nothing if one is
//! missing.

#![allow(unsafe_code)]

use std::ops::Range;
use std::slice;

use plurix_wire::{
    CACHE_LINE_BYTES, CACHE_LINES_PER_PAGE, CacheLineMask, CacheLineNumber, PAGE_BYTES, PageNumber,
};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::HeapMemory;
use super::write_set::set_bit_ranges;
use crate::{AccessError, assert_storable};

impl HeapMemory {
    /// Returns the `T` at `offset` and adds its cache lines to the read set.
    ///
    /// Zero-sized types are rejected at compile time:
    ///
    /// ```compile_fail,E0080
    /// let heap = plurix_memory::HeapMemory::emulated(4096)?;
    /// heap.read::<[u8; 0]>(0)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[inline]
    pub fn read<T: FromBytes + Immutable>(&self, offset: u64) -> Result<&T, AccessError> {
        let at = self.check_access::<T>(offset, size_of::<T>())?;
        self.record_read(at, size_of::<T>())?;
        // SAFETY: the `T` is in bounds, aligned and in present pages. Any bytes are a valid `T`,
        // and nothing writes to present pages while `self` is borrowed.
        Ok(unsafe { &*self.memory.pointer(at).cast::<T>() })
    }

    /// Returns `count` values starting at `offset` and adds their cache lines to the read set.
    #[inline]
    pub fn read_slice<T: FromBytes + Immutable>(
        &self,
        offset: u64,
        count: usize,
    ) -> Result<&[T], AccessError> {
        let (at, length) = self.check_slice_access::<T>(offset, count)?;
        if count == 0 {
            return Ok(&[]);
        }
        self.record_read(at, length)?;
        // SAFETY: as in `read`, for each element.
        Ok(unsafe { slice::from_raw_parts(self.memory.pointer(at).cast::<T>(), count) })
    }

    /// Opens the `T` at `offset` for in-place writing. Its cache lines are added to the read set
    /// and saved in the undo log.
    #[inline]
    pub fn open<T: FromBytes + IntoBytes + Immutable>(
        &mut self,
        offset: u64,
    ) -> Result<&mut T, AccessError> {
        let at = self.check_access::<T>(offset, size_of::<T>())?;
        self.record_open(at, size_of::<T>())?;
        // SAFETY: the `T` is in bounds, aligned and in present pages. Any bytes are a valid `T`,
        // `T` has no uninitialized bytes, and `self` is borrowed exclusively.
        Ok(unsafe { &mut *self.memory.pointer(at).cast::<T>() })
    }

    /// Opens `count` values starting at `offset` for in-place writing. Their cache lines are added
    /// to the read set and saved in the undo log.
    #[inline]
    pub fn open_slice<T: FromBytes + IntoBytes + Immutable>(
        &mut self,
        offset: u64,
        count: usize,
    ) -> Result<&mut [T], AccessError> {
        let (at, length) = self.check_slice_access::<T>(offset, count)?;
        if count == 0 {
            return Ok(&mut []);
        }
        self.record_open(at, length)?;
        // SAFETY: as in `open`, for each element.
        Ok(unsafe { slice::from_raw_parts_mut(self.memory.pointer(at).cast::<T>(), count) })
    }

    /// Like [`open`](Self::open), but for several non-overlapping values at the same time.
    #[inline]
    pub fn open_many<T: FromBytes + IntoBytes + Immutable, const N: usize>(
        &mut self,
        offsets: [u64; N],
    ) -> Result<[&mut T; N], AccessError> {
        for (index, &first) in offsets.iter().enumerate() {
            for &second in &offsets[index + 1..] {
                if first.abs_diff(second) < size_of::<T>() as u64 {
                    return Err(AccessError::Overlap { first, second });
                }
            }
        }
        for &offset in &offsets {
            let at = self.check_access::<T>(offset, size_of::<T>())?;
            self.record_open(at, size_of::<T>())?;
        }
        // SAFETY: as in `open`, for each value. The values were checked not to overlap.
        Ok(offsets.map(|at| unsafe { &mut *self.memory.pointer(at as usize).cast::<T>() }))
    }

    /// Performs a blind write of `bytes` at `offset`. The cache lines are saved in the undo log but
    /// not added to the read set. Exactly these bytes enter the write set, even if they are
    /// unchanged.
    #[inline]
    pub fn overwrite(&mut self, offset: u64, bytes: &[u8]) -> Result<(), AccessError> {
        let at = self.check_access::<u8>(offset, bytes.len())?;
        if bytes.is_empty() {
            return Ok(());
        }
        if !all_marked(at, bytes.len(), |page| self.table.saved(page)) {
            self.save_undo_slow(at, bytes.len(), false)?;
        }
        self.blind_writes.add(offset..offset + bytes.len() as u64);
        // SAFETY: `&mut self` excludes every reference into the heap, so `bytes` cannot overlap it.
        unsafe { self.memory.store(at, bytes) };
        Ok(())
    }

    #[inline]
    fn record_read(&self, at: usize, length: usize) -> Result<(), AccessError> {
        if all_marked(at, length, |page| self.table.read(page)) {
            Ok(())
        } else {
            self.record_read_slow(at, length)
        }
    }

    #[inline]
    fn record_open(&mut self, at: usize, length: usize) -> Result<(), AccessError> {
        if all_marked(at, length, |page| {
            self.table.read(page) & self.table.saved(page)
        }) {
            Ok(())
        } else {
            self.save_undo_slow(at, length, true)
        }
    }

    #[cold]
    #[inline(never)]
    fn record_read_slow(&self, at: usize, length: usize) -> Result<(), AccessError> {
        split_by_page(at, length).try_for_each(|(page, _)| self.table.require_present(page))?;
        for (page, lines) in split_by_page(at, length) {
            let entry = self.table.touch(page);
            entry.read.set(entry.read.get() | lines.0);
        }
        Ok(())
    }

    /// Saves the cache lines of an access in the undo log. With `is_read`, also adds them to the
    /// read set.
    #[cold]
    #[inline(never)]
    fn save_undo_slow(
        &mut self,
        at: usize,
        length: usize,
        is_read: bool,
    ) -> Result<(), AccessError> {
        split_by_page(at, length).try_for_each(|(page, _)| self.table.require_present(page))?;
        let mut unsaved = 0..0;
        for (page, lines) in split_by_page(at, length) {
            let saved = self.table.saved(page);
            let number = PageNumber(page as u32);
            let has_image = self.table.is_zero(number) || self.undo.images.get(number).is_some();
            for ones in set_bit_ranges(lines.0 & !saved) {
                let first = page * CACHE_LINES_PER_PAGE;
                let next = first + ones.start..first + ones.end;
                if has_image {
                    self.undo.save_in_image(next);
                } else if unsaved.end == next.start {
                    unsaved.end = next.end;
                } else {
                    self.save(std::mem::replace(&mut unsaved, next));
                }
            }
            let entry = self.table.touch(page);
            entry.saved.set(saved | lines.0);
            if is_read {
                entry.read.set(entry.read.get() | lines.0);
            }
        }
        self.save(unsaved);
        Ok(())
    }

    /// Copies a range of cache lines, which must be in present pages, to the undo log.
    fn save(&mut self, lines: Range<usize>) {
        if lines.is_empty() {
            return;
        }
        let first = self.memory.pointer(lines.start * CACHE_LINE_BYTES);
        // SAFETY: the cache lines are in bounds, and `&mut self` excludes writers during the copy.
        let bytes = unsafe { slice::from_raw_parts(first.cast(), lines.len()) };
        self.undo.save(CacheLineNumber(lines.start as u64), bytes);
    }

    /// Checks that `length` bytes at `offset` are in bounds and aligned for `T`.
    #[inline]
    fn check_access<T>(&self, offset: u64, length: usize) -> Result<usize, AccessError> {
        const { assert_storable::<T>() };
        // The cast is lossless: `sys` only compiles for 64-bit targets.
        let at = offset as usize;
        if !self.memory.contains(at, length) {
            let length = length as u64;
            return Err(AccessError::OutOfBounds { offset, length });
        }
        if !at.is_multiple_of(align_of::<T>()) {
            let align = align_of::<T>();
            return Err(AccessError::Misaligned { offset, align });
        }
        Ok(at)
    }

    #[inline]
    fn check_slice_access<T>(
        &self,
        offset: u64,
        count: usize,
    ) -> Result<(usize, usize), AccessError> {
        let length = count.saturating_mul(size_of::<T>());
        Ok((self.check_access::<T>(offset, length)?, length))
    }
}

/// Returns whether the page's mask covers all cache lines of the access. Returns `false` for an
/// access that crosses a page boundary, which the cold path handles.
#[inline]
fn all_marked(at: usize, length: usize, mask_of: impl FnOnce(usize) -> u64) -> bool {
    let in_page = at % PAGE_BYTES;
    if length > PAGE_BYTES - in_page {
        return false;
    }
    let lines = CacheLineMask::covering(in_page, length).0;
    mask_of(at / PAGE_BYTES) & lines == lines
}

/// Splits `length` bytes at `at` into page indices and the cache lines touched in each page.
fn split_by_page(mut at: usize, mut length: usize) -> impl Iterator<Item = (usize, CacheLineMask)> {
    std::iter::from_fn(move || {
        if length == 0 {
            return None;
        }
        let (page, in_page) = (at / PAGE_BYTES, at % PAGE_BYTES);
        let chunk_length = length.min(PAGE_BYTES - in_page);
        at += chunk_length;
        length -= chunk_length;
        Some((page, CacheLineMask::covering(in_page, chunk_length)))
    })
}
