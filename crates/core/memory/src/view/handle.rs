//! The application's interface to a view: borrow-checked typed slices.
//!
//! # Soundness of references into shared memory
//!
//! *Within this station*, all references are created in this module, for ranges that the
//! `BorrowTable` has granted. A `&mut T` therefore never overlaps another reference on any thread.
//! A range is released when its guard is dropped, and the guard borrows the handle, which keeps the
//! mapping alive. Every byte is initialized, because the memfd starts zeroed. Any bytes are a valid
//! `T` (`FromBytes`), a written `T` has no padding (`IntoBytes`), and `T` has no interior
//! mutability (`Immutable`). This also holds for protected pages, because a load or store does not
//! complete until the page is accessible.
//!
//! *The protocol* never creates a reference into the application mapping. It accesses the alias as
//! atomic words. In an accessible page, it writes only bytes that another station changed, or bytes
//! that it writes on behalf of a worker that holds no borrows or has reserved them. During message
//! log replay, inaccessible pages pass through earlier states while slices of them are borrowed,
//! but their contents are restored before they become accessible again.
//!
//! *Cells* are references to atomic numbers, which any number of workers may hold. The borrow table
//! keeps them disjoint from slices. [Atomic copies](super::atomic_copy) use atomics in the same
//! way.
//!
//! *Other stations'* writes are applied to the alias and so become visible here. Weak consistency
//! is release consistency: borrowed bytes are changed only by their borrower, provided that the
//! program is data-race-free and drops its slices before it synchronizes. Data-race-free means that
//! a barrier or a lock transfer separates any two accesses to a byte from different stations, if
//! one of them is a write. A program that races or holds a slice across synchronization violates
//! this contract, and this cannot be detected. Under sequential consistency, a page is inaccessible
//! while another station writes to it, and racing accesses must use cells.
//!
//! An abandoned view is no longer updated. Its contents are arbitrary, but still a valid `T`.

#![allow(unsafe_code)]

use std::sync::Arc;
use std::{fmt, slice};

use plurix_wire::{PAGE_BYTES, PageNumber};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::{Access, Cell, Inner, Mechanism, Number};
use crate::borrows::{BorrowGuard, BorrowKind, Borrowed, BorrowedRange, Exclusive, Shared};
use crate::{AccessError, assert_storable};

/// The application's handle to a view, from which it borrows slices and atomic cells. Clones share
/// one borrow table.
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
    #[allow(clippy::len_without_is_empty, reason = "a view is never empty")]
    pub fn len(&self) -> u64 {
        self.inner.memory.len() as u64
    }

    /// Returns whether the view was abandoned. If so, all pages are accessible and their contents
    /// are meaningless.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.inner.is_abandoned()
    }

    /// Borrows `count` values at `offset` for reading.
    pub fn slice<T: FromBytes + Immutable>(
        &self,
        offset: u64,
        count: usize,
    ) -> Result<Shared<'_, T>, AccessError> {
        let guard = self.try_borrow::<T>(offset, count, BorrowKind::Read)?;
        let first = self.pointer(offset);
        // SAFETY: the values are in bounds, aligned and initialized, and any bytes are a valid `T`.
        // The guard excludes writers on this station, and the contract in the module documentation
        // excludes writers on other stations.
        let slice = unsafe { slice::from_raw_parts(first, count) };
        Ok(Borrowed::new(slice, guard))
    }

    /// Exclusively borrows `count` values at `offset` for writing.
    pub fn slice_mut<T: FromBytes + IntoBytes + Immutable>(
        &self,
        offset: u64,
        count: usize,
    ) -> Result<Exclusive<'_, T>, AccessError> {
        let guard = self.try_borrow::<T>(offset, count, BorrowKind::Write)?;
        let first = self.pointer(offset);
        // SAFETY: as in `slice`. In addition, the guard excludes readers on this station.
        let slice = unsafe { slice::from_raw_parts_mut(first, count) };
        Ok(Borrowed::new(slice, guard))
    }

    /// Excludes all other borrows of `len` bytes at `offset` until the result is dropped, so that
    /// the protocol can [store](super::View::store) to them.
    pub fn reserve(&self, offset: u64, len: usize) -> Result<impl Sized + '_, AccessError> {
        self.try_borrow::<u8>(offset, len, BorrowKind::Write)
    }

    /// Borrows the number at `offset` as an atomic cell, which other workers may access
    /// concurrently.
    pub fn cell<T: Number>(&self, offset: u64) -> Result<Cell<'_, T>, AccessError> {
        let guard = self.try_borrow::<T>(offset, 1, BorrowKind::Cell)?;
        Ok(Cell::new(self.pointer(offset), guard))
    }

    /// Returns the application address of `offset`, which the caller must have bounds-checked.
    pub(super) fn pointer<T>(&self, offset: u64) -> *mut T {
        self.inner.memory.app_pointer(offset as usize).cast()
    }

    pub(super) fn try_borrow<T>(
        &self,
        offset: u64,
        count: usize,
        kind: BorrowKind,
    ) -> Result<BorrowGuard<'_>, AccessError> {
        const { assert_storable::<T>() };
        let length = (count as u64).saturating_mul(size_of::<T>() as u64);
        if length > self.len() || offset > self.len() - length {
            return Err(AccessError::OutOfBounds { offset, length });
        }
        if !offset.is_multiple_of(align_of::<T>() as u64) {
            let align = align_of::<T>();
            return Err(AccessError::Misaligned { offset, align });
        }
        let range = BorrowedRange::new(offset, length, kind);
        if self.inner.mechanism == Mechanism::Emulated {
            self.require_access(range)?;
        }
        self.inner.borrows.try_borrow(range)
    }

    /// Checks page protection in software, because an emulated view never faults.
    fn require_access(&self, range: BorrowedRange) -> Result<(), AccessError> {
        let needed = match range.kind {
            BorrowKind::Read => Access::Read,
            BorrowKind::Write | BorrowKind::Cell | BorrowKind::Copy => Access::Write,
        };
        let end = range.offset + range.length;
        let pages = range.offset / PAGE_BYTES as u64..end.div_ceil(PAGE_BYTES as u64);
        let mut pages = pages.map(|page| PageNumber(page as u32));
        match pages.find(|&page| self.inner.access(page) < needed) {
            Some(page) if range.length > 0 => Err(AccessError::Protected { page }),
            _ => Ok(()),
        }
    }

    /// Returns the application address of byte `at`, for tests that race deliberately.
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
