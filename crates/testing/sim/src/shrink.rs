//! Shrinks a failing run: makes it shorter and removes stations and faults, as long as the same
//! oracle reports a violation.
//!
//! ```text
//!   failing run --> bisect length --> remove stations --> remove faults --> bisect length
//! ```
//!
//! Source: Zeller, Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", IEEE
//! Transactions on Software Engineering 28(2), 2002.

use crate::{Mask, Options, Report, run};

/// Maximum factor by which the event count may grow. A run with fewer faults and stations is easier
/// to read even if it is somewhat longer.
const GROWTH_MAX: u64 = 2;

/// Returns the mask of the smallest run of `seed` that fails in the same way as with `options`.
/// `should_continue` is called before each run with the number of runs so far, and stops the search
/// by returning `false`.
#[must_use]
pub fn shrink(seed: u64, options: &Options, should_continue: impl Fn(u64) -> bool) -> Mask {
    let (mut masked, mut runs) = (options.clone(), 0);
    let mut run_masked = |mask: &Mask| {
        masked.mask = mask.clone();
        runs += 1;
        should_continue(runs - 1).then(|| run(seed, &masked))
    };
    search(options.mask.clone(), run(seed, options), &mut run_masked)
}

/// Simulates the run with a mask, or returns `None` if the search must stop.
type Run<'a> = &'a mut dyn FnMut(&Mask) -> Option<Report>;

fn search(mask: Mask, best: Report, run: Run<'_>) -> Mask {
    let events_max = GROWTH_MAX * best.stats.events;
    let mut search = Search { mask, best, run };
    search.truncate();
    let stations = (0..search.best.stations).filter(|it| search.mask.has_station(*it));
    let stations = stations.map(|it| it as u64).collect();
    search.minimize(stations, events_max, |mask| &mut mask.stations);
    let faults = (0..search.best.stats.faults_due).filter(|it| search.mask.has_fault(*it));
    search.minimize(faults.collect(), events_max, |mask| &mut mask.faults);
    // With fewer stations and faults, the failure may now occur after fewer events.
    search.truncate();
    search.mask
}

/// The smallest failing run so far.
struct Search<'a> {
    mask: Mask,
    best: Report,
    run: Run<'a>,
}

/// Selects one of the lists of a mask.
type List = fn(&mut Mask) -> &mut Option<Vec<u64>>;

impl Search<'_> {
    /// Runs with `mask`. If the same failure occurs within `events_max` events, makes that run the
    /// best so far and returns `true`.
    fn fails(&mut self, mask: Mask, events_max: u64) -> bool {
        let is_smaller = |report: &Report| {
            let failures = report.failure.as_ref().zip(self.best.failure.as_ref());
            failures.is_some_and(|(now, before)| now.is_same_bug(before))
                && report.stats.events <= events_max
        };
        let Some(report) = (self.run)(&mask).filter(is_smaller) else {
            return false;
        };
        (self.mask, self.best) = (mask, report);
        true
    }

    /// Bisects for the earliest event after which fault injection can stop.
    fn truncate(&mut self) {
        let last = self.best.stats.events;
        let (mut passes, mut fails) = (0, self.mask.until_event.map_or(last, |it| it.min(last)));
        while fails - passes > 1 {
            let middle = passes.midpoint(fails);
            let mut mask = self.mask.clone();
            mask.until_event = Some(middle);
            if self.fails(mask, last) {
                fails = middle;
            } else {
                passes = middle;
            }
        }
    }

    /// Removes ever smaller chunks from `kept`, the indices that `list` includes.
    fn minimize(&mut self, mut kept: Vec<u64>, events_max: u64, list: List) {
        let mut size = kept.len();
        while size > 0 {
            for chunk in kept.clone().chunks(size) {
                let rest = Vec::from_iter(kept.iter().copied().filter(|it| !chunk.contains(it)));
                let mut mask = self.mask.clone();
                *list(&mut mask) = Some(rest.clone());
                let has_stations = mask.stations.as_ref().is_none_or(|it| !it.is_empty());
                if has_stations && self.fails(mask, events_max) {
                    kept = rest;
                }
            }
            size /= 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Violation;

    /// Fakes a run of 4000 events. `oracle` fails if the mask includes station 2 and faults 3, 17
    /// and 88, and fault injection lasts until event 1234.
    fn fake_run(mask: &Mask, oracle: &'static str) -> Report {
        let fails = mask.has_station(2)
            && [3, 17, 88].iter().all(|index| mask.has_fault(*index))
            && !mask.ends_chaos(1233);
        let mut report = Report::default();
        (
            report.stations,
            report.stats.faults_due,
            report.stats.events,
        ) = (5, 90, 4000);
        report.failure = fails.then(|| Violation::new(oracle, "violated"));
        report
    }

    /// Shrinks a failure of `numbering` with at most `runs_max` runs, in which `oracle` fails.
    fn shrunk(oracle: &'static str, runs_max: u64) -> Mask {
        let (failed, mut runs) = (fake_run(&Mask::default(), "numbering"), 0..runs_max);
        let mut run = |mask: &Mask| runs.next().map(|_| fake_run(mask, oracle));
        search(Mask::default(), failed, &mut run)
    }

    #[test]
    fn shrinks_to_the_minimal_mask() {
        let options = " --stations-only 2 --faults-only 3,17,88 --until-event 1234";
        assert_eq!(shrunk("numbering", 200).to_string(), options);
    }

    #[test]
    fn interrupted_search_returns_a_failing_run() {
        for runs_max in 0..60 {
            let mask = shrunk("numbering", runs_max);
            assert!(fake_run(&mask, "numbering").failure.is_some());
        }
    }

    #[test]
    fn failure_of_another_oracle_is_not_accepted() {
        assert_eq!(shrunk("opacity", 200), Mask::default());
    }
}
