//! A transaction that computes on arrays: it borrows several slices of the heap at a time, some of them to be
//! changed, of which it is checked at run time that they are apart.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use plurix_memory::{AccessError, Exclusive, HeapSlices, Shared as Lent};
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::access::fetch;
use super::{Retry, Transaction};
use crate::error::{ErrorKind, Result};
use crate::plain::Plain;
use crate::session::Shared;

/// What lends the slices of a transaction, which does nothing else meanwhile. Any thread may ask for some.
pub(crate) struct Slices<'t> {
    borrows: HeapSlices<'t>,
    shared: &'t Shared,
    fetch_state: Mutex<FetchState>,
}

/// What the transaction must know when it [resumes](Transaction::resume).
#[derive(Default)]
pub(crate) struct FetchState {
    poison: Option<Retry>,
    /// Pages that were waited for, and for how long.
    pub(crate) misses: Vec<(PageNumber, Duration)>,
}

impl Transaction<'_> {
    /// Works on slices for a while.
    pub(crate) fn slices(&mut self) -> Slices<'_> {
        let poison = self.poison.get();
        Slices {
            borrows: HeapSlices::new(self.pages),
            shared: self.shared,
            fetch_state: Mutex::new(FetchState {
                poison,
                misses: Vec::new(),
            }),
        }
    }

    /// Goes on after its slices have [ended](Slices::end).
    pub(crate) fn resume(&mut self, fetch_state: &FetchState) {
        self.poison.set(fetch_state.poison);
        self.misses
            .set(self.misses.get() + fetch_state.misses.len() as u64);
    }
}

impl Slices<'_> {
    /// Lends `count` values from `offset`, to be read.
    pub(crate) fn read<T: Plain>(&self, offset: u64, count: usize) -> Result<Lent<'_, T>> {
        let bytes = count * size_of::<T>();
        self.with_pages(offset, bytes, || self.borrows.slice(offset, count))
    }

    /// Lends `count` values from `offset`, to be changed.
    pub(crate) fn write<T: Plain>(&self, offset: u64, count: usize) -> Result<Exclusive<'_, T>> {
        let bytes = count * size_of::<T>();
        self.with_pages(offset, bytes, || self.borrows.slice_mut(offset, count))
    }

    /// Replaces bytes without reading them: others may change those beside them.
    pub(crate) fn overwrite(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.with_pages(offset, bytes.len(), || {
            self.borrows.overwrite(offset, bytes)
        })
    }

    /// Whether the transaction has changed anything, or borrowed it to be changed.
    pub(crate) fn has_writes(&self) -> bool {
        self.borrows.has_writes()
    }

    /// Asks for the pages of some bytes that will be needed, without waiting for them.
    pub(crate) fn prefetch(&self, offset: u64, bytes: usize) {
        let absent = pages(offset, bytes).find(|page| !self.borrows.is_present(*page));
        if let (Some(first), Some(last)) = (absent, pages(offset, bytes).last()) {
            let mut driver = self.shared.driver();
            driver.machine.prefetch(first, last.0 - first.0 + 1);
            driver.send_pending();
        }
    }

    /// The transaction can go on.
    pub(crate) fn end(self) -> FetchState {
        let fetch_state = self.fetch_state.into_inner();
        fetch_state.unwrap_or_else(PoisonError::into_inner)
    }

    /// Tries an access again once the pages of these bytes are here, if one was missing.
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
        for page in pages(offset, bytes) {
            if !self.borrows.is_present(page) {
                self.fetch(page)?;
            }
        }
        Ok(access()?)
    }

    fn fetch(&self, page: PageNumber) -> Result<()> {
        let mut fetch_state = self.fetch_state();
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

    fn fetch_state(&self) -> MutexGuard<'_, FetchState> {
        self.fetch_state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// The pages of some bytes in the heap.
fn pages(offset: u64, bytes: usize) -> impl Iterator<Item = PageNumber> {
    let end = (offset + bytes as u64).div_ceil(PAGE_BYTES as u64);
    (offset / PAGE_BYTES as u64..end).map(|page| PageNumber(page as u32))
}
