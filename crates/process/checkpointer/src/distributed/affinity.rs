//! Divides the CPUs of a machine among the nodes that run on it.
//!
//! A node's threads and its companion wake each other for every page fault, which is ten times
//! faster on one core than across cores. Left alone, the scheduler instead moves the companions of
//! different nodes together, because they exchange messages.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::{Deserialize, Serialize};

use crate::sys::Pid;

/// The CPUs that a node may use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cpus {
    /// Identifies the running kernel, also across containers.
    pub(super) boot_id: String,
    numbers: Vec<usize>,
    /// Number of them that no other node uses.
    pub(super) exclusive: usize,
}

impl Cpus {
    /// Returns the CPUs of the calling thread.
    pub(super) fn current() -> Self {
        let set = sched_getaffinity(None).unwrap_or_default();
        Self {
            boot_id: std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default(),
            numbers: Vec::from_iter((0..CpuSet::MAX_CPU).filter(|it| set.is_set(*it))),
            exclusive: 0,
        }
    }

    /// Returns the CPUs to which `nodes[node]` is restricted, given the CPUs that each node may
    /// use.
    ///
    /// Equal entries belong to nodes on the same machine. Those nodes get disjoint parts of its
    /// CPUs, so that they do not compete, unless there are more such nodes than CPUs.
    /// The result's `exclusive` is the size of the node's part, or zero in that last case.
    pub(super) fn share(nodes: &[&Self], node: usize) -> Self {
        let machine = nodes[node];
        let count_on_machine = |nodes: &[&Self]| nodes.iter().filter(|it| **it == machine).count();

        // This node's index among those on its machine, and their number.
        let rank = count_on_machine(&nodes[..node]);
        let node_count = count_on_machine(nodes);
        let cpu_count = machine.count();

        let (range, exclusive) = if node_count > cpu_count {
            // There are too few CPUs to divide, so the nodes share all of them.
            (0..cpu_count, 0)
        } else if machine.boot_id.is_empty() {
            // The boot id identifies the machine. Without one, equal entries may be on different
            // machines, so assume that the node has all of its CPUs to itself.
            (0..cpu_count, cpu_count)
        } else {
            let start = rank * cpu_count / node_count;
            let end = (rank + 1) * cpu_count / node_count;
            (start..end, end - start)
        };
        Self {
            boot_id: machine.boot_id.clone(),
            exclusive,
            numbers: machine.numbers[range].to_vec(),
        }
    }

    /// Returns the number of CPUs, divided among those `nodes` that may use them.
    pub(super) fn capacity(&self, nodes: &[&Self]) -> f64 {
        self.count() as f64 / nodes.iter().filter(|it| **it == self).count() as f64
    }

    /// Returns the number of distinct CPUs of `nodes`.
    pub(super) fn total<'a>(nodes: impl Iterator<Item = &'a Self>) -> usize {
        let all = nodes.flat_map(|it| it.numbers.iter().map(|number| (&it.boot_id, number)));
        std::collections::BTreeSet::from_iter(all).len()
    }

    /// Returns the number of CPUs.
    pub(super) fn count(&self) -> usize {
        self.numbers.len()
    }

    /// Restricts thread `tid` to these CPUs. Zero is the calling thread.
    pub(super) fn bind(&self, tid: Pid) {
        let mut set = CpuSet::new();
        self.numbers.iter().for_each(|it| set.set(*it));
        // A failure only costs speed.
        let _ = sched_setaffinity(rustix::process::Pid::from_raw(tid), &set);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nodes_of_one_machine_divide_its_cpus() {
        let [a, b] = ["a", "b"].map(|it| Cpus {
            boot_id: it.to_owned(),
            numbers: vec![0, 2, 4],
            exclusive: 0,
        });
        let shares = [0, 1, 2].map(|node| Cpus::share(&[&a, &b, &a], node).numbers);
        assert_eq!(shares, [vec![0], vec![0, 2, 4], vec![2, 4]]);
        assert_eq!(Cpus::share(&[&a; 4], 3), a);
    }
}
