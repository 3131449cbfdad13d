//! A monitor (Hoare, CACM 1974) around the engine: who has the baton drives it, and those who wait wake each
//! other. It is
//! generic over what is driven and over what wakes the service, so that `loom` can try every way in which
//! workers, service and peers may meet (`models`).
//!
//! ```text
//!   worker    takes the baton, drives, looks ── ready ──► announces it, puts the baton down
//!                │ too long: puts it down and sleeps until somebody announces something
//!   another   watches the one who drives, then takes its place, or sleeps
//!   service   sleeps at the gate ──► takes the baton, drives, announces, puts it down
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

/// A worker that sleeps looks again after so long, whatever happens: for the end of the process behind a
/// connection is noticed by the service, and nothing else wakes it if that has ended. In a model no time
/// passes: there a wake-up that is lost is a deadlock.
const SLEEP_TIMEOUT: Duration = Duration::from_millis(100);
/// Looks of a worker that another one drives for, before it offers the processor to others.
#[cfg(not(loom))]
const SPINS_PER_YIELD: u32 = 64;
/// Looks for the baton before sleeping on it: some microseconds.
#[cfg(not(loom))]
const LOCK_SPINS: u32 = 100;
#[cfg(loom)]
const LOCK_SPINS: u32 = 1;

/// What is driven: a state machine and its connections.
pub(super) trait StateMachine {
    /// What wakes the service when something comes.
    type Poller: Poller;
    /// For how long to look before sleeping.
    type SpinBudget;

    /// That of a wait which begins now.
    fn spin_budget(&self) -> Self::SpinBudget;
    /// Nothing has come: whether to go on looking. Offers the processor to others.
    fn keep_spinning(&mut self, budget: &mut Self::SpinBudget) -> bool;
    /// Looks some times whether anything has come.
    fn poll_input(&mut self) -> bool;
    /// Takes what the last look has found, and maybe more.
    fn process_input(&mut self);
    /// Takes what has come and sends what is due.
    fn process_io(&mut self);
    /// Takes what the gate has been woken by, besides, and returns.
    fn on_wakeup(&mut self);
    /// Whether a look of one who waits has brought about what others may wait for; asked once.
    fn take_progress(&mut self) -> bool;
    /// Whether it cannot go on: then nothing that comes is of interest.
    fn has_failed(&self) -> bool;
    /// Whether something may come to the gate although nobody dozes.
    fn can_wake_poller(&self) -> bool;
    /// Has the gate wait for what is wanted.
    fn update_interest(&mut self, poller: &Self::Poller);
    /// Says that nobody looks from here on; returns whether nothing has come meanwhile. If nothing `has_waiters`, what can
    /// wait need wake nobody.
    fn prepare_sleep(&self, has_waiters: bool) -> bool;
    /// Says that somebody looks.
    fn mark_awake(&self);
}

/// Where the service sleeps.
pub(super) trait Poller {
    /// Lets what comes, or is there, wake the service once.
    fn arm(&self);
    /// Lets it sleep, whatever comes.
    fn disarm(&self);
    /// Sleeps until something comes, or the bell is rung; returns whether it can be told. Something that
    /// comes disarms the gate.
    fn sleep(&self) -> bool;
    /// Wakes whoever sleeps here, and will.
    fn wake(&self);
}

/// A lock around what is driven, and all that those who want it tell each other.
pub(super) struct Monitor<D: StateMachine> {
    shared: Mutex<Shared<D>>,
    /// Somebody has driven.
    progressed: Condvar,
    /// Who wants the baton now.
    contenders: AtomicUsize,
    /// Counts what workers may have waited for.
    progress: AtomicU64,
    /// How long to watch another one before sleeping.
    spin: Duration,
    poller: D::Poller,
    is_shut_down: AtomicBool,
}

/// What whoever has the baton has.
pub(super) struct Shared<D> {
    machine: D,
    /// Workers that sleep until somebody has driven.
    sleepers: usize,
    /// A worker drives while it waits, and holds the baton most of the time.
    has_driver: bool,
    /// The gate is armed, or the service has been woken and is about to take the baton.
    is_armed: bool,
}

type Guard<'a, D> = MutexGuard<'a, Shared<D>>;

impl<D: StateMachine> Monitor<D> {
    /// The gate is armed.
    pub(super) fn new(machine: D, poller: D::Poller, spin: Duration) -> Self {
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

    /// Drives until `ready` returns something, or lets another worker drive who waits as well.
    pub(super) fn wait<R>(&self, mut ready: impl FnMut(&mut D) -> Option<R>) -> R {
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
                // Where something has come, more may follow.
                budget = guard.machine.spin_budget();
            } else if self.contenders.load(Ordering::Relaxed) > 0 {
                guard = self.yield_lock(guard);
            } else if !guard.machine.keep_spinning(&mut budget) {
                (is_driver, guard.has_driver) = (false, false);
                if has_slept {
                    // Only those who watch: two that wake each other before they sleep never sleep.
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

    /// What the service does: sleeps at the gate, and drives when something comes, until the end.
    pub(super) fn serve(&self) {
        while !self.is_shut_down.load(Ordering::Acquire) {
            if !self.poller.sleep() {
                return;
            }
            // Whoever has the baton may be about to sleep, and take the gate for open. So it is waited for:
            // who drives gives it away when it is wanted.
            self.on_wakeup(self.take());
        }
    }

    fn on_wakeup(&self, mut guard: Guard<'_, D>) {
        guard.is_armed = false;
        guard.machine.on_wakeup();
        self.notify_workers(&guard);
        self.release(guard);
    }

    /// Takes the baton for a moment.
    pub(super) fn with<R>(&self, action: impl FnOnce(&mut D) -> R) -> R {
        let mut guard = self.take();
        let result = action(&mut guard.machine);
        self.release(guard);
        result
    }

    /// Has what is driven fail, if it has not failed already: then nobody waits any more.
    pub(super) fn fail(&self, fail: impl FnOnce(&mut D)) {
        let mut guard = self.take();
        fail(&mut guard.machine);
        debug_assert!(guard.machine.has_failed(), "nobody would wake the service");
        self.notify_workers(&guard);
    }

    /// Where the service sleeps.
    pub(super) fn poller(&self) -> &D::Poller {
        &self.poller
    }

    /// Ends the service.
    pub(super) fn shutdown(&self) {
        self.is_shut_down.store(true, Ordering::Release);
        self.poller.wake();
    }

    /// Tells other workers that what they wait for may be there, or that nobody drives any more.
    fn notify_workers(&self, guard: &Shared<D>) {
        self.progress.fetch_add(1, Ordering::Release);
        if guard.sleepers > 0 {
            self.progressed.notify_all();
        }
    }

    /// Lets those have the baton for a moment who want it, while this worker drives.
    fn yield_lock<'a>(&'a self, guard: Guard<'a, D>) -> Guard<'a, D> {
        drop(guard);
        // Were it taken again at once, who sleeps on it would hardly ever get it.
        while self.contenders.load(Ordering::Relaxed) > 0 {
            thread::yield_now();
        }
        self.take()
    }

    /// Waits until the worker that drives has come upon something.
    fn await_driver<'a>(&'a self, guard: Guard<'a, D>) -> Guard<'a, D> {
        let seen = self.progress.load(Ordering::Acquire);
        drop(guard);
        let is_new = || self.progress.load(Ordering::Acquire) != seen;
        spin_until(self.spin, is_new);
        let guard = self.take();
        if is_new() { guard } else { self.sleep(guard) }
    }

    /// Takes the baton.
    fn take(&self) -> Guard<'_, D> {
        if let Ok(guard) = self.shared.try_lock() {
            guard.machine.mark_awake();
            return guard;
        }
        self.contenders.fetch_add(1, Ordering::Relaxed);
        // Whoever drives gives it away when it sees that: that is sooner than a wake-up.
        let quick = (0..LOCK_SPINS).find_map(|_| {
            std::hint::spin_loop();
            self.shared.try_lock().ok()
        });
        let guard = match quick {
            Some(guard) => guard,
            None => self.shared.lock().unwrap_or_else(PoisonError::into_inner),
        };
        self.contenders.fetch_sub(1, Ordering::Relaxed);
        guard.machine.mark_awake();
        guard
    }

    /// Puts the baton down, and sees to it that the service wakes when something comes.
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

    /// Takes what has come before one could doze, which others may sleep for.
    fn process_io(&self, guard: &mut Shared<D>) {
        guard.machine.mark_awake();
        guard.machine.process_io();
        self.notify_workers(guard);
    }

    /// Lets the service be woken.
    fn arm_poller(&self, guard: &mut Shared<D>) {
        if guard.machine.has_failed() {
            return;
        }
        guard.machine.update_interest(&self.poller);
        if !std::mem::replace(&mut guard.is_armed, true) {
            self.poller.arm();
        }
    }

    /// Lets the service sleep, while somebody waits for an answer, if it could be woken.
    fn disarm_poller(&self, guard: &mut Shared<D>) {
        if guard.machine.can_wake_poller() && std::mem::take(&mut guard.is_armed) {
            self.poller.disarm();
        }
    }

    /// Sleeps until somebody has driven.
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

/// Looks for as long as `spin` whether something `condition`.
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

/// In a model no time passes: the look that follows is the only one.
#[cfg(loom)]
fn spin_until(_spin: Duration, _condition: impl Fn() -> bool) {}
