//! Reports what a run that makes no progress is waiting for.

use std::time::Duration;

use plurix::Status;

use crate::clock::format_duration;
use crate::cluster::is_connected;

/// Time without progress before the first report. The interval doubles after each report.
const REPORT_AFTER: Duration = Duration::from_secs(7);
/// A status that is older than this no longer shows that there is a leader.
const STATUS_AGE_MAX: Duration = Duration::from_secs(4);

/// Tracks progress and the cluster's status. Times are those of an
/// [`ActiveClock`](super::clock::ActiveClock).
#[derive(Debug)]
pub(crate) struct StallDetector {
    /// Number of stations that the run needs.
    stations: u32,
    /// Number of finished units of work when progress was last seen, at time `since`. Commits do
    /// not count as progress, because a blocked team keeps committing its statistics.
    progress: u64,
    since: Duration,
    /// Length of the stall at which the next report is due.
    report_after: Duration,
    /// The latest status, and when it arrived.
    status: Option<(Duration, Status)>,
    /// Why the latest status request failed.
    error: Option<String>,
}

/// What a stalled run is waiting for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StallReport {
    pub(crate) text: String,
    /// `false` if the cluster is healthy, so the program may just be computing.
    pub(crate) is_fault: bool,
}

impl StallDetector {
    /// Creates a detector that reports when a run makes no progress. `stations` is the number of
    /// stations that must be connected for the cluster to count as healthy.
    pub(crate) fn new(stations: u32) -> Self {
        Self {
            stations,
            progress: 0,
            since: Duration::ZERO,
            report_after: REPORT_AFTER,
            status: None,
            error: None,
        }
    }

    /// Forgets the cluster's status, and measures the next stall from `now`.
    pub(crate) fn reset(&mut self, now: Duration) {
        *self = Self::new(self.stations);
        self.since = now;
    }

    /// Returns the latest status, however old it is.
    pub(crate) fn latest_status(&self) -> Option<&Status> {
        self.status.as_ref().map(|(_, status)| status)
    }

    pub(crate) fn on_status(&mut self, now: Duration, status: Status) {
        self.status = Some((now, status));
        self.error = None;
    }

    pub(crate) fn on_error(&mut self, error: String) {
        self.error = Some(error);
    }

    /// Records `progress`, the number of finished units of work, and returns a report for the user
    /// if that number has not changed for a while.
    pub(crate) fn take_report(&mut self, now: Duration, progress: u64) -> Option<StallReport> {
        if progress != self.progress {
            self.progress = progress;
            self.since = now;
            self.report_after = REPORT_AFTER;
        }
        let stalled = format_duration(self.take_due_stall(now)?);
        let fault = self.fault(now);
        Some(StallReport {
            text: match &fault {
                Some(reason) => format!("no progress for {stalled}: {reason}"),
                None => format!("the program has been working on one step for {stalled}"),
            },
            is_fault: fault.is_some(),
        })
    }

    /// Returns the length of the current stall if a report about it is due, and then doubles the
    /// length at which the next report is due.
    pub(crate) fn take_due_stall(&mut self, now: Duration) -> Option<Duration> {
        let stalled = now - self.since;
        if stalled < self.report_after {
            return None;
        }
        self.report_after *= 2;
        Some(stalled)
    }

    /// Describes why the cluster cannot make progress: no leader has answered recently, or stations
    /// are not connected. Returns `None` if the cluster is healthy.
    pub(crate) fn fault(&self, now: Duration) -> Option<String> {
        let status = self.status.as_ref();
        let Some((_, status)) = status.filter(|(at, _)| now - *at <= STATUS_AGE_MAX) else {
            let error = self.error.as_deref().unwrap_or("no response");
            return Some(format!("waiting for a page server leader ({error})"));
        };
        let missing = (1..=self.stations).filter(|number| !is_connected(status, *number));
        let missing: Vec<_> = missing.map(|number| format!("station {number}")).collect();
        (!missing.is_empty()).then(|| format!("waiting for {} to join", missing.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use plurix::StationStatus;

    use super::*;

    #[test]
    fn a_stall_is_reported_with_its_cause_at_growing_intervals() {
        let seconds = Duration::from_secs;
        let mut stall = StallDetector::new(2);
        stall.on_error("connection refused".to_owned());
        assert_eq!(stall.take_report(seconds(6), 0), None);
        let report = stall.take_report(seconds(8), 0).unwrap();
        assert!(report.is_fault && report.text.contains("connection refused"));
        assert_eq!(stall.take_report(seconds(9), 0), None);

        let connected = |station| StationStatus {
            station,
            connected: true,
            ..StationStatus::default()
        };
        let mut status = Status::default();
        status.stations.push(connected(1));
        stall.on_status(seconds(14), status.clone());
        let report = stall.take_report(seconds(15), 0).unwrap();
        assert!(report.is_fault && report.text.contains("station 2"));

        assert_eq!(stall.take_report(seconds(30), 1), None);
        status.stations.push(connected(2));
        stall.on_status(seconds(37), status);
        assert!(!stall.take_report(seconds(38), 1).unwrap().is_fault);
    }
}
