//! Simultaneous borrows of several heap slices in one transaction, for array computations. Overlaps
//! with mutable borrows are checked at run time.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use plurix_memory::{AccessError, Exclusive, HeapSlices, Shared as SharedSlice};
use plurix_protocol::station::InstallPages as _;
use plurix_wire::message::PageRange;
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::access::fetch;
use super::{Retry, Transaction};
use crate::error::{ErrorKind, Result};
use crate::plain::Plain;
use crate::session::Shared;
use crate::threading::MutexExt as _;

/// Grants run-time-checked borrows of heap slices to any thread. The transaction is suspended while
/// this value exists.
pub(crate) struct Slices<'t> {
    borrows: HeapSlices<'t>,
    shared: &'t Shared,
    fetch_state: Mutex<FetchState>,
}

/// The outcome of page fetches, which the transaction needs when it [resumes](Transaction::resume).
#[derive(Default)]
pub(crate) struct FetchState {
    poison: Option<Retry>,
    /// The pages that missed, each with its wait time.
    pub(crate) misses: Vec<(PageNumber, Duration)>,
    /// The last page of the latest slice that missed.
    last_page: Option<PageNumber>,
}

impl Transaction<'_> {
    /// Suspends the transaction in favor of run-time-checked slice borrows.
    pub(crate) fn slices(&mut self) -> Slices<'_> {
        let fetch_state = FetchState {
            poison: self.poison.get(),
            ..FetchState::default()
        };
        Slices {
            borrows: HeapSlices::new(self.pages),
            shared: self.shared,
            fetch_state: Mutex::new(fetch_state),
        }
    }

    /// Resumes the transaction after [`Slices::end`].
    pub(crate) fn resume(&mut self, fetch_state: &FetchState) {
        self.poison.set(fetch_state.poison);
        *self.misses.get_mut() += fetch_state.misses.len() as u64;
    }
}

impl Slices<'_> {
    pub(crate) fn read<T: Plain>(&self, offset: u64, count: usize) -> Result<SharedSlice<'_, T>> {
        let bytes = count * size_of::<T>();
        self.with_pages(offset, bytes, || self.borrows.slice(offset, count))
    }

    pub(crate) fn write<T: Plain>(&self, offset: u64, count: usize) -> Result<Exclusive<'_, T>> {
        let bytes = count * size_of::<T>();
        self.with_pages(offset, bytes, || self.borrows.slice_mut(offset, count))
    }

    /// Replaces bytes without reading them, so concurrent writes to adjacent bytes do not conflict.
    pub(crate) fn overwrite(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.with_pages(offset, bytes.len(), || {
            self.borrows.overwrite(offset, bytes)
        })
    }

    /// Whether the transaction has written or mutably borrowed anything.
    pub(crate) fn has_writes(&self) -> bool {
        self.borrows.has_writes()
    }

    /// Requests the pages of a byte range without waiting for them.
    pub(crate) fn prefetch(&self, offset: u64, bytes: usize) {
        let absent = pages(offset, bytes).find(|page| !self.borrows.is_present(*page));
        if let (Some(first), Some(last)) = (absent, pages(offset, bytes).last()) {
            let mut driver = self.shared.driver();
            driver.machine.prefetch(first, last.0 - first.0 + 1);
            driver.send_pending();
        }
    }

    /// Ends the borrowing and returns the state to pass to [`Transaction::resume`].
    pub(crate) fn end(self) -> FetchState {
        let fetch_state = self.fetch_state.into_inner();
        fetch_state.unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `access`. On a page miss, fetches the pages of the byte range and retries.
    fn with_pages<R>(
        &self,
        offset: u64,
        bytes: usize,
        access: impl Fn() -> std::result::Result<R, AccessError>,
    ) -> Result<R> {
        match access() {
            Err(AccessError::Missing { .. }) => {}
            other => return Ok(other?),
        }
        // Read-ahead would fetch pages beyond an isolated slice, which other stations may be
        // writing.
        let mut absent = pages(offset, bytes).filter(|page| !self.borrows.is_present(*page));
        let (first, last) = (absent.next(), pages(offset, bytes).last());
        let previous = std::mem::replace(&mut self.fetch_state.lock_unpoisoned().last_page, last);
        if let (Some(first), Some(last)) = (first, absent.last())
            && previous.is_none_or(|it| it.0 + 1 != first.0)
        {
            self.prefetch(offset, bytes);
            (self.borrows).prepare(PageRange::new(first, last.0 - first.0 + 1));
        }
        for page in pages(offset, bytes) {
            if !self.borrows.is_present(page) {
                self.fetch(page)?;
            }
        }
        Ok(access()?)
    }

    fn fetch(&self, page: PageNumber) -> Result<()> {
        let mut fetch_state = self.fetch_state.lock_unpoisoned();
        if fetch_state.poison.is_none() {
            let begin = Instant::now();
            fetch_state.poison = fetch(self.shared, &self.borrows, page).err();
            fetch_state.misses.push((page, begin.elapsed()));
        }
        match fetch_state.poison {
            None => Ok(()),
            Some(_) => Err(ErrorKind::Restart.into()),
        }
    }
}

/// The pages that a byte range overlaps.
fn pages(offset: u64, bytes: usize) -> impl Iterator<Item = PageNumber> {
    let end = (offset + bytes as u64).div_ceil(PAGE_BYTES as u64);
    (offset / PAGE_BYTES as u64..end).map(|page| PageNumber(page as u32))
}
