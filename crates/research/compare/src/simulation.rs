//! Results of trace-driven simulation: a program's speed on more machines, and the cost of other
//! checkpoint strategies there.

use plurix_estimate::{Model, Speed};
use serde::{Deserialize, Serialize};

use crate::configuration::HOSTS;
use crate::journal::{NO_CHECKPOINTS, Outcome};
use crate::statistics::Estimate;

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
    study: String,
    program: String,
    model: Model,
    network: String,
    stations: u16,
    bytes: f64,
    messages: f64,
    /// `None` if the real runs were oversubscribed, or if the network's parameters are unknown.
    time: Option<f64>,
    /// The largest relative deviation of the real bytes' confidence interval from their median.
    bytes_variation: f64,
    /// The same for the number of messages.
    messages_variation: f64,
}

/// Compares the simulations with the real runs of the same configurations.
#[must_use]
pub fn validate(simulations: &[Simulation], outcomes: &[Outcome]) -> Vec<Validation> {
    let mut all = Vec::new();
    for case in simulations {
        let Some(network) = &case.network else {
            continue;
        };
        all.extend(case.speeds.iter().filter_map(|speed| {
            let is_same = |it: &&Outcome| {
                (&it.study, &it.program, &it.network) == (&case.study, &case.program, network)
                    && (&*it.model, it.stations) == (speed.model.name(), case.stations.into())
                    && (&*it.strategy, it.block_size_kib, &it.error) == (NO_CHECKPOINTS, 0, &None)
            };
            let runs = || outcomes.iter().filter(is_same);
            let timed = runs().filter(|it| !it.is_oversubscribed && network != HOSTS);
            let time = Estimate::of(timed.map(|it| it.team_s));
            let bytes = Estimate::of(runs().filter_map(|it| Some(it.bytes_sent? as f64)))?;
            let messages = Estimate::of(runs().filter_map(|it| Some(it.messages? as f64)))?;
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
        let program = it.program.clone();
        let network = it.network.clone();
        (program, it.model.name(), network, it.stations)
    });
    all
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn simulation_is_compared_with_the_runs_without_checkpoints() {
        let case = json!({
            "study": "", "program": "", "stations": 0, "network": "", "estimates": [],
            "speeds": [{
                "model": "weak", "seconds": 3.0, "speed_up": 1.0, "pages": 0, "messages": 14,
                "bytes": 500, "checkpoints": 0, "retries": 0,
            }],
        });
        let run = |strategy: &str, bytes| Outcome {
            model: "weak".to_owned(),
            strategy: strategy.to_owned(),
            team_s: 2.0,
            bytes_sent: Some(bytes),
            messages: Some(14),
            ..Outcome::default()
        };
        let runs = [run(NO_CHECKPOINTS, 1000), run("blocking", 9000)];
        let it = &validate(&[serde_json::from_value(case).unwrap()], &runs)[0];
        assert_eq!((it.bytes, it.messages, it.time), (0.5, 1.0, Some(1.5)));
    }
}
