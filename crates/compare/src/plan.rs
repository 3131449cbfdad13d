//! A plan: what is compared, as a file says it.

use std::str::FromStr;

use serde::Deserialize;

use crate::configuration::{Checkpoints, Configuration, Faults};
use crate::random::Random;

/// Why a plan cannot be carried out.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// It is no plan.
    #[error("the plan cannot be read: {0}")]
    Malformed(#[from] toml::de::Error),
    /// Something must be there.
    #[error("the plan names no {0}")]
    Missing(&'static str),
    /// Deaths must have time between them.
    #[error("seconds_between_deaths is {0}; let it be from 0.01 to 86400")]
    FailurePeriod(f64),
}

/// See the module's text. In the file each study is a table `[[study]]`; the fields of a single one may stand at the top.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// What the report is called.
    pub title: String,
    /// How often everything is run.
    pub rounds: u32,
    /// Decides the order of the runs, and when stations die.
    #[serde(default)]
    pub seed: u64,
    /// What is run in each round.
    #[serde(rename = "study")]
    pub studies: Vec<Study>,
}

/// All combinations of some programs and settings. Runs are compared within their study; several of one name are one.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Study {
    /// What the data call it.
    #[serde(default)]
    pub name: String,
    /// The programs.
    pub programs: Vec<Program>,
    /// What stations see of each other's stores, as `--model` has it. `invalidate` is the transactional model with `--coherence
    /// invalidate`, and `invalidate-independent` the same with `--station-checkpoints independent`.
    pub models: Vec<String>,
    /// How many stations there are.
    pub stations: Vec<u32>,
    /// What one page fault fetches, in KiB; without any, what each program has chosen.
    #[serde(default)]
    pub block_sizes: Vec<u32>,
    /// How checkpoints are taken, beside none, as `--checkpoint` has it. `logging` and `snooping` are those for which nobody waits,
    /// with `--logging` and with `--snoop multicast`.
    #[serde(default)]
    pub checkpoints: Vec<String>,
    /// How often.
    #[serde(default)]
    pub intervals: Vec<String>,
    /// Everything is run once more, with a station killed in the middle.
    #[serde(default)]
    pub single_failure: bool,
    /// Everything with checkpoints is run once more, with a station killed somewhere in each period of this length.
    pub failure_period_s: Option<f64>,
    /// Each program is also recorded with so many workers, if it can be. From that it is estimated how fast it would be on as
    /// many stations, and what other ways to take checkpoints would cost there.
    #[serde(default)]
    pub simulated_stations: Vec<u16>,
}

/// A program, and its arguments for `plurix run`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Program {
    /// Its name there.
    pub name: String,
    /// Separated by spaces.
    #[serde(default)]
    pub arguments: String,
}

/// A few minutes on two cores.
const QUICK: &str = include_str!("../plans/quick.toml");
/// Some 40 minutes.
const PAPER: &str = include_str!("../plans/paper.toml");

impl Plan {
    /// The text of a plan that needs no file.
    #[must_use]
    pub fn built_in(name: &str) -> Option<&'static str> {
        match name {
            "quick" => Some(QUICK),
            "paper" => Some(PAPER),
            _ => None,
        }
    }

    /// The cells of one round in the order in which they are run: another one in each, so that what changes on the machine
    /// meanwhile hurts all alike. Those that are compared stay near each other: programs are shuffled, the models of each
    /// program, and the cells of each model (split plots in randomised blocks: Yates, "Complex experiments", 1935).
    #[must_use]
    pub fn round(&self, round: u32) -> Vec<Configuration> {
        let mut random = Random::new(self.seed, round);
        let studies = self.studies.iter();
        let programs = studies.flat_map(|it| it.programs.iter().map(move |program| (it, program)));
        let mut all = Vec::new();
        for (study, program) in random.shuffled(programs) {
            for model in random.shuffled(&study.models) {
                let mut configurations = random.shuffled(study.configurations(program, model));
                // When a station dies depends on how long the same takes undisturbed.
                configurations.sort_by_key(|configuration| configuration.faults != Faults::None);
                all.extend(configurations);
            }
        }
        all
    }
}

impl Study {
    /// Everything that is run of a program on a model.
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
        for &stations in &self.stations {
            for &block_size_kib in &block_sizes {
                for checkpoints in &checkpoints {
                    configurations.extend(faults.iter().map(|&faults| Configuration {
                        study: self.name.clone(),
                        program: program.clone(),
                        model: model.to_owned(),
                        stations,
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

    fn validate(&self) -> Result<(), PlanError> {
        let lacks_interval = self.intervals.is_empty() && !self.checkpoints.is_empty();
        let lists = [
            ("program", self.programs.is_empty()),
            ("model", self.models.is_empty()),
            ("number of stations", self.stations.is_empty()),
            ("interval for its checkpoints", lacks_interval),
        ];
        if let Some((what, _)) = lists.into_iter().find(|(_, is_empty)| *is_empty) {
            return Err(PlanError::Missing(what));
        }
        match self.failure_period_s {
            Some(seconds) if !(0.01..=86_400.0).contains(&seconds) => {
                Err(PlanError::FailurePeriod(seconds))
            }
            _ => Ok(()),
        }
    }
}

impl FromStr for Plan {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let mut top: toml::Table = text.parse()?;
        if !top.contains_key("study") {
            let is_plan_key =
                |(key, _): &(String, _)| ["title", "rounds", "seed"].contains(&&**key);
            let study: toml::Table;
            (top, study) = top.into_iter().partition(is_plan_key);
            top.insert("study".to_owned(), vec![study].into());
        }
        let plan: Self = top.try_into()?;
        if plan.rounds == 0 || plan.studies.is_empty() {
            let what = if plan.rounds == 0 { "round" } else { "study" };
            return Err(PlanError::Missing(what));
        }
        plan.studies.iter().try_for_each(Study::validate)?;
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paper() -> &'static str {
        Plan::built_in("paper").expect("it is")
    }

    #[test]
    fn each_round_runs_all_configurations_in_a_different_order() {
        let plan: Plan = paper().parse().expect("a plan");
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
        assert_eq!(sorted(&first).len(), first.len(), "names tell cells apart");
        for (index, configuration) in first.iter().enumerate() {
            assert!(
                first[..=index].contains(&configuration.without_failures()),
                "{configuration:?}"
            );
        }
    }

    #[test]
    fn invalid_plans_are_rejected() {
        let error_after_replacing = |from, to| {
            let error = paper().replace(from, to).parse::<Plan>();
            error.expect_err("it is no plan").to_string()
        };
        assert_eq!(
            error_after_replacing("rounds = ", "rounds = 0 # "),
            "the plan names no round"
        );
        assert!(error_after_replacing("deaths = 1.0", "deaths = 0.0").contains("from 0.01"));
        assert!(error_after_replacing("units = ", "unit = ").contains("unknown field `unit`"));
        assert!("title = 3".parse::<Plan>().is_err());
    }
}
