//! Decides, from the cluster's membership, which stations run on this host. It takes over the
//! stations of failed hosts, and hands stations over if it is drained or another host has joined.
//!
//! ```text
//!   misplaced ──► request a checkpoint ──► it has committed ──► stop the station
//!   the other host's agent finds the station missing, and starts it as after a failure
//! ```

use std::time::Duration;

use plurix::Status;

use super::restarts::{Process, Slots, StopReason};
use super::{Command, Context, Mutant, STATION_GRACE, Task};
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
    settled: Option<usize>,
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
    pub(super) fn unsettle(&mut self) {
        self.settled = None;
        self.period = None;
    }

    pub(super) fn on_session(&mut self, stations: Option<usize>, now: Duration) {
        let joined_at = self.session.map_or(now, |session| session.joined_at);
        self.session = stations.map(|stations| Session {
            joined_at,
            stations,
        });
    }

    pub(super) fn on_exit(&mut self, reason: Option<StopReason>, now: Duration) {
        self.unsettle();
        if reason == Some(StopReason::Handover) {
            self.moved_at = Some(now);
        }
    }

    pub(super) fn on_checkpoint(&mut self, is_ok: bool) {
        self.checkpoint = if is_ok {
            Checkpoint::Committed
        } else {
            Checkpoint::None
        };
    }

    pub(super) fn on_rebalanced(&mut self, is_ok: bool, now: Duration) {
        self.is_rebalancing = false;
        if !is_ok {
            // This makes the next settled status repeat the task.
            self.moved_at.get_or_insert(now);
        }
    }

    /// Kills this host's stations, and starts no others.
    pub(super) fn retire(&mut self, slots: &mut Slots, cx: &mut Context) {
        self.is_retired = true;
        self.moved_at = None;
        for member in slots.stations() {
            slots.stop(member, StopReason::Shutdown, Duration::ZERO, cx);
            slots.remove(member);
        }
    }

    /// Sends the launchers the list of this host's stations if it has changed. Also chooses how
    /// often the agent polls the leader's status: often while a station is missing or moving, and
    /// rarely otherwise.
    pub(super) fn publish(&mut self, slots: &Slots, cx: &mut Context) {
        let list = StationList {
            revision: cx.job.revision,
            numbers: slots.stations().into_iter().map(MemberId::number).collect(),
            is_handing_over: self.moved_at.is_some() || self.is_rebalancing,
        };
        if self.reported.as_ref() != Some(&list) {
            cx.reply(Reply::Stations(self.reported.insert(list).clone()));
        }

        // `settled` is the number of stations in the last status, if none was missing or moving.
        let period = match (self.settled, self.session) {
            // The page servers are still starting, so there is no leader to poll.
            _ if cx.job.is_local && !cx.job.is_committed => return,
            // This host no longer runs stations.
            _ if self.is_retired => IDLE_PERIOD,
            // A local agent has no session that reports changes, so it must keep polling.
            (Some(_), _) if cx.job.is_local => LOCAL_PERIOD,
            // The agent's own session sees the same number, so the status is still current.
            (Some(listed), Some(session)) if listed == session.stations => IDLE_PERIOD,
            _ => BUSY_PERIOD,
        };
        if self.period.replace(period) != Some(period) {
            cx.commands.push(Command::PollStatus(period));
        }
    }

    /// Reconciles this host's stations with the leader's `status`, which was requested at
    /// `requested_at`: kills the stations that the cluster has dropped, moves those that belong on
    /// another host, and starts the missing ones that belong here.
    pub(super) fn on_status(
        &mut self,
        requested_at: Duration,
        status: &Status,
        slots: &mut Slots,
        cx: &mut Context,
    ) {
        let has_dropped = slots.kill_dropped(requested_at, status, cx);
        // The job is settled if no station is missing or has to move.
        let mut is_settled = !has_dropped;
        if !cx.job.is_local && !self.is_retired {
            let placed = self.place(requested_at, status, cx);
            let is_moving = self.hand_over(&placed, status, slots, cx);
            start_missing(&placed, requested_at, status, slots, cx);
            let is_complete = cx.job.stations().all(|it| is_connected(status, it))
                && slots.stations().into_iter().all(|it| slots.is_ready(it));
            is_settled = !has_dropped && !is_moving && is_complete;
        }

        // A job that shrinks on failure normally does not restart failed stations. But a team
        // cannot shrink before it has formed, so start the missing stations while it waits for
        // them.
        if cx.job.settings.shrinks_on_failure && is_team_incomplete(status) {
            for number in cx.job.stations() {
                slots.start_if_due(MemberId::Station(number), cx);
            }
        }

        // While stations were moving, the others may have taken over their workers. Spread the
        // workers evenly again, once a status from after the move shows all stations.
        let has_rejoined = |at: &mut Duration| is_settled && requested_at > *at;
        if !self.is_rebalancing && self.moved_at.take_if(has_rejoined).is_some() {
            self.is_rebalancing = true;
            cx.commands.push(Command::Run(Task::Rebalance));
        }
        let count = status.stations.iter().filter(|it| !it.observer).count();
        self.settled = (is_settled && self.moved_at.is_none()).then_some(count);
    }

    /// Returns, for each station, the index of the host on which it should run now: its home host,
    /// or a substitute if that host is being drained or its agent has left the cluster.
    fn place(&self, requested_at: Duration, status: &Status, cx: &Context) -> Vec<usize> {
        // After a restart of the whole cluster, the other agents need a failure timeout to rejoin.
        // So assume that all hosts are alive until this agent has been a member for that long.
        let timeout = cx.job.settings.failure_timeout;
        let has_waited = self
            .session
            .is_some_and(|it| requested_at > it.joined_at + timeout);
        // A mutant is a deliberate bug that only the simulation test enables.
        let may_take_over = cx.job.is_committed && has_waited && !cx.has(Mutant::NoTakeover);
        let is_alive = |host| !may_take_over || is_listed(status, agent_number(host));
        place(&cx.job.homes, &cx.job.usable_hosts(is_alive))
    }

    /// Advances the handover of this host's stations that must move: first requests a checkpoint,
    /// so that no work is lost, and stops the stations in a later call, after it has committed.
    /// Their new hosts then find them missing and start them. `placed` is the intended host of each
    /// station. Returns whether any station still has to move.
    fn hand_over(
        &mut self,
        placed: &[usize],
        status: &Status,
        slots: &mut Slots,
        cx: &mut Context,
    ) -> bool {
        let recovery = cx.job.settings.recovery;
        let mut due = stations_to_move(placed, status, slots, cx);
        let is_moving = !due.is_empty();
        // Skip the stations that are already stopping.
        due.retain(|(member, _)| slots.processes[member].stop.is_none());

        // A job that commits all its work to the heap needs no checkpoint. (A mutant is a
        // deliberate bug that only the simulation test enables.)
        if self.checkpoint == Checkpoint::Committed
            || recovery == Recovery::Heap
            || cx.has(Mutant::MoveWithoutCheckpoint)
        {
            self.checkpoint = Checkpoint::None;
            for (member, host) in due {
                if host != cx.host {
                    let text = format!("moving {member} to host {}", cx.job.hosts[host]);
                    cx.reply(Reply::Notice(text));
                }
                slots.stop(member, StopReason::Handover, STATION_GRACE, cx);
            }
        } else if self.checkpoint == Checkpoint::None && !due.is_empty() {
            self.checkpoint = Checkpoint::Requested;
            cx.commands.push(Command::Run(Task::Checkpoint));
        }
        is_moving
    }
}

/// Returns the ready stations on this host that must be stopped and started again, each with its
/// next host. A station moves if `placed` (the intended host of each station) names another host
/// whose agent is connected. It also restarts if it knows too few of the current page servers.
fn stations_to_move(
    placed: &[usize],
    status: &Status,
    slots: &Slots,
    cx: &Context,
) -> Vec<(MemberId, usize)> {
    let has_agent = |host| is_connected(status, agent_number(host));
    // A job without checkpoints would lose all its work in a move. And while this agent is not
    // connected, `placed` may wrongly treat this host as failed, so it cannot be trusted.
    if cx.job.settings.recovery == Recovery::Restart || !has_agent(cx.host) {
        return Vec::new();
    }
    let mut due = Vec::new();
    for (member, &host) in (1..).map(MemberId::Station).zip(placed) {
        let is_misplaced = host != cx.host && has_agent(host);
        if let Some(process) = slots.processes.get(&member)
            && process.ready_at.is_some()
            && (is_misplaced || knows_too_few_voters(process, &cx.job))
        {
            due.push((member, host));
        }
    }
    due
}

/// Whether a station reports that its team is waiting for further stations.
fn is_team_incomplete(status: &Status) -> bool {
    let connected = status.stations.iter().filter(|it| it.connected);
    let mut teams = connected.filter_map(|it| Some(&it.stats.as_ref()?.team));
    teams.any(|it| it.is_incomplete)
}

/// Starts the stations that are not connected to the cluster, if they have failed on this host, or
/// if `placed` (the intended host of each station) assigns them to this host.
fn start_missing(
    placed: &[usize],
    requested_at: Duration,
    status: &Status,
    slots: &mut Slots,
    cx: &mut Context,
) {
    let own = slots.stations();
    for (number, host) in (1..).zip(placed) {
        let member = MemberId::Station(number);
        let home = cx.job.homes[number as usize - 1];
        // Skip a station that already runs here, or whose restart delay had not yet passed.
        if !slots.is_due(member, requested_at) {
            continue;
        }
        // A station that is disconnected but still a member may reconnect, so do not start a second
        // one. Before the job has fully started, such an entry is left over from an earlier run.
        let may_return = cx.job.is_committed && is_listed(status, number);
        if is_connected(status, number) {
            // Another host runs the station, so this host is no longer responsible for it.
            slots.remove(member);
        } else if own.contains(&member) {
            slots.start_if_due(member, cx);
        } else if *host == cx.host && !may_return {
            // The station leaves an active home host only if that host has failed, so report that.
            if home != cx.host && cx.job.states[home] == HostState::Active {
                let cause = ExitCause::HostLost(cx.job.hosts[home].clone());
                cx.reply(Reply::Member(member, Report::Failed(cause)));
            }
            slots.start_if_due(member, cx);
        }
    }
}

/// Whether fewer than two of the page servers that a station was given still vote. It must then
/// restart, because its worker processes could not find the leader after one failure.
fn knows_too_few_voters(station: &Process, job: &Job) -> bool {
    let is_known = |it: &&Server| station.known_servers.contains(&it.address);
    let known = job.voters().filter(is_known);
    known.count() < job.voters().count().min(2)
}
