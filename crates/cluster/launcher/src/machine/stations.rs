//! Decides, from the cluster's membership, which stations run on this host. It takes over the
//! stations of failed hosts, and hands stations over if it is drained or another host has joined.
//!
//! ```text
//!   misplaced ──► request a checkpoint ──► it has committed ──► stop the station
//!   the other host's agent finds the station missing, and starts it as after a failure
//! ```

use std::time::Duration;

use plurix::Status;

use super::slots::{Process, Slots, StopReason};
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

/// One host's part in the placement of stations.
#[derive(Debug, Default)]
pub(super) struct Stations {
    /// When the agent's session began, and the number of stations that it sees.
    session: Option<(Duration, usize)>,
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
        (self.settled, self.period) = (None, None);
    }

    pub(super) fn on_session(&mut self, stations: Option<usize>, now: Duration) {
        let joined_at = self.session.map_or(now, |(at, _)| at);
        self.session = stations.map(|count| (joined_at, count));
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
        self.moved_at = self.moved_at.or((!is_ok).then_some(now));
    }

    /// Kills this host's stations, and starts no others.
    pub(super) fn retire(&mut self, slots: &mut Slots, cx: &mut Context) {
        (self.is_retired, self.moved_at) = (true, None);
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
            (Some(listed), Some((_, seen))) if listed == seen => IDLE_PERIOD,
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
        let mut is_settled = !slots.kill_dropped(requested_at, status, cx);
        if !cx.job.is_local && !self.is_retired {
            let placed = self.place(requested_at, status, cx);
            is_settled &= !self.hand_over(&placed, status, slots, cx);
            start_missing(&placed, requested_at, status, slots, cx);
            is_settled &= cx.job.stations().all(|it| is_connected(status, it))
                && slots.stations().into_iter().all(|it| slots.is_ready(it));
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
            && self.session.is_some_and(|it| requested_at > it.0 + timeout)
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
        let has_agent = |host| is_connected(status, agent_number(host));
        // While this agent is not a member, `placed` treats its host as failed.
        let may_move = recovery != Recovery::Restart && has_agent(cx.host);
        let is_due = |&(member, &host): &(MemberId, &usize)| {
            let is_misplaced = host != cx.host && has_agent(host);
            let process = slots.processes.get(&member);
            let process = process.filter(|it| it.ready_at.is_some());
            may_move && process.is_some_and(|it| is_misplaced || has_outdated_seeds(it, &cx.job))
        };
        let mut due = Vec::from_iter((1..).map(MemberId::Station).zip(placed).filter(is_due));
        let is_moving = !due.is_empty();
        due.retain(|(member, _)| slots.processes[member].stop.is_none());
        if self.checkpoint == Checkpoint::Committed
            || recovery == Recovery::Heap
            || cx.has(Mutant::MoveWithoutCheckpoint)
        {
            self.checkpoint = Checkpoint::None;
            for (member, &host) in due {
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
        let (member, home) = (MemberId::Station(number), cx.job.homes[number as usize - 1]);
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
