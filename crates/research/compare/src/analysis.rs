//! Queries over the outcomes of one study. Each result is a median with a confidence interval. Runs
//! are paired within a round, because the machine's background load varies between rounds.

use std::collections::BTreeMap;

use crate::cells::{Cell, Verdict};
use crate::journal::{NO_CHECKPOINTS, Outcome};
use crate::statistics::{Estimate, geometric_mean};

/// Extracts one measurement from a run.
pub(crate) type Metric = fn(&Outcome) -> f64;

/// Extracts a measurement that not all runs have.
pub(crate) type PartialMetric = fn(&Outcome) -> Option<f64>;

/// The running time, in seconds.
pub(crate) const TIME: Metric = |it| it.work_s;

/// The successful runs of one study on one network.
pub(crate) struct Study<'o> {
    pub(crate) name: &'o str,
    pub(crate) network: &'o str,
    /// The runs whose times are analyzed.
    all: Vec<&'o Outcome>,
    oversubscribed: Vec<&'o Outcome>,
    cells: &'o [Cell],
}

/// A selection of a study's runs.
#[derive(Clone)]
pub(crate) struct Runs<'s, 'o> {
    study: &'s Study<'o>,
    selected: Vec<&'o Outcome>,
}

/// Runs, each paired with the reference run that it is compared to.
pub(crate) struct Pairs<'o>(Vec<[&'o Outcome; 2]>);

impl<'o> Study<'o> {
    /// Collects the successful runs of the study `name` on `network`.
    pub(crate) fn new(
        (name, network): (&'o str, &'o str),
        outcomes: &'o [Outcome],
        cells: &'o [Cell],
    ) -> Self {
        let is_valid =
            |it: &&Outcome| it.study == name && it.network == network && it.error.is_none();
        let is_timed = |run: &&Outcome| {
            let is_own = |cell: &&Cell| cell.configuration == run.configuration;
            let mut own = cells.iter().filter(is_own);
            !run.is_oversubscribed || own.any(|it| it.verdict != Verdict::Oversubscribed)
        };
        let (all, oversubscribed) = outcomes.iter().filter(is_valid).partition(is_timed);
        Self {
            name,
            network,
            all,
            oversubscribed,
            cells,
        }
    }

    /// Like [`baseline`](Self::baseline), but includes oversubscribed runs, whose counts are valid.
    pub(crate) fn counted(&self) -> Runs<'_, 'o> {
        let (study, selected) = (self, [&self.all[..], &self.oversubscribed].concat());
        let runs = Runs { study, selected }.filter(|it| !it.has_failures);
        runs.strategy(NO_CHECKPOINTS).block_size(0)
    }

    /// Selects the runs without injected failures.
    pub(crate) fn failure_free(&self) -> Runs<'_, 'o> {
        self.runs(|it| !it.has_failures)
    }

    /// Selects the runs without failures or checkpoints that use the default block size.
    pub(crate) fn baseline(&self) -> Runs<'_, 'o> {
        self.failure_free().strategy(NO_CHECKPOINTS).block_size(0)
    }

    /// Selects the failure-free runs that have taken a checkpoint.
    pub(crate) fn checkpointed(&self) -> Runs<'_, 'o> {
        self.failure_free()
            .filter(|it| it.strategy != NO_CHECKPOINTS && it.checkpoints_taken > 0)
    }

    /// Selects the runs in which one station was killed.
    pub(crate) fn with_single_failure(&self) -> Runs<'_, 'o> {
        self.runs(|it| it.has_failures && it.failure_period_s == 0.0)
    }

    /// Selects the runs in which stations were killed periodically.
    pub(crate) fn with_periodic_failures(&self) -> Runs<'_, 'o> {
        self.runs(|it| it.failure_period_s > 0.0)
    }

    fn runs(&self, predicate: impl Fn(&Outcome) -> bool) -> Runs<'_, 'o> {
        let (study, selected) = (self, self.all.clone());
        Runs { study, selected }.filter(predicate)
    }
}

impl<'o> Runs<'_, 'o> {
    pub(crate) fn is_empty(&self) -> bool {
        self.selected.is_empty()
    }

    /// Returns whether the cells of all selected runs are conclusive.
    pub(crate) fn is_conclusive(&self) -> bool {
        let names = self.values(|it| &it.configuration);
        let is_selected = |cell: &&Cell| names.contains(&&cell.configuration);
        let mut cells = self.study.cells.iter().filter(is_selected);
        cells.all(|cell| cell.verdict == Verdict::Conclusive)
    }

    pub(crate) fn filter(&self, predicate: impl Fn(&Outcome) -> bool) -> Self {
        let selected = self.selected.iter().copied().filter(|it| predicate(it));
        Self {
            study: self.study,
            selected: selected.collect(),
        }
    }

    pub(crate) fn program(&self, program: &str) -> Self {
        self.filter(|it| it.program == program)
    }

    pub(crate) fn stations(&self, stations: u32) -> Self {
        self.filter(|it| it.stations == stations)
    }

    pub(crate) fn model(&self, model: &str) -> Self {
        self.filter(|it| it.model == model)
    }

    pub(crate) fn strategy(&self, strategy: &str) -> Self {
        self.filter(|it| it.strategy == strategy)
    }

    pub(crate) fn interval(&self, interval: &str) -> Self {
        self.filter(|it| it.interval == interval)
    }

    pub(crate) fn block_size(&self, kib: u32) -> Self {
        self.filter(|it| it.block_size_kib == kib)
    }

    /// Selects the runs with the most stations, and also returns that number.
    pub(crate) fn largest(&self) -> (Self, u32) {
        let max = self.values(|it| it.stations).pop().unwrap_or(0);
        (self.filter(|it| it.stations == max), max)
    }

    /// Selects the runs with the shortest checkpoint interval, where the overhead is highest, and
    /// also returns that interval.
    pub(crate) fn most_frequent(&self) -> (Self, &'o str) {
        let interval = self.intervals().first().map_or("", |it| it.0);
        (self.interval(interval), interval)
    }

    /// Returns the distinct values of an attribute, in ascending order.
    pub(crate) fn values<T: Ord>(&self, value: impl Fn(&'o Outcome) -> T) -> Vec<T> {
        let mut values: Vec<T> = self.selected.iter().map(|it| value(it)).collect();
        values.sort_unstable();
        values.dedup();
        values
    }

    pub(crate) fn programs(&self) -> Vec<&'o str> {
        self.values(|it| it.program.as_str())
    }

    /// Returns the models, ordered from weak to transactional, followed by the transactional
    /// variants.
    pub(crate) fn models(&self) -> Vec<&'o str> {
        const ORDER: [&str; 3] = ["weak", "sequential", "transactional"];
        let position = |model| ORDER.iter().take_while(|it| **it != model).count();
        let models = self.values(|it| (position(it.model.as_str()), it.model.as_str()));
        models.into_iter().map(|(_, model)| model).collect()
    }

    /// Returns the checkpoint strategies, with `none` first.
    pub(crate) fn strategies(&self) -> Vec<&'o str> {
        let strategies = self.values(|it| (it.strategy != NO_CHECKPOINTS, it.strategy.as_str()));
        strategies.into_iter().map(|(_, name)| name).collect()
    }

    /// Returns the checkpoint intervals in ascending order, each with its length in seconds. The
    /// length is zero for intervals that are given as sizes.
    pub(crate) fn intervals(&self) -> Vec<(&'o str, f64)> {
        // Non-negative floats sort in the same order as their bit patterns.
        let intervals = self.values(|it| (it.interval_s.to_bits(), it.interval.as_str()));
        let decode = |(bits, interval)| (interval, f64::from_bits(bits));
        let intervals = intervals.into_iter().map(decode);
        intervals.filter(|it| !it.0.is_empty()).collect()
    }

    /// Estimates the median of `metric`. Several runs in one round are averaged first.
    pub(crate) fn metric(&self, metric: Metric) -> Option<Estimate> {
        by_round(self.selected.iter().map(|it| (it.round, metric(it))), mean)
    }

    /// Like [`metric`](Self::metric), for a value that not all runs have.
    pub(crate) fn measured(&self, value: PartialMetric) -> Option<Estimate> {
        let values = self.selected.iter();
        by_round(values.filter_map(|it| Some((it.round, value(it)?))), mean)
    }

    /// Pairs each run with the run of the same round that differs only in the settings that
    /// `change` modifies.
    pub(crate) fn paired_with(&self, change: impl Fn(&mut RunKey<'o>)) -> Pairs<'o> {
        let pair = |it: &&'o Outcome| {
            let mut wanted = RunKey::of(it);
            change(&mut wanted);
            let mut all = self.study.all.iter();
            Some([*it, *all.find(|other| RunKey::of(other) == wanted)?])
        };
        Pairs(self.selected.iter().filter_map(pair).collect())
    }

    /// Selects the failure-free counterparts of the runs.
    pub(crate) fn without_failures(&self) -> Self {
        let pairs = self.paired_with(|it| it.failure_period_s = None).0;
        Self {
            study: self.study,
            selected: pairs.into_iter().map(|[_, reference]| reference).collect(),
        }
    }

    /// Pairs each run with its counterpart without checkpoints or failures.
    pub(crate) fn paired_with_baseline(&self) -> Pairs<'o> {
        self.paired_with(|it| {
            (it.strategy, it.interval, it.failure_period_s) = (NO_CHECKPOINTS, "", None)
        })
    }

    /// Estimates the running time relative to the runs that differ only in the settings that
    /// `change` modifies.
    pub(crate) fn time_relative_to(&self, change: impl Fn(&mut RunKey<'o>)) -> Option<Estimate> {
        self.paired_with(change).ratio(TIME)
    }

    /// Ranks the checkpoint strategies by ascending overhead.
    pub(crate) fn ranked_strategies(&self) -> Vec<(&'o str, Estimate)> {
        let overhead = |strategy| (strategy, self.strategy(strategy).overhead());
        ranked(self.strategies().into_iter().map(overhead))
    }

    /// Estimates the running time relative to the runs without checkpoints or failures.
    pub(crate) fn overhead(&self) -> Option<Estimate> {
        self.paired_with_baseline().ratio(TIME)
    }

    /// Estimates the time that one checkpoint takes from the workers, in seconds.
    pub(crate) fn checkpoint_cost(&self) -> Option<Estimate> {
        self.measured(|it| Some(it.checkpoint_pause_ms? / 1e3))
    }

    /// Estimates the time from a failure until the team makes new progress, in seconds.
    pub(crate) fn recovery_time(&self) -> Option<Estimate> {
        self.measured(|it| Some(it.recovery_ms()? / 1e3))
    }
}

/// The settings that identify a run within its study.
#[derive(PartialEq)]
pub(crate) struct RunKey<'o> {
    round: u32,
    program: &'o str,
    pub(crate) model: &'o str,
    pub(crate) stations: u32,
    pub(crate) block_size_kib: u32,
    pub(crate) strategy: &'o str,
    interval: &'o str,
    /// Seconds between failures, zero for a single failure, or `None` without failures.
    failure_period_s: Option<f64>,
}

impl<'o> RunKey<'o> {
    fn of(outcome: &'o Outcome) -> Self {
        Self {
            round: outcome.round,
            program: &outcome.program,
            model: &outcome.model,
            stations: outcome.stations,
            block_size_kib: outcome.block_size_kib,
            strategy: &outcome.strategy,
            interval: &outcome.interval,
            failure_period_s: outcome.has_failures.then_some(outcome.failure_period_s),
        }
    }
}

impl Pairs<'_> {
    /// Estimates the ratio of `metric` between the runs and their references. Several pairs in one
    /// round are combined by their geometric mean.
    pub(crate) fn ratio(&self, metric: Metric) -> Option<Estimate> {
        let is_positive = |pair: &&[&Outcome; 2]| pair.iter().all(|it| metric(it) > 0.0);
        let pairs = self.0.iter().filter(is_positive);
        let ratios = pairs.map(|[one, other]| (one.round, metric(one) / metric(other)));
        by_round(ratios, geometric_mean)
    }

    /// Estimates the difference in `value` between the runs and their references. Several pairs in
    /// one round are averaged, and pairs without the value are skipped.
    pub(crate) fn difference(&self, value: PartialMetric) -> Option<Estimate> {
        let difference =
            |[one, other]: &[&Outcome; 2]| Some((one.round, value(one)? - value(other)?));
        by_round(self.0.iter().filter_map(difference), mean)
    }
}

/// Combines the values of each round into one sample, because only rounds are independent, and
/// estimates the median.
fn by_round(
    values: impl Iterator<Item = (u32, f64)>,
    combine: fn(Vec<f64>) -> f64,
) -> Option<Estimate> {
    let mut rounds = BTreeMap::<u32, Vec<f64>>::new();
    for (round, value) in values {
        rounds.entry(round).or_default().push(value);
    }
    Estimate::of(rounds.into_values().map(combine))
}

fn mean(values: Vec<f64>) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

/// Sorts the items by ascending median, and drops those without an estimate.
pub(crate) fn ranked<T>(
    all: impl IntoIterator<Item = (T, Option<Estimate>)>,
) -> Vec<(T, Estimate)> {
    let known = all.into_iter().filter_map(|(name, it)| Some((name, it?)));
    let mut known: Vec<_> = known.collect();
    known.sort_by(|a, b| a.1.median.total_cmp(&b.1.median));
    known
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(round: u32, program: &str, strategy: &str, work_s: f64) -> Outcome {
        Outcome {
            round,
            program: program.to_owned(),
            model: "weak".to_owned(),
            strategy: strategy.to_owned(),
            work_s,
            checkpoints_taken: 1,
            ..Outcome::default()
        }
    }

    #[test]
    fn runs_are_paired_within_their_round() {
        let mut outcomes = Vec::new();
        for round in 0..7 {
            // The machine slows down from round to round.
            let slowdown = f64::from(1 << round);
            outcomes.push(outcome(round, "one", NO_CHECKPOINTS, slowdown));
            outcomes.push(outcome(round, "one", "log", 1.1 * slowdown));
            outcomes.push(outcome(round, "two", NO_CHECKPOINTS, 5.0 * slowdown));
            outcomes.push(outcome(round, "two", "log", 5.5 * slowdown));
        }
        // Failed runs, oversubscribed runs and runs of other studies are ignored.
        let mut ignored = vec![outcome(3, "one", "log", 0.1); 3];
        ignored[0].error = Some("killed".to_owned());
        ignored[1].is_oversubscribed = true;
        ignored[2].study = "other".to_owned();
        outcomes.extend(ignored);
        let study = Study::new(("", ""), &outcomes, &[]);
        let logs = study.checkpointed().strategy("log");
        let is_exactly = |it: Option<Estimate>, value: f64| {
            it.is_some_and(|it| (it.low - value).abs() < 1e-9 && (it.high - value).abs() < 1e-9)
        };
        assert!(is_exactly(logs.overhead(), 1.1));
        assert!(logs.strategy("blocking").overhead().is_none());
    }
}
