//! The report of a `--chaos` run: the recovery times of each injected fault, and percentiles by
//! kind of fault.

use std::collections::BTreeMap;
use std::fmt;

use plurix_launcher::MemberId;
use serde::Serialize;

use super::chaos::{ChaosSchedule, FaultKind};
use super::recovery_times::{FaultRecord, MemberState, Recovery};
use super::stats::TimePercentiles;
use crate::table;
use crate::units::{format_count, format_seconds, or_dash};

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
    fn new((kind, faults): (&'static str, Vec<&Recovery>)) -> Self {
        Self {
            kind,
            count: faults.len(),
            ready: TimePercentiles::of(faults.iter().map(|it| it.ready_after_ms)),
            any_commit: TimePercentiles::of(faults.iter().map(|it| it.any_commit_after_ms)),
            own_commit: TimePercentiles::of(faults.iter().map(|it| it.own_commit_after_ms)),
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

impl ChaosReport {
    /// Groups the injected `faults` by kind, and summarizes their recovery times.
    pub(super) fn new(chaos: &ChaosSchedule, faults: &[FaultRecord]) -> Self {
        let mut by_kind = BTreeMap::<_, Vec<_>>::new();
        let mut rollbacks = 0;
        for fault @ FaultRecord { recovery, .. } in faults {
            by_kind.entry(category(fault)).or_default().push(recovery);
            if recovery.rolled_back == Some(true) {
                rollbacks += 1;
            }
        }
        Self {
            seed: chaos.seed,
            duration_s: chaos.duration.as_secs_f64(),
            interval_s: chaos.interval.as_secs_f64(),
            ended_early: chaos.next_due().is_some(),
            rollbacks,
            by_kind: by_kind.into_iter().map(KindSummary::new).collect(),
            faults: faults.to_vec(),
        }
    }

    /// Returns the two lines that summarize the faults and the rollbacks.
    fn heading(&self) -> String {
        let faults = match self.faults.len() {
            1 => "1 fault".to_owned(),
            count => format!("{count} faults"),
        };
        let rollbacks = match self.rollbacks {
            0 => "no rollbacks".to_owned(),
            count => format!("ROLLED BACK {count} times"),
        };
        let early = if self.ended_early {
            "; ended early because the program finished"
        } else {
            ""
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
        let slowness = |it: &Recovery| match (it.ready_after_ms, it.any_commit_after_ms) {
            (Some(ready), Some(any)) => ready.max(any),
            (None, Some(any)) if it.resumed_after_ms.is_some() => any,
            _ => f64::INFINITY,
        };
        faults.sort_by(|a, b| slowness(&b.recovery).total_cmp(&slowness(&a.recovery)));
        faults.truncate(MAX_FAULTS_SHOWN);
        faults.sort_by(|a, b| a.at_s.total_cmp(&b.at_s));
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

/// Returns the cells of one fault in the text report.
fn row(fault: &FaultRecord) -> Vec<String> {
    let state = match fault.state {
        MemberState::Working => "running",
        MemberState::Leading => "leader",
        MemberState::Following => "follower",
        MemberState::Starting => "starting",
        MemberState::Recovering => "restarting",
    };
    let recovery = &fault.recovery;
    let before = fault.term_before;
    let term = match recovery.term_after {
        Some(after) if after != before => format!("{before}\u{2192}{after}"),
        _ => before.to_string(),
    };
    vec![
        format!("{:.*}", if fault.at_s < 100.0 { 2 } else { 1 }, fault.at_s),
        fault.kind.name().to_owned(),
        fault.member.to_string().replace("page ", ""),
        fault.pid.to_string(),
        state.to_owned(),
        format_ms(recovery.ready_after_ms),
        format_ms(recovery.any_commit_after_ms),
        format_ms(recovery.own_commit_after_ms),
        term,
        or_dash(
            recovery
                .records_replayed
                .map(|it| format_count(it as f64).replace(' ', "")),
        ),
    ]
}

fn summary_row(summary: &KindSummary) -> Vec<String> {
    let mut cells = vec![summary.kind.to_owned(), summary.count.to_string()];
    let ready = summary.ready.map(|it| [it.p50_ms, it.p99_ms, it.max_ms]);
    cells.extend([0, 1, 2].map(|index| format_ms(ready.map(|it| it[index]))));
    for times in [summary.any_commit, summary.own_commit] {
        cells.extend([times.map(|it| it.p50_ms), times.map(|it| it.max_ms)].map(format_ms));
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
        let faults = table::format(header, shown.into_iter().map(row)).join("\n");
        let header = "fault|count|ready p50|p99|max|any p50|max|own p50|max";
        let kinds = table::format(header, self.by_kind.iter().map(summary_row)).join("\n");
        write!(f, "\n{faults}\n{LEGEND}\n\n{kinds}")
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::super::recovery_times::tests::killed;
    use super::*;

    fn report(count: usize) -> ChaosReport {
        let fault = |number: usize| {
            let member = [MemberId::Server(0), MemberId::Station(1)][number % 2];
            let mut fault = killed(member, Instant::now()).records.remove(0);
            fault.at_s = number as f64;
            fault.term_before = 9;
            let recovery = &mut fault.recovery;
            recovery.ready_after_ms = Some(1000.0 + fault.at_s);
            recovery.any_commit_after_ms = Some(99.94);
            recovery.term_after = Some(10);
            recovery.records_replayed = Some(999_000);
            fault
        };
        let faults: Vec<_> = (0..count).map(fault).collect();
        let all = faults.iter().map(|it| &it.recovery).collect();
        ChaosReport {
            seed: 999_999,
            duration_s: 30.0,
            interval_s: 0.25,
            ended_early: true,
            rollbacks: 0,
            by_kind: vec![KindSummary::new(("while recovering", all))],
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
