//! Results of trace-driven simulation: a program's speed on more machines, and the cost of other
//! checkpoint strategies there.

use plurix_estimate::{Estimate, Speed};
use serde::{Deserialize, Serialize};

/// The simulation results for one trace, in which each recorded worker acts as a station.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Simulation {
    /// Name of the study.
    pub study: String,
    /// Name of the program.
    pub program: String,
    /// Number of simulated stations.
    pub stations: u16,
    /// Whether all stations are simulated on one host, for validation against real runs. Otherwise
    /// each station has its own machine.
    pub is_single_host: bool,
    /// The simulated performance under each consistency model.
    pub speeds: Vec<Speed>,
    /// The estimated cost of each checkpoint strategy.
    pub estimates: Vec<Estimate>,
}

impl Simulation {
    /// Returns whether both results are for the same study, program and simulated cluster.
    #[must_use]
    pub fn is_same_case(&self, other: &Self) -> bool {
        (&self.study, &self.program) == (&other.study, &other.program)
            && (self.stations, self.is_single_host) == (other.stations, other.is_single_host)
    }
}
