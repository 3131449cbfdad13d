//! Recovery lines of a team at the page server: the first station asks there what the team goes on from, and
//! each line that is taken must be the barrier that it says.
//!
//! ```text
//!   Peer ----Cut, Load--> Keeper --Offer, Pages, Complete--> network --> page server
//!          <--collect, loaded--- <--Taken, Refused, Pages--- network <--
//! ```

use std::collections::BTreeMap;

use plurix_protocol::{ConnectionId, Span};
use plurix_wire::message::recovery_line::{LineAnswer, LineRequest, LineState};
use plurix_wire::message::{Life, ToLeader, ToStation};
use plurix_wire::{CommitNumber, Generation, Incarnation, TeamId};

use super::AGAIN_US;
use super::oracle::lines::{CutId, LineModel, ORACLE, Start};
use crate::network::{Parties, Side};
use crate::oracle::{Violation, demand};
use crate::queue::Event;
use crate::random::{Purpose, Random};
use crate::tally::Mark;
use crate::world::World;

/// The only team there is.
pub(super) const TEAM: TeamId = TeamId(1);
/// An answer that has not come after so long was lost with its question.
const ANSWERED: Span = Span::from_millis(100);

/// What is known of lines, however often the team begins.
pub(super) struct Lines {
    pub(super) model: LineModel,
    /// Of which line a part was offered last, on each connection.
    offered: BTreeMap<ConnectionId, CutId>,
    /// Where it was asked what the next team begins from.
    asked: Option<ConnectionId>,
    /// Whether a line is wanted.
    pub(super) wishes: Random,
    /// Messages of keepers so far.
    pub(super) sent: u64,
}

impl Lines {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            model: LineModel::default(),
            offered: BTreeMap::new(),
            asked: None,
            wishes: Random::new(seed, Purpose::Team(8)),
            sent: 0,
        }
    }
}

impl World {
    /// Once all stations are members, the first of them asks what the team begins from; until it has begun,
    /// it is looked again.
    pub(crate) fn gather(&mut self, number: u64) -> Result<(), Violation> {
        let life = &self.team.life;
        if !life.has_ended || life.number != number {
            return Ok(());
        }
        let mut span = self.team.pace.micros(AGAIN_US);
        if self.are_members() && (!self.has_silent_faults() || self.sessions_know_each_other()) {
            if let Some(before) = self.team.lines.asked.take() {
                self.close(before, Side::Client, false);
            }
            let connection = self.network.connect(Parties::Lines(0));
            self.team.lines.asked = Some(connection);
            let question = self.of_lines(0, LineRequest::Ask(TEAM));
            self.send(connection, Side::Server, &question);
            span = ANSWERED;
        }
        self.queue.push(self.now + span, Event::Gather(number));
        Ok(())
    }

    /// Whether all stations have sessions, and the page server knows of them: a station may not have noticed
    /// that its own is over.
    fn are_members(&self) -> bool {
        let Some(status) = self.status() else {
            return false;
        };
        let lives = status.stations.iter().map(|it| Incarnation(it.incarnation));
        let lives: Vec<Incarnation> = lives.collect();
        self.members.iter().all(|member| {
            let session = member.session();
            let life = session.and_then(|it| it.incarnation());
            let generation = session.and_then(|it| it.generation());
            generation == Some(Generation(status.generation))
                && life.is_some_and(|life| lives.contains(&life))
        })
    }

    /// What a station says of lines.
    pub(super) fn of_lines(&self, station: usize, request: LineRequest) -> ToLeader {
        let life = &self.team.life;
        let watch = life.stations.get(station).and_then(|it| it.watch.as_ref());
        let in_team = watch.filter(|_| !life.has_ended).map(|watch| watch.life);
        ToLeader::RecoveryLine(
            in_team.unwrap_or_else(|| self.session_life(station)),
            request,
        )
    }

    /// The incarnation and generation of a station's current session.
    pub(super) fn session_life(&self, station: usize) -> Life {
        let session = self.members[station].process.as_ref();
        let session = session.map(|process| &process.station);
        let incarnation = session.and_then(|it| it.incarnation());
        let generation = session.and_then(|it| it.generation());
        Life::new(
            incarnation.unwrap_or_default(),
            generation.unwrap_or_default(),
        )
    }

    /// Whether it was asked on this connection what the team begins from. It has been answered then, and the
    /// team begins.
    pub(super) fn begins_by(
        &mut self,
        connection: ConnectionId,
        answer: &ToStation,
    ) -> Result<bool, Violation> {
        if self.team.lines.asked != Some(connection) {
            return Ok(false);
        }
        self.team.lines.asked = None;
        self.close(connection, Side::Client, false);
        if self.has_silent_faults() && !(self.are_members() && self.sessions_know_each_other()) {
            // A station was removed in the meantime, so the team forms again.
            return Ok(true);
        }
        let ToStation::RecoveryLine(LineAnswer::Newest { formation, line }) = answer else {
            let what = format!("asked for the newest line, the page server says {answer:?}");
            return Err(Violation::new(ORACLE, what));
        };
        let model = &self.team.lines.model;
        let number = line.as_ref().map(|line| line.number);
        demand!(
            number == model.newest(),
            "the newest line is {number:?}, and should be {:?}",
            model.newest()
        );
        let state = line.as_ref().map(|line| LineState::from_bytes(&line.state));
        let state = state.transpose().map_err(|error| {
            Violation::new(
                ORACLE,
                format_args!("a line's state cannot be read: {error}"),
            )
        })?;
        let start = model.start(state)?;
        let formation = *formation;
        self.begin_team(Start { formation, ..start });
        Ok(true)
    }

    /// The leader hears something on a connection: it may be offered a part of a line.
    pub(crate) fn note_offer(&mut self, connection: ConnectionId, message: &ToLeader) {
        if let ToLeader::RecoveryLine(_, LineRequest::Offer(offer)) = message {
            let cut = (offer.formation, offer.cut);
            self.team.lines.offered.insert(connection, cut);
        }
    }

    /// The leader is about to hear what a part holds: it has heard before what has passed between stations.
    pub(crate) fn note_names(&mut self, message: &ToLeader) -> Result<(), Violation> {
        match message {
            ToLeader::RecoveryLine(_, LineRequest::Name(_)) => self.overhear(),
            _ => Ok(()),
        }
    }

    /// Somebody who has handed over a part hears that the line is in the heap: it is the barrier that it says.
    pub(crate) fn line_taken(
        &mut self,
        connection: ConnectionId,
        number: CommitNumber,
    ) -> Result<(), Violation> {
        let lines = &mut self.team.lines;
        if lines.model.newest() == Some(number) {
            return Ok(());
        }
        let cut = lines.offered.get(&connection).copied();
        demand!(
            cut.is_some(),
            "line {number} is taken, and nobody has handed over a part"
        );
        lines.model.taken(number, cut.unwrap_or_default())?;
        self.tally.mark(Mark::LineTaken);
        self.note(format_args!("line {number} is taken"));
        self.check_newest_line()
    }

    /// A page server has started, whose log ends with the commit that it has come to.
    pub(crate) fn lines_restarted(&mut self) -> Result<(), Violation> {
        if let Some(process) = &self.server.process {
            let number = process.leader().number();
            self.team.lines.model.restarted(number);
        }
        self.check_newest_line()
    }

    /// The heap has the newest line, byte for byte, and so has who reads the log alone.
    fn check_newest_line(&self) -> Result<(), Violation> {
        let Some(process) = self.server.process.as_ref().filter(|_| self.has_team()) else {
            return Ok(());
        };
        process.compare_replica(self.plan.team.pages())?;
        let raced = self.team.scripts.race.map(|race| race.spot);
        self.plan.team.pages().try_for_each(|page| {
            let image = process.page(page);
            let model = &self.team.lines.model;
            model.check(page, image.as_deref(), raced, "the heap")
        })
    }
}
