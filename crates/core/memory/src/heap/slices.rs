//! Simultaneous shared and mutable slices within one transaction, for array-based programs.
//!
//! A slice from [`HeapMemory::open_slice`] borrows the whole heap, so the compiler forbids any
//! other access while it is live. [`HeapSlices`] instead checks for conflicts at run time with a
//! borrow table, as a view does.

#![allow(unsafe_code)]

use std::sync::Mutex;
use std::{fmt, slice};

use plurix_protocol::station::InstallPages;
use plurix_wire::message::PageRange;
use plurix_wire::{PageBytes, PageNumber};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::HeapMemory;
use crate::borrows::{
    BorrowGuard, BorrowKind, BorrowTable, Borrowed, BorrowedRange, Exclusive, Shared,
};
use crate::{AccessError, lock};

/// Exclusively borrows a heap and provides slices of it that are checked for conflicts at run time.
/// It may be shared between threads.
pub struct HeapSlices<'h> {
    heap: Mutex<&'h mut HeapMemory>,
    borrows: BorrowTable,
}

impl<'h> HeapSlices<'h> {
    /// Wraps `heap`, with no slices borrowed.
    pub fn new(heap: &'h mut HeapMemory) -> Self {
        Self {
            heap: Mutex::new(heap),
            borrows: BorrowTable::default(),
        }
    }

    /// Borrows `count` values at `offset` for reading and adds their cache lines to the read set.
    pub fn slice<T: FromBytes + Immutable>(
        &self,
        offset: u64,
        count: usize,
    ) -> Result<Shared<'_, T>, AccessError> {
        let guard = self.try_borrow::<T>(offset, count, BorrowKind::Read)?;
        let heap = lock(&self.heap);
        let first = heap.read_slice::<T>(offset, count)?.as_ptr();
        // SAFETY: the values are in present pages, and `self` borrows the heap exclusively for
        // longer than any slice lives, so the pages stay present. Nothing writes to a range that is
        // borrowed for reading, because `open_slice` and `overwrite` are only called on ranges that
        // the borrow table granted exclusively. Saving to the undo log only reads the heap.
        let slice = unsafe { slice::from_raw_parts(first, count) };
        Ok(Borrowed::new(slice, guard))
    }

    /// Exclusively borrows `count` values at `offset` for writing. Their cache lines are added to
    /// the read set and saved in the undo log.
    pub fn slice_mut<T: FromBytes + IntoBytes + Immutable>(
        &self,
        offset: u64,
        count: usize,
    ) -> Result<Exclusive<'_, T>, AccessError> {
        let guard = self.try_borrow::<T>(offset, count, BorrowKind::Write)?;
        let mut heap = lock(&self.heap);
        let first = heap.open_slice::<T>(offset, count)?.as_mut_ptr();
        // SAFETY: as in `slice`. In addition, no other slice covers these bytes until the guard is
        // dropped. The heap does not read them either: their cache lines are already in the undo
        // log, and each is saved only once.
        let slice = unsafe { slice::from_raw_parts_mut(first, count) };
        Ok(Borrowed::new(slice, guard))
    }

    /// Performs a blind write of `bytes` at `offset`. See [`HeapMemory::overwrite`].
    pub fn overwrite(&self, offset: u64, bytes: &[u8]) -> Result<(), AccessError> {
        let _guard = self.try_borrow::<u8>(offset, bytes.len(), BorrowKind::Write)?;
        lock(&self.heap).overwrite(offset, bytes)
    }

    /// Returns whether `page` is cached locally.
    #[must_use]
    pub fn is_present(&self, page: PageNumber) -> bool {
        lock(&self.heap).is_present(page)
    }

    /// Returns whether the current transaction has mutably borrowed or overwritten anything.
    #[must_use]
    pub fn has_writes(&self) -> bool {
        lock(&self.heap).has_writes()
    }

    fn try_borrow<T>(
        &self,
        offset: u64,
        count: usize,
        kind: BorrowKind,
    ) -> Result<BorrowGuard<'_>, AccessError> {
        let length = (count as u64).saturating_mul(size_of::<T>() as u64);
        // The borrow table computes `offset + length`, which must not overflow.
        if offset.checked_add(length).is_none() {
            return Err(AccessError::OutOfBounds { offset, length });
        }
        let range = BorrowedRange::new(offset, length, kind);
        self.borrows.try_borrow(range)
    }
}

impl InstallPages for HeapSlices<'_> {
    fn install(&self, page: PageNumber, bytes: &PageBytes) {
        lock(&self.heap).install(page, bytes);
    }

    fn install_zero(&self, page: PageNumber) {
        lock(&self.heap).install_zero(page);
    }

    fn prepare(&self, range: PageRange) {
        lock(&self.heap).prefault(range);
    }
}

impl fmt::Debug for HeapSlices<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HeapSlices").finish_non_exhaustive()
    }
}
