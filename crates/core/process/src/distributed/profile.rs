//! Measurements that explain the speed of a distributed program.

use plurix_coherence::Micros;
use serde::{Deserialize, Serialize};

/// How the threads of one node have spent their time. Times are in microseconds, summed over the
/// threads.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Time in which a thread could run. This includes spin loops.
    pub running: Micros,
    /// Time waiting for pages.
    pub faulting: Micros,
    /// Time in futex calls, which implement locks, barriers and condition variables.
    pub synchronizing: Micros,
    /// Time in other system calls.
    pub calling: Micros,
    /// Number of page faults.
    pub faults: u64,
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

/// The measurements of all nodes since the program was last started or restored.
#[derive(Debug, Default)]
pub struct Profile {
    /// The name and the usage of each node.
    pub nodes: Vec<(String, Usage)>,
    /// The faults, if [profiling](super::HomeOptions::is_profiling) is enabled.
    pub pages: Vec<PageProfile>,
}
