//! One configuration of an experiment, and the command line that runs it.

use crate::plan::Program;
use crate::random::Random;

/// The variants of the transactional model that run with `--coherence invalidate`, as pairs of the
/// name in the plan and the `--station-checkpoints` policy.
const INVALIDATE_MODELS: [(&str, &str); 2] = [
    ("invalidate", "induced"),
    ("invalidate-independent", "independent"),
];
/// The checkpoint strategies that add a command-line flag to non-blocking checkpoints, as pairs of
/// the name in the plan and the flag.
const NONBLOCKING_VARIANTS: [(&str, &str); 2] = [
    ("logging", "--message-logging"),
    ("snooping", "--snoop=multicast"),
];
/// The consistency models in which stations exchange pages directly. Only these support a block
/// size, message logging and snooping.
const PAGE_MODELS: [&str; 3] = ["weak", "sequential", "tso"];
/// Time of a single failure, as a fraction of the failure-free running time.
const FAILURE_AT: f64 = 0.5;
/// Periodic failures are scheduled for this multiple of the failure-free running time, up to
/// [`FAILURES_MAX`] failures.
const FAILURES_DURATION_FACTOR: f64 = 10.0;
const FAILURES_MAX: usize = 500;

/// The checkpoint settings of a run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Checkpoints {
    /// Name of the checkpoint strategy.
    pub strategy: String,
    /// The checkpoint interval, as written in the plan.
    pub interval: String,
}

/// The failures that are injected into a run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Faults {
    /// No failures.
    None,
    /// One station is killed halfway through the run.
    Single,
    /// One station is killed at a random time in each period of this length, in seconds.
    Periodic(f64),
}

/// One combination of program, model, team size, checkpoint settings and failures.
#[derive(Debug, Clone, PartialEq)]
pub struct Configuration {
    /// Name of the study that the configuration belongs to.
    pub study: String,
    /// The program to run.
    pub program: Program,
    /// The consistency model.
    pub model: String,
    /// Number of stations.
    pub stations: u32,
    /// Block size in KiB, or `None` for the program's default.
    pub block_size_kib: Option<u32>,
    /// The checkpoint settings, or `None` to run without checkpoints.
    pub checkpoints: Option<Checkpoints>,
    /// The failures to inject.
    pub faults: Faults,
}

fn look_up(table: &[(&str, &'static str)], name: &str) -> Option<&'static str> {
    let found = table.iter().find(|(known, _)| *known == name);
    found.map(|(_, value)| *value)
}

impl Configuration {
    /// Returns whether the combination can be run. Only in the transactional model does the WAL
    /// have page data to build checkpoints from. A single station has no traffic to snoop on, and a
    /// run with periodic failures but no checkpoints would never finish.
    pub(crate) fn is_supported(&self) -> bool {
        let has_pages = PAGE_MODELS.contains(&self.model.as_str());
        let has_checkpoints = match self.checkpoints.as_ref().map(|it| it.strategy.as_str()) {
            None => !matches!(self.faults, Faults::Periodic(_)),
            Some("log") => self.model == "transactional",
            Some("snooping") if self.stations == 1 => false,
            Some(strategy) => has_pages || look_up(&NONBLOCKING_VARIANTS, strategy).is_none(),
        };
        has_checkpoints && (has_pages || self.block_size_kib.is_none())
    }

    /// Returns the same configuration without injected failures.
    #[must_use]
    pub fn without_failures(&self) -> Self {
        Self {
            faults: Faults::None,
            ..self.clone()
        }
    }

    /// Returns a name that is unique within the plan.
    #[must_use]
    pub fn name(&self) -> String {
        let Program { name, arguments } = &self.program;
        let mut parts = vec![
            format!("{name} {arguments}").trim_end().to_owned(),
            self.model.clone(),
            format!("{} stations", self.stations),
        ];
        parts.extend(self.block_size_kib.map(|kib| format!("{kib} KiB blocks")));
        let checkpoints = self.checkpoints.iter();
        parts.extend(checkpoints.map(|it| format!("{} every {}", it.strategy, it.interval)));
        match self.faults {
            Faults::None => {}
            Faults::Single => parts.push("one failure".to_owned()),
            Faults::Periodic(seconds) => parts.push(format!("a failure every {seconds} s")),
        }
        parts.extend((!self.study.is_empty()).then(|| format!("study {}", self.study)));
        parts.join(", ")
    }

    /// Returns the arguments for `plurix`, given the failure-free running time in seconds. For one
    /// `seed` and `round`, periodic failures occur at the same times in all configurations.
    #[must_use]
    pub fn arguments(&self, failure_free_s: f64, seed: u64, round: u32) -> Vec<String> {
        let mut arguments = vec!["run".to_owned(), self.program.name.clone()];
        arguments.extend(self.program.arguments.split_whitespace().map(str::to_owned));
        let station_checkpoints = look_up(&INVALIDATE_MODELS, &self.model);
        if let Some(policy) = station_checkpoints {
            arguments.push("--model=transactional".to_owned());
            arguments.push("--coherence=invalidate".to_owned());
            arguments.push(format!("--station-checkpoints={policy}"));
        } else {
            arguments.push(format!("--model={}", self.model));
        }
        arguments.push(format!("--stations={}", self.stations));
        if let Some(kib) = self.block_size_kib {
            arguments.push(format!("--block-size={kib}KiB"));
        }
        match &self.checkpoints {
            // `--coherence invalidate` cannot run with checkpoints disabled, so choose an interval
            // that is longer than the run.
            None if station_checkpoints.is_some() => {
                arguments.push("--checkpoint-interval=60min".to_owned())
            }
            None => arguments.push("--checkpoint=none".to_owned()),
            Some(Checkpoints { strategy, interval }) => {
                let variant = look_up(&NONBLOCKING_VARIANTS, strategy).map(str::to_owned);
                arguments.push(variant.unwrap_or_else(|| format!("--checkpoint={strategy}")));
                arguments.push(format!("--checkpoint-interval={interval}"));
            }
        }
        let failures = self.failure_times(failure_free_s, Random::new(seed, round));
        for (station, at_s) in (1..=self.stations).cycle().zip(failures) {
            arguments.push(format!("--kill={station}@{:.0}ms", (1e3 * at_s).max(1.0)));
        }
        arguments.push("--json".to_owned());
        arguments
    }

    /// Returns the times at which stations are killed, in seconds from the start.
    fn failure_times(&self, failure_free_s: f64, mut random: Random) -> Vec<f64> {
        match self.faults {
            Faults::None => Vec::new(),
            Faults::Single => vec![FAILURE_AT * failure_free_s],
            Faults::Periodic(period) => {
                let count = (FAILURES_DURATION_FACTOR * failure_free_s / period).ceil() as usize;
                let time = |index| (index as f64 + random.fraction()) * period;
                (0..count.clamp(1, FAILURES_MAX)).map(time).collect()
            }
        }
    }
}
