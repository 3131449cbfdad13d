//! A barrier among nodes, each of which arrives once all its own threads have. A *phase* is a count
//! of barriers.
//!
//! The nodes form a tree. Each sends each neighbor the lowest phase that all nodes on its own side
//! of that edge have arrived at. A barrier thus takes one message in each direction of each edge,
//! and two nodes need a single exchange.
//!
//! **Invariant**: [`Barrier::released`] does not exceed the phase at which any node has arrived.

use plurix_wire::mutant::{self, Mutant};

use crate::{NodeId, Phase};

/// Maximum number of children of a node.
pub(crate) const FAN_OUT: usize = 3;

/// Returns the parent of the node at `index` in a tree whose root has index zero.
pub(crate) fn parent(index: usize) -> Option<usize> {
    Some(index.checked_sub(1)? / FAN_OUT)
}

#[derive(Debug)]
struct Neighbor {
    node: NodeId,
    /// The phases in the latest messages from and to that node.
    received: Phase,
    sent: Phase,
}

/// Which threads wait for the phase at which a node has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// The threads of all nodes wait.
    Barrier,
    /// The threads of other nodes skip the phase, so they need no message about it.
    Join,
}

/// One node's part of the barrier.
#[derive(Debug)]
pub struct Barrier {
    parent: Option<NodeId>,
    neighbors: Vec<Neighbor>,
    arrived: Phase,
    arrival: Arrival,
}

impl Barrier {
    /// Creates the barrier state of node `members[index]`, which exchanges messages only with its
    /// parent and its children in a tree. All members start out having arrived at `phase`.
    ///
    /// `members` lists that tree like a binary heap, but with `FAN_OUT` children per node.
    #[must_use]
    pub fn new(members: &[NodeId], index: usize, phase: Phase) -> Self {
        let parent = parent(index).map(|it| members[it]);
        let children = members.iter().skip(FAN_OUT * index + 1).take(FAN_OUT);
        let neighbor = |node| Neighbor {
            node,
            received: phase,
            sent: phase,
        };
        let neighbors = parent.into_iter().chain(children.copied()).map(neighbor);
        Self {
            parent,
            neighbors: neighbors.collect(),
            arrived: phase,
            arrival: Arrival::Barrier,
        }
    }

    /// Returns the next node on the path to the root.
    #[must_use]
    pub fn parent(&self) -> Option<NodeId> {
        self.parent
    }

    /// Notes that all threads of this node have arrived at `phase`.
    pub fn arrive(&mut self, phase: Phase, arrival: Arrival) {
        self.arrived = phase;
        self.arrival = arrival;
    }

    /// Handles a message that `node` has [polled](Self::poll).
    pub fn receive(&mut self, node: NodeId, phase: Phase) {
        let neighbors = self.neighbors.iter_mut().filter(|it| it.node == node);
        neighbors.for_each(|it| it.received = phase);
    }

    /// Returns the next message to send, as a neighbor and the phase to report to it, or `None` if
    /// all neighbors are up to date.
    ///
    /// The returned message is recorded as sent, so the caller must send it.
    pub fn poll(&mut self) -> Option<(NodeId, Phase)> {
        for index in 0..self.neighbors.len() {
            let phase = self.phase_for(self.neighbors[index].node);
            let neighbor = &mut self.neighbors[index];
            if phase > neighbor.sent {
                neighbor.sent = phase;
                return Some((neighbor.node, phase));
            }
        }
        None
    }

    /// Returns the phase to report to `neighbor`: the latest one that this node and the nodes
    /// beyond its other neighbors have all arrived at. If that is a join, returns the one before.
    fn phase_for(&self, neighbor: NodeId) -> Phase {
        // The mutant is a deliberate bug that only mutation tests enable: it ignores the other
        // neighbors.
        let phase = if mutant::triggers(Mutant::ArriveForChildren) {
            self.arrived
        } else {
            self.lowest(Some(neighbor))
        };

        // A *join* ends an OpenMP parallel region. Other nodes' threads do not wait there, so they
        // need no message about it. They may still wait at the preceding phase, so report that.
        // `self.arrival` describes only the phase `self.arrived`, and not a lower one.
        let is_join = self.arrival == Arrival::Join && phase == self.arrived;
        if is_join { phase - 1 } else { phase }
    }

    /// Returns the latest phase that all nodes are known to have arrived at.
    #[must_use]
    pub fn released(&self) -> Phase {
        self.lowest(None)
    }

    /// Returns the latest phase that all other nodes are known to have arrived at.
    #[must_use]
    pub fn others_arrived(&self) -> Phase {
        let phases = self.neighbors.iter().map(|it| it.received);
        phases.min().unwrap_or(Phase::MAX)
    }

    /// Returns the lowest phase of this node and of its neighbors, `except` one.
    fn lowest(&self, except: Option<NodeId>) -> Phase {
        let others = self.neighbors.iter().filter(|it| Some(it.node) != except);
        others.fold(self.arrived, |lowest, it| lowest.min(it.received))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_reports_a_fork_that_the_node_has_not_observed() {
        let mut root = Barrier::new(&[0, 1], 0, 10);
        root.arrive(12, Arrival::Join);
        assert_eq!([root.poll(), root.poll()], [Some((1, 11)), None]);
    }
}
