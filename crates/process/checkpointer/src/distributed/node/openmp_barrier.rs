//! Connects the node's copy of the [team](openmp) to the barrier among the nodes.

use std::sync::atomic::Ordering::SeqCst;

use plurix_coherence::{Arrival, Barrier, Micros, NodeId, Phase};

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
    /// The latest phases that the cache knows the node to have arrived at, and to be released.
    arrived: Phase,
    released: Phase,
}

impl Node {
    /// Installs this node's copy of the OpenMP `team` state, through which its threads synchronize,
    /// before they start. `placement` has the node of each thread, by its number in the team.
    ///
    /// If the team spans this node and others, also sets up this node's part of the barrier among
    /// them.
    pub(super) fn set_team(&mut self, team: &Team, placement: &[NodeId]) -> Result<()> {
        let words = &self.shadow.team;
        for (word, value) in words.iter().zip(team.words()) {
            word.store(value, SeqCst);
        }

        // Mark the threads that are on other nodes, and collect the team's distinct nodes.
        let mut nodes = Vec::new();
        for (id, node) in placement.iter().enumerate() {
            words[openmp::slot(id, openmp::IS_REMOTE)].store((*node != self.id).into(), SeqCst);
            if !nodes.contains(node) {
                nodes.push(*node);
            }
        }

        // The node needs a barrier only if it shares the team with another one.
        let index = nodes.iter().position(|node| *node == self.id);
        let Some(index) = index.filter(|_| nodes.len() > 1) else {
            // Without a barrier, the cache must not hold back requests until a later phase.
            self.cache.set_arrived(None);
            return Ok(());
        };
        let threads = Vec::from_iter((0..placement.len()).filter(|id| placement[*id] == self.id));

        // All nodes start from the phase (the barrier count) that the team has last completed. The
        // threads may spin at a barrier only if each has a core.
        let phase = team.released();
        words[openmp::MAY_SPIN].store((threads.len() <= self.cpus).into(), SeqCst);
        words[openmp::REPORTED].store(phase, SeqCst);
        self.cache.on_release(&mut self.shadow, phase)?;
        self.member = Some(Member {
            barrier: Barrier::new(&nodes, index, phase),
            threads,
            arrived: phase,
            released: phase,
        });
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
    /// until `complete_barrier` releases it.
    ///
    /// This is a fast path: such waits are frequent, and need neither the thread's registers nor a
    /// result.
    pub(super) fn try_to_synchronize(&mut self, tid: Pid, call: &Syscall) -> bool {
        let [address, operation, value, ..] = call.arguments;
        let is_wait = call.is_64_bit()
            && call.number == libc::SYS_futex
            && address == openmp::address_of(openmp::RELEASED)
            && operation as i32 == libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG;
        let Some(thread) = self.threads.by_tid.get_mut(&tid).filter(|_| is_wait) else {
            return false;
        };

        // `value` is the number of completed barriers that the thread has seen.
        thread.state = State::Synchronizing(value as u32);
        thread.is_spinning = false;
        thread.stopped_at = self.accounted_at;
        true
    }

    /// Passes on the progress of the OpenMP barrier among the nodes. A *phase* is a count of
    /// barriers.
    ///
    /// When all of this node's threads have arrived at a new phase, informs the barrier and the
    /// cache, which then pushes the pages that other nodes need next. When all nodes have arrived,
    /// informs the cache that the phase begins.
    pub(super) fn observe_barrier(&mut self) -> Result<()> {
        // A node to which the primary thread has moved for serial code has not finished its phase,
        // even if its own team members have.
        if self.id != HOME_NODE && self.runs_serial_code() {
            return Ok(());
        }
        let Some(member) = &mut self.member else {
            return Ok(());
        };

        // Each thread stores its phase in the team's shared words. The slowest one decides.
        let words = &self.shadow.team;
        let phases = member
            .threads
            .iter()
            .map(|id| (words[openmp::slot(*id, openmp::PHASE)].load(SeqCst), *id));
        if let Some((phase, slowest)) = phases.min()
            && phase > member.arrived
        {
            // The call site of the barrier, or zero for the join at the end of a parallel region.
            let site = words[openmp::slot(slowest, openmp::SITE)].load(SeqCst);
            let arrival = if site == 0 {
                Arrival::Join
            } else {
                Arrival::Barrier
            };
            words[openmp::REPORTED].store(phase, SeqCst);
            member.arrived = phase;
            member.barrier.arrive(phase, arrival);
            self.cache.on_arrival(phase, site);
        }
        if member.barrier.released() > member.released {
            member.released = member.barrier.released();
            self.cache.on_release(&mut self.shadow, member.released)?;
        }
        Ok(())
    }

    /// Queues this node's messages for the OpenMP barrier, which runs over a tree of nodes, and
    /// releases the waiting threads once all nodes have arrived. The threads are only marked here,
    /// and `resume_released` resumes them.
    pub(super) fn complete_barrier(&mut self) {
        while let Some(member) = &mut self.member
            && let Some((node, phase)) = member.barrier.poll()
        {
            // Messages down the tree also describe the parallel region that the threads run next.
            let region = if member.barrier.parent() == Some(node) {
                Vec::new()
            } else {
                self.shadow.team[openmp::REGION]
                    .iter()
                    .map(|word| word.load(SeqCst))
                    .collect()
            };
            self.send_to_peer(node, Body::Barrier { phase, region });
        }

        // `RELEASED` counts the completed barriers. If the team is on one node, there is no
        // `member`, and the threads advance that word themselves, so it must never be lowered.
        let by_barrier = self.member.as_ref().map_or(0, |it| it.released);
        let previous = self.shadow.team[openmp::RELEASED].fetch_max(by_barrier, SeqCst);
        let released = by_barrier.max(previous);
        for (tid, thread) in &mut self.threads.by_tid {
            // As in a futex wait, a thread sleeps while the word has the value that it has seen.
            if matches!(thread.state, State::Synchronizing(seen) if seen != released as u32) {
                let waited = self.accounted_at.saturating_sub(thread.stopped_at);
                self.usage.wake_latency += waited.min(LATENCY_MAX);
                thread.state = State::Running;
                self.released.push(*tid);
            }
        }
    }

    /// Resumes the threads that a barrier has released. Call this after the node's messages have
    /// been sent, because other nodes wait for those.
    pub(in crate::distributed) fn resume_released(&mut self) -> Result<()> {
        if !self.released.is_empty() {
            self.update_recorded_phase()?;
        }
        for tid in self.released.drain(..) {
            ptrace::resume_emulating(tid).context(ACTION)?;
        }
        Ok(())
    }
}
