//! What a run records about its job. Times are in milliseconds, and cover all runs of the job.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::time::UNIX_EPOCH;

use plurix::{CheckpointTiming, DistributionStats, Transfer};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use crate::units::format_bytes;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum State {
    /// The program is being started or restored.
    #[default]
    Starting,
    Running,
    /// The run was asked to stop.
    Stopped,
    /// The run has ended with an error, and the job can be resumed.
    Failed,
    /// The run has stopped updating its record. Only readers of the record set this.
    Lost,
    Finished,
}

impl State {
    pub(crate) fn is_active(self) -> bool {
        matches!(self, Self::Starting | Self::Running)
    }
}

/// Whether the job's result has reached the caller of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Delivery {
    /// The latest run was stopped. Its caller, such as `timeout` or a scheduler, counts it as
    /// failed, even if the job has finished meanwhile.
    Interrupted,
    /// A run has ended with the result. Later runs do not change this.
    Delivered,
}

/// How a job saves its work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Method {
    #[default]
    Checkpoints,
    Transactions,
    None,
}

/// What a program reports as [`CheckpointTiming::spent_ms`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SpentTime {
    /// A team reports the duration of its checkpoints, including their part in the background.
    #[default]
    WholeCheckpoints,
    /// An unmodified executable reports the time for which it could not run.
    Waits,
}

/// The `plurix run` process of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) host: String,
    pub(crate) pid: i32,
    /// Identifies the boot and the namespace in which `pid` is valid.
    scope: String,
}

impl Owner {
    /// Identifies this process, with the boot and the PID namespace in which its id is valid.
    pub(crate) fn current() -> Self {
        let read =
            |name| fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
        let namespace = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
        Self {
            host: read("hostname").trim().to_owned(),
            pid: std::process::id() as i32,
            scope: format!("{} {}", read("random/boot_id").trim(), namespace.display()),
        }
    }

    /// Returns whether the process is alive, or `None` if this host cannot tell.
    pub(crate) fn exists(&self) -> Option<bool> {
        if self.scope != Self::current().scope {
            return None;
        }
        let pid = Pid::from_raw(self.pid)?;
        // The link of a zombie cannot be read.
        let link = fs::read_link(format!("/proc/{}/exe", self.pid));
        let is_visible = || fs::metadata(format!("/proc/{}", self.pid)).is_ok();
        let is_zombie = link.is_err_and(|it| it.kind() == ErrorKind::NotFound) && is_visible();
        Some(test_kill_process(pid) != Err(Errno::SRCH) && !is_zombie)
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Process {
    pub(crate) pid: i32,
    pub(crate) name: String,
    pub(crate) cpu_percent: u64,
    pub(crate) resident_bytes: u64,
}

/// One execution of the program, from its start or restore until it ends or fails. On several
/// hosts, it can outlive a run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Execution {
    pub(crate) incarnation: u64,
    pub(crate) first: CheckpointTiming,
    pub(crate) latest: CheckpointTiming,
    /// The work before this execution.
    pub(crate) base_ms: u64,
}

/// The latest state of a job.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    pub(crate) state: State,
    pub(crate) exit_code: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) delivery: Option<Delivery>,
    pub(crate) error: Option<String>,
    pub(crate) command: String,
    pub(crate) owner: Owner,
    /// Empty for a job on one host.
    pub(crate) hosts: Vec<String>,
    pub(crate) updated_unix_ms: u64,
    pub(crate) method: Method,
    /// The failures after which the job can continue, once it has a checkpoint.
    pub(crate) survives: Vec<String>,
    /// Why no checkpoint is possible.
    pub(crate) obstacle: Option<String>,
    /// The files that prevent a rollback, because another process has changed them.
    pub(crate) conflicts: Option<String>,
    pub(crate) checkpoints: u64,
    /// The rest of the checkpoint interval. It outlasts the run, for the estimate of the slowdown.
    pub(crate) next_checkpoint_ms: Option<u64>,
    /// The expected duration of the next checkpoint.
    pub(crate) checkpoint_cost_ms: u64,
    /// The sum of [`CheckpointTiming::spent_ms`] over all executions.
    pub(crate) checkpointing_ms: u64,
    pub(crate) spent_time: SpentTime,
    pub(crate) transfer: Option<Transfer>,
    /// The run time without repetitions, and the part of it that no checkpoint contains.
    pub(crate) work_ms: u64,
    pub(crate) at_risk_ms: u64,
    pub(crate) recoveries: u64,
    pub(crate) repeated_ms: u64,
    pub(crate) processes: Vec<Process>,
    /// What the latest execution has gained from several stations, if it may use them.
    pub(crate) distribution: Option<DistributionStats>,
    /// The size of the job's data on all hosts.
    pub(crate) stored_bytes: u64,
    /// The errors of this run's latest checkpoint requests, by their ids.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) answers: BTreeMap<u64, Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) execution: Option<Execution>,
    /// The position of the first output that has not been copied to the directory.
    pub(crate) next_sequence: u64,
}

impl Record {
    pub(crate) fn new(command: String) -> Self {
        Self {
            command,
            ..Self::default()
        }
    }

    /// Takes over the totals of the `previous` run.
    pub(crate) fn continue_from(&mut self, previous: Self) {
        *self = Self {
            checkpoints: previous.checkpoints,
            checkpoint_cost_ms: previous.checkpoint_cost_ms,
            checkpointing_ms: previous.checkpointing_ms,
            spent_time: previous.spent_time,
            work_ms: previous.work_ms,
            at_risk_ms: previous.at_risk_ms,
            recoveries: previous.recoveries,
            repeated_ms: previous.repeated_ms,
            distribution: previous.distribution,
            delivery: previous.delivery.filter(|it| *it == Delivery::Delivered),
            execution: previous.execution,
            next_sequence: previous.next_sequence,
            ..std::mem::take(self)
        };
    }

    /// Updates [`delivery`](Self::delivery) for a run that has ended in this record's state.
    pub(crate) fn note_delivery(&mut self, has_stop_signal: bool) {
        let by_this_run = match self.state {
            _ if has_stop_signal => Some(Delivery::Interrupted),
            State::Stopped => Some(Delivery::Interrupted),
            State::Finished => Some(Delivery::Delivered),
            _ => None,
        };
        self.delivery = self.delivery.or(by_this_run);
    }
}

/// An entry of a job's history.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(crate) enum Event {
    /// A run starts.
    Start { host: String },
    /// A run ends.
    End { state: State },
    /// A checkpoint has been stored.
    Checkpoint { number: u64, duration_ms: u64 },
    /// The program continues from an earlier state.
    Recovery { failed_unix_ms: u64, lost_ms: u64 },
    /// A process of the program has ended.
    Process { name: String, duration_ms: u64 },
    /// A warning or a report from Plurix.
    Message { text: String },
}

/// Returns the time since the Unix epoch.
pub(crate) fn unix_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// Describes the progress of a checkpoint that is being stored or restored.
pub(crate) fn describe_transfer(transfer: Transfer) -> String {
    let action = if transfer.is_restore {
        "restoring"
    } else {
        "storing"
    };
    let done = format_bytes(transfer.bytes);
    if transfer.bytes >= transfer.expected_bytes {
        return format!("{action} a checkpoint: {done}");
    }
    let total = format_bytes(transfer.expected_bytes);
    format!("{action} a checkpoint: {done} of about {total}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interruption_counts_for_one_run_and_only_until_the_result_is_delivered() {
        use Delivery::{Delivered, Interrupted};
        let mut previous = Record::default();
        // Each run of one job: its final state, whether it gets a signal, and the result.
        for (state, has_stop_signal, expected) in [
            (State::Stopped, false, Some(Interrupted)),
            (State::Failed, false, None),
            (State::Stopped, true, Some(Interrupted)),
            (State::Finished, true, Some(Interrupted)),
            (State::Finished, false, Some(Delivered)),
            (State::Stopped, true, Some(Delivered)),
            (State::Stopped, true, Some(Delivered)),
        ] {
            let mut record = Record::default();
            record.continue_from(previous);
            record.state = state;
            record.note_delivery(has_stop_signal);
            assert_eq!(record.delivery, expected, "{state:?}, {has_stop_signal}");
            previous = record;
        }
    }
}
