//! Hash table of numbered futex locks in host-shared memory. An uncontended lock is acquired with
//! one atomic instruction, and waiters sleep on its word. Based on the third mutex in Drepper,
//! "Futexes are tricky" (2011).
//!
//! A lock claims a slot when it is first acquired and never frees it. All processes therefore agree
//! on the lock's slot, or agree that no slot is available.

#![allow(unsafe_code)]

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use super::{HostMemory, LOCKS_OFFSET, futex_wait, futex_wake};

/// Number of slots in the lock table. Must be a power of two.
pub(super) const SLOTS: usize = 1 << 17;
/// Size of a lock table slot. It is half a cache line, which is about the size of a lock in most
/// programs.
pub(super) const SLOT_BYTES: usize = 32;
const SLOT_WORDS: usize = SLOT_BYTES / size_of::<AtomicU64>();
/// Maximum number of slots probed for one lock.
const PROBES_MAX: usize = 64;

/// Value of an unclaimed slot. A claimed slot holds the lock number in its upper half, and `FREE`,
/// `HELD` or `CONTENDED` in its lower half.
const EMPTY: u64 = 0;
const FREE: u32 = 1;
const HELD: u32 = 2;
/// Lock state: held, and other threads may be sleeping on the lock.
const CONTENDED: u32 = 3;

/// Number of attempts before a waiter sleeps. They take a few microseconds, which is longer than
/// most locks are held.
pub(super) const SPIN_ITERATIONS: u32 = 200;
/// Interval at which a sleeping waiter checks for cancellation.
pub(super) const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The result of an attempt to acquire a lock in host-shared memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockResult {
    /// The caller now holds the lock.
    Acquired,
    /// The lock is held, and the caller did not wait or canceled the wait.
    Busy,
    /// The lock table has no free slot for this lock.
    TableFull,
}

/// Encodes a lock number and a lock state as a slot value.
const fn word(lock: u32, state: u32) -> u64 {
    (lock as u64) << 32 | state as u64
}

fn belongs_to(word: u64, lock: u32) -> bool {
    word != EMPTY && (word >> 32) as u32 == lock
}

impl HostMemory {
    /// Tries to acquire `lock` without waiting. It starts with a compare-and-swap on the most
    /// likely slot, because loading the slot first would transfer its cache line twice.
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

    /// Blocks until `lock` is acquired, polling `is_canceled` periodically.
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

    /// Releases `lock`. Returns `false` if the lock has no slot or was not held.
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

    /// Returns the probe sequence of `lock`. Consecutive lock numbers map to adjacent slots, like
    /// an array of locks.
    fn probe_slots(&self, lock: u32) -> impl Iterator<Item = &AtomicU64> {
        let table = self.words::<AtomicU64>(LOCKS_OFFSET, SLOTS * SLOT_WORDS);
        // Offset the slot by a Fibonacci hash of the lock number's high bits, so that lock arrays
        // that differ only in those bits do not collide.
        let array = (lock >> SLOTS.ilog2()).wrapping_mul(0x9e37_79b9);
        let first = (lock.wrapping_add(array)) as usize;
        (0..PROBES_MAX).map(move |probe| &table[(first + probe) % SLOTS * SLOT_WORDS])
    }
}

/// Returns the lower half of `slot`, which waiters use as the futex word.
fn futex_word(slot: &AtomicU64) -> &AtomicU32 {
    let halves = slot.as_ptr().cast::<AtomicU32>();
    let lower = halves.wrapping_add(usize::from(cfg!(target_endian = "big")));
    // SAFETY: the pointer is to one half of `slot` and has the same lifetime. Only the kernel reads
    // through it.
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
        assert!(!memory.unlock(7), "the lock is not held");
        assert_eq!(memory.lock(7, NEVER_CANCEL), LockResult::Acquired);
    }

    #[test]
    #[cfg_attr(miri, ignore = "too slow under Miri")]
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
