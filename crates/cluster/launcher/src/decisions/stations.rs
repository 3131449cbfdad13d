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

    /// Reports changes to the launchers, and adapts the interval between status requests.
    pub(super) fn publish(&mut self, slots: &Slots, cx: &mut Context) {
        let list = StationList {
            revision: cx.job.revision,
            numbers: slots.stations().into_iter().map(MemberId::number).collect(),
            is_handing_over: self.moved_at.is_some() || self.is_rebalancing,
        };
        if self.reported.as_ref() != Some(&list) {
            cx.reply(Reply::Stations(self.reported.insert(list).clone()));
        }
        let period = match (self.settled, self.session) {
            _ if cx.job.is_local && !cx.job.is_committed => return,
            _ if self.is_retired => IDLE_PERIOD,
            (Some(_), _) if cx.job.is_local => LOCAL_PERIOD,
            (Some(listed), Some(session)) if listed == session.stations => IDLE_PERIOD,
            _ => BUSY_PERIOD,
        };
        if self.period.replace(period) != Some(period) {
            cx.commands.push(Command::PollStatus(period));
        }
    }

    /// Starts and stops stations according to a status that was requested at `requested_at`.
    pub(super) fn on_status(
        &mut self,
        requested_at: Duration,
        status: &Status,
        slots: &mut Slots,
        cx: &mut Context,
    ) {
        let has_dropped = slots.kill_dropped(requested_at, status, cx);
        let mut is_settled = !has_dropped;
        if !cx.job.is_local && !self.is_retired {
            let placed = self.place(requested_at, status, cx);
            let is_moving = self.hand_over(&placed, status, slots, cx);
            start_missing(&placed, requested_at, status, slots, cx);
            let is_complete = cx.job.stations().all(|it| is_connected(status, it))
                && slots.stations().into_iter().all(|it| slots.is_ready(it));
            is_settled = !has_dropped && !is_moving && is_complete;
        }
        if cx.job.settings.shrinks_on_failure && is_team_incomplete(status) {
            // A team cannot shrink before it has formed.
            for number in cx.job.stations() {
                slots.start_if_due(MemberId::Station(number), cx);
            }
        }
        let has_rejoined = |at: &mut Duration| is_settled && requested_at > *at;
        if !self.is_rebalancing && self.moved_at.take_if(has_rejoined).is_some() {
            // Other stations may have claimed the worker processes of the moved ones meanwhile.
            self.is_rebalancing = true;
            cx.commands.push(Command::Run(Task::Rebalance));
        }
        let count = status.stations.iter().filter(|it| !it.observer).count();
        self.settled = (is_settled && self.moved_at.is_none()).then_some(count);
    }

    /// Returns the host of each station.
    fn place(&self, requested_at: Duration, status: &Status, cx: &Context) -> Vec<usize> {
        // After a restart of the whole cluster, the other agents need a failure timeout to rejoin.
        let timeout = cx.job.settings.failure_timeout;
        let may_take_over = cx.job.is_committed
            && self
                .session
                .is_some_and(|it| requested_at > it.joined_at + timeout)
            && !cx.has(Mutant::NoTakeover);
        let is_alive = |host| !may_take_over || is_listed(status, agent_number(host));
        place(&cx.job.homes, &cx.job.usable_hosts(is_alive))
    }

    /// Advances the handover of the stations that are `placed` on other hosts. Returns whether
    /// there are any.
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
        due.retain(|(member, _)| slots.processes[member].stop.is_none());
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

/// Returns this host's ready stations that must restart here or elsewhere, each with the host on
/// which it is `placed`.
fn stations_to_move(
    placed: &[usize],
    status: &Status,
    slots: &Slots,
    cx: &Context,
) -> Vec<(MemberId, usize)> {
    let has_agent = |host| is_connected(status, agent_number(host));
    // While this agent is not a member, `placed` treats its host as failed.
    if cx.job.settings.recovery == Recovery::Restart || !has_agent(cx.host) {
        return Vec::new();
    }
    let mut due = Vec::new();
    for (member, &host) in (1..).map(MemberId::Station).zip(placed) {
        let is_misplaced = host != cx.host && has_agent(host);
        if let Some(process) = slots.processes.get(&member)
            && process.ready_at.is_some()
            && (is_misplaced || has_outdated_seeds(process, &cx.job))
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

/// Restarts this host's failed stations, and starts the missing ones that are `placed` on it.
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
        if !slots.is_due(member, requested_at) {
            continue;
        }
        // A disconnected station may reconnect, unless its entry is left over from an earlier run.
        let may_return = cx.job.is_committed && is_listed(status, number);
        if is_connected(status, number) {
            // Another host runs the station.
            slots.remove(member);
        } else if own.contains(&member) {
            slots.start_if_due(member, cx);
        } else if *host == cx.host && !may_return {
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
fn has_outdated_seeds(station: &Process, job: &Job) -> bool {
    let is_known = |it: &&Server| station.seeds.contains(&it.address);
    let known = job.voters().filter(is_known);
    known.count() < job.voters().count().min(2)
}
