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

use std::collections::BTreeMap;

use plurix_coherence::{Cache, Micros, NodeState};

use super::futex_calls::command_of;
use crate::arch::Registers;
use crate::error::{Error, Result};
use crate::procfs;
use crate::sys::Pid;
use crate::tracer::Backoff;

/// A thread that uses this much CPU time without changing a register is in a spin loop.
const UNCHANGED_NANOSECONDS: u64 = 30_000;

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
    pub(super) cpu_time: u64,
    /// The end of the futex wait that the thread is in, which may have begun before it was started.
    pub(super) deadline: Option<Micros>,
    /// Whether the home has a signal for the thread.
    pub(super) has_signal: bool,
    /// Whether the latest sample has found the thread in a spin loop, and it has not faulted since.
    pub(super) is_spinning: bool,
    /// The CPU time since which all samples have had the same registers.
    pub(super) unchanged_since: Option<u64>,
    pub(super) vdso_backoff: Backoff,
    /// Until when the thread may run to leave the vDSO.
    pub(super) runs_until: Micros,
    /// When the thread has last stopped.
    pub(super) stopped_at: Micros,
}

impl Thread {
    /// Creates the state of the program's thread `id`, which is starting on this node with these
    /// `registers`. `tid` is the local kernel thread that executes it.
    pub(super) fn new(id: Pid, tid: Pid, registers: Registers, now: Micros) -> Self {
        Self {
            id,
            state: State::Running,
            registers,
            // The kernel thread may have run other threads before, whose time must not be reported
            // again.
            cpu_time: cpu_time(tid),
            deadline: None,
            has_signal: false,
            is_spinning: false,
            unchanged_since: None,
            vdso_backoff: Backoff::default(),
            runs_until: 0,
            stopped_at: now,
        }
    }

    /// Returns the maximum number of waiters to wake, if the stopped thread is in `FUTEX_WAKE`.
    pub(super) fn wake_count(&self) -> Option<i32> {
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

    /// Compares a new sample of the `registers` with the previous one. Returns whether the shadow
    /// thread `tid` has used the CPU for a while without changing any.
    pub(super) fn is_unchanged(&mut self, tid: Pid, registers: &Registers) -> bool {
        if !registers.has_same_values(&self.registers) {
            self.unchanged_since = None;
            return false;
        }
        let time = cpu_time(tid);
        time > *self.unchanged_since.get_or_insert(time) + UNCHANGED_NANOSECONDS
    }
}

#[derive(Debug, Default)]
pub(super) struct Threads {
    /// The threads by their ids in the shadow process.
    pub(super) by_tid: BTreeMap<Pid, Thread>,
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
pub(super) fn cpu_time(tid: Pid) -> u64 {
    let text = procfs::read_text(tid, "schedstat").unwrap_or_default();
    let first_field = text.split(' ').next().unwrap_or_default();
    first_field.parse().unwrap_or(0)
}
