//! The checkpoint policy of a job, and the choice of the interval from the cost of a checkpoint.
//!
//! The *cost* of a checkpoint is the time from its barrier until it has committed, which includes
//! syncing its shards to disk. If it is known how much of that time the program loses, the interval
//! depends on the loss instead.

use std::time::Duration;

use plurix_wire::CheckpointStrategy;

/// Lower bound of a computed interval. More frequent checkpoints would save too little work.
pub(crate) const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Factor by which an interval exceeds the cost divided by the permitted overhead. It covers
/// checkpoints that take longer than predicted, and the work after the commit: write faults and the
/// deletion of old shards.
const OVERHEAD_MARGIN: f64 = 1.25;

/// Maximum work at risk with the default schedule: an interval, and the checkpoint that ends it.
const AT_RISK_MAX: Duration = Duration::from_secs(30 * 60);

/// At least one part in this many of a checkpoint's duration counts as lost. With the default
/// overhead, uploads therefore occupy a shared disk or network for at most a tenth of the time.
const CHARGED_PART_MIN: u32 = 4;

/// What one checkpoint costs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Cost {
    /// The time from its start until it has committed.
    pub(crate) duration: Duration,
    /// The time by which it delays the program.
    pub(crate) lost: Duration,
}

impl Cost {
    /// Returns the cost of a checkpoint whose whole `duration` counts as lost.
    pub(crate) fn blocking(duration: Duration) -> Self {
        Self {
            duration,
            lost: duration,
        }
    }

    /// Adds `time` for which the program waits.
    pub(crate) fn plus(self, time: Duration) -> Self {
        Self {
            duration: self.duration + time,
            lost: self.lost + time,
        }
    }

    /// Returns the time that counts against the permitted overhead.
    fn charged(self) -> Duration {
        self.lost.max(self.duration / CHARGED_PART_MIN)
    }
}

/// How the time between two checkpoints is chosen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Schedule {
    /// An overhead of 3 %, unless that would put more than 30 minutes of work at risk. At most half
    /// of the time is spent on checkpoints.
    #[default]
    Auto,
    /// A fixed interval, regardless of the cost of a checkpoint.
    Every(Duration),
    /// An interval of at least one second that keeps checkpoints below this share of the run time,
    /// in thousandths. It is the cost divided by the share, plus a margin of 25 %.
    OverheadPermille(u16),
    /// The interval, but at least one second, that minimizes the expected run time for this mean
    /// time between failures of the whole team (Daly, "A higher order estimate of the optimum
    /// checkpoint interval for restart dumps", FGCS 22(3), 2006).
    Mtbf(Duration),
}

impl Schedule {
    /// The overhead that [`Self::Auto`] aims for.
    const BUDGET: Self = Self::OverheadPermille(30);

    /// Returns a warning if checkpoints with this `cost` exceed the default overhead.
    pub(crate) fn excess_overhead(self, cost: Cost) -> Option<String> {
        let interval = self.interval_for(cost);
        let is_excessive = Self::BUDGET.interval(cost.lost).div_f64(OVERHEAD_MARGIN) > interval;
        (self == Self::Auto && is_excessive).then(|| {
            format!(
                "a checkpoint takes {} s, so limiting the work at risk to {} min costs up to {:.1} \
                 % of the run time; set checkpoint-overhead=3% with --server-option for fewer \
                 checkpoints",
                cost.duration.as_secs(),
                (interval + cost.duration).as_secs() / 60,
                100.0 * cost.lost.div_duration_f64(interval)
            )
        })
    }

    /// Returns the time between the starts of two checkpoints that each take `cost`.
    #[must_use]
    pub fn interval(self, cost: Duration) -> Duration {
        self.interval_for(Cost::blocking(cost))
    }

    /// Returns the time between the starts of two checkpoints with this `cost`.
    pub(crate) fn interval_for(self, cost: Cost) -> Duration {
        let (duration, charged) = (cost.duration, cost.charged());
        let seconds = match self {
            Self::Auto => {
                let limit = AT_RISK_MAX.saturating_sub(duration);
                let limit = limit.max(duration.saturating_mul(2));
                return Self::BUDGET.interval_for(cost).min(limit);
            }
            Self::Every(interval) => return interval,
            Self::OverheadPermille(permille) => {
                charged.as_secs_f64() * OVERHEAD_MARGIN * 1000.0 / f64::from(permille.max(1))
            }
            Self::Mtbf(mtbf) if charged / 2 >= mtbf => mtbf.as_secs_f64() + charged.as_secs_f64(),
            Self::Mtbf(mtbf) => {
                let (cost, mtbf) = (charged.as_secs_f64(), mtbf.as_secs_f64());
                let ratio = cost / (2.0 * mtbf);
                (2.0 * cost * mtbf).sqrt() * (1.0 + ratio.sqrt() / 3.0 + ratio / 9.0)
            }
        };
        Duration::try_from_secs_f64(seconds).map_or(Duration::MAX, |it| it.max(MIN_INTERVAL))
    }
}

/// When a team or an executable takes checkpoints, and how they affect its workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointPolicy {
    /// Determines the minimum time between two checkpoints. Checkpoints are taken only at the end
    /// of a phase. Default: [`Schedule::Auto`].
    pub schedule: Schedule,
    /// With [`CheckpointStrategy::Blocking`], workers wait until the checkpoint is on disk. With
    /// [`CheckpointStrategy::NonBlocking`], the default, they continue. Teams support no others.
    pub strategy: CheckpointStrategy,
    /// Maximum size of each station's copies of modified pages, in KiB. While they have that size,
    /// writes wait for the upload. By default, only the spare memory of the host and of its cgroup
    /// limits them.
    pub buffer_kib: u32,
}

impl Default for CheckpointPolicy {
    fn default() -> Self {
        Self {
            schedule: Schedule::default(),
            strategy: CheckpointStrategy::NonBlocking,
            buffer_kib: u32::MAX,
        }
    }
}

impl CheckpointPolicy {
    /// Creates a policy that takes non-blocking checkpoints at a fixed interval.
    #[must_use]
    pub fn every(interval: Duration) -> Self {
        Self {
            schedule: Schedule::Every(interval),
            ..Self::default()
        }
    }

    /// Returns whether workers wait for checkpoints to complete.
    #[must_use]
    pub fn is_blocking(self) -> bool {
        self.strategy == CheckpointStrategy::Blocking
    }

    /// Sets the checkpoint strategy.
    #[must_use]
    pub fn strategy(mut self, strategy: CheckpointStrategy) -> Self {
        self.strategy = strategy;
        self
    }

    /// Encodes a policy for storage in the heap.
    ///
    /// The first word is the parameter of the schedule, or zero for no checkpoints. The second has
    /// the blocking flag in bit 0, the kind of schedule in bits 1 and 2, and the buffer size in the
    /// upper half.
    #[must_use]
    pub fn to_words(policy: Option<Self>) -> [u64; 2] {
        let Some(policy) = policy else { return [0; 2] };
        let ns = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let (kind, parameter) = match policy.schedule {
            Schedule::Every(interval) => (0, ns(interval)),
            Schedule::OverheadPermille(permille) => (1, permille.into()),
            Schedule::Mtbf(mtbf) => (2, ns(mtbf)),
            Schedule::Auto => (3, 0),
        };
        let buffer = u64::from(policy.buffer_kib.max(1));
        let flags = buffer << 32 | kind << 1 | u64::from(policy.is_blocking());
        [parameter.max(1), flags]
    }

    /// Decodes the result of [`to_words`](Self::to_words).
    #[must_use]
    pub fn from_words([parameter, flags]: [u64; 2]) -> Option<Self> {
        (parameter > 0).then(|| Self {
            schedule: match flags >> 1 & 3 {
                1 => Schedule::OverheadPermille(parameter as u16),
                2 => Schedule::Mtbf(Duration::from_nanos(parameter)),
                3 => Schedule::Auto,
                _ => Schedule::Every(Duration::from_nanos(parameter)),
            },
            strategy: match flags & 1 {
                0 => CheckpointStrategy::NonBlocking,
                _ => CheckpointStrategy::Blocking,
            },
            buffer_kib: (flags >> 32) as u32,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn only_the_default_schedule_warns_when_it_exceeds_its_budget() {
        let warning = |it: Schedule, cost| it.excess_overhead(Cost::blocking(cost * SECOND));
        let text = warning(Schedule::Auto, 300).unwrap();
        assert!(text.contains("30 min costs up to 20.0 %"));
        assert_eq!(warning(Schedule::Auto, 50), None);
        assert_eq!(warning(Schedule::Every(MIN_INTERVAL), 300), None);
    }

    #[test]
    fn interval_follows_the_cost() {
        let mtbf = Schedule::Mtbf(86_400 * SECOND);
        for (schedule, cost_ms, interval_s) in [
            (Schedule::Every(5 * SECOND), 60_000, 5),
            (Schedule::default(), 2, 1),
            (Schedule::default(), 3000, 125),
            (Schedule::default(), 300_000, 1500),
            (Schedule::default(), 900_000, 1800),
            (Schedule::BUDGET, 300_000, 12_500),
            (Schedule::OverheadPermille(100), 3000, 37),
            (mtbf, 0, 1),
            // Daly's formula gives 7301 s here, close to Young's first-order estimate of 7200 s.
            (mtbf, 300_000, 7301),
            (Schedule::Mtbf(10 * SECOND), 30_000, 40),
        ] {
            let interval = schedule.interval(Duration::from_millis(cost_ms));
            assert_eq!(interval.as_secs(), interval_s, "{schedule:?}, {cost_ms} ms");
        }
    }

    #[test]
    fn a_background_upload_counts_only_in_part() {
        for (duration_s, lost_s, interval_s) in [(12, 6, 250), (12, 0, 125), (600, 1, 1200)] {
            let cost = Cost {
                duration: duration_s * SECOND,
                lost: lost_s * SECOND,
            };
            assert_eq!(Schedule::Auto.interval_for(cost).as_secs(), interval_s);
            assert_eq!(Schedule::Auto.excess_overhead(cost), None);
        }
    }

    #[test]
    fn policies_round_trip() {
        let every = CheckpointPolicy::every(SECOND).strategy(CheckpointStrategy::Blocking);
        let mtbf = CheckpointPolicy {
            schedule: Schedule::Mtbf(3600 * SECOND),
            buffer_kib: u32::MAX,
            ..every
        };
        for policy in [None, Some(every), Some(mtbf), Some(Default::default())] {
            let words = CheckpointPolicy::to_words(policy);
            assert_eq!(CheckpointPolicy::from_words(words), policy);
        }
    }
}
