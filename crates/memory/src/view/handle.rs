//! The program's side of a view: typed slices, lent and given back.
//!
//! # Why a plain `&T` into memory that others write is sound
//!
//! *Within this station*: references are made here alone, each of a range that the registry `BorrowTable` has
//! granted: nobody of this station holds a `&mut T` into the bytes of any other reference, whatever
//! thread they are of. A range comes back when its guard is dropped, and a guard borrows the handle,
//! which keeps the mapping. Every byte is initialised (the memfd is zeros), any bytes are a valid
//! `T` (`FromBytes`), a `T` that is written leaves none uninitialised (`IntoBytes`), and none has
//! interior mutability (`Immutable`). A closed page is no exception: the load or store that touches
//! it does not complete before the page is open.
//!
//! *The protocol* never makes a reference into the program's mapping. It works on the alias, another
//! range of addresses, by atomic words, and stores to an open page only bytes that another station
//! changed, or that it stores in place of a worker which has nothing lent. While a log is played, closed
//! pages go through their past beneath slices that are lent, and are as before when they open.
//!
//! *Cells* are another kind of reference, which the registry keeps apart from the others: to atomic numbers, which
//! any number of workers may have. [Copies](super::copies) are made by such atomics, too.
//!
//! *Other stations*: their writes appear in the alias, hence here. The promise of the weak model is
//! that of release consistency: in a program without data races, that is, where two stations touch
//! the same byte, and one writes it, only with a barrier or the hand-over of a lock between them, and
//! where slices are given back before either, bytes do not change while they are lent, except by
//! their borrower. Whoever keeps a slice across a synchronisation, or races, breaks that, and no
//! mechanism here can tell: it is the program's part of the contract. Pages of the sequential model are closed
//! while another station stores to them; a program that races there uses cells.
//!
//! A view that was abandoned no longer changes, and has rubbish in it, which is a valid `T` as well.

#![allow(unsafe_code)]

use std::fmt;
use std::slice;
use std::sync::Arc;

use plurix_wire::{PAGE_BYTES, PageNumber};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::{Access, Cell, Inner, Mechanism, Number};
use crate::AccessError;
use crate::borrows::{BorrowGuard, BorrowKind, Borrowed, BorrowedRange, Exclusive, Shared};

/// The program's side of a view; see the module's text. Clones share what is lent.
#[derive(Clone)]
pub struct ViewHandle {
    inner: Arc<Inner>,
}

impl ViewHandle {
    pub(super) fn new(inner: Arc<Inner>) -> Self {
        Self { inner }
    }

    /// Length of the view in bytes.
    #[must_use]
    #[allow(clippy::len_without_is_empty, reason = "a view has one page at least")]
    pub fn len(&self) -> u64 {
        self.inner.memory.len() as u64
    }

    /// Whether everything is open for ever, and nothing that is read means anything.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.inner.is_abandoned()
    }

    /// Lends `count` values from `offset` to be read, to any number of borrowers.
    pub fn slice<T: FromBytes + Immutable>(
        &self,
        offset: u64,
        count: usize,
    ) -> Result<Shared<'_, T>, AccessError> {
        let guard = self.try_borrow::<T>(offset, count, BorrowKind::Read)?;
        let first = self.pointer(offset);
        // SAFETY: the values lie in the view, aligned and initialised, and any bytes are a valid
        // `T`; nobody of this station writes to them before the loan ends, and no other station by
        // the promise of the module's text.
        let slice = unsafe { slice::from_raw_parts(first, count) };
        Ok(Borrowed::new(slice, guard))
    }

    /// Lends `count` values from `offset` to be changed, to one borrower.
    pub fn slice_mut<T: FromBytes + IntoBytes + Immutable>(
        &self,
        offset: u64,
        count: usize,
    ) -> Result<Exclusive<'_, T>, AccessError> {
        let guard = self.try_borrow::<T>(offset, count, BorrowKind::Write)?;
        let first = self.pointer(offset);
        // SAFETY: as in `slice`; and nobody of this station reads them before the loan ends.
        let slice = unsafe { slice::from_raw_parts_mut(first, count) };
        Ok(Borrowed::new(slice, guard))
    }

    /// Lends a number that others may load and store at the same time.
    pub fn cell<T: Number>(&self, offset: u64) -> Result<Cell<'_, T>, AccessError> {
        let guard = self.try_borrow::<T>(offset, 1, BorrowKind::Cell)?;
        Ok(Cell::new(self.pointer(offset), guard))
    }

    /// The address of `offset`, which was checked.
    pub(super) fn pointer<T>(&self, offset: u64) -> *mut T {
        self.inner.memory.app_pointer(offset as usize).cast()
    }

    pub(super) fn try_borrow<T>(
        &self,
        offset: u64,
        count: usize,
        kind: BorrowKind,
    ) -> Result<BorrowGuard<'_>, AccessError> {
        const { assert!(size_of::<T>() > 0, "a value in a view has bytes") };
        const {
            assert!(
                align_of::<T>() <= PAGE_BYTES,
                "a view is aligned to pages only"
            )
        };
        let length = (count as u64).saturating_mul(size_of::<T>() as u64);
        if length > self.len() || offset > self.len() - length {
            return Err(AccessError::OutOfBounds { offset, length });
        }
        if !offset.is_multiple_of(align_of::<T>() as u64) {
            return Err(AccessError::Misaligned {
                offset,
                align: align_of::<T>(),
            });
        }
        let range = BorrowedRange {
            offset,
            length,
            kind,
        };
        if self.inner.mechanism == Mechanism::Emulated {
            self.require_access(range)?;
        }
        self.inner.borrows.try_borrow(range)
    }

    /// Nothing faults in an emulated view, so that closed pages are refused.
    fn require_access(&self, range: BorrowedRange) -> Result<(), AccessError> {
        let needed = match range.kind {
            BorrowKind::Read => Access::Read,
            BorrowKind::Write | BorrowKind::Cell | BorrowKind::Copy => Access::Write,
        };
        let end = range.offset + range.length;
        let pages = range.offset / PAGE_BYTES as u64..end.div_ceil(PAGE_BYTES as u64);
        let protected = pages
            .map(|page| PageNumber(page as u32))
            .find(|&page| self.inner.access(page) < needed);
        match protected {
            Some(page) if range.length > 0 => Err(AccessError::Protected { page }),
            _ => Ok(()),
        }
    }

    /// The program's address of byte `at`, for tests that race on purpose.
    #[cfg(all(test, target_os = "linux", not(miri)))]
    pub(super) fn raw_pointer(&self, at: usize) -> *mut u8 {
        assert!(at < self.inner.memory.len());
        self.inner.memory.app_pointer(at)
    }
}

impl fmt::Debug for ViewHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ViewHandle")
            .field("len", &self.len())
            .field("is_abandoned", &self.is_abandoned())
            .finish_non_exhaustive()
    }
}
