//! Prediction of the cost of a checkpoint, which determines the checkpoint interval.

use std::time::Duration;

use crate::policy::{Cost, MIN_INTERVAL, Schedule};

/// Assumed upload time, in nanoseconds, of each page by which a checkpoint is larger than the
/// measured ones. It corresponds to 256 MB/s per station.
const ASSUMED_PAGE_COST_NS: u64 = 16_000;

/// After a failure, the first checkpoint is taken no later than this multiple of its cost.
/// Otherwise a job that fails more often than its interval would never make progress.
const RECOVERY_INTERVAL_FACTOR: u32 = 4;

/// Predicts the cost of the next checkpoint from the previous ones. Page counts are those of one
/// station.
#[derive(Debug, Default)]
pub(crate) struct CostModel {
    /// Cost and size in pages of the two latest committed checkpoints, latest first.
    samples: [Option<(Cost, u64)>; 2],
    /// Size of the largest checkpoint that was abandoned since the latest commit. The next
    /// checkpoint has to upload those pages again.
    abandoned_pages: u64,
    /// Work since the latest checkpoint that the program will have to repeat after the next.
    pub(crate) deferred: Duration,
    /// Set from a failure of the team until the next checkpoint has ended.
    pub(crate) is_recovering: bool,
}

impl CostModel {
    /// Records a checkpoint of `pages` pages. `cost` is `None` if it was abandoned, in which case
    /// its duration reflects a timeout and not the work of a checkpoint.
    pub(crate) fn record(&mut self, cost: Option<Cost>, pages: u64) {
        self.is_recovering = false;
        self.abandoned_pages = self.abandoned_pages.max(pages);
        if let Some(cost) = cost {
            self.samples = [Some((cost, pages)), self.samples[0]];
            self.abandoned_pages = 0;
        }
    }

    /// Returns the expected cost of a checkpoint of `pages` modified pages.
    pub(crate) fn cost(&self, pages: u64) -> Cost {
        let pages = pages.max(self.abandoned_pages);
        let extrapolate = |(cost, sampled): (Cost, u64)| {
            let growth = pages.saturating_sub(sampled);
            cost.plus(Duration::from_nanos(growth * ASSUMED_PAGE_COST_NS))
        };
        // Use the lower of the two predictions, so that one unusually slow checkpoint is ignored.
        let predictions = self.samples.into_iter().flatten().map(extrapolate);
        let predicted = predictions.min_by_key(|cost| cost.duration);
        let predicted = predicted.unwrap_or_else(|| extrapolate(Default::default()));
        predicted.plus(self.deferred)
    }

    /// Returns the time from the previous checkpoint to the next, which has `pages` modified pages.
    pub(crate) fn interval(&self, schedule: Schedule, pages: u64) -> Duration {
        let cost = self.cost(pages);
        let interval = schedule.interval_for(cost);
        match schedule {
            Schedule::Auto | Schedule::OverheadPermille(_) if self.is_recovering => {
                interval.min(MIN_INTERVAL.max(cost.duration * RECOVERY_INTERVAL_FACTOR))
            }
            _ => interval,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const GIGABYTE: u64 = 250_000;

    #[test]
    fn cost_is_predicted_for_pages_without_a_measurement() {
        let mut model = CostModel::default();
        assert_eq!(model.cost(GIGABYTE).duration, 4 * SECOND);
        model.record(Some(Cost::blocking(SECOND)), GIGABYTE);
        assert_eq!(model.cost(GIGABYTE).duration, SECOND);
        assert_eq!(model.cost(2 * GIGABYTE).duration, 5 * SECOND);
    }

    #[test]
    fn one_slow_checkpoint_is_ignored_but_two_are_not() {
        let mut model = CostModel::default();
        let costs = [1, 9, 1, 9, 9].map(|seconds| {
            model.record(Some(Cost::blocking(seconds * SECOND)), 10);
            model.cost(10).duration.as_secs()
        });
        assert_eq!(costs, [1, 1, 1, 1, 9]);
    }

    #[test]
    fn abandoned_checkpoint_is_not_retried_sooner_than_its_size_allows() {
        let mut model = CostModel::default();
        model.record(None, GIGABYTE);
        assert_eq!(model.cost(0).duration, 4 * SECOND);
    }

    #[test]
    fn first_checkpoint_after_a_failure_is_early() {
        let mut model = CostModel {
            is_recovering: true,
            ..CostModel::default()
        };
        assert_eq!(model.interval(Schedule::default(), GIGABYTE), 16 * SECOND);
        model.record(Some(Cost::blocking(3 * SECOND)), GIGABYTE);
        assert_eq!(model.interval(Schedule::default(), GIGABYTE), 125 * SECOND);
    }
}
