//! One combination of all that is compared, and the command that runs it.

use crate::plan::Program;
use crate::random::Random;

/// Transactional memory whose commits leave their bytes with the station that wrote them, and when that hands them over.
const INVALIDATE_MODELS: [(&str, &str); 2] = [
    ("invalidate", "induced"),
    ("invalidate-independent", "independent"),
];
/// Checkpoints for which nobody waits, with one more option.
const NONBLOCKING_VARIANTS: [(&str, &str); 2] =
    [("logging", "--logging"), ("snooping", "--snoop=multicast")];
/// The models whose stations pass pages to each other: only they have these variants, and units.
const PAGE_MODELS: [&str; 3] = ["weak", "sequential", "tso"];
/// Of what is killed once, this share of its undisturbed time has passed.
const FAILURE_AT: f64 = 0.5;
/// Deaths that come again and again go on for so many times the undisturbed time, and are no more than so many.
const FAILURES_DURATION_FACTOR: f64 = 10.0;
const FAILURES_MAX: usize = 500;

/// How checkpoints are taken, and how often.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Checkpoints {
    /// How.
    pub strategy: String,
    /// How often.
    pub interval: String,
}

/// What goes wrong in a run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Faults {
    /// Nothing.
    None,
    /// A station is killed in the middle.
    Single,
    /// A station is killed somewhere in each period of so many seconds.
    Periodic(f64),
}

/// See the module's text.
#[derive(Debug, Clone, PartialEq)]
pub struct Configuration {
    /// The name of its study.
    pub study: String,
    /// What is run.
    pub program: Program,
    /// On which model.
    pub model: String,
    /// On how many stations.
    pub stations: u32,
    /// What a page fault fetches, unless the program says that.
    pub block_size_kib: Option<u32>,
    /// With these checkpoints, or none.
    pub checkpoints: Option<Checkpoints>,
    /// With these deaths.
    pub faults: Faults,
}

fn look_up(table: &[(&str, &'static str)], name: &str) -> Option<&'static str> {
    let found = table.iter().find(|(known, _)| *known == name);
    found.map(|(_, value)| *value)
}

impl Configuration {
    /// Whether there is such a thing. Where bytes stay with stations, the log has none to make checkpoints of; and a program
    /// that begins anew after each of many deaths never ends.
    pub(crate) fn is_supported(&self) -> bool {
        let has_pages = PAGE_MODELS.contains(&self.model.as_str());
        let has_checkpoints = match self.checkpoints.as_ref().map(|it| it.strategy.as_str()) {
            None => !matches!(self.faults, Faults::Periodic(_)),
            Some("log" | "independent") => look_up(&INVALIDATE_MODELS, &self.model).is_none(),
            Some(strategy) => has_pages || look_up(&NONBLOCKING_VARIANTS, strategy).is_none(),
        };
        has_checkpoints && (has_pages || self.block_size_kib.is_none())
    }

    /// The same without deaths.
    #[must_use]
    pub fn without_failures(&self) -> Self {
        Self {
            faults: Faults::None,
            ..self.clone()
        }
    }

    /// A name that no other cell of a plan has.
    #[must_use]
    pub fn name(&self) -> String {
        let Program { name, arguments } = &self.program;
        let mut parts = vec![
            format!("{name} {arguments}").trim_end().to_owned(),
            self.model.clone(),
            format!("{} stations", self.stations),
        ];
        parts.extend(self.block_size_kib.map(|kib| format!("units of {kib} KiB")));
        let checkpoints = self.checkpoints.iter();
        parts.extend(checkpoints.map(|it| format!("{} each {}", it.strategy, it.interval)));
        match self.faults {
            Faults::None => {}
            Faults::Single => parts.push("a death".to_owned()),
            Faults::Periodic(seconds) => parts.push(format!("a death each {seconds} s")),
        }
        parts.extend((!self.study.is_empty()).then(|| format!("study {}", self.study)));
        parts.join(", ")
    }

    /// The arguments for `plurix`, if the run takes `failure_free_s` seconds without deaths. In one round of a plan with this
    /// seed, deaths that come again and again come at the same times in all cells.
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
        arguments.extend(self.block_size_kib.map(|kib| format!("--unit={kib}")));
        match &self.checkpoints {
            // It cannot do without any.
            None if station_checkpoints.is_some() => arguments.push("--every=60min".to_owned()),
            None => arguments.push("--checkpoint=none".to_owned()),
            Some(Checkpoints { strategy, interval }) => {
                let variant = look_up(&NONBLOCKING_VARIANTS, strategy).map(str::to_owned);
                arguments.push(variant.unwrap_or_else(|| format!("--checkpoint={strategy}")));
                arguments.push(format!("--every={interval}"));
            }
        }
        let failures = self.failure_times(failure_free_s, Random::new(seed, round));
        for (station, at_s) in (1..=self.stations).cycle().zip(failures) {
            arguments.push(format!("--kill={station}@{:.0}ms", (1e3 * at_s).max(1.0)));
        }
        arguments.push("--json".to_owned());
        arguments
    }

    /// When stations die, in seconds.
    fn failure_times(&self, failure_free_s: f64, mut random: Random) -> Vec<f64> {
        match self.faults {
            Faults::None => Vec::new(),
            Faults::Single => vec![FAILURE_AT * failure_free_s],
            Faults::Periodic(period) => {
                let count = (FAILURES_DURATION_FACTOR * failure_free_s / period).ceil() as usize;
                let periods = 0..count.clamp(1, FAILURES_MAX);
                periods
                    .map(|index| (index as f64 + random.fraction()) * period)
                    .collect()
            }
        }
    }
}
