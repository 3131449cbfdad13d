//! Reports the transfers that an OpenMP team's primary thread causes between two regions, so that
//! the home can move the thread to its pages.
//!
//! The *home* is the host of the original process. The *primary thread* is thread 0 of the team. It
//! alone runs the *serial section* between two parallel regions.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;

use plurix_coherence::{Cache, MEMORY, NodeId, PAGE_BYTES, Pages, Phase};

use super::shadow::Shadow;
use super::thread::Threads;
use crate::distributed::message::SerialCost;
use crate::distributed::profile::Usage;
use crate::distributed::{HOME_NODE, openmp};
use crate::sys::Pid;

/// The bytes whose transfer takes as long as passing a system call to the home.
const CALL_BYTES: u64 = 16 * PAGE_BYTES;

/// A transfer that a thread would have avoided by running on `node`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    pub(super) node: NodeId,
    bytes: u64,
}

impl Transfer {
    /// A system call that the home executes.
    pub(super) const SYSTEM_CALL: Self = Self {
        node: HOME_NODE,
        bytes: CALL_BYTES,
    };

    /// Describes the `pages` that `cache` is about to receive from `sender`.
    pub(super) fn of_pages(pages: Pages, sender: NodeId, cache: &mut Cache) -> Self {
        Self {
            node: if sender == MEMORY { HOME_NODE } else { sender },
            bytes: cache.requested(pages).bytes() as u64,
        }
    }
}

/// Sums up the transfers of the primary thread in each serial section.
#[derive(Debug, Default)]
pub(super) struct Serial {
    /// The phase of the latest serial section.
    phase: Phase,
    /// The unreported transfers of that section in bytes, by the node on which the thread would
    /// have avoided them.
    costs: BTreeMap<NodeId, u64>,
    /// The node's usage at the start of the round.
    usage_at_start: Usage,
}

impl Serial {
    /// Notes the node's cumulative `usage` at the start of a round, from which that round's share
    /// is measured.
    pub(super) fn begin_round(&mut self, usage: Usage) {
        self.usage_at_start = usage;
    }

    /// Counts a `transfer` from another node, if OpenMP's primary thread is running serial code
    /// here. Returns a report for the home whenever the total is large.
    pub(super) fn count(
        &mut self,
        transfer: Transfer,
        shadow: &Shadow,
        threads: &Threads,
        usage: &Usage,
    ) -> Option<SerialCost> {
        if !runs_serial_code(shadow, threads) {
            return None;
        }
        // A recording of page accesses attributes them to nodes, so the thread must not move then.
        if shadow.recorder.is_some() {
            return None;
        }

        // The number of completed barriers identifies the serial section.
        let phase = shadow.team[openmp::RELEASED].load(SeqCst);
        self.add(phase, transfer.node, transfer.bytes, usage)
    }

    /// Counts `bytes` that OpenMP's primary thread has fetched from `node` in the serial section
    /// that `phase` identifies. Returns a report each time those transfers reach
    /// `SerialCost::BYTES`, from which the home decides whether to move the thread to `node`.
    ///
    /// `usage` has this node's current time statistics.
    fn add(&mut self, phase: Phase, node: NodeId, bytes: u64, usage: &Usage) -> Option<SerialCost> {
        if phase != self.phase {
            // A new serial section has begun.
            self.phase = phase;
            self.costs.clear();
        }
        let cost = self.costs.entry(node).or_default();
        *cost += bytes;
        if *cost < SerialCost::BYTES {
            return None;
        }
        *cost = 0;
        Some(SerialCost {
            phase,
            node,
            is_stalled: self.is_stalled(usage),
        })
    }

    /// Returns whether, since they were last started, the threads have waited for pages and system
    /// calls longer than they have run. The home then knows that an earlier move of the primary
    /// thread has not helped.
    fn is_stalled(&self, usage: &Usage) -> bool {
        let start = &self.usage_at_start;
        let waiting = usage.faulting + usage.calling - start.faulting - start.calling;
        let running = usage.running - start.running;
        waiting > running
    }
}

/// Returns whether the primary thread is on this node, and between two regions.
pub(super) fn runs_serial_code(shadow: &Shadow, threads: &Threads) -> bool {
    let word = |index: usize| shadow.team[index].load(SeqCst);
    let is_in_parallel_region = word(openmp::SERIAL) == 0;
    if is_in_parallel_region {
        return false;
    }
    let primary_thread = word(openmp::slot(0, openmp::TID)) as Pid;
    threads.find(primary_thread).is_some()
}
