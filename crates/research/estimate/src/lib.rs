//! Trace-driven simulation of a program on more stations than there are machines available. Each
//! recorded worker is replayed as a station of its own.
//!
//! ```text
//!   trace ─► script ─┬─► speed: the real protocols in virtual time ─► Speed
//!                    │
//!                    └─► schedule: interleaves the workers ─► recovery ─► Estimate
//!                                                                ├─ last_access: conflicts
//!                                                                └─ dependency_graph: rollbacks
//! ```
//!
//! Computation takes as long as it did in the recording. [`simulate`] predicts the running time
//! under a consistency model. [`estimate`] predicts how much work a failure loses under a
//! checkpoint strategy. In [`estimate`], messages take no time, so its results reflect the
//! program's sharing pattern and not the network.

mod dependency_graph;
mod last_access;
mod recovery;
mod schedule;
mod script;
mod speed;

use serde::{Deserialize, Serialize};

pub use recovery::estimate;
pub use speed::{CheckpointPolicy, Cluster, Model, Network, Speed, simulate, total_work};

/// An error while simulating a trace.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No worker can make progress. This cannot happen with a complete trace.
    #[error("deadlock: {waiting} workers are waiting for each other; the trace may be incomplete")]
    Deadlock {
        /// Number of workers that have not finished.
        waiting: usize,
    },
    /// The program uses an operation that transactional teams do not support.
    #[error("the program cannot run under the transactional model: {0}")]
    NotTransactional(&'static str),
    /// The simulation would need too much memory.
    #[error(
        "the simulation would need about {gibibytes} GiB of memory; use fewer stations or a \
         smaller problem"
    )]
    TooLarge {
        /// Approximate memory requirement, in GiB.
        gibibytes: u64,
    },
    /// A protocol state machine rejected an operation.
    #[error("{0}; the trace may be corrupt")]
    Protocol(String),
}

impl From<plurix_protocol::team::Error> for Error {
    fn from(error: plurix_protocol::team::Error) -> Self {
        Self::Protocol(error.to_string())
    }
}

/// A checkpointing and rollback-recovery strategy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Strategy {
    /// All stations checkpoint at the same moment and roll back together. Plurix uses this
    /// strategy.
    Coordinated,
    /// Each station checkpoints on its own schedule. Recovery searches for the latest consistent
    /// set of checkpoints, which can be old because of the domino effect (Randell, "System
    /// Structure for Software Fault Tolerance", 1975).
    Independent,
    /// Communication-induced checkpointing. Like [`Independent`](Self::Independent), but a station
    /// takes a forced checkpoint before it accesses data that another station accessed after a
    /// checkpoint with a higher index than its own (Briatico, Ciuffoletti, Simoncini, "A
    /// Distributed Domino-Effect Free Recovery Algorithm", 1984).
    Induced,
    /// Each station checkpoints on its own schedule and logs the data that it reads from others.
    /// Only the failed station rolls back, and it replays its log (Strom, Yemini, "Optimistic
    /// Recovery in Distributed Systems", 1985).
    Logged,
}

impl Strategy {
    /// All strategies.
    pub const ALL: [Self; 4] = [
        Self::Coordinated,
        Self::Independent,
        Self::Induced,
        Self::Logged,
    ];

    /// Returns the name used on the command line and in tables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Coordinated => "coordinated",
            Self::Independent => "independent",
            Self::Induced => "induced",
            Self::Logged => "logged",
        }
    }
}

/// The number of checkpoints and failures to simulate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// Number of scheduled checkpoints per station over the whole run, excluding forced ones.
    pub checkpoints: u32,
    /// Number of failures to sample in the second half of the run. They are spread over the
    /// stations, and each is evaluated as if it were the only one.
    pub failures: u32,
}

/// The estimated cost of one checkpoint strategy for a program.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Estimate {
    /// The strategy that was simulated.
    pub strategy: Strategy,
    /// Mean number of checkpoints per station.
    pub checkpoints: f64,
    /// Mean number of forced checkpoints per station, which are included in `checkpoints`.
    pub forced: f64,
    /// Total size of all checkpoints. Each one saves the bytes changed since the station's previous
    /// checkpoint.
    pub saved_bytes: u64,
    /// Total size of the logs of data that stations read from each other.
    pub logged_bytes: u64,
    /// Mean number of stations that a failure rolls back, including the failed one.
    pub stations_rolled_back: f64,
    /// Mean work lost per failure, where 1 is the work of all stations in one checkpoint interval.
    pub work_lost: f64,
    /// Mean number of checkpoints discarded by the station that rolls back furthest.
    pub checkpoints_lost: f64,
    /// Fraction of failures that roll some station back to the start of the program.
    pub restart_fraction: f64,
}
