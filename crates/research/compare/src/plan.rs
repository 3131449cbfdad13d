//! Experiment plans: the TOML format, its validation, and the order of the runs.

use std::collections::BTreeMap;
use std::iter::repeat;
use std::str::FromStr;

use plurix_netns::Link;
use serde::Deserialize;

use crate::configuration::{Checkpoints, Configuration, Faults, HOSTS, LOCAL};
use crate::random::Random;

/// An invalid plan.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// The text is not valid TOML, or does not match the plan format.
    #[error("cannot parse the plan: {0}")]
    Malformed(#[from] toml::de::Error),
    /// A required list is empty, or the number of rounds is zero.
    #[error("the plan must specify at least one {0}")]
    Missing(&'static str),
    /// The period of repeated failures is out of range.
    #[error("invalid failure_period_s {0}: expected a value from 0.01 to 86400")]
    FailurePeriod(f64),
    /// A network is neither `local` nor a bandwidth.
    #[error("invalid network '{0}': expected local, or a rate such as 1gbit or 100mbit-shared")]
    Network(String),
    /// A program's `size` and the placeholder in its arguments do not match its study.
    #[error(
        "program {0}: a study with min_seconds needs a size and {SIZE} in the arguments of each program, and other studies allow neither"
    )]
    Size(String),
    /// A program's arguments have an unterminated quote.
    #[error("program {0}: the arguments have an unterminated quote")]
    Quote(String),
    /// A built-in program has a `check`.
    #[error("program {0}: a check needs a path, because built-in programs verify themselves")]
    Check(String),
    /// A study needs more real hosts than there are.
    #[error("study '{0}' needs at least {1} hosts; list more in --hosts, or change the plan")]
    TooFewHosts(String, u32),
    /// No study can run on real hosts.
    #[error(
        "--hosts has no effect, because every study has failures or snooping; omit it, or change the plan"
    )]
    HostsUnused,
    /// A study lists one program with different arguments, whose results would be mixed up.
    #[error(
        "study '{0}' has two different programs named {1}; put them into studies with different names"
    )]
    AmbiguousProgram(String, String),
    /// A program, model or checkpoint strategy is not part of any supported configuration.
    #[error(
        "study '{0}' cannot combine {1} with its other settings; remove it, or change them (only programs with a path have the models adaptive, delayed and immediate, and they have no others)"
    )]
    Unused(String, String),
    /// The named setting is negative or not a number.
    #[error("invalid {0} {1}: expected a number of at least 0")]
    Negative(&'static str, f64),
}

/// A set of studies to run. In the file, each study is a `[[study]]` table. A plan with a single
/// study may put its fields at the top level.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// Title of the report.
    pub title: String,
    /// Number of times that each configuration is run. Six are needed for a 95 % confidence
    /// interval.
    pub repetitions: u32,
    /// Time in minutes that may be spent on further repetitions of inconclusive configurations.
    #[serde(default)]
    pub extra_minutes: f64,
    /// Seed for the order of the runs and the times of failures.
    #[serde(default)]
    pub seed: u64,
    /// The studies that each round runs.
    #[serde(rename = "study")]
    pub studies: Vec<Study>,
}

/// The cross product of some programs and settings. Runs are only compared within their study.
/// Studies with the same name are merged.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Study {
    /// Name of the study in the exported data.
    #[serde(default)]
    pub name: String,
    /// The programs to run.
    pub programs: Vec<Program>,
    /// Consistency models, as for `--model`. `invalidate` is the transactional model with
    /// `--coherence invalidate`, and `invalidate-independent` adds
    /// `--station-checkpoints independent`. An executable takes `adaptive` or a value of
    /// `--invalidation`.
    pub models: Vec<String>,
    /// The team sizes to run with, in stations.
    pub stations: Vec<u32>,
    /// Whether sharing CPUs is the condition that the study examines. Its runs are then timed
    /// even if they have more stations than there are CPUs.
    #[serde(default)]
    pub shares_cpus: bool,
    /// The networks to run on: `local` (the default) for shared memory, or rates as for
    /// `--emulate-network`. See also [`Plan::use_hosts`].
    #[serde(default = "local")]
    pub networks: Vec<String>,
    /// If set, the programs' sizes are increased until a run takes at least this many seconds.
    /// From 10 seconds on, a run must also take at least five checkpoints.
    pub min_seconds: Option<f64>,
    /// A configuration is conclusive if its confidence interval extends at most this fraction of
    /// the median to either side, on average. Default: 0.05.
    #[serde(default = "default_precision")]
    pub precision: f64,
    /// Block sizes in KiB. If empty, each program uses its default.
    #[serde(default)]
    pub block_sizes: Vec<u32>,
    /// Checkpoint strategies, as for `--checkpoint`. A run without checkpoints is always included.
    /// `logging` and `snooping` are non-blocking checkpoints with `--message-logging` and
    /// `--snoop multicast`, respectively. `distributed` adds a page server on each station's host.
    #[serde(default)]
    pub checkpoints: Vec<String>,
    /// Checkpoint intervals, as for `--checkpoint-interval`.
    #[serde(default)]
    pub intervals: Vec<String>,
    /// Whether to repeat each configuration that has checkpoints with one station killed halfway
    /// through, or after half of [`min_seconds`](Self::min_seconds) if that is set.
    #[serde(default)]
    pub single_failure: bool,
    /// If set, each configuration with checkpoints is repeated with one station killed at a random
    /// time in each period of this length, in seconds.
    pub failure_period_s: Option<f64>,
    /// Team sizes to simulate. Each program that supports tracing is recorded with this many
    /// workers, and the trace is used to estimate its speed and checkpoint costs on that many
    /// stations.
    #[serde(default)]
    pub simulated_stations: Vec<u16>,
}

fn local() -> Vec<String> {
    vec![LOCAL.to_owned()]
}

fn default_precision() -> f64 {
    0.05
}

/// The placeholder for a program's size in its arguments.
pub(crate) const SIZE: &str = "{n}";

/// A program and its arguments for `plurix demo`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Program {
    /// Name of a built-in app, or the label of an executable.
    pub name: String,
    /// Path of an unmodified executable, a script or a C file that is compiled with OpenMP, or the
    /// name of a command in `PATH`. It runs with one thread per station.
    pub path: Option<String>,
    /// A shell command that gets the program's standard output as its input, and succeeds if the
    /// result is correct. By default, the output must be the same as without Plurix.
    pub check: Option<String>,
    /// The initial value of `{n}` in the arguments. See [`Study::min_seconds`].
    pub size: Option<u64>,
    /// The program's arguments, which are split and unquoted as by a shell.
    #[serde(default)]
    pub arguments: String,
}

impl Program {
    /// Returns the separate [`arguments`](Self::arguments).
    #[must_use]
    pub fn words(&self) -> Vec<String> {
        // The plan's validation has rejected unbalanced quotes.
        shlex::split(&self.arguments).unwrap_or_default()
    }
}

/// A plan that takes about two minutes on two cores.
const QUICK: &str = include_str!("../plans/quick.toml");
/// A plan that takes about 70 minutes.
const PAPER: &str = include_str!("../plans/paper.toml");

impl Plan {
    /// Returns the TOML text of the built-in plan `name`.
    #[must_use]
    pub fn built_in(name: &str) -> Option<&'static str> {
        match name {
            "quick" => Some(QUICK),
            "paper" => Some(PAPER),
            _ => None,
        }
    }

    /// Replaces the studies' networks by `count` real hosts, and drops the larger teams. Studies
    /// with failures or snooping stay emulated, because `plurix demo --hosts` supports neither.
    ///
    /// # Errors
    /// [`PlanError::TooFewHosts`] if a study would have no team left, and
    /// [`PlanError::HostsUnused`] if no study can use the hosts.
    pub fn use_hosts(&mut self, count: usize) -> Result<(), PlanError> {
        let needs_emulation =
            |it: &&Study| it.has_failures() || it.checkpoints.iter().any(|it| it == "snooping");
        // Studies with the same name are compared with each other, so they must move together.
        let emulated = self.studies.iter().filter(needs_emulation);
        let emulated: Vec<String> = emulated.map(|it| it.name.clone()).collect();
        for study in &mut self.studies {
            if emulated.contains(&study.name) {
                continue;
            }
            let smallest = study.stations.iter().copied().min().unwrap_or(0);
            study.networks = vec![HOSTS.to_owned()];
            study.stations.retain(|it| *it as usize <= count);
            if study.stations.is_empty() {
                return Err(PlanError::TooFewHosts(study.name.clone(), smallest));
            }
        }
        let is_used = self.studies.iter().any(|it| it.networks == [HOSTS]);
        is_used.then_some(()).ok_or(PlanError::HostsUnused)
    }

    /// Returns the configurations of one round, in execution order.
    ///
    /// The order differs in each round, so that drift in the machine's performance affects all
    /// configurations equally. Configurations that are compared stay close together: the programs
    /// are shuffled, then each program's models, then each model's configurations (a split-plot
    /// design in randomized blocks; Yates, "Complex experiments", 1935).
    #[must_use]
    pub fn round(&self, round: u32) -> Vec<Configuration> {
        let mut random = Random::new(self.seed, round);
        let studies = self.studies.iter();
        let programs = studies.flat_map(|it| it.programs.iter().map(move |program| (it, program)));
        let mut all = Vec::new();
        for (study, program) in random.shuffled(programs) {
            for model in random.shuffled(&study.models) {
                let mut configurations = random.shuffled(study.configurations(program, model));
                // Failure times depend on the failure-free running time, so measure that first.
                configurations.sort_by_key(|configuration| configuration.faults != Faults::None);
                // Studies with the same name may overlap.
                configurations.retain(|it| !all.contains(it));
                all.extend(configurations);
            }
        }
        all
    }
}

impl Study {
    fn has_failures(&self) -> bool {
        self.single_failure || self.failure_period_s.is_some()
    }

    /// Returns all supported configurations of `program` under `model`.
    fn configurations(&self, program: &Program, model: &str) -> Vec<Configuration> {
        let mut checkpoints = vec![None];
        for strategy in &self.checkpoints {
            checkpoints.extend(self.intervals.iter().map(|interval| {
                let (strategy, interval) = (strategy.clone(), interval.clone());
                Some(Checkpoints { strategy, interval })
            }));
        }
        let mut faults = vec![Faults::None];
        faults.extend(self.single_failure.then_some(Faults::Single));
        faults.extend(self.failure_period_s.map(Faults::Periodic));
        let mut block_sizes: Vec<_> = self.block_sizes.iter().copied().map(Some).collect();
        block_sizes.extend(block_sizes.is_empty().then_some(None));
        let mut configurations = Vec::new();
        let networks = self.networks.iter();
        for (network, &stations) in networks.flat_map(|it| repeat(it).zip(&self.stations)) {
            for &block_size_kib in &block_sizes {
                for checkpoints in &checkpoints {
                    configurations.extend(faults.iter().map(|&faults| Configuration {
                        study: self.name.clone(),
                        program: program.clone(),
                        model: model.to_owned(),
                        network: network.clone(),
                        stations,
                        shares_cpus: self.shares_cpus,
                        min_seconds: self.min_seconds,
                        precision: self.precision,
                        block_size_kib,
                        checkpoints: checkpoints.clone(),
                        faults,
                    }));
                }
            }
        }
        configurations.retain(Configuration::is_supported);
        configurations
    }

    /// Returns a program, model or checkpoint strategy that no configuration uses.
    fn unused_setting(&self) -> Option<&String> {
        let mut all = Vec::new();
        for program in &self.programs {
            for model in &self.models {
                all.extend(self.configurations(program, model));
            }
        }
        let is_used = |name: &str| {
            all.iter().any(|it| {
                it.program.name == name || it.model == name || it.strategy() == Some(name)
            })
        };
        let programs = self.programs.iter().map(|it| &it.name);
        let mut names = self.models.iter().chain(programs).chain(&self.checkpoints);
        names.find(|name| !is_used(name))
    }

    fn validate(&self) -> Result<(), PlanError> {
        require(!self.programs.is_empty(), "program")?;
        require(!self.models.is_empty(), "model")?;
        require(!self.stations.is_empty(), "number of stations")?;
        let has_interval = self.checkpoints.is_empty() || !self.intervals.is_empty();
        require(has_interval, "checkpoint interval")?;
        let can_recover = !self.has_failures() || !self.checkpoints.is_empty();
        require(can_recover, "checkpoint strategy for a study with failures")?;
        require(!self.networks.is_empty(), "network")?;
        let is_invalid = |it: &&String| *it != LOCAL && it.parse::<Link>().is_err();
        if let Some(network) = self.networks.iter().find(is_invalid) {
            return Err(PlanError::Network(network.clone()));
        }
        for program in &self.programs {
            let is_sized = [program.size > Some(0), program.arguments.contains(SIZE)];
            if is_sized != [self.min_seconds.is_some(); 2] {
                return Err(PlanError::Size(program.name.clone()));
            }
            if shlex::split(&program.arguments).is_none() {
                return Err(PlanError::Quote(program.name.clone()));
            }
            if program.check.is_some() && program.path.is_none() {
                return Err(PlanError::Check(program.name.clone()));
            }
        }
        require_non_negative("precision", self.precision)?;
        if let Some(unused) = self.unused_setting() {
            return Err(PlanError::Unused(self.name.clone(), unused.clone()));
        }
        match self.failure_period_s {
            Some(seconds) if !(0.01..=86_400.0).contains(&seconds) => {
                Err(PlanError::FailurePeriod(seconds))
            }
            _ => Ok(()),
        }
    }
}

/// Fails with [`PlanError::Missing`] unless `what` is present.
fn require(is_present: bool, what: &'static str) -> Result<(), PlanError> {
    is_present.then_some(()).ok_or(PlanError::Missing(what))
}

fn require_non_negative(name: &'static str, value: f64) -> Result<(), PlanError> {
    (value >= 0.0)
        .then_some(())
        .ok_or(PlanError::Negative(name, value))
}

impl FromStr for Plan {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let mut top: toml::Table = text.parse()?;
        if !top.contains_key("study") {
            let keys = ["title", "repetitions", "extra_minutes", "seed"];
            let is_plan_key = |(key, _): &(String, _)| keys.contains(&&**key);
            let study: toml::Table;
            (top, study) = top.into_iter().partition(is_plan_key);
            top.insert("study".to_owned(), vec![study].into());
        }
        let plan: Self = top.try_into()?;
        require(plan.repetitions > 0, "repetition")?;
        require(!plan.studies.is_empty(), "study")?;
        plan.studies.iter().try_for_each(Study::validate)?;
        require_non_negative("extra_minutes", plan.extra_minutes)?;
        // The report identifies a program by its name and that of its study.
        let mut seen = BTreeMap::new();
        for study in &plan.studies {
            for program in &study.programs {
                if *seen.entry((&study.name, &program.name)).or_insert(program) != program {
                    let study = study.name.clone();
                    let program = program.name.clone();
                    return Err(PlanError::AmbiguousProgram(study, program));
                }
            }
        }
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paper() -> &'static str {
        Plan::built_in("paper").expect("the plan is built in")
    }

    #[test]
    fn each_round_runs_all_configurations_in_a_different_order() {
        let plan: Plan = paper().parse().expect("the plan is valid");
        let [first, second] = [0, 1].map(|round| plan.round(round));
        assert_ne!(first, second);
        assert_eq!(first, plan.round(0));
        let sorted = |configurations: &[Configuration]| {
            let mut names: Vec<_> = configurations.iter().map(Configuration::name).collect();
            names.sort();
            names.dedup();
            names
        };
        assert_eq!(sorted(&first), sorted(&second));
        assert_eq!(sorted(&first).len(), first.len(), "names must be unique");
        for (index, configuration) in first.iter().enumerate() {
            let reference = configuration.without_failures();
            assert!(first[..=index].contains(&reference), "{configuration:?}");
        }
    }

    #[test]
    fn real_hosts_replace_the_networks_that_they_can() {
        let mut plan: Plan = paper().parse().expect("the plan is valid");
        assert!(plan.clone().use_hosts(1).is_err());
        plan.use_hosts(8).unwrap();
        let all = plan.round(0).into_iter();
        let (real, other): (Vec<_>, _) = all.partition(|it| it.network == HOSTS);
        assert!(real.iter().all(|it| it.stations <= 8));
        assert!(real.iter().all(|it| it.faults == Faults::None));
        assert!(real.iter().any(|it| it.stations == 8));
        assert!(other.iter().any(|it| it.study == "snooping"));
    }

    #[test]
    fn invalid_plans_are_rejected() {
        let error_after_replacing = |from, to| {
            let error = paper().replace(from, to).parse::<Plan>();
            error.expect_err("the plan is invalid").to_string()
        };
        assert_eq!(
            error_after_replacing("repetitions = ", "repetitions = 0 # "),
            "the plan must specify at least one repetition"
        );
        let never = error_after_replacing("single_failure = true", "failure_period_s = 0.0");
        assert!(never.contains("from 0.01"));
        assert!(error_after_replacing("precision = ", "unit = ").contains("unknown field `unit`"));
        assert!(error_after_replacing("\"1gbit\"", "\"fast\"").contains("network 'fast'"));
        assert!(error_after_replacing("{n}", "9").contains("needs a size"));
        assert!(error_after_replacing("name = \"lu\"", "name = \"fft\"").contains("named fft"));
        let unsupported = error_after_replacing("\"sequential\"", "\"adaptive\"");
        assert!(unsupported.contains("cannot combine adaptive"));
        assert!(error_after_replacing("precision = ", "precision = -").contains("at least 0"));
        assert!("title = 3".parse::<Plan>().is_err());
    }
}
