//! Says what a program would do on more stations than there are machines here. For that it plays what the workers of the program
//! were recorded doing, each of them as a station of its own.
//!
//! ```text
//!   what each worker did ─► script ─┬─► speed: the real protocols in virtual time ──► Speed
//!                                   │
//!                                   └─► schedule: one thing after the other ─► player ─┬─► memory: who had touched that before?
//!                                             Estimate ◄── deaths, each by itself ◄────┴─► history: what then hangs on what
//! ```
//!
//! The program's own work takes as long as it did when it was recorded. [`simulate`] tells how fast it is on which memory.
//! [`estimate`] tells how far a death takes it back by the way in which stations take checkpoints. There messages take no time: so
//! those figures say what follows from who shares what with whom, and nothing of a network.

mod dependency_graph;
mod last_access;
mod recovery;
mod schedule;
mod script;
mod speed;

use plurix::team::Event;
use serde::{Deserialize, Serialize};

pub use speed::{CheckpointPolicy, Cluster, Model, Network, Speed, simulate, total_work};

/// Why a program cannot be played.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Nobody can go on, which no recorded program comes to.
    #[error("{waiting} workers wait for each other; is it a trace of a whole program?")]
    Deadlock {
        /// How many have not come to their end.
        waiting: usize,
    },
    /// It does what a transactional team does not allow.
    #[error("the program cannot run on transactions: {0}")]
    NotTransactional(&'static str),
    /// What all stations know would not fit into this machine.
    #[error(
        "so many stations would take some {gibibytes} GiB to simulate; choose fewer, or a smaller problem"
    )]
    TooLarge {
        /// About.
        gibibytes: u64,
    },
    /// A protocol has refused something.
    #[error("{0}; is the trace damaged?")]
    Protocol(String),
}

/// A way to take checkpoints, and to go on after a death.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Strategy {
    /// All stations take theirs at the same moment, and go back together. This is what Plurix does.
    Coordinated,
    /// Each takes its own when it likes. After a death the newest ones that fit together are looked for, which may be
    /// old: one station takes the other back (Randell, "System Structure for Software Fault Tolerance", 1975).
    Independent,
    /// The same, but a station takes one more before it touches what another one has touched since a newer checkpoint
    /// than its own newest (Briatico, Ciuffoletti, Simoncini, "A Distributed Domino-Effect Free Recovery Algorithm",
    /// 1984).
    Induced,
    /// Each takes its own, and what it reads of others is kept. Whoever dies goes back alone, and reads it again (Strom,
    /// Yemini, "Optimistic Recovery in Distributed Systems", 1985).
    Logged,
}

impl Strategy {
    /// All of them.
    pub const ALL: [Self; 4] = [
        Self::Coordinated,
        Self::Independent,
        Self::Induced,
        Self::Logged,
    ];

    /// Its name in commands and tables.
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

/// How often something happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// Checkpoints that each station takes in the whole run, beside those that are forced on it.
    pub checkpoints: u32,
    /// Deaths in the second half of the run, each of another station and as if there were no other.
    pub failures: u32,
}

/// What one strategy would cost a program.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Estimate {
    /// Which.
    pub strategy: Strategy,
    /// Checkpoints of a station, on average.
    pub checkpoints: f64,
    /// How many of them were forced on it.
    pub forced: f64,
    /// What all checkpoints together save: memory that has changed since the station's last one.
    pub saved_bytes: u64,
    /// What is kept of all that stations read of each other.
    pub logged_bytes: u64,
    /// Stations that a death takes back, on average; one of them is the dead one.
    pub stations_rolled_back: f64,
    /// The work that is lost with a death, on average: 1 is what all stations together do from one checkpoint to the next.
    pub work_lost: f64,
    /// How many of its checkpoints the station that goes back furthest loses, on average.
    pub checkpoints_lost: f64,
    /// The part of all deaths that take some station back to its beginning.
    pub restart_fraction: f64,
}

/// Plays what each worker did, up to the end of its last phase, and takes checkpoints.
///
/// # Errors
/// [`Error::Deadlock`] if the workers wait for each other, which no recorded program does.
pub fn estimate(
    workers: &[Vec<Event>],
    strategy: Strategy,
    settings: Settings,
) -> Result<Estimate, Error> {
    recovery::simulate_recovery(workers, strategy, settings)
}
