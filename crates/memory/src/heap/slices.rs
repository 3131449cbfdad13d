//! The memory of a running transaction as slices, several of which are alive at a time, some of them to be
//! changed: what a program computes on that works on arrays.
//!
//! Between [`HeapMemory::open_slice`] and the end of its slice nobody else can have anything of the heap, as the
//! compiler sees to it. Here it is the registry of what is lent that keeps slices apart, as in a view.

#![allow(unsafe_code)]

use std::fmt;
use std::slice;
use std::sync::{Mutex, MutexGuard, PoisonError};

use plurix_protocol::station::InstallPages;
use plurix_wire::message::PageRange;
use plurix_wire::{PageBytes, PageNumber};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::HeapMemory;
use crate::AccessError;
use crate::borrows::{
    BorrowGuard, BorrowKind, BorrowTable, Borrowed, BorrowedRange, Exclusive, Shared,
};

/// Lends slices of a heap, of which it has the only borrow. Any thread may ask it.
pub struct HeapSlices<'h> {
    heap: Mutex<&'h mut HeapMemory>,
    borrows: BorrowTable,
}

impl<'h> HeapSlices<'h> {
    /// Lends what is in `heap`.
    pub fn new(heap: &'h mut HeapMemory) -> Self {
        Self {
            heap: Mutex::new(heap),
            borrows: BorrowTable::default(),
        }
    }

    /// Lends `count` values from `offset` to be read, to any number of borrowers; their lines count as read.
    pub fn slice<T: FromBytes + Immutable>(
        &self,
        offset: u64,
        count: usize,
    ) -> Result<Shared<'_, T>, AccessError> {
        let guard = self.try_borrow::<T>(offset, count, BorrowKind::Read)?;
        let heap = self.lock();
        let first = heap.read_slice::<T>(offset, count)?.as_ptr();
        // SAFETY: the values lie in present pages of the heap, which this borrows exclusively until it ends,
        // and with it all that it has lent. Pages stay present, and what is lent to be read is written by
        // nobody: `open_slice` and `overwrite` are called for ranges that the registry has granted alone. What
        // the heap itself copies, the old bytes of lines, it only reads.
        let slice = unsafe { slice::from_raw_parts(first, count) };
        Ok(Borrowed::new(slice, guard))
    }

    /// Lends `count` values from `offset` to be changed, to one borrower; their lines count as read and are
    /// saved.
    pub fn slice_mut<T: FromBytes + IntoBytes + Immutable>(
        &self,
        offset: u64,
        count: usize,
    ) -> Result<Exclusive<'_, T>, AccessError> {
        let guard = self.try_borrow::<T>(offset, count, BorrowKind::Write)?;
        let mut heap = self.lock();
        let first = heap.open_slice::<T>(offset, count)?.as_mut_ptr();
        // SAFETY: as in `slice`; and nobody else has a slice of these bytes before the loan ends. The heap does
        // not read them either: all their lines are saved, which happens once.
        let slice = unsafe { slice::from_raw_parts_mut(first, count) };
        Ok(Borrowed::new(slice, guard))
    }

    /// Writes `bytes` at `offset` without reading, as [`HeapMemory::overwrite`].
    pub fn overwrite(&self, offset: u64, bytes: &[u8]) -> Result<(), AccessError> {
        let _guard = self.try_borrow::<u8>(offset, bytes.len(), BorrowKind::Write)?;
        self.lock().overwrite(offset, bytes)
    }

    /// Whether `page` is here.
    #[must_use]
    pub fn is_present(&self, page: PageNumber) -> bool {
        self.lock().is_present(page)
    }

    /// Whether anything was lent to be changed, or overwritten, since the transaction began.
    #[must_use]
    pub fn has_writes(&self) -> bool {
        self.lock().has_writes()
    }

    fn try_borrow<T>(
        &self,
        offset: u64,
        count: usize,
        kind: BorrowKind,
    ) -> Result<BorrowGuard<'_>, AccessError> {
        let length = (count as u64).saturating_mul(size_of::<T>() as u64);
        // The registry adds up offsets and lengths.
        if offset.checked_add(length).is_none() {
            return Err(AccessError::OutOfBounds { offset, length });
        }
        self.borrows.try_borrow(BorrowedRange {
            offset,
            length,
            kind,
        })
    }

    fn lock(&self) -> MutexGuard<'_, &'h mut HeapMemory> {
        self.heap.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl InstallPages for HeapSlices<'_> {
    fn install(&self, page: PageNumber, bytes: &PageBytes) {
        self.lock().install(page, bytes);
    }

    fn install_zero(&self, page: PageNumber) {
        self.lock().install_zero(page);
    }

    fn prepare(&self, range: PageRange) {
        self.lock().prefault(range);
    }
}

impl fmt::Debug for HeapSlices<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lender").finish_non_exhaustive()
    }
}
