//! Locks that processes of one host have in common. A lock is a word: whoever finds it free takes it by one instruction, and who has to
//! wait sleeps on it. After Drepper, "Futexes are tricky" (2011), the third of its locks.
//!
//! A lock gets its place in the table when it is first taken, and keeps it: so all find it at the same one, or find that
//! there is none left for it.

#![allow(unsafe_code)]

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use super::{HostMemory, LOCKS_OFFSET, futex_wait, futex_wake};

/// Places in the table, a power of two.
pub(super) const SLOTS: usize = 1 << 17;
/// Two places share a cache line: a lock is as large in most programs.
pub(super) const SLOT_BYTES: usize = 32;
const SLOT_WORDS: usize = SLOT_BYTES / size_of::<AtomicU64>();
/// So many places are looked at for one lock.
const PROBES_MAX: usize = 64;

/// A place that no lock has. Else its word has the lock's number above, and one of these below:
const EMPTY: u64 = 0;
const FREE: u32 = 1;
const HELD: u32 = 2;
/// others sleep on it, or did.
const CONTENDED: u32 = 3;

/// So often whoever waits looks at the word before it sleeps: some microseconds, as most locks are held for less.
pub(super) const SPIN_ITERATIONS: u32 = 200;
/// Who sleeps asks after so long whether it shall wait any longer.
pub(super) const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// What came of a wish for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockResult {
    /// It is the caller's.
    Acquired,
    /// The caller did not want to wait any longer.
    Busy,
    /// There is no place for one more lock.
    TableFull,
}

/// A lock in some state, as its word has it.
const fn word(lock: u32, state: u32) -> u64 {
    (lock as u64) << 32 | state as u64
}

fn belongs_to(word: u64, lock: u32) -> bool {
    word != EMPTY && (word >> 32) as u32 == lock
}

impl HostMemory {
    /// Takes a lock if nobody has it, or gives up. The word that is most likely the lock's is changed at once: to read it first would
    /// bring its cache line twice.
    #[inline]
    pub fn try_lock(&self, lock: u32) -> LockResult {
        let (free, held) = (word(lock, FREE), word(lock, HELD));
        for slot in self.probe_slots(lock) {
            let mut found = slot.compare_exchange(free, held, Ordering::Acquire, Ordering::Relaxed);
            if found == Err(EMPTY) {
                found = slot.compare_exchange(EMPTY, held, Ordering::Acquire, Ordering::Relaxed);
            }
            match found {
                Ok(_) => return LockResult::Acquired,
                Err(found) if belongs_to(found, lock) => return LockResult::Busy,
                Err(_) => {}
            }
        }
        LockResult::TableFull
    }

    /// Takes a lock, as soon as nobody has it. While it waits, it asks now and then whether `is_canceled`.
    pub fn lock(&self, lock: u32, mut is_canceled: impl FnMut() -> bool) -> LockResult {
        for _ in 0..SPIN_ITERATIONS {
            match self.try_lock(lock) {
                LockResult::Busy => std::hint::spin_loop(),
                result => return result,
            }
        }
        let mut slots = self.probe_slots(lock);
        let Some(slot) = slots.find(|slot| belongs_to(slot.load(Ordering::Relaxed), lock)) else {
            return LockResult::TableFull;
        };
        while slot.swap(word(lock, CONTENDED), Ordering::Acquire) != word(lock, FREE) {
            futex_wait(futex_word(slot), CONTENDED, CANCEL_CHECK_INTERVAL);
            if is_canceled() {
                return LockResult::Busy;
            }
        }
        LockResult::Acquired
    }

    /// Gives a lock back; returns whether it has a place here, and somebody had it.
    #[inline]
    pub fn unlock(&self, lock: u32) -> bool {
        let (free, held) = (word(lock, FREE), word(lock, HELD));
        for slot in self.probe_slots(lock) {
            match slot.compare_exchange(held, free, Ordering::Release, Ordering::Relaxed) {
                Ok(_) => return true,
                Err(found) if found == word(lock, CONTENDED) => {
                    slot.store(free, Ordering::Release);
                    futex_wake(futex_word(slot), 1);
                    return true;
                }
                Err(found) if found == EMPTY || belongs_to(found, lock) => return false,
                Err(_) => {}
            }
        }
        false
    }

    /// Where a lock may be, the likeliest first. Locks whose numbers follow each other lie side by side, as in an array.
    fn probe_slots(&self, lock: u32) -> impl Iterator<Item = &AtomicU64> {
        let table = self.words::<AtomicU64>(LOCKS_OFFSET, SLOTS * SLOT_WORDS);
        // Fibonacci hashing, for arrays that are far apart.
        let array = (lock >> SLOTS.ilog2()).wrapping_mul(0x9e37_79b9);
        let first = (lock.wrapping_add(array)) as usize;
        (0..PROBES_MAX).map(move |probe| &table[(first + probe) % SLOTS * SLOT_WORDS])
    }
}

/// What whoever sleeps on a lock watches: the lower half of its word.
fn futex_word(slot: &AtomicU64) -> &AtomicU32 {
    let halves = slot.as_ptr().cast::<AtomicU32>();
    let lower = halves.wrapping_add(usize::from(cfg!(target_endian = "big")));
    // SAFETY: it is half of the word, which lives as long. Only the kernel reads it, by an address.
    unsafe { &*lower }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER_CANCEL: fn() -> bool = || false;

    #[test]
    fn lock_provides_mutual_exclusion() {
        let memory = HostMemory::emulated(0).unwrap();
        let (rounds, sum) = (if cfg!(miri) { 20 } else { 20_000 }, AtomicU64::new(0));
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    for round in 0..rounds {
                        assert_eq!(memory.lock(round % 2, NEVER_CANCEL), LockResult::Acquired);
                        let before = sum.load(Ordering::Relaxed);
                        if round % 2 == 0 {
                            sum.store(before + 1, Ordering::Relaxed);
                        }
                        assert!(memory.unlock(round % 2));
                    }
                });
            }
        });
        assert_eq!(sum.into_inner(), 3 * u64::from(rounds) / 2);
    }

    #[test]
    fn lock_wait_can_be_canceled() {
        let memory = HostMemory::emulated(0).unwrap();
        assert_eq!(memory.lock(7, NEVER_CANCEL), LockResult::Acquired);
        assert_eq!(memory.lock(7, || true), LockResult::Busy);
        assert!(memory.unlock(7));
        assert!(!memory.unlock(7), "nobody has it");
        assert_eq!(memory.lock(7, NEVER_CANCEL), LockResult::Acquired);
    }

    #[test]
    #[cfg_attr(miri, ignore = "many locks")]
    fn full_table_permanently_rejects_new_locks() {
        let memory = HostMemory::emulated(0).unwrap();
        let locks = 0..2 * SLOTS as u32;
        let acquired =
            locks.filter(|lock| memory.lock(*lock, NEVER_CANCEL) == LockResult::Acquired);
        let acquired: Vec<u32> = acquired.collect();
        assert!(acquired.len() > SLOTS / 2, "{}", acquired.len());
        for lock in acquired {
            assert!(memory.unlock(lock));
        }
        assert_eq!(
            memory.lock(2 * SLOTS as u32 - 1, NEVER_CANCEL),
            LockResult::TableFull
        );
    }
}
