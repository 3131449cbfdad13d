//! Connects the node's copy of the [team] to the barrier among the nodes.

use std::sync::atomic::Ordering::SeqCst;

use plurix_coherence::{Barrier, Micros, NodeId, Phase};

use super::{ACTION, Node, State};
use crate::distributed::message::Body;
use crate::distributed::team::{self, Team};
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
    arrived: Phase,
    released: Phase,
}

impl Node {
    /// Replaces the node's copy. `nodes` has the node of each thread of the team.
    pub(super) fn set_team(&mut self, team: &Team, nodes: &[NodeId]) -> Result<()> {
        let words = &self.shadow.team;
        (words.iter().zip(team.words())).for_each(|(word, value)| word.store(value, SeqCst));
        let mut members = Vec::new();
        for (id, node) in nodes.iter().enumerate() {
            words[team::slot(id, team::IS_REMOTE)].store((*node != self.id).into(), SeqCst);
            members.extend((!members.contains(node)).then_some(*node));
        }
        let threads = Vec::from_iter((0..nodes.len()).filter(|it| nodes[*it] == self.id));
        let (index, phase) = (
            members.iter().position(|it| *it == self.id),
            team.released(),
        );
        let index = index.filter(|_| members.len() > 1);
        if let Some(index) = index {
            words[team::MAY_SPIN].store((threads.len() <= self.cpus).into(), SeqCst);
            words[team::REPORTED].store(phase, SeqCst);
            self.cache.on_release(&mut self.shadow, phase)?;
            self.member = Some(Member {
                barrier: Barrier::new(&members, index, phase),
                threads,
                arrived: phase,
                released: phase,
            });
        }
        self.cache.set_arrived(index.map(|_| phase));
        Ok(())
    }

    /// Returns the copy of the stopped node.
    pub(super) fn take_team(&mut self) -> Team {
        self.member = None;
        Team::new(self.shadow.team.iter().map(|it| it.load(SeqCst)).collect())
    }

    pub(super) fn on_barrier_message(&mut self, sender: NodeId, phase: Phase, region: &[u64]) {
        if let Some(member) = &mut self.member {
            let words = self.shadow.team[team::REGION].iter().zip(region);
            words.for_each(|(word, value)| word.store(*value, SeqCst));
            member.barrier.receive(sender, phase);
        }
    }

    /// Lets a thread wait and returns `true`, if its `call` waits for the team to release a phase.
    /// That is frequent, and needs neither the thread's registers nor a result.
    pub(super) fn try_to_synchronize(&mut self, tid: Pid, call: &Syscall) -> bool {
        let [address, operation, value, ..] = call.arguments;
        let is_wait = call.is_64_bit()
            && call.number == libc::SYS_futex
            && address == team::RANGE.start + 8 * team::RELEASED as u64
            && operation as i32 == libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG;
        let Some(thread) = self.threads.get_mut(&tid).filter(|_| is_wait) else {
            return false;
        };
        (thread.state, thread.is_spinning) = (State::Synchronizing(value as u32), false);
        thread.stopped_at = self.accounted_at;
        true
    }

    /// Tells the cache about arrivals and releases, so that it pushes the pages that are due.
    pub(super) fn observe_barrier(&mut self) -> Result<()> {
        // The node has not finished its phase while it runs serial code for another one.
        let has_guest = self.id != 0 && self.runs_serial_code();
        let (Some(member), words) = (
            self.member.as_mut().filter(|_| !has_guest),
            &self.shadow.team,
        ) else {
            return Ok(());
        };
        let phases = member.threads.iter();
        let phases = phases.map(|id| (words[team::slot(*id, team::PHASE)].load(SeqCst), *id));
        if let Some((phase, id)) = phases.min().filter(|it| it.0 > member.arrived) {
            let site = words[team::slot(id, team::SITE)].load(SeqCst);
            words[team::REPORTED].store(phase, SeqCst);
            member.arrived = phase;
            member.barrier.arrive(phase, site == 0);
            self.cache.on_arrival(phase, site);
        }
        if member.barrier.released() > member.released {
            member.released = member.barrier.released();
            self.cache.on_release(&mut self.shadow, member.released)?;
        }
        Ok(())
    }

    /// Sends the barrier's messages, and releases the threads if it is complete.
    pub(super) fn complete_barrier(&mut self) {
        while let Some(member) = &mut self.member
            && let Some((node, phase)) = member.barrier.poll()
        {
            let is_child = member.barrier.parent() != Some(node);
            let region = self.shadow.team[team::REGION].iter().filter(|_| is_child);
            let region = region.map(|it| it.load(SeqCst)).collect();
            self.send_to_peer(node, Body::Barrier(phase, region));
        }
        let released = self.member.as_ref().map_or(0, |it| it.released);
        let released = released.max(self.shadow.team[team::RELEASED].fetch_max(released, SeqCst));
        for (tid, thread) in &mut self.threads {
            if matches!(thread.state, State::Synchronizing(it) if it != released as u32) {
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
        (self.released.drain(..)).try_for_each(|it| ptrace::resume_emulating(it).context(ACTION))
    }
}
