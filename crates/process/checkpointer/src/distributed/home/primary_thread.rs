//! Moves an OpenMP team's primary thread to its pages while it runs serial code (Hsieh, Wang and
//! Weihl, "Computation migration", PPoPP 1993).
//!
//! A serial loop over a distributed array would otherwise fetch all of it, and the next region
//! would distribute it again. The thread returns to the home before it synchronizes, so the barrier
//! among the nodes is unaffected. The decisions affect only the speed.
//!
//! The *nodes* run the program's threads. The *home* is node 0, where the primary thread normally
//! runs. A *serial section* is the code between two parallel regions, and a `Phase` identifies it.

use std::collections::BTreeMap;

use plurix_coherence::{NodeId, Phase};

use crate::distributed::HOME_NODE;
use crate::distributed::message::SerialCost;

/// Initial number of [reports](SerialCost) after which the thread leaves the home. Smaller
/// transfers are left to the caches, which learn to push them.
const DEPARTURE_REPORTS: u64 = 4;
/// That number grows by this factor whenever the thread turns out to need several nodes' pages.
const BACKOFF: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct Primary {
    /// The node that runs the thread, and the one that should run it in the next round.
    pub(super) node: NodeId,
    target: Option<NodeId>,
    /// The current serial section, its moves, and each node's reports since the latest move.
    phase: Phase,
    moves: u32,
    reports: BTreeMap<NodeId, u64>,
    /// Number of moves that have not paid.
    failures: u32,
}

impl Primary {
    /// Decides whether OpenMP's primary thread should move to its data. Each `cost` reports that
    /// the thread has fetched much data from `cost.node` in a serial section between two parallel
    /// regions.
    ///
    /// After enough reports, makes that node the thread's `target`, or the home node if an earlier
    /// move has not helped. Returns whether there is a new target, so that the threads must be
    /// placed again.
    pub(super) fn consider_move(&mut self, cost: SerialCost) -> bool {
        let report_count = self.count_report(cost);
        let is_already_moving = self.target.is_some();
        if report_count < self.reports_per_move() || is_already_moving {
            return false;
        }
        self.reports.clear();

        // A thread that still mostly waits after a move needs the pages of several nodes.
        let has_move_failed = self.moves > 0 && cost.is_stalled;
        let best_node = if has_move_failed {
            self.failures += 1;
            self.moves = 0;
            HOME_NODE
        } else {
            self.moves += 1;
            cost.node
        };

        let must_move = best_node != self.node;
        self.target = must_move.then_some(best_node);
        must_move
    }

    /// Counts the report `cost`. Returns how many reports have named its node in the current serial
    /// section since the latest move.
    fn count_report(&mut self, cost: SerialCost) -> u64 {
        let is_new_section = cost.phase != self.phase;
        if is_new_section {
            self.phase = cost.phase;
            self.moves = 0;
            self.reports.clear();
        }
        let count = self.reports.entry(cost.node).or_default();
        *count += 1;
        *count
    }

    /// Returns the node that has run the thread until the threads stopped. A planned move takes
    /// effect from their next start on.
    pub(super) fn end_round(&mut self) -> NodeId {
        let previous = self.node;
        self.node = self.target.take().unwrap_or(previous);
        previous
    }

    /// Returns how many reports of fetched data it takes until OpenMP's primary thread moves to
    /// that data, given its `moves` so far in the current serial section.
    fn reports_per_move(&self) -> u64 {
        if self.moves == 0 {
            // The thread hesitates longer after each move that has not helped.
            DEPARTURE_REPORTS.saturating_mul(BACKOFF.saturating_pow(self.failures))
        } else {
            // This doubles every four moves, so that the thread eventually stays on one node.
            2_u64.saturating_pow(self.moves / 4)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reports transfers from `node` until the thread moves. Returns their number, and the target.
    fn next_move(
        primary: &mut Primary,
        phase: Phase,
        node: NodeId,
        is_stalled: bool,
    ) -> (u64, NodeId) {
        let cost = SerialCost {
            phase,
            node,
            is_stalled,
        };
        let count = (1..).find(|_| primary.consider_move(cost)).unwrap();
        primary.node = primary.target.take().unwrap();
        (count, primary.node)
    }

    #[test]
    fn the_thread_follows_its_sweeps() {
        let primary = &mut Primary::default();
        let moves = [1, 2, 0, 1, 2].map(|it| next_move(primary, 7, it, false));
        assert_eq!(moves, [(4, 1), (1, 2), (1, 0), (1, 1), (2, 2)]);
    }

    #[test]
    fn a_thread_that_needs_several_nodes_returns_and_stays_longer() {
        let primary = &mut Primary::default();
        for (phase, threshold) in [(1, 4), (2, 16), (3, 64)] {
            assert_eq!(next_move(primary, phase, 1, true), (threshold, 1));
            assert_eq!(next_move(primary, phase, 2, true), (1, 0));
        }
    }
}
