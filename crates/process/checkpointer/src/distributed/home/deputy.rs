//! Controls the *deputies*: the threads of the process, while their registers are on the nodes.
//!
//! An idle deputy is *parked*. It sleeps in the companion's stub, where signals still reach it.
//!
//! ```text
//!            interrupt, or a signal              execute_call
//!   parked ───────────────────────────► stopped ─────────────► in a system call
//!     ▲ ▲                                │  ▲  interrupt, or a signal    │ │
//!     │ └───────────── park ─────────────┘  └────────────────────────────┘ │
//!     └──────────────────────────── result ────────────────────────────────┘
//! ```
//!
//! **Invariant**: a deputy is resumed only inside the stub, because it lacks the program's memory.
//!
//! The *home* is the host of the original process, and the *nodes* run its threads. The *stub* is
//! code that the tracer has injected into the process, at `RESERVED.start`. `tree` is the ordinary
//! tracer of the job's processes, and `host` receives its notifications, such as warnings for the
//! user. A *gather* moves all threads and pages back to the home.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;

use plurix_coherence::{Futexes, NodeId, Outcome, Waiter};

use super::load_balancer::Placed;
use super::peers::Peers;
use super::placement::Placement;
use super::signals::{self, Disposition, STOP_SIGNALS};
use super::stop_requests::{StopReason, StopRequests};
use super::syscall_delegation::ACTION;
use super::thread::Thread;
use super::{NO_SIGNAL, Phase};
use crate::arch::{Context, stub};
use crate::distributed::message::{StoppedThread, ToNode};
use crate::distributed::node::result_of;
use crate::distributed::now;
use crate::error::{Context as _, Error, Result};
use crate::sys::{Pid, ptrace};
use crate::tracer::{ProcessTree, RESERVED, TimedWait, Tracee, ignore_gone};

/// The deputies, and what the home knows about the distributed thread of each.
#[derive(Debug)]
pub(super) struct Deputies {
    threads: BTreeMap<Pid, Thread>,
    /// Deputies that have been asked to stop.
    interrupted: BTreeSet<Pid>,
    /// New deputies that have stopped before their creator has reported them.
    newborn: BTreeSet<Pid>,
    /// The futex waits that the stopped nodes have ended.
    ended_waits: Vec<(Waiter, Outcome)>,
    /// The default node of each thread. It outlives a distribution.
    placement: Placement,
    /// The threads of the OpenMP team in the current round.
    pub(super) team_members: Vec<Pid>,
}

impl Deputies {
    /// Creates an empty set. `team_size` is the expected number of threads, if it is known.
    pub(super) fn new(team_size: Option<NonZero<usize>>) -> Self {
        Self {
            threads: BTreeMap::new(),
            interrupted: BTreeSet::new(),
            newborn: BTreeSet::new(),
            ended_waits: Vec::new(),
            placement: Placement::new(team_size),
            team_members: Vec::new(),
        }
    }

    /// Forgets everything about the current distribution, except for the threads' ranks.
    pub(super) fn clear(&mut self) {
        self.threads.clear();
        self.interrupted.clear();
        self.newborn.clear();
        self.ended_waits.clear();
        self.placement.forget_moves();
    }

    pub(super) fn count(&self) -> usize {
        self.threads.len()
    }

    pub(super) fn contains(&self, tid: Pid) -> bool {
        self.threads.contains_key(&tid)
    }

    pub(super) fn tids(&self) -> impl Iterator<Item = Pid> {
        self.threads.keys().copied()
    }

    /// Returns the state of the distributed thread `tid`.
    pub(super) fn thread(&mut self, tid: Pid) -> Option<&mut Thread> {
        self.threads.get_mut(&tid)
    }

    /// Returns the node that runs thread `tid` while that thread is not in an OpenMP team.
    pub(super) fn default_node(&mut self, tid: Pid, node_count: usize) -> NodeId {
        self.placement.place(tid, node_count)
    }

    /// Makes `node` the default node of thread `tid`, until the threads are gathered.
    pub(super) fn set_default_node(&mut self, tid: Pid, node: NodeId) {
        self.placement.set_moved(tid, node);
    }

    /// Returns the threads with their current nodes.
    pub(super) fn placed(&self) -> Vec<Placed> {
        let placed = self.threads.iter().map(|(&tid, thread)| Placed {
            tid,
            node: thread.node,
            may_move: !self.team_members.contains(&tid),
        });
        placed.collect()
    }

    /// Leaves thread `tid` to the ordinary tracer. All pages must be at home.
    pub(super) fn forget(&mut self, tid: Pid) {
        self.threads.remove(&tid);
    }

    /// Forgets the default nodes of the threads that have exited while they ran at home.
    pub(super) fn forget_exited_threads(&mut self, tree: &ProcessTree) {
        self.placement
            .retain(|tid| tree.tasks.by_id.contains_key(&tid));
    }

    /// Notes that deputy `tid` is about to stop by itself, so that it needs no interrupt.
    pub(super) fn expect_stop(&mut self, tid: Pid) {
        self.interrupted.insert(tid);
    }

    /// Notes a `ptrace` event of deputy `tid`. Any event answers a pending request to stop.
    pub(super) fn on_event(&mut self, tid: Pid) {
        self.interrupted.remove(&tid);
    }

    /// Notes that the new deputy `tid` has stopped before its creator has reported it.
    pub(super) fn on_early_first_stop(&mut self, tid: Pid) {
        self.newborn.insert(tid);
    }

    /// Waits for the first stop of the new deputy `tid`, unless that has been reported already.
    pub(super) fn wait_for_first_stop(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        if !self.newborn.remove(&tid) {
            tree.events.wait_for(tid)?;
        }
        Ok(())
    }

    /// Returns whether deputy `tid` is stopped. If it is not, interrupts it once, and the caller
    /// tries again after the resulting `ptrace` event.
    pub(super) fn try_to_stop(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<bool> {
        let is_stopped = tree.tasks.get(tid).is_paused;
        if !is_stopped && self.interrupted.insert(tid) {
            // The deputy may have exited, and its event may not have been handled yet.
            ignore_gone(ptrace::interrupt(tid).context(ACTION))?;
        }
        Ok(is_stopped)
    }

    /// Interrupts the running deputies. Returns whether all have stopped.
    pub(super) fn try_to_stop_all(&mut self, tree: &mut ProcessTree) -> Result<bool> {
        let mut have_all_stopped = true;
        for tid in Vec::from_iter(self.tids()) {
            if !self.try_to_stop(tree, tid)? {
                have_all_stopped = false;
            }
        }
        Ok(have_all_stopped)
    }

    /// Resumes the stopped deputy `tid` in the stub, where it sleeps until it gets a system call or
    /// a signal.
    pub(super) fn park(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        let mut registers = ptrace::registers(tid).context(ACTION)?;
        // The code at `stub::END` sleeps forever.
        registers.jump_to(RESERVED.start + stub::END);
        ptrace::set_registers(tid, registers).context(ACTION)?;

        let task = tree.tasks.get(tid);
        task.is_paused = false;
        if let Some(thread) = self.threads.get_mut(&tid) {
            set_aside_timed_wait(&mut task.timed_wait, thread);
        }
        tree.tasks.resume(tid, NO_SIGNAL)
    }

    /// Returns to the tracer its record of the timeout of thread `tid`'s interrupted call, if
    /// `park` has saved one, so that the call continues with the remaining time.
    pub(super) fn restore_timed_wait(&mut self, tree: &mut ProcessTree, tid: Pid) {
        let thread = self.threads.get_mut(&tid);
        let saved_wait = thread.and_then(|it| it.timed_wait.take());
        let task = tree.tasks.get(tid);
        task.timed_wait = task.timed_wait.or(saved_wait);
    }

    /// Handles a signal for which deputy `tid` has stopped. The deputy is only the stand-in at home
    /// for a thread that runs on a node, so it cannot run a handler now.
    ///
    /// Saves the signal, and requests that all threads stop and return their registers, after which
    /// it is delivered. A signal that the program ignores, or that is meant for the tracer's
    /// parent, is not saved.
    pub(super) fn defer_signal(
        &mut self,
        tid: Pid,
        peers: &mut Peers,
        stops: &mut StopRequests,
    ) -> Result<()> {
        let info = ptrace::signal_info(tid).context(ACTION)?;
        if info.signal == libc::SIGCONT {
            self.discard_stop_signals();
        }

        let is_intercepted = crate::sys::outside_signals::intercept(tid, &info);
        if is_intercepted || Disposition::of(tid, info.signal)? == Disposition::Ignored {
            return Ok(());
        }

        let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
        thread.signals.push(info);
        let node = thread.node;

        // The node executes futex calls itself. `Signaled` makes it hold the thread at the end of
        // such a call, so that the program does not continue before the handler has run.
        peers.send(node, ToNode::Signaled(tid))?;
        stops.add(StopReason::Pause);
        Ok(())
    }

    /// Discards all threads' saved stop signals, such as SIGTSTP, as the kernel does for SIGCONT.
    fn discard_stop_signals(&mut self) {
        for thread in self.threads.values_mut() {
            thread
                .signals
                .retain(|it| !STOP_SIGNALS.contains(&it.signal));
        }
    }

    /// Places the new thread `tid` on a node, and starts it there with the registers in `context`.
    pub(super) fn add_thread(
        &mut self,
        tid: Pid,
        context: Context,
        phase: Phase,
        peers: &mut Peers,
    ) -> Result<()> {
        let node = self.placement.place(tid, peers.len());
        let mut thread = Thread::new(node);
        if phase == Phase::Distributed {
            let start = ToNode::Start {
                id: tid,
                context: Box::new(context),
                timeout: None,
            };
            peers.send(node, start)?;
        } else {
            // All threads are returning their registers to the home, so this one's stay here.
            thread.context = Some(context);
        }
        self.threads.insert(tid, thread);
        Ok(())
    }

    /// Sends the registers (`context`) of the paused thread `tid` to `node`, which runs the thread
    /// from now on. The original thread is *parked*: it sleeps until it must execute a system call.
    pub(super) fn start_thread(
        &mut self,
        tree: &mut ProcessTree,
        tid: Pid,
        context: Context,
        node: NodeId,
        peers: &mut Peers,
    ) -> Result<()> {
        // A thread that has run on a node before keeps its state, but may change its node.
        let thread = self.threads.entry(tid).or_insert(Thread::new(node));
        thread.node = node;
        // A thread that still needs its action asks for it again.
        thread.home_action = None;

        // The rest of the timeout, if the thread was stopped in a timed futex wait.
        let timeout = thread.deadline.map(|it| it.saturating_sub(now()));
        let start = ToNode::Start {
            id: tid,
            context: Box::new(context),
            timeout,
        };
        peers.send(node, start)?;
        self.park(tree, tid)
    }

    /// Removes thread `tid`, which has exited, from its node, and wakes the threads that join it.
    /// Those wait for the word at `tid_address`.
    pub(super) fn remove_thread(
        &mut self,
        tid: Pid,
        tid_address: u64,
        peers: &mut Peers,
    ) -> Result<()> {
        self.placement.remove(tid);
        let thread = self.threads.remove(&tid).ok_or(Error::Gone)?;
        peers.send(thread.node, ToNode::Exit(tid))?;
        wake_joining_threads(tid_address, peers)
    }

    /// Stores a node's answer to [`ToNode::Stop`]: the registers of its `threads`, and the futex
    /// waits that it has ended, whose wake-ups may still be in transit.
    pub(super) fn on_node_stopped(
        &mut self,
        threads: Vec<StoppedThread>,
        ended_waits: Vec<(Waiter, Outcome)>,
    ) {
        self.ended_waits.extend(ended_waits);
        for stopped in threads {
            if let Some(thread) = self.threads.get_mut(&stopped.id) {
                thread.on_stopped(stopped);
            }
        }
    }

    /// Gives the stopped threads the results of the futex waits that other nodes have ended.
    ///
    /// A wake-up may still have been in transit when the waiter's node stopped, and would then be
    /// lost. The waking node has therefore also reported it here, in `ended_waits`.
    pub(super) fn complete_ended_waits(&mut self) {
        for (waiter, outcome) in std::mem::take(&mut self.ended_waits) {
            // A thread that is no longer in this wait has received the wake-up.
            if let Some(thread) = self.threads.get_mut(&waiter.thread)
                && thread.waiter == Some(waiter)
            {
                thread.result = Some(result_of(outcome));
            }
        }
    }

    /// Hands the paused threads of process `pid` back to the ordinary tracer. Restores what was
    /// held back for each: the state of its call with a timeout, and its pending signals.
    pub(super) fn release_all(&mut self, tree: &mut ProcessTree, pid: Pid) -> Result<()> {
        for (tid, thread) in std::mem::take(&mut self.threads) {
            let task = tree.tasks.get(tid);
            task.timed_wait = task.timed_wait.or(thread.timed_wait);
            signals::queue(tree, Tracee { tid, pid }, &thread.signals)?;
        }
        Ok(())
    }
}

/// Removes the tracer's `record` of an interrupted call's timeout, because the tracer would apply
/// it to the sleep in the stub. Saves it in `thread` if that call has no result, and so continues.
fn set_aside_timed_wait(record: &mut Option<TimedWait>, thread: &mut Thread) {
    if let Some(timed_wait) = record.take()
        && thread.result.is_none()
    {
        thread.timed_wait = Some(timed_wait);
    }
}

/// Wakes the threads that wait for the word at `tid_address`, which the kernel has cleared at a
/// thread's exit (`CLONE_CHILD_CLEARTID`). The kernel's own wake-up does not reach the nodes.
///
/// A waiter that is stopped first loses nothing, because it repeats its wait, and finds the
/// word changed.
fn wake_joining_threads(tid_address: u64, peers: &mut Peers) -> Result<()> {
    let node_count = peers.ids().end;
    let manager = Futexes::manager(tid_address, node_count);
    peers.send(manager, ToNode::WakeAll(tid_address))
}
