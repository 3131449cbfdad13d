//! What is asked of the outcomes of one study. Each answer is an estimate, with the runs compared round by round, since what a
//! machine does beside changes from one to the next.

use std::collections::BTreeMap;

use crate::journal::{NONE, Outcome};
use crate::statistics::{Estimate, geometric_mean};

/// Something that was measured of a run.
pub(crate) type Figure = fn(&Outcome) -> f64;

/// Its running time.
pub(crate) const TIME: Figure = |it| it.work_s;

/// The runs of a study that count.
pub(crate) struct Study<'o> {
    pub(crate) name: &'o str,
    all: Vec<&'o Outcome>,
}

/// Some of them.
#[derive(Clone)]
pub(crate) struct Runs<'s, 'o> {
    study: &'s Study<'o>,
    chosen: Vec<&'o Outcome>,
}

/// Some of them, each with the one that it is held against.
pub(crate) struct Pairs<'o>(Vec<[&'o Outcome; 2]>);

impl<'o> Study<'o> {
    /// That of this name.
    pub(crate) fn of(name: &'o str, outcomes: &'o [Outcome]) -> Self {
        let counts = |it: &&Outcome| it.study == name && it.failure.is_none();
        let all = outcomes.iter().filter(counts).collect();
        Self { name, all }
    }

    /// Those without deaths.
    pub(crate) fn undisturbed(&self) -> Runs<'_, 'o> {
        self.runs(|it| !it.is_disturbed)
    }

    /// Those without deaths and checkpoints, with the units that the programs have chosen.
    pub(crate) fn plain(&self) -> Runs<'_, 'o> {
        self.undisturbed().strategy(NONE).unit(0)
    }

    /// Those without deaths, and with checkpoints.
    pub(crate) fn checkpointed(&self) -> Runs<'_, 'o> {
        self.undisturbed().such(|it| it.strategy != NONE)
    }

    /// Those in which one station died.
    pub(crate) fn with_a_death(&self) -> Runs<'_, 'o> {
        self.runs(|it| it.is_disturbed && it.between_deaths_s == 0.0)
    }

    /// Those in which stations died again and again.
    pub(crate) fn with_deaths(&self) -> Runs<'_, 'o> {
        self.runs(|it| it.between_deaths_s > 0.0)
    }

    fn runs(&self, is_wanted: impl Fn(&Outcome) -> bool) -> Runs<'_, 'o> {
        let (study, chosen) = (self, self.all.clone());
        Runs { study, chosen }.such(is_wanted)
    }
}

impl<'o> Runs<'_, 'o> {
    pub(crate) fn is_empty(&self) -> bool {
        self.chosen.is_empty()
    }

    pub(crate) fn such(&self, is_wanted: impl Fn(&Outcome) -> bool) -> Self {
        let chosen = self.chosen.iter().copied().filter(|it| is_wanted(it));
        Self {
            study: self.study,
            chosen: chosen.collect(),
        }
    }

    pub(crate) fn program(&self, program: &str) -> Self {
        self.such(|it| it.program == program)
    }

    pub(crate) fn model(&self, model: &str) -> Self {
        self.such(|it| it.model == model)
    }

    pub(crate) fn strategy(&self, strategy: &str) -> Self {
        self.such(|it| it.strategy == strategy)
    }

    pub(crate) fn every(&self, every: &str) -> Self {
        self.such(|it| it.every == every)
    }

    pub(crate) fn unit(&self, kib: u32) -> Self {
        self.such(|it| it.unit_kib == kib)
    }

    /// Those with the most stations, and how many that are.
    pub(crate) fn largest(&self) -> (Self, u32) {
        let most = self.values(|it| it.stations).pop().unwrap_or(0);
        (self.such(|it| it.stations == most), most)
    }

    /// Those with the shortest interval, where checkpoints cost most, and what that is.
    pub(crate) fn most_frequent(&self) -> (Self, &'o str) {
        let every = self.intervals().first().map_or("", |(every, _)| every);
        (self.every(every), every)
    }

    /// Which values there are of something, ascending.
    pub(crate) fn values<T: Ord>(&self, value: impl Fn(&'o Outcome) -> T) -> Vec<T> {
        let mut values: Vec<T> = self.chosen.iter().map(|it| value(it)).collect();
        values.sort_unstable();
        values.dedup();
        values
    }

    pub(crate) fn programs(&self) -> Vec<&'o str> {
        self.values(|it| it.program.as_str())
    }

    /// From weak to transactional, and what there is of that.
    pub(crate) fn models(&self) -> Vec<&'o str> {
        const FIRST: [&str; 4] = ["weak", "tso", "sequential", "transactional"];
        let place = |model: &str| FIRST.iter().position(|it| *it == model);
        let models = self.values(|it| (place(&it.model).unwrap_or(FIRST.len()), it.model.as_str()));
        models.into_iter().map(|(_, model)| model).collect()
    }

    /// None first.
    pub(crate) fn strategies(&self) -> Vec<&'o str> {
        let strategies = self.values(|it| (it.strategy != NONE, it.strategy.as_str()));
        strategies.into_iter().map(|(_, name)| name).collect()
    }

    /// Ascending, with their seconds; these are zero for those that are sizes.
    pub(crate) fn intervals(&self) -> Vec<(&'o str, f64)> {
        // The bits of numbers that are not negative ascend as they do.
        let intervals = self.values(|it| (it.every_s.to_bits(), it.every.as_str()));
        let intervals = intervals.into_iter().filter(|(_, every)| !every.is_empty());
        intervals
            .map(|(bits, every)| (every, f64::from_bits(bits)))
            .collect()
    }

    /// A figure of these runs; of several in a round, their mean.
    pub(crate) fn figure(&self, figure: Figure) -> Option<Estimate> {
        by_round(self.chosen.iter().map(|it| (it.round, figure(it))), mean)
    }

    /// Each with the run of its round that is the same but for what `change` changes.
    pub(crate) fn against(&self, change: impl Fn(&mut Setting<'o>)) -> Pairs<'o> {
        let pair = |it: &&'o Outcome| {
            let mut wanted = Setting::of(it);
            change(&mut wanted);
            let mut all = self.study.all.iter();
            Some([*it, *all.find(|other| Setting::of(other) == wanted)?])
        };
        Pairs(self.chosen.iter().filter_map(pair).collect())
    }

    /// Each with the same without checkpoints and deaths.
    pub(crate) fn against_plain(&self) -> Pairs<'o> {
        self.against(|it| (it.strategy, it.every, it.deaths) = (NONE, "", None))
    }

    /// Each with the same without deaths.
    pub(crate) fn against_undisturbed(&self) -> Pairs<'o> {
        self.against(|it| it.deaths = None)
    }

    /// How many times as long these take as without checkpoints and deaths.
    pub(crate) fn overhead(&self) -> Option<Estimate> {
        self.against_plain().ratio(TIME)
    }

    /// Seconds that one checkpoint costs: what runs take longer, for each that was taken.
    pub(crate) fn cost_of_checkpoint(&self) -> Option<Estimate> {
        let mut rounds = BTreeMap::<u32, (f64, u64)>::new();
        for [with, without] in self.against_plain().0 {
            let (longer, taken) = rounds.entry(with.round).or_default();
            *longer += with.work_s - without.work_s;
            *taken += with.checkpoints_taken;
        }
        let rounds = rounds.into_values().filter(|(_, taken)| *taken > 0);
        Estimate::of(rounds.map(|(longer, taken)| longer / taken as f64))
    }

    /// Seconds of work that a death loses: what runs take longer, beside the time until the successor is there.
    pub(crate) fn work_lost(&self) -> Option<Estimate> {
        let pairs = self.against_undisturbed();
        pairs.difference(|it| it.work_s - it.recovery_ms / 1e3)
    }
}

/// What tells a run from the others of its study.
#[derive(PartialEq)]
pub(crate) struct Setting<'o> {
    round: u32,
    program: &'o str,
    pub(crate) model: &'o str,
    pub(crate) stations: u32,
    pub(crate) unit_kib: u32,
    pub(crate) strategy: &'o str,
    every: &'o str,
    /// Seconds between them, or zero for one.
    deaths: Option<f64>,
}

impl<'o> Setting<'o> {
    fn of(outcome: &'o Outcome) -> Self {
        Self {
            round: outcome.round,
            program: &outcome.program,
            model: &outcome.model,
            stations: outcome.stations,
            unit_kib: outcome.unit_kib,
            strategy: &outcome.strategy,
            every: &outcome.every,
            deaths: outcome.is_disturbed.then_some(outcome.between_deaths_s),
        }
    }
}

impl Pairs<'_> {
    /// How many times as large a figure is in the first ones; of several in a round, the geometric mean counts.
    pub(crate) fn ratio(&self, figure: Figure) -> Option<Estimate> {
        let pairs = self
            .0
            .iter()
            .filter(|pair| pair.iter().all(|it| figure(it) > 0.0));
        let ratios = pairs.map(|[one, other]| (one.round, figure(one) / figure(other)));
        by_round(ratios, geometric_mean)
    }

    /// How much larger it is; of several in a round, the mean counts.
    pub(crate) fn difference(&self, figure: Figure) -> Option<Estimate> {
        let pairs = self.0.iter();
        by_round(
            pairs.map(|[one, other]| (one.round, figure(one) - figure(other))),
            mean,
        )
    }
}

/// Makes one value of those of each round: rounds are what is independent of each other.
fn by_round(
    values: impl Iterator<Item = (u32, f64)>,
    join: fn(Vec<f64>) -> f64,
) -> Option<Estimate> {
    let mut rounds = BTreeMap::<u32, Vec<f64>>::new();
    for (round, value) in values {
        rounds.entry(round).or_default().push(value);
    }
    Estimate::of(rounds.into_values().map(join))
}

fn mean(values: Vec<f64>) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

/// Those that have an estimate, from the least to the greatest.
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
            checkpoints_taken: 2,
            work_s,
            ..Outcome::default()
        }
    }

    #[test]
    fn runs_are_compared_within_their_round() {
        let mut outcomes = Vec::new();
        for round in 0..7 {
            // The machine becomes slower and slower.
            let slow = f64::from(1 << round);
            outcomes.push(outcome(round, "one", NONE, slow));
            outcomes.push(outcome(round, "one", "log", 1.1 * slow));
            outcomes.push(outcome(round, "two", NONE, 5.0 * slow));
            outcomes.push(outcome(round, "two", "log", 5.5 * slow));
            outcomes.push(Outcome {
                is_disturbed: true,
                recovery_ms: 500.0,
                ..outcome(round, "two", "log", 5.5 * slow + 2.0)
            });
        }
        // One that failed says nothing, nor one of another study.
        let wrong = outcome(3, "one", "log", 0.1);
        let failure = Some("killed".to_owned());
        outcomes.push(Outcome {
            failure,
            ..wrong.clone()
        });
        let study = "other".to_owned();
        outcomes.push(Outcome { study, ..wrong });
        let study = Study::of("", &outcomes);
        let logs = study.checkpointed().strategy("log");
        let is_all = |it: Option<Estimate>, value: f64| {
            it.is_some_and(|it| (it.low - value).abs() < 1e-9 && (it.high - value).abs() < 1e-9)
        };
        assert!(is_all(logs.overhead(), 1.1));
        assert!(logs.strategy("blocking").overhead().is_none());
        // 0.6 s longer for four checkpoints, in the quickest round.
        let cost = logs.cost_of_checkpoint().expect("it was run");
        assert!((cost.low - 0.15).abs() < 1e-9);
        assert!(is_all(study.with_a_death().work_lost(), 1.5));
    }
}
