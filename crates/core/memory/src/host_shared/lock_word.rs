//! Futex mutex that is stored in the application's own data in host-shared memory. Based on the
//! second mutex in Drepper, "Futexes are tricky" (2011).

use std::sync::atomic::{AtomicU32, Ordering};

use super::locks::{CANCEL_CHECK_INTERVAL, SPIN_ITERATIONS};
use super::{futex_wait, futex_wake};

const FREE: u32 = 0;
const HELD: u32 = 1;
/// Lock state: held, and other threads may be sleeping on the lock.
const CONTENDED: u32 = 2;

/// A one-word futex mutex that works across processes. Zero means unlocked.
#[derive(Debug, Default)]
#[repr(transparent)]
pub struct LockWord(AtomicU32);

impl LockWord {
    /// Acquires the lock if it is free. Returns whether it was acquired.
    #[inline]
    #[must_use]
    pub fn try_lock(&self) -> bool {
        let result = self
            .0
            .compare_exchange(FREE, HELD, Ordering::Acquire, Ordering::Relaxed);
        result.is_ok()
    }

    /// Blocks until the lock is acquired, polling `is_canceled` periodically. Returns `false` if
    /// the wait was canceled.
    pub fn lock(&self, mut is_canceled: impl FnMut() -> bool) -> bool {
        for _ in 0..SPIN_ITERATIONS {
            // Test before the compare-and-swap, which would steal the cache line from the holder.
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

    /// Releases the lock.
    #[inline]
    pub fn unlock(&self) {
        if self.0.swap(FREE, Ordering::Release) == CONTENDED {
            futex_wake(&self.0, 1);
        }
    }

    /// Overwrites the lock state. No other thread may be using the lock.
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
