//! A lock that is a word where a program has it, in memory that processes of one host have in common. After Drepper, "Futexes
//! are tricky" (2011), the second of its locks.

use std::sync::atomic::{AtomicU32, Ordering};

use super::locks::{LOOKS, NAP};
use super::{sleep, wake};

const FREE: u32 = 0;
const HELD: u32 = 1;
/// Others sleep on it, or did.
const WANTED: u32 = 2;

/// See the module's text. Zero is free.
#[derive(Debug, Default)]
#[repr(transparent)]
pub struct LockWord(AtomicU32);

impl LockWord {
    /// Takes it if nobody has it.
    #[inline]
    #[must_use]
    pub fn try_take(&self) -> bool {
        let taken = self
            .0
            .compare_exchange(FREE, HELD, Ordering::Acquire, Ordering::Relaxed);
        taken.is_ok()
    }

    /// Takes it, as soon as nobody has it. While it waits, it asks now and then whether `is_over`; returns whether it was taken.
    pub fn take(&self, mut is_over: impl FnMut() -> bool) -> bool {
        for _ in 0..LOOKS {
            // To try while it is held would take the cache line from whoever wants to give it back.
            if self.0.load(Ordering::Relaxed) == FREE && self.try_take() {
                return true;
            }
            std::hint::spin_loop();
        }
        while self.0.swap(WANTED, Ordering::Acquire) != FREE {
            sleep(&self.0, WANTED, NAP);
            if is_over() {
                return false;
            }
        }
        true
    }

    /// Gives it back.
    #[inline]
    pub fn give_back(&self) {
        if self.0.swap(FREE, Ordering::Release) == WANTED {
            wake(&self.0, 1);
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
    fn one_at_a_time_has_it() {
        let (lock, sum) = (LockWord::default(), AtomicU64::new(0));
        let rounds = if cfg!(miri) { 20 } else { 20_000 };
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    for _ in 0..rounds {
                        assert!(lock.take(|| false));
                        let before = sum.load(Ordering::Relaxed);
                        sum.store(before + 1, Ordering::Relaxed);
                        lock.give_back();
                    }
                });
            }
        });
        assert_eq!(sum.into_inner(), 3 * rounds);
    }

    #[test]
    fn who_waits_can_give_up() {
        let lock = LockWord::default();
        lock.restore(true);
        assert!(!lock.take(|| true));
        lock.give_back();
        assert!(lock.try_take() && !lock.try_take());
        lock.restore(false);
        assert!(lock.try_take());
    }
}
