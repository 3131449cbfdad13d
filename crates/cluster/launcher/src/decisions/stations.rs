//! Decides, from the cluster's membership, which stations run on this host. It takes over the
//! stations of failed hosts, and hands stations over if it is drained or another host has joined.
//!
//! ```text
//!   misplaced ──► request a checkpoint ──► it has committed ──► stop the station
//!   the other host's agent finds the station missing, and starts it as after a failure
//! ```
//!
//! The *agent* of each host runs this code, and joins the cluster as an observer. Its *session*
//! ends if the host fails. A station's *home* is the host on which it runs while that host is
//! usable. A *retired* host has given up running stations, because one could not be restarted.
//! A *drained* host is being removed from the job. A *local* job has only one host, and a job is
//! *committed* once its cluster has fully started. A *team* is the group of stations that runs a
//! program's workers. `Mutant`s are deliberate bugs that only tests enable.

use std::time::Duration;

use plurix::Status;

use super::restarts::{MemberTable, Process, StopReason};
use super::{Command, Context, Mutant, STATION_GRACE, Task, TaskOutcome};
use crate::cluster::{is_connected, is_listed};
use crate::config::Recovery;
use crate::job::placement::place;
use crate::job::{HostState, Job, Server, agent_number};
use crate::member::{ExitCause, MemberId, Report};
use crate::protocol::{Reply, StationList};

/// Interval between status requests while a station is missing or moving.
const BUSY_PERIOD: Duration = Duration::from_millis(50);
/// Interval between status requests of a local agent, which has no session to report changes.
const LOCAL_PERIOD: Duration = Duration::from_millis(200);
const IDLE_PERIOD: Duration = Duration::from_secs(1);

/// The checkpoint that precedes a handover.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Checkpoint {
    #[default]
    None,
    Requested,
    Committed,
}

/// The agent's own session with the cluster.
#[derive(Debug, Clone, Copy)]
struct Session {
    joined_at: Duration,
    /// Number of stations that the session sees.
    stations: usize,
}

/// One host's part in the placement of stations.
#[derive(Debug, Default)]
pub(super) struct Stations {
    session: Option<Session>,
    /// Number of stations in the last status, unless a station was missing or had to move.
    settled_count: Option<usize>,
    /// The interval of the latest [`Command::PollStatus`].
    period: Option<Duration>,
    is_retired: bool,
    checkpoint: Checkpoint,
    /// When a station was last moved, until all stations have joined again.
    moved_at: Option<Duration>,
    is_rebalancing: bool,
    reported: Option<StationList>,
}

impl Stations {
    /// Requests a new status, because the last one is outdated.
    pub(super) fn request_new_status(&mut self) {
        self.settled_count = None;
        self.period = None;
    }

    /// Records the number of `stations` that the agent's session sees. `None` ends the session.
    pub(super) fn on_station_count(&mut self, stations: Option<usize>, now: Duration) {
        let joined_at = self.session.map_or(now, |session| session.joined_at);
        self.session = stations.map(|stations| Session {
            joined_at,
            stations,
        });
    }

    pub(super) fn on_exit(&mut self, reason: Option<StopReason>, now: Duration) {
        self.request_new_status();
        if reason == Some(StopReason::Handover) {
            self.moved_at = Some(now);
        }
    }

    pub(super) fn on_checkpoint(&mut self, outcome: TaskOutcome) {
        self.checkpoint = match outcome {
            TaskOutcome::Succeeded => Checkpoint::Committed,
            TaskOutcome::Failed => Checkpoint::None,
        };
    }

    pub(super) fn on_rebalanced(&mut self, outcome: TaskOutcome, now: Duration) {
        self.is_rebalancing = false;
        if outcome == TaskOutcome::Failed {
            // This makes the next settled status repeat the task.
            self.moved_at.get_or_insert(now);
        }
    }

    /// Kills this host's stations, and starts no others.
    pub(super) fn retire(&mut self, members: &mut MemberTable, cx: &mut Context) {
        self.is_retired = true;
        self.moved_at = None;
        for member in members.supervised_stations() {
            members.stop(member, StopReason::Shutdown, Duration::ZERO, cx);
            members.stop_supervising(member);
        }
    }

    /// Sends the launchers the list of this host's stations, unless they already have that list.
    pub(super) fn report_if_changed(&mut self, members: &MemberTable, cx: &mut Context) {
        let list = StationList {
            revision: cx.job.revision,
            numbers: members
                .supervised_stations()
                .into_iter()
                .map(MemberId::number)
                .collect(),
            // A launcher that drains this host waits until the moved stations work again.
            is_handing_over: self.moved_at.is_some() || self.is_rebalancing,
        };
        if self.reported.as_ref() != Some(&list) {
            self.reported = Some(list.clone());
            cx.reply(Reply::Stations(list));
        }
    }

    /// Chooses how often the agent polls the leader's status: rarely if the last status was settled
    /// (no station was missing or moving) and is still current, or if this host has retired, and
    /// often otherwise.
    pub(super) fn update_poll_period(&mut self, cx: &mut Context) {
        // While a local job's page servers are still starting, there is no leader to poll.
        if cx.job.is_local && !cx.job.is_committed {
            return;
        }
        let is_settled = self.settled_count.is_some();
        // `settled_count` is the number of stations in the last status. That status is outdated
        // once the agent's own session sees another number.
        let live_count = self.session.map(|it| it.stations);

        let period = if self.is_retired {
            // This host no longer runs stations.
            IDLE_PERIOD
        } else if is_settled && cx.job.is_local {
            // A local agent has no session, so it must keep polling.
            LOCAL_PERIOD
        } else if is_settled && self.settled_count == live_count {
            IDLE_PERIOD
        } else {
            BUSY_PERIOD
        };
        if self.period != Some(period) {
            self.period = Some(period);
            cx.commands.push(Command::PollStatus(period));
        }
    }

    /// Reconciles this host's stations with the leader's `status`, which was requested at
    /// `requested_at`: kills the stations that the cluster has dropped, moves those that belong on
    /// another host, and starts the missing ones that belong here. After a move, has the workers
    /// rebalanced. Finally records whether the job is settled, which sets the polling rate.
    pub(super) fn on_status(
        &mut self,
        requested_at: Duration,
        status: &Status,
        members: &mut MemberTable,
        cx: &mut Context,
    ) {
        members.kill_dropped_stations(requested_at, status, cx);
        // The job is settled if no station is missing or has to move.
        let mut is_settled = !members.has_dropped_station();
        if !cx.job.is_local && !self.is_retired {
            is_settled &= self.follow_placement(requested_at, status, members, cx);
        }
        complete_forming_team(status, members, cx);
        if is_settled {
            self.rebalance_after_move(requested_at, cx);
        }

        // `update_poll_period` polls less often while this count is set and still current.
        let count = status.stations.iter().filter(|it| !it.observer).count();
        self.settled_count = (is_settled && self.moved_at.is_none()).then_some(count);
    }

    /// Has the workers spread evenly again, because other stations may have taken over those of a
    /// station that was moving. The caller has a settled status, requested at `requested_at`.
    fn rebalance_after_move(&mut self, requested_at: Duration, cx: &mut Context) {
        let is_status_after_move = self.moved_at.is_some_and(|at| requested_at > at);
        if is_status_after_move && !self.is_rebalancing {
            self.moved_at = None;
            self.is_rebalancing = true;
            cx.commands.push(Command::Run(Task::Rebalance));
        }
    }

    /// In a job on several hosts, transfers this host's stations that belong elsewhere, and starts
    /// the missing ones that belong here. `status` is the leader's, as of `requested_at`. Returns
    /// whether all stations have joined the cluster, and none has to leave this host.
    fn follow_placement(
        &mut self,
        requested_at: Duration,
        status: &Status,
        members: &mut MemberTable,
        cx: &mut Context,
    ) -> bool {
        let intended_hosts = self.intended_hosts(requested_at, status, cx);
        let moves = stations_to_move(&intended_hosts, status, members, cx);
        let is_moving = !moves.is_empty();
        self.hand_over(moves, members, cx);
        start_missing(&intended_hosts, requested_at, status, members, cx);

        let are_all_connected = cx.job.stations().all(|it| is_connected(status, it));
        let are_own_ready = members
            .supervised_stations()
            .into_iter()
            .all(|it| members.is_ready(it));
        !is_moving && are_all_connected && are_own_ready
    }

    /// Returns, for each station, the index of the host on which it should run now: its home host,
    /// or a substitute if that host is being drained or its agent has left the cluster.
    fn intended_hosts(&self, requested_at: Duration, status: &Status, cx: &Context) -> Vec<usize> {
        // After a restart of the whole cluster, the other agents need a failure timeout to rejoin.
        // So assume that all hosts are alive until this agent has been a member for that long.
        let timeout = cx.job.settings.failure_timeout;
        let had_time_to_rejoin = self
            .session
            .is_some_and(|it| requested_at > it.joined_at + timeout);
        let may_take_over =
            cx.job.is_committed && had_time_to_rejoin && !cx.simulates_bug(Mutant::NoTakeover);
        // `agent_number` is the station number under which a host's agent joins the cluster.
        let is_alive = |host| !may_take_over || is_listed(status, agent_number(host));
        // `place` assigns each station of an unusable host to the least loaded usable one.
        place(&cx.job.homes, &cx.job.availability(is_alive))
    }

    /// Advances the handover of this host's stations that must move: first requests a checkpoint,
    /// so that no work is lost, and stops the stations in a later call, after it has committed.
    /// Their new hosts then find them missing and start them. `moves` has each station's next host.
    fn hand_over(
        &mut self,
        mut moves: Vec<(MemberId, usize)>,
        members: &mut MemberTable,
        cx: &mut Context,
    ) {
        // A station that an earlier call has stopped needs no further action until it exits.
        moves.retain(|(member, _)| members.processes[member].stop_reason.is_none());

        // A job that commits all its work to the heap needs no checkpoint.
        let needs_checkpoint = cx.job.settings.recovery != Recovery::Heap
            && !cx.simulates_bug(Mutant::MoveWithoutCheckpoint);
        if needs_checkpoint && self.checkpoint != Checkpoint::Committed {
            if self.checkpoint == Checkpoint::None && !moves.is_empty() {
                self.checkpoint = Checkpoint::Requested;
                cx.commands.push(Command::Run(Task::Checkpoint));
            }
            return;
        }

        // The next handover needs a new checkpoint.
        self.checkpoint = Checkpoint::None;
        for (member, next_host) in moves {
            // A station that only needs new page server addresses restarts on this host.
            if next_host != cx.host {
                let text = format!("moving {member} to host {}", cx.job.hosts[next_host]);
                cx.reply(Reply::Notice(text));
            }
            members.stop(member, StopReason::Handover, STATION_GRACE, cx);
        }
    }
}

/// Returns the ready stations on this host that must be stopped and started again, each with its
/// next host. A station moves if `intended_hosts` (one per station) names another host whose agent
/// is connected. It also restarts if too few of the page servers on its command line still vote.
fn stations_to_move(
    intended_hosts: &[usize],
    status: &Status,
    members: &MemberTable,
    cx: &Context,
) -> Vec<(MemberId, usize)> {
    let has_agent = |host| is_connected(status, agent_number(host));
    // A job without checkpoints would lose all its work in a move. And while this agent is not
    // connected, `intended_hosts` may wrongly treat this host as failed, so it cannot be trusted.
    if cx.job.settings.recovery == Recovery::Restart || !has_agent(cx.host) {
        return Vec::new();
    }
    let mut to_move = Vec::new();
    for (member, &host) in (1..).map(MemberId::Station).zip(intended_hosts) {
        let is_misplaced = host != cx.host && has_agent(host);
        if let Some(process) = members.processes.get(&member)
            && process.ready_at.is_some()
            && (is_misplaced || knows_too_few_voters(process, &cx.job))
        {
            to_move.push((member, host));
        }
    }
    to_move
}

/// Starts the missing stations while a team waits for them. A local job that `shrinks_on_failure`
/// normally continues without its failed stations, but a team cannot shrink before it has formed.
fn complete_forming_team(status: &Status, members: &mut MemberTable, cx: &mut Context) {
    if cx.job.settings.shrinks_on_failure && is_team_incomplete(status) {
        for number in cx.job.stations() {
            members.start_if_due(MemberId::Station(number), cx);
        }
    }
}

/// Whether a station reports that its team is waiting for further stations.
fn is_team_incomplete(status: &Status) -> bool {
    let connected = status.stations.iter().filter(|it| it.connected);
    let mut teams = connected.filter_map(|it| Some(&it.stats.as_ref()?.team));
    teams.any(|it| it.is_incomplete)
}

/// Starts the stations that are not connected to the cluster, if they have failed on this host, or
/// if `intended_hosts` (one per station) assigns them to this host. Reports each station that it
/// takes over from a failed host. Stops supervising the stations that now run on another host.
/// `status` is the leader's, as of `requested_at`.
fn start_missing(
    intended_hosts: &[usize],
    requested_at: Duration,
    status: &Status,
    members: &mut MemberTable,
    cx: &mut Context,
) {
    let supervised_here = members.supervised_stations();
    for (number, host) in (1..).zip(intended_hosts) {
        let member = MemberId::Station(number);
        // Skip a station that already runs here, or whose restart delay had not yet passed.
        if !members.is_due(member, requested_at) {
            continue;
        }
        if is_connected(status, number) {
            // Another host runs the station, so this host is no longer responsible for it.
            members.stop_supervising(member);
        } else if supervised_here.contains(&member) {
            // The station has failed on this host.
            members.start_if_due(member, cx);
        } else if *host == cx.host {
            // A disconnected station that is still listed may reconnect, so do not start a second
            // one. Before the job is committed, such an entry is left over from an earlier run.
            let may_return = cx.job.is_committed && is_listed(status, number);
            if !may_return {
                report_if_home_failed(number, cx);
                members.start_if_due(member, cx);
            }
        }
    }
}

/// Reports station `number`, which this host is about to start, as lost if its home has failed.
fn report_if_home_failed(number: u32, cx: &mut Context) {
    let home = cx.job.homes[number as usize - 1];
    // A station leaves its home only if that host is drained (no longer `Active`) or has failed.
    if home != cx.host && cx.job.states[home] == HostState::Active {
        let member = MemberId::Station(number);
        let cause = ExitCause::HostLost(cx.job.hosts[home].clone());
        cx.reply(Reply::Member(member, Report::Failed(cause)));
    }
}

/// Whether fewer than two of the page servers that a station was given still vote. It must then
/// restart, because its worker processes could not find the leader after one failure.
fn knows_too_few_voters(station: &Process, job: &Job) -> bool {
    let is_known = |it: &&Server| station.known_servers.contains(&it.address);
    let known = job.voters().filter(is_known);
    known.count() < job.voters().count().min(2)
}
