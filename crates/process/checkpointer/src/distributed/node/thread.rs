//! The threads that run on a node.
//!
//! A thread has two ids: the `id` of its deputy, which the program and the home know, and the `tid`
//! of the thread in the shadow process that executes it. It is in one [`State`]:
//!
//! ```text
//!                    ┌── system call ────────► Calling ───────── result ──┐
//!                    │                            ▲ page arrives          │
//!   Start ─► Running ┼── futex word absent ──► Fetching                   ├─► Running
//!                    ├── OpenMP barrier ─────► Synchronizing ── release ──┘
//!                    └── Stop, signal, or a call for the home only ──► Stopped
//! ```
//!
//! A thread that waits for a page fault counts as `Running`. After [`ToNode::Stop`], the threads
//! leave the node together, in whichever other state they are.
//!
//! **Invariants**
//! 1. A thread that is not `Running` is in a `ptrace` stop.
//! 2. A thread leaves the node only outside the vDSO, whose code differs between hosts.
//! 3. Each thread of the shadow process executes at most one thread of the program.
//! 4. A round begins without threads.
//!
//! [`ToNode::Stop`]: crate::distributed::message::ToNode::Stop

use std::collections::{BTreeMap, BTreeSet};

use plurix_coherence::{Cache, Micros, NodeState};

use super::ACTION;
use super::futex_calls::command_of;
use super::shadow::Shadow;
use crate::arch::Registers;
use crate::distributed::now;
use crate::distributed::profile::Usage;
use crate::error::{Context as _, Error, Result};
use crate::procfs;
use crate::sys::{Pid, ptrace};
use crate::tracer::{Backoff, Events};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Running,
    /// Stopped until the home or the futex queues have the result of a system call.
    Calling,
    /// Stopped in a futex call until a page arrives.
    Fetching,
    /// Stopped while the low bits of the OpenMP team's released phase have this value. The thread's
    /// registers have not been read.
    Synchronizing(u32),
    /// Stopped until it moves home.
    Stopped,
}

#[derive(Debug)]
pub(super) struct Thread {
    /// The id that the program knows.
    pub(super) id: Pid,
    pub(super) state: State,
    /// The registers while the thread is stopped.
    pub(super) registers: Registers,
    /// The CPU time of the shadow thread at the last report, in nanoseconds.
    cpu_time: u64,
    /// For how long the thread has been `Running` or `Fetching` since the last report.
    active_time: Micros,
    /// The end of the futex wait that the thread is in, which may have begun before it was started.
    pub(super) deadline: Option<Micros>,
    /// Whether the home has a signal for the thread.
    pub(super) has_signal: bool,
    /// Whether the latest sample has found the thread in a spin loop, and it has not faulted since.
    pub(super) is_spinning: bool,
    /// The CPU time since which all samples have had the same registers.
    unchanged_since: Option<u64>,
    pub(super) vdso_backoff: Backoff,
    /// Until when the thread may run to leave the vDSO.
    pub(super) runs_until: Micros,
    /// When the thread has last stopped.
    pub(super) stopped_at: Micros,
}

impl Thread {
    /// Creates the state of the program's thread `id`, which is starting on this node with these
    /// `registers`. `tid` is the local kernel thread that executes it.
    pub(super) fn new(id: Pid, tid: Pid, registers: Registers, started_at: Micros) -> Self {
        Self {
            id,
            state: State::Running,
            registers,
            // The kernel thread may have run other threads before, whose time must not be reported
            // again.
            cpu_time: cpu_time(tid),
            active_time: 0,
            deadline: None,
            has_signal: false,
            is_spinning: false,
            unchanged_since: None,
            vdso_backoff: Backoff::default(),
            runs_until: 0,
            stopped_at: started_at,
        }
    }

    /// Sets and returns the deadline of a futex wait with this `timeout`. A thread that repeats its
    /// wait after a checkpoint keeps its deadline, or a relative timeout would restart each time.
    pub(super) fn begin_or_continue_wait(&mut self, timeout: Option<Micros>) -> Option<Micros> {
        let earlier_deadline = self.deadline;
        self.deadline = timeout.map(|left| earlier_deadline.unwrap_or(now().saturating_add(left)));
        self.deadline
    }

    /// Returns the maximum number of waiters to wake, if the stopped thread is in `FUTEX_WAKE`.
    fn wake_count(&self) -> Option<i32> {
        let [_, operation, count, ..] = self.registers.arguments();
        let is_wake = self.registers.syscall_number() == libc::SYS_futex
            && command_of(operation) == libc::FUTEX_WAKE;
        is_wake.then_some(count as i32)
    }

    /// Returns whether the thread probably waits for another thread or for I/O.
    fn is_idle(&self) -> bool {
        match self.state {
            State::Running => self.is_spinning,
            State::Calling => self.wake_count().is_none(),
            State::Fetching | State::Synchronizing(_) | State::Stopped => true,
        }
    }

    /// Compares a new sample of the `registers` with the previous one, and returns how many
    /// nanoseconds of CPU time the shadow thread `tid` has used without changing any.
    pub(super) fn track_unchanged_time(&mut self, tid: Pid, registers: &Registers) -> u64 {
        if !registers.has_same_values(&self.registers) {
            self.unchanged_since = None;
            return 0;
        }
        let time = cpu_time(tid);
        let since = *self.unchanged_since.get_or_insert(time);
        time.saturating_sub(since)
    }

    /// Notes that the thread has stopped by itself, as for a system call, and so is not spinning.
    /// A loop of such calls would otherwise have the same registers in each sample.
    pub(super) fn end_spin_loop(&mut self) {
        self.is_spinning = false;
        self.unchanged_since = None;
    }

    /// Returns the counter in `usage` for the time of this thread, unless it waits for a page.
    fn time_counter<'a>(&self, usage: &'a mut Usage) -> &'a mut Micros {
        match self.state {
            State::Running => &mut usage.running,
            State::Synchronizing(_) => &mut usage.synchronizing,
            // The thread is stopped, usually in a system call.
            State::Calling | State::Fetching | State::Stopped => {
                let is_probably_unlock = self.wake_count() == Some(1);
                if is_probably_unlock {
                    &mut usage.locking
                } else if self.registers.syscall_number() == libc::SYS_futex {
                    &mut usage.synchronizing
                } else {
                    &mut usage.calling
                }
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Threads {
    /// The threads by their ids in the shadow process.
    pub(super) by_tid: BTreeMap<Pid, Thread>,
    /// Stopped threads of the shadow process that can be used again.
    pub(super) spare: BTreeSet<Pid>,
}

impl Threads {
    pub(super) fn insert(&mut self, tid: Pid, thread: Thread) {
        let previous = self.by_tid.insert(tid, thread);
        assert!(previous.is_none(), "shadow thread {tid} is already in use");
    }

    pub(super) fn get(&mut self, tid: Pid) -> Result<&mut Thread> {
        self.by_tid.get_mut(&tid).ok_or(Error::Gone)
    }

    /// Returns the shadow thread that executes the program's thread `id`.
    pub(super) fn find(&self, id: Pid) -> Option<Pid> {
        let (tid, _) = self.by_tid.iter().find(|(_, thread)| thread.id == id)?;
        Some(*tid)
    }

    /// Iterates over the threads that are in `state`, and do not wait for a page of `cache`.
    pub(super) fn unblocked(&self, state: State, cache: &Cache) -> impl Iterator<Item = Pid> {
        let threads = self
            .by_tid
            .iter()
            .filter(move |(_, thread)| thread.state == state);
        threads
            .map(|(tid, _)| *tid)
            .filter(|tid| !cache.is_waiting(*tid))
    }

    /// Iterates over the threads that are neither stopped nor waiting for a page of `cache`.
    pub(super) fn runnable(&self, cache: &Cache) -> impl Iterator<Item = Pid> {
        self.unblocked(State::Running, cache)
    }

    /// Returns when the last of the threads that wait at an OpenMP barrier has stopped there.
    pub(super) fn latest_arrival(&self) -> Option<Micros> {
        let threads = self.by_tid.values();
        let waiting = threads.filter(|it| matches!(it.state, State::Synchronizing(_)));
        waiting.map(|it| it.stopped_at).max()
    }

    /// Adds the `elapsed` time to the node's statistics (`usage`), once for each thread. The time
    /// goes to the counter for what that thread is doing, such as waiting for a page of `cache`.
    pub(super) fn add_time(&mut self, usage: &mut Usage, cache: &Cache, elapsed: Micros) {
        for (tid, thread) in &mut self.by_tid {
            if matches!(thread.state, State::Running | State::Fetching) {
                thread.active_time += elapsed;
            }
            if cache.is_waiting(*tid) {
                usage.faulting += elapsed;
            } else {
                *thread.time_counter(usage) += elapsed;
            }

            // Waits for pages that the node fetches for the first time are also counted separately.
            if cache.has_cold_miss(*tid) {
                usage.cold_misses += elapsed;
            }
        }
    }

    /// Returns the `id` of each thread, with its CPU time since the last call in nanoseconds.
    pub(super) fn take_cpu_times(&mut self) -> Vec<(Pid, u64)> {
        let mut times = Vec::new();
        for (tid, thread) in &mut self.by_tid {
            let total = cpu_time(*tid);
            times.push((thread.id, total.saturating_sub(thread.cpu_time)));
            thread.cpu_time = total;
        }
        times
    }

    /// Returns the `id` of each thread, with the time since the last call in which it has wanted to
    /// run.
    pub(super) fn take_active_times(&mut self) -> Vec<(Pid, Micros)> {
        let threads = self.by_tid.values_mut();
        Vec::from_iter(threads.map(|it| (it.id, std::mem::take(&mut it.active_time))))
    }

    /// Forgets for how long the registers of each thread have been unchanged.
    pub(super) fn forget_samples(&mut self) {
        for thread in self.by_tid.values_mut() {
            thread.unchanged_since = None;
        }
    }

    /// Interrupts the running threads, without waiting for their stops. Returns whether all threads
    /// are already stopped in a state in which they can leave the node.
    pub(super) fn interrupt_for_stop(&self, shadow: &Shadow) -> Result<bool> {
        let mut are_ready = true;
        for (tid, thread) in &self.by_tid {
            match thread.state {
                State::Running => {
                    // A thread that was last caught in the vDSO gets some time to leave it.
                    if now() >= thread.runs_until {
                        ptrace::interrupt(*tid).context(ACTION)?;
                    }
                    are_ready = false;
                }
                // This thread must first get the result of its call, and return from the vDSO.
                State::Calling if shadow.is_vdso(thread.registers.instruction_pointer()) => {
                    are_ready = false;
                }
                _ => {}
            }
        }
        Ok(are_ready)
    }

    /// Discards the program's threads. Stops their shadow threads, and keeps those for reuse.
    pub(super) fn discard_all(&mut self, events: &mut Events) -> Result<()> {
        for (tid, thread) in std::mem::take(&mut self.by_tid) {
            if thread.state == State::Running {
                ptrace::interrupt(tid).context(ACTION)?;
                events.wait_for(tid)?;
            }
            self.spare.insert(tid);
        }
        Ok(())
    }

    /// Summarizes what this node's threads are doing: `Idle` if all are blocked or spinning,
    /// `Running` if more of them compute than wait for pages, and otherwise `Stalled`. The `cache`
    /// uses this to detect thrashing, and to decide how long to retain pages.
    pub(super) fn node_state(&self, cache: &Cache) -> NodeState {
        let threads = self.by_tid.iter();
        let computing =
            threads.filter(|(tid, thread)| !thread.is_idle() && !cache.is_waiting(**tid));
        match (computing.count(), cache.waiting_threads()) {
            (0, 0) => NodeState::Idle,
            (computing, waiting) if computing > waiting => NodeState::Running,
            _ => NodeState::Stalled,
        }
    }
}

/// Returns the CPU time of a thread in nanoseconds, or zero if it is unknown.
fn cpu_time(tid: Pid) -> u64 {
    let text = procfs::read_text(tid, "schedstat").unwrap_or_default();
    let first_field = text.split(' ').next().unwrap_or_default();
    first_field.parse().unwrap_or(0)
}
