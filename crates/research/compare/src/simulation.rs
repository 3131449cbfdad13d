//! Results of trace-driven simulation: a program's speed on more machines, and the cost of other
//! checkpoint strategies there.

use plurix_estimate::{Model, Speed};
use serde::{Deserialize, Serialize};

use crate::analysis::Study;
use crate::configuration::HOSTS;
use crate::journal::Outcome;
use crate::statistics::Estimate;

/// Maximum relative error of validated byte and message counts.
const COUNT_TOLERANCE: f64 = 0.10;
/// Maximum relative error of a validated running time.
const TIME_TOLERANCE: f64 = 0.25;

/// The simulation results for one trace, in which each recorded worker acts as a station.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Simulation {
    /// Name of the study.
    pub study: String,
    /// Name of the program.
    pub program: String,
    /// Number of simulated stations.
    pub stations: u16,
    /// The network of the real runs that this simulation is compared with, or `None` for a
    /// prediction.
    pub network: Option<String>,
    /// The simulated performance under each consistency model.
    pub speeds: Vec<Speed>,
    /// The estimated cost of each checkpoint strategy.
    pub estimates: Vec<plurix_estimate::Estimate>,
}

impl Simulation {
    /// Returns whether both results are for the same study, program and simulated cluster.
    #[must_use]
    pub fn is_same_case(&self, other: &Self) -> bool {
        (&self.study, &self.program) == (&other.study, &other.program)
            && (self.stations, &self.network) == (other.stations, &other.network)
    }
}

/// One simulation compared with real runs. Each ratio is the simulated value divided by the median
/// of the real ones.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Validation {
    pub(crate) study: String,
    pub(crate) program: String,
    pub(crate) model: Model,
    pub(crate) network: String,
    pub(crate) stations: u16,
    pub(crate) bytes: f64,
    pub(crate) messages: f64,
    /// `None` if the real runs were oversubscribed, or if the network's parameters are unknown.
    pub(crate) time: Option<f64>,
    /// The largest relative deviation of the real bytes' confidence interval from their median.
    pub(crate) bytes_variation: f64,
    /// The same for the number of messages.
    pub(crate) messages_variation: f64,
}

impl Validation {
    pub(crate) fn are_bytes_valid(&self) -> bool {
        (self.bytes - 1.0).abs() <= COUNT_TOLERANCE
    }

    pub(crate) fn are_messages_valid(&self) -> bool {
        (self.messages - 1.0).abs() <= COUNT_TOLERANCE
    }

    pub(crate) fn is_time_valid(&self) -> Option<bool> {
        self.time.map(|it| (it - 1.0).abs() <= TIME_TOLERANCE)
    }

    fn is_valid(&self) -> bool {
        self.are_bytes_valid() && self.are_messages_valid() && self.is_time_valid() != Some(false)
    }
}

/// Compares the simulations with the real runs of the same configurations.
#[must_use]
pub fn validate(simulations: &[Simulation], outcomes: &[Outcome]) -> Vec<Validation> {
    let mut all = Vec::new();
    for case in simulations {
        let Some(network) = &case.network else {
            continue;
        };
        let study = Study::new((&case.study, network), outcomes, &[]);
        all.extend(case.speeds.iter().filter_map(|speed| {
            let is_same = |it: &Outcome| {
                (&it.program, it.model.as_str()) == (&case.program, speed.model.name())
                    && it.stations == u32::from(case.stations)
            };
            let counted = study.counted().filter(is_same);
            let timed = study.baseline().filter(is_same);
            let time = timed.metric(|it| it.team_s).filter(|_| network != HOSTS);
            let bytes = counted.measured(|it| Some(it.bytes_sent? as f64))?;
            let messages = counted.measured(|it| Some(it.messages? as f64))?;
            let variation =
                |it: Estimate| (it.high - it.median).max(it.median - it.low) / it.median;
            Some(Validation {
                study: case.study.clone(),
                bytes_variation: variation(bytes),
                messages_variation: variation(messages),
                program: case.program.clone(),
                model: speed.model,
                network: network.clone(),
                stations: case.stations,
                bytes: speed.bytes as f64 / bytes.median,
                messages: speed.messages as f64 / messages.median,
                time: time.map(|it| speed.seconds / it.median),
            })
        }));
    }
    all.sort_by_key(|it| {
        let (program, network) = (it.program.clone(), it.network.clone());
        (program, it.model.name(), network, it.stations)
    });
    all
}

/// Returns whether a prediction is within the validated range: all comparisons of its program and
/// model have succeeded, and one of them had at least as many stations.
pub(crate) fn is_validated(all: &[Validation], case: &Simulation, model: Model) -> bool {
    let is_own = |it: &&Validation| it.program == case.program && it.model == model;
    let own = || all.iter().filter(is_own);
    own().all(Validation::is_valid) && own().any(|it| it.stations >= case.stations)
}
