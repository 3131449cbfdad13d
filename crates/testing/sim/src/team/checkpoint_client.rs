//! Drives each station's `CheckpointClient` as the library's checkpoint thread does: transports its
//! messages, collects pages for it, and passes all uploaded and loaded pages to the oracles. The
//! time spent in socket calls is not modeled.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;

use plurix_memory::{Mechanism, View};
use plurix_protocol::team::{
    BarrierKind, CheckpointChain, CheckpointClient, CheckpointClientSettings, CheckpointCommand,
    CheckpointRequest, LinkId,
};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::PAGE_BYTES;
use plurix_wire::frame::Message;
use plurix_wire::message::peer::Pages;
use plurix_wire::message::team_checkpoint::{
    CheckpointBarrier, SyncState, TeamCheckpointError, TeamCheckpointRequest,
    TeamCheckpointResponse,
};
use plurix_wire::message::{PageRange, ToStation};
use plurix_wire::{CommitNumber, HostId, Rank, frame};

use super::checkpoints::TEAM;
use super::message_logging::phase_of;
use super::oracle::checkpoints::{ORACLE, RestorePoint};
use super::oracle::rejections::expect_accepted;
use super::snoop::digest;
use crate::event_queue::{Event, TeamTimer};
use crate::nemesis::Fault;
use crate::network::{Endpoints, Side};
use crate::oracle::{Result, fail};
use crate::plan::TeamPlan;
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::world::World;

/// Delay until a checkpoint client is polled, in nanoseconds.
const POLL_DELAY_NS: std::ops::Range<u64> = 100..20_000;
/// Delay until a checkpoint client retries its connection to the page server.
const RECONNECT_DELAY: Span = Span::from_micros(500);
/// Delay between a checkpoint message and the fault that it triggers, in microseconds, if the fault
/// is meant to occur after the checkpoint commits.
const LATE_FAULT_DELAY_US: std::ops::Range<u64> = 500..30_000;
/// Delay of a shard's completion, in microseconds. On slow links, it then arrives after the query
/// that starts the next epoch, and before that epoch's first shard.
const LATE_SHARD_DELAY_US: std::ops::Range<u64> = 8_000..16_000;

/// A station's checkpoint client and checkpoint state.
#[derive(Debug)]
pub(super) struct Checkpointing {
    chain: CheckpointChain,
    pub(super) client: CheckpointClient,
    /// Requests that have not been submitted to the client yet.
    requests: VecDeque<CheckpointRequest>,
    pub(super) connection: Option<ConnectionId>,
    /// The connections to shard stores.
    pub(super) links: BTreeMap<LinkId, ConnectionId>,
    /// The last checkpoint barrier, and the interval that follows it.
    last_barrier: Option<(CheckpointBarrier, usize)>,
    /// Ordinal of the last checkpoint of this epoch that the station knows to be committed.
    committed: Option<u32>,
    /// When the last checkpoint began.
    started: Time,
    /// The interval at whose barrier the workers wait for the checkpoint in progress.
    pub(super) blocked_interval: Option<usize>,
}

impl Checkpointing {
    pub(super) fn new(rank: Rank, plan: &TeamPlan, start: &RestorePoint) -> Self {
        let settings = CheckpointClientSettings {
            team: TEAM,
            rank,
            size: plan.stations as u16,
            host: HostId(rank.0.into()),
            failure_timeout: plan.store_timeout(),
            bulk_lanes: 4,
            published: plan.checkpoints.published.clone(),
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
            links: BTreeMap::new(),
            last_barrier: None,
            committed: None,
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
    pub(super) fn checkpointing(&mut self, station: usize) -> &mut Checkpointing {
        &mut self.team.epoch.stations[station].checkpointing
    }

    /// Returns the kind of barrier that `station` proposes for the end of `interval`.
    pub(super) fn barrier_kind(&mut self, station: usize, interval: usize) -> BarrierKind {
        let plan = &self.plan.team.checkpoints;
        if plan.phase_ends.get(interval) != Some(&true) {
            return BarrierKind::WithinPhase;
        }
        let random = &mut self.team.request_rng;
        let is_requested = random.chance(plan.request_percent);
        let chain = &mut self.checkpointing(station).chain;
        chain.barrier_kind(interval as u64 + 1, is_requested)
    }

    /// Returns whether a station's workers must wait until the checkpoint in progress has finished.
    pub(super) fn blocks_on_checkpoint(&self, station: usize, is_last: bool) -> bool {
        let is_blocking = self.plan.team.checkpoints.is_blocking || is_last && station == 0;
        let checkpointing = &self.team.epoch.stations[station].checkpointing;
        is_blocking && checkpointing.chain.is_in_progress()
    }

    /// Starts a station's shard of a checkpoint after a checkpoint barrier has opened.
    pub(super) fn begin_team_checkpoint(
        &mut self,
        station: usize,
        barrier: CheckpointBarrier,
        sync_state: Option<SyncState>,
    ) {
        let local = &mut self.team.epoch.stations[station].checkpointing;
        local.started = self.now;
        let request = local.chain.begin(barrier, sync_state);
        local.requests.push_back(request);
        let phase = local.chain.phase() as usize;
        local.last_barrier = Some((barrier, phase));
        let id = (self.team.epoch.start.epoch, barrier.ordinal);
        self.team.checkpoints.model.begin_checkpoint(id, phase);
        self.schedule_client_poll(station);
    }

    /// Abandons a station's stalled checkpoint upload, after its `Peer` has discarded the pages.
    pub(super) fn abandon_upload(&mut self, station: usize, barrier: CheckpointBarrier) {
        self.stats.cover(CoveragePoint::UploadStalled);
        let requests = &mut self.checkpointing(station).requests;
        requests.push_back(CheckpointRequest::Abandon(barrier));
        self.schedule_client_poll(station);
        self.wake_workers(station);
    }

    /// Requests `range` from the checkpoint that the team was restored from.
    pub(super) fn load_from_checkpoint(&mut self, station: usize, range: PageRange) {
        let local = self.checkpointing(station);
        local.requests.push_back(local.chain.load(vec![range]));
        self.schedule_client_poll(station);
    }

    pub(super) fn schedule_client_poll(&mut self, station: usize) {
        let span = Span(self.team.timing.within(POLL_DELAY_NS));
        self.schedule_team_timer(station, span, TeamTimer::CheckpointClient);
    }

    /// Polls a station's checkpoint client: submits requests, connects if necessary, and collects
    /// pages.
    pub(crate) fn poll_checkpoint_client(&mut self, station: usize) -> Result<()> {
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
                let delay = partition.map_or(RECONNECT_DELAY, |it| it.since(self.now));
                self.schedule_team_timer(station, delay, TeamTimer::CheckpointClient);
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
            self.schedule_team_timer(station, span, TeamTimer::CheckpointClient);
        }
        Ok(())
    }

    /// Executes the pending commands of a station's checkpoint client.
    pub(super) fn run_client_commands(&mut self, station: usize) -> Result<()> {
        while let Some(command) = self.checkpointing(station).client.poll() {
            match command {
                CheckpointCommand::Send(request) => {
                    if matches!(request, TeamCheckpointRequest::EndShard(_)) {
                        self.may_delay_shard(station);
                    }
                    let message = self.team_checkpoint_request(station, request);
                    let connection = self.checkpointing(station).connection;
                    self.send_from_client(connection, &message);
                }
                CheckpointCommand::Connect(link, address, _) => {
                    let connection = self.connect_to_store(Lane::Station(station), &address);
                    self.checkpointing(station).links.insert(link, connection);
                }
                CheckpointCommand::SendToStore(link, request) => {
                    let connection = self.checkpointing(station).links.get(&link).copied();
                    self.send_from_client(connection, &request);
                }
                CheckpointCommand::Close(link) => {
                    if let Some(connection) = self.checkpointing(station).links.remove(&link) {
                        self.close(connection, Side::Client, false);
                    }
                }
                CheckpointCommand::StoreFailed { address, reason } => {
                    self.stats.cover(CoveragePoint::StoreFailed);
                    let text = format_args!("{address} failed: {reason}");
                    self.note_at(Lane::Station(station), text);
                }
                CheckpointCommand::Rewrite(ranges) => {
                    self.stats.cover(CoveragePoint::ShardCompacted);
                    self.team.epoch.stations[station].peer.rewrite(ranges);
                }
                CheckpointCommand::Loaded(pages) => self.on_pages_loaded(station, &pages)?,
                CheckpointCommand::Finished {
                    barrier, commit, ..
                } => self.finish_team_checkpoint(station, barrier, commit)?,
                CheckpointCommand::Unavailable(reason @ TeamCheckpointError::ShardLost(id)) => {
                    self.team.stores.model.check_lost(id)?;
                    self.team.liveness.failure(self.now);
                    return self.leave_team(station, &reason.to_string());
                }
                CheckpointCommand::Unavailable(
                    reason @ (TeamCheckpointError::NotAMember
                    | TeamCheckpointError::BaseMismatch(_)),
                ) if self.has_silent_faults() => {
                    return self
                        .leave_team(station, &format!("rejected by the page server: {reason}"));
                }
                CheckpointCommand::Unavailable(reason) => {
                    fail!("station {station}: checkpoint is unavailable: {reason}");
                }
            }
        }
        Ok(())
    }

    /// Sometimes ends the epoch while the completion of a station's shard is delayed. The other
    /// stations' connections close even later, because that would abort the checkpoint.
    fn may_delay_shard(&mut self, station: usize) {
        let is_possible = self.plan.team.checkpoints.late_shards > 0 && !self.has_silent_faults();
        if !is_possible || !self.team.timing.chance(50) {
            return;
        }
        self.plan.team.checkpoints.late_shards -= 1;
        let late = self.team.timing.micros(LATE_SHARD_DELAY_US);
        for (index, other) in self.team.epoch.stations.iter().enumerate() {
            if let Some(connection) = other.checkpointing.connection {
                let delay = Span(late.0 << u32::from(index != station));
                self.network
                    .stall(connection, Side::Server, self.now + delay);
            }
        }
        self.schedule_after(Span(0), Event::Fault(Fault::BreakTeamLink));
    }

    /// Sends a message of a checkpoint client, and schedules the faults that the message triggers.
    fn send_from_client(&mut self, to: Option<ConnectionId>, message: &(impl Message + Debug)) {
        let Some(connection) = to else {
            return;
        };
        self.send(connection, Side::Server, message);
        self.team.checkpoints.sent += 1;
        let sent = self.team.checkpoints.sent;
        let triggers = &mut self.plan.team.checkpoints.triggers;
        let due = triggers.partition_point(|(messages, _)| *messages <= sent);
        for (_, fault) in triggers.drain(..due) {
            // Inject the fault either while the message is in flight or after the checkpoint
            // commits.
            let span = match self.team.timing.chance(60) {
                true => self.team.timing.micros(self.plan.network.delay_us.clone()),
                false => self.team.timing.micros(LATE_FAULT_DELAY_US),
            };
            self.queue.push(self.now + span, Event::Fault(fault));
        }
    }

    /// Collects the next pages of a station's shard. Returns whether more work may remain.
    fn collect_shard_pages(&mut self, station: usize) -> Result<bool> {
        let local = &mut self.team.epoch.stations[station];
        let Some(barrier) = local.checkpointing.client.wants_pages() else {
            return Ok(false);
        };
        let was_full = local.peer.is_checkpoint_buffer_full();
        let pages_max = self.plan.team.checkpoints.pages_per_batch;
        let collected = local.peer.collect(barrier, pages_max);
        let id = (self.team.epoch.start.epoch, barrier.ordinal);
        let pages = collected.iter().flat_map(|(pages, _)| pages);
        let context = format!("shard of station {station}");
        let model = &self.team.checkpoints.model;
        for page in pages.flat_map(Pages::iter) {
            model.check_shard(id, page, &context)?;
        }
        local.checkpointing.client.on_collected(collected);
        if was_full {
            self.stats.cover(CoveragePoint::CheckpointBufferFull);
            self.wake_workers(station);
            self.flush_peer(station)?;
        }
        self.run_client_commands(station)?;
        Ok(true)
    }

    /// Handles a frame from the page server on a checkpoint connection.
    pub(crate) fn on_checkpoint_response(
        &mut self,
        connection: ConnectionId,
        station: usize,
        bytes: &[u8],
    ) -> Result<()> {
        self.team.last_active = self.now;
        let context = format_args!("checkpoint client {station} cannot decode a response");
        let response: ToStation = expect_accepted(frame::decode(bytes), context)?;
        if self.handle_restore_response(connection, &response)? {
            return Ok(());
        }
        if self.has_silent_faults() && self.checkpointing(station).connection != Some(connection) {
            // Ignore the response: it answers a request from the old host of a replaced station.
            return Ok(());
        }
        self.record_server_traffic(station);
        if let ToStation::TeamCheckpoint(TeamCheckpointResponse::Rejected { .. }) = &response {
            self.stats.cover(CoveragePoint::ShardRejected);
        }
        let result = self.checkpointing(station).client.handle(response);
        expect_accepted(result, format_args!("checkpoint client {station} failed"))?;
        self.run_client_commands(station)?;
        self.schedule_client_poll(station);
        Ok(())
    }

    /// Checks and installs pages that were loaded from the checkpoint.
    fn on_pages_loaded(&mut self, station: usize, pages: &Pages) -> Result<()> {
        self.stats.cover(CoveragePoint::TeamCheckpointPagesLoaded);
        let epoch = &mut self.team.epoch;
        for page in pages.iter() {
            epoch.start.check(page, "loaded page")?;
        }
        let result = epoch.stations[station].peer.on_pages_loaded(pages);
        let context = format_args!("station {station} rejected checkpoint pages");
        expect_accepted(result, context)?;
        self.flush_peer(station)?;
        self.wake_workers(station);
        self.check_coherence()
    }

    /// Finishes the checkpoint of `barrier`. `number` is its commit, or `None` if it failed.
    fn finish_team_checkpoint(
        &mut self,
        station: usize,
        barrier: CheckpointBarrier,
        number: Option<CommitNumber>,
    ) -> Result<()> {
        let is_checked = station == 0 && self.has_silent_faults() && self.faults_enabled();
        let state = &mut self.team.epoch.stations[station];
        let peer = &mut state.peer;
        let local = &mut state.checkpointing;
        let committed = local.last_barrier.filter(|_| number.is_some());
        if let Some((_, interval)) = committed.filter(|it| it.0 == barrier) {
            peer.truncate_log(phase_of(&self.plan.team, interval));
        }
        if is_checked {
            // No checkpoint commits while it depends on a shard that faults have destroyed.
            let latest = self.team.checkpoints.model.latest_manifest();
            if !self.team.stores.model.has_lost_shard(latest) {
                (self.team.liveness).checkpoint_ended(local.started, number.is_some())?;
            }
        }
        local.chain.finish(barrier, number);
        let was_full = peer.is_checkpoint_buffer_full();
        if number.is_some() {
            peer.commit_checkpoint(barrier);
            local.committed = Some(barrier.ordinal);
        } else {
            peer.abandon_checkpoint(barrier);
        }
        if was_full {
            self.wake_workers(station);
        }
        let local = self.checkpointing(station);
        if local.chain.is_in_progress() {
            return Ok(());
        }
        match local.blocked_interval.take() {
            Some(interval) => self.leave_barrier(station, interval),
            None => Ok(()),
        }
    }

    /// Checks the pages that the stations of an ended epoch would retain for local recovery. They
    /// must match the last checkpoint that the station knows of.
    pub(super) fn check_retained_pages(&mut self) -> Result<()> {
        let (epoch, model) = (&mut self.team.epoch, &self.team.checkpoints.model);
        let start = &epoch.start;
        for station in &mut epoch.stations {
            let (unchanged, context) = (station.peer.unchanged_pages(), "retained page");
            if unchanged.is_empty() {
                continue;
            }
            // A view cannot be recycled while the application has a handle.
            let placeholder = View::reserve(PAGE_BYTES as u64, Some(Mechanism::Emulated));
            station.memory = placeholder
                .expect("an emulated view needs no system calls")
                .handle();
            let view = station.peer.view_mut().recycle(&unchanged);
            let view = view.expect("an emulated view without handles can be recycled");
            let pages: Vec<_> = unchanged
                .iter()
                .flat_map(|it| view.copy_retained(*it))
                .collect();
            self.stats
                .cover_if(!pages.is_empty(), CoveragePoint::PagesRetained);
            for page in pages.iter().flat_map(Pages::iter) {
                match station.checkpointing.committed {
                    Some(ordinal) => model.check_shard((start.epoch, ordinal), page, context)?,
                    None if start.sync_state.is_some() => start.check(page, context)?,
                    None => {}
                }
            }
        }
        Ok(())
    }

    /// Notifies a checkpoint client that its connection has closed.
    pub(crate) fn on_checkpoint_connection_closed(&mut self, id: ConnectionId, station: usize) {
        let local = self.team.epoch.stations.get_mut(station);
        let local = local.map(|local| &mut local.checkpointing);
        if let Some(local) = local.filter(|local| local.connection == Some(id)) {
            local.connection = None;
            local.client.on_disconnected();
            self.monitor_connection(station, false);
            self.schedule_client_poll(station);
        }
    }

    /// Closes the connections of all checkpoint clients. Messages in flight are still delivered,
    /// unless their process has crashed, in which case they may be lost.
    pub(super) fn stop_checkpoint_clients(&mut self) {
        for station in 0..self.team.epoch.stations.len() {
            let has_crashed = self.members[station].process.is_none();
            let lossy = has_crashed && self.rng.chance(50);
            self.close_store_links(station, lossy);
            if let Some(connection) = self.checkpointing(station).connection.take() {
                self.close(connection, Side::Client, lossy);
            }
        }
    }

    /// Breaks the connection of a random checkpoint client.
    pub(super) fn break_checkpoint_connection(&mut self) {
        let stations = self.team.epoch.stations.iter();
        let open = stations.filter_map(|station| station.checkpointing.connection);
        self.break_one_of(open.collect());
    }
}
