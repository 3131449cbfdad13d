//! Decides when the next checkpoint is due: after the interval, or earlier on request.

use std::time::{Duration, Instant};

use plurix_wire::message::introspection::CheckpointTiming;

use crate::cost::CostModel;
use crate::policy::{CheckpointPolicy, Cost, MIN_INTERVAL, Schedule};

/// Maximum expected cost of an [early first checkpoint](Scheduler::start_early).
const EARLY_COST_MAX: Duration = Duration::from_millis(500);
/// Maximum [added](Scheduler::add_cost) part of that cost. Unlike an upload, it stalls the program.
const EARLY_STALL_MAX: Duration = Duration::from_millis(100);
/// A checkpoint that starts before a program has this age may hold little more than its start-up.
const START_UP_TIME: Duration = Duration::from_secs(10);
/// The age of a program at which a checkpoint is due unless one has started after its start-up.
const FIRST_WORK_DUE: Duration = Duration::from_secs(30);

/// The checkpoint schedule of one station. Methods take the expected size of the next checkpoint
/// in `pages`, because the interval depends on its cost.
#[derive(Debug)]
pub struct Scheduler {
    policy: Option<CheckpointPolicy>,
    costs: CostModel,
    /// The start of the last checkpoint, or its end if checkpoints are blocking.
    interval_start: Instant,
    /// Time of the state to which a failure would now roll back.
    saved_at: Instant,
    created_at: Instant,
    /// Number of committed checkpoints, and the total cost of all attempts.
    count: u64,
    spent: Duration,
    starts_early: bool,
    /// When the first checkpoint with real work is due, until one has started.
    first_work_due: Option<Instant>,
    is_urgent: bool,
    has_warned: bool,
    /// Number of the latest checkpoint request, or `None` before the first poll.
    seen_request: Option<u64>,
    /// Number of the latest request for which no checkpoint has started yet, or zero.
    open_request: u64,
    /// Number of the latest request that a committed checkpoint satisfies, or zero.
    served_request: u64,
}

/// A checkpoint whose result is not known yet.
#[derive(Debug)]
pub struct Attempt {
    /// Size of this station's shard.
    pub pages: u64,
    /// Time that was spent on the checkpoint before it began, which counts toward its cost.
    pub preparation: Duration,
    /// The time by which the checkpoint delays the program. By default, all of its duration counts.
    pub lost: Option<Duration>,
    started: Instant,
    /// The latest request that the checkpoint satisfies, or zero.
    request: u64,
}

impl Scheduler {
    /// Starts the first interval. Without a policy, no checkpoint is ever due.
    pub fn new(policy: Option<CheckpointPolicy>) -> Self {
        Self {
            policy,
            costs: CostModel::default(),
            interval_start: Instant::now(),
            saved_at: Instant::now(),
            created_at: Instant::now(),
            count: 0,
            spent: Duration::ZERO,
            starts_early: false,
            first_work_due: None,
            is_urgent: false,
            has_warned: false,
            seen_request: None,
            open_request: 0,
            served_request: 0,
        }
    }

    /// Returns whether a checkpoint is due.
    pub fn is_due(&self, pages: u64) -> bool {
        let is_urgent = self.is_urgent || self.open_request > 0;
        let is_due = |interval| is_urgent || self.interval_start.elapsed() >= interval;
        self.interval(pages).is_some_and(is_due)
    }

    /// Returns the current interval, or `None` without a policy.
    pub fn interval(&self, pages: u64) -> Option<Duration> {
        let schedule = self.policy?.schedule;
        if let Schedule::Every(interval) = schedule {
            return Some(interval);
        }
        let is_cheap = self.costs.cost(pages).duration <= EARLY_COST_MAX
            && self.costs.deferred <= EARLY_STALL_MAX;
        if self.starts_early && is_cheap {
            return Some(MIN_INTERVAL);
        }
        let interval = self.costs.interval(schedule, pages);
        Some(match self.first_work_due {
            Some(due) => interval.min(due.saturating_duration_since(self.interval_start)),
            None => interval,
        })
    }

    /// Returns the figures that `plurix cluster status` shows, or `None` without a policy.
    ///
    /// A client that sees them relies on its next request being served. The result is therefore
    /// also `None` before the first call of [`on_request`](Self::on_request), which ignores all
    /// requests so far.
    pub fn timing(&self, pages: u64) -> Option<CheckpointTiming> {
        self.seen_request?;
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let interval = self.interval(pages)?;
        Some(CheckpointTiming {
            interval_ms: ms(interval),
            cost_ms: ms(self.costs.cost(pages).duration),
            at_risk_ms: ms(self.saved_at.elapsed()),
            due_in_ms: ms(interval.saturating_sub(self.interval_start.elapsed())),
            elapsed_ms: ms(self.created_at.elapsed()),
            spent_ms: ms(self.spent),
            count: self.count,
            served_request: self.served_request,
        })
    }

    /// Shortens the first interval if the checkpoint is cheap. That checkpoint saves what a program
    /// has chosen at startup, such as a random seed, and calibrates the cost model.
    ///
    /// Also makes a checkpoint start between the 10th and the 30th second, whatever it costs. The
    /// user then learns early whether the program can be protected at its full size.
    pub fn start_early(&mut self) {
        self.starts_early = true;
        self.first_work_due = Some(self.created_at + FIRST_WORK_DUE);
    }

    /// Brings the next checkpoint forward, because the program has failed before.
    pub fn on_restart(&mut self) {
        self.costs.is_recovering = true;
    }

    /// Adds `time` to the cost of the next checkpoint. The program has spent it on work that each
    /// interval needs once, such as saving the old contents of a file.
    pub fn add_cost(&mut self, time: Duration) {
        self.costs.deferred += time;
    }

    /// Makes a checkpoint due immediately.
    pub fn expedite(&mut self) {
        self.is_urgent = true;
    }

    /// Restarts the interval without a checkpoint.
    pub fn postpone(&mut self) {
        self.interval_start = Instant::now();
    }

    /// Records the number of the latest checkpoint request. A checkpoint becomes due if the number
    /// has risen since the previous call.
    pub fn on_request(&mut self, number: u64) {
        let seen = self.seen_request.replace(number);
        if seen.is_some_and(|seen| number > seen) {
            self.open_request = number;
        }
    }

    /// Records the start of a checkpoint, which also starts the next interval.
    pub fn begin(&mut self, pages: u64) -> Attempt {
        self.postpone();
        (self.is_urgent, self.starts_early) = (false, false);
        if self.created_at.elapsed() >= START_UP_TIME {
            self.first_work_due = None;
        }
        self.costs.deferred = Duration::ZERO;
        Attempt {
            pages,
            preparation: Duration::ZERO,
            lost: None,
            started: self.interval_start,
            request: std::mem::take(&mut self.open_request),
        }
    }

    /// Records that a checkpoint was committed or abandoned.
    pub fn end(&mut self, attempt: &Attempt, is_committed: bool) {
        let duration = attempt.started.elapsed() + attempt.preparation;
        let lost = attempt.lost.unwrap_or(duration);
        let cost = is_committed.then_some(Cost { duration, lost });
        self.costs.record(cost, attempt.pages);
        self.spent += duration;
        if is_committed {
            self.count += 1;
            self.saved_at = attempt.started;
            self.served_request = self.served_request.max(attempt.request);
        }
        // A blocked program must get time to compute, however long its checkpoints take.
        if self.policy.is_some_and(CheckpointPolicy::is_blocking) {
            self.postpone();
        }
    }

    /// Returns a warning, once, if the measured checkpoints exceed the default overhead.
    pub fn take_warning(&mut self) -> Option<String> {
        let warning = self.policy?.schedule.excess_overhead(self.costs.cost(0))?;
        (!std::mem::replace(&mut self.has_warned, true)).then_some(warning)
    }

    /// Makes another checkpoint due if the abandoned `attempt` was requested.
    pub fn reopen_request(&mut self, attempt: &Attempt) {
        self.open_request = self.open_request.max(attempt.request);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_committed_checkpoint_serves_a_request() {
        let mut scheduler = Scheduler::new(Some(CheckpointPolicy::every(Duration::MAX)));
        let state = |it: &Scheduler| (it.is_due(0), it.timing(0).unwrap().served_request);
        assert!(scheduler.timing(0).is_none(), "a request would be ignored");
        scheduler.on_request(4);
        assert_eq!(state(&scheduler), (false, 0));
        let earlier = scheduler.begin(0);
        scheduler.on_request(5);
        scheduler.end(&earlier, true);
        assert_eq!(state(&scheduler), (true, 0));
        let abandoned = scheduler.begin(0);
        scheduler.end(&abandoned, false);
        assert_eq!(state(&scheduler), (false, 0));
        scheduler.reopen_request(&abandoned);
        let committed = scheduler.begin(0);
        scheduler.end(&committed, true);
        assert_eq!(state(&scheduler), (false, 5));
    }

    #[test]
    fn an_expensive_checkpoint_starts_in_the_first_minute() {
        const TERABYTE: u64 = 250_000_000;
        let mut scheduler = Scheduler::new(Some(CheckpointPolicy::default()));
        scheduler.start_early();
        // A checkpoint during the start-up does not count.
        scheduler.begin(0);
        assert!(scheduler.interval(TERABYTE) <= Some(FIRST_WORK_DUE));
        scheduler.created_at -= START_UP_TIME;
        scheduler.begin(0);
        assert!(scheduler.interval(TERABYTE) > Some(10 * FIRST_WORK_DUE));
    }

    #[test]
    fn only_a_cheap_first_checkpoint_is_early() {
        let mut scheduler = Scheduler::new(Some(CheckpointPolicy::default()));
        scheduler.start_early();
        assert_eq!(scheduler.interval(10_000), Some(MIN_INTERVAL));
        assert!(scheduler.interval(100_000) > Some(MIN_INTERVAL));
        scheduler.add_cost(MIN_INTERVAL);
        assert!(scheduler.interval(0) > Some(MIN_INTERVAL));
        scheduler.begin(0);
        assert_eq!(scheduler.interval(0), Some(MIN_INTERVAL));
        assert!(scheduler.interval(10_000) > Some(MIN_INTERVAL));
    }
}
