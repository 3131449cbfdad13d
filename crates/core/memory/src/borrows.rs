//! Run-time borrow checking for byte ranges. Each byte may have one writer, or any number of
//! readers, atomic cells or atomic copies, but not a mix of these.
//!
//! Only a few ranges are borrowed at a time, typically one per array that a worker is using, so the
//! table is a list that is searched linearly.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Mutex;

use crate::{AccessError, lock};

/// A byte range and the way in which it is borrowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct BorrowedRange {
    /// Offset of the first byte.
    pub offset: u64,
    /// Length in bytes.
    pub length: u64,
    /// The kind of borrow.
    pub kind: BorrowKind,
}

/// The kind of access that a borrow permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BorrowKind {
    /// Shared read-only access.
    Read,
    /// Exclusive read-write access.
    Write,
    /// Shared atomic access to a single number.
    Cell,
    /// Shared access for copying with word-sized atomic loads and stores.
    Copy,
}

impl BorrowedRange {
    pub(super) fn new(offset: u64, length: u64, kind: BorrowKind) -> Self {
        Self {
            offset,
            length,
            kind,
        }
    }

    /// Returns the first of the `live` borrows that conflicts with this one.
    fn first_conflict(self, live: &[Self]) -> Option<Self> {
        live.iter().copied().find(|it| !it.is_compatible_with(self))
    }

    /// Returns whether both borrows may be live at the same time.
    fn is_compatible_with(self, other: Self) -> bool {
        let is_disjoint =
            self.offset + self.length <= other.offset || other.offset + other.length <= self.offset;
        is_disjoint
            || match (self.kind, other.kind) {
                (BorrowKind::Read, BorrowKind::Read) | (BorrowKind::Copy, BorrowKind::Copy) => true,
                // Overlapping atomics must have the same address and size.
                (BorrowKind::Cell, BorrowKind::Cell) => self == other,
                _ => false,
            }
    }
}

impl fmt::Display for BorrowedRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = match self.kind {
            BorrowKind::Read => "for reading",
            BorrowKind::Write => "for writing",
            BorrowKind::Cell => "as an atomic cell",
            BorrowKind::Copy => "for an atomic copy",
        };
        write!(f, "{} bytes at {:#x} {mode}", self.length, self.offset)
    }
}

/// The live borrows of one heap or view.
#[derive(Default)]
pub(super) struct BorrowTable(Mutex<Vec<BorrowedRange>>);

impl BorrowTable {
    /// Borrows `requested` unless it conflicts with a live borrow. An empty range never conflicts.
    pub(super) fn try_borrow(
        &self,
        requested: BorrowedRange,
    ) -> Result<BorrowGuard<'_>, AccessError> {
        if requested.length > 0 {
            let mut ranges = lock(&self.0);
            if let Some(existing) = requested.first_conflict(&ranges) {
                return Err(AccessError::AlreadyBorrowed {
                    requested,
                    existing,
                });
            }
            ranges.push(requested);
        }
        Ok(BorrowGuard {
            table: self,
            range: requested,
        })
    }

    /// Removes a borrow from the table.
    fn release(&self, borrowed: BorrowedRange) {
        if borrowed.length == 0 {
            return;
        }
        let mut ranges = lock(&self.0);
        // Equal entries are interchangeable, so any of them may be removed.
        let index = ranges.iter().rposition(|&range| range == borrowed);
        ranges.swap_remove(index.expect("a released range is in the borrow table"));
    }

    /// Returns a live borrow that conflicts with `requested`, if there is one.
    pub(super) fn find_conflict(&self, requested: BorrowedRange) -> Option<BorrowedRange> {
        requested.first_conflict(&lock(&self.0))
    }
}

/// Releases its borrow when dropped.
pub(super) struct BorrowGuard<'a> {
    table: &'a BorrowTable,
    pub(super) range: BorrowedRange,
}

impl Drop for BorrowGuard<'_> {
    fn drop(&mut self) {
        self.table.release(self.range);
    }
}

/// A read-only slice that stays borrowed until it is dropped.
pub type Shared<'a, T> = Borrowed<'a, &'a [T]>;

/// A mutable slice that stays exclusively borrowed until it is dropped.
pub type Exclusive<'a, T> = Borrowed<'a, &'a mut [T]>;

/// A slice of a heap or view. Dropping it releases the borrow.
pub struct Borrowed<'a, S> {
    slice: S,
    guard: BorrowGuard<'a>,
}

impl<'a, S> Borrowed<'a, S> {
    /// Wraps `slice`, which must cover the range that `guard` borrows.
    pub(super) fn new(slice: S, guard: BorrowGuard<'a>) -> Self {
        Self { slice, guard }
    }
}

impl<S: Deref> Deref for Borrowed<'_, S> {
    type Target = S::Target;

    #[inline]
    fn deref(&self) -> &S::Target {
        &self.slice
    }
}

impl<S: DerefMut> DerefMut for Borrowed<'_, S> {
    #[inline]
    fn deref_mut(&mut self) -> &mut S::Target {
        &mut self.slice
    }
}

impl<S> fmt::Debug for Borrowed<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Borrowed({})", self.guard.range)
    }
}
