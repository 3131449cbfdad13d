//! A barrier among nodes, whose threads have combined before.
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
    received: Phase,
    sent: Phase,
}

/// One node's part of the barrier.
#[derive(Debug)]
pub struct Barrier {
    parent: Option<NodeId>,
    neighbors: Vec<Neighbor>,
    arrived: Phase,
    /// Whether only this node waits for the phase at which it has arrived.
    is_join: bool,
}

impl Barrier {
    /// Creates the part of `members[index]`. All members have arrived at `phase`, and the first is
    /// the root.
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
            is_join: false,
        }
    }

    /// Returns the next node on the path to the root.
    #[must_use]
    pub fn parent(&self) -> Option<NodeId> {
        self.parent
    }

    /// Notes that all threads of this node have arrived at `phase`. Set `is_join` if the threads of
    /// other nodes skip that phase, so that they need no message.
    pub fn arrive(&mut self, phase: Phase, is_join: bool) {
        (self.arrived, self.is_join) = (phase, is_join);
    }

    /// Handles a message that `node` has [polled](Self::poll).
    pub fn receive(&mut self, node: NodeId, phase: Phase) {
        let neighbors = self.neighbors.iter_mut().filter(|it| it.node == node);
        neighbors.for_each(|it| it.received = phase);
    }

    /// Returns the next message, with its receiver.
    pub fn poll(&mut self) -> Option<(NodeId, Phase)> {
        let news = self.neighbors.iter().enumerate().find_map(|(index, it)| {
            let phase = match mutant::triggers(Mutant::ArriveForChildren) {
                true => self.arrived,
                false => self.lowest(Some(it.node)),
            };
            // Threads can pass a phase without their node noticing, so a join still implies news
            // about the phase before it.
            let phase = phase - u64::from(self.is_join && phase == self.arrived);
            (phase > it.sent).then_some((index, phase))
        });
        let (index, phase) = news?;
        self.neighbors[index].sent = phase;
        Some((self.neighbors[index].node, phase))
    }

    /// Returns the latest phase that all nodes are known to have arrived at.
    #[must_use]
    pub fn released(&self) -> Phase {
        self.lowest(None)
    }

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
        root.arrive(12, true);
        assert_eq!([root.poll(), root.poll()], [Some((1, 11)), None]);
    }
}
