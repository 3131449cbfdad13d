//! Team checkpoints at the page server. The first station queries the checkpoint to restart from,
//! and every committed checkpoint must match the team's memory at its barrier.
//!
//! ```text
//!   Peer --Checkpoint, Load--> CheckpointClient --BeginShard, EndShard, Locate--> leader
//!        <--collect, loaded---                  <-------------- pages ----------> shard stores
//! ```

use std::collections::BTreeMap;

use plurix_protocol::{ConnectionId, Span};
use plurix_wire::message::shards::ShardId;
use plurix_wire::message::team_checkpoint::{
    TeamCheckpointError, TeamCheckpointRequest, TeamCheckpointResponse, TeamCheckpointState,
};
use plurix_wire::message::{IncarnationTag, ToLeader, ToStation};
use plurix_wire::team_manifest::{Manifest, ManifestUpdate};
use plurix_wire::{CommitNumber, Generation, Incarnation, TeamId};

use super::RESTART_DELAY_US;
use super::oracle::checkpoints::{CheckpointId, CheckpointModel, ORACLE, RestorePoint};
use crate::event_queue::Event;
use crate::network::{Endpoints, Side};
use crate::oracle::{Result, fail, require};
use crate::stats::CoveragePoint;
use crate::world::World;

/// The id of the only simulated team.
pub(super) const TEAM: TeamId = TeamId(1);
/// Time after which a query for the latest checkpoint is considered lost and is repeated.
const REQUEST_TIMEOUT: Span = Span::from_millis(100);

/// Checkpoint state that persists across the team's epochs.
#[derive(Default)]
pub(super) struct Checkpoints {
    pub(super) model: CheckpointModel,
    /// For each connection, the shard that was last announced on it.
    last_shard: BTreeMap<ConnectionId, ShardId>,
    /// The checkpoint of the shard that the leader has placed last, which is the next to commit.
    placed: CheckpointId,
    /// Whether the team has fallen back to an earlier checkpoint. The heap then retains published
    /// pages of the lost one.
    has_fallen_back: bool,
    /// The connection of the pending query for the checkpoint to restart from.
    restore_connection: Option<ConnectionId>,
    /// Total number of messages that the checkpoint clients have sent.
    pub(super) sent: u64,
}

impl World {
    /// Queries the latest checkpoint from the first station, provided that all stations have
    /// joined. Reschedules itself until epoch `number` has started.
    pub(crate) fn try_restart_team(&mut self, number: u64) -> Result<()> {
        let epoch = &self.team.epoch;
        if !epoch.has_ended || epoch.number != number || self.team.finished.is_some() {
            return Ok(());
        }
        let mut span = self.team.timing.micros(RESTART_DELAY_US);
        if self.can_form_team() {
            if let Some(before) = self.team.checkpoints.restore_connection.take() {
                self.close(before, Side::Client, false);
            }
            let connection = self.network.connect(Endpoints::TeamCheckpoint(0));
            self.team.checkpoints.restore_connection = Some(connection);
            let request = self.team_checkpoint_request(0, TeamCheckpointRequest::GetLatest(TEAM));
            self.send(connection, Side::Server, &request);
            span = REQUEST_TIMEOUT;
        }
        self.queue.push(self.now + span, Event::FormTeam(number));
        Ok(())
    }

    /// Returns whether every station has a session that the page server also knows. A station may
    /// not have noticed that its session has expired. With silent faults, the sessions must also
    /// know each other.
    fn can_form_team(&self) -> bool {
        if self.has_silent_faults() && !self.sessions_know_each_other() {
            return false;
        }
        let Some(status) = self.status() else {
            return false;
        };
        let incarnations = status.stations.iter().map(|it| Incarnation(it.incarnation));
        let incarnations: Vec<Incarnation> = incarnations.collect();
        self.members.iter().all(|member| {
            let session = member.session();
            let incarnation = session.and_then(|it| it.incarnation());
            let generation = session.and_then(|it| it.generation());
            generation == Some(Generation(status.generation))
                && incarnation.is_some_and(|incarnation| incarnations.contains(&incarnation))
        })
    }

    /// Tags a checkpoint request with the incarnation of `station`.
    pub(super) fn team_checkpoint_request(
        &self,
        station: usize,
        request: TeamCheckpointRequest,
    ) -> ToLeader {
        let epoch = &self.team.epoch;
        let local = epoch.stations.get(station).filter(|_| !epoch.has_ended);
        let in_team = local.and_then(|it| Some(it.detection.as_ref()?.tag));
        let tag = in_team.unwrap_or_else(|| self.session_tag(station));
        ToLeader::TeamCheckpoint(tag, request)
    }

    /// The incarnation and generation of a station's current session.
    pub(super) fn session_tag(&self, station: usize) -> IncarnationTag {
        let session = self.members[station].process.as_ref();
        let session = session.map(|process| &process.station);
        let incarnation = session.and_then(|it| it.incarnation()).unwrap_or_default();
        let generation = session.and_then(|it| it.generation()).unwrap_or_default();
        IncarnationTag::new(incarnation, generation)
    }

    /// Starts the next epoch if `response` answers the pending query for the latest checkpoint.
    /// Returns whether it did answer that query.
    pub(super) fn handle_restore_response(
        &mut self,
        connection: ConnectionId,
        response: &ToStation,
    ) -> Result<bool> {
        if self.team.checkpoints.restore_connection != Some(connection) {
            return Ok(false);
        }
        self.team.checkpoints.restore_connection = None;
        self.close(connection, Side::Client, false);
        if self.has_silent_faults() && !self.can_form_team() {
            // A station was removed while the query was pending, so do not start the epoch. The
            // team will try to form again.
            return Ok(true);
        }
        let (epoch, checkpoint) = match response {
            ToStation::TeamCheckpoint(TeamCheckpointResponse::Latest { epoch, checkpoint }) => {
                (*epoch, checkpoint.as_ref())
            }
            // The team repeats the query after `REQUEST_TIMEOUT`.
            ToStation::TeamCheckpoint(TeamCheckpointResponse::Retry) => return Ok(true),
            ToStation::TeamCheckpoint(TeamCheckpointResponse::Fatal(
                TeamCheckpointError::ShardLost(id),
            )) => {
                self.team.stores.model.check_lost(*id)?;
                self.stats.cover(CoveragePoint::CheckpointLost);
                self.finish_team();
                return Ok(true);
            }
            _ => fail!("expected the latest checkpoint, but received {response:?}"),
        };
        let model = &self.team.checkpoints.model;
        let number = checkpoint.map(|checkpoint| checkpoint.number);
        require!(
            number == model.latest(),
            "the latest checkpoint is {number:?}, expected {:?}",
            model.latest()
        );
        let state = checkpoint.map(|it| TeamCheckpointState::from_bytes(&it.state));
        let start = match state.transpose() {
            Ok(state) => model.restore_point(state)?,
            Err(error) => fail!("cannot decode the checkpoint state: {error}"),
        };
        self.check_retained_pages()?;
        self.begin_team(RestorePoint { epoch, ..start });
        Ok(true)
    }

    /// Passes a request that reaches the page server to the oracles.
    pub(crate) fn observe_team_request(
        &mut self,
        id: ConnectionId,
        tag: IncarnationTag,
        request: &TeamCheckpointRequest,
    ) {
        if self.has_silent_faults() {
            let is_removed = self.is_member(tag) == Some(false);
            self.team.liveness.request_arrives(id, is_removed);
        }
        if let TeamCheckpointRequest::BeginShard { header, .. } = request {
            self.team.checkpoints.last_shard.insert(id, header.id());
        }
    }

    /// Passes a response that the leader sends on `connection` to the oracles.
    pub(crate) fn check_team_response(
        &mut self,
        connection: ConnectionId,
        response: &TeamCheckpointResponse,
    ) -> Result<()> {
        let checkpoints = &mut self.team.checkpoints;
        match *response {
            TeamCheckpointResponse::Placed { ordinal, .. } => {
                let id = ShardId {
                    ordinal,
                    ..checkpoints.last_shard[&connection]
                };
                checkpoints.placed = (id.epoch, id.ordinal);
                self.on_shard_placed(id);
            }
            TeamCheckpointResponse::Committed { number, .. } => {
                let server = self.server.process.as_ref();
                let synced = server.map(|it| it.core.store().synced());
                require!(
                    synced.is_none_or(|synced| number <= synced),
                    "checkpoint {number} is acknowledged before its manifest is on disk"
                );
                checkpoints.model.on_acknowledged(number);
            }
            _ => {}
        }
        if self.team.liveness.check_response(connection, response)? {
            self.stats.cover(CoveragePoint::RemovedStationRefused);
        }
        Ok(())
    }

    /// Checks the checkpoint that the leader has logged as commit `number`, with the encoded
    /// manifest `update`.
    pub(crate) fn on_manifest_logged(&mut self, number: CommitNumber, update: &[u8]) -> Result<()> {
        let manifest = self.latest_manifest().filter(|it| it.number == number);
        let (Some(manifest), Some(update)) = (manifest, ManifestUpdate::from_bytes(update)) else {
            fail!("commit {number} is not the leader's latest manifest");
        };
        let (checkpoints, shards) = (&mut self.team.checkpoints, &self.team.stores.model);
        let id = match update {
            ManifestUpdate::Commit { shards: new, .. } => {
                new.iter()
                    .try_for_each(|(shard, _)| shards.check_committed(shard.id))?;
                require!(
                    checkpoints.placed.0 >= self.team.epoch.start.epoch,
                    "checkpoint {number} belongs to an epoch that the team has recovered from"
                );
                self.stats.cover(CoveragePoint::TeamCheckpointTaken);
                checkpoints.placed
            }
            ManifestUpdate::FallBack => {
                require!(
                    shards.has_lost_shard(checkpoints.model.latest_manifest()),
                    "commit {number} discards a checkpoint that has lost no shard"
                );
                self.stats.cover(CoveragePoint::CheckpointFellBack);
                checkpoints.has_fallen_back = true;
                checkpoints.model.previous().unwrap_or_default()
            }
        };
        checkpoints.model.on_committed(manifest, id)?;
        self.note(format_args!("checkpoint {number} committed"));
        self.check_latest_team_checkpoint()
    }

    /// Updates the model to the last commit of a restarted page server, and checks its checkpoint.
    pub(crate) fn check_checkpoints_after_restart(&mut self) -> Result<()> {
        if let Some(process) = &self.server.process {
            let number = process.core.leader().last_commit();
            self.team.checkpoints.model.on_server_restart(number)?;
        }
        let found = self.latest_manifest();
        let expected = self.team.checkpoints.model.latest_manifest();
        require!(
            found.as_ref() == expected,
            "the page server restarts with the manifest {found:?}, expected {expected:?}"
        );
        self.check_latest_team_checkpoint()
    }

    /// Returns the leader's manifest of the team's latest checkpoint.
    fn latest_manifest(&self) -> Option<Manifest> {
        let leader = self.server.process.as_ref()?.core.leader();
        let (_, manifests) = leader.team_manifests().next()?;
        Some(manifests.latest.clone())
    }

    /// Checks that the shards of the latest checkpoint match its barrier byte for byte. So must the
    /// published pages in the heap, and in a replica that is built only from the WAL.
    fn check_latest_team_checkpoint(&self) -> Result<()> {
        let (checkpoints, plan) = (&self.team.checkpoints, &self.plan.team);
        let model = &checkpoints.model;
        let (Some(process), Some(manifest)) = (&self.server.process, model.latest_manifest())
        else {
            return Ok(());
        };
        for page in plan.pages() {
            let bytes = self.team.stores.model.page(manifest, page)?;
            model.check((page, bytes), "the manifest")?;
        }
        let ranges = &plan.checkpoints.published;
        let published = || ranges.iter().flat_map(|range| range.pages());
        process.compare_replica(published())?;
        for page in published().filter(|_| !checkpoints.has_fallen_back) {
            model.check((page, process.core.page(page).as_deref()), "the heap")?;
        }
        Ok(())
    }
}
