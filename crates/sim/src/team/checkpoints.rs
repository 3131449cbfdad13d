//! Recovery lines of a team at the page server: the first station asks there what the team goes on from, and
//! each line that is taken must be the barrier that it says.
//!
//! ```text
//!   Peer ----Cut, Load--> Keeper --Offer, Pages, Complete--> network --> page server
//!          <--collect, loaded--- <--Taken, Refused, Pages--- network <--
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
use crate::oracle::{Violation, demand};
use crate::random::{Random, RandomStream};
use crate::stats::CoveragePoint;
use crate::world::World;

/// The only team there is.
pub(super) const TEAM: TeamId = TeamId(1);
/// An answer that has not come after so long was lost with its question.
const REQUEST_TIMEOUT: Span = Span::from_millis(100);

/// What is known of lines, however often the team begins.
pub(super) struct Checkpoints {
    pub(super) model: CheckpointModel,
    /// Of which line a part was offered last, on each connection.
    last_shard: BTreeMap<ConnectionId, CheckpointId>,
    /// Where it was asked what the next team begins from.
    restore_connection: Option<ConnectionId>,
    /// Whether a line is wanted.
    pub(super) request_random: Random,
    /// Messages of keepers so far.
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
    /// Once all stations are members, the first of them asks what the team begins from; until it has begun,
    /// it is looked again.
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

    /// Whether all stations have sessions, and the page server knows of them: a station may not have noticed
    /// that its own is over.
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

    /// What a station says of lines.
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

    /// Whether it was asked on this connection what the team begins from. It has been answered then, and the
    /// team begins.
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
            // A station was removed in the meantime, so the team forms again.
            return Ok(true);
        }
        let ToStation::TeamCheckpoint(TeamCheckpointResponse::Latest { epoch, checkpoint }) =
            response
        else {
            let message = format!("asked for the newest line, the page server says {response:?}");
            return Err(Violation::new(ORACLE, message));
        };
        let model = &self.team.checkpoints.model;
        let number = checkpoint.as_ref().map(|checkpoint| checkpoint.number);
        demand!(
            number == model.latest(),
            "the newest line is {number:?}, and should be {:?}",
            model.latest()
        );
        let state = checkpoint
            .as_ref()
            .map(|checkpoint| TeamCheckpointState::from_bytes(&checkpoint.state));
        let state = state.transpose().map_err(|error| {
            Violation::new(
                ORACLE,
                format_args!("a line's state cannot be read: {error}"),
            )
        })?;
        let start = model.restore_point(state)?;
        let epoch = *epoch;
        self.begin_team(RestorePoint { epoch, ..start });
        Ok(true)
    }

    /// The leader hears something on a connection: it may be offered a part of a line.
    pub(crate) fn observe_shard_header(&mut self, connection: ConnectionId, message: &ToLeader) {
        if let ToLeader::TeamCheckpoint(_, TeamCheckpointRequest::BeginShard(header)) = message {
            let id = (header.epoch, header.ordinal);
            self.team.checkpoints.last_shard.insert(connection, id);
        }
    }

    /// The leader is about to hear what a part holds: it has heard before what has passed between stations.
    pub(crate) fn observe_digests(&mut self, message: &ToLeader) -> Result<(), Violation> {
        match message {
            ToLeader::TeamCheckpoint(_, TeamCheckpointRequest::Digests(_)) => {
                self.deliver_snooped_pages()
            }
            _ => Ok(()),
        }
    }

    /// Somebody who has handed over a part hears that the line is in the heap: it is the barrier that it says.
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
        demand!(
            id.is_some(),
            "line {number} is taken, and nobody has handed over a part"
        );
        checkpoints
            .model
            .on_committed(number, id.unwrap_or_default())?;
        self.stats.cover(CoveragePoint::TeamCheckpointTaken);
        self.note(format_args!("line {number} is taken"));
        self.check_latest_team_checkpoint()
    }

    /// A page server has started, whose log ends with the commit that it has come to.
    pub(crate) fn check_checkpoints_after_restart(&mut self) -> Result<(), Violation> {
        if let Some(process) = &self.server.process {
            let number = process.leader().last_commit();
            self.team.checkpoints.model.on_server_restart(number);
        }
        self.check_latest_team_checkpoint()
    }

    /// The heap has the newest line, byte for byte, and so has who reads the log alone.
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
