//! Drives a station's keeper, which is the protocol's, as the library's thread does: carries its messages,
//! collects pages for it, and lets the oracles see what it hands over and what it gets. How long sockets take
//! is left out.

use std::collections::VecDeque;

use plurix_protocol::team::{
    BarrierKind, CheckpointChain, CheckpointClient, CheckpointClientSettings, CheckpointCommand,
    CheckpointRequest,
};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::peer::Pages;
use plurix_wire::message::team_checkpoint::{
    CheckpointBarrier, SyncState, TeamCheckpointError, TeamCheckpointResponse,
};
use plurix_wire::message::{PageRange, ToLeader, ToStation};
use plurix_wire::{CommitNumber, Rank, frame};

use super::Station;
use super::checkpoints::TEAM;
use super::message_logging::phase_of;
use super::oracle::checkpoints::{ORACLE, RestorePoint};
use super::oracle::rejections::expect_accepted;
use super::snoop::digest;
use crate::event_queue::{Event, Timer};
use crate::network::{Endpoints, Side};
use crate::oracle::{Violation, demand};
use crate::plan::TeamPlan;
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::world::World;

/// Until a keeper looks again, in nanoseconds,
const POLL_DELAY_NS: std::ops::Range<u64> = 100..20_000;
/// and until it tries again to reach the page server.
const RECONNECT_DELAY: Span = Span::from_micros(500);
/// What breaks a while behind a message does so after so long, in microseconds.
const LATE_FAULT_DELAY_US: std::ops::Range<u64> = 500..30_000;

/// What a station knows of lines, and its keeper.
#[derive(Debug)]
pub(super) struct Checkpointing {
    chain: CheckpointChain,
    client: CheckpointClient,
    /// What the keeper has not seen yet.
    requests: VecDeque<CheckpointRequest>,
    pub(super) connection: Option<ConnectionId>,
    /// The last cut, and the interval behind it.
    last_barrier: Option<(CheckpointBarrier, usize)>,
    /// When the last checkpoint began.
    started: Time,
    /// Workers wait behind the barrier of this interval for the line under way.
    pub(super) blocked_interval: Option<usize>,
}

impl Checkpointing {
    pub(super) fn new(rank: Rank, plan: &TeamPlan, start: &RestorePoint) -> Self {
        let settings = CheckpointClientSettings {
            team: TEAM,
            rank,
            size: plan.stations as u16,
            is_blocking: plan.checkpoints.is_blocking,
            digest: plan.snoop.as_ref().map(|_| digest as _),
        };
        let mut chain = CheckpointChain::default();
        chain.begin_epoch(start.epoch);
        chain.restore(start.number);
        Self {
            chain,
            client: CheckpointClient::new(settings),
            requests: VecDeque::new(),
            connection: None,
            last_barrier: None,
            started: Time(0),
            blocked_interval: None,
        }
    }

    /// When the checkpoint in progress began, if there is one.
    pub(super) fn running_since(&self) -> Option<Time> {
        self.chain.is_in_progress().then_some(self.started)
    }
}

impl World {
    fn checkpointing(&mut self, station: usize) -> &mut Checkpointing {
        &mut self.team.epoch.stations[station].checkpointing
    }

    /// What the barrier of an interval is, as far as a station has a say.
    pub(super) fn barrier_kind(&mut self, station: usize, interval: usize) -> BarrierKind {
        let plan = &self.plan.team.checkpoints;
        if plan.phase_ends.get(interval) != Some(&true) {
            return BarrierKind::WithinPhase;
        }
        let is_requested = self
            .team
            .checkpoints
            .request_random
            .chance(plan.request_percent);
        let chain = &mut self.checkpointing(station).chain;
        chain.barrier_kind(interval as u64 + 1, is_requested)
    }

    /// Whether a station's workers stay where they are until the line under way has ended.
    pub(super) fn blocks_on_checkpoint(&self, station: usize, is_last: bool) -> bool {
        let is_blocking = self.plan.team.checkpoints.is_blocking || is_last && station == 0;
        let checkpointing = &self.team.epoch.stations[station].checkpointing;
        is_blocking && checkpointing.chain.is_in_progress()
    }

    /// A barrier that is a cut has opened.
    pub(super) fn begin_team_checkpoint(
        &mut self,
        station: usize,
        barrier: CheckpointBarrier,
        sync_state: Option<SyncState>,
    ) {
        let local = &mut self.team.epoch.stations[station].checkpointing;
        local.started = self.now;
        local
            .requests
            .push_back(local.chain.begin(barrier, sync_state));
        let phase = local.chain.phase() as usize;
        local.last_barrier = Some((barrier, phase));
        let id = (self.team.epoch.start.epoch, barrier.ordinal);
        self.team.checkpoints.model.begin_checkpoint(id, phase);
        self.schedule_client_poll(station);
    }

    /// Pages of the team's line are wanted.
    pub(super) fn load_from_checkpoint(&mut self, station: usize, range: PageRange) {
        let local = self.checkpointing(station);
        local.requests.push_back(local.chain.load(range));
        self.schedule_client_poll(station);
    }

    fn schedule_client_poll(&mut self, station: usize) {
        let span = Span(self.team.timing.within(POLL_DELAY_NS));
        self.schedule_client_poll_after(station, span);
    }

    fn schedule_client_poll_after(&mut self, station: usize, span: Span) {
        let poll = Timer::CheckpointClient(self.team.epoch.number);
        self.schedule_timer(self.now + span, Lane::Station(station), poll);
    }

    /// The keeper of a station looks what there is to be done.
    pub(crate) fn poll_checkpoint_client(
        &mut self,
        epoch: u64,
        station: usize,
    ) -> Result<(), Violation> {
        if epoch != self.team.epoch.number || self.has_left_team(station) {
            return Ok(());
        }
        self.team.last_active = self.now;
        for request in std::mem::take(&mut self.checkpointing(station).requests) {
            self.checkpointing(station).client.submit(request);
            self.run_client_commands(station)?;
        }
        if self.checkpointing(station).client.is_idle() {
            return Ok(());
        }
        if self.checkpointing(station).connection.is_none() {
            let partition = self.network.leader_unreachable_until(self.now, station);
            if self.server.process.is_none() || partition.is_some() {
                self.schedule_client_poll_after(
                    station,
                    partition.map_or(RECONNECT_DELAY, |it| it.since(self.now)),
                );
                return Ok(());
            }
            let connection = self.network.connect(Endpoints::TeamCheckpoint(station));
            self.monitor_connection(station, true);
            let local = self.checkpointing(station);
            local.connection = Some(connection);
            local.client.on_connected();
            self.run_client_commands(station)?;
        }
        if self.collect_shard_pages(station)? {
            let span = self.plan.team.checkpoints.collect_us.clone();
            let span = self.team.timing.micros(span);
            self.schedule_client_poll_after(station, span);
        }
        Ok(())
    }

    /// Does what a keeper wants.
    fn run_client_commands(&mut self, station: usize) -> Result<(), Violation> {
        while let Some(command) = self.checkpointing(station).client.poll() {
            match command {
                CheckpointCommand::Send(request) => {
                    let message = self.team_checkpoint_request(station, request);
                    self.send_from_client(station, &message);
                }
                CheckpointCommand::RequestHeapCheckpoint => {
                    self.send_from_client(station, &ToLeader::Checkpoint)
                }
                CheckpointCommand::Loaded(pages) => {
                    self.on_checkpoint_pages_loaded(station, &pages)?
                }
                CheckpointCommand::Finished {
                    barrier,
                    commit: number,
                    ..
                } => self.finish_team_checkpoint(station, barrier, number)?,
                CheckpointCommand::Unavailable(reason) if self.has_silent_faults() => {
                    return self.leave_team(station, &format!("the page server refuses: {reason}"));
                }
                CheckpointCommand::Unavailable(reason) => {
                    let message =
                        format!("station {station} is told that its line is lost: {reason}");
                    return Err(Violation::new(ORACLE, message));
                }
            }
        }
        Ok(())
    }

    /// Sends a message of a keeper: something may break soon.
    fn send_from_client(&mut self, station: usize, message: &ToLeader) {
        let Some(connection) = self.checkpointing(station).connection else {
            return;
        };
        self.send(connection, Side::Server, message);
        self.team.checkpoints.sent += 1;
        let sent = self.team.checkpoints.sent;
        let triggers = &mut self.plan.team.checkpoints.triggers;
        let due = triggers.partition_point(|(messages, _)| *messages <= sent);
        for (_, fault) in triggers.drain(..due) {
            // At once, or when the line is taken.
            let span = match self.team.timing.chance(60) {
                true => self.team.timing.micros(self.plan.network.delay_us.clone()),
                false => self.team.timing.micros(LATE_FAULT_DELAY_US),
            };
            self.queue.push(self.now + span, Event::Fault(fault));
        }
    }

    /// Takes some more pages of the part; returns whether there may be more to do.
    fn collect_shard_pages(&mut self, station: usize) -> Result<bool, Violation> {
        let local = &mut self.team.epoch.stations[station];
        let Some(barrier) = local.checkpointing.client.wants_pages() else {
            return Ok(false);
        };
        let collected = local
            .peer
            .collect(barrier, self.plan.team.checkpoints.pages_per_batch);
        let id = (self.team.epoch.start.epoch, barrier.ordinal);
        let raced = self.team.scripts.race.map(|race| race.address);
        let pages = collected.iter().flat_map(|(pages, _)| pages);
        for (page, bytes) in pages.flat_map(Pages::iter) {
            let model = &self.team.checkpoints.model;
            model.check_collected(id, page, bytes, raced, station)?;
        }
        local.checkpointing.client.on_collected(collected);
        self.run_client_commands(station)?;
        Ok(true)
    }

    /// The page server says something about lines.
    pub(crate) fn on_checkpoint_response(
        &mut self,
        connection: ConnectionId,
        station: usize,
        bytes: &[u8],
    ) -> Result<(), Violation> {
        self.team.last_active = self.now;
        let response: ToStation = expect_accepted(
            frame::decode(bytes),
            format_args!("keeper {station} cannot read"),
        )?;
        if self.handle_restore_response(connection, &response)? {
            return Ok(());
        }
        if self.has_silent_faults() && self.checkpointing(station).connection != Some(connection) {
            // The answer to a zombie.
            return Ok(());
        }
        self.record_server_traffic(station);
        if let ToStation::TeamCheckpoint(TeamCheckpointResponse::Rejected(reason)) = &response {
            demand!(
                *reason != TeamCheckpointError::NotAMember,
                "station {station} is refused: {reason}"
            );
            self.stats.cover(CoveragePoint::ShardRejected);
        }
        if let ToStation::TeamCheckpoint(TeamCheckpointResponse::Missing(wanted)) = &response
            && wanted.is_empty()
        {
            self.stats.cover(CoveragePoint::PagesSnooped);
        }
        let result = self.checkpointing(station).client.handle(response);
        expect_accepted(result, format_args!("keeper {station} refuses an answer"))?;
        self.run_client_commands(station)?;
        self.schedule_client_poll(station);
        Ok(())
    }

    /// Pages of the line that the team went on from are there.
    fn on_checkpoint_pages_loaded(
        &mut self,
        station: usize,
        pages: &Pages,
    ) -> Result<(), Violation> {
        self.stats.cover(CoveragePoint::TeamCheckpointPagesLoaded);
        let raced = self.team.scripts.race.map(|race| race.address);
        let epoch = &mut self.team.epoch;
        for (page, bytes) in pages.iter() {
            epoch.start.check(page, bytes, raced, "what is loaded")?;
        }
        let result = epoch.stations[station].peer.on_pages_loaded(pages);
        expect_accepted(
            result,
            format_args!("station {station} refuses pages of a line"),
        )?;
        self.flush_peer(station)?;
        self.wake_workers(station);
        self.check_coherence()
    }

    /// The line of this cut is in the heap as this commit; or nowhere.
    fn finish_team_checkpoint(
        &mut self,
        station: usize,
        barrier: CheckpointBarrier,
        number: Option<CommitNumber>,
    ) -> Result<(), Violation> {
        let Station {
            peer,
            checkpointing: local,
            ..
        } = &mut self.team.epoch.stations[station];
        if let Some((_, interval)) = local
            .last_barrier
            .filter(|it| it.0 == barrier && number.is_some())
        {
            peer.truncate_log(phase_of(&self.plan.team, interval));
        }
        if station == 0 && self.plan.team.silent.is_some() && self.faults_enabled {
            let liveness = &mut self.team.liveness;
            liveness.checkpoint_ended(local.started, number.is_some())?;
        }
        local.chain.finish(barrier, number);
        if local.chain.is_in_progress() {
            return Ok(());
        }
        match local.blocked_interval.take() {
            Some(interval) => self.leave_barrier(station, interval),
            None => Ok(()),
        }
    }

    /// A keeper learns that its connection has ended.
    pub(crate) fn on_checkpoint_connection_closed(
        &mut self,
        connection: ConnectionId,
        station: usize,
    ) {
        let stations = &mut self.team.epoch.stations;
        let local = stations
            .get_mut(station)
            .map(|local| &mut local.checkpointing);
        if let Some(local) = local.filter(|local| local.connection == Some(connection)) {
            local.connection = None;
            local.client.on_disconnected();
            self.monitor_connection(station, false);
            self.schedule_client_poll(station);
        }
    }

    /// All keepers end, and close their connections behind what they have said; it may be lost if the
    /// process has died.
    pub(super) fn stop_checkpoint_clients(&mut self) {
        for station in 0..self.team.epoch.stations.len() {
            if let Some(connection) = self.checkpointing(station).connection.take() {
                let has_crashed = self.members[station].process.is_none();
                let lossy = has_crashed && self.rng.chance(50);
                self.close(connection, Side::Client, lossy);
            }
        }
    }

    /// The connection of some keeper breaks.
    pub(super) fn break_checkpoint_connection(&mut self) {
        let stations = self.team.epoch.stations.iter();
        let open = stations.filter_map(|station| station.checkpointing.connection);
        let open: Vec<ConnectionId> = open.collect();
        if !open.is_empty() {
            let connection = self.rng.pick(&open);
            self.break_connection(connection);
        }
    }
}
