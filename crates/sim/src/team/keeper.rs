//! Drives a station's keeper, which is the protocol's, as the library's thread does: carries its messages,
//! collects pages for it, and lets the oracles see what it hands over and what it gets. How long sockets take
//! is left out.

use std::collections::VecDeque;

use plurix_protocol::team::{Boundary, Job, Keeper, KeeperCommand, KeeperSettings, Succession};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::peer::Pages;
use plurix_wire::message::recovery_line::{Cut, LineAnswer, LineRefusal, Marks};
use plurix_wire::message::{PageRun, ToLeader, ToStation};
use plurix_wire::{CommitNumber, Rank, frame};

use super::Station;
use super::lines::TEAM;
use super::logs::phase_of;
use super::oracle::lines::{ORACLE, Start};
use super::oracle::refusals::honest;
use super::snoop::digest;
use crate::network::{Parties, Side};
use crate::oracle::{Violation, demand};
use crate::plan::TeamPlan;
use crate::queue::{Due, Event};
use crate::tally::Mark;
use crate::trace::Lane;
use crate::world::World;

/// Until a keeper looks again, in nanoseconds,
const LOOK_NS: std::ops::Range<u64> = 100..20_000;
/// and until it tries again to reach the page server.
const PAUSE: Span = Span::from_micros(500);
/// What breaks a while behind a message does so after so long, in microseconds.
const LATER_US: std::ops::Range<u64> = 500..30_000;

/// What a station knows of lines, and its keeper.
#[derive(Debug)]
pub(super) struct Keeping {
    succession: Succession,
    keeper: Keeper,
    /// What the keeper has not seen yet.
    jobs: VecDeque<Job>,
    pub(super) connection: Option<ConnectionId>,
    /// The last cut, and the interval behind it.
    cut: Option<(Cut, usize)>,
    /// When the last checkpoint began.
    started: Time,
    /// Workers wait behind the barrier of this interval for the line under way.
    pub(super) held_up: Option<usize>,
}

impl Keeping {
    pub(super) fn new(rank: Rank, plan: &TeamPlan, start: &Start) -> Self {
        let settings = KeeperSettings {
            team: TEAM,
            rank,
            size: plan.stations as u16,
            is_blocking: plan.lines.is_blocking,
            names: plan.snoop.as_ref().map(|_| digest as _),
        };
        let mut succession = Succession::default();
        succession.begin_formation(start.formation);
        succession.go_on_from(start.number);
        Self {
            succession,
            keeper: Keeper::new(settings),
            jobs: VecDeque::new(),
            connection: None,
            cut: None,
            started: Time(0),
            held_up: None,
        }
    }

    /// When the checkpoint in progress began, if there is one.
    pub(super) fn running_since(&self) -> Option<Time> {
        self.succession.is_running().then_some(self.started)
    }
}

impl World {
    fn keeping(&mut self, station: usize) -> &mut Keeping {
        &mut self.team.life.stations[station].keeping
    }

    /// What the barrier of an interval is, as far as a station has a say.
    pub(super) fn boundary(&mut self, station: usize, interval: usize) -> Boundary {
        let plan = &self.plan.team.lines;
        if plan.phase_ends.get(interval) != Some(&true) {
            return Boundary::Within;
        }
        let wishes = self.team.lines.wishes.chance(plan.wish_percent);
        let succession = &mut self.keeping(station).succession;
        succession.boundary(interval as u64 + 1, wishes)
    }

    /// Whether a station's workers stay where they are until the line under way has ended.
    pub(super) fn holds_up(&self, station: usize, is_last: bool) -> bool {
        let is_blocking = self.plan.team.lines.is_blocking || is_last && station == 0;
        let keeping = &self.team.life.stations[station].keeping;
        is_blocking && keeping.succession.is_running()
    }

    /// A barrier that is a cut has opened.
    pub(super) fn begin_line(&mut self, station: usize, cut: Cut, marks: Option<Marks>) {
        let here = &mut self.team.life.stations[station].keeping;
        here.started = self.now;
        here.jobs.push_back(here.succession.begin(cut, marks));
        let phase = here.succession.phase() as usize;
        here.cut = Some((cut, phase));
        let id = (self.team.life.start.formation, cut.ordinal);
        self.team.lines.model.cut(id, phase);
        self.keep_soon(station);
    }

    /// Pages of the team's line are wanted.
    pub(super) fn load_of_line(&mut self, station: usize, run: PageRun) {
        let here = self.keeping(station);
        here.jobs.push_back(here.succession.load(run));
        self.keep_soon(station);
    }

    fn keep_soon(&mut self, station: usize) {
        let span = Span(self.team.pace.within(LOOK_NS));
        self.keep_after(station, span);
    }

    fn keep_after(&mut self, station: usize, span: Span) {
        let keep = Due::Keep(self.team.life.number);
        self.schedule_due(self.now + span, Lane::Station(station), keep);
    }

    /// The keeper of a station looks what there is to be done.
    pub(crate) fn keep(&mut self, team: u64, station: usize) -> Result<(), Violation> {
        if team != self.team.life.number || self.has_left_team(station) {
            return Ok(());
        }
        self.team.stirred = self.now;
        for job in std::mem::take(&mut self.keeping(station).jobs) {
            self.keeping(station).keeper.begin(job);
            self.carry_out_of_keeper(station)?;
        }
        if self.keeping(station).keeper.is_idle() {
            return Ok(());
        }
        if self.keeping(station).connection.is_none() {
            let partition = self.network.walled_until(self.now, station);
            if self.server.process.is_none() || partition.is_some() {
                self.keep_after(station, partition.map_or(PAUSE, |it| it.since(self.now)));
                return Ok(());
            }
            let connection = self.network.connect(Parties::Lines(station));
            self.monitor_connection(station, true);
            let here = self.keeping(station);
            here.connection = Some(connection);
            here.keeper.connected();
            self.carry_out_of_keeper(station)?;
        }
        if self.collect(station)? {
            let span = self.plan.team.lines.collect_us.clone();
            let span = self.team.pace.micros(span);
            self.keep_after(station, span);
        }
        Ok(())
    }

    /// Does what a keeper wants.
    fn carry_out_of_keeper(&mut self, station: usize) -> Result<(), Violation> {
        while let Some(command) = self.keeping(station).keeper.poll() {
            match command {
                KeeperCommand::Say(request) => {
                    let message = self.of_lines(station, request);
                    self.keeper_says(station, &message);
                }
                KeeperCommand::AskCheckpoint => self.keeper_says(station, &ToLeader::Checkpoint),
                KeeperCommand::Loaded(pages) => self.loaded(station, &pages)?,
                KeeperCommand::Ended { cut, number, .. } => self.end_line(station, cut, number)?,
                KeeperCommand::Lost(why) if self.has_silent_faults() => {
                    return self.leave_team(station, &format!("the page server refuses: {why}"));
                }
                KeeperCommand::Lost(why) => {
                    let what = format!("station {station} is told that its line is lost: {why}");
                    return Err(Violation::new(ORACLE, what));
                }
            }
        }
        Ok(())
    }

    /// Sends a message of a keeper: something may break soon.
    fn keeper_says(&mut self, station: usize, message: &ToLeader) {
        let Some(connection) = self.keeping(station).connection else {
            return;
        };
        self.send(connection, Side::Server, message);
        self.team.lines.sent += 1;
        let sent = self.team.lines.sent;
        let triggers = &mut self.plan.team.lines.triggers;
        let due = triggers.partition_point(|(messages, _)| *messages <= sent);
        for (_, fault) in triggers.drain(..due) {
            // At once, or when the line is taken.
            let span = match self.team.pace.chance(60) {
                true => self.team.pace.micros(self.plan.weather.delay_us.clone()),
                false => self.team.pace.micros(LATER_US),
            };
            self.queue.push(self.now + span, Event::Fault(fault));
        }
    }

    /// Takes some more pages of the part; returns whether there may be more to do.
    fn collect(&mut self, station: usize) -> Result<bool, Violation> {
        let here = &mut self.team.life.stations[station];
        let Some(cut) = here.keeping.keeper.wants_pages() else {
            return Ok(false);
        };
        let collected = here.peer.collect(cut, self.plan.team.lines.collected);
        let id = (self.team.life.start.formation, cut.ordinal);
        let raced = self.team.scripts.race.map(|race| race.spot);
        let pages = collected.iter().flat_map(|(pages, _)| pages);
        for (page, bytes) in pages.flat_map(Pages::each) {
            let model = &self.team.lines.model;
            model.collected(id, page, bytes, raced, station)?;
        }
        here.keeping.keeper.collected(collected);
        self.carry_out_of_keeper(station)?;
        Ok(true)
    }

    /// The page server says something about lines.
    pub(crate) fn keeper_hears(
        &mut self,
        connection: ConnectionId,
        station: usize,
        bytes: &[u8],
    ) -> Result<(), Violation> {
        self.team.stirred = self.now;
        let answer: ToStation = honest(
            frame::decode(bytes),
            format_args!("keeper {station} cannot read"),
        )?;
        if self.begins_by(connection, &answer)? {
            return Ok(());
        }
        if self.has_silent_faults() && self.keeping(station).connection != Some(connection) {
            // The answer to a zombie.
            return Ok(());
        }
        self.heard_page_server(station);
        if let ToStation::RecoveryLine(LineAnswer::Refused(why)) = &answer {
            demand!(
                *why != LineRefusal::NotAMember,
                "station {station} is refused: {why}"
            );
            self.tally.mark(Mark::LineRefused);
        }
        if let ToStation::RecoveryLine(LineAnswer::Wanted(wanted)) = &answer
            && wanted.is_empty()
        {
            self.tally.mark(Mark::PagesOverheard);
        }
        let heard = self.keeping(station).keeper.hear(answer);
        honest(heard, format_args!("keeper {station} refuses an answer"))?;
        self.carry_out_of_keeper(station)?;
        self.keep_soon(station);
        Ok(())
    }

    /// Pages of the line that the team went on from are there.
    fn loaded(&mut self, station: usize, pages: &Pages) -> Result<(), Violation> {
        self.tally.mark(Mark::LinePagesLoaded);
        let raced = self.team.scripts.race.map(|race| race.spot);
        let life = &mut self.team.life;
        for (page, bytes) in pages.each() {
            life.start.check(page, bytes, raced, "what is loaded")?;
        }
        let answer = life.stations[station].peer.loaded(pages);
        honest(
            answer,
            format_args!("station {station} refuses pages of a line"),
        )?;
        self.flush_peer(station)?;
        self.wake_workers(station);
        self.look_at_copies()
    }

    /// The line of this cut is in the heap as this commit; or nowhere.
    fn end_line(
        &mut self,
        station: usize,
        cut: Cut,
        number: Option<CommitNumber>,
    ) -> Result<(), Violation> {
        let Station {
            peer,
            keeping: here,
            ..
        } = &mut self.team.life.stations[station];
        if let Some((_, interval)) = here.cut.filter(|it| it.0 == cut && number.is_some()) {
            peer.forget_before(phase_of(&self.plan.team, interval));
        }
        if station == 0 && self.plan.team.silent.is_some() && self.chaos {
            let liveness = &mut self.team.liveness;
            liveness.checkpoint_ended(here.started, number.is_some())?;
        }
        here.succession.end(cut, number);
        if here.succession.is_running() {
            return Ok(());
        }
        match here.held_up.take() {
            Some(interval) => self.leave_barrier(station, interval),
            None => Ok(()),
        }
    }

    /// A keeper learns that its connection has ended.
    pub(crate) fn keeper_closed(&mut self, connection: ConnectionId, station: usize) {
        let stations = &mut self.team.life.stations;
        let here = stations.get_mut(station).map(|here| &mut here.keeping);
        if let Some(here) = here.filter(|here| here.connection == Some(connection)) {
            here.connection = None;
            here.keeper.disconnected();
            self.monitor_connection(station, false);
            self.keep_soon(station);
        }
    }

    /// All keepers end, and close their connections behind what they have said; it may be lost if the
    /// process has died.
    pub(super) fn end_keepers(&mut self) {
        for station in 0..self.team.life.stations.len() {
            if let Some(connection) = self.keeping(station).connection.take() {
                let has_died = self.members[station].process.is_none();
                let lossy = has_died && self.chance.chance(50);
                self.close(connection, Side::Client, lossy);
            }
        }
    }

    /// The connection of some keeper breaks.
    pub(super) fn break_line(&mut self) {
        let stations = self.team.life.stations.iter();
        let open = stations.filter_map(|station| station.keeping.connection);
        let open: Vec<ConnectionId> = open.collect();
        if !open.is_empty() {
            let connection = self.chance.pick(&open);
            self.cut(connection);
        }
    }
}
