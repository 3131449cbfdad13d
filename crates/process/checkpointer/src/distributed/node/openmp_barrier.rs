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

use plurix_coherence::{Arrival, Barrier, Micros, NodeId, Phase};
use plurix_undo::SharedWords;

use super::thread::State;
use super::{ACTION, Node};
use crate::distributed::HOME_NODE;
use crate::distributed::message::Body;
use crate::distributed::openmp::{self, Team};
use crate::error::{Context as _, Result};
use crate::sys::Pid;
use crate::sys::ptrace::{self, Syscall};

/// This much of a wait for the OpenMP team counts as communication. A longer one is imbalance.
const LATENCY_MAX: Micros = 500;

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

impl Node {
    /// Installs this node's copy of the OpenMP `team` state, through which its threads synchronize,
    /// before they start. `placement` has the node of each thread, by its number in the team.
    ///
    /// If the team spans this node and others, also sets up this node's part of the barrier among
    /// them.
    pub(super) fn set_team(&mut self, team: &Team, placement: &[NodeId]) -> Result<()> {
        self.store_team_words(team, placement);

        let nodes = distinct_nodes(placement);
        let own_index = nodes.iter().position(|node| *node == self.id);
        let spans_several_nodes = nodes.len() > 1;
        if spans_several_nodes && let Some(index) = own_index {
            let is_here = |number: &usize| placement[*number] == self.id;
            let threads = Vec::from_iter((0..placement.len()).filter(is_here));
            let completed_barriers = team.released();
            return self.join_barrier(&nodes, index, threads, completed_barriers);
        }

        // This node has all of the team's threads or none, so it never arrives at a barrier among
        // nodes. With `None`, the cache serves requests without waiting for an arrival.
        self.cache.set_arrived(None);
        Ok(())
    }

    /// Copies `team` into the shared words, and marks the threads that are on other nodes.
    fn store_team_words(&self, team: &Team, placement: &[NodeId]) {
        let words = &self.shadow.team;
        for (word, value) in words.iter().zip(team.words()) {
            word.store(value, SeqCst);
        }
        for (number, node) in placement.iter().enumerate() {
            let is_remote = *node != self.id;
            words[openmp::slot(number, openmp::IS_REMOTE)].store(is_remote.into(), SeqCst);
        }
    }

    /// Sets up this node, which is `nodes[index]`, as a member of the OpenMP barrier among those
    /// `nodes`. `threads` has the numbers of the team's threads that run here. `phase` is the
    /// number of barriers that the team has completed so far, from which all nodes continue.
    fn join_barrier(
        &mut self,
        nodes: &[NodeId],
        index: usize,
        threads: Vec<usize>,
        phase: Phase,
    ) -> Result<()> {
        // The threads read these shared words to learn whether they may spin at a barrier, and
        // which of their arrivals this node has seen.
        let words = &self.shadow.team;
        let has_core_per_thread = threads.len() <= self.scheduling.exclusive_cpus;
        words[openmp::MAY_SPIN].store(has_core_per_thread.into(), SeqCst);
        words[openmp::REPORTED].store(phase, SeqCst);

        // The cache and the barrier start as if all nodes had just passed barrier `phase`.
        self.cache.on_release(&mut self.shadow, phase)?;
        self.member = Some(Member {
            barrier: Barrier::new(nodes, index, phase),
            threads,
            arrived: phase,
            handled_release: phase,
        });

        // The cache may serve the other nodes' requests up to this phase.
        self.cache.set_arrived(Some(phase));
        Ok(())
    }

    /// Leaves the barrier, and returns the stopped node's copy of the OpenMP team.
    pub(super) fn take_team(&mut self) -> Team {
        self.member = None;
        Team::new(self.shadow.team.iter().map(|it| it.load(SeqCst)).collect())
    }

    /// Notes that the nodes on the side of `sender` have arrived at `phase`. A message from the
    /// parent also describes the parallel `region` that the threads run next.
    pub(super) fn on_barrier_message(&mut self, sender: NodeId, phase: Phase, region: &[u64]) {
        if let Some(member) = &mut self.member {
            for (word, value) in self.shadow.team[openmp::REGION].iter().zip(region) {
                word.store(*value, SeqCst);
            }
            member.barrier.receive(sender, phase);
        }
    }

    /// Handles the system `call` of thread `tid` if it is the futex wait with which the preloaded
    /// OpenMP library waits at a barrier, and returns whether it is. The thread then stays stopped
    /// until `release_threads_at_barrier` finds the barrier complete.
    ///
    /// This is a fast path: such waits are frequent, and need neither the thread's registers nor a
    /// result.
    pub(super) fn try_to_wait_at_barrier(&mut self, tid: Pid, call: &Syscall) -> bool {
        let Some(seen_barriers) = parse_barrier_wait(call) else {
            return false;
        };
        let Some(thread) = self.threads.by_tid.get_mut(&tid) else {
            return false;
        };
        thread.state = State::Synchronizing(seen_barriers);
        thread.is_spinning = false;
        thread.stopped_at = self.current_time;
        true
    }

    /// Passes on the progress of the OpenMP barrier among the nodes.
    ///
    /// When all of this node's threads have arrived at a new phase, informs the barrier and the
    /// cache, which then pushes the pages that other nodes need next. When all nodes have arrived,
    /// informs the cache that the phase begins.
    pub(super) fn observe_barrier(&mut self) -> Result<()> {
        // The primary thread belongs to the home node, but may have moved here to run serial code
        // near its data. This node is then still computing, even if its own threads have arrived.
        let is_primary_thread_visiting = self.id != HOME_NODE && self.runs_serial_code();
        if is_primary_thread_visiting {
            return Ok(());
        }
        let Some(member) = &mut self.member else {
            return Ok(());
        };

        if let Some((phase, site)) = member.try_to_arrive(&self.shadow.team) {
            self.cache.on_arrival(phase, site);
        }

        if member.barrier.released() > member.handled_release {
            member.handled_release = member.barrier.released();
            self.cache
                .on_release(&mut self.shadow, member.handled_release)?;
        }
        Ok(())
    }

    /// Queues this node's messages to its neighbors in the barrier's tree of nodes.
    pub(super) fn send_barrier_messages(&mut self) {
        while let Some(member) = &mut self.member
            && let Some((node, message)) = member.next_message(&self.shadow.team)
        {
            self.send_to_peer(node, message);
        }
    }

    /// Raises the threads' shared count of completed barriers to that among the nodes, and returns
    /// it. If the team is on one node, the threads advance the count themselves.
    fn publish_completed_barriers(&self) -> Phase {
        let among_nodes = self
            .member
            .as_ref()
            .map_or(0, |member| member.handled_release);
        let previous = self.shadow.team[openmp::RELEASED].fetch_max(among_nodes, SeqCst);
        among_nodes.max(previous)
    }

    /// Ends the waits of the threads whose OpenMP barrier has been completed. The threads are only
    /// queued here, and `resume_released` resumes them.
    pub(super) fn release_threads_at_barrier(&mut self) {
        let completed = self.publish_completed_barriers();
        for (tid, thread) in &mut self.threads.by_tid {
            // A thread sleeps while the count, as a 32-bit futex word, has the value it has seen.
            if let State::Synchronizing(seen) = thread.state
                && seen != completed as u32
            {
                // Up to `LATENCY_MAX` counts as communication. The rest is load imbalance.
                let waited = self.current_time.saturating_sub(thread.stopped_at);
                self.usage.wake_latency += waited.min(LATENCY_MAX);
                thread.state = State::Running;
                self.threads_to_resume.push(*tid);
            }
        }
    }

    /// Resumes the threads that a barrier has released. Call this after the node's messages have
    /// been sent, because other nodes wait for those.
    pub(in crate::distributed) fn resume_released(&mut self) -> Result<()> {
        if !self.threads_to_resume.is_empty() {
            self.update_recorded_phase()?;
        }
        for tid in self.threads_to_resume.drain(..) {
            ptrace::resume_emulating(tid).context(ACTION)?;
        }
        Ok(())
    }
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
