//! Team checkpoints at the page server. The first station queries the checkpoint to restart from,
//! and every committed checkpoint must match the team's memory at its barrier.
//!
//! ```text
//!   Peer --Checkpoint, Load--> CheckpointClient --BeginShard, Pages, EndShard--> page server
//!        <--collect, loaded---                  <--Committed, Rejected, Pages---
//! ```

use std::collections::BTreeMap;

use plurix_protocol::{ConnectionId, Span};
use plurix_wire::message::team_checkpoint::{
    TeamCheckpointRequest, TeamCheckpointResponse, TeamCheckpointState,
};
use plurix_wire::message::{IncarnationTag, ToLeader, ToStation};
use plurix_wire::{CommitNumber, Generation, Incarnation, TeamId};

use super::RESTART_DELAY_US;
use super::oracle::checkpoints::{CheckpointId, CheckpointModel, ORACLE, RestorePoint};
use crate::event_queue::Event;
use crate::network::{Endpoints, Side};
use crate::oracle::{Violation, require};
use crate::random::{Random, RandomStream};
use crate::stats::CoveragePoint;
use crate::world::World;

/// The id of the only simulated team.
pub(super) const TEAM: TeamId = TeamId(1);
/// Time after which a query for the latest checkpoint is considered lost and is repeated.
const REQUEST_TIMEOUT: Span = Span::from_millis(100);

/// Checkpoint state that persists across the team's epochs.
pub(super) struct Checkpoints {
    pub(super) model: CheckpointModel,
    /// For each connection, the checkpoint whose shard was last started on it.
    last_shard: BTreeMap<ConnectionId, CheckpointId>,
    /// The connection of the pending query for the checkpoint to restart from.
    restore_connection: Option<ConnectionId>,
    /// Decides whether a station requests a checkpoint at a barrier.
    pub(super) request_random: Random,
    /// Total number of messages that the checkpoint clients have sent.
    pub(super) sent: u64,
}

impl Checkpoints {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            model: CheckpointModel::default(),
            last_shard: BTreeMap::new(),
            restore_connection: None,
            request_random: Random::new(seed, RandomStream::Team(8)),
            sent: 0,
        }
    }
}

impl World {
    /// Queries the latest checkpoint from the first station, provided that all stations have
    /// joined. Reschedules itself until epoch `number` has started.
    pub(crate) fn try_restart_team(&mut self, number: u64) -> Result<(), Violation> {
        let epoch = &self.team.epoch;
        if !epoch.has_ended || epoch.number != number {
            return Ok(());
        }
        let mut span = self.team.timing.micros(RESTART_DELAY_US);
        if self.all_stations_joined()
            && (!self.has_silent_faults() || self.sessions_know_each_other())
        {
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
    /// not have noticed that its session has expired.
    fn all_stations_joined(&self) -> bool {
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
        let detection = epoch
            .stations
            .get(station)
            .and_then(|it| it.detection.as_ref());
        let in_team = detection
            .filter(|_| !epoch.has_ended)
            .map(|detection| detection.tag);
        ToLeader::TeamCheckpoint(
            in_team.unwrap_or_else(|| self.session_tag(station)),
            request,
        )
    }

    /// The incarnation and generation of a station's current session.
    pub(super) fn session_tag(&self, station: usize) -> IncarnationTag {
        let session = self.members[station].process.as_ref();
        let session = session.map(|process| &process.station);
        let incarnation = session.and_then(|it| it.incarnation());
        let generation = session.and_then(|it| it.generation());
        IncarnationTag::new(
            incarnation.unwrap_or_default(),
            generation.unwrap_or_default(),
        )
    }

    /// Starts the next epoch if `response` answers the pending query for the latest checkpoint.
    /// Returns whether it did answer that query.
    pub(super) fn handle_restore_response(
        &mut self,
        connection: ConnectionId,
        response: &ToStation,
    ) -> Result<bool, Violation> {
        if self.team.checkpoints.restore_connection != Some(connection) {
            return Ok(false);
        }
        self.team.checkpoints.restore_connection = None;
        self.close(connection, Side::Client, false);
        if self.has_silent_faults()
            && !(self.all_stations_joined() && self.sessions_know_each_other())
        {
            // A station was removed while the query was pending, so do not start the epoch. The
            // team will try to form again.
            return Ok(true);
        }
        let ToStation::TeamCheckpoint(TeamCheckpointResponse::Latest { epoch, checkpoint }) =
            response
        else {
            let message = format!("expected the latest checkpoint, but received {response:?}");
            return Err(Violation::new(ORACLE, message));
        };
        let model = &self.team.checkpoints.model;
        let number = checkpoint.as_ref().map(|checkpoint| checkpoint.number);
        require!(
            number == model.latest(),
            "the latest checkpoint is {number:?}, expected {:?}",
            model.latest()
        );
        let state = checkpoint
            .as_ref()
            .map(|checkpoint| TeamCheckpointState::from_bytes(&checkpoint.state));
        let state = state.transpose().map_err(|error| {
            Violation::new(
                ORACLE,
                format_args!("cannot decode the checkpoint state: {error}"),
            )
        })?;
        let start = model.restore_point(state)?;
        let epoch = *epoch;
        self.begin_team(RestorePoint { epoch, ..start });
        Ok(true)
    }

    /// Records which checkpoint is being uploaded on `connection`, if `message` starts a shard.
    pub(crate) fn observe_shard_header(&mut self, connection: ConnectionId, message: &ToLeader) {
        if let ToLeader::TeamCheckpoint(_, TeamCheckpointRequest::BeginShard(header)) = message {
            let id = (header.epoch, header.ordinal);
            self.team.checkpoints.last_shard.insert(connection, id);
        }
    }

    /// Delivers the snooped pages to the leader before it handles the digests of a shard.
    pub(crate) fn observe_digests(&mut self, message: &ToLeader) -> Result<(), Violation> {
        match message {
            ToLeader::TeamCheckpoint(_, TeamCheckpointRequest::Digests(_)) => {
                self.deliver_snooped_pages()
            }
            _ => Ok(()),
        }
    }

    /// Checks a committed checkpoint against the team's memory at its barrier. Called when the page
    /// server confirms the commit on `connection`.
    pub(crate) fn on_team_checkpoint_committed(
        &mut self,
        connection: ConnectionId,
        number: CommitNumber,
    ) -> Result<(), Violation> {
        let checkpoints = &mut self.team.checkpoints;
        if checkpoints.model.latest() == Some(number) {
            return Ok(());
        }
        let id = checkpoints.last_shard.get(&connection).copied();
        require!(
            id.is_some(),
            "checkpoint {number} committed, but no shard was uploaded"
        );
        checkpoints
            .model
            .on_committed(number, id.unwrap_or_default())?;
        self.stats.cover(CoveragePoint::TeamCheckpointTaken);
        self.note(format_args!("checkpoint {number} committed"));
        self.check_latest_team_checkpoint()
    }

    /// Updates the model to the last commit of a restarted page server, and checks its heap.
    pub(crate) fn check_checkpoints_after_restart(&mut self) -> Result<(), Violation> {
        if let Some(process) = &self.server.process {
            let number = process.leader().last_commit();
            self.team.checkpoints.model.on_server_restart(number);
        }
        self.check_latest_team_checkpoint()
    }

    /// Checks that the heap matches the latest checkpoint byte for byte, as does a replica that is
    /// built only from the WAL.
    fn check_latest_team_checkpoint(&self) -> Result<(), Violation> {
        let Some(process) = self.server.process.as_ref().filter(|_| self.has_team()) else {
            return Ok(());
        };
        process.compare_replica(self.plan.team.pages())?;
        let raced = self.team.scripts.race.map(|race| race.address);
        self.plan.team.pages().try_for_each(|page| {
            let bytes = process.page(page);
            let model = &self.team.checkpoints.model;
            model.check(page, bytes.as_deref(), raced, "the heap")
        })
    }
}
