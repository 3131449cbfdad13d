//! Chooses the node of each thread.

use std::collections::BTreeMap;
use std::num::NonZero;

use plurix_coherence::NodeId;

use crate::sys::Pid;

/// Numbers the threads. Each thread has the lowest *rank* that was free at its start.
#[derive(Debug)]
pub(super) struct Placement {
    /// The expected number of threads, if it is known.
    team_size: Option<NonZero<usize>>,
    ranks: BTreeMap<Pid, usize>,
    /// The nodes of the threads that the [load balancer](super::load_balancer) has moved.
    moved: BTreeMap<Pid, NodeId>,
}

impl Placement {
    pub(super) fn new(team_size: Option<NonZero<usize>>) -> Self {
        Self {
            team_size,
            ranks: BTreeMap::new(),
            moved: BTreeMap::new(),
        }
    }

    /// Returns the node for thread `tid`, based on the thread's *rank*. The first call for a thread
    /// assigns it the lowest free rank, which the thread keeps until it exits.
    pub(super) fn place(&mut self, tid: Pid, node_count: usize) -> NodeId {
        if let Some(&node) = self.moved.get(&tid) {
            return node;
        }
        let rank = self
            .ranks
            .get(&tid)
            .copied()
            .unwrap_or_else(|| self.lowest_free_rank());
        self.ranks.insert(tid, rank);
        let node = match self.team_size {
            // With a known number of threads, each node gets a range of consecutive ranks, because
            // neighboring threads tend to share data.
            Some(size) if size.get() > node_count => {
                // Threads beyond the expected number wrap around.
                let rank_in_team = rank % size;
                rank_in_team * node_count / size
            }
            // The number is unknown, or each thread can have its own node: assign round-robin.
            _ => rank % node_count,
        };
        node as NodeId
    }

    /// Makes `node` the node of thread `tid`, regardless of its rank.
    pub(super) fn set_moved(&mut self, tid: Pid, node: NodeId) {
        self.moved.insert(tid, node);
    }

    /// Forgets all moves, because the nodes may have other ids in the next distribution.
    pub(super) fn forget_moves(&mut self) {
        self.moved.clear();
    }

    /// Frees the rank of a thread that has exited.
    pub(super) fn remove(&mut self, tid: Pid) {
        self.ranks.remove(&tid);
        self.moved.remove(&tid);
    }

    /// Frees the ranks of the threads that have exited at home.
    pub(super) fn retain(&mut self, exists: impl Fn(Pid) -> bool) {
        self.ranks.retain(|tid, _| exists(*tid));
    }

    /// Returns the lowest rank that no thread has. It is at most the number of threads.
    fn lowest_free_rank(&self) -> usize {
        let mut is_used = vec![false; self.ranks.len()];
        for &rank in self.ranks.values() {
            if let Some(entry) = is_used.get_mut(rank) {
                *entry = true;
            }
        }
        is_used.iter().take_while(|it| **it).count()
    }
}

/// Returns the node of each thread of an OpenMP team of `size` threads. Neighboring threads tend to
/// share data, so each node gets consecutive ones.
pub(super) fn place_team(size: usize, node_count: usize) -> Vec<NodeId> {
    let used_nodes = node_count.min(size);
    (0..size)
        .map(|id| (id * used_nodes / size) as NodeId)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_thread_replaces_one_that_has_exited() {
        let mut placement = Placement::new(None);
        assert_eq!([7, 8, 9].map(|tid| placement.place(tid, 2)), [0, 1, 0]);
        placement.remove(7);
        assert_eq!([8, 10, 11].map(|tid| placement.place(tid, 2)), [1, 0, 1]);
    }

    #[test]
    fn a_team_of_known_size_is_divided_into_consecutive_threads() {
        let mut placement = Placement::new(NonZero::new(4));
        assert_eq!(
            [1, 2, 3, 4].map(|tid| placement.place(tid, 2)),
            [0, 0, 1, 1]
        );
        assert_eq!(place_team(5, 2), [0, 0, 0, 1, 1]);
        assert_eq!(place_team(2, 4), [0, 1]);
    }
}
