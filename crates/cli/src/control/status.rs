//! `plurix status` and `plurix top`: whether a job is protected, and what it is doing.

use std::io::IsTerminal as _;

use clap::Args;
use crossterm::cursor::MoveTo;
use crossterm::terminal::{Clear, ClearType};
use plurix::DistributionStats;
use serde::Serialize;

use super::QueryArgs;
use crate::control_directory::record::{
    Method, Process, Record, SpentTime, State, describe_transfer, unix_ms,
};
use crate::control_directory::{Directory, UPDATE_PERIOD};
use crate::quoting::quote;
use crate::units::{format_bytes, format_span};
use crate::{Exit, output, table};

/// A record lists only this many of the program's processes.
const LISTED_PROCESSES_MAX: usize = 32;

#[derive(Debug, Args)]
pub(crate) struct TopOptions {
    #[command(flatten)]
    query: QueryArgs,
    /// Print one sample and exit.
    #[arg(long)]
    once: bool,
}

/// A job's record with the conclusions from it. This is the JSON output.
#[derive(Debug, Serialize)]
pub(super) struct Summary {
    /// Whether a failure loses only the work since a recent checkpoint.
    is_protected: bool,
    cause: Option<String>,
    remedy: Option<String>,
    /// [`Record::checkpointing_ms`] as a share of the run time so far.
    overhead_percent: f64,
    /// See [`estimate_slowdown`].
    slowdown_percent: Option<f64>,
    disk_bytes: u64,
    #[serde(flatten)]
    pub(super) record: Record,
    #[serde(skip)]
    dir: String,
}

impl Summary {
    /// Derives from the `record` of the job in `directory` whether it is protected, and at what
    /// cost.
    pub(super) fn new(directory: &Directory, mut record: Record) -> Self {
        let slowdown_percent = estimate_slowdown(&record);
        if matches!(
            record.state,
            State::Stopped | State::Failed | State::Finished
        ) {
            record.next_checkpoint_ms = None;
        }
        // Only the job's runs need these fields, so the JSON output omits them.
        record.answers.clear();
        record.execution = None;
        record.delivery = None;

        let dir = quote(directory.dir.as_os_str());
        let (cause, remedy) = find_problem(&record, &dir).unzip();
        // A failed job may be unable to restore its checkpoint, and a finished one has none.
        let is_resumable = !matches!(record.state, State::Failed | State::Finished);
        let run_ms = (record.work_ms + record.repeated_ms).max(1);
        let mut disk_bytes = directory.disk_bytes();
        if !record.hosts.is_empty() && record.state != State::Finished {
            // The other hosts may have the directory on their own disks.
            disk_bytes = disk_bytes.max(record.stored_bytes);
        }
        Self {
            is_protected: cause.is_none() && is_resumable,
            overhead_percent: 100.0 * record.checkpointing_ms as f64 / run_ms as f64,
            slowdown_percent,
            disk_bytes,
            cause,
            remedy,
            record,
            dir,
        }
    }

    /// Returns the most important sentence.
    pub(super) fn headline(&self) -> String {
        let record = &self.record;
        let dir = &self.dir;
        let at_risk = format_span(record.at_risk_ms);
        match (&self.cause, record.state) {
            (_, State::Finished) => format!("The job has {}.", describe_state(record)),
            (None, State::Failed) => format!(
                "The job has {}. When the cause is removed, 'plurix resume {dir}' continues it.",
                describe_state(record).replacen("failed", "stopped with an error", 1)
            ),
            (None, State::Lost) if record.owner.exists() == Some(true) => format!(
                "The job is suspended or hangs. If it is suspended, SIGCONT or 'scontrol resume' \
                 continues it. A failure now would lose {at_risk} of work."
            ),
            (Some(cause), _) => format!("The job is NOT protected: {cause}."),
            (None, State::Starting | State::Running) => {
                format!("The job is protected. A failure now would lose {at_risk} of work.")
            }
            (None, _) if record.at_risk_ms == 0 => {
                format!(
                    "The job is stopped with all work saved. 'plurix resume {dir}' continues it."
                )
            }
            (None, _) => format!(
                "The job is not running. 'plurix resume {dir}' continues it, and repeats {at_risk} \
                 of work."
            ),
        }
    }

    /// Returns the text of `plurix status`: the headline, and a table of details.
    pub(super) fn lines(&self) -> Vec<String> {
        let record = &self.record;
        let mut rows = Vec::new();
        if let Some(remedy) = &self.remedy {
            rows.push(("remedy", remedy.clone()));
        }
        if self.is_protected {
            rows.push(("survives", record.survives.join("; ")));
        } else if record.state != State::Finished {
            rows.push(("would survive", record.survives.join("; ")));
        }
        rows.push(("command", record.command.clone()));
        rows.push(("state", describe_state(record)));
        if !record.processes.is_empty() {
            rows.push(("processes", describe_processes(&record.processes)));
        }
        if let Some(distribution) = &record.distribution {
            rows.push(("speedup", describe_speedup(distribution, record.state)));
        }
        let mut work = format_span(record.work_ms);
        if !self.is_protected && record.state != State::Finished {
            let at_risk = format_span(record.at_risk_ms);
            work += &format!(", of which a failure loses {at_risk}");
        }
        let slowdown = match self.slowdown_percent {
            Some(percent) => match record.spent_time {
                SpentTime::Waits => {
                    format!("about {percent:.1} % from checkpoint pauses and file backups")
                }
                SpentTime::WholeCheckpoints => {
                    format!("about {percent:.1} % or less, from the duration of the checkpoints")
                }
            },
            None => "not measured".to_owned(),
        };
        let recoveries = match record.recoveries {
            0 => "none".to_owned(),
            count => format!(
                "{count}; {} of work repeated",
                format_span(record.repeated_ms)
            ),
        };
        rows.extend([
            ("work", work),
            ("checkpoints", describe_checkpoints(record)),
            ("slowdown", slowdown),
            ("recoveries", recoveries),
            ("disk space", format_bytes(self.disk_bytes)),
        ]);
        let mut lines = vec![self.headline(), String::new()];
        lines.extend(rows.iter().map(|(name, text)| format!("{name:14} {text}")));
        lines
    }
}

/// Estimates by how many percent checkpoints slow the job down. Returns `None` without any.
///
/// An unmodified executable reports its pauses and its waits for backups of files. A team reports
/// the whole duration of its checkpoints, so its estimate is an upper bound. These costs arise once
/// per interval, so the current interval counts in full unless the job has finished.
fn estimate_slowdown(record: &Record) -> Option<f64> {
    if record.checkpoints == 0 {
        return None;
    }
    let ahead_ms = match record.state {
        State::Finished => 0,
        _ => record.next_checkpoint_ms.unwrap_or(0),
    };
    let covered_ms = (record.work_ms + record.repeated_ms).saturating_add(ahead_ms);
    // Concurrent waits of several threads can add up to more than the run time.
    let lost_ms = record.checkpointing_ms.min(covered_ms);
    Some(100.0 * lost_ms as f64 / covered_ms.max(1) as f64)
}

/// Returns the time until the next checkpoint, if one is scheduled.
fn time_until_checkpoint_ms(record: &Record) -> Option<u64> {
    let is_scheduled = record.state == State::Running && record.obstacle.is_none();
    if is_scheduled {
        record.next_checkpoint_ms
    } else {
        None
    }
}

/// Describes the number of checkpoints, and the one that is in progress or due next.
fn describe_checkpoints(record: &Record) -> String {
    let count = record.checkpoints;
    if let Some(transfer) = record.transfer {
        format!("{count}; {}", describe_transfer(transfer))
    } else if let Some(ms) = time_until_checkpoint_ms(record) {
        format!("{count}; the next is due in {}", format_span(ms))
    } else {
        count.to_string()
    }
}

/// Describes the number of the program's processes, and their memory.
fn describe_processes(processes: &[Process]) -> String {
    let count = processes.len();
    let more = if count >= LISTED_PROCESSES_MAX {
        " or more"
    } else {
        ""
    };
    let memory = format_bytes(processes.iter().map(|it| it.resident_bytes).sum());
    format!("{count}{more}, using {memory} of memory")
}

/// Describes what a job in `state` has gained from running its threads on several stations.
fn describe_speedup(distribution: &DistributionStats, state: State) -> String {
    let factor = f64::from(distribution.speed_percent) / 100.0;
    let speed = format!("{factor:.1} times the speed of one station");
    let gain = match &distribution.bottleneck {
        None => format!("about {speed}"),
        // The estimate understates a loss, because the CPU time of page faults counts as work.
        Some(bottleneck) => format!("none (at most {speed}), because {bottleneck}"),
    };
    match (state, distribution.stations) {
        (State::Running, 1) => format!("{gain}; the threads now run on one station"),
        (State::Running, count) => format!("{gain}; the threads now run on {count} stations"),
        _ => gain,
    }
}

/// Returns why a job is not protected, and what the user can do.
fn find_problem(record: &Record, dir: &str) -> Option<(String, String)> {
    let files = record.conflicts.as_deref().unwrap_or_default();
    let (cause, remedy) = match (record.method, &record.obstacle) {
        _ if record.state == State::Finished => return None,
        (Method::Transactions, _) => return None,
        (Method::None, _) => (
            "it takes no checkpoints".to_owned(),
            "start it without --checkpoint none".to_owned(),
        ),
        _ if !files.is_empty() && record.state.is_active() => (
            format!("a rollback would conflict with another process's changes to {files}"),
            format!(
                "the next checkpoint ends the conflict, so take it with 'plurix checkpoint {dir}'; \
                 start jobs that share files with --shared PATH"
            ),
        ),
        (_, Some(cause)) if record.state.is_active() => (
            format!("checkpoints are paused: {cause}"),
            "remove the cause, after which checkpoints continue by themselves; with \
             --require-checkpoints, a job fails instead of running unprotected"
                .to_owned(),
        ),
        _ if record.checkpoints > 0 => return None,
        _ if record.state.is_active() => (
            "it has no checkpoint yet".to_owned(),
            format!("wait for the first checkpoint, or take it with 'plurix checkpoint {dir}'"),
        ),
        // The record is written only every few seconds.
        _ if record.state == State::Lost => (
            "it had no checkpoint when it last reported".to_owned(),
            format!("'plurix resume {dir}' starts the program again, unless it finds a checkpoint"),
        ),
        _ => (
            "it has ended before its first checkpoint".to_owned(),
            format!("'plurix resume {dir}' starts the program again"),
        ),
    };
    Some((cause, remedy))
}

/// Describes where the job runs, or when and how it has ended.
pub(super) fn describe_state(record: &Record) -> String {
    let host = &record.owner.host;
    let pid = record.owner.pid;
    let age = format_span(unix_ms().saturating_sub(record.updated_unix_ms));
    let error = record.error.as_deref().unwrap_or("");
    let place = match &record.hosts[..] {
        [] => format!("on {host} (process {pid})"),
        hosts => format!("on {} (process {pid} on {host})", hosts.join(", ")),
    };
    match record.state {
        State::Starting if record.work_ms > 0 => format!("recovering {place}"),
        State::Starting => format!("starting {place}"),
        State::Running => format!("running {place}"),
        State::Stopped => format!("stopped {age} ago"),
        State::Failed => format!("failed {age} ago: {error}"),
        State::Lost if record.hosts.is_empty() => {
            format!("killed or suspended; it last ran {age} ago {place}")
        }
        State::Lost => format!("unknown; it may still run {place}, but has not reported for {age}"),
        State::Finished => format!("finished with exit code {}", record.exit_code.unwrap_or(0)),
    }
}

pub(super) fn status(options: &QueryArgs) -> anyhow::Result<Exit> {
    let summary = Summary::new(&options.job, options.job.record()?);
    output::print_result(options.json, &summary, |it| {
        output::print_line(it.lines().join("\n"))
    })
}

/// Prints the job's status and its processes periodically, until the job stops.
pub(super) fn top(options: &TopOptions) -> anyhow::Result<Exit> {
    let directory = &options.query.job;
    let clear_screen = if std::io::stdout().is_terminal() && !options.once {
        format!("{}{}", Clear(ClearType::All), MoveTo(0, 0))
    } else {
        String::new()
    };
    loop {
        let summary = Summary::new(directory, directory.record()?);
        let text = if options.query.json {
            format!("{}\n", serde_json::to_string(&summary)?)
        } else {
            let status = summary.lines().join("\n");
            let processes = process_table(&summary.record.processes).join("\n");
            let screen = format!("{status}\n\n{processes}");
            format!("{clear_screen}{}\n", screen.trim_end())
        };
        let is_printed = output::print_bytes(text.as_bytes());
        if !is_printed || options.once || !summary.record.state.is_active() {
            return Ok(Exit::Done);
        }
        std::thread::sleep(UPDATE_PERIOD);
    }
}

/// Returns the lines of a table of `processes`, or none if there are no processes.
fn process_table(processes: &[Process]) -> Vec<String> {
    if processes.is_empty() {
        return Vec::new();
    }
    let rows = processes.iter().map(|process| {
        let cpu = format!("{} %", process.cpu_percent);
        let memory = format_bytes(process.resident_bytes);
        vec![process.pid.to_string(), process.name.clone(), cpu, memory]
    });
    table::format("pid|process|CPU|memory", rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summarize(state: State) -> Summary {
        let mut record = Record::new("solver".to_owned());
        record.state = state;
        record.checkpoints = 1;
        record.checkpointing_ms = 40;
        record.work_ms = 1000;
        record.next_checkpoint_ms = Some(19_000);
        Summary::new(&Directory { dir: "".into() }, record)
    }

    #[test]
    fn only_a_job_that_can_continue_is_protected() {
        for (state, is_protected) in [
            (State::Running, true),
            (State::Stopped, true),
            (State::Lost, true),
            (State::Failed, false),
            (State::Finished, false),
        ] {
            assert_eq!(summarize(state).is_protected, is_protected, "{state:?}");
        }
        let text = summarize(State::Finished).lines().join("\n");
        assert!(!text.contains("failure"), "{text}");
    }

    #[test]
    fn lost_time_is_spread_over_the_interval_until_the_job_finishes() {
        assert_eq!(summarize(State::Running).slowdown_percent, Some(0.2));
        assert_eq!(summarize(State::Stopped).slowdown_percent, Some(0.2));
        assert_eq!(summarize(State::Finished).slowdown_percent, Some(4.0));
        assert_eq!(estimate_slowdown(&Record::default()), None);
    }
}
