//! From a page fault to the protocol.
//!
//! ```text
//!   program's load ──trap──► handler ──► slot of the address ──► open enough? put back ──┐
//!                                            │                     │ no                  │
//!                                            │ none of ours        ▼                     ▼
//!                                            ▼                  Faults::fault ──────► try again
//!                                 what was there before
//! ```
//!
//! The handler runs in the thread that faulted, at an instruction of the program that touches a
//! view, hence in no allocator and under no lock of ours: it may do what any function may, provided
//! that the thread has a stack for it ([`with_fault_stack`](crate::with_fault_stack)).
//!
//! Views are found in a table of fixed size without a lock. Who enters a slot counts itself in, takes
//! its own reference to what is behind, and counts itself out; who empties the slot waits for those
//! few instructions, not for the protocol. So a view can be dropped while others fault on it, and
//! even by the callback itself.

#![allow(unsafe_code)]

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;

use plurix_wire::{PAGE_BYTES, PageNumber};

use super::{Access, Inner, Mechanism};
use crate::Error;
use crate::sys::{self, Trap};

/// Views that are served at a time, in one process.
const VIEWS_MAX: usize = 64;

/// Answers page faults.
pub trait FaultHandler: Send + Sync {
    /// The program wants to load from `page`, or to store to it, and may not yet. On return the
    /// instruction is tried again, whatever was done; so whoever does nothing is asked for ever.
    ///
    /// Runs in the thread that faulted, on its alternate stack. It may wait, lock and talk to others,
    /// but must not touch the program's side of any view, nor unwind: a panic aborts the process.
    fn fault(&self, page: PageNumber, required: Access);
}

/// What is behind a slot.
struct RegisteredView {
    inner: Weak<Inner>,
    /// Who is asked, until the protocol is gone; held for no longer than it takes to look.
    handler: Mutex<Option<Arc<dyn FaultHandler>>>,
}

/// One view that is served, or none if `end` is zero.
struct Slot {
    start: AtomicUsize,
    end: AtomicUsize,
    /// Handlers that are looking.
    readers: AtomicUsize,
    /// Made by `Arc::into_raw`; stays until nobody looks.
    entry: AtomicPtr<RegisteredView>,
}

/// How many slots are in use: for those who need not look if none is.
static REGISTERED_VIEWS: AtomicUsize = AtomicUsize::new(0);

static SLOTS: [Slot; VIEWS_MAX] = [const {
    Slot {
        start: AtomicUsize::new(0),
        end: AtomicUsize::new(0),
        readers: AtomicUsize::new(0),
        entry: AtomicPtr::new(ptr::null_mut()),
    }
}; VIEWS_MAX];

/// Held while slots are filled or emptied; tells whether faults are caught.
static HANDLER_INSTALLED: Mutex<bool> = Mutex::new(false);

/// A view in the table, until it is dropped: with the memory, not with the protocol, for a thread may
/// have trapped just before the view was opened for ever, and come to the handler long after.
pub(super) struct Registration {
    slot: &'static Slot,
    entry: Arc<RegisteredView>,
}

impl Registration {
    pub(super) fn new(inner: &Arc<Inner>) -> Result<Self, Error> {
        let mut is_installed = HANDLER_INSTALLED
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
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
        // Last: with it the slot is in use.
        slot.end.store(end, Ordering::SeqCst);
        REGISTERED_VIEWS.fetch_add(1, Ordering::SeqCst);
        Ok(Self { slot, entry })
    }

    /// Has `handler` asked from now on, or nobody.
    pub(super) fn set_handler(&self, handler: Option<Arc<dyn FaultHandler>>) {
        let mut current = self.entry.lock();
        let previous = std::mem::replace(&mut *current, handler);
        // What others drop may do anything.
        drop(current);
        drop(previous);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let slots = HANDLER_INSTALLED
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        REGISTERED_VIEWS.fetch_sub(1, Ordering::SeqCst);
        self.slot.end.store(0, Ordering::SeqCst);
        // Who counted itself in before may have seen the end that was there; who comes later sees
        // that there is none.
        while self.slot.readers.load(Ordering::SeqCst) != 0 {
            thread::yield_now();
        }
        let entry = self.slot.entry.swap(ptr::null_mut(), Ordering::SeqCst);
        drop(slots);
        // SAFETY: made by `into_raw`, taken out once, and nobody looks at it any more.
        drop(unsafe { Arc::from_raw(entry) });
    }
}

impl RegisteredView {
    fn lock(&self) -> MutexGuard<'_, Option<Arc<dyn FaultHandler>>> {
        self.handler.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Slot {
    fn contains(&self, address: usize) -> bool {
        // The end first: if it is that of a view, the start read afterwards is of the same one, or of
        // a later one that is there by now.
        let end = self.end.load(Ordering::SeqCst);
        address < end && address >= self.start.load(Ordering::SeqCst)
    }

    /// What is behind the slot, if it holds `address`.
    fn lookup(&self, address: usize) -> Option<Arc<RegisteredView>> {
        if !self.contains(address) {
            return None;
        }
        self.readers.fetch_add(1, Ordering::SeqCst);
        let found = self.contains(address).then(|| {
            let entry = self.entry.load(Ordering::SeqCst).cast_const();
            // SAFETY: the slot is in use, so this came from `into_raw`; and it stays, for who empties
            // the slot waits until nobody looks.
            unsafe { Arc::increment_strong_count(entry) };
            // SAFETY: for the reference just counted.
            unsafe { Arc::from_raw(entry) }
        });
        self.readers.fetch_sub(1, Ordering::SeqCst);
        found
    }
}

/// Whether there is any view that is served.
#[cfg(all(target_os = "linux", not(miri)))]
#[inline]
pub(crate) fn is_any_view_registered() -> bool {
    REGISTERED_VIEWS.load(Ordering::Relaxed) > 0
}

/// The parts of `addresses` that lie in views that are served.
#[cfg(all(target_os = "linux", not(miri)))]
pub(super) fn ranges_in_views(addresses: &Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let in_use = SLOTS.iter().filter_map(|slot| {
        let end = slot.end.load(Ordering::SeqCst);
        (end > 0).then(|| slot.start.load(Ordering::SeqCst)..end)
    });
    in_use
        .take(REGISTERED_VIEWS.load(Ordering::Relaxed))
        .map(|view| addresses.start.max(view.start)..addresses.end.min(view.end))
        .filter(|overlap| overlap.start < overlap.end)
}

/// Serves a fault, if it is of a view.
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
        // What faults although it may be read is a store.
        None if inner.access_at(page) == Access::None => Access::Read,
        None => Access::Write,
    };
    if inner.try_remap(page, required) {
        return true;
    }
    let handler = entry.lock().clone();
    let Some(handler) = handler else {
        // The protocol has gone since the look above, and opened everything before it went.
        return inner.try_remap(page, required);
    };
    let call = AssertUnwindSafe(|| handler.fault(PageNumber(page as u32), required));
    if catch_unwind(call).is_err() {
        sys::abort("plurix: the handler of a page fault panicked; the process ends\n");
    }
    true
}
