//! The baton: who holds it drives a station. It is generic over what is driven, so that `loom` can
//! try every way in which program, service and whoever interrupts may meet (`models`, below).
//!
//! ```text
//!   program   take ── drives, sleeps ── put down ── computes ── … ── end: stop, leave, wake
//!   service             attend: held              attend: looks        attend: stopped, ends
//! ```

use std::sync::atomic::Ordering;
use std::sync::{PoisonError, TryLockError};

#[cfg(loom)]
use loom::sync::{Mutex, MutexGuard, atomic::AtomicBool};
#[cfg(not(loom))]
use std::sync::{Mutex, MutexGuard, atomic::AtomicBool};

/// A lock around what is driven, and whether that has come to its end.
#[derive(Debug)]
pub(crate) struct DriverLock<D> {
    driver: Mutex<D>,
    stop: Flag,
}

impl<D> DriverLock<D> {
    pub(crate) fn new(driver: D) -> Self {
        Self {
            driver: Mutex::new(driver),
            stop: Flag::new(),
        }
    }

    /// Takes the baton, for the program.
    pub(crate) fn driver(&self) -> MutexGuard<'_, D> {
        // A panic while driving leaves no half-done protocol step that a lock could hide: the
        // machines assert their own invariants.
        self.driver.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets the service have a `try_poll`, if nobody drives; returns whether it shall ask again.
    pub(crate) fn try_poll(&self, try_poll: impl FnOnce(&mut D) -> bool) -> bool {
        let mut driver = match self.driver.try_lock() {
            Ok(driver) => driver,
            Err(TryLockError::Poisoned(driver)) => driver.into_inner(),
            // Whoever holds the baton drives; then there is nothing to do here.
            Err(TryLockError::WouldBlock) => return !self.stop.is_set(),
        };
        // Asked with the baton in hand: before, the end could still come in between, and a look at
        // what has left would join it again.
        !self.stop.is_set() && try_poll(&mut driver)
    }

    /// Ends the driving by `leave`; nobody looks after that. Then `wake`s the service, so that it
    /// learns of it at once.
    pub(crate) fn shut_down(&self, leave: impl FnOnce(&mut D), wake: impl FnOnce()) {
        self.stop.set();
        leave(&mut self.driver());
        wake();
    }
}

/// The life of the service: it `poll`s after each `pause`, until there is nothing left to attend
/// to. A pause that was cut short before it began is over at once.
pub(crate) fn run_service(mut pause: impl FnMut(), mut poll: impl FnMut() -> bool) {
    pause();
    while poll() {
        pause();
    }
}

/// Raised once, by any thread; who sees it raised sees what was done before.
#[derive(Debug)]
pub(crate) struct Flag(AtomicBool);

impl Flag {
    pub(crate) fn new() -> Self {
        Self(AtomicBool::new(false))
    }

    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// Each model takes the step that a flaw may be in: as it is, it must hold; with the flaw it must
/// not. `Cell` is loom's: it objects to accesses between which there is no order.
#[cfg(test)]
#[cfg(loom)]
mod models {
    use std::sync::Arc;

    use loom::cell::Cell;
    use loom::sync::Notify;
    use loom::thread;
    use plurix_memory::model_check::{explore, failure_message};

    use super::*;

    /// What is driven: how often it was, and whether it has left.
    #[derive(Clone)]
    struct MockDriver {
        steps: Arc<Cell<u32>>,
        has_left: Arc<Cell<bool>>,
    }

    impl MockDriver {
        fn new() -> Self {
            Self {
                steps: Arc::new(Cell::new(0)),
                has_left: Arc::new(Cell::new(false)),
            }
        }

        fn step(&mut self) {
            assert!(!self.has_left.get(), "driven after it has left");
            self.steps.set(self.steps.get() + 1);
        }

        fn leave(&mut self) {
            self.step();
            self.has_left.set(true);
        }
    }

    type PollFn = fn(&DriverLock<MockDriver>, fn(&mut MockDriver) -> bool) -> bool;
    type ShutDownFn = fn(&DriverLock<MockDriver>, &dyn Fn());

    fn try_poll(mock: &mut MockDriver) -> bool {
        mock.step();
        true
    }

    fn shut_down(lock: &DriverLock<MockDriver>, wake: &dyn Fn()) {
        lock.shut_down(MockDriver::leave, wake);
    }

    /// The program drives, then ends, while the service attends when a clock wakes it. Parked
    /// threads wait for ever here: were the last wake-up lost, nobody could go on.
    fn lifecycle(poll: PollFn, shut_down: ShutDownFn) {
        let lock = Arc::new(DriverLock::new(MockDriver::new()));
        let service = thread::spawn({
            let lock = Arc::clone(&lock);
            move || run_service(thread::park, || poll(&lock, try_poll))
        });
        let clock = thread::spawn({
            let service = service.thread().clone();
            move || service.unpark()
        });
        lock.driver().step();
        shut_down(&lock, &|| service.thread().unpark());
        service.join().unwrap();
        clock.join().unwrap();
    }

    #[test]
    fn driving_is_exclusive_and_service_stops_on_shutdown() {
        explore("baton, a life", || {
            lifecycle(DriverLock::try_poll, shut_down)
        });
    }

    #[test]
    fn checking_stop_before_locking_polls_after_leave() {
        let check_before_lock: PollFn = |lock, try_poll| {
            !lock.stop.is_set() && lock.driver.try_lock().is_ok_and(|mut d| try_poll(&mut d))
        };
        let failure_message = failure_message(move || lifecycle(check_before_lock, shut_down));
        assert!(
            failure_message.contains("driven after"),
            "{failure_message}"
        );
    }

    #[test]
    fn waking_service_before_stop_deadlocks() {
        let early: ShutDownFn = |lock, wake| {
            wake();
            lock.shut_down(MockDriver::leave, || {});
        };
        let failure_message = failure_message(move || lifecycle(DriverLock::try_poll, early));
        assert!(failure_message.starts_with("deadlock"), "{failure_message}");
    }

    /// The program waits, baton in hand, until the service has attended.
    fn held_by_program(poll: PollFn) {
        let lock = Arc::new(DriverLock::new(MockDriver::new()));
        let mut driver = lock.driver();
        let service = thread::spawn({
            let lock = Arc::clone(&lock);
            move || assert!(poll(&lock, try_poll), "it shall ask again")
        });
        driver.step();
        service.join().unwrap();
        driver.step();
        assert_eq!(driver.steps.get(), 2, "nobody else drove");
    }

    #[test]
    fn service_skips_poll_while_lock_is_held() {
        explore("baton, held by the program", || {
            held_by_program(DriverLock::try_poll)
        });
    }

    #[test]
    fn blocking_service_deadlocks_program() {
        let blocking: PollFn = |lock, try_poll| try_poll(&mut lock.driver());
        let failure_message = failure_message(move || held_by_program(blocking));
        assert!(failure_message.starts_with("deadlock"), "{failure_message}");
    }

    /// The program looks at the flag whenever something wakes it; the last that does comes after
    /// the flag was raised.
    fn interrupted(set: fn(&Flag, &Notify)) {
        let (flag, notify) = (Arc::new(Flag::new()), Arc::new(Notify::new()));
        let reason = Arc::new(Cell::new("none"));
        let program = thread::spawn({
            let (flag, notify, reason) = (flag.clone(), notify.clone(), reason.clone());
            move || {
                while !flag.is_set() {
                    notify.wait();
                }
                assert_eq!(reason.get(), "a signal");
            }
        });
        reason.set("a signal");
        set(&flag, &notify);
        program.join().unwrap();
    }

    #[test]
    fn interrupt_publishes_earlier_writes() {
        explore("baton, an interrupt", || {
            interrupted(|flag, notify| {
                flag.set();
                notify.notify();
            });
        });
    }

    #[test]
    fn interrupt_after_last_wake_up_is_lost() {
        let late = |flag: &Flag, notify: &Notify| {
            notify.notify();
            flag.set();
        };
        let failure_message = failure_message(move || interrupted(late));
        assert!(failure_message.starts_with("deadlock"), "{failure_message}");
    }

    #[test]
    fn relaxed_interrupt_does_not_publish_earlier_writes() {
        let relaxed = |flag: &Flag, notify: &Notify| {
            flag.0.store(true, Ordering::Relaxed);
            notify.notify();
        };
        let failure_message = failure_message(move || interrupted(relaxed));
        assert!(
            failure_message.starts_with("Causality violation"),
            "{failure_message}"
        );
    }
}
