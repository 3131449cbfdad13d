//! Oracles for teams under silent faults. Bounds are in failure timeouts (T), and count from the
//! end of the last fault.
//!
//! | oracle | property |
//! |---|---|
//! | `job finishes` | the job ends with the right result |
//! | `checkpoints resume` | every checkpoint ends, and new ones succeed |
//! | `stores converge` | all shards have `replicas` copies again, and garbage is deleted |
//! | `detection` | stations stop waiting soon after the cluster has removed one of them |
//! | `accuracy` | no recovery without a failure, and no exclusion without a partition |
//! | `fencing` | the page server serves no station that the cluster has removed |
//!
//! Source: completeness and accuracy of failure detectors, in Chandra and Toueg, "Unreliable
//! failure detectors for reliable distributed systems", JACM 43(2), 1996.

use std::collections::BTreeMap;

use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::team_checkpoint::TeamCheckpointResponse;

use crate::oracle::{Result, require};

/// Number of failure timeouts within which every fault is detected. A stalled link takes the
/// longest, eight timeouts.
const SETTLE_TIMEOUTS: u64 = 12;
/// Number of failure timeouts within which every station learns of a removal. A station may first
/// have to notice that its own session is half-open.
const DETECTION_TIMEOUTS: u64 = 3;
/// Number of failure timeouts within which the stores converge. A copy may first time out on two
/// sources, after five timeouts each.
const CONVERGE_TIMEOUTS: u64 = 15;
/// Number of failure timeouts within which the job finishes, including 18 phases of up to two
/// timeouts each.
const FINISH_TIMEOUTS: u64 = 200;

/// Ground truth about the injected faults, which the stations do not have.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    timeout: Span,
    /// When the last fault ends.
    faults_end: Time,
    /// End time of the last fault that may trigger recovery.
    failures_end: Option<Time>,
    /// Consecutive checkpoints that failed although there was no fault.
    failed_checkpoints: u32,
    /// Whether the first checkpoint request on each connection came from a removed station.
    is_fenced: BTreeMap<ConnectionId, bool>,
}

impl Liveness {
    pub(crate) fn new(timeout: Span) -> Self {
        Self {
            timeout,
            ..Self::default()
        }
    }

    /// Records a fault that lasts until `end` and must not trigger recovery.
    pub(crate) fn delay(&mut self, now: Time, end: Time) {
        // If an earlier failure may still be undetected, this fault can delay its detection, so
        // recovery remains justified until `end`.
        if !self.is_settled(now) {
            self.failure(end);
        }
        self.faults_end = self.faults_end.max(end);
    }

    /// Records a fault that lasts until `end` and may trigger recovery.
    pub(crate) fn failure(&mut self, end: Time) {
        self.faults_end = self.faults_end.max(end);
        self.failures_end = self.failures_end.max(Some(end));
    }

    fn is_settled(&self, now: Time) -> bool {
        let settle = Span(self.timeout.0 * SETTLE_TIMEOUTS);
        self.failures_end.is_none_or(|end| now > end + settle)
    }

    /// Returns whether at most `timeouts` failure timeouts have passed since `start` or since the
    /// end of the faults, whichever is later.
    fn is_within(&self, now: Time, start: Time, timeouts: u64) -> bool {
        now.since(start.max(self.faults_end)).0 <= self.timeout.0 * timeouts
    }

    /// Checks a job that has not finished yet.
    pub(crate) fn job_runs(&self, now: Time, state: impl Fn() -> String) -> Result<()> {
        let is_in_time = self.is_within(now, Time(0), FINISH_TIMEOUTS);
        require!(is_in_time, in "job finishes", "still running long after the faults: {}", state());
        Ok(())
    }

    /// Checks the stores of a team that finished at `finished`, while they still have a `problem`.
    pub(crate) fn stores_converge(&self, now: Time, finished: Time, problem: &str) -> Result<()> {
        let is_in_time = self.is_within(now, finished, CONVERGE_TIMEOUTS);
        require!(is_in_time, in "stores converge", "{problem}, long after the faults");
        Ok(())
    }

    /// Checks a checkpoint that began at `start` and has not ended yet.
    pub(crate) fn checkpoint_runs(&self, now: Time, start: Time) -> Result<()> {
        let is_in_time = self.is_within(now, start, SETTLE_TIMEOUTS);
        require!(is_in_time, in "checkpoints resume", "one still runs long after the faults");
        Ok(())
    }

    /// Checks the outcome of a checkpoint that began at `start`. The first one after a fault may
    /// fail, because that is how a station learns that an acknowledgment was lost.
    pub(crate) fn checkpoint_ended(&mut self, start: Time, is_committed: bool) -> Result<()> {
        let is_unexplained = !is_committed && start > self.faults_end && self.is_settled(start);
        self.failed_checkpoints += 1;
        if !is_unexplained {
            self.failed_checkpoints = 0;
        }
        require!(self.failed_checkpoints < 2, in "checkpoints resume", "two in a row have failed");
        Ok(())
    }

    /// Checks a station that still waits for its team, which lost a member at `removed`.
    pub(crate) fn station_waits(&self, now: Time, station: usize, removed: Time) -> Result<()> {
        let is_in_time = self.is_within(now, removed, DETECTION_TIMEOUTS);
        require!(is_in_time, in "detection", "station {station} still waits long after a removal");
        Ok(())
    }

    /// Checks a station that leaves its team.
    pub(crate) fn station_leaves(&self, now: Time, station: usize, reason: &str) -> Result<()> {
        let has_failure = !self.is_settled(now);
        require!(has_failure, in "accuracy", "{station} leaves without a failure: {reason}");
        Ok(())
    }

    /// Checks a station that leaves the cluster because it cannot reach a peer. That is justified
    /// only by a partition: the crash of one host must not remove a second, healthy host.
    pub(crate) fn station_is_excluded(&self, station: usize, was_partitioned: bool) -> Result<()> {
        require!(was_partitioned, in "accuracy", "{station} is excluded for a peer's crash");
        Ok(())
    }

    /// Records that a checkpoint request reaches the page server.
    pub(crate) fn request_arrives(&mut self, id: ConnectionId, is_removed: bool) {
        self.is_fenced.entry(id).or_insert(is_removed);
    }

    /// Checks a response of the page server. Returns whether it fences a station.
    pub(crate) fn check_response(
        &self,
        connection: ConnectionId,
        response: &TeamCheckpointResponse,
    ) -> Result<bool> {
        let is_fenced = self.is_fenced.get(&connection) == Some(&true);
        let is_rejection = matches!(response, TeamCheckpointResponse::Fatal(_));
        let is_allowed = !is_fenced || is_rejection;
        require!(is_allowed, in "fencing", "a removed station is served on {connection:?}");
        Ok(is_fenced)
    }
}
