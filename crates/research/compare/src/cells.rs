//! Cells: the runs of each configuration, summarized. A cell's precision decides whether its
//! configuration is repeated.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::configuration::{Configuration, Faults};
use crate::journal::Outcome;
use crate::plan::Plan;
use crate::statistics::Estimate;

/// A study whose runs must last this many seconds measures overheads.
const OVERHEAD_SECONDS_MIN: f64 = 10.0;
/// Minimum number of checkpoints in a run of a study that measures overheads.
const CHECKPOINTS_MIN: f64 = 5.0;
/// A configuration is not repeated beyond this multiple of the plan's repetitions.
const REPETITIONS_FACTOR_MAX: u32 = 5;

/// Whether a cell's times can support a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The confidence interval is as narrow as the study requires.
    Conclusive,
    /// The confidence interval is too wide, or there are too few runs for one.
    Inconclusive,
    /// The runs are shorter than the study requires, or have too few checkpoints.
    TooShort,
    /// There were more stations than CPUs, so only counts are reported.
    Oversubscribed,
    /// No run has succeeded.
    Failed,
}

/// The summary of one configuration. The fields are those of [`Outcome`].
#[derive(Debug, Clone, Serialize)]
pub struct Cell {
    pub(crate) configuration: String,
    pub(crate) study: String,
    program: String,
    model: String,
    network: String,
    stations: u32,
    block_size_kib: u32,
    strategy: String,
    interval: String,
    has_failures: bool,
    /// Number of successful runs.
    pub(crate) runs: usize,
    pub(crate) verdict: Verdict,
    /// Half the width of the confidence interval that decides the verdict, relative to its median.
    error: Option<f64>,
    /// The measurements by field name, and `overhead` and `recovery_ms`.
    pub(crate) metrics: BTreeMap<&'static str, Estimate>,
}

type Measurement = (&'static str, fn(&Outcome) -> Option<f64>);

const COUNTS: [Measurement; 6] = [
    ("bytes_sent", |it| Some(it.bytes_sent? as f64)),
    ("messages", |it| Some(it.messages? as f64)),
    ("checkpoints_taken", |it| Some(it.checkpoints_taken as f64)),
    ("checkpoint_pages", |it| Some(it.checkpoint_pages as f64)),
    ("snooped_pages", |it| Some(it.snooped_pages as f64)),
    ("station_memory_bytes", |it| {
        Some(it.station_memory_bytes? as f64)
    }),
];
const TIMES: [Measurement; 8] = [
    ("work_s", |it| Some(it.work_s)),
    ("checkpoint_pause_ms", |it| it.checkpoint_pause_ms),
    ("logging_s", |it| Some(it.logging_s)),
    ("detection_ms", |it| it.detection_ms),
    ("restart_ms", |it| it.restart_ms),
    ("restore_ms", |it| it.restore_ms),
    ("recomputation_ms", |it| it.recomputation_ms),
    ("recovery_ms", Outcome::recovery_ms),
];

/// Returns the names of all metrics that a cell can have.
pub(crate) fn metric_names() -> impl Iterator<Item = &'static str> {
    let measured = TIMES.iter().chain(&COUNTS).map(|it| it.0);
    std::iter::once("overhead").chain(measured)
}

impl Cell {
    /// Summarizes the runs of `configuration`. Returns `None` if it has none.
    fn new(configuration: &Configuration, outcomes: &[Outcome]) -> Option<Self> {
        let name = configuration.name();
        let first = outcomes.iter().find(|it| it.configuration == name)?;
        let runs = successful(configuration, outcomes);
        let is_timed = !first.is_oversubscribed || configuration.shares_cpus;
        let times = TIMES.iter().filter(|_| is_timed);
        let estimate = |&(name, value): &Measurement| {
            Some((name, Estimate::of(runs.iter().filter_map(|it| value(it)))?))
        };
        let mut metrics: BTreeMap<_, _> = COUNTS.iter().chain(times).filter_map(estimate).collect();
        if configuration.checkpoints.is_some() && is_timed {
            let baselines = successful(&configuration.baseline(), outcomes);
            let ratios = runs.iter().filter_map(|run| {
                Some(run.work_s / baselines.iter().find(|it| it.round == run.round)?.work_s)
            });
            metrics.extend(Estimate::of(ratios).map(|it| ("overhead", it)));
        }
        let decisive = decisive_metric(configuration, &metrics);
        let error = decisive.map(|it| (it.high - it.low) / 2.0 / it.median);
        let has_interval = decisive.is_some_and(|it| it.confidence >= 0.95);
        let verdict = if runs.is_empty() {
            Verdict::Failed
        } else if !is_timed {
            Verdict::Oversubscribed
        } else if is_too_short(configuration, &metrics) {
            Verdict::TooShort
        } else if has_interval && error <= Some(configuration.precision) {
            Verdict::Conclusive
        } else {
            Verdict::Inconclusive
        };
        Some(Self {
            configuration: name,
            study: first.study.clone(),
            program: first.program.clone(),
            model: first.model.clone(),
            network: first.network.clone(),
            stations: first.stations,
            block_size_kib: first.block_size_kib,
            strategy: first.strategy.clone(),
            interval: first.interval.clone(),
            has_failures: first.has_failures,
            runs: runs.len(),
            verdict,
            error,
            metrics,
        })
    }
}

fn successful<'o>(configuration: &Configuration, outcomes: &'o [Outcome]) -> Vec<&'o Outcome> {
    let name = configuration.name();
    let is_own = |it: &&Outcome| it.configuration == name && it.error.is_none();
    outcomes.iter().filter(is_own).collect()
}

/// Returns the measurement for which a configuration is run.
fn decisive_metric(
    configuration: &Configuration,
    metrics: &BTreeMap<&str, Estimate>,
) -> Option<Estimate> {
    let name = match (configuration.faults, &configuration.checkpoints) {
        (Faults::Single, _) if metrics.contains_key("recovery_ms") => "recovery_ms",
        (_, Some(_)) => "overhead",
        (_, None) => "work_s",
    };
    metrics.get(name).copied()
}

fn is_too_short(configuration: &Configuration, metrics: &BTreeMap<&str, Estimate>) -> bool {
    let median = |name| metrics.get(name).map_or(0.0, |it| it.median);
    let is_overhead = configuration.min_seconds >= Some(OVERHEAD_SECONDS_MIN);
    // The checkpoints of a run with failures count only from its last restart.
    let needs_checkpoints =
        configuration.checkpoints.is_some() && configuration.faults == Faults::None;
    let checkpoints_min = if is_overhead { CHECKPOINTS_MIN } else { 1.0 };
    Some(median("work_s")) < configuration.min_seconds
        || needs_checkpoints && median("checkpoints_taken") < checkpoints_min
}

impl Plan {
    /// Summarizes each configuration that has been run.
    #[must_use]
    pub fn cells(&self, outcomes: &[Outcome]) -> Vec<Cell> {
        let cell = |configuration| Cell::new(configuration, outcomes);
        let all = self.round(0);
        let mut cells: Vec<_> = all.iter().filter_map(cell).collect();
        cells.sort_by(|a, b| (&a.study, &a.configuration).cmp(&(&b.study, &b.configuration)));
        cells
    }

    /// Returns the configurations that `round` runs, given the `outcomes` so far.
    ///
    /// After the plan's repetitions, a round has only the inconclusive configurations and the runs
    /// that they are compared with. It is empty once the earlier such rounds have used up
    /// [`extra_minutes`](Self::extra_minutes). Only earlier rounds are considered, so that a
    /// resumed comparison continues with the same runs.
    #[must_use]
    pub fn due(&self, round: u32, outcomes: &[Outcome]) -> Vec<Configuration> {
        let mut all = self.round(round);
        if round < self.repetitions {
            return all;
        }
        let earlier = outcomes.iter().filter(|it| it.round < round);
        let earlier: Vec<Outcome> = earlier.cloned().collect();
        let extra = earlier.iter().filter(|it| it.round >= self.repetitions);
        let mut left_s = 60.0 * self.extra_minutes - extra.map(|it| it.wall_s).sum::<f64>();
        if round >= self.repetitions.saturating_mul(REPETITIONS_FACTOR_MAX) {
            return Vec::new();
        }
        let if_open = |configuration| {
            let cell = Cell::new(configuration, &earlier)?;
            (cell.verdict == Verdict::Inconclusive).then_some((configuration, cell))
        };
        let mut open: Vec<_> = all.iter().filter_map(if_open).collect();
        // Begin with the cells that are closest to being conclusive.
        let distance =
            |it: &(&Configuration, Cell)| it.1.error.unwrap_or(f64::MAX) / it.0.precision;
        open.sort_by(|a, b| distance(a).total_cmp(&distance(b)));
        let mut chosen = Vec::new();
        for (configuration, _) in open {
            let mut group = vec![configuration.baseline(), configuration.without_failures()];
            group.push(configuration.clone());
            group.dedup();
            group.retain(|it| !chosen.contains(it));
            let last_wall_s = |it| successful(it, &earlier).last().map_or(0.0, |it| it.wall_s);
            let cost_s: f64 = group.iter().map(last_wall_s).sum();
            if cost_s < left_s {
                left_s -= cost_s;
                chosen.extend(group);
            }
        }
        all.retain(|it| chosen.contains(it));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Conclusive, Inconclusive, Oversubscribed, TooShort};
    use super::*;

    const PLAN: &str = r#"
        title = ""
        repetitions = 6
        extra_minutes = 1.0
        programs = [{ name = "steady" }, { name = "noisy" }]
        models = ["weak"]
        stations = [2, 4]
        checkpoints = ["blocking"]
        intervals = ["1s"]
    "#;

    /// Runs a plan on two CPUs. Checkpoints double the time of `noisy` in every `period`-th round.
    fn run(plan: &Plan, period: u32) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        for round in 0.. {
            let due = plan.due(round, &outcomes);
            if due.is_empty() {
                break;
            }
            outcomes.extend(due.iter().map(|it| {
                let is_noisy = it.program.name == "noisy" && it.checkpoints.is_some();
                let is_slow = is_noisy && round % period == 0;
                let work_s = if is_slow { 2.0 } else { 1.0 };
                Outcome {
                    work_s,
                    wall_s: work_s,
                    checkpoints_taken: 1,
                    is_oversubscribed: it.is_oversubscribed(2),
                    ..Outcome::new(round, (it, &it.program), 1.0)
                }
            }));
        }
        outcomes
    }

    fn summary(plan: &Plan, runs: &[Outcome], program: &str, stations: u32) -> (usize, Verdict) {
        let mut cells = plan.cells(runs).into_iter();
        let is_it =
            |it: &Cell| (&*it.program, it.stations, &*it.interval) == (program, stations, "1s");
        cells.find(is_it).map(|it| (it.runs, it.verdict)).unwrap()
    }

    #[test]
    fn only_inconclusive_cells_are_repeated() {
        let plan: Plan = PLAN.parse().unwrap();
        let outcomes = run(&plan, 100);
        assert_eq!(summary(&plan, &outcomes, "steady", 2), (6, Conclusive));
        // With nine runs, the confidence interval no longer includes the one outlier.
        assert_eq!(summary(&plan, &outcomes, "noisy", 2), (9, Conclusive));
        assert_eq!(summary(&plan, &outcomes, "noisy", 4), (6, Oversubscribed));
    }

    #[test]
    fn cell_stays_inconclusive_when_the_time_is_used_up() {
        let plan: Plan = PLAN.replace("1.0", "0.2").parse().unwrap();
        let outcomes = run(&plan, 2);
        assert_eq!(summary(&plan, &outcomes, "noisy", 2), (10, Inconclusive));
    }

    #[test]
    fn study_of_shared_cpus_times_oversubscribed_runs() {
        let mut plan: Plan = PLAN.parse().unwrap();
        plan.studies[0].shares_cpus = true;
        let outcomes = run(&plan, 100);
        assert_eq!(summary(&plan, &outcomes, "steady", 4), (6, Conclusive));
    }

    #[test]
    fn runs_without_a_checkpoint_support_no_claim() {
        let plan: Plan = PLAN.parse().unwrap();
        let mut outcomes = run(&plan, 100);
        outcomes.iter_mut().for_each(|it| it.checkpoints_taken = 0);
        assert_eq!(summary(&plan, &outcomes, "steady", 2), (6, TooShort));
    }

    #[test]
    fn short_runs_support_no_claim() {
        let mut plan: Plan = PLAN.parse().unwrap();
        plan.studies[0].min_seconds = Some(10.0);
        let outcomes = run(&plan, 100);
        assert_eq!(summary(&plan, &outcomes, "steady", 2), (6, TooShort));
    }
}
