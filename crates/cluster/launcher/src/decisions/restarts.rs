//! The members on one host and their successive processes: when a process is restarted, and when a
//! process that is still alive must be killed.
//!
//! ```text
//!            start             reports that it is ready
//!   (empty) ───────► starting ──────────────────────────► member
//!      ▲                │ exits                              │ exits, or is declared failed
//!      └── back-off ────┴────────────────────────────────────┘
//! ```
//!
//! A *member* is a station or a page server. `Mutant`s are deliberate bugs that only tests enable.
//! A *local* job runs only on the user's machine. A job is *committed* once it has fully started.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plurix::Status;
use plurix_jobs::restart_policy::{Cause, Restarts};

use super::{Command, Context, Mutant};
use crate::clock::format_duration;
use crate::cluster::is_listed;
use crate::member::{EXIT_FATAL, ExitCause, Failure, MemberId};
use crate::protocol::Reply;

/// For the restart policy, a member has made progress if its process has run for this long.
const PROGRESS_AFTER: Duration = Duration::from_secs(2);
/// Replaces [`PROGRESS_AFTER`] for failures that recur after a while: memory takes time to fill,
/// and a page server may work until it receives the request that makes it fail.
const STABLE_AFTER: Duration = Duration::from_secs(3600);
/// Time that a live station has to rejoin after the cluster has dropped it.
const REJOIN_GRACE: Duration = Duration::from_millis(200);
/// Interval between checks for suspended processes.
const TICK: Duration = Duration::from_millis(200);

/// Why the supervisor ends a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopReason {
    Unresponsive,
    /// A page server restarts with other arguments.
    NewRole,
    Handover,
    Shutdown,
}

/// A process whose exit has not been reported yet.
#[derive(Debug, Default)]
pub(super) struct Process {
    started_at: Duration,
    pub(super) ready_at: Option<Duration>,
    /// The addresses of the page servers that the process was given.
    pub(super) known_servers: Vec<String>,
    /// Since when the cluster has not listed this station.
    dropped_at: Option<Duration>,
    suspended_at: Option<Duration>,
    pub(super) stop_reason: Option<StopReason>,
    /// The end of the grace period, until the process is killed.
    kill_at: Option<Duration>,
}

/// The state of one member across restarts.
#[derive(Debug, Default)]
struct RestartState {
    start_at: Duration,
    quick_failures: Restarts,
    /// The failures that [`STABLE_AFTER`] applies to.
    slow_failures: Restarts,
}

impl RestartState {
    /// Resets the counts of failures after a process has run correctly for `healthy_time`. Quick
    /// failures recur within seconds, so a short run resets them. Slow ones need a long run.
    fn forget_old_failures(&mut self, healthy_time: Duration) {
        if healthy_time >= PROGRESS_AFTER {
            self.quick_failures = Restarts::default();
        }
        if healthy_time >= STABLE_AFTER {
            self.slow_failures = Restarts::default();
        }
    }
}

/// The members that this host is responsible for.
#[derive(Debug, Default)]
pub(super) struct MemberTable {
    restart_states: BTreeMap<MemberId, RestartState>,
    pub(super) processes: BTreeMap<MemberId, Process>,
    tick_at: Duration,
}

impl MemberTable {
    pub(super) fn running(&self) -> impl Iterator<Item = MemberId> {
        self.processes.keys().copied()
    }

    /// Returns the stations that run or wait for their restart.
    pub(super) fn supervised_stations(&self) -> Vec<MemberId> {
        let members = self.restart_states.keys().copied();
        members.filter(|it| !it.is_server()).collect()
    }

    pub(super) fn is_ready(&self, member: MemberId) -> bool {
        let process = self.processes.get(&member);
        process.is_some_and(|it| it.ready_at.is_some())
    }

    /// Whether `member` has no process, and its back-off has expired by the time `at`.
    pub(super) fn is_due(&self, member: MemberId, at: Duration) -> bool {
        let state = self.restart_states.get(&member);
        !self.processes.contains_key(&member) && state.is_none_or(|it| it.start_at <= at)
    }

    pub(super) fn deadline(&self, now: Duration) -> Duration {
        let starts = self.restart_states.values().map(|it| it.start_at);
        let kills = self.processes.values().filter_map(|it| it.kill_at);
        let pending = starts.filter(|at| *at > now).chain(kills);
        pending.fold(self.tick_at, Duration::min)
    }

    /// Starts a process for `member` if it [is due](Self::is_due), and supervises it from then on.
    pub(super) fn start_if_due(&mut self, member: MemberId, cx: &mut Context) {
        if !self.is_due(member, cx.now) {
            return;
        }
        let process = Process {
            started_at: cx.now,
            known_servers: cx.job.servers.iter().map(|it| it.address.clone()).collect(),
            ..Process::default()
        };
        self.processes.insert(member, process);
        // A restarted member keeps its count of failures.
        self.restart_states.entry(member).or_default();
        cx.commands.push(Command::Start(member));
    }

    /// Asks the process of `member`, if it has one, to exit. `on_tick` kills the process if it is
    /// still alive after `grace`. A zero `grace` kills it immediately. A repeated call replaces the
    /// `reason`, and can shorten the grace period but not extend it.
    pub(super) fn stop(
        &mut self,
        member: MemberId,
        reason: StopReason,
        grace: Duration,
        cx: &mut Context,
    ) {
        let Some(process) = self.processes.get_mut(&member) else {
            return;
        };
        let is_first_request = process.stop_reason.is_none();
        process.stop_reason = Some(reason);
        let kill_at = cx.now + grace;
        if grace.is_zero() {
            cx.commands.push(Command::Kill(member));
        } else if is_first_request {
            cx.commands.push(Command::ShutDown(member));
            // Outside tests, this is always `Some(kill_at)`.
            process.kill_at = (!cx.simulates_bug(Mutant::WaitForever)).then_some(kill_at);
        } else if let Some(scheduled_kill) = process.kill_at {
            process.kill_at = Some(scheduled_kill.min(kill_at));
        }

        // Only in tests: forget the process early, so that its successor starts before its exit.
        if cx.simulates_bug(Mutant::StartBeforeExit) && reason == StopReason::NewRole {
            self.processes.remove(&member);
        }
    }

    /// Gives up the responsibility for `member`.
    pub(super) fn stop_supervising(&mut self, member: MemberId) {
        self.restart_states.remove(&member);
    }

    pub(super) fn on_ready(&mut self, member: MemberId, now: Duration) {
        if let Some(process) = self.processes.get_mut(&member) {
            process.ready_at = Some(now);
        }
    }

    /// Removes and returns the record of the process of `member`, which has exited.
    pub(super) fn take_process(&mut self, member: MemberId) -> Process {
        let process = self.processes.remove(&member);
        process.expect("each process exits once")
    }

    /// Counts the failure of `member`'s `process`, and sets the time of its restart after a
    /// back-off. `reason` is the last message of the process. Fails if a restart cannot help,
    /// because the error is fatal or the member has failed too often.
    pub(super) fn schedule_restart(
        &mut self,
        member: MemberId,
        process: &Process,
        exit: &ExitCause,
        mut reason: String,
        cx: &Context,
    ) -> Result<(), Failure> {
        if reason.is_empty() {
            reason = exit.to_string();
        }
        let cause = classify_exit(member, process, exit, &reason, cx)?;
        let state = self.restart_states.entry(member).or_default();
        state.forget_old_failures(process.healthy_time(member, cx.now));
        // A kill by fault injection must never end the job.
        if *exit == ExitCause::Injected || cx.simulates_bug(Mutant::ForgetFailures) {
            state.quick_failures = Restarts::default();
        }

        let was_ready_server = member.is_server() && process.ready_at.is_some();
        let failures = match cause {
            // Memory takes time to fill.
            Cause::OutOfMemory => &mut state.slow_failures,
            // A page server may work until one request makes it fail.
            Cause::Error if was_ready_server => &mut state.slow_failures,
            _ => &mut state.quick_failures,
        };

        let lifetime = cx.now - process.started_at;
        let Some(delay) = failures.fail(cause, lifetime) else {
            // The member has failed too often.
            let count = failures.count();
            return Err(match cause {
                Cause::OutOfMemory => Failure::OutOfMemory(member, count, exit.clone()),
                _ => Failure::CrashLoop(member, count, reason),
            });
        };
        state.start_at = cx.now + delay;
        Ok(())
    }

    /// Kills this host's station processes that the cluster has declared failed and dropped from
    /// its `status`, unless they rejoin within `REJOIN_GRACE`. They are restarted after their exit.
    /// `requested_at` is the time of the status.
    pub(super) fn kill_dropped_stations(
        &mut self,
        requested_at: Duration,
        status: &Status,
        cx: &mut Context,
    ) {
        for (member, process) in &mut self.processes {
            // A status that was requested before a station joined cannot list it, so it proves
            // nothing.
            let has_joined = process.ready_at.is_some_and(|it| it <= requested_at)
                || cx.simulates_bug(Mutant::TrustStaleStatus);
            let is_dropped =
                !member.is_server() && has_joined && !is_listed(status, member.number());
            if !is_dropped {
                process.dropped_at = None;
                continue;
            }
            let dropped_at = *process.dropped_at.get_or_insert(requested_at);
            if requested_at >= dropped_at + REJOIN_GRACE {
                process.kill_as_unresponsive(*member, "was declared failed by the cluster", cx);
            }
        }
    }

    /// Whether the latest status lacked a station that has joined from this host.
    pub(super) fn has_dropped_station(&self) -> bool {
        self.processes.values().any(|it| it.dropped_at.is_some())
    }

    /// Performs the periodic checks of this host's processes. Kills those that were asked to exit
    /// and have exceeded their grace period. Also kills those that stay `suspended` (by a signal
    /// such as SIGSTOP) for a failure timeout, so that they are replaced.
    pub(super) fn on_tick(&mut self, suspended: &BTreeSet<MemberId>, cx: &mut Context) {
        self.tick_at = cx.now + TICK;
        // A scheduler suspends all processes of a job, which is not a failure.
        let is_job_suspended = suspended.len() > 1 && suspended.len() == self.processes.len();
        for (member, process) in &mut self.processes {
            process.kill_if_grace_is_over(*member, cx);

            let is_stuck = suspended.contains(member) && !is_job_suspended;
            // A station that has joined is left to the cluster's failure detector.
            let is_joined_station = !member.is_server() && process.ready_at.is_some();
            if is_stuck && !is_joined_station {
                process.on_suspended(*member, cx);
            } else {
                process.suspended_at = None;
            }
        }
    }
}

/// Classifies the `exit` of a process for the restart policy: as the process's own error, a lack of
/// memory, or an interruption from outside. Fails if a restart would only fail in the same way.
/// `reason` is the last message of the process.
fn classify_exit(
    member: MemberId,
    process: &Process,
    exit: &ExitCause,
    reason: &str,
    cx: &Context,
) -> Result<Cause, Failure> {
    Ok(match exit {
        // These come first, because they are not fatal even while a local job is starting.
        ExitCause::Injected | ExitCause::StopSignal(_) | ExitCause::Killed => Cause::Interrupted,
        // While a local job is starting, a failure is due to the user's options or data directory.
        _ if cx.job.is_local && !cx.job.is_committed => {
            return Err(Failure::Error(reason.to_owned()));
        }
        // The process has declared that it would fail again on this host.
        ExitCause::Code(code) if *code == i32::from(EXIT_FATAL) => {
            return Err(Failure::Fatal(member, reason.to_owned()));
        }
        ExitCause::OutOfMemory(_) => Cause::OutOfMemory,
        // This host has killed the process.
        ExitCause::Unresponsive => Cause::Interrupted,
        // The process has reported an error.
        ExitCause::Code(1) => Cause::Error,
        // A page server runs no user code, so any crash is its own error.
        ExitCause::Code(1..) | ExitCause::Signal(_) if member.is_server() => Cause::Error,
        // The process has failed during its start-up.
        _ if process.ready_at.is_none() => Cause::Error,
        // A user's task may have crashed the station. Do not blame the station, because such a task
        // is abandoned after a few attempts.
        _ => Cause::Interrupted,
    })
}

impl Process {
    /// Returns for how long this process of `member` counts as having run correctly. That is its
    /// lifetime, or zero for a page server that never became ready. A station that is not ready may
    /// only have been waiting for the page servers, so its lifetime always counts.
    fn healthy_time(&self, member: MemberId, now: Duration) -> Duration {
        if member.is_server() && self.ready_at.is_none() {
            return Duration::ZERO;
        }
        now - self.started_at
    }

    fn kill_if_grace_is_over(&mut self, member: MemberId, cx: &mut Context) {
        if self.kill_at.take_if(|at| *at <= cx.now).is_some() {
            cx.commands.push(Command::Kill(member));
        }
    }

    /// Records that the process is suspended, and kills it once that has lasted a failure timeout.
    fn on_suspended(&mut self, member: MemberId, cx: &mut Context) {
        let timeout = cx.job.settings.failure_timeout;
        let suspended_at = *self.suspended_at.get_or_insert(cx.now);
        if cx.now - suspended_at >= timeout {
            let problem = format!(
                "has been stopped for more than {}",
                format_duration(timeout)
            );
            self.kill_as_unresponsive(member, &problem, cx);
        }
    }

    fn kill_as_unresponsive(&mut self, member: MemberId, problem: &str, cx: &mut Context) {
        if self.stop_reason.is_none() {
            self.stop_reason = Some(StopReason::Unresponsive);
            cx.commands.push(Command::Kill(member));
            let text = format!("{member} {problem}; killing and replacing its process");
            cx.reply(Reply::Notice(text));
        }
    }
}
