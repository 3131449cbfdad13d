//! The launcher's decisions, as state machines without I/O, clocks, threads or randomness.
//!
//! A [`Supervisor`] decides for one host. [`final_checkpoint`] and [`obstacles`] decide when the
//! whole run ends, and [`host_signal`] when an agent leaves it.
//!
//! ```text
//!   Running ── Stop, or the host is drained ──► Stopping ── no process is left ──► Exit
//!      └── a member cannot be restarted ──► Failed ── Stop ──┘
//! ```
//!
//! A *member* is a station or a page server. A *voter* is a page server that replicates the heap
//! with Raft, whereas a *store-only* server holds only shards (pieces) of checkpoints. A job is
//! *committed* once its cluster has fully started. A *local* job runs on the launcher's machine.
//!
//! # Invariants
//!
//! The `simulation` module checks these under random faults, and has a mutant for each.
//!
//! 1. **One process.** A host has at most one process for each member.
//! 2. **Bounded restarts.** A member that keeps failing is given up, and its stations move.
//! 3. **No false kills.** A station that the cluster lists is not killed as unresponsive.
//! 4. **Convergence.** Once faults cease, each station runs on exactly one active host.
//! 5. **Lossless handover.** A working station is moved only after a checkpoint.
//! 6. **Stable voters.** A voter is replaced only after its host has been absent for three failure
//!    timeouts. The Raft membership then converges to the layout.
//! 7. **Ordered shutdown.** Nothing starts during a shutdown, and page servers outlive stations.
//! 8. **Bounded shutdown.** A shutdown ends even if no process responds, and leaves no process.
//! 9. **Confirmed backup.** A voter that stops without its final backup is reported.

pub(crate) mod final_checkpoint;
pub(crate) mod host_signal;
pub(crate) mod obstacles;
mod restarts;
#[cfg(test)]
mod simulation;
mod stations;
pub(crate) mod voter_replacement;

use std::collections::BTreeSet;
use std::time::Duration;

use plurix::Status;

use crate::job::{HostState, Job, Layout, Server};
use crate::member::{ExitCause, Failure, MemberId, Report};
use crate::protocol::Reply;
use restarts::{MemberTable, StopReason};
use stations::Stations;
use voter_replacement::{Action, VoterRepair};

/// Time to shut down for a station, which may be in the middle of a task.
const STATION_GRACE: Duration = Duration::from_secs(1);
/// Time to shut down for a page server, which may have to wait for its disk.
const SERVER_GRACE: Duration = Duration::from_secs(10);
/// Time to shut down for a page server that writes a final backup.
pub(crate) const BACKUP_GRACE: Duration = Duration::from_secs(600);

/// An input of the [`Supervisor`].
#[derive(Debug)]
pub(crate) enum Event {
    /// The deadline has passed. The set holds the members whose processes a signal has suspended.
    Tick(BTreeSet<MemberId>),
    Ready(MemberId),
    /// A process has exited. The text is its last message, which is only displayed.
    Exited(MemberId, ExitCause, String),
    /// The leader's status, and when it was requested.
    Status(Duration, Box<Status>),
    /// The number of stations that the agent's session sees, or `None` without a session.
    StationCount(Option<usize>),
    Layout(Box<Layout>),
    /// A task has ended, and whether it has succeeded.
    Finished {
        task: Task,
        outcome: TaskOutcome,
    },
    /// See [`Job::is_committed`].
    Committed,
    Stop,
    /// Stop without grace periods.
    Kill,
}

/// An output of the [`Supervisor`].
#[derive(Debug)]
pub(crate) enum Command {
    Start(MemberId),
    ShutDown(MemberId),
    Kill(MemberId),
    /// Request the leader's status now, and then at this interval.
    PollStatus(Duration),
    Run(Task),
    Reply(Reply),
    Exit,
}

/// An operation on the cluster that runs in the background, and ends with [`Event::Finished`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum Task {
    Checkpoint,
    /// Spread the worker processes of jobs evenly over the stations.
    Rebalance,
    Voters(Action),
}

/// How a [`Task`] has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskOutcome {
    Succeeded,
    Failed,
}

/// How the agent starts a page server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartMode {
    Normal,
    /// The first start of the page server from whose data a replicated job resumes. That server
    /// runs standalone once, so that it forgets the Raft peers of the earlier run.
    Seeding,
}

/// How a host's processes are stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    /// Each process is asked to exit, and is killed only after a grace period.
    Graceful,
    Immediate,
}

/// A deliberate bug that the simulation must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mutant {
    StartBeforeExit,
    ForgetFailures,
    TrustStaleStatus,
    NoTakeover,
    MoveWithoutCheckpoint,
    ReplaceVoterEarly,
    StopServersFirst,
    WaitForever,
    AssumeBackup,
}

/// What the parts of a [`Supervisor`] share.
#[derive(Debug)]
struct Context {
    job: Job,
    host: usize,
    now: Duration,
    commands: Vec<Command>,
    mutant: Option<Mutant>,
}

impl Context {
    fn reply(&mut self, reply: Reply) {
        self.commands.push(Command::Reply(reply));
    }

    /// Whether the simulation test has enabled the deliberate bug `mutant`.
    fn simulates_bug(&self, mutant: Mutant) -> bool {
        cfg!(test) && self.mutant == Some(mutant)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The page server runs standalone once, so that a resumed replica forgets its earlier peers.
    Seeding,
    Running,
    /// The remaining processes keep running, so that the launcher can collect the job's output.
    Failed,
    Stopping(Shutdown),
}

/// The two stages in which a local job starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LocalStartup {
    /// Only the voters start.
    AwaitingVoters,
    /// The other members start, which commits the job.
    VotersReady,
}

/// Decides which members of a job run on one host.
#[derive(Debug)]
pub(crate) struct Supervisor {
    cx: Context,
    phase: Phase,
    members: MemberTable,
    stations: Stations,
    voters: VoterRepair,
}

impl Supervisor {
    /// Creates the supervisor, which decides which processes of `job` run on host number `host`.
    ///
    /// If a replicated job resumes from this host's page server (the seed), the supervisor begins
    /// in the seeding phase: it runs that server standalone once, so that it forgets its earlier
    /// peers.
    pub(crate) fn new(job: Job, host: usize) -> Self {
        let is_seed = job.server_on(host).is_some_and(|it| it.is_seed);
        // A committed job has fully started, so its seeding is already done.
        let is_seeding = is_seed && !job.is_committed && job.servers.len() > 1;
        Self {
            cx: Context {
                job,
                host,
                now: Duration::ZERO,
                commands: Vec::new(),
                mutant: None,
            },
            phase: if is_seeding {
                Phase::Seeding
            } else {
                Phase::Running
            },
            members: MemberTable::default(),
            stations: Stations::default(),
            voters: VoterRepair::default(),
        }
    }

    pub(crate) fn job(&self) -> &Job {
        &self.cx.job
    }

    pub(crate) fn start_mode(&self) -> StartMode {
        match self.phase {
            Phase::Seeding => StartMode::Seeding,
            _ => StartMode::Normal,
        }
    }

    /// Returns when the next [`Event::Tick`] is due.
    pub(crate) fn deadline(&self) -> Duration {
        self.members.deadline(self.cx.now)
    }

    /// Advances the state machine that supervises this host's page servers and stations by one
    /// `event`, and returns the commands that the agent must execute. `now` is the time of an
    /// [`ActiveClock`](crate::clock::ActiveClock).
    pub(crate) fn handle(&mut self, now: Duration, event: Event) -> Vec<Command> {
        let cx = &mut self.cx;
        let members = &mut self.members;
        cx.now = now;
        match event {
            Event::Tick(suspended) => members.on_tick(&suspended, cx),
            Event::Ready(member) if self.phase == Phase::Seeding => {
                // The page server of a resumed job has run standalone to forget its earlier peers.
                // Stop it, with time for a backup. `start_due` then starts it in the new cluster.
                self.phase = Phase::Running;
                members.stop(member, StopReason::NewRole, BACKUP_GRACE, cx);
            }
            Event::Ready(member) => members.on_ready(member, now),
            Event::Exited(member, cause, message) => self.on_exit(member, cause, message),
            Event::Status(requested_at, status) if self.phase == Phase::Running => {
                self.voters.on_status(&status, cx);
                self.stations.on_status(requested_at, &status, members, cx);
            }
            // In the other phases, no station or voter may be started or moved.
            Event::Status(..) => {}
            Event::StationCount(stations) => self.stations.on_station_count(stations, now),
            Event::Layout(layout) => self.apply_layout(*layout),
            Event::Finished { task, outcome } => match task {
                Task::Checkpoint => self.stations.on_checkpoint(outcome),
                Task::Rebalance => self.stations.on_rebalanced(outcome, now),
                Task::Voters(action) => self.voters.on_finished(action, outcome, cx),
            },
            Event::Committed => cx.job.is_committed = true,
            Event::Stop => self.begin_shutdown(),
            Event::Kill => self.phase = Phase::Stopping(Shutdown::Immediate),
        }

        match self.phase {
            Phase::Seeding | Phase::Running => self.start_due(),
            Phase::Failed => {}
            Phase::Stopping(shutdown) => self.stop_next(shutdown),
        }
        std::mem::take(&mut self.cx.commands)
    }

    /// Enters the phase in which this host's processes are stopped, one group after the other.
    fn begin_shutdown(&mut self) {
        let cx = &mut self.cx;
        // A page server that is not running now cannot write its final backup.
        let is_first_request = !matches!(self.phase, Phase::Stopping(_));
        if is_first_request {
            let is_not_running = |member: MemberId| !self.members.processes.contains_key(&member);
            report_missing_backup_if(is_not_running, cx);
        }
        // A graceful stop lets the page servers write a final checkpoint. That is useful only if
        // the heap outlives the run, or is backed up.
        let is_graceful = cx.job.dir.is_some() || cx.job.settings.backup.is_some();
        self.phase = Phase::Stopping(if is_graceful {
            Shutdown::Graceful
        } else {
            Shutdown::Immediate
        });
    }

    /// Starts the wanted members that are not running and whose restart delay has passed. Then
    /// reports the resulting changes, and adapts the rate of status requests.
    fn start_due(&mut self) {
        let startup = self.local_startup();
        let wanted = self.wanted_members(startup);
        let cx = &mut self.cx;
        for member in wanted {
            self.members.start_if_due(member, cx);
        }

        if startup == Some(LocalStartup::VotersReady) {
            cx.job.is_committed = true;
            cx.reply(Reply::Committed);
        }
        self.stations.report_if_changed(&self.members, cx);
        self.stations.update_poll_period(cx);
    }

    /// Returns the stage of the start-up, if the job is local and still starting.
    fn local_startup(&self) -> Option<LocalStartup> {
        let job = &self.cx.job;
        if !job.is_local || job.is_committed {
            return None;
        }
        let mut voters = job.servers.iter();
        Some(if voters.all(|it| self.members.is_ready(it.member)) {
            LocalStartup::VotersReady
        } else {
            LocalStartup::AwaitingVoters
        })
    }

    /// Returns the members that should have a process now: this host's page servers and, in a local
    /// job, its stations. On several hosts, `Stations::on_status` starts the stations instead,
    /// because only the cluster's status shows where they belong.
    fn wanted_members(&self, startup: Option<LocalStartup>) -> Vec<MemberId> {
        let job = &self.cx.job;
        let mut wanted = servers_on(self.cx.host, &job.servers);
        if startup != Some(LocalStartup::AwaitingVoters) {
            wanted.extend(servers_on(self.cx.host, &job.stores));
        }
        if startup == Some(LocalStartup::VotersReady) {
            wanted.extend(job.stations().map(MemberId::Station));
        } else if job.is_local {
            // Restart failed stations without awaiting a status, because no other host can have
            // taken them over.
            wanted.extend(self.members.supervised_stations());
        }
        wanted
    }

    /// Advances the shutdown of this host, and is called after each event. Stops the stations
    /// first, then the page servers, and orders the agent's exit once no process is left.
    fn stop_next(&mut self, shutdown: Shutdown) {
        let cx = &mut self.cx;
        let (servers, stations): (Vec<_>, _) =
            self.members.running().partition(|it| it.is_server());
        let (next, grace) = if !stations.is_empty() && !cx.simulates_bug(Mutant::StopServersFirst) {
            (stations, STATION_GRACE)
        } else if cx.job.settings.backup.is_some() {
            (servers, BACKUP_GRACE)
        } else {
            (servers, SERVER_GRACE)
        };
        if next.is_empty() {
            cx.commands.push(Command::Exit);
            return;
        }
        let grace = match shutdown {
            Shutdown::Graceful => grace,
            Shutdown::Immediate => Duration::ZERO,
        };
        for member in next {
            self.members.stop(member, StopReason::Shutdown, grace, cx);
        }
    }

    /// Handles the exit of the process of `member` (a station or page server), whose last output
    /// was `message`. The exit is a failure unless the supervisor has stopped a healthy process.
    fn on_exit(&mut self, member: MemberId, cause: ExitCause, message: String) {
        let process = self.members.take_process(member);
        self.stations.on_exit(process.stop_reason, self.cx.now);

        let is_host_stopping = matches!(self.phase, Phase::Stopping(_));
        match process.stop_reason {
            _ if is_host_stopping => self.on_final_exit(member, &process, &cause, message),
            Some(StopReason::Shutdown) => self.on_final_exit(member, &process, &cause, message),
            None => self.on_failure(member, &process, cause, message),
            Some(StopReason::Unresponsive) => {
                self.on_failure(member, &process, ExitCause::Unresponsive, message)
            }
            // This only forgets the member's restart state, so `start_due` still starts a page
            // server again, in its new role.
            Some(StopReason::Handover | StopReason::NewRole) => {
                self.members.stop_supervising(member)
            }
        }
    }

    /// Reports that `member` has stopped for good, and whether its final backup may be missing.
    fn on_final_exit(
        &mut self,
        member: MemberId,
        process: &restarts::Process,
        cause: &ExitCause,
        message: String,
    ) {
        let cx = &mut self.cx;
        self.members.stop_supervising(member);
        cx.reply(Reply::Member(member, Report::Stopped));
        // A page server writes its final backup while it exits, but only if it was ready.
        if member.is_server() && process.ready_at.is_some() {
            report_unclean_exit(cause, message, cx);
        } else {
            report_missing_backup_if(|it| it == member, cx);
        }
    }

    /// Handles the failure of the `process` of `member` (a station or page server), whose last
    /// output was `message`: schedules a restart, or gives the member up if restarts cannot help.
    fn on_failure(
        &mut self,
        member: MemberId,
        process: &restarts::Process,
        cause: ExitCause,
        message: String,
    ) {
        let cx = &mut self.cx;
        let members = &mut self.members;
        if let Err(failure) = members.schedule_restart(member, process, &cause, message, cx) {
            return self.give_up(member, failure);
        }
        cx.reply(Reply::Member(member, Report::Failed(cause)));

        // In a job that shrinks on failure, the surviving stations take over the failed station's
        // work, so cancel its restart.
        let has_surviving_station = members.running().any(|it| !it.is_server());
        if cx.job.settings.shrinks_on_failure && !member.is_server() && has_surviving_station {
            members.stop_supervising(member);
        }
    }

    /// Handles a `member` that cannot be restarted. If it is a station of a fully started job on
    /// several hosts, this host retires: it runs no more stations, and the other hosts take them
    /// over. In any other case, the agent reports that it has failed.
    fn give_up(&mut self, member: MemberId, failure: Failure) {
        let cx = &mut self.cx;
        let can_move_to_other_host = !member.is_server() && cx.job.is_committed && !cx.job.is_local;
        if can_move_to_other_host {
            self.stations.retire(&mut self.members, cx);
            cx.reply(Reply::Retired(failure));
        } else {
            self.phase = Phase::Failed;
            cx.reply(Reply::Failed(failure));
        }
    }

    /// Applies a new `layout` (the job's hosts, and the roles of their page servers), unless it is
    /// outdated, and reports it to the launchers. Stops all processes if this host has been
    /// drained (removed from the job), and restarts its page server if that has a new role.
    fn apply_layout(&mut self, layout: Layout) {
        let cx = &mut self.cx;
        let old_server = cx.job.server_on(cx.host).cloned();
        let old_state = cx.job.states[cx.host];
        let is_newer = cx.job.adopt(layout);
        if !is_newer {
            return;
        }
        let state = cx.job.states[cx.host];
        let is_drain_cancelled = old_state == HostState::Draining && state == HostState::Active;
        let has_new_role = cx.job.server_on(cx.host) != old_server.as_ref();
        if state == HostState::Drained {
            self.phase = Phase::Stopping(Shutdown::Immediate);
        } else if let Some(server) = old_server
            && (has_new_role || is_drain_cancelled)
        {
            // Only a restart changes a page server's role, or makes it accept shards again after a
            // cancelled drain. So kill it now, and `start_due` starts the new process.
            self.members
                .stop(server.member, StopReason::NewRole, Duration::ZERO, cx);
        }
        // Stations may have to move.
        self.stations.request_new_status();
        cx.reply(Reply::Layout(Box::new(cx.job.layout())));
    }
}

/// Returns the ids of those `servers` that run on `host`.
fn servers_on(host: usize, servers: &[Server]) -> Vec<MemberId> {
    let on_host = servers.iter().filter(|it| it.host == host);
    on_host.map(|it| it.member).collect()
}

/// Reports that the final backup is missing if a voter on this host `is_down`.
fn report_missing_backup_if(is_down: impl Fn(MemberId) -> bool, cx: &mut Context) {
    let is_due = cx.job.settings.backup.is_some() && cx.job.is_committed;
    let mut voters = cx.job.servers.iter().filter(|it| it.host == cx.host);
    if is_due && voters.any(|it| is_down(it.member)) && !cx.simulates_bug(Mutant::AssumeBackup) {
        cx.reply(Reply::BackupFailed(Failure::BackupUnconfirmed));
    }
}

/// Reports a page server that has exited with an error or was killed during the shutdown, because
/// its final backup or checkpoint may be missing. `message` is its last output. Reports nothing if
/// its data is not needed: on a drained host, or for a temporary heap without a backup.
fn report_unclean_exit(cause: &ExitCause, message: String, cx: &mut Context) {
    if *cause == ExitCause::Code(0) || cx.job.states[cx.host] == HostState::Drained {
        return;
    }
    if cx.job.settings.backup.is_some() {
        cx.reply(Reply::BackupFailed(match cause {
            ExitCause::Code(_) if !message.is_empty() => Failure::Error(message),
            _ => Failure::BackupUnconfirmed,
        }));
    } else if cx.job.dir.is_some() {
        cx.reply(Reply::Warning(format!(
            "a page server has not stopped cleanly ({cause}); its final checkpoint may be missing"
        )));
    }
}
