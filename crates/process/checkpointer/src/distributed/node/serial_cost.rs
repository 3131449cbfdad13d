//! Reports the transfers that an OpenMP team's primary thread causes between two regions, so that
//! the home can move the thread to its pages.
//!
//! The *home* is the host of the original process. The *primary thread* is thread 0 of the team. It
//! alone runs the *serial section* between two parallel regions.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;

use plurix_coherence::{MEMORY, NodeId, PAGE_BYTES, Pages, Phase};

use super::Node;
use crate::distributed::message::{SerialCost, ToHome};
use crate::distributed::profile::Usage;
use crate::distributed::{HOME_NODE, openmp};
use crate::sys::Pid;

/// The bytes whose transfer takes as long as passing a system call to the home.
const CALL_BYTES: u64 = 16 * PAGE_BYTES;

#[derive(Debug, Default)]
pub(super) struct Serial {
    /// The phase of the latest serial section.
    phase: Phase,
    /// The unreported transfers of that section in bytes, by the node on which the thread would
    /// have avoided them.
    costs: BTreeMap<NodeId, u64>,
    /// The node's usage at the start of the round.
    pub(super) usage_at_start: Usage,
}

impl Serial {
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

impl Node {
    /// Returns whether the primary thread is on this node, and between two regions.
    pub(super) fn runs_serial_code(&self) -> bool {
        let word = |index: usize| self.shadow.team[index].load(SeqCst);
        let is_in_parallel_region = word(openmp::SERIAL) == 0;
        if is_in_parallel_region {
            return false;
        }
        let primary_thread = word(openmp::slot(0, openmp::TID)) as Pid;
        self.threads.find(primary_thread).is_some()
    }

    /// Accounts for `pages` that are about to be received from `sender`.
    pub(super) fn count_serial_supply(&mut self, sender: NodeId, pages: Pages) {
        let bytes = self.cache.requested(pages).bytes() as u64;
        self.count_serial_transfer(if sender == MEMORY { HOME_NODE } else { sender }, bytes);
    }

    /// Accounts for a system call that the home executes.
    pub(super) fn count_serial_call(&mut self) {
        self.count_serial_transfer(HOME_NODE, CALL_BYTES);
    }

    /// Counts a transfer of `bytes` that OpenMP's primary thread would have avoided by running on
    /// `node`, if that thread is running serial code here. Large totals are reported to the
    /// home, which may then move the thread.
    fn count_serial_transfer(&mut self, node: NodeId, bytes: u64) {
        let is_already_there = node == self.id;
        if is_already_there || !self.runs_serial_code() {
            return;
        }
        // A recording of page accesses attributes them to nodes, so the thread must not move then.
        if self.shadow.recorder.is_some() {
            return;
        }

        // The number of completed barriers identifies the serial section.
        let phase = self.shadow.team[openmp::RELEASED].load(SeqCst);
        if let Some(cost) = self.serial.add(phase, node, bytes, &self.usage) {
            self.send(ToHome::SerialCost(cost));
        }
    }
}
