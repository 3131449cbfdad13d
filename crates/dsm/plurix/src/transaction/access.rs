//! Reading and writing the heap inside a transaction.

use plurix_memory::AccessError;
use plurix_protocol::station::{InstallPages, Miss};
use plurix_wire::PageNumber;
use tracing::trace_span;
use zerocopy::IntoBytes;

use super::{Retry, Transaction};
use crate::error::{ErrorKind, Result};
use crate::plain::Plain;
use crate::ptr::{Pointee, Ptr};
use crate::session::Shared;

/// Heap offset and size in bytes of a value or slice. The size is zero if it overflows.
type Extent = (u64, u64);

fn extent<T: Pointee + ?Sized>(ptr: Ptr<T>) -> Extent {
    (ptr.offset(), T::bytes(ptr.repr()).unwrap_or(0))
}

impl Transaction<'_> {
    /// Borrows the value or slice that `ptr` points to, as of the transaction's snapshot plus its
    /// own writes. Pages that are not cached are fetched.
    ///
    /// # Errors
    /// [`ErrorKind::Null`], [`ErrorKind::OutOfBounds`] or [`ErrorKind::Misaligned`] for an invalid
    /// pointer, and [`ErrorKind::Restart`] if the transaction must restart.
    #[inline]
    pub fn get<T: Pointee + ?Sized>(&self, ptr: Ptr<T>) -> Result<&T> {
        match T::read(self.pages, ptr.repr()) {
            Ok(value) if !ptr.is_null() => Ok(value),
            Ok(_) => Err(ErrorKind::Null.into()),
            Err(error) => self.get_missing(ptr, error),
        }
    }

    #[cold]
    #[inline(never)]
    fn get_missing<T: Pointee + ?Sized>(&self, ptr: Ptr<T>, error: AccessError) -> Result<&T> {
        if ptr.is_null() {
            return Err(ErrorKind::Null.into());
        }
        let mut error = error;
        loop {
            self.fetch_extent(error, extent(ptr))?;
            match T::read(self.pages, ptr.repr()) {
                Ok(value) => return Ok(value),
                Err(next) => error = next,
            }
        }
    }

    /// Mutably borrows the value or slice that `ptr` points to. This also counts as a read, so the
    /// transaction restarts if another station concurrently writes any of its cache lines.
    #[inline]
    pub fn get_mut<T: Pointee + ?Sized>(&mut self, ptr: Ptr<T>) -> Result<&mut T> {
        // The borrow checker does not allow returning the result of the first call, so `read_mut`
        // is called twice. The second call is cheap: it only tests two bits.
        if let Err(error) = T::read_mut(self.pages, ptr.repr()) {
            self.open_missing(ptr, error)?;
        }
        if ptr.is_null() {
            return Err(ErrorKind::Null.into());
        }
        Ok(T::read_mut(self.pages, ptr.repr())?)
    }

    #[cold]
    #[inline(never)]
    fn open_missing<T: Pointee + ?Sized>(&mut self, ptr: Ptr<T>, error: AccessError) -> Result<()> {
        let mut error = error;
        loop {
            self.fetch_extent(error, extent(ptr))?;
            match T::read_mut(self.pages, ptr.repr()) {
                Ok(_) => return Ok(()),
                Err(next) => error = next,
            }
        }
    }

    /// Mutably borrows several values at the same time. They must not overlap.
    pub fn get_many_mut<T: Plain, const N: usize>(
        &mut self,
        ptrs: [Ptr<T>; N],
    ) -> Result<[&mut T; N]> {
        for ptr in ptrs {
            self.get_mut(ptr)?;
        }
        Ok(self.pages.open_many(ptrs.map(Ptr::offset))?)
    }

    /// Replaces a value without reading it. Such a blind write does not conflict with concurrent
    /// writes.
    pub fn set<T: Plain>(&mut self, ptr: Ptr<T>, value: T) -> Result<()> {
        self.overwrite(extent(ptr), value.as_bytes())
    }

    /// Replaces an entire slice without reading it.
    pub fn set_slice<T: Plain>(&mut self, ptr: Ptr<[T]>, values: &[T]) -> Result<()> {
        if ptr.len() != values.len() {
            let (expected, found) = (ptr.len(), values.len());
            return Err(ErrorKind::LengthMismatch { expected, found }.into());
        }
        if values.is_empty() {
            return Ok(());
        }
        self.overwrite(extent(ptr), values.as_bytes())
    }

    fn overwrite(&mut self, extent: Extent, bytes: &[u8]) -> Result<()> {
        let (offset, _) = extent;
        if offset == 0 {
            return Err(ErrorKind::Null.into());
        }
        while let Err(error) = self.pages.overwrite(offset, bytes) {
            self.fetch_extent(error, extent)?;
        }
        Ok(())
    }

    /// Requests the pages of a value or slice without waiting for them. For a very large slice,
    /// only the first pages are requested, and read-ahead fetches the rest as it is read.
    pub fn prefetch<T: Pointee + ?Sized>(&self, ptr: Ptr<T>) {
        let Some((first, last)) = self.pages_of(extent(ptr)) else {
            return;
        };
        let mut pages = (first.0..=last.0).map(PageNumber);
        if let Some(absent) = pages.find(|page| !self.pages.is_present(*page)) {
            let mut driver = self.shared.driver();
            driver.machine.prefetch(absent, last.0 - absent.0 + 1);
            driver.send_pending();
        }
    }

    /// The first and the last page of an extent, if it lies in the heap.
    fn pages_of(&self, (offset, bytes): Extent) -> Option<(PageNumber, PageNumber)> {
        let end = offset.saturating_add(bytes);
        let is_inside = offset != 0 && bytes != 0 && end <= self.pages.len();
        let page = PageNumber::containing;
        is_inside.then(|| (page(offset), page(end - 1)))
    }

    /// Handles a failed access. For a page miss, fetches all missing pages of the extent; any other
    /// error is returned. Retrying the access after each single page would rescan a long slice once
    /// per page.
    fn fetch_extent(&self, error: AccessError, extent: Extent) -> Result<()> {
        self.handle_access_error(error)?;
        let Some((first, last)) = self.pages_of(extent) else {
            return Ok(());
        };
        for page in (first.0..=last.0).map(PageNumber) {
            if !self.pages.is_present(page) {
                self.handle_access_error(AccessError::Missing { page })?;
            }
        }
        Ok(())
    }

    /// Fetches the page if `error` is a page miss, and otherwise returns the error.
    fn handle_access_error(&self, error: AccessError) -> Result<()> {
        let AccessError::Missing { page } = error else {
            return Err(error.into());
        };
        if self.poison.get().is_some() {
            return Err(ErrorKind::Restart.into());
        }
        self.misses.set(self.misses.get() + 1);
        fetch(self.shared, &*self.pages, page).map_err(|reason| self.poisoned(reason))
    }
}

/// Fetches a page for the running transaction and waits until it is installed in `memory`.
pub(super) fn fetch(
    shared: &Shared,
    memory: &impl InstallPages,
    page: PageNumber,
) -> std::result::Result<(), Retry> {
    let _traced = trace_span!(target: "plurix::transaction", "miss", page = page.0).entered();
    let mut driver = shared.driver();
    loop {
        let miss = driver.machine.miss(page, memory);
        match miss {
            // With `--coherence invalidate`, committed data stays on the stations, so the page
            // server may never have had this version. Treat that as an ordinary conflict.
            Miss::SnapshotTooOld if driver.machine.retains_writes() => return Err(Retry::Conflict),
            Miss::SnapshotTooOld => return Err(Retry::SnapshotTooOld),
            Miss::SessionLost => return Err(Retry::SessionLost),
            Miss::Installed | Miss::Pending => {}
        }
        // Send the request first, and prepare memory for the pages while it is in flight.
        driver.send_pending();
        if let Some(requested) = driver.machine.take_new_window() {
            memory.prepare(requested);
        }
        if miss == Miss::Installed {
            return Ok(());
        }
        let arrived = driver.wait(None, |machine| machine.has_arrived(page));
        arrived.map_err(|_| Retry::SessionLost)?;
        driver.metrics.record_miss();
    }
}
