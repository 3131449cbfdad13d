//! Which bytes of a memory are lent to the program now: any number of readers or one writer of each,
//! as of every Rust reference, but by ranges and at run time; or any number of cells, or of copies.
//!
//! A handful of ranges is lent at a time, one for each array that a worker is at work on, so they
//! stand in a list and are compared one by one.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::AccessError;

/// Bytes that are lent, or that somebody wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct BorrowedRange {
    /// Where they begin.
    pub offset: u64,
    /// How many.
    pub length: u64,
    /// What for.
    pub kind: BorrowKind,
}

/// What bytes are lent for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BorrowKind {
    /// To be read, by any number of borrowers.
    Read,
    /// To be written, by one borrower.
    Write,
    /// To be loaded and stored as one number, by any number of borrowers at a time.
    Cell,
    /// To be copied word by word, by any number of borrowers at a time.
    Copy,
}

impl BorrowedRange {
    /// Whether both can be lent at a time.
    fn is_compatible_with(self, other: Self) -> bool {
        let is_disjoint =
            self.offset + self.length <= other.offset || other.offset + other.length <= self.offset;
        is_disjoint
            || match (self.kind, other.kind) {
                (BorrowKind::Read, BorrowKind::Read) | (BorrowKind::Copy, BorrowKind::Copy) => true,
                // Atomics that overlap must be the same one.
                (BorrowKind::Cell, BorrowKind::Cell) => self == other,
                _ => false,
            }
    }
}

impl fmt::Display for BorrowedRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = match self.kind {
            BorrowKind::Read => "shared",
            BorrowKind::Write => "exclusively",
            BorrowKind::Cell => "as a cell",
            BorrowKind::Copy => "to be copied",
        };
        write!(f, "{} bytes at {:#x} {mode}", self.length, self.offset)
    }
}

/// What is lent.
#[derive(Default)]
pub(super) struct BorrowTable(Mutex<Vec<BorrowedRange>>);

impl BorrowTable {
    /// Lends `requested`, unless that disagrees with what is lent. A range without bytes always agrees.
    pub(super) fn try_borrow(
        &self,
        requested: BorrowedRange,
    ) -> Result<BorrowGuard<'_>, AccessError> {
        if requested.length > 0 {
            let mut ranges = self.lock();
            if let Some(&borrowed) = ranges
                .iter()
                .find(|borrowed| !borrowed.is_compatible_with(requested))
            {
                return Err(AccessError::AlreadyBorrowed {
                    requested,
                    existing: borrowed,
                });
            }
            ranges.push(requested);
        }
        Ok(BorrowGuard {
            table: self,
            range: requested,
        })
    }

    /// Takes back what was lent.
    fn release(&self, borrowed: BorrowedRange) {
        if borrowed.length == 0 {
            return;
        }
        let mut ranges = self.lock();
        // Equal ranges are lent for the same, and one of them is as good as another.
        let index = ranges.iter().rposition(|&range| range == borrowed);
        ranges.swap_remove(index.expect("what is given back was lent"));
    }

    /// Something lent with which `requested` disagrees.
    pub(super) fn find_conflict(&self, requested: BorrowedRange) -> Option<BorrowedRange> {
        let ranges = self.lock();
        ranges
            .iter()
            .find(|borrowed| !borrowed.is_compatible_with(requested))
            .copied()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<BorrowedRange>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Gives its range back when dropped.
pub(super) struct BorrowGuard<'a> {
    table: &'a BorrowTable,
    pub(super) range: BorrowedRange,
}

impl Drop for BorrowGuard<'_> {
    fn drop(&mut self) {
        self.table.release(self.range);
    }
}

/// Values lent to be read, until it is dropped.
pub type Shared<'a, T> = Borrowed<'a, &'a [T]>;

/// Values lent to be changed, until it is dropped.
pub type Exclusive<'a, T> = Borrowed<'a, &'a mut [T]>;

/// A slice that goes back to its memory when it is dropped.
pub struct Borrowed<'a, S> {
    slice: S,
    guard: BorrowGuard<'a>,
}

impl<'a, S> Borrowed<'a, S> {
    /// The slice of the range that was lent.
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
        write!(f, "Lent({})", self.guard.range)
    }
}
