//! What was estimated from recorded programs: how fast they would be on more machines, and what other ways to take
//! checkpoints would cost there.

use plurix_estimate::{Estimate, Speed};
use serde::{Deserialize, Serialize};

/// A program that was recorded with so many workers, each of which counts as a station.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Simulation {
    /// The name of its study.
    pub study: String,
    /// Its own.
    pub program: String,
    /// How many there were.
    pub stations: u16,
    /// They are taken to be on this machine, so that real runs can be held against it. Else each has a machine of its own.
    pub is_single_host: bool,
    /// How fast it would be, on each kind of memory.
    pub speeds: Vec<Speed>,
    /// For each way to take checkpoints.
    pub estimates: Vec<Estimate>,
}

impl Simulation {
    /// Whether both are of the same program on the same machines.
    #[must_use]
    pub fn is_same_case(&self, other: &Self) -> bool {
        (&self.study, &self.program) == (&other.study, &other.program)
            && (self.stations, self.is_single_host) == (other.stations, other.is_single_host)
    }
}
