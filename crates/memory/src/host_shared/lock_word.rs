//! A lock that is a word where a program has it, in memory that processes of one host have in common. After Drepper, "Futexes
//! are tricky" (2011), the second of its locks.

use std::sync::atomic::{AtomicU32, Ordering};

use super::locks::{CANCEL_CHECK_INTERVAL, SPIN_ITERATIONS};
use super::{futex_wait, futex_wake};

const FREE: u32 = 0;
const HELD: u32 = 1;
/// Others sleep on it, or did.
const CONTENDED: u32 = 2;

/// See the module's text. Zero is free.
#[derive(Debug, Default)]
#[repr(transparent)]
pub struct LockWord(AtomicU32);

impl LockWord {
    /// Takes it if nobody has it.
    #[inline]
    #[must_use]
    pub fn try_lock(&self) -> bool {
        let result = self
            .0
            .compare_exchange(FREE, HELD, Ordering::Acquire, Ordering::Relaxed);
        result.is_ok()
    }

    /// Takes it, as soon as nobody has it. While it waits, it asks now and then whether `is_canceled`; returns whether it was taken.
    pub fn lock(&self, mut is_canceled: impl FnMut() -> bool) -> bool {
        for _ in 0..SPIN_ITERATIONS {
            // To try while it is held would take the cache line from whoever wants to give it back.
            if self.0.load(Ordering::Relaxed) == FREE && self.try_lock() {
                return true;
            }
            std::hint::spin_loop();
        }
        while self.0.swap(CONTENDED, Ordering::Acquire) != FREE {
            futex_wait(&self.0, CONTENDED, CANCEL_CHECK_INTERVAL);
            if is_canceled() {
                return false;
            }
        }
        true
    }

    /// Gives it back.
    #[inline]
    pub fn unlock(&self) {
        if self.0.swap(FREE, Ordering::Release) == CONTENDED {
            futex_wake(&self.0, 1);
        }
    }

    /// Makes it what it is to be while nobody else uses it.
    pub fn restore(&self, is_held: bool) {
        let state = if is_held { HELD } else { FREE };
        self.0.store(state, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    #[test]
    fn lock_provides_mutual_exclusion() {
        let (lock, sum) = (LockWord::default(), AtomicU64::new(0));
        let rounds = if cfg!(miri) { 20 } else { 20_000 };
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    for _ in 0..rounds {
                        assert!(lock.lock(|| false));
                        let before = sum.load(Ordering::Relaxed);
                        sum.store(before + 1, Ordering::Relaxed);
                        lock.unlock();
                    }
                });
            }
        });
        assert_eq!(sum.into_inner(), 3 * rounds);
    }

    #[test]
    fn lock_wait_can_be_canceled() {
        let lock = LockWord::default();
        lock.restore(true);
        assert!(!lock.lock(|| true));
        lock.unlock();
        assert!(lock.try_lock() && !lock.try_lock());
        lock.restore(false);
        assert!(lock.try_lock());
    }
}
