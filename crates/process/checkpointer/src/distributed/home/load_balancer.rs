//! Moves busy threads from nodes that have too few CPUs for them to nodes with idle ones.
//!
//! A thread's first node is chosen before anything is known about it, so the busy threads of a
//! program with many idle ones can end up together. A thread's *load* is the share of the time in
//! which it has wanted to run. That includes its waits for a CPU and for pages, so a node that
//! only waits for pages does not count as idle.

use std::collections::BTreeMap;

use plurix_coherence::{Micros, NodeId};

use crate::sys::Pid;

/// Length of a measurement window. A move pauses all threads, and the thread's pages must follow.
const WINDOW: Micros = 1_000_000;
/// A move must put at least this share of a CPU to use.
const GAIN_MIN: f64 = 0.4;

/// A thread that has run during a whole window.
#[derive(Debug, Clone, Copy)]
pub(super) struct Placed {
    pub(super) tid: Pid,
    pub(super) node: NodeId,
    /// False for the members of an OpenMP team, whose nodes follow from their numbers.
    pub(super) may_move: bool,
}

#[derive(Debug, Default)]
pub(super) struct LoadBalancer {
    window_start: Micros,
    /// The time for which each thread has wanted to run in this window.
    active_times: BTreeMap<Pid, Micros>,
}

impl LoadBalancer {
    pub(super) fn start_window(&mut self, now: Micros) {
        self.window_start = now;
        self.active_times.clear();
    }

    /// Adds the times for which threads have wanted to run since their node's previous report.
    pub(super) fn add(&mut self, active_times: impl IntoIterator<Item = (Pid, Micros)>) {
        for (tid, time) in active_times {
            *self.active_times.entry(tid).or_default() += time;
        }
    }

    pub(super) fn is_window_over(&self, now: Micros) -> bool {
        now >= self.window_start + WINDOW
    }

    /// Ends the window, and returns the `threads` that should move, with their new nodes. `cpus`
    /// has the number of CPUs of each node.
    pub(super) fn end_window(
        &mut self,
        now: Micros,
        threads: &[Placed],
        cpus: &[f64],
    ) -> Vec<(Pid, NodeId)> {
        let elapsed = (now - self.window_start) as f64;
        let load = |thread: &Placed| {
            let active_time = self.active_times.get(&thread.tid).copied().unwrap_or(0);
            (active_time as f64 / elapsed).min(1.0)
        };
        let mut idle_cpus = cpus.to_vec();
        for thread in threads {
            idle_cpus[usize::from(thread.node)] -= load(thread);
        }

        // The busiest threads go first, because they need the fewest moves.
        let mut movable = Vec::from_iter(threads.iter().filter(|it| it.may_move));
        movable.sort_by(|a, b| load(b).total_cmp(&load(a)));
        let mut moves = Vec::new();
        for thread in movable {
            let source = usize::from(thread.node);
            let by_idle_cpus = |a: &usize, b: &usize| idle_cpus[*a].total_cmp(&idle_cpus[*b]);
            let target = (0..cpus.len()).max_by(by_idle_cpus).unwrap_or(source);

            // The move reduces the unmet load of the source, and may cause some on the target.
            let relieved = load(thread).min(-idle_cpus[source]);
            let displaced = (load(thread) - idle_cpus[target]).max(0.0);
            if relieved - displaced >= GAIN_MIN {
                idle_cpus[source] += load(thread);
                idle_cpus[target] -= load(thread);
                moves.push((thread.tid, target as NodeId));
            }
        }
        self.start_window(now);
        moves
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the moves for threads that are numbered from zero, each with its node and its load.
    fn moves(cpus: &[f64], threads: &[(NodeId, f64)], may_move: bool) -> Vec<(Pid, NodeId)> {
        let mut balancer = LoadBalancer::default();
        let mut placed = Vec::new();
        for (tid, &(node, load)) in (0..).zip(threads) {
            balancer.add([(tid, (load * WINDOW as f64) as Micros)]);
            placed.push(Placed {
                tid,
                node,
                may_move,
            });
        }
        balancer.end_window(WINDOW, &placed, cpus)
    }

    #[test]
    fn busy_threads_move_to_idle_cpus_unless_they_are_in_a_team() {
        let threads = [(0, 0.1), (1, 0.9), (0, 0.0), (1, 1.0)];
        assert_eq!(moves(&[1.0, 1.0], &threads, true), [(3, 0)]);
        assert_eq!(moves(&[1.0, 1.0], &threads, false), []);
    }

    #[test]
    fn a_larger_node_gets_more_threads() {
        let threads = [0, 1, 0, 1, 0, 1].map(|node| (node, 1.0));
        assert_eq!(moves(&[1.0, 5.0], &threads, true), [(0, 1), (2, 1)]);
    }

    #[test]
    fn threads_stay_if_all_cpus_are_busy_or_none_is_lacking() {
        assert_eq!(
            moves(&[1.0, 1.0], &[(0, 1.0), (0, 1.0), (1, 1.0)], true),
            []
        );
        assert_eq!(moves(&[1.0, 1.0], &[(0, 0.6), (0, 0.6)], true), []);
    }
}
