//! A worker among threads of one process, which share ordinary memory: no cluster, no protocol, no faults.

use std::collections::{HashMap, HashSet};
use std::hint;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use plurix_memory::ViewHandle;

use super::super::TeamError;
use super::super::trace::{Event, Teller, forget_work};
use super::super::waits::WaitClock;
use crate::error::Result;

/// A worker looks so often whether a barrier has opened before it sleeps: some 20 µs.
const LOOKS: u32 = 10_000;

/// What such a worker has.
pub(in super::super) struct OnThreads<'t> {
    pub(in super::super) view: ViewHandle,
    pub(in super::super) room: &'t Room,
    pub(in super::super) worker: usize,
    pub(in super::super) waits: WaitClock<'t>,
    /// Steps exclude each other whatever their numbers, as some region is transactional.
    pub(in super::super) steps_alone: bool,
    /// Who is told what it does.
    pub(in super::super) tell: Option<Teller<'t>>,
}

/// Where the threads meet.
pub(in super::super) struct Room {
    workers: usize,
    /// Barriers that have opened.
    opened: AtomicU64,
    state: Mutex<State>,
    changed: Condvar,
    step: Mutex<()>,
}

#[derive(Default)]
struct State {
    arrived: usize,
    /// What each worker brings.
    brings: Vec<Vec<u8>>,
    /// What all have brought to the last barrier, one after the other.
    brought: Arc<Vec<u8>>,
    locked: HashSet<u32>,
    flags: HashMap<u32, u64>,
    counters: HashMap<u32, u64>,
    has_failed: bool,
}

impl Room {
    pub(in super::super) fn new(workers: usize) -> Self {
        let brings = vec![Vec::new(); workers];
        Self {
            workers,
            opened: AtomicU64::new(0),
            state: Mutex::new(State {
                brings,
                ..State::default()
            }),
            changed: Condvar::new(),
            step: Mutex::default(),
        }
    }

    /// A worker has failed, for whom the others must not wait.
    pub(in super::super) fn fail(&self) {
        self.state().has_failed = true;
        self.opened.fetch_add(1, Ordering::Release);
        self.changed.notify_all();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait(&self, mut is_over: impl FnMut(&mut State) -> bool) -> Result<(), TeamError> {
        let mut state = self.state();
        loop {
            if state.has_failed {
                return Err(TeamError::WorkerFailed);
            }
            if is_over(&mut state) {
                return Ok(());
            }
            let woken = self.changed.wait(state);
            state = woken.unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl OnThreads<'_> {
    /// Tells what this worker does, if anybody wants to hear it.
    pub(super) fn told(&self, event: Event) {
        if let Some(tell) = self.tell {
            tell(self.worker, event);
        }
    }

    /// The worker goes on with its program, after it has had to do with others.
    fn goes_on(&self) {
        if self.tell.is_some() {
            forget_work();
        }
    }

    /// Takes a step.
    pub(super) fn step<R>(&self, step: impl FnOnce() -> R) -> R {
        let alone = self.steps_alone.then(|| self.room.step.lock());
        let _alone = alone.map(|alone| alone.unwrap_or_else(PoisonError::into_inner));
        step()
    }

    /// Waits until `is_over`; that time counts as waited.
    fn wait(&self, is_over: impl FnMut(&mut State) -> bool) -> Result<()> {
        self.waits.start();
        self.room.wait(is_over)?;
        self.waits.stop();
        self.goes_on();
        Ok(())
    }

    /// Comes to a barrier and brings some bytes; returns what all have brought, one after the other.
    pub(super) fn meet(&self, bytes: &[u8]) -> Result<Vec<u8>> {
        let room = self.room;
        let before = room.opened.load(Ordering::Acquire);
        self.waits.start();
        let mut state = room.state();
        state.brings[self.worker] = bytes.to_vec();
        state.arrived += 1;
        if state.arrived == room.workers {
            state.arrived = 0;
            state.brought = Arc::new(state.brings.concat());
            room.opened.fetch_add(1, Ordering::Release);
            room.changed.notify_all();
        }
        drop(state);
        let has_opened = || room.opened.load(Ordering::Acquire) > before;
        // Whoever is recorded works only for the program.
        let mut looks = 0..if self.tell.is_none() { LOOKS } else { 0 };
        while !has_opened() && looks.next().is_some() {
            hint::spin_loop();
        }
        room.wait(|_| has_opened())?;
        self.waits.stop();
        let brought = Arc::clone(&room.state().brought);
        self.goes_on();
        Ok(brought.to_vec())
    }

    pub(super) fn lock(&self, lock: u32) -> Result<()> {
        self.told(Event::Lock(lock));
        self.wait(|state| state.locked.insert(lock))
    }

    pub(super) fn unlock(&self, lock: u32) {
        self.told(Event::Unlock(lock));
        self.room.state().locked.remove(&lock);
        self.room.changed.notify_all();
        self.goes_on();
    }

    pub(super) fn raise(&self, flag: u32, value: u64) {
        self.told(Event::Raise(flag, value));
        let mut state = self.room.state();
        let now = state.flags.entry(flag).or_default();
        *now = value.max(*now);
        self.room.changed.notify_all();
        self.goes_on();
    }

    pub(super) fn wait_raised(&self, flag: u32, least: u64) -> Result<()> {
        self.told(Event::Await(flag, least));
        self.wait(|state| state.flags.get(&flag).copied().unwrap_or(0) >= least)
    }

    pub(super) fn fetch_add(&self, counter: u32, value: u64) -> u64 {
        self.told(Event::Count(counter, value));
        let mut state = self.room.state();
        let now = state.counters.entry(counter).or_default();
        std::mem::replace(now, now.wrapping_add(value))
    }
}
