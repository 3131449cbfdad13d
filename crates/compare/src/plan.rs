//! A plan: what is compared, as a file says it.

use std::str::FromStr;

use serde::Deserialize;

use crate::cell::{Cell, Checkpoints, Faults};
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
    Empty(&'static str),
    /// Deaths must have time between them.
    #[error("seconds_between_deaths is {0}; let it be from 0.01 to 86400")]
    Between(f64),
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
    pub units: Vec<u32>,
    /// How checkpoints are taken, beside none, as `--checkpoint` has it. `logging` and `snooping` are those for which nobody waits,
    /// with `--logging` and with `--snoop multicast`.
    #[serde(default)]
    pub checkpoints: Vec<String>,
    /// How often.
    #[serde(default)]
    pub every: Vec<String>,
    /// Everything is run once more, with a station killed in the middle.
    #[serde(default)]
    pub deaths: bool,
    /// Everything with checkpoints is run once more, with a station killed somewhere in each period of this length.
    pub seconds_between_deaths: Option<f64>,
    /// Each program is also recorded with so many workers, if it can be. From that it is estimated how fast it would be on as
    /// many stations, and what other ways to take checkpoints would cost there.
    #[serde(default)]
    pub estimate: Vec<u16>,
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
    pub fn round(&self, round: u32) -> Vec<Cell> {
        let mut random = Random::new(self.seed, round);
        let studies = self.studies.iter();
        let programs = studies.flat_map(|it| it.programs.iter().map(move |program| (it, program)));
        let mut all = Vec::new();
        for (study, program) in random.shuffled(programs) {
            for model in random.shuffled(&study.models) {
                let mut cells = random.shuffled(study.cells(program, model));
                // When a station dies depends on how long the same takes undisturbed.
                cells.sort_by_key(|cell| cell.faults != Faults::None);
                all.extend(cells);
            }
        }
        all
    }
}

impl Study {
    /// Everything that is run of a program on a model.
    fn cells(&self, program: &Program, model: &str) -> Vec<Cell> {
        let mut checkpoints = vec![None];
        for strategy in &self.checkpoints {
            checkpoints.extend(self.every.iter().map(|every| {
                let (strategy, every) = (strategy.clone(), every.clone());
                Some(Checkpoints { strategy, every })
            }));
        }
        let mut faults = vec![Faults::None];
        faults.extend(self.deaths.then_some(Faults::One));
        faults.extend(self.seconds_between_deaths.map(Faults::Each));
        let mut units: Vec<_> = self.units.iter().copied().map(Some).collect();
        units.extend(units.is_empty().then_some(None));
        let mut cells = Vec::new();
        for &stations in &self.stations {
            for &unit_kib in &units {
                for checkpoints in &checkpoints {
                    cells.extend(faults.iter().map(|&faults| Cell {
                        study: self.name.clone(),
                        program: program.clone(),
                        model: model.to_owned(),
                        stations,
                        unit_kib,
                        checkpoints: checkpoints.clone(),
                        faults,
                    }));
                }
            }
        }
        cells.retain(Cell::is_possible);
        cells
    }

    fn check(&self) -> Result<(), PlanError> {
        let lacks_interval = self.every.is_empty() && !self.checkpoints.is_empty();
        let lists = [
            ("program", self.programs.is_empty()),
            ("model", self.models.is_empty()),
            ("number of stations", self.stations.is_empty()),
            ("interval for its checkpoints", lacks_interval),
        ];
        if let Some((what, _)) = lists.into_iter().find(|(_, is_empty)| *is_empty) {
            return Err(PlanError::Empty(what));
        }
        match self.seconds_between_deaths {
            Some(seconds) if !(0.01..=86_400.0).contains(&seconds) => {
                Err(PlanError::Between(seconds))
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
            let is_of_plan = |(key, _): &(String, _)| ["title", "rounds", "seed"].contains(&&**key);
            let study: toml::Table;
            (top, study) = top.into_iter().partition(is_of_plan);
            top.insert("study".to_owned(), vec![study].into());
        }
        let plan: Self = top.try_into()?;
        if plan.rounds == 0 || plan.studies.is_empty() {
            let what = if plan.rounds == 0 { "round" } else { "study" };
            return Err(PlanError::Empty(what));
        }
        plan.studies.iter().try_for_each(Study::check)?;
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
    fn each_round_has_all_cells_in_an_order_of_its_own() {
        let plan: Plan = paper().parse().expect("a plan");
        let [first, second] = [0, 1].map(|round| plan.round(round));
        assert_ne!(first, second);
        assert_eq!(first, plan.round(0));
        let sorted = |cells: &[Cell]| {
            let mut names: Vec<_> = cells.iter().map(Cell::name).collect();
            names.sort();
            names.dedup();
            names
        };
        assert_eq!(sorted(&first), sorted(&second));
        assert_eq!(sorted(&first).len(), first.len(), "names tell cells apart");
        for (at, cell) in first.iter().enumerate() {
            assert!(first[..=at].contains(&cell.undisturbed()), "{cell:?}");
        }
    }

    #[test]
    fn a_plan_without_anything_to_run_is_refused() {
        let refusal = |from, to| {
            let error = paper().replace(from, to).parse::<Plan>();
            error.expect_err("it is no plan").to_string()
        };
        assert_eq!(
            refusal("rounds = ", "rounds = 0 # "),
            "the plan names no round"
        );
        assert!(refusal("deaths = 1.0", "deaths = 0.0").contains("from 0.01"));
        assert!(refusal("units = ", "unit = ").contains("unknown field `unit`"));
        assert!("title = 3".parse::<Plan>().is_err());
    }
}
