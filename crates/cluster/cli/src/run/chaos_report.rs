//! The report of a `--chaos` run: the recovery times of each injected fault, and percentiles by
//! kind of fault.

use std::fmt;

use plurix_launcher::MemberId;
use serde::Serialize;

use super::chaos::{ChaosSchedule, FaultKind};
use super::recovery_times::{FaultRecord, MemberState};
use super::stats::TimePercentiles;
use crate::table;
use crate::units::{format_seconds, or_dash};

/// Maximum number of faults in the text report, which shows the slowest recoveries. The JSON report
/// has all faults.
const MAX_FAULTS_SHOWN: usize = 40;
const LEGEND: &str = "\
time: seconds since setup; state: of the victim; log: records replayed
ready: ms from the fault until the replacement process was ready
any, own: ms until the first commit by any station, and by the replacement
The leader is polled every millisecond; detecting a commit takes two polls.
pause, stall and hang send SIGSTOP; a resumed process may not be replaced.";

/// The report of a `--chaos` run. Field names end in their unit.
#[derive(Debug, Serialize)]
pub(super) struct ChaosReport {
    pub(super) seed: u64,
    pub(super) duration_s: f64,
    pub(super) interval_s: f64,
    /// Set if the program finished before all faults were injected.
    pub(super) ended_early: bool,
    /// Number of page server restarts that lost acknowledged commits.
    pub(super) rollbacks: usize,
    pub(super) by_kind: Vec<KindSummary>,
    pub(super) faults: Vec<FaultRecord>,
}

/// Recovery time percentiles for one category of faults.
#[derive(Debug, Serialize)]
pub(super) struct KindSummary {
    pub(super) kind: &'static str,
    pub(super) count: usize,
    pub(super) ready: Option<TimePercentiles>,
    pub(super) any_commit: Option<TimePercentiles>,
    pub(super) own_commit: Option<TimePercentiles>,
}

impl KindSummary {
    fn new(kind: &'static str, faults: &[&FaultRecord]) -> Self {
        Self {
            kind,
            count: faults.len(),
            ready: TimePercentiles::of(faults.iter().map(|fault| fault.ready_after_ms)),
            any_commit: TimePercentiles::of(faults.iter().map(|fault| fault.any_commit_after_ms)),
            own_commit: TimePercentiles::of(faults.iter().map(|fault| fault.own_commit_after_ms)),
        }
    }
}

/// Returns the category under which a fault is summarized.
fn category(fault: &FaultRecord) -> &'static str {
    match (fault.kind, fault.state, fault.member) {
        (FaultKind::Pause, ..) => "paused",
        (FaultKind::Stall, ..) => "stalled",
        (FaultKind::Hang, ..) => "hung",
        (_, MemberState::Recovering, _) => "while recovering",
        (FaultKind::Two, ..) => "two processes",
        (FaultKind::All, ..) => "all processes",
        (_, _, MemberId::Server(_)) => "page server",
        (_, _, MemberId::Station(_)) => "station",
    }
}

const CATEGORIES: [&str; 8] = [
    "station",
    "page server",
    "two processes",
    "all processes",
    "while recovering",
    "paused",
    "stalled",
    "hung",
];

impl ChaosReport {
    pub(super) fn new(chaos: &ChaosSchedule, faults: &[FaultRecord]) -> Self {
        let by_kind = CATEGORIES.map(|name| {
            let of_kind: Vec<_> = faults.iter().filter(|it| category(it) == name).collect();
            KindSummary::new(name, &of_kind)
        });
        let rollbacks = faults.iter().filter(|it| it.rolled_back == Some(true));
        Self {
            seed: chaos.seed,
            duration_s: chaos.duration.as_secs_f64(),
            interval_s: chaos.interval.as_secs_f64(),
            ended_early: chaos.next_due().is_some(),
            rollbacks: rollbacks.count(),
            by_kind: by_kind.into_iter().filter(|it| it.count > 0).collect(),
            faults: faults.to_vec(),
        }
    }

    fn heading(&self) -> String {
        let faults = match self.faults.len() {
            1 => "1 fault".to_owned(),
            count => format!("{count} faults"),
        };
        let rollbacks = match self.rollbacks {
            0 => "no rollbacks".to_owned(),
            count => format!("ROLLED BACK {count} times"),
        };
        let early = match self.ended_early {
            true => "; ended early because the program finished",
            false => "",
        };
        let seed = self.seed;
        let [time, period] = [self.duration_s, self.interval_s].map(format_seconds);
        format!(
            "chaos seed {seed}: {faults} in {time}, one injection every {period}\n{rollbacks}{early}"
        )
    }

    /// Returns the faults for the text report, in chronological order.
    fn shown(&self) -> Vec<&FaultRecord> {
        let mut faults: Vec<_> = self.faults.iter().collect();
        if faults.len() > MAX_FAULTS_SHOWN {
            let slowness =
                |fault: &FaultRecord| match (fault.ready_after_ms, fault.any_commit_after_ms) {
                    (Some(ready), Some(any)) => ready.max(any),
                    (None, Some(any)) if fault.resumed_after_ms.is_some() => any,
                    _ => f64::INFINITY,
                };
            faults.sort_by(|a, b| slowness(b).total_cmp(&slowness(a)));
            faults.truncate(MAX_FAULTS_SHOWN);
            faults.sort_by(|a, b| a.at_s.total_cmp(&b.at_s));
        }
        faults
    }
}

/// Formats milliseconds for a narrow column.
fn format_ms(time: Option<f64>) -> String {
    match time {
        None => "-".to_owned(),
        Some(time) if time < 100.0 => format!("{time:.1}"),
        Some(time) => format!("{time:.0}"),
    }
}

fn row(fault: &FaultRecord) -> Vec<String> {
    let state = match fault.state {
        MemberState::Working => "running",
        MemberState::Leading => "leader",
        MemberState::Following => "follower",
        MemberState::Starting => "starting",
        MemberState::Recovering => "restarting",
    };
    let member = match fault.member {
        MemberId::Server(0) => "server".to_owned(),
        MemberId::Server(number) => format!("server {number}"),
        station @ MemberId::Station(_) => station.to_string(),
    };
    let before = fault.term_before;
    let term = match fault.term_after {
        Some(after) if after != before => format!("{before}\u{2192}{after}"),
        _ => before.to_string(),
    };
    vec![
        format_time(fault.at_s),
        fault.kind.name().to_owned(),
        member,
        fault.pid.to_string(),
        state.to_owned(),
        format_ms(fault.ready_after_ms),
        format_ms(fault.any_commit_after_ms),
        format_ms(fault.own_commit_after_ms),
        term,
        or_dash(fault.records_replayed.map(format_records)),
    ]
}

/// Formats seconds since setup, with fewer decimals from 100 s on.
fn format_time(seconds: f64) -> String {
    match seconds {
        ..100.0 => format!("{seconds:.2}"),
        _ => format!("{seconds:.1}"),
    }
}

/// Formats a record count in at most six characters.
fn format_records(records: u64) -> String {
    match records {
        ..1_000_000 => records.to_string(),
        _ => format!("{:.1}M", records as f64 / 1e6),
    }
}

fn summary_row(summary: &KindSummary) -> Vec<String> {
    let mut cells = vec![summary.kind.to_owned(), summary.count.to_string()];
    let of = |times: &Option<TimePercentiles>, pick: fn(&TimePercentiles) -> f64| {
        format_ms(times.as_ref().map(pick))
    };
    cells.push(of(&summary.ready, |times| times.p50_ms));
    cells.push(of(&summary.ready, |times| times.p99_ms));
    cells.push(of(&summary.ready, |times| times.max_ms));
    for times in [&summary.any_commit, &summary.own_commit] {
        cells.push(of(times, |times| times.p50_ms));
        cells.push(of(times, |times| times.max_ms));
    }
    cells
}

impl fmt::Display for ChaosReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.heading())?;
        if self.faults.is_empty() {
            return Ok(());
        }
        let shown = self.shown();
        if shown.len() < self.faults.len() {
            write!(f, "\nthe {} slowest recoveries:", shown.len())?;
        }
        let header = "time|fault|member|pid|state|ready|any|own|term|log";
        for line in table::format(header, shown.into_iter().map(row)) {
            write!(f, "\n{line}")?;
        }
        write!(f, "\n{LEGEND}\n")?;
        let header = "fault|count|ready p50|p99|max|any p50|max|own p50|max";
        for line in table::format(header, self.by_kind.iter().map(summary_row)) {
            write!(f, "\n{line}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    fn report(count: usize) -> ChaosReport {
        let fault = |number: usize| {
            let member = match number % 4 {
                0 => MemberId::Server(0),
                station => MemberId::Station(station as u32),
            };
            let (kind, state) = (FaultKind::Repeated, MemberState::Recovering);
            let at_s = number as f64;
            let mut fault =
                FaultRecord::new(Instant::now(), at_s, (member, 4_194_303), kind, state, 9);
            fault.ready_after_ms = Some(1000.0 + at_s);
            fault.any_commit_after_ms = Some(99.94);
            (fault.term_after, fault.records_replayed) = (Some(10), Some(999_999));
            fault
        };
        let faults: Vec<_> = (0..count).map(fault).collect();
        let all: Vec<_> = faults.iter().collect();
        ChaosReport {
            seed: 999_999,
            duration_s: 30.0,
            interval_s: 0.25,
            ended_early: true,
            rollbacks: 0,
            by_kind: vec![KindSummary::new("while recovering", &all)],
            faults,
        }
    }

    #[test]
    fn report_fits_in_80_columns() {
        for count in [0, 1, MAX_FAULTS_SHOWN, 90] {
            let text = report(count).to_string();
            for line in text.lines() {
                assert!(line.chars().count() <= 80, "{line}");
            }
            let shown = text.matches("restarting").count();
            assert_eq!(shown, count.min(MAX_FAULTS_SHOWN), "{text}");
        }
    }

    #[test]
    fn long_report_shows_only_the_slowest_recoveries() {
        let report = report(MAX_FAULTS_SHOWN + 7);
        let shown = report.shown().into_iter().map(|fault| fault.at_s as usize);
        assert!(shown.eq(7..MAX_FAULTS_SHOWN + 7));
    }
}
