//! Dispatches page faults from the signal handler to the protocol.
//!
//! ```text
//!   load or store ──trap──► find view ──► access already granted? ──yes──► remap ──┐
//!                               │                  │ no                            │
//!                               │ not found        ▼                               ▼
//!                               ▼           FaultHandler::fault ───────────────► retry
//!                    previous signal handler
//! ```
//!
//! The handler runs in the faulting thread, at an application instruction that accesses a view. It
//! therefore never interrupts an allocator or code that holds a Plurix lock, and may run arbitrary
//! code, provided that the thread has a large enough signal stack
//! ([`with_fault_stack`](crate::with_fault_stack)).
//!
//! Views are looked up without locking in a fixed-size table. A reader increments the slot's reader
//! count, clones the slot's `Arc`, and decrements the count. Unregistering waits only for these few
//! instructions, not for the protocol. A view can therefore be dropped while other threads fault on
//! it, even from within the callback.

#![allow(unsafe_code)]

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::{ptr, thread};

use plurix_wire::{PAGE_BYTES, PageNumber};

use super::{Access, Inner, Mechanism};
use crate::sys::{self, Trap};
use crate::{Error, lock};

/// Maximum number of views that one process can register for fault handling.
const VIEWS_MAX: usize = 64;

/// Resolves page faults in a view.
pub trait FaultHandler: Send + Sync {
    /// Called when the application accesses `page` without the `required` access level. The
    /// instruction is always retried afterward, so a handler that does nothing is called forever.
    ///
    /// This runs on the faulting thread's alternate stack. It may block, take locks and
    /// communicate, but must not access the application mapping of any view. A panic aborts the
    /// process.
    fn fault(&self, page: PageNumber, required: Access);
}

/// A view and its fault handler, as referenced by a [`Slot`].
struct RegisteredView {
    inner: Weak<Inner>,
    /// `None` after the [`View`](super::View) is dropped. The lock is only held to clone or replace
    /// the handler.
    handler: Mutex<Option<Arc<dyn FaultHandler>>>,
}

/// An entry in the table of registered views. The slot is free if `end` is zero.
struct Slot {
    start: AtomicUsize,
    end: AtomicUsize,
    /// Number of signal handlers that are currently reading `entry`.
    readers: AtomicUsize,
    /// Pointer from `Arc::into_raw`. It is not released until `readers` is zero.
    entry: AtomicPtr<RegisteredView>,
}

static SLOTS: [Slot; VIEWS_MAX] = [const {
    Slot {
        start: AtomicUsize::new(0),
        end: AtomicUsize::new(0),
        readers: AtomicUsize::new(0),
        entry: AtomicPtr::new(ptr::null_mut()),
    }
}; VIEWS_MAX];

/// Whether the signal handler is installed. The lock also serializes changes to the slots.
static HANDLER_INSTALLED: Mutex<bool> = Mutex::new(false);

/// Keeps a view registered for fault handling until it is dropped. It must live as long as the
/// view's memory, which can outlive the `View`, because a thread may trap just before the view is
/// abandoned and enter the signal handler much later.
pub(super) struct Registration {
    slot: &'static Slot,
    entry: Arc<RegisteredView>,
}

impl Registration {
    pub(super) fn new(inner: &Arc<Inner>) -> Result<Self, Error> {
        let mut is_installed = lock(&HANDLER_INSTALLED);
        if !*is_installed {
            sys::install_fault_handler(dispatch_fault)
                .map_err(|source| Error::FaultSetup { source })?;
            *is_installed = true;
        }
        let mut slots = SLOTS.iter();
        let free = slots.find(|slot| slot.end.load(Ordering::SeqCst) == 0);
        let slot = free.ok_or(Error::TooManyViews { max: VIEWS_MAX })?;
        let Range { start, end } = inner.memory.addresses();
        let entry = Arc::new(RegisteredView {
            inner: Arc::downgrade(inner),
            handler: Mutex::default(),
        });
        let raw = Arc::into_raw(Arc::clone(&entry));
        slot.entry.store(raw.cast_mut(), Ordering::SeqCst);
        slot.start.store(start, Ordering::SeqCst);
        // Store `end` last, because it publishes the slot.
        slot.end.store(end, Ordering::SeqCst);
        Ok(Self { slot, entry })
    }

    /// Sets or clears the view's fault handler.
    pub(super) fn set_handler(&self, handler: Option<Arc<dyn FaultHandler>>) {
        let mut current = lock(&self.entry.handler);
        let previous = std::mem::replace(&mut *current, handler);
        // Unlock first, because the old handler's destructor may run arbitrary code.
        drop(current);
        drop(previous);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let slots = lock(&HANDLER_INSTALLED);
        self.slot.end.store(0, Ordering::SeqCst);
        // Wait for readers that may have seen the old `end`. Later readers see an empty slot.
        while self.slot.readers.load(Ordering::SeqCst) != 0 {
            thread::yield_now();
        }
        let entry = self.slot.entry.swap(ptr::null_mut(), Ordering::SeqCst);
        drop(slots);
        // SAFETY: the pointer came from `Arc::into_raw`, is reclaimed only once, and has no
        // readers.
        drop(unsafe { Arc::from_raw(entry) });
    }
}

impl Slot {
    fn contains(&self, address: usize) -> bool {
        // Load `end` first. If it belongs to a view, the `start` loaded afterward belongs to the
        // same view or to a newer one.
        let end = self.end.load(Ordering::SeqCst);
        address < end && address >= self.start.load(Ordering::SeqCst)
    }

    /// Returns the slot's view if it contains `address`.
    fn lookup(&self, address: usize) -> Option<Arc<RegisteredView>> {
        if !self.contains(address) {
            return None;
        }
        self.readers.fetch_add(1, Ordering::SeqCst);
        let found = self.contains(address).then(|| {
            let entry = self.entry.load(Ordering::SeqCst).cast_const();
            // SAFETY: the slot is occupied, so the pointer came from `Arc::into_raw`. It stays
            // valid because unregistering waits until there are no readers.
            unsafe { Arc::increment_strong_count(entry) };
            // SAFETY: this takes ownership of the reference that was just added.
            unsafe { Arc::from_raw(entry) }
        });
        self.readers.fetch_sub(1, Ordering::SeqCst);
        found
    }
}

/// Handles a page fault. Returns `false` if the fault does not belong to a view.
fn dispatch_fault(trap: Trap, address: usize, is_store: Option<bool>) -> bool {
    let Some(entry) = SLOTS.iter().find_map(|slot| slot.lookup(address)) else {
        return false;
    };
    let Some(inner) = entry.inner.upgrade() else {
        return false;
    };
    let expected = match inner.mechanism {
        Mechanism::Userfault => Trap::Bus,
        Mechanism::Mprotect => Trap::Segv,
        Mechanism::Emulated => return false,
    };
    if trap != expected {
        return false;
    }
    let Some(page) = inner.memory.offset_of(address).map(|at| at / PAGE_BYTES) else {
        return false;
    };
    let required = match is_store {
        Some(true) => Access::Write,
        Some(false) => Access::Read,
        // The CPU did not report the access type. Assume a load if the page is inaccessible. A
        // fault on a readable page must be a store.
        None if inner.access_at(page) == Access::None => Access::Read,
        None => Access::Write,
    };
    if inner.try_remap(page, required) {
        return true;
    }
    let handler = lock(&entry.handler).clone();
    let Some(handler) = handler else {
        // The `View` was dropped concurrently. It unprotected all pages before removing its
        // handler, so the access can be retried.
        return inner.try_remap(page, required);
    };
    let call = AssertUnwindSafe(|| handler.fault(PageNumber(page as u32), required));
    if catch_unwind(call).is_err() {
        sys::abort("plurix: page fault handler panicked; aborting\n");
    }
    true
}
