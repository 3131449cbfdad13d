//! One member of a run and its successive processes: when a process is restarted, and when a
//! process that is still alive must be killed. The local supervisor and host agents share this.
//!
//! ```text
//!            start             reports that it is ready
//!   (empty) ───────► starting ──────────────────────────► member
//!      ▲                │ exits                              │ exits, or is declared failed
//!      └── back-off ────┴────────────────────────────────────┘
//! ```

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use plurix::Status;
use plurix_jobs::OomWatch;
use rustix::process::Signal;

use super::event::Event;
use super::kill_spec::MemberId;
use super::process::{Process, describe_exit};
use super::recovery_times::MemberState;
use crate::units::format_duration;

/// Time to shut down for a station, which may be in the middle of a task.
pub(super) const STATION_GRACE: Duration = Duration::from_secs(1);
/// Time to shut down for a page server, which may have to wait for its disk.
pub(super) const SERVER_GRACE: Duration = Duration::from_secs(10);
/// A process that exits within this time of its start counts toward a crash loop.
const QUICK_EXIT_WINDOW: Duration = Duration::from_secs(2);
/// Maximum number of consecutive quick exits of a process that reports an error or is never ready.
const QUICK_FAILURES_MAX: u32 = 5;
/// Maximum number of consecutive quick exits of a process that becomes ready and reports no error.
/// The limit is high because the cause may be a task that crashes its station, and such a task is
/// abandoned after a few attempts.
const QUICK_EXITS_MAX: u32 = 50;
/// Number of OOM kills of one member at which the run stops. A process that runs for
/// [`OOM_COUNT_RESET_AFTER`] starts a new count.
const OOM_KILLS_MAX: u32 = 3;
const OOM_COUNT_RESET_AFTER: Duration = Duration::from_secs(3600);
/// Delay before the restart after the second quick exit. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(320);
/// Time that a live station has to rejoin after the cluster has dropped it.
const REJOIN_GRACE: Duration = Duration::from_millis(200);

/// The state of one member across restarts.
#[derive(Debug, Default)]
pub(super) struct Slot {
    pub(super) process: Option<Process>,
    /// Number of processes started so far.
    pub(super) start_count: u32,
    /// Set if the current process was killed by fault injection.
    pub(super) is_killed: bool,
    /// Fault injection kills the next process this long after its start.
    pub(super) kill_next_after: Option<Duration>,
    /// When the current process reported that it was ready.
    pub(super) ready_at: Option<Instant>,
    /// The last message of the current process, which usually explains its exit.
    pub(super) last_line: String,
    /// Time of the failure that the member has not yet recovered from, and its index in the run's
    /// statistics.
    pub(super) failure: Option<(Instant, usize)>,
    /// Earliest time for the next start, while there is no process.
    pub(super) restart_at: Option<Instant>,
    quick_exits: u32,
    oom: OomWatch,
    oom_kills: u32,
    /// Since when the cluster has not listed this station.
    dropped_at: Option<Instant>,
    /// Since when, on an [`ActiveClock`](super::clock::ActiveClock), the process has been stopped.
    stopped_at: Option<Duration>,
    /// Set once the current process has been killed as unresponsive.
    is_declared_failed: bool,
}

/// A process that has exited.
#[derive(Debug)]
pub(super) struct Exited {
    pub(super) pid: i32,
    pub(super) cause: String,
    /// The process's own error message, or else `cause`.
    pub(super) reason: String,
    /// Whether a stop signal arrived before the process had installed its handler.
    pub(super) is_signaled: bool,
}

impl Slot {
    pub(super) fn is_ready(&self) -> bool {
        self.ready_at.is_some()
    }

    /// Returns the state of the current process of `member`.
    pub(super) fn state(&self, member: MemberId, is_leader: bool) -> MemberState {
        match (self.is_ready(), member) {
            (true, MemberId::Server(_)) if is_leader => MemberState::Leading,
            (true, MemberId::Server(_)) => MemberState::Following,
            (true, MemberId::Station(_)) => MemberState::Working,
            (false, _) if self.start_count > 1 => MemberState::Recovering,
            (false, _) => MemberState::Starting,
        }
    }

    /// Starts the next process. Must be called on the main thread, see [`Process::start`].
    pub(super) fn start(
        &mut self,
        member: MemberId,
        program: &Path,
        arguments: &[OsString],
        events: &Sender<Event>,
    ) -> anyhow::Result<&Process> {
        self.start_count += 1;
        (self.is_killed, self.is_declared_failed) = (false, false);
        (self.ready_at, self.restart_at) = (None, None);
        (self.dropped_at, self.stopped_at) = (None, None);
        self.last_line.clear();
        self.oom = OomWatch::start();
        let process = Process::start(member, self.start_count, program, arguments, events.clone());
        let program = program.display();
        let process =
            process.map_err(|error| anyhow!("cannot start {program} for {member}: {error}"))?;
        Ok(self.process.insert(process))
    }

    /// Reaps the process, which closed its output at `at`, and schedules its restart.
    ///
    /// # Errors
    /// If a restart cannot help: the process exited with a fatal error, or it is in a crash loop.
    pub(super) fn exited(
        &mut self,
        member: MemberId,
        at: Instant,
    ) -> anyhow::Result<Option<Exited>> {
        let Some(process) = self.process.take() else {
            return Ok(None);
        };
        let (uptime, pid) = (at.duration_since(process.started), process.pid());
        let status = process.wait()?;
        let cause = if self.is_declared_failed {
            "declared failed".to_owned()
        } else if status.signal() == Some(Signal::KILL.as_raw())
            && !self.is_killed
            && let Some(cause) = self.oom.cause()
        {
            let is_recent = uptime < OOM_COUNT_RESET_AFTER;
            self.oom_kills = if is_recent { self.oom_kills + 1 } else { 1 };
            if self.oom_kills >= OOM_KILLS_MAX {
                bail!(
                    "{member} was killed {OOM_KILLS_MAX} times ({cause}); provide more memory, or \
                     use a smaller problem or more hosts"
                );
            }
            cause
        } else {
            describe_exit(status)
        };
        let is_quick = uptime < QUICK_EXIT_WINDOW && !self.is_killed;
        self.quick_exits = if is_quick { self.quick_exits + 1 } else { 0 };
        let error = self.last_line.strip_prefix("error: ");
        let last = error.unwrap_or(&self.last_line);
        let reason = if last.is_empty() { &cause } else { last }.to_owned();
        if status.code() == Some(crate::EXIT_FATAL.into()) {
            bail!("{member}: {reason}");
        }
        let limit = if !self.is_ready() || error.is_some() {
            QUICK_FAILURES_MAX
        } else {
            QUICK_EXITS_MAX
        };
        let exits = self.quick_exits;
        if exits >= limit {
            bail!("{member} failed {exits} times right after starting; last error: {reason}");
        }
        self.restart_at = Some(at + backoff(exits));
        let is_signaled = crate::signals::stop_signals().any(|it| status.signal() == Some(it));
        Ok(Some(Exited {
            pid,
            cause,
            reason,
            is_signaled,
        }))
    }

    /// Whether the slot is empty and its back-off has expired.
    pub(super) fn is_restart_due(&self, now: Instant) -> bool {
        self.restart_at.is_some_and(|at| at <= now)
    }

    /// Kills the process. Returns `false` if there is none, or if it was killed before.
    fn declare_failed(&mut self) -> bool {
        let Some(process) = &self.process else {
            return false;
        };
        process.signal(Signal::KILL);
        !std::mem::replace(&mut self.is_declared_failed, true)
    }
}

/// Delay before the restart that follows this many consecutive quick exits.
fn backoff(quick_exits: u32) -> Duration {
    match quick_exits.checked_sub(2) {
        Some(doublings) => BACKOFF_MAX.min(BACKOFF_MIN * (1 << doublings.min(16))),
        None => Duration::ZERO,
    }
}

/// The largest peak resident memory, in bytes, of any running page server or of any station.
pub(super) fn peak_bytes(slots: &BTreeMap<MemberId, Slot>, of_servers: bool) -> u64 {
    let slots = slots.iter().filter(|(id, _)| id.is_server() == of_servers);
    let peaks = slots.filter_map(|(_, slot)| slot.process.as_ref()?.peak_bytes());
    peaks.max().unwrap_or(0)
}

/// Kills the stations that are missing from `status`, which was requested at `requested_at`: the
/// cluster has declared them failed, and they have not rejoined. Returns a message for each.
pub(super) fn kill_dropped(
    slots: &mut BTreeMap<MemberId, Slot>,
    requested_at: Instant,
    status: &Status,
) -> Vec<String> {
    let mut messages = Vec::new();
    for (member, slot) in slots {
        let MemberId::Station(number) = *member else {
            continue;
        };
        let is_listed = status.stations.iter().any(|it| it.station == number);
        if is_listed || slot.ready_at.is_none_or(|ready| ready > requested_at) {
            slot.dropped_at = None;
        } else if requested_at >= *slot.dropped_at.get_or_insert(requested_at) + REJOIN_GRACE
            && slot.declare_failed()
        {
            messages.push(format!(
                "{member} was declared failed by the cluster; killing and replacing its process"
            ));
        }
    }
    messages
}

/// Kills the processes that a signal has stopped for longer than `timeout`, and returns a message
/// for each. This covers processes that the cluster's failure detector does not monitor: page
/// servers, and stations that have not joined yet. `now` is the time on an
/// [`ActiveClock`](super::clock::ActiveClock).
pub(super) fn kill_stopped(
    slots: &mut BTreeMap<MemberId, Slot>,
    now: Duration,
    timeout: Duration,
) -> Vec<String> {
    let (mut stopped, mut running) = (0, 0);
    for slot in slots.values_mut() {
        match slot.process.as_ref().map(Process::is_stopped) {
            Some(true) => {
                slot.stopped_at.get_or_insert(now);
                stopped += 1;
            }
            Some(false) => {
                slot.stopped_at = None;
                running += 1;
            }
            None => slot.stopped_at = None,
        }
    }
    if stopped > 1 && running == 0 {
        // All processes are stopped, so the job was suspended and has not failed. Reset the timers.
        slots.values_mut().for_each(|slot| slot.stopped_at = None);
    }
    let mut messages = Vec::new();
    for (member, slot) in slots {
        let is_overdue = slot.stopped_at.is_some_and(|since| now - since > timeout);
        if is_overdue && (member.is_server() || !slot.is_ready()) && slot.declare_failed() {
            let timeout = format_duration(timeout);
            messages.push(format!(
                "{member} has been stopped for more than {timeout}; killing and replacing its \
                 process"
            ));
        }
    }
    messages
}
