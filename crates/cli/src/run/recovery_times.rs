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
use crate::units::millis;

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

/// One injected kill or stop, and the recovery from it.
#[derive(Debug, Clone, Serialize)]
pub(super) struct FaultRecord {
    /// Time of the fault, since the program's setup.
    pub(super) at_s: f64,
    pub(super) kind: FaultKind,
    #[serde(serialize_with = "super::stats::as_text")]
    pub(super) member: MemberId,
    pub(super) pid: i32,
    pub(super) state: MemberState,
    pub(super) term_before: u64,
    #[serde(flatten)]
    pub(super) recovery: Recovery,
    #[serde(skip)]
    pub(super) injected_at: Instant,
}

/// The recovery from one fault. A value is `None` if the event was not observed before the run
/// ended.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Recovery {
    /// Time from SIGSTOP to SIGCONT. `None` if the process was killed instead.
    pub(super) resumed_after_ms: Option<f64>,
    /// Time from the fault until the replacement process reported that it was ready.
    pub(super) ready_after_ms: Option<f64>,
    /// Time from the fault until a later commit by any station was observed.
    pub(super) any_commit_after_ms: Option<f64>,
    /// Time from the fault until the replacement's first commit was observed. `None` for a page
    /// server, and for a station that finds no work.
    pub(super) own_commit_after_ms: Option<f64>,
    /// The term in which the replacement became ready.
    pub(super) term_after: Option<u64>,
    /// Number of log records that a restarted page server replayed.
    pub(super) records_replayed: Option<u64>,
    /// Whether a restarted page server lost acknowledged commits and started a new generation.
    pub(super) rolled_back: Option<bool>,
    /// The latest commit in the first status after the fault. Used only while the term is
    /// unchanged.
    #[serde(skip)]
    baseline_commit: Option<u64>,
    /// Incarnation of the replacement station.
    #[serde(skip)]
    incarnation: Option<u64>,
    /// Set if the victim was resumed and then hit by another fault. The victim's next restart is
    /// attributed to that later fault.
    #[serde(skip)]
    is_superseded: bool,
}

impl FaultRecord {
    /// Records that a process of the fault's member has become ready in `term`.
    fn on_ready(&mut self, at: Instant, ready: &Ready, term: u64) {
        let Some(after) = at.checked_duration_since(self.injected_at) else {
            return; // This report came from the victim, just before the fault.
        };
        // If the victim was stopped during its startup and then resumed, its ready message only
        // completes that startup and does not count as a recovery from this fault.
        let is_first_report = matches!(self.state, MemberState::Starting | MemberState::Recovering);
        let recovery = &mut self.recovery;
        if recovery.is_superseded || (recovery.resumed_after_ms.is_some() && is_first_report) {
            return;
        }
        recovery.ready_after_ms.get_or_insert(millis(after));
        recovery.term_after.get_or_insert(term);
        match ready {
            Ready::Station { incarnation, .. } => recovery.incarnation = Some(*incarnation),
            Ready::PageServer(server) => {
                recovery.records_replayed.get_or_insert(server.records);
                recovery.rolled_back.get_or_insert(server.rolled_back);
            }
            Ready::Store { .. } => {}
        }
    }

    /// Records the first commits after the fault that `status`, received `at` an instant, shows.
    fn status(&mut self, at: Instant, status: &Status) {
        let recovery = &mut self.recovery;
        let after_ms = millis(at - self.injected_at);
        // A leader counts its commits from the start of its term.
        let has_commit = if status.term > self.term_before {
            status.commits > 0
        } else {
            status.commit > *recovery.baseline_commit.get_or_insert(status.commit)
        };
        if has_commit {
            recovery.any_commit_after_ms.get_or_insert(after_ms);
        }
        let mut stations = status.stations.iter();
        if stations.any(|it| Some(it.incarnation) == recovery.incarnation && it.commits > 0) {
            recovery.own_commit_after_ms.get_or_insert(after_ms);
        }
    }

    /// Returns whether any recovery time of this fault may still be measured at `now`.
    fn is_recovering(&self, now: Instant) -> bool {
        let recovery = &self.recovery;
        let elapsed = now - self.injected_at;
        let is_pending = match recovery.ready_after_ms {
            // A victim that was resumed with SIGCONT may never be replaced.
            None => recovery.resumed_after_ms.is_none(),
            Some(ready_ms) => {
                let may_commit = millis(elapsed) < ready_ms + millis(IDLE_TIMEOUT);
                may_commit && !self.member.is_server() && recovery.own_commit_after_ms.is_none()
            }
        };
        elapsed < MAX_TRACKING_TIME && (is_pending || recovery.any_commit_after_ms.is_none())
    }
}

/// All faults injected in a run, in chronological order.
#[derive(Debug, Default)]
pub(super) struct FaultLog {
    pub(super) records: Vec<FaultRecord>,
    /// Index of the first fault that may still be recovering.
    first_unrecovered: usize,
}

impl FaultLog {
    pub(super) fn push(&mut self, fault: FaultRecord) {
        for earlier in &mut self.records[self.first_unrecovered..] {
            let was_resumed = earlier.recovery.resumed_after_ms.is_some();
            earlier.recovery.is_superseded |= earlier.member == fault.member && was_resumed;
        }
        self.records.push(fault);
    }

    /// Returns the last fault that has hit the process `pid`.
    pub(super) fn last_fault(&mut self, pid: i32) -> Option<&mut FaultRecord> {
        self.records.iter_mut().rfind(|fault| fault.pid == pid)
    }

    /// Records that the stopped process `pid` was sent SIGCONT.
    pub(super) fn on_resumed(&mut self, pid: i32, at: Instant) {
        if let Some(fault) = self.last_fault(pid).filter(|it| it.kind.uses_sigstop()) {
            fault.recovery.resumed_after_ms = Some(millis(at - fault.injected_at));
        }
    }

    /// Records that a replacement process for `member` became ready in `term`.
    pub(super) fn on_ready(&mut self, member: MemberId, at: Instant, ready: &Ready, term: u64) {
        let open = self.records[self.first_unrecovered..].iter_mut();
        for fault in open.filter(|fault| fault.member == member) {
            fault.on_ready(at, ready, term);
        }
    }

    /// Updates the commit times from a status that was requested at `requested_at` and received at
    /// `at`.
    pub(super) fn status(&mut self, requested_at: Instant, at: Instant, status: &Status) {
        let open = self.records[self.first_unrecovered..].iter_mut();
        // A status that was requested before a fault may not reflect it.
        for fault in open.filter(|fault| fault.injected_at <= requested_at) {
            fault.status(at, status);
        }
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
pub(super) mod tests {
    use plurix::StationStatus;

    use super::*;

    fn status(term: u64, commit: u64, commits: u64, replacement_commits: u64) -> Status {
        let station = StationStatus {
            incarnation: 9,
            commits: replacement_commits,
            ..StationStatus::default()
        };
        Status {
            term,
            commit,
            commits,
            stations: vec![station],
            ..Status::default()
        }
    }

    pub(crate) fn killed(member: MemberId, injected_at: Instant) -> FaultLog {
        let mut faults = FaultLog::default();
        faults.push(FaultRecord {
            at_s: 1.0,
            kind: FaultKind::Repeated,
            member,
            pid: 4_194_303,
            state: MemberState::Recovering,
            term_before: 1,
            recovery: Recovery::default(),
            injected_at,
        });
        faults
    }

    #[test]
    fn first_commit_after_station_fault_is_newer_than_baseline() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut faults = killed(MemberId::Station(1), at(10));
        faults.status(at(9), at(11), &status(1, 99, 99, 0));
        for (ms, commit) in [(11, 100), (12, 100), (13, 101)] {
            assert_eq!(faults.records[0].recovery.any_commit_after_ms, None);
            faults.status(at(ms), at(ms + 1), &status(1, commit, commit, 0));
        }
        assert_eq!(faults.records[0].recovery.any_commit_after_ms, Some(4.0));
    }

    #[test]
    fn first_commit_after_server_fault_is_in_next_term() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut faults = killed(MemberId::Server(0), at(0));
        faults.status(at(20), at(21), &status(2, 100, 0, 0));
        assert_eq!(faults.records[0].recovery.any_commit_after_ms, None);
        faults.status(at(22), at(23), &status(2, 101, 1, 0));
        assert_eq!(faults.records[0].recovery.any_commit_after_ms, Some(23.0));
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
            let ready = Ready::Station {
                station: 1,
                incarnation: 9,
            };
            // The victim's own report, from before the fault, is ignored.
            faults.on_ready(member, begin - Duration::from_millis(1), &ready, 1);
            assert_eq!(faults.records[0].recovery.ready_after_ms, None);
            faults.on_ready(member, at(12), &ready, 1);
            faults.status(at(13), at(14), &status(1, 102, 102, commits));
            assert_eq!(faults.records[0].recovery.ready_after_ms, Some(12.0));
            assert_eq!(faults.records[0].recovery.own_commit_after_ms, expected);
            assert_eq!(faults.any_recovering(at(100)), commits == 0);
            assert!(!faults.any_recovering(at(600)));
        }
    }
}
