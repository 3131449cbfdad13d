//! The worker backend for local threads, which share ordinary memory and need no cluster, protocol
//! or page faults.

use std::collections::{HashMap, HashSet};
use std::hint;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use plurix_memory::ViewHandle;

use super::Synchronizer;
use crate::error::Result;
use crate::team::TeamError;
use crate::team::statistics::wait_time::WaitClock;
use crate::team::threads::changes::Changes;
use crate::team::threads::trace::{Event, TraceSink, take_cpu_time, untimed};
use crate::threading::MutexExt as _;

/// Spin iterations at a barrier before the worker sleeps, about 20 µs.
const BARRIER_SPINS: u32 = 10_000;

/// Size in bytes below which saving a before-image is cheaper than measuring its CPU time.
const UNTIMED_BYTES_MIN: u64 = 4096;

pub(in super::super) struct ThreadBackend<'t> {
    pub(in super::super) view: ViewHandle,
    pub(in super::super) sync: &'t ThreadSync,
    pub(in super::super) worker: usize,
    pub(in super::super) waits: WaitClock<'t>,
    /// Set if a region is transactional. Atomic sections then exclude each other regardless of
    /// their lock numbers.
    pub(in super::super) serialize_sections: bool,
    /// Receives the worker's trace events.
    pub(in super::super) sink: Option<TraceSink<'t>>,
    /// What the worker has written since it last synchronized, if it is traced.
    pub(in super::super) changes: Mutex<Changes>,
}

/// The barrier, locks, flags and counters that the worker threads share.
pub(in super::super) struct ThreadSync {
    workers: usize,
    /// Number of barriers that have been released.
    generation: AtomicU64,
    state: Mutex<State>,
    changed: Condvar,
    section_lock: Mutex<()>,
}

#[derive(Default)]
struct State {
    arrived: usize,
    /// Each worker's contribution to the current barrier.
    contributions: Vec<Vec<u8>>,
    /// The concatenated contributions to the last released barrier.
    gathered: Arc<Vec<u8>>,
    locked: HashSet<u32>,
    flags: HashMap<u32, u64>,
    counters: HashMap<u32, u64>,
    has_failed: bool,
}

impl ThreadSync {
    pub(in super::super) fn new(workers: usize) -> Self {
        let contributions = vec![Vec::new(); workers];
        Self {
            workers,
            generation: AtomicU64::new(0),
            state: Mutex::new(State {
                contributions,
                ..State::default()
            }),
            changed: Condvar::new(),
            section_lock: Mutex::default(),
        }
    }

    /// Marks the team as failed, and wakes all waiting workers.
    pub(in super::super) fn fail(&self) {
        self.state.lock_unpoisoned().has_failed = true;
        self.generation.fetch_add(1, Ordering::Release);
        self.changed.notify_all();
    }

    fn wait(&self, mut condition: impl FnMut(&mut State) -> bool) -> Result<(), TeamError> {
        let mut state = self.state.lock_unpoisoned();
        loop {
            if state.has_failed {
                return Err(TeamError::WorkerFailed);
            }
            if condition(&mut state) {
                return Ok(());
            }
            let woken = self.changed.wait(state);
            state = woken.unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl ThreadBackend<'_> {
    /// Passes `event` to the trace sink, if there is one. A write must be traced before it starts.
    pub(super) fn trace(&self, event: Event) {
        let Some(sink) = self.sink else {
            return;
        };
        let mut changes = self.changes.lock_unpoisoned();
        if let Event::Write(offset, bytes) = event {
            let mut save = || changes.before_write(&self.view, offset, bytes as usize);
            if bytes < UNTIMED_BYTES_MIN {
                save()
            } else {
                untimed(save)
            }
        } else if event.is_sync() {
            let trace = |changed| sink(self.worker, changed);
            untimed(|| changes.take(&self.view).into_iter().for_each(trace));
        }
        sink(self.worker, event);
    }

    /// Called after a synchronization operation, to exclude its CPU time from the trace. With a
    /// thousand threads on a few CPUs, that time exceeds the program's own.
    fn end_sync(&self) {
        if self.sink.is_some() {
            take_cpu_time();
        }
    }

    pub(super) fn atomic_section<R>(&self, body: impl FnOnce() -> R) -> R {
        let lock = || self.sync.section_lock.lock_unpoisoned();
        let _guard = self.serialize_sections.then(lock);
        body()
    }

    /// Waits until `condition` holds, and counts the time as wait time.
    fn wait(&self, condition: impl FnMut(&mut State) -> bool) -> Result<()> {
        self.waits.time(|| self.sync.wait(condition))?;
        self.end_sync();
        Ok(())
    }
}

impl Synchronizer for ThreadBackend<'_> {
    fn barrier(&self, bytes: &[u8], next_phase: Option<u64>) -> Result<Vec<u8>> {
        self.trace(next_phase.map_or(Event::Barrier, |_| Event::EndPhase));
        let sync = self.sync;
        let before = sync.generation.load(Ordering::Acquire);
        self.waits.start();
        let mut state = sync.state.lock_unpoisoned();
        state.contributions[self.worker] = bytes.to_vec();
        state.arrived += 1;
        if state.arrived == sync.workers {
            state.arrived = 0;
            state.gathered = Arc::new(state.contributions.concat());
            sync.generation.fetch_add(1, Ordering::Release);
            sync.changed.notify_all();
        }
        drop(state);
        let is_released = || sync.generation.load(Ordering::Acquire) > before;
        // Do not spin while tracing, so that the recorded CPU time is only the program's.
        let mut spins = 0..self.sink.map_or(BARRIER_SPINS, |_| 0);
        while !is_released() && spins.next().is_some() {
            hint::spin_loop();
        }
        sync.wait(|_| is_released())?;
        self.waits.stop();
        let gathered = Arc::clone(&sync.state.lock_unpoisoned().gathered);
        self.end_sync();
        Ok(gathered.to_vec())
    }

    fn lock(&self, lock: u32) -> Result<()> {
        self.trace(Event::Lock(lock));
        self.wait(|state| state.locked.insert(lock))
    }

    fn unlock(&self, lock: u32) {
        self.trace(Event::Unlock(lock));
        self.sync.state.lock_unpoisoned().locked.remove(&lock);
        self.sync.changed.notify_all();
        self.end_sync();
    }

    fn set_flag(&self, flag: u32, value: u64) -> Result<()> {
        self.trace(Event::SetFlag(flag, value));
        let mut state = self.sync.state.lock_unpoisoned();
        let current = state.flags.entry(flag).or_default();
        *current = value.max(*current);
        self.sync.changed.notify_all();
        self.end_sync();
        Ok(())
    }

    fn wait_flag(&self, flag: u32, min_value: u64) -> Result<()> {
        self.trace(Event::WaitFlag(flag, min_value));
        self.wait(|state| state.flags.get(&flag).copied().unwrap_or(0) >= min_value)
    }

    fn fetch_add(&self, counter: u32, value: u64) -> Result<u64> {
        self.trace(Event::FetchAdd(counter, value));
        let mut state = self.sync.state.lock_unpoisoned();
        let current = state.counters.entry(counter).or_default();
        Ok(std::mem::replace(current, current.wrapping_add(value)))
    }
}
