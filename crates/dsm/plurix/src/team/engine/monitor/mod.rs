//! A monitor (Hoare, CACM 1974) around the engine. The thread that holds the driver lock drives the
//! state machine, and waiting threads wake each other.
//!
//! The monitor is generic over the state machine and the poller, so that `loom` can check all
//! interleavings of workers, the service thread and peers (see `models`).
//!
//! ```text
//!   first waiter    locks, polls and drives ── ready ──► notifies workers, unlocks
//!                      │ spin budget used up: unlocks and sleeps until notified
//!   other waiters   watch the driver's progress, then take over or sleep
//!   service thread  sleeps on the poller ──► locks, drives, notifies workers, unlocks
//! ```

#[cfg(all(test, loom))]
mod models;

use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[cfg(loom)]
use loom::{
    sync::atomic::{AtomicBool, AtomicU64, AtomicUsize},
    sync::{Condvar, Mutex, MutexGuard},
    thread,
};
#[cfg(not(loom))]
use std::{
    sync::atomic::{AtomicBool, AtomicU64, AtomicUsize},
    sync::{Condvar, Mutex, MutexGuard},
    thread,
};

/// Maximum time for which a worker sleeps before it polls again. Only the service thread notices
/// that a peer's process has exited, and that thread may have stopped. Under `loom` the timeout
/// never expires, so a lost wake-up is a deadlock.
const SLEEP_TIMEOUT: Duration = Duration::from_millis(100);
/// Spin iterations between two yields, while a worker waits for another one that drives.
#[cfg(not(loom))]
const SPINS_PER_YIELD: u32 = 64;
/// Attempts to take the driver lock before blocking on it. They take a few microseconds.
#[cfg(not(loom))]
const LOCK_SPINS: u32 = 100;
#[cfg(loom)]
const LOCK_SPINS: u32 = 1;

/// A state machine and its connections, as driven by a [`Monitor`].
pub(crate) trait StateMachine {
    /// The poller that wakes the service thread on input.
    type Poller: Poller;
    /// Limits how long a waiter spins before it sleeps.
    type SpinBudget;

    /// Returns the spin budget for a wait that starts now.
    fn spin_budget(&self) -> Self::SpinBudget;
    /// Called when a poll found no input. Yields the CPU, and returns whether to keep polling.
    fn keep_spinning(&mut self, budget: &mut Self::SpinBudget) -> bool;
    /// Polls the connections a few times, and returns whether input has arrived.
    fn poll_input(&mut self) -> bool;
    /// Handles the input that the last poll found, and possibly more.
    fn process_input(&mut self);
    /// Handles all pending input and sends all pending output.
    fn process_io(&mut self);
    /// Like [`process_io`](Self::process_io), but also consumes the event that woke the poller.
    fn on_wakeup(&mut self);
    /// Returns whether evaluating a wait condition made progress that other workers may be waiting
    /// for. Resets that state.
    fn take_progress(&mut self) -> bool;
    /// Returns whether the state machine has failed. Further input is then irrelevant.
    fn has_failed(&self) -> bool;
    /// Returns whether input can wake the poller even without a call to
    /// [`prepare_sleep`](Self::prepare_sleep).
    fn can_wake_poller(&self) -> bool;
    /// Registers the events and timeouts that the state machine needs with `poller`.
    fn update_interest(&mut self, poller: &Self::Poller);
    /// Signals to the peers that no thread is polling, so that they send a wake-up with their next
    /// message. Returns `false` if input has arrived in the meantime. If no worker is waiting
    /// (`has_waiters` is false), peers skip the wake-up for non-urgent messages.
    fn prepare_sleep(&self, has_waiters: bool) -> bool;
    /// Signals to the peers that a thread is polling, so that they need not send wake-ups.
    fn mark_awake(&self);
}

/// The wait mechanism of the service thread.
pub(crate) trait Poller {
    /// Lets pending or future input wake the service thread once.
    fn arm(&self);
    /// Prevents input from waking the service thread.
    fn disarm(&self);
    /// Blocks until input arrives or [`wake`](Self::wake) is called. Input disarms the poller.
    /// Returns `false` if waiting failed.
    fn sleep(&self) -> bool;
    /// Wakes the current and all future calls of [`sleep`](Self::sleep).
    fn wake(&self);
}

/// The driver lock around a state machine, and the state that coordinates the threads using it.
pub(crate) struct Monitor<D: StateMachine> {
    shared: Mutex<Shared<D>>,
    /// Signaled when a thread has driven the state machine.
    progressed: Condvar,
    /// Number of threads that are waiting for the driver lock.
    contenders: AtomicUsize,
    /// Incremented on each event that a worker may be waiting for.
    progress: AtomicU64,
    /// How long a worker spins while another one drives, before it sleeps.
    spin: Duration,
    pub(crate) poller: D::Poller,
    is_shut_down: AtomicBool,
}

/// The state that the driver lock protects.
pub(crate) struct Shared<D> {
    machine: D,
    /// Number of workers that are sleeping on `progressed`.
    sleepers: usize,
    /// Set while a waiting worker drives. That worker holds the driver lock most of the time.
    has_driver: bool,
    /// Set if the poller is armed, or if the service thread has been woken and is about to take the
    /// lock.
    is_armed: bool,
}

type Guard<'a, D> = MutexGuard<'a, Shared<D>>;

impl<D: StateMachine> Monitor<D> {
    /// Creates a monitor. `poller` must be armed.
    pub(crate) fn new(machine: D, poller: D::Poller, spin: Duration) -> Self {
        Self {
            shared: Mutex::new(Shared {
                machine,
                sleepers: 0,
                has_driver: false,
                is_armed: true,
            }),
            progressed: Condvar::new(),
            contenders: AtomicUsize::new(0),
            progress: AtomicU64::new(0),
            spin,
            poller,
            is_shut_down: AtomicBool::new(false),
        }
    }

    /// Waits until `ready` returns a value. The caller drives the state machine, unless another
    /// waiting worker already does.
    pub(crate) fn wait<R>(&self, mut ready: impl FnMut(&mut D) -> Option<R>) -> R {
        let mut guard = self.take();
        let mut budget = guard.machine.spin_budget();
        let (mut is_driver, mut has_slept) = (false, false);
        loop {
            if let Some(result) = ready(&mut guard.machine) {
                guard.has_driver &= !is_driver;
                self.notify_workers(&guard);
                self.release(guard);
                return result;
            }
            if guard.machine.take_progress() {
                self.notify_workers(&guard);
            }
            if guard.has_driver && !is_driver {
                guard = self.await_driver(guard);
                continue;
            }
            if !is_driver {
                (is_driver, guard.has_driver) = (true, true);
                self.disarm_poller(&mut guard);
            }
            if guard.machine.poll_input() {
                guard.machine.process_input();
                self.notify_workers(&guard);
                // More input is likely to follow, so restart the spin budget.
                budget = guard.machine.spin_budget();
            } else if self.contenders.load(Ordering::Relaxed) > 0 {
                guard = self.yield_lock(guard);
            } else if !guard.machine.keep_spinning(&mut budget) {
                (is_driver, guard.has_driver) = (false, false);
                if has_slept {
                    // This worker has slept before, so notify only the spinning workers. If it also
                    // woke sleeping ones, two idle workers would keep waking each other.
                    self.progress.fetch_add(1, Ordering::Release);
                } else {
                    self.notify_workers(&guard);
                }
                has_slept = true;
                guard = self.sleep(guard);
                budget = guard.machine.spin_budget();
            }
        }
    }

    /// Runs the service thread: sleeps on the poller and handles input, until shutdown.
    pub(crate) fn serve(&self) {
        while !self.is_shut_down.load(Ordering::Acquire) {
            if !self.poller.sleep() {
                return;
            }
            // Block on the lock instead of only trying it: its holder may be about to sleep in the
            // belief that the poller is still armed. A driving worker yields the lock on request.
            self.on_wakeup(self.take());
        }
    }

    fn on_wakeup(&self, mut guard: Guard<'_, D>) {
        guard.is_armed = false;
        guard.machine.on_wakeup();
        self.notify_workers(&guard);
        self.release(guard);
    }

    /// Runs `action` with the driver lock held.
    pub(crate) fn with<R>(&self, action: impl FnOnce(&mut D) -> R) -> R {
        let mut guard = self.take();
        let result = action(&mut guard.machine);
        self.release(guard);
        result
    }

    /// Runs `set_failed`, which must leave the state machine failed, and wakes all waiting workers.
    pub(crate) fn fail(&self, set_failed: impl FnOnce(&mut D)) {
        let mut guard = self.take();
        set_failed(&mut guard.machine);
        debug_assert!(
            guard.machine.has_failed(),
            "the state machine must have failed, because the poller is not armed again"
        );
        self.notify_workers(&guard);
    }

    pub(crate) fn shutdown(&self) {
        self.is_shut_down.store(true, Ordering::Release);
        self.poller.wake();
    }

    /// Notifies the other workers that their wait may be over, or that there is no driver any more.
    fn notify_workers(&self, guard: &Shared<D>) {
        self.progress.fetch_add(1, Ordering::Release);
        if guard.sleepers > 0 {
            self.progressed.notify_all();
        }
    }

    /// Briefly hands the driver lock to its contenders, while this worker remains the driver.
    fn yield_lock<'a>(&'a self, guard: Guard<'a, D>) -> Guard<'a, D> {
        drop(guard);
        // Locking again immediately would starve the threads that are blocked on the lock.
        while self.contenders.load(Ordering::Relaxed) > 0 {
            thread::yield_now();
        }
        self.take()
    }

    /// Waits until the driving worker has made progress.
    fn await_driver<'a>(&'a self, guard: Guard<'a, D>) -> Guard<'a, D> {
        let seen = self.progress.load(Ordering::Acquire);
        drop(guard);
        let is_new = || self.progress.load(Ordering::Acquire) != seen;
        spin_until(self.spin, is_new);
        let guard = self.take();
        if is_new() { guard } else { self.sleep(guard) }
    }

    /// Acquires the driver lock.
    fn take(&self) -> Guard<'_, D> {
        if let Ok(guard) = self.shared.try_lock() {
            guard.machine.mark_awake();
            return guard;
        }
        self.contenders.fetch_add(1, Ordering::Relaxed);
        // Spin first: the driver yields the lock when it sees a contender, which is faster than a
        // wake-up.
        let quick = (0..LOCK_SPINS).find_map(|_| {
            std::hint::spin_loop();
            self.shared.try_lock().ok()
        });
        let block = || self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        let guard = quick.unwrap_or_else(block);
        self.contenders.fetch_sub(1, Ordering::Relaxed);
        guard.machine.mark_awake();
        guard
    }

    /// Releases the driver lock. Unless a worker is driving, arms the poller for the service
    /// thread.
    fn release(&self, mut guard: Guard<'_, D>) {
        if guard.has_driver {
            return;
        }
        while !guard.machine.prepare_sleep(guard.sleepers > 0) {
            self.process_io(&mut guard);
            if guard.machine.has_failed() {
                break;
            }
        }
        self.arm_poller(&mut guard);
    }

    /// Handles input that arrived before `prepare_sleep` succeeded, and notifies the workers that
    /// may be waiting for it.
    fn process_io(&self, guard: &mut Shared<D>) {
        guard.machine.mark_awake();
        guard.machine.process_io();
        self.notify_workers(guard);
    }

    /// Arms the poller, unless the state machine has failed.
    fn arm_poller(&self, guard: &mut Shared<D>) {
        if guard.machine.has_failed() {
            return;
        }
        guard.machine.update_interest(&self.poller);
        if !std::mem::replace(&mut guard.is_armed, true) {
            self.poller.arm();
        }
    }

    /// Disarms the poller while a worker drives, if input could wake it.
    fn disarm_poller(&self, guard: &mut Shared<D>) {
        if guard.machine.can_wake_poller() && std::mem::take(&mut guard.is_armed) {
            self.poller.disarm();
        }
    }

    /// Sleeps until another thread has driven the state machine.
    fn sleep<'a>(&'a self, mut guard: Guard<'a, D>) -> Guard<'a, D> {
        if !guard.has_driver && !guard.machine.prepare_sleep(true) {
            self.process_io(&mut guard);
            return guard;
        }
        if !guard.has_driver {
            self.arm_poller(&mut guard);
        }
        guard.sleepers += 1;
        let woken = self.progressed.wait_timeout(guard, SLEEP_TIMEOUT);
        let (mut guard, _) = woken.unwrap_or_else(PoisonError::into_inner);
        guard.sleepers -= 1;
        guard.machine.mark_awake();
        guard
    }
}

/// Spins until `condition` holds, for at most `spin`.
#[cfg(not(loom))]
fn spin_until(spin: Duration, condition: impl Fn() -> bool) {
    let start = std::time::Instant::now();
    while start.elapsed() < spin {
        let poll = |_| {
            std::hint::spin_loop();
            condition()
        };
        if (0..SPINS_PER_YIELD).any(poll) {
            return;
        }
        thread::yield_now();
    }
}

/// Does not spin, because time does not pass under `loom`. The caller checks the condition once.
#[cfg(loom)]
fn spin_until(_spin: Duration, _condition: impl Fn() -> bool) {}
