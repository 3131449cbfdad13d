//! Local memory of a station: the transactional heap with its read sets, undo log and write sets,
//! and the page-fault-driven view that applications access with ordinary loads and stores. This
//! crate and [`plurix_sys`] contain the unsafe code of Plurix's core.
//!
//! A transaction on [`HeapMemory`] updates memory *in place*. Each access tests a bit in a software
//! page table, which takes nanoseconds and causes no page fault:
//!
//! ```text
//!  read(offset) ──► cache line marked read? ──yes─────────────────────────────► &T
//!                        └─no─► page present? ─no─► Missing (fetch, install, retry)
//!                                     └─yes─► mark ───────────────────────────► &T
//!  open(offset) ──► cache line marked read and saved? ─yes────────────────────► &mut T
//!                        └─no─► page present? ─► save to the undo log, mark ──► &mut T
//!  end:  write_set() = bytes that differ from the undo log, plus all blind writes
//!        rollback()  = restore the undo log          finish() = discard the undo log
//! ```
//!
//! # Soundness of references into the heap
//!
//! The heap returns plain references while the application and the protocol continue to write to
//! it. The following rules keep those references valid.
//!
//! 1. **The memory has a single owner.** The heap is anonymous memory, or a memfd that is mapped
//!    once and closed. `MADV_DONTFORK` hides it from child processes. Only the owning
//!    `HeapMemory`, which is `!Sync`, can access the mapping.
//! 2. **Writing to a present page requires `&mut self`.** [`write`](HeapMemory::write),
//!    [`apply`](HeapMemory::apply), [`evict`](HeapMemory::evict), [`open`](HeapMemory::open),
//!    [`overwrite`](HeapMemory::overwrite) and [`rollback`](HeapMemory::rollback) borrow the whole
//!    heap exclusively. No earlier reference is live when they write, and the `&mut T` returned by
//!    `open` is the only reference into the heap during its lifetime.
//! 3. **`&self` methods write only to absent pages.** [`install`](HeapMemory::install) fills a page
//!    during a transaction, while references into other pages are live. It panics on a present
//!    page, even in release builds, and references only ever point into present pages.
//! 4. **A reference covers only the requested bytes.** The whole mapping exists only as a raw
//!    pointer. A reference spans one `T`, slice, cache line or page.
//! 5. **Every byte is initialized, and every bit pattern is a valid `T`.** The kernel provides
//!    zeroed pages. `FromBytes` accepts any bytes, `IntoBytes` (required for writes) rules out
//!    padding, and `Immutable` rules out interior mutability.
//! 6. **Offsets are untrusted.** An offset may come from an application bug or from heap contents,
//!    so every access checks bounds and alignment and returns an [`AccessError`] on failure.
//! 7. **Simultaneous slices are checked at run time.** [`HeapSlices`] borrows the heap exclusively
//!    and rejects conflicting slices, using the same borrow table as a view (see below).
//!
//! The pointer code is also tested under Miri and AddressSanitizer, with an emulated backend that
//! replaces the mappings with an ordinary allocation ([`HeapMemory::emulated`]). The backend is
//! selected at run time because the simulator needs many small heaps in one process. Miri always
//! uses the emulated backend.
//!
//! # Page-based shared memory
//!
//! A [`View`] holds the regions that the application accesses directly, without transactions. Its
//! memory is mapped twice. The application uses a mapping whose page protection the protocol
//! controls. The protocol uses the *alias* mapping, which is always writable. An access that
//! violates the protection raises a signal in the faulting thread. The signal handler calls the
//! protocol ([`FaultHandler`]) and then retries the instruction:
//!
//! ```text
//!  load ──► readable? ──yes──► done                    store ──► writable? ──yes──► done
//!             └─no─► trap ─► FaultHandler::fault ─► fill, set_access(Read) ──► retry load
//!                                            create_twin, set_access(Write) ──► retry store
//!  publish:     set_access(Read), diff against the twin ──► the page's home applies the diff
//!  invalidate:  set_access(None) ──► the next load faults again
//! ```
//!
//! 1. **References are borrowed by byte range.** [`ViewHandle::slice`] and
//!    [`ViewHandle::slice_mut`] are the only sources of references. A borrow table rejects
//!    conflicting borrows across all threads of the station.
//! 2. **The protocol creates no references into the application mapping.** It accesses the alias as
//!    atomic words and fills a page only while the page is inaccessible. In an accessible page it
//!    writes exactly the bytes that another station changed, using byte stores or masked vector
//!    stores.
//! 3. **Other stations do not modify borrowed bytes.** Weak consistency guarantees this for
//!    data-race-free programs that drop their slices before they synchronize. The application is
//!    responsible for meeting this condition.
//! 4. **The signal handler only interrupts application code**, never an allocator or code that
//!    holds a Plurix lock, and it runs on an alternate stack ([`with_fault_stack`]). It preserves
//!    `errno` and aborts on panic. It forwards faults outside any view to the previous handler, so
//!    a wild pointer still terminates the process.
//!
//! Pages are protected with userfaultfd, or with `mprotect` where userfaultfd is not permitted
//! ([`Mechanism`]). An emulated view, used for simulation and Miri, returns errors instead of
//! faulting.
//!
//! The crate also contains [`simd`], a matrix multiplication kernel that needs unsafe code.

mod borrows;
mod error;
mod heap;
mod protocol_impls;
pub mod simd;
mod simd_compare;
mod sys;
#[cfg(test)]
mod testing;
mod view;

use std::sync::{Mutex, MutexGuard, PoisonError};

use plurix_wire::{HEAP_BYTES_MAX, PAGE_BYTES, PageNumber};

pub use borrows::{BorrowKind, Borrowed, BorrowedRange, Exclusive, Shared};
pub use error::{AccessError, Error};
pub use heap::{HeapMemory, HeapSlices};
pub use view::{
    Access, Cell, FaultHandler, Mechanism, Number, PageRange, View, ViewHandle, with_fault_stack,
};

/// Returns the byte offset of `page` in a heap or view.
fn page_offset(page: PageNumber) -> usize {
    page.0 as usize * PAGE_BYTES
}

fn round_to_pages(bytes: u64) -> u64 {
    let bytes = bytes.clamp(1, HEAP_BYTES_MAX);
    bytes.next_multiple_of(PAGE_BYTES as u64)
}

/// Locks `mutex`, even if a thread has panicked while holding it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Panics if a `T` cannot be stored in a heap or view. Callers evaluate this at compile time.
const fn assert_storable<T>() {
    assert!(size_of::<T>() > 0, "zero-sized types are not supported");
    let fits_page = align_of::<T>() <= PAGE_BYTES;
    assert!(fits_page, "alignment must not exceed the page size");
}
