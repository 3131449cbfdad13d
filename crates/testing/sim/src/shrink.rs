//! Shrinks a failing run: makes it shorter and removes stations and faults, as long as the same
//! oracle reports a violation.
//!
//! ```text
//!   failing run --> bisect length --> drop stations one by one --> ddmin faults --> bisect length
//! ```
//!
//! Source: Zeller, Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", IEEE
//! Transactions on Software Engineering 28(2), 2002. If `ddmin` runs to completion, its result is
//! 1-minimal: removing any one of the remaining faults makes the failure disappear.

use crate::mask::{Mask, NumberSet};
use crate::{Options, Report, run};

/// Searches for the smallest run that has the same seed and the same failure as `failed`.
/// `should_continue` is called before each run with the number of runs so far, and stops the search
/// by returning `false`.
///
/// # Panics
/// If `failed` has no failure.
#[must_use]
pub fn shrink(failed: Report, options: &Options, should_continue: impl Fn(u64) -> bool) -> Report {
    let seed = failed.seed;
    let mut options = options.clone();
    let mut run_masked = |mask| {
        options.mask = mask;
        run(seed, &options)
    };
    search(failed, &mut run_masked, &should_continue)
}

fn search(
    failed: Report,
    run: &mut dyn FnMut(Mask) -> Report,
    should_continue: &dyn Fn(u64) -> bool,
) -> Report {
    assert!(failed.failure.is_some(), "cannot shrink a run that passed");
    let mut search = Search {
        events_max: GROWTH_MAX * failed.stats.events,
        best: failed,
        run,
        runs: 0,
        should_continue,
        is_stopped: false,
    };
    search.truncate();
    search.drop_stations();
    search.minimize_faults();
    // With fewer stations and faults, the failure may now occur after fewer events.
    search.truncate();
    search.best
}

/// Maximum factor by which the event count may grow. A run with fewer faults and stations is easier
/// to read even if it is somewhat longer.
const GROWTH_MAX: u64 = 2;

struct Search<'a> {
    best: Report,
    /// A candidate with more events than this is rejected, regardless of what it omits.
    events_max: u64,
    run: &'a mut dyn FnMut(Mask) -> Report,
    runs: u64,
    should_continue: &'a dyn Fn(u64) -> bool,
    is_stopped: bool,
}

impl Search<'_> {
    /// Runs with `mask`. If the same failure occurs within `events_max` events, makes that run the
    /// best so far and returns `true`.
    fn fails(&mut self, mask: Mask) -> bool {
        self.is_stopped |= !(self.should_continue)(self.runs);
        if self.is_stopped {
            return false;
        }
        self.runs += 1;
        let report = (self.run)(mask);
        let failures = report.failure.as_ref().zip(self.best.failure.as_ref());
        let is_same_bug = failures.is_some_and(|(now, before)| now.is_same_bug(before));
        let is_smaller = is_same_bug && report.stats.events <= self.events_max;
        if is_smaller {
            self.best = report;
        }
        is_smaller
    }

    /// Bisects for the earliest event after which fault injection can stop.
    fn truncate(&mut self) {
        let last = self.best.stats.events;
        let until = self.best.mask.until_event.map_or(last, |u| u.min(last));
        let (mut passes, mut fails) = (0, until);
        let events_max = std::mem::replace(&mut self.events_max, last);
        while fails - passes > 1 && !self.is_stopped {
            let middle = passes + (fails - passes) / 2;
            let mut mask = self.best.mask.clone();
            mask.until_event = Some(middle);
            if self.fails(mask) {
                fails = middle;
            } else {
                passes = middle;
            }
        }
        self.events_max = events_max;
    }

    /// Removes every station that the failure does not depend on.
    fn drop_stations(&mut self) {
        for station in (0..self.best.stations).rev() {
            let mut mask = self.best.mask.clone();
            let others =
                (0..self.best.stations).filter(|it| *it != station && mask.has_station(*it));
            let others: NumberSet = others.map(|it| it as u64).collect();
            if mask.has_station(station) && !others.0.is_empty() {
                mask.stations = Some(others);
                self.fails(mask);
            }
        }
    }

    /// Runs `ddmin`: tries subsets of the faults, then their complements, then smaller subsets.
    fn minimize_faults(&mut self) {
        if self.fails_with_faults(&[]) {
            return;
        }
        let all = 0..self.best.fault_count;
        let mut fault_indices: Vec<_> = all.filter(|it| self.best.mask.has_fault(*it)).collect();
        let mut granularity = 2;
        while fault_indices.len() > 1 && !self.is_stopped {
            let size = fault_indices.len().div_ceil(granularity);
            let subsets: Vec<Vec<u64>> = fault_indices.chunks(size).map(<[u64]>::to_vec).collect();
            let complement = |subset: &Vec<u64>| -> Vec<u64> {
                let remaining = fault_indices.iter().filter(|index| !subset.contains(index));
                remaining.copied().collect()
            };
            // With only two subsets, skip the complements, because they equal the subsets.
            let several = &subsets[..if subsets.len() > 2 { subsets.len() } else { 0 }];
            let complements: Vec<Vec<u64>> = several.iter().map(complement).collect();
            if let Some(subset) = subsets.iter().find(|it| self.fails_with_faults(it)) {
                fault_indices = subset.clone();
                granularity = 2;
            } else if let Some(rest) = complements.iter().find(|it| self.fails_with_faults(it)) {
                fault_indices = rest.clone();
                granularity = (granularity - 1).max(2);
            } else if size == 1 {
                break;
            } else {
                granularity = (2 * granularity).min(fault_indices.len());
            }
        }
    }

    fn fails_with_faults(&mut self, fault_indices: &[u64]) -> bool {
        let mut mask = self.best.mask.clone();
        mask.faults = Some(fault_indices.iter().copied().collect());
        self.fails(mask)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Failure, RunStats};

    const STATIONS: usize = 5;
    const FAULTS: u64 = 90;

    /// Fakes a run of 4000 events. It fails if the mask includes station 2 and faults 3, 17 and 88,
    /// and fault injection lasts until event 1234.
    fn fake_run(mask: Mask) -> Report {
        let fails = mask.has_station(2)
            && [3, 17, 88].iter().all(|index| mask.has_fault(*index))
            && !mask.ends_chaos(1233);
        Report {
            seed: 1,
            failure: fails.then(|| Failure {
                oracle: "numbering".to_owned(),
                message: "duplicate commit number".to_owned(),
                location: None,
            }),
            trace_hash: String::new(),
            virtual_ns: 0,
            fault_count: FAULTS,
            stations: STATIONS,
            stats: RunStats {
                events: 4000,
                ..RunStats::default()
            },
            mask,
        }
    }

    #[test]
    fn shrinks_to_the_minimal_mask() {
        let failed = fake_run(Mask::default());
        let smallest = search(failed, &mut fake_run, &|_| true);
        let options = " --stations-only 2 --faults-only 3,17,88 --until-event 1234";
        assert_eq!(smallest.mask.to_string(), options);
    }

    #[test]
    fn interrupted_search_returns_a_failing_run() {
        for runs_max in 0..60 {
            let failed = fake_run(Mask::default());
            let smallest = search(failed, &mut fake_run, &|runs| runs < runs_max);
            assert!(fake_run(smallest.mask).failure.is_some());
        }
    }

    #[test]
    fn failure_of_another_oracle_is_not_accepted() {
        let failed = fake_run(Mask::default());
        let mut another = |mask: Mask| {
            let mut report = fake_run(mask);
            if let Some(failure) = &mut report.failure {
                failure.oracle = "opacity".to_owned();
            }
            report
        };
        let smallest = search(failed, &mut another, &|_| true);
        assert_eq!(smallest.mask, Mask::default());
    }
}
