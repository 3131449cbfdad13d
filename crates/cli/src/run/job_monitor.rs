//! Follows a user's job in the cluster's status, reports whether it is protected, and
//! publishes its [record](crate::control_directory::record).

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use clap::ArgMatches;
use plurix::{CheckpointTiming, ProcessStats, StationStats, Status, Transfer};
use plurix_launcher::signals::IS_STOPPING;
use plurix_launcher::{Config, MemberId, Outcome, Recovery, Report, UserRequest};

use super::options::{Options, explicit_args};
use super::process_samples::ProcessSamples;
use super::progress::ProgressView;
use super::requeue::Allocation;
use crate::control_directory::record::{
    Delivery, Event, Execution, Method, Record, SpentTime, State, describe_transfer, unix_ms,
};
use crate::control_directory::{Invocation, OutputTail, Publisher, stored_record};
use crate::executable::{self, Intent, StartOptions};
use crate::quoting::quote;
use crate::units::format_span;

/// Time until the first report of a checkpoint or restore, and between further reports.
const TRANSFER_NOTICE_MS: u64 = 2000;
const TRANSFER_REPORT_MS: u64 = 5000;
/// An allocation brings progress if it saves at least this much work.
const PROGRESS_MIN_MS: u64 = 1000;
/// The history omits details that are shorter than the job's run time divided by this.
const RESOLUTION: u64 = 1000;
/// Maximum number of answers to checkpoint requests that the record keeps.
const ANSWERS_MAX: usize = 32;
/// Options that apply only to the run for which they were given.
const TRANSIENT_OPTIONS: [&str; 5] = ["--dir", "--requeue", "--kill", "--chaos", "--restore"];

/// How the run of a job has ended.
#[derive(Debug, Default)]
pub(super) struct Ending {
    pub(super) is_executable: bool,
    /// Set with `--requeue`.
    pub(super) allocation: Option<Allocation>,
    /// Whether the job has stopped because of the allocation's time limit.
    pub(super) is_expired: bool,
    pub(super) has_progressed: bool,
}

/// Maintains the record and the history of a job during one run.
#[derive(Default)]
pub(super) struct JobMonitor {
    record: Record,
    events: Vec<(u64, Event)>,
    dir: Option<PathBuf>,
    invocation: Option<Invocation>,
    tail: OutputTail,
    publisher: Option<Publisher>,
    is_set_up: bool,
    /// When the latest status has arrived.
    status_received_at: Option<Instant>,
    processes: ProcessSamples,
    /// When the program was last seen running. Such times are milliseconds since the Unix epoch.
    seen_at: u64,
    /// When the latest checkpoint was added to the history.
    checkpoint_logged_at: u64,
    /// When the next report of a long checkpoint or restore is due.
    transfer_report_at: u64,
    is_interactive: bool,
    allocation: Option<Allocation>,
    is_expired: bool,
    /// The first number of finished phases that this run has seen.
    first_done: Option<u64>,
    has_progressed: bool,
}

impl JobMonitor {
    /// Returns `None` if the run only discards the job. Connects `program` to the copy of its
    /// output in the job's directory, and tells it how the previous run has ended.
    pub(super) fn new(
        program: &mut executable::Options,
        options: &Options,
        matches: &ArgMatches,
        allocation: Option<Allocation>,
    ) -> Option<Self> {
        let tail = OutputTail::default();
        program.tail = options.dir.as_ref().map(|_| tail.clone());
        let previous = options.dir.as_deref().map(stored_record);
        program.accepts_stored_result =
            previous.is_some_and(|it| it.delivery == Some(Delivery::Interrupted));
        let invocation = match program.intent {
            Intent::Run => Some(invocation(program, matches)),
            Intent::Resume => None,
            Intent::Discard => return None,
        };
        let words = Vec::from_iter(program.command.iter().map(|it| quote(it)));
        Some(Self {
            record: Record::new(words.join(" ")),
            dir: options.dir.clone(),
            invocation,
            tail,
            is_interactive: std::io::stderr().is_terminal(),
            allocation,
            ..Self::default()
        })
    }

    /// Records the job's hosts, how it saves its work, and which failures it survives.
    pub(super) fn configure(&mut self, cluster: &Config) {
        let record = &mut self.record;
        let hosts = cluster.hosts.iter();
        record.hosts = hosts.flat_map(|it| it.names.clone()).collect();
        record.method = match cluster.settings.recovery {
            Recovery::Checkpoint => Method::Checkpoints,
            Recovery::Heap => Method::Transactions,
            Recovery::Restart => Method::None,
        };
        let host_loss = if record.hosts.len() >= 3 && cluster.page_servers >= 3 {
            "the loss of any one host".to_owned()
        } else if record.hosts.len() >= 2 {
            format!("the loss of a host other than {}", record.hosts[0])
        } else {
            "the loss of the host, if another shares the directory".to_owned()
        };
        record.survives = vec!["kills, time limits and reboots".to_owned(), host_loss];
        if cluster.settings.backup.is_some() {
            let directory_loss = "the loss of the directory, by its backup";
            record.survives.push(directory_loss.to_owned());
        }
    }

    /// Updates the record with an event that has reached the launcher `at` an instant.
    pub(super) fn on_event(
        &mut self,
        at: Instant,
        event: &plurix_launcher::Event,
        view: &ProgressView,
    ) {
        use plurix_launcher::Event::{Checkpointed, Member, Progress, SetUp};
        match event {
            SetUp(_) => self.on_set_up(view),
            _ if !self.is_set_up => return,
            plurix_launcher::Event::Status(requested_at, status) => {
                let previous = self.status_received_at.replace(at);
                let is_concurrent = previous.is_some_and(|received_at| *requested_at < received_at);
                // Several threads request the status, so an older one can arrive after a newer one.
                // It must not be taken for a restart of the program.
                if is_concurrent && self.is_behind_record(status) {
                    return;
                }
                self.on_status(status, unix_ms(), view);
            }
            Checkpointed(id, result) => {
                let answers = &mut self.record.answers;
                answers.insert(*id, result.as_ref().err().map(ToString::to_string));
                if answers.len() > ANSWERS_MAX {
                    answers.pop_first();
                }
            }
            Member(member, host, Report::Failed(cause)) => {
                let place = host.as_ref().map(|it| format!(" on {it}"));
                let role = match member {
                    MemberId::Server(_) => "stores checkpoints",
                    MemberId::Station(_) => "runs the program",
                };
                let place = place.unwrap_or_default();
                let text = format!("the process that {role}{place} has failed: {cause}");
                self.events.push((unix_ms(), Event::Message { text }));
            }
            Progress(progress, _) if self.record.method == Method::Transactions => {
                let first_done = *self.first_done.get_or_insert(progress.done);
                self.has_progressed |= progress.done > first_done;
                self.record.state = State::Running;
            }
            _ => return,
        }
        match &self.publisher {
            Some(publisher) => publisher.publish(&self.record, &mut self.events),
            None => self.events.clear(),
        }
    }

    /// Continues the record of the job's previous run, and starts to publish it.
    fn on_set_up(&mut self, view: &ProgressView) {
        self.is_set_up = true;
        let Some(dir) = &self.dir else { return };
        let record = &mut self.record;
        let seen_at = &mut self.seen_at;
        let is_original = self.invocation.is_some();
        let continued = |previous: Record| {
            *seen_at = previous.updated_unix_ms;
            if !is_original {
                record.command.clone_from(&previous.command);
            }
            record.continue_from(previous);
            record.clone()
        };
        match Publisher::start(dir, self.invocation.take(), self.tail.clone(), continued) {
            Ok(publisher) => self.publisher = Some(publisher),
            // On several hosts, this one need not have the directory.
            Err(_) if !self.record.hosts.is_empty() && !dir.exists() => {}
            Err(error) => view.announce(format_args!(
                "warning: 'plurix status {}' will not work: {error}",
                dir.display()
            )),
        }
    }

    /// Returns whether `status` shows the current execution with less run time than the record.
    fn is_behind_record(&self, status: &Status) -> bool {
        let (Some(execution), Some((incarnation, stats))) =
            (&self.record.execution, latest_report(status))
        else {
            return false;
        };
        let is_behind = |timing: CheckpointTiming| timing.elapsed_ms < execution.latest.elapsed_ms;
        incarnation == execution.incarnation && stats.team.checkpoints.is_some_and(is_behind)
    }

    /// Updates the record from the cluster's status at the time `now`.
    fn on_status(&mut self, status: &Status, now: u64, view: &ProgressView) {
        let stores = status.shards.stores.iter();
        self.record.stored_bytes = status.log_bytes + stores.map(|it| it.bytes).sum::<u64>();
        let Some((incarnation, stats)) = latest_report(status) else {
            if self.record.method == Method::Checkpoints {
                self.record.state = State::Starting;
                self.record.transfer = None;
            }
            return;
        };
        let health = &stats.team;
        let program = health.program.clone().unwrap_or_default();
        // A team's warning explains missing checkpoints only if one is overdue.
        let warning = if health.checkpoint_overdue_ms > 0 {
            health.warning.clone()
        } else {
            None
        };
        self.record.conflicts = program.conflicts;
        if program.distribution.is_some() {
            self.record.distribution = program.distribution;
        }
        self.record.obstacle = program.obstacle.or(warning);
        self.on_transfer(program.transfer, now, view);

        let is_running = health.checkpoints.is_some() || self.record.method == Method::None;
        self.record.state = if is_running {
            State::Running
        } else {
            State::Starting
        };
        if let Some(timing) = health.checkpoints {
            self.record.spent_time = match health.program {
                Some(_) => SpentTime::Waits,
                None => SpentTime::WholeCheckpoints,
            };
            self.on_timing(incarnation, timing, now, view);
        }
        self.on_processes(program.processes, now);
    }

    /// Records the checkpoint or restore in progress, and reports a long one on a terminal.
    fn on_transfer(&mut self, transfer: Option<Transfer>, now: u64, view: &ProgressView) {
        let bytes = transfer.map_or(0, |it| it.bytes);
        let is_new = self.record.transfer.is_none_or(|old| old.bytes > bytes);
        if is_new {
            self.transfer_report_at = now + TRANSFER_NOTICE_MS;
        }
        self.record.transfer = transfer;
        if let Some(transfer) = transfer
            && self.is_interactive
            && now >= self.transfer_report_at
        {
            self.transfer_report_at = now + TRANSFER_REPORT_MS;
            view.info(format_args!("plurix: {}", describe_transfer(transfer)));
        }
    }

    /// Adds the work and the checkpoints since the previous `timing` to the job's totals.
    fn on_timing(
        &mut self,
        incarnation: u64,
        timing: CheckpointTiming,

        now: u64,
        view: &ProgressView,
    ) {
        let is_current = |execution: &Execution| {
            execution.incarnation == incarnation && execution.latest.elapsed_ms <= timing.elapsed_ms
        };
        let mut execution = match self.record.execution.take().filter(is_current) {
            Some(execution) => execution,
            None => self.on_new_execution(incarnation, timing, now, view),
        };
        let old = std::mem::replace(&mut execution.latest, timing);
        let new_checkpoints = timing.count.saturating_sub(old.count);
        let spent_ms = timing.spent_ms.saturating_sub(old.spent_ms);

        let record = &mut self.record;
        let had_checkpoint = record.checkpoints > 0;
        record.checkpoints += new_checkpoints;
        record.checkpointing_ms += spent_ms;
        record.work_ms = execution.base_ms + timing.elapsed_ms;
        record.at_risk_ms = timing.at_risk_ms;
        record.next_checkpoint_ms = Some(timing.due_in_ms);
        record.checkpoint_cost_ms = timing.cost_ms;

        let saved_ms = timing.elapsed_ms.saturating_sub(timing.at_risk_ms);
        self.has_progressed |= saved_ms >= execution.first.elapsed_ms + PROGRESS_MIN_MS;
        if let Some(mean_ms) = spent_ms.checked_div(new_checkpoints) {
            let duration_ms = match self.record.spent_time {
                SpentTime::WholeCheckpoints => mean_ms,
                // The cost is derived from the latest durations, and the work at risk counts from
                // the start of the checkpoint.
                SpentTime::Waits => timing.cost_ms.min(timing.at_risk_ms),
            };
            self.log_checkpoint(duration_ms, now);
            if self.is_interactive && !had_checkpoint {
                self.announce_protection(view);
            }
        }
        if timing != old {
            self.seen_at = now;
        }
        self.record.execution = Some(execution);
    }

    /// Adds the latest checkpoint to the history, unless it is too close to the previous entry.
    fn log_checkpoint(&mut self, duration_ms: u64, now: u64) {
        if now < self.checkpoint_logged_at + self.record.work_ms / RESOLUTION {
            return;
        }
        // The work at risk counts from the start of the checkpoint.
        let age_ms = self.record.at_risk_ms.saturating_sub(duration_ms);
        let event = Event::Checkpoint {
            number: self.record.checkpoints,
            duration_ms,
        };
        self.events.push((now.saturating_sub(age_ms), event));
        self.checkpoint_logged_at = now;
    }

    /// Reports that the job has its first checkpoint.
    fn announce_protection(&self, view: &ProgressView) {
        match &self.dir {
            Some(dir) => view.info(format_args!(
                "plurix: the job is protected; see 'plurix status {}'",
                quote(dir.as_os_str())
            )),
            None => view.info(
                "plurix: the job is protected until this command ends; with --dir, it could be \
                 resumed",
            ),
        }
    }

    /// Accounts for the work that the previous execution has lost.
    fn on_new_execution(
        &mut self,
        incarnation: u64,
        timing: CheckpointTiming,
        now: u64,
        view: &ProgressView,
    ) -> Execution {
        self.on_processes(Vec::new(), self.seen_at);
        let record = &mut self.record;
        // The count includes the checkpoint that the new execution may already have stored.
        let has_saved = timing.at_risk_ms + 1 < timing.elapsed_ms;
        let restored = timing.count.saturating_sub(has_saved.into());
        // A checkpoint may have been committed after the last sample of the previous execution.
        let lost_ms = if restored > record.checkpoints {
            0
        } else {
            record.at_risk_ms
        };
        if record.at_risk_ms > 0 {
            record.recoveries += 1;
            record.repeated_ms += lost_ms;
            let started = now.saturating_sub(timing.elapsed_ms);
            let event = Event::Recovery {
                failed_unix_ms: self.seen_at,
                lost_ms,
            };
            self.events.push((started.max(self.seen_at), event));
            let lost = format_span(lost_ms.max(1000));
            view.info(format!("plurix: the failure has cost about {lost} of work"));
        }
        record.checkpoints = record.checkpoints.max(restored);
        Execution {
            incarnation,
            first: timing,
            latest: CheckpointTiming {
                count: restored,
                ..CheckpointTiming::default()
            },
            base_ms: record.work_ms.saturating_sub(lost_ms),
        }
    }

    /// Records the running processes, and adds those that have ended to the history.
    fn on_processes(&mut self, samples: Vec<ProcessStats>, now: u64) {
        let Some(changes) = self.processes.update(samples, now) else {
            return;
        };
        self.record.processes = changes.running;
        for (name, duration_ms) in changes.ended {
            if duration_ms >= self.record.work_ms / RESOLUTION {
                self.events
                    .push((now, Event::Process { name, duration_ms }));
            }
        }
    }

    /// Returns the next request of a command, or that to stop before the time limit.
    pub(super) fn poll(&mut self) -> Option<UserRequest> {
        let cost = Duration::from_millis(self.record.checkpoint_cost_ms);
        let is_expiring = |it: &Allocation| it.is_expiring(cost) || it.is_stopping_after_warning();
        if !self.is_expired && self.allocation.as_ref().is_some_and(is_expiring) {
            self.is_expired = true;
            return Some(UserRequest::Stop("the time limit is near"));
        }
        let request = self.publisher.as_ref()?.next_request()?;
        if let UserRequest::Stop(_) = request {
            // A job that the user has stopped is not requeued.
            self.allocation = None;
        }
        Some(request)
    }

    /// Publishes the final record, and waits until it has been written.
    pub(super) fn finish(
        mut self,
        outcome: &plurix_launcher::Result<Outcome>,
        view: &ProgressView,
    ) -> Ending {
        self.on_processes(Vec::new(), unix_ms());
        let record = &mut self.record;
        (record.state, record.error) = match outcome {
            Ok(Outcome::Finished(report)) if report.fact("state") == "suspended" => (
                State::Failed,
                Some("'plurix logs' shows the cause".to_owned()),
            ),
            Ok(Outcome::Finished(report)) => {
                record.exit_code = report.exit_code;
                (State::Finished, None)
            }
            Ok(_) => (State::Stopped, None),
            Err(error) => (State::Failed, Some(error.to_string())),
        };
        record.note_delivery(IS_STOPPING.load(Ordering::Relaxed));
        if record.state == State::Finished || matches!(outcome, Ok(Outcome::Preempted)) {
            record.at_risk_ms = 0;
        }
        record.transfer = None;
        record.execution = None;
        let state = record.state;
        self.events.push((unix_ms(), Event::End { state }));
        if let Some(publisher) = self.publisher {
            publisher.publish(record, &mut self.events);
            if let Err(error) = publisher.finish() {
                view.announce(format!("warning: cannot update the job's status: {error}"));
            }
        }
        Ending {
            is_executable: self.is_set_up,
            allocation: self.allocation,
            is_expired: self.is_expired,
            has_progressed: self.has_progressed,
        }
    }
}

/// Returns the report of the newest station that runs the program, with its incarnation.
fn latest_report(status: &Status) -> Option<(u64, &StationStats)> {
    let connected = status.stations.iter().filter(|it| it.connected);
    connected
        .filter_map(|station| Some((station.incarnation, station.stats.as_deref()?)))
        .filter(|(_, stats)| stats.team.checkpoints.is_some() || stats.team.program.is_some())
        .max_by_key(|(incarnation, _)| *incarnation)
}

/// Returns the command of this run, in a form that does not depend on the environment.
fn invocation(program: &executable::Options, matches: &ArgMatches) -> Invocation {
    let mut options = explicit_args::<Options>(matches);
    options.extend(explicit_args::<StartOptions>(matches));
    let is_transient = |it: &OsString| {
        let text = it.to_string_lossy();
        TRANSIENT_OPTIONS.iter().any(|name| text.starts_with(name))
    };
    options.retain(|it| !is_transient(it));
    let mut command = program.command.clone();
    command[0] = executable::find_program(&command[0]).into();
    Invocation {
        options,
        command,
        working_directory: std::env::current_dir().unwrap_or_default().into(),
        input: input_file(),
        dir: OsString::new(),
    }
}

/// Returns the path and the offset of the regular file on standard input.
fn input_file() -> Option<(OsString, u64)> {
    let path = std::fs::read_link("/proc/self/fd/0").ok();
    let path = path.filter(|it| it.is_file())?;
    Some((path.into(), rustix::fs::tell(std::io::stdin()).ok()?))
}

#[cfg(test)]
mod tests {
    use plurix::StationStatus;
    use plurix_launcher::Level;

    use super::*;

    /// Returns a status in which the program has run for `elapsed_ms`, without a checkpoint.
    fn status(elapsed_ms: u64) -> Box<Status> {
        let mut stats = StationStats::default();
        stats.team.checkpoints = Some(CheckpointTiming {
            elapsed_ms,
            at_risk_ms: elapsed_ms,
            ..CheckpointTiming::default()
        });
        let mut status = Box::<Status>::default();
        status.stations.push(StationStatus {
            connected: true,
            stats: Some(Box::new(stats)),
            ..StationStatus::default()
        });
        status
    }

    #[test]
    fn a_status_that_was_overtaken_is_not_a_failure() {
        let mut job = JobMonitor {
            is_set_up: true,
            ..JobMonitor::default()
        };
        let view = ProgressView::new(Level::Warnings);
        let start = Instant::now();
        let time = |ms| start + Duration::from_millis(ms);
        for (requested, received, elapsed_ms, recoveries) in
            [(2, 3, 900, 0), (1, 4, 800, 0), (5, 6, 100, 1)]
        {
            let event = plurix_launcher::Event::Status(time(requested), status(elapsed_ms));
            job.on_event(time(received), &event, &view);
            assert_eq!(job.record.recoveries, recoveries, "{elapsed_ms}");
        }
    }
}
