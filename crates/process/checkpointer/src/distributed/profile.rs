//! Measurements that explain the speed of a distributed program.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use plurix_coherence::Micros;
use serde::{Deserialize, Serialize};

use crate::Allocations;

/// How the threads of one node have spent their time. Times are in microseconds, summed over the
/// threads.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Time in which a thread could run. This includes spin loops.
    pub running: Micros,
    /// CPU time outside spin loops.
    pub computing: Micros,
    /// Time waiting for pages.
    pub faulting: Micros,
    /// The part of `faulting` for pages that the node has never lost.
    pub cold_misses: Micros,
    /// Time in futex calls that wake one thread, as unlocking does. In a [`Profile`], this includes
    /// the waits that such a call ends.
    pub locking: Micros,
    /// Time in other futex calls, which implement barriers, condition variables and joins.
    pub synchronizing: Micros,
    /// The part of that time which is due to the latency of barriers and wake-ups.
    pub wake_latency: Micros,
    /// The part of `synchronizing` that a wake-up of one thread has ended. In a [`Profile`], it has
    /// been moved to `locking`.
    pub lock_waits: Micros,
    /// Time in other system calls.
    pub calling: Micros,
    /// Number of times that a running thread has been sampled.
    pub samples: u64,
    /// Number of samples in spin loops.
    pub spinning_samples: u64,
    /// Number of those samples whose loops cannot be made to yield.
    pub stubborn_samples: u64,
    /// Number of page faults.
    pub faults: u64,
    /// Number of pages that have been pushed to the node at barriers.
    pub pushed_pages: u64,
    /// Number of page bytes received.
    pub received_bytes: u64,
}

/// The faults of one instruction on one page of one node.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct PageProfile {
    /// The address that the most recent fault accessed.
    pub address: u64,
    /// The address of the instruction, or zero if it is unknown.
    pub instruction: u64,
    /// Number of faults.
    pub faults: u64,
    /// Time waiting for the page, in microseconds.
    pub waiting: Micros,
    /// Number of faults after which the accessed word had been changed by another node.
    pub true_sharing: u64,
    /// Number of faults after which only other parts of the page had been changed.
    pub false_sharing: u64,
}

/// The measurements of one node.
#[derive(Debug)]
pub struct NodeProfile {
    /// The name of the node.
    pub name: String,
    /// How its threads have spent their time.
    pub usage: Usage,
    /// Its faults, if [profiling](super::HomeOptions::is_profiling) is enabled.
    pub pages: Vec<PageProfile>,
}

/// The measurements of all nodes since the program was last started or restored.
#[derive(Debug, Default)]
pub struct Profile {
    /// The nodes, starting with the home.
    pub nodes: Vec<NodeProfile>,
    /// The paths of the executable and the libraries, by their lowest address.
    pub modules: BTreeMap<u64, PathBuf>,
    /// The stack of the main thread.
    pub main_stack: Range<u64>,
    /// The large heap blocks and the other stacks.
    pub allocations: Allocations,
}
