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

use crate::console;
use crate::life::{self, or_end, with_worker};
use crate::memory::{self, HELD_MAX, Seat, at, name};
use crate::own::Own;

/// A lock, by the address of what the program has declared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lock(u64);

/// It is beside the words at that address, which have another meaning.
const IS_BESIDE: u64 = 1 << 63;

/// The locks that this worker has.
static HELD: Own<Vec<Lock>> = Own::new(Vec::new());
/// The addresses at which all workers have the same memory; none if each has its own.
static COMMON: Own<Range<usize>> = Own::new(0..0);

impl Lock {
    /// The program's own.
    pub(crate) fn at(lock: *mut c_void) -> Self {
        Self(lock.addr() as u64)
    }

    /// One for whoever changes these words.
    pub(crate) fn beside<T>(words: *mut T) -> Self {
        Self(words.addr() as u64 | IS_BESIDE)
    }

    fn address(self) -> usize {
        (self.0 & !IS_BESIDE) as usize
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
        self.word_in(unsafe { COMMON.with(|common| common.clone()) })
    }

    fn take(self, worker: &mut Worker<'_>) -> plurix::Result<()> {
        match self.word() {
            Some(word) if worker.acquire_word(word)? => Ok(()),
            _ => worker.acquire(name(self.address())),
        }
    }

    /// As [`take`](Self::take), for a worker that had it at the recovery line; nobody else runs yet. There may have been
    /// common memory then, and not now, or the other way round.
    fn take_again(self, worker: &mut Worker<'_>, layout: Layout) -> plurix::Result<()> {
        if let Some(word) = self.word_in(layout.whole()) {
            word.restore(worker.has_common_memory());
        }
        match self.word() {
            Some(_) => Ok(()),
            None => worker.acquire(name(self.address())),
        }
    }
}

/// Takes a lock, as soon as nobody has it.
#[inline]
pub(crate) fn take(lock: Lock) {
    if !lock.word().is_some_and(LockWord::try_take) {
        wait_for(lock);
    }
    // SAFETY: nothing else looks at it meanwhile.
    unsafe { HELD.with(|held| held.push(lock)) };
}

/// Apart from [`take`], which is then a few instructions: others wait for each one that a lock is held for.
#[inline(never)]
fn wait_for(lock: Lock) {
    with_worker(|worker| or_end(lock.take(worker)));
}

/// Gives a lock back, if this worker has it.
#[inline]
pub(crate) fn give_back(lock: Lock) {
    // SAFETY: nothing else looks at it meanwhile.
    let is_held = unsafe {
        HELD.with(|held| {
            let at = held.iter().rposition(|held| *held == lock);
            at.map(|at| held.swap_remove(at)).is_some()
        })
    };
    if !is_held {
        return tell_not_held();
    }
    console::publish_what_is_held();
    match lock.word() {
        Some(word) => word.give_back(),
        None => with_worker(|worker| worker.release(name(lock.address()))),
    }
}

#[cold]
fn tell_not_held() {
    static TOLD: Once = Once::new();
    TOLD.call_once(|| {
        console::tell_host(&format!(
            "worker {} gives back a lock that it does not have: if another one has it, it stays locked\n",
            life::index()
        ));
    });
}

/// Whether this worker has any.
pub(crate) fn has_one() -> bool {
    // SAFETY: nothing else looks at it meanwhile.
    unsafe { HELD.with(|held| !held.is_empty()) }
}

#[unsafe(no_mangle)]
extern "C" fn plurix_lock(lock: *mut c_void) {
    life::see_to_workers();
    take(Lock::at(lock));
}

#[unsafe(no_mangle)]
extern "C" fn plurix_unlock(lock: *mut c_void) {
    give_back(Lock::at(lock));
}

/// Writes down which locks this worker has, for whoever goes on with its work.
pub(crate) fn save(seat: *mut Seat) {
    // SAFETY: nothing else looks at it meanwhile.
    let held = unsafe { HELD.with(|held| held.clone()) };
    let count = held.len();
    if count > HELD_MAX {
        let text = format!(
            "worker {} holds {count} locks at a barrier, but a checkpoint can record only \
             {HELD_MAX}; release some of them before the barrier",
            life::index()
        );
        crate::ending::finish(1, Some(&text));
    }
    for (index, lock) in held.into_iter().enumerate() {
        // SAFETY: the seat is the worker's own.
        unsafe { memory::set(at!(seat, Seat, held[index]), lock.0) };
    }
    // SAFETY: as above.
    unsafe { memory::set(at!(seat, Seat, held_count), count as u64) };
}

/// Finds out what locks are in this process, and takes those again that this worker had; nobody else runs yet.
pub(crate) fn begin(worker: &mut Worker<'_>, layout: Layout) -> plurix::Result<()> {
    if worker.has_common_memory() {
        // SAFETY: nothing else looks at it meanwhile.
        unsafe { COMMON.with(|common| *common = layout.whole()) };
    }
    let seat = memory::seat(layout, worker.index());
    // SAFETY: the seat is the worker's own.
    let count = unsafe { memory::get(at!(seat, Seat, held_count)) } as usize;
    for index in 0..count.min(HELD_MAX) {
        // SAFETY: as above.
        let lock = Lock(unsafe { memory::get(at!(seat, Seat, held[index])) });
        lock.take_again(worker, layout)?;
        // SAFETY: nothing else looks at it meanwhile.
        unsafe { HELD.with(|held| held.push(lock)) };
    }
    Ok(())
}
