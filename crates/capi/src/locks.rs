//! Locks of the program, and those that the library needs beside its words.
//!
//! Where all workers have the same memory, a lock of the program is the word that the macros declare, and recovery lines have it
//! with the rest. Else workers know it by a name, and its word stays zero.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::ops::Range;
use std::sync::Once;

use plurix::team::{LockWord, Worker};
use plurix_programs::Layout;

use crate::memory::{self, HELD_LOCKS_MAX, SlotState, field_ptr, sync_id};
use crate::stdio;
use crate::thread_state::ThreadState;
use crate::worker::{self, or_exit, with_worker};

/// A lock, by the address of what the program has declared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lock(u64);

/// It is beside the words at that address, which have another meaning.
const IS_INTERNAL: u64 = 1 << 63;

/// The locks that this worker has.
static HELD: ThreadState<Vec<Lock>> = ThreadState::new(Vec::new());
/// The addresses at which all workers have the same memory; none if each has its own.
static HOST_SHARED_RANGE: ThreadState<Range<usize>> = ThreadState::new(0..0);

impl Lock {
    /// The program's own.
    pub(crate) fn at(lock: *mut c_void) -> Self {
        Self(lock.addr() as u64)
    }

    /// One for whoever changes these words.
    pub(crate) fn internal<T>(words: *mut T) -> Self {
        Self(words.addr() as u64 | IS_INTERNAL)
    }

    fn address(self) -> usize {
        (self.0 & !IS_INTERNAL) as usize
    }

    /// Its word, if that lies within these addresses of the program's memory.
    #[inline]
    fn word_in(self, addresses: Range<usize>) -> Option<&'static LockWord> {
        // One that is beside its words is in no such range.
        let address = self.0 as usize;
        let is_word =
            addresses.contains(&address) && address.is_multiple_of(align_of::<LockWord>());
        let word: *const LockWord = std::ptr::with_exposed_provenance(address);
        // SAFETY: the program's memory is mapped for the life of the process, and what it has declared as a lock is
        // reached by atomic accesses alone.
        is_word.then(|| unsafe { &*word })
    }

    /// Its word, if all workers have the same one.
    #[inline]
    fn word(self) -> Option<&'static LockWord> {
        // SAFETY: only numbers are read.
        self.word_in(unsafe { HOST_SHARED_RANGE.with(|range| range.clone()) })
    }

    fn acquire(self, worker: &mut Worker<'_>) -> plurix::Result<()> {
        match self.word() {
            Some(word) if worker.acquire_word(word)? => Ok(()),
            _ => worker.acquire(sync_id(self.address())),
        }
    }

    /// As [`acquire`](Self::acquire), for a worker that had it at the recovery line; nobody else runs yet. There may have been
    /// common memory then, and not now, or the other way round.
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

/// Takes a lock, as soon as nobody has it.
#[inline]
pub(crate) fn acquire(lock: Lock) {
    if !lock.word().is_some_and(LockWord::try_lock) {
        acquire_slow(lock);
    }
    // SAFETY: nothing else looks at it meanwhile.
    unsafe { HELD.with(|held| held.push(lock)) };
}

/// Apart from [`acquire`], which is then a few instructions: others wait for each one that a lock is held for.
#[inline(never)]
fn acquire_slow(lock: Lock) {
    with_worker(|worker| or_exit(lock.acquire(worker)));
}

/// Gives a lock back, if this worker has it.
#[inline]
pub(crate) fn release(lock: Lock) {
    // SAFETY: nothing else looks at it meanwhile.
    let is_held = unsafe {
        HELD.with(|held| {
            let position = held.iter().rposition(|held| *held == lock);
            position
                .map(|position| held.swap_remove(position))
                .is_some()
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
            "worker {} gives back a lock that it does not have: if another one has it, it stays locked\n",
            worker::index()
        ));
    });
}

/// Whether this worker has any.
pub(crate) fn holds_any() -> bool {
    // SAFETY: nothing else looks at it meanwhile.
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

/// Writes down which locks this worker has, for whoever goes on with its work.
pub(crate) fn save(slot: *mut SlotState) {
    // SAFETY: nothing else looks at it meanwhile.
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
        // SAFETY: the seat is the worker's own.
        unsafe { memory::set(field_ptr!(slot, SlotState, held_locks[index]), lock.0) };
    }
    // SAFETY: as above.
    unsafe { memory::set(field_ptr!(slot, SlotState, held_count), count as u64) };
}

/// Finds out what locks are in this process, and takes those again that this worker had; nobody else runs yet.
pub(crate) fn restore(worker: &mut Worker<'_>, layout: Layout) -> plurix::Result<()> {
    if worker.shares_host_memory() {
        // SAFETY: nothing else looks at it meanwhile.
        unsafe { HOST_SHARED_RANGE.with(|range| *range = layout.full_range()) };
    }
    let slot = memory::slot_state(layout, worker.index());
    // SAFETY: the seat is the worker's own.
    let count = unsafe { memory::get(field_ptr!(slot, SlotState, held_count)) } as usize;
    for index in 0..count.min(HELD_LOCKS_MAX) {
        // SAFETY: as above.
        let lock = Lock(unsafe { memory::get(field_ptr!(slot, SlotState, held_locks[index])) });
        lock.reacquire(worker, layout)?;
        // SAFETY: nothing else looks at it meanwhile.
        unsafe { HELD.with(|held| held.push(lock)) };
    }
    Ok(())
}
