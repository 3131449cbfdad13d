//! The driver lock. The thread that holds it runs the station's protocol. It is generic over the
//! driver, so that `loom` can explore every interleaving of the program, the service and an
//! interrupting thread (see `models` below).
//!
//! ```text
//!   program   lock ── drives, sleeps ── unlock ── computes ── … ── shut_down: stop, leave, wake
//!   service             poll: lock is held          poll: drives        poll: stopped, exits
//! ```

use std::sync::atomic::Ordering;
use std::sync::{PoisonError, TryLockError};

#[cfg(loom)]
use loom::sync::{Mutex, MutexGuard, atomic::AtomicBool};
#[cfg(not(loom))]
use std::sync::{Mutex, MutexGuard, atomic::AtomicBool};

/// A mutex around the driver, and a flag that is set at shutdown.
#[derive(Debug)]
pub(crate) struct DriverLock<D> {
    driver: Mutex<D>,
    stop: Flag,
}

impl<D> DriverLock<D> {
    pub(crate) fn new(driver: D) -> Self {
        Self {
            driver: Mutex::new(driver),
            stop: Flag::default(),
        }
    }

    /// Locks the driver, blocking if necessary. Used by the program's thread.
    pub(crate) fn driver(&self) -> MutexGuard<'_, D> {
        // Poisoning can be ignored: the state machines assert their own invariants, so a protocol
        // step that was interrupted by a panic does not go unnoticed.
        self.driver.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the callback on the driver if the lock is free. Returns whether the service should keep
    /// polling.
    pub(crate) fn try_poll(&self, poll: impl FnOnce(&mut D) -> bool) -> bool {
        let mut driver = match self.driver.try_lock() {
            Ok(driver) => driver,
            Err(TryLockError::Poisoned(driver)) => driver.into_inner(),
            // The thread that holds the lock is already running the protocol.
            Err(TryLockError::WouldBlock) => return !self.stop.is_set(),
        };
        // Check the flag while holding the lock. Otherwise a shutdown could complete in between,
        // and polling a station that has left would make it rejoin.
        !self.stop.is_set() && poll(&mut driver)
    }

    /// Stops all further polling, calls `leave` on the driver, and then calls `wake` so that the
    /// service exits immediately.
    pub(crate) fn shut_down(&self, leave: impl FnOnce(&mut D), wake: impl FnOnce()) {
        self.stop.set();
        leave(&mut self.driver());
        wake();
    }
}

/// The service loop: calls `poll` after each `pause` until it returns false. A wake-up that
/// precedes a pause must end that pause immediately.
pub(crate) fn run_service(mut pause: impl FnMut(), mut poll: impl FnMut() -> bool) {
    pause();
    while poll() {
        pause();
    }
}

/// A one-shot flag that any thread can set. Setting it releases the thread's earlier writes, and
/// observing it acquires them.
#[derive(Debug, Default)]
pub(crate) struct Flag(AtomicBool);

impl Flag {
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// Loom models. Each takes the operation under test as a parameter, and must pass with the real
/// implementation and fail with a faulty one. Loom's `Cell` detects unsynchronized accesses.
#[cfg(test)]
#[cfg(loom)]
mod models {
    use std::sync::Arc;

    use loom::cell::Cell;
    use loom::sync::Notify;
    use loom::thread;
    use plurix_sys::model_check::{explore, failure_message};

    use super::*;

    /// A driver that counts its steps and records whether it has left.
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
            assert!(!self.has_left.get(), "driven after leaving");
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

    /// The program drives and then shuts down, while a timer wakes the service to poll. Parking has
    /// no timeout here, so a lost final wake-up is a deadlock.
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
        explore("driver lock, lifecycle", || {
            lifecycle(DriverLock::try_poll, shut_down)
        });
    }

    #[test]
    fn checking_stop_before_locking_polls_after_leave() {
        let check_before_lock: PollFn = |lock, try_poll| {
            !lock.stop.is_set() && lock.driver.try_lock().is_ok_and(|mut d| try_poll(&mut d))
        };
        let message = failure_message(move || lifecycle(check_before_lock, shut_down));
        assert!(message.contains("driven after"), "{message}");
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

    /// The program holds the lock until the service has finished polling.
    fn held_by_program(poll: PollFn) {
        let lock = Arc::new(DriverLock::new(MockDriver::new()));
        let mut driver = lock.driver();
        let service = thread::spawn({
            let lock = Arc::clone(&lock);
            move || assert!(poll(&lock, try_poll), "the service must keep polling")
        });
        driver.step();
        service.join().unwrap();
        driver.step();
        assert_eq!(driver.steps.get(), 2, "only the program may drive");
    }

    #[test]
    fn service_skips_poll_while_lock_is_held() {
        explore("driver lock, held by the program", || {
            held_by_program(DriverLock::try_poll)
        });
    }

    #[test]
    fn blocking_service_deadlocks_program() {
        let blocking: PollFn = |lock, try_poll| try_poll(&mut lock.driver());
        let failure_message = failure_message(move || held_by_program(blocking));
        assert!(failure_message.starts_with("deadlock"), "{failure_message}");
    }

    /// The program checks the flag after every wake-up, so the last wake-up must follow the setting
    /// of the flag.
    fn interrupted(set: fn(&Flag, &Notify)) {
        let flag = Arc::new(Flag::default());
        let notify = Arc::new(Notify::new());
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
        explore("driver lock, interrupt", || {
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
        let message = failure_message(move || interrupted(relaxed));
        assert!(message.starts_with("Causality violation"), "{message}");
    }
}
