//! The program's locks, and the internal locks that protect PARMACS objects.
//!
//! With host-shared memory, a program's lock is the word that the macros declare, and it is
//! checkpointed with the rest of memory. Otherwise it is a team lock whose id is derived from its
//! address, and the word stays zero.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::ops::Range;
use std::sync::Once;

use plurix::team::{LockWord, Worker};
use plurix_jobs::Layout;

use crate::memory::{self, HELD_LOCKS_MAX, SlotState, field_ptr, sync_id};
use crate::stdio;
use crate::thread_state::ThreadState;
use crate::worker::{self, or_exit, with_worker};

/// A lock, identified by the address of a variable in the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lock(u64);

/// Tag bit for the runtime's own locks, which protect PARMACS objects. Their address is that of the
/// protected object, so there is no lock word at it.
const IS_INTERNAL: u64 = 1 << 63;

/// The locks that this worker holds.
static HELD: ThreadState<Vec<Lock>> = ThreadState::new(Vec::new());
/// The address range that is host-shared memory. Empty if each worker has a private view.
static HOST_SHARED_RANGE: ThreadState<Range<usize>> = ThreadState::new(0..0);

impl Lock {
    /// Returns the lock that the program declared at this address.
    pub(crate) fn at(lock: *mut c_void) -> Self {
        Self(lock.addr() as u64)
    }

    /// Returns the internal lock that protects `words`.
    pub(crate) fn internal<T>(words: *mut T) -> Self {
        Self(words.addr() as u64 | IS_INTERNAL)
    }

    fn address(self) -> usize {
        (self.0 & !IS_INTERNAL) as usize
    }

    /// Returns the lock word, if it is aligned and lies within `addresses`.
    #[inline]
    fn word_in(self, addresses: Range<usize>) -> Option<&'static LockWord> {
        // For an internal lock, the `IS_INTERNAL` bit makes the range check below fail.
        let address = self.0 as usize;
        let is_word =
            addresses.contains(&address) && address.is_multiple_of(align_of::<LockWord>());
        let word: *const LockWord = std::ptr::with_exposed_provenance(address);
        // SAFETY: the job's memory stays mapped for the lifetime of the process, and a variable
        // that is declared as a lock is only accessed atomically.
        is_word.then(|| unsafe { &*word })
    }

    /// Returns the lock word, if it lies in host-shared memory.
    #[inline]
    fn word(self) -> Option<&'static LockWord> {
        // SAFETY: the closure only reads the range.
        self.word_in(unsafe { HOST_SHARED_RANGE.with(|range| range.clone()) })
    }

    fn acquire(self, worker: &mut Worker<'_>) -> plurix::Result<()> {
        match self.word() {
            Some(word) if worker.acquire_word(word)? => Ok(()),
            _ => worker.acquire(sync_id(self.address())),
        }
    }

    /// Reacquires a lock that the worker held at the checkpoint, before any worker resumes. The
    /// lock word is rewritten, because the team may have switched to or from host-shared memory
    /// since the checkpoint.
    fn reacquire(self, worker: &mut Worker<'_>, layout: Layout) -> plurix::Result<()> {
        if let Some(word) = self.word_in(layout.full_range()) {
            word.restore(worker.shares_host_memory());
        }
        match self.word() {
            Some(_) => Ok(()),
            None => worker.acquire(sync_id(self.address())),
        }
    }
}

/// Acquires `lock`, blocking until it is free.
#[inline]
pub(crate) fn acquire(lock: Lock) {
    if !lock.word().is_some_and(LockWord::try_lock) {
        acquire_slow(lock);
    }
    // SAFETY: no other reference to the list exists during the closure.
    unsafe { HELD.with(|held| held.push(lock)) };
}

/// Slow path of [`acquire`]. It is out of line so that the fast path, which lengthens every
/// critical section, is only a few instructions.
#[inline(never)]
fn acquire_slow(lock: Lock) {
    with_worker(|worker| or_exit(lock.acquire(worker)));
}

/// Releases `lock`. Only warns if this worker does not hold it.
#[inline]
pub(crate) fn release(lock: Lock) {
    // SAFETY: no other reference to the list exists during the closure.
    let is_held = unsafe {
        HELD.with(|held| {
            let position = held.iter().rposition(|held| *held == lock);
            position.map(|at| held.swap_remove(at)).is_some()
        })
    };
    if !is_held {
        return warn_not_held();
    }
    stdio::publish_if_buffered();
    match lock.word() {
        Some(word) => word.unlock(),
        None => with_worker(|worker| worker.release(sync_id(lock.address()))),
    }
}

#[cold]
fn warn_not_held() {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        stdio::notify_launcher(&format!(
            "worker {} released a lock that it does not hold; the release was ignored\n",
            worker::index()
        ));
    });
}

/// Returns whether this worker holds any lock.
pub(crate) fn holds_any() -> bool {
    // SAFETY: no other reference to the list exists during the closure.
    unsafe { HELD.with(|held| !held.is_empty()) }
}

#[unsafe(no_mangle)]
extern "C" fn plurix_lock(lock: *mut c_void) {
    worker::restart_if_workers_missing();
    acquire(Lock::at(lock));
}

#[unsafe(no_mangle)]
extern "C" fn plurix_unlock(lock: *mut c_void) {
    release(Lock::at(lock));
}

/// Records the held locks in the slot state, so that a restarted worker can reacquire them.
pub(crate) fn save(slot: *mut SlotState) {
    // SAFETY: no other reference to the list exists during the closure.
    let held = unsafe { HELD.with(|held| held.clone()) };
    let count = held.len();
    if count > HELD_LOCKS_MAX {
        let text = format!(
            "worker {} holds {count} locks at a barrier, but a checkpoint can record only \
             {HELD_LOCKS_MAX}; release some of them before the barrier",
            worker::index()
        );
        crate::exit::finish_job(1, Some(&text));
    }
    for (index, lock) in held.into_iter().enumerate() {
        // SAFETY: the slot state belongs to this worker.
        unsafe { memory::set(field_ptr!(slot, SlotState, held_locks[index]), lock.0) };
    }
    // SAFETY: as above.
    unsafe { memory::set(field_ptr!(slot, SlotState, held_count), count as u64) };
}

/// Selects the lock implementation for this process, and reacquires the locks held at the
/// checkpoint. Must be called before any worker resumes.
pub(crate) fn restore(worker: &mut Worker<'_>, layout: Layout) -> plurix::Result<()> {
    if worker.shares_host_memory() {
        // SAFETY: no other reference to the range exists during the closure.
        unsafe { HOST_SHARED_RANGE.with(|range| *range = layout.full_range()) };
    }
    let slot = memory::slot_state(layout, worker.index());
    // SAFETY: the slot state belongs to this worker.
    let count = unsafe { memory::get(field_ptr!(slot, SlotState, held_count)) } as usize;
    for index in 0..count.min(HELD_LOCKS_MAX) {
        // SAFETY: as above.
        let lock = Lock(unsafe { memory::get(field_ptr!(slot, SlotState, held_locks[index])) });
        lock.reacquire(worker, layout)?;
        // SAFETY: no other reference to the list exists during the closure.
        unsafe { HELD.with(|held| held.push(lock)) };
    }
    Ok(())
}
