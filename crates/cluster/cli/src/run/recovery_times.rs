//! Measures how long the cluster takes to recover from each injected fault.
//!
//! ```text
//!   fault ──────► replacement process is ready ──────► first commit by the replacement
//!     └───────────────► first commit by any station
//! ```
//!
//! A process reports its own readiness. Commits are detected by the launcher's probe,
//! which polls the leader, so the recorded time can be late by one polling interval plus one
//! request.

use std::time::{Duration, Instant};

use plurix::Status;
use plurix_launcher::MemberId;
use serde::Serialize;

use super::chaos::FaultKind;
use crate::reporter::ready::Ready;

/// A replacement station that has not committed within this time of becoming ready is assumed to
/// have no work.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum time after a fault for which the leader is polled at the fast rate.
const MAX_TRACKING_TIME: Duration = Duration::from_secs(20);

/// State of a member process at the time of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum MemberState {
    /// A station that has joined the cluster.
    Working,
    /// A page server that is the leader.
    Leading,
    /// A page server that is a follower.
    Following,
    /// The member's first process, which is not ready yet.
    Starting,
    /// A restarted process that is not ready yet.
    Recovering,
}

/// One injected kill or stop, and its recovery times. Field names end in their unit. A time is
/// `None` if the event was not observed before the run ended.
#[derive(Debug, Clone, Serialize)]
pub(super) struct FaultRecord {
    /// Time of the fault, since the program's setup.
    pub(super) at_s: f64,
    pub(super) kind: FaultKind,
    #[serde(serialize_with = "super::stats::as_text")]
    pub(super) member: MemberId,
    pub(super) pid: i32,
    pub(super) state: MemberState,
    /// Time from SIGSTOP to SIGCONT. `None` if the process was killed instead.
    pub(super) resumed_after_ms: Option<f64>,
    /// Time from the fault until the replacement process reported that it was ready.
    pub(super) ready_after_ms: Option<f64>,
    /// Time from the fault until a later commit by any station was observed.
    pub(super) any_commit_after_ms: Option<f64>,
    /// Time from the fault until the replacement's first commit was observed. `None` for a page
    /// server, and for a station that finds no work.
    pub(super) own_commit_after_ms: Option<f64>,
    pub(super) term_before: u64,
    /// The term in which the replacement became ready.
    pub(super) term_after: Option<u64>,
    /// Number of log records that a restarted page server replayed.
    pub(super) records_replayed: Option<u64>,
    pub(super) replay_ms: Option<f64>,
    /// Whether a restarted page server lost acknowledged commits and started a new generation.
    pub(super) rolled_back: Option<bool>,
    #[serde(skip)]
    injected_at: Instant,
    #[serde(skip)]
    tracking: RecoveryTracking,
}

/// State for detecting the recovery from one fault.
#[derive(Debug, Clone, Default)]
struct RecoveryTracking {
    ready_at: Option<Instant>,
    /// The latest commit in the first status after the fault. Used only while the term is
    /// unchanged.
    baseline_commit: Option<u64>,
    /// Incarnation of the replacement station.
    incarnation: Option<u64>,
    /// Set if the victim was resumed and then hit by another fault. The victim's next restart is
    /// attributed to that later fault.
    is_superseded: bool,
}

impl FaultRecord {
    pub(super) fn new(
        at: Instant,
        at_s: f64,
        (member, pid): (MemberId, i32),
        kind: FaultKind,
        state: MemberState,
        term: u64,
    ) -> Self {
        Self {
            at_s,
            kind,
            member,
            pid,
            state,
            resumed_after_ms: None,
            ready_after_ms: None,
            any_commit_after_ms: None,
            own_commit_after_ms: None,
            term_before: term,
            term_after: None,
            records_replayed: None,
            replay_ms: None,
            rolled_back: None,
            injected_at: at,
            tracking: RecoveryTracking::default(),
        }
    }

    fn after_ms(&self, at: Instant) -> f64 {
        at.saturating_duration_since(self.injected_at).as_secs_f64() * 1e3
    }

    fn on_ready(&mut self, at: Instant, ready: &Ready, term: u64) {
        if at < self.injected_at {
            return; // This report came from the victim, just before the fault.
        }
        // If the victim was stopped during its startup and then resumed, its ready message only
        // completes that startup and does not count as a recovery from this fault.
        let is_first_report = matches!(self.state, MemberState::Starting | MemberState::Recovering);
        if self.tracking.is_superseded || (self.resumed_after_ms.is_some() && is_first_report) {
            return;
        }
        if self.tracking.ready_at.is_none() {
            self.tracking.ready_at = Some(at);
            self.ready_after_ms = Some(self.after_ms(at));
            self.term_after = Some(term);
        }
        match ready {
            Ready::Station(station) => self.tracking.incarnation = Some(station.incarnation),
            Ready::PageServer(server) if self.records_replayed.is_none() => {
                self.records_replayed = Some(server.records);
                self.replay_ms = Some(server.replay_ms);
                self.rolled_back = Some(server.rolled_back);
            }
            Ready::PageServer(_) | Ready::Store(_) => {}
        }
    }

    fn status(&mut self, requested_at: Instant, at: Instant, status: &Status) {
        // A status that was requested before the fault may not reflect it.
        if requested_at < self.injected_at {
            return;
        }
        if self.any_commit_after_ms.is_none() {
            let is_seen = if status.term > self.term_before {
                status.commits > 0
            } else {
                status.commit > *self.tracking.baseline_commit.get_or_insert(status.commit)
            };
            self.any_commit_after_ms = is_seen.then(|| self.after_ms(at));
        }
        if self.own_commit_after_ms.is_none()
            && let Some(incarnation) = self.tracking.incarnation
        {
            let mut stations = status.stations.iter();
            let own = stations.find(|station| station.incarnation == incarnation);
            let is_seen = own.is_some_and(|station| station.commits > 0);
            self.own_commit_after_ms = is_seen.then(|| self.after_ms(at));
        }
    }

    /// Returns whether any recovery time of this fault may still be measured at `now`.
    fn is_recovering(&self, now: Instant) -> bool {
        if now >= self.injected_at + MAX_TRACKING_TIME {
            return false;
        }
        let ready_at = self.tracking.ready_at;
        if self.resumed_after_ms.is_some() && ready_at.is_none() {
            // A victim that was resumed with SIGCONT may never be replaced, so wait only for the
            // next commit.
            return self.any_commit_after_ms.is_none();
        }
        let is_own_due = !self.member.is_server()
            && self.own_commit_after_ms.is_none()
            && ready_at.is_none_or(|at| now < at + IDLE_TIMEOUT);
        is_own_due || self.ready_after_ms.is_none() || self.any_commit_after_ms.is_none()
    }
}

/// All faults injected in a run, in chronological order.
#[derive(Debug, Default)]
pub(super) struct FaultLog {
    records: Vec<FaultRecord>,
    /// Index of the first fault that may still be recovering.
    first_unrecovered: usize,
}

impl FaultLog {
    pub(super) fn all(&self) -> &[FaultRecord] {
        &self.records
    }

    pub(super) fn push(&mut self, fault: FaultRecord) {
        for earlier in &mut self.records[self.first_unrecovered..] {
            earlier.tracking.is_superseded |=
                earlier.member == fault.member && earlier.resumed_after_ms.is_some();
        }
        self.records.push(fault);
    }

    /// Returns when the process `pid` was last hit by a fault.
    pub(super) fn injected_at(&self, pid: i32) -> Option<Instant> {
        let last = self.records.iter().rfind(|fault| fault.pid == pid);
        last.map(|fault| fault.injected_at)
    }

    /// Records that the stopped process `pid` was sent SIGCONT.
    pub(super) fn on_resumed(&mut self, pid: i32, at: Instant) {
        let last = self.records.iter_mut().rfind(|fault| fault.pid == pid);
        if let Some(fault) = last.filter(|fault| fault.kind.uses_sigstop()) {
            fault.resumed_after_ms = Some(fault.after_ms(at));
        }
    }

    /// Records that a replacement process for `member` became ready in `term`.
    pub(super) fn on_ready(&mut self, member: MemberId, at: Instant, ready: &Ready, term: u64) {
        let open = self.records[self.first_unrecovered..].iter_mut();
        let of_member = open.filter(|fault| fault.member == member);
        of_member.for_each(|fault| fault.on_ready(at, ready, term));
    }

    /// Updates the commit times from a status that was requested at `requested_at` and received at
    /// `at`.
    pub(super) fn status(&mut self, requested_at: Instant, at: Instant, status: &Status) {
        let open = self.records[self.first_unrecovered..].iter_mut();
        open.for_each(|fault| fault.status(requested_at, at, status));
    }

    /// Returns whether the cluster is still recovering from any fault at `now`.
    pub(super) fn any_recovering(&mut self, now: Instant) -> bool {
        let open = &self.records[self.first_unrecovered..];
        let recovered = open.iter().take_while(|fault| !fault.is_recovering(now));
        self.first_unrecovered += recovered.count();
        self.first_unrecovered < self.records.len()
    }
}

#[cfg(test)]
mod tests {
    use plurix::StationStatus;

    use super::*;
    use crate::reporter::ready::StationReady;

    fn status(term: u64, commit: u64, commits: u64, replacement_commits: u64) -> Status {
        let mut status = Status::default();
        (status.term, status.commit, status.commits) = (term, commit, commits);
        let mut station = StationStatus::default();
        (station.incarnation, station.commits) = (9, replacement_commits);
        status.stations = vec![station];
        status
    }

    fn killed(member: MemberId, at: Instant) -> FaultLog {
        let mut faults = FaultLog::default();
        let (kind, state) = (FaultKind::One, MemberState::Working);
        faults.push(FaultRecord::new(at, 1.0, (member, 7), kind, state, 1));
        faults
    }

    #[test]
    fn first_commit_after_station_fault_is_newer_than_baseline() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut faults = killed(MemberId::Station(1), at(10));
        faults.status(at(9), at(11), &status(1, 99, 99, 0));
        for (ms, commit) in [(11, 100), (12, 100), (13, 101)] {
            assert_eq!(faults.all()[0].any_commit_after_ms, None);
            faults.status(at(ms), at(ms + 1), &status(1, commit, commit, 0));
        }
        assert_eq!(faults.all()[0].any_commit_after_ms, Some(4.0));
    }

    #[test]
    fn first_commit_after_server_fault_is_in_next_term() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut faults = killed(MemberId::Server(0), at(0));
        faults.status(at(20), at(21), &status(2, 100, 0, 0));
        assert_eq!(faults.all()[0].any_commit_after_ms, None);
        faults.status(at(22), at(23), &status(2, 101, 1, 0));
        assert_eq!(faults.all()[0].any_commit_after_ms, Some(23.0));
    }

    #[test]
    fn station_has_recovered_when_it_commits_or_stays_idle() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let member = MemberId::Station(1);
        for (commits, expected) in [(1, Some(14.0)), (0, None)] {
            let mut faults = killed(member, at(0));
            faults.status(at(1), at(2), &status(1, 100, 100, 0));
            faults.status(at(2), at(3), &status(1, 101, 101, 0));
            assert!(faults.any_recovering(at(3)));
            let ready = Ready::Station(StationReady {
                station: 1,
                incarnation: 9,
            });
            // The victim's own report, from before the fault, is ignored.
            faults.on_ready(member, begin - Duration::from_millis(1), &ready, 1);
            assert_eq!(faults.all()[0].ready_after_ms, None);
            faults.on_ready(member, at(12), &ready, 1);
            faults.status(at(13), at(14), &status(1, 102, 102, commits));
            assert_eq!(faults.all()[0].ready_after_ms, Some(12.0));
            assert_eq!(faults.all()[0].own_commit_after_ms, expected);
            assert_eq!(faults.any_recovering(at(100)), commits == 0);
            assert!(!faults.any_recovering(at(600)));
        }
    }
}
