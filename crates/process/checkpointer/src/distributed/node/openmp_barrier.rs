//! Connects the node's copy of the [team](openmp) to the barrier among the nodes.
//!
//! The *team* is the set of OpenMP threads. They synchronize through an array of *words*
//! (`shadow.team`) that each node shares with its threads, in which each thread has a *slot*. A
//! *phase* is a count of barriers. The nodes' barrier runs over a tree of nodes.
//!
//! A node *arrives* at a phase when all of its threads have reached that barrier, and the phase is
//! *released* when all nodes have arrived. The *primary thread* alone runs the serial code between
//! two parallel regions. The `cache` keeps the node's pages coherent. It serves another node's
//! request for a phase only after this node has arrived at that phase.

use std::sync::atomic::Ordering::SeqCst;

use plurix_coherence::{Arrival, Barrier, Cache, Micros, NodeId, Phase};
use plurix_undo::SharedWords;

use super::ACTION;
use super::report::Statistics;
use super::shadow::Shadow;
use super::thread::{State, Threads};
use crate::distributed::message::Body;
use crate::distributed::openmp::{self, Team};
use crate::error::{Context as _, Result};
use crate::sys::Pid;
use crate::sys::ptrace::{self, Syscall};

/// The node's part of a team that has threads on several nodes.
#[derive(Debug)]
pub(super) struct Member {
    barrier: Barrier,
    /// The numbers of the node's threads in the team.
    threads: Vec<usize>,
    /// The latest phase at which the node has arrived.
    arrived: Phase,
    /// The latest release that the cache has been informed of. It can lag behind the `barrier`.
    handled_release: Phase,
}

impl Member {
    /// Returns the part of node `id` in the `team`, or `None` if that node has all of the team's
    /// threads or none. `placement` has the node of each thread, by its number in the team.
    pub(super) fn new(id: NodeId, team: &Team, placement: &[NodeId]) -> Option<Self> {
        let nodes = distinct_nodes(placement);
        let own_index = nodes.iter().position(|node| *node == id)?;
        if nodes.len() == 1 {
            return None;
        }

        // All nodes continue from the number of barriers that the team has completed so far.
        let phase = team.released();
        let is_here = |number: &usize| placement[*number] == id;
        Some(Self {
            barrier: Barrier::new(&nodes, own_index, phase),
            threads: Vec::from_iter((0..placement.len()).filter(is_here)),
            arrived: phase,
            handled_release: phase,
        })
    }

    /// Checks in the team's `words` whether all of this node's threads have arrived at a new phase.
    /// If so, enters the barrier among the nodes, and returns that phase with its call site.
    fn try_to_arrive(&mut self, words: &SharedWords) -> Option<(Phase, u64)> {
        // Each thread stores its phase in its slot. The slowest one decides.
        let phase_of = |number: usize| words[openmp::slot(number, openmp::PHASE)].load(SeqCst);
        let (phase, slowest) = self.threads.iter().map(|&it| (phase_of(it), it)).min()?;
        if phase <= self.arrived {
            return None;
        }

        // The call site is zero for the join at the end of a parallel region.
        let site = words[openmp::slot(slowest, openmp::SITE)].load(SeqCst);
        let arrival = if site == 0 {
            Arrival::Join
        } else {
            Arrival::Barrier
        };

        // Until this store, the last thread to arrive makes a futex call to alert the node.
        words[openmp::REPORTED].store(phase, SeqCst);
        self.arrived = phase;
        self.barrier.arrive(phase, arrival);
        Some((phase, site))
    }

    /// Returns the barrier's next message, with its receiver. A message to a child in the tree also
    /// has the team's `words` that describe the parallel region which the threads run next.
    fn next_message(&mut self, words: &SharedWords) -> Option<(NodeId, Body)> {
        let (node, phase) = self.barrier.poll()?;
        let region = if self.barrier.parent() == Some(node) {
            Vec::new()
        } else {
            Vec::from_iter(words[openmp::REGION].iter().map(|word| word.load(SeqCst)))
        };
        Some((node, Body::Barrier { phase, region }))
    }
}

/// The node's side of the OpenMP barrier, which decides when its waiting threads continue.
#[derive(Debug, Default)]
pub(super) struct TeamBarrier {
    /// Set while the team has threads on this node and on others.
    member: Option<Member>,
    /// The threads that count as running, but have not been [resumed](Self::resume_released) yet.
    threads_to_resume: Vec<Pid>,
}

impl TeamBarrier {
    /// Makes this node a `member` of the barrier among the nodes. `exclusive_cpus` is the number of
    /// CPUs that no other node uses.
    pub(super) fn join(
        &mut self,
        member: Member,
        exclusive_cpus: usize,
        shadow: &mut Shadow,
        cache: &mut Cache,
    ) -> Result<()> {
        let phase = member.arrived;

        // The threads read these shared words to learn whether they may spin at a barrier, and
        // which of their arrivals this node has seen.
        let has_core_per_thread = member.threads.len() <= exclusive_cpus;
        shadow.team[openmp::MAY_SPIN].store(has_core_per_thread.into(), SeqCst);
        shadow.team[openmp::REPORTED].store(phase, SeqCst);

        // The cache and the barrier start as if all nodes had just passed barrier `phase`.
        cache.on_release(shadow, phase)?;
        self.member = Some(member);

        // The cache may serve the other nodes' requests up to this phase.
        cache.set_arrived(Some(phase));
        Ok(())
    }

    /// Leaves the barrier among the nodes.
    pub(super) fn leave(&mut self) {
        self.member = None;
    }

    /// Notes that the nodes on the side of `sender` have arrived at `phase`. A message from the
    /// parent also describes the parallel `region` that the threads run next.
    pub(super) fn on_message(
        &mut self,
        sender: NodeId,
        phase: Phase,
        region: &[u64],
        words: &SharedWords,
    ) {
        if let Some(member) = &mut self.member {
            for (word, value) in words[openmp::REGION].iter().zip(region) {
                word.store(*value, SeqCst);
            }
            member.barrier.receive(sender, phase);
        }
    }

    /// Passes on the progress of the OpenMP barrier among the nodes.
    ///
    /// When all of this node's threads have arrived at a new phase, informs the barrier and the
    /// cache, which then pushes the pages that other nodes need next. When all nodes have arrived,
    /// informs the cache that the phase begins.
    pub(super) fn observe(&mut self, shadow: &mut Shadow, cache: &mut Cache) -> Result<()> {
        let Some(member) = &mut self.member else {
            return Ok(());
        };

        if let Some((phase, site)) = member.try_to_arrive(&shadow.team) {
            cache.on_arrival(phase, site);
        }

        cache.set_others_arrived(member.barrier.others_arrived());
        if member.barrier.released() > member.handled_release {
            member.handled_release = member.barrier.released();
            cache.on_release(shadow, member.handled_release)?;
        }
        Ok(())
    }

    /// Returns this node's next message to a neighbor in the barrier's tree, with its receiver.
    pub(super) fn poll(&mut self, words: &SharedWords) -> Option<(NodeId, Body)> {
        self.member.as_mut()?.next_message(words)
    }

    /// Raises the threads' shared count of completed barriers to that among the nodes, and returns
    /// it. If the team is on one node, the threads advance the count themselves.
    fn publish_completed_barriers(&self, words: &SharedWords) -> Phase {
        let among_nodes = self
            .member
            .as_ref()
            .map_or(0, |member| member.handled_release);
        let previous = words[openmp::RELEASED].fetch_max(among_nodes, SeqCst);
        among_nodes.max(previous)
    }

    /// Ends the waits of the threads whose OpenMP barrier has been completed. The threads are only
    /// queued here, and `resume_released` resumes them.
    pub(super) fn release_threads(
        &mut self,
        words: &SharedWords,
        threads: &mut Threads,
        statistics: &mut Statistics,
    ) {
        let completed = self.publish_completed_barriers(words);
        for (tid, thread) in &mut threads.by_tid {
            // A thread sleeps while the count, as a 32-bit futex word, has the value it has seen.
            if let State::Synchronizing(seen) = thread.state
                && seen != completed as u32
            {
                statistics.count_barrier_wait(thread.stopped_at);
                thread.state = State::Running;
                self.threads_to_resume.push(*tid);
            }
        }
    }

    /// Returns whether [`resume_released`](Self::resume_released) has work.
    pub(super) fn has_released_threads(&self) -> bool {
        !self.threads_to_resume.is_empty()
    }

    /// Resumes the threads that [`release_threads`](Self::release_threads) has queued.
    pub(super) fn resume_released(&mut self) -> Result<()> {
        for tid in self.threads_to_resume.drain(..) {
            ptrace::resume_emulating(tid).context(ACTION)?;
        }
        Ok(())
    }
}

/// Copies `team` into the shared `words` of node `id`, and marks the threads that are on other
/// nodes.
pub(super) fn store_team(words: &SharedWords, id: NodeId, team: &Team, placement: &[NodeId]) {
    for (word, value) in words.iter().zip(team.words()) {
        word.store(value, SeqCst);
    }
    for (number, node) in placement.iter().enumerate() {
        let is_remote = *node != id;
        words[openmp::slot(number, openmp::IS_REMOTE)].store(is_remote.into(), SeqCst);
    }
}

/// Returns the team as it is in the shared `words` of a stopped node.
pub(super) fn load_team(words: &SharedWords) -> Team {
    Team::new(words.iter().map(|it| it.load(SeqCst)).collect())
}

/// Handles the system `call` of thread `tid` if it is the futex wait with which the preloaded
/// OpenMP library waits at a barrier, and returns whether it is. The thread then stays stopped
/// until [`TeamBarrier::release_threads`] finds the barrier complete.
///
/// This is a fast path: such waits are frequent, and need neither the thread's registers nor a
/// result.
pub(super) fn try_to_wait_at_barrier(
    threads: &mut Threads,
    tid: Pid,
    call: &Syscall,
    now: Micros,
) -> bool {
    let Some(seen_barriers) = parse_barrier_wait(call) else {
        return false;
    };
    let Some(thread) = threads.by_tid.get_mut(&tid) else {
        return false;
    };
    thread.state = State::Synchronizing(seen_barriers);
    thread.end_spin_loop();
    thread.stopped_at = now;
    true
}

/// Returns the nodes in `placement`, in the order of their first appearance.
fn distinct_nodes(placement: &[NodeId]) -> Vec<NodeId> {
    let mut nodes = Vec::new();
    for node in placement {
        if !nodes.contains(node) {
            nodes.push(*node);
        }
    }
    nodes
}

/// If `call` is the preloaded library's futex wait at a barrier, returns the value that it expects:
/// the low bits of the number of completed barriers that the thread has seen.
fn parse_barrier_wait(call: &Syscall) -> Option<u32> {
    let [address, operation, expected, ..] = call.arguments;
    let is_futex_wait = call.is_64_bit()
        && call.number == libc::SYS_futex
        && operation as i32 == libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG;
    let is_on_barrier_count = address == openmp::address_of(openmp::RELEASED);
    (is_futex_wait && is_on_barrier_count).then_some(expected as u32)
}
