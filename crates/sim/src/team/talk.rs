//! What the stations of a team say to each other, and who goes on when something was heard.

use plurix_memory::View;
use plurix_protocol::team::{Command, Error, Peer};
use plurix_protocol::{Span, Time};
use plurix_wire::message::peer::{FromCoordinator, SequentialMessage, ToPeer, WeakMessage};
use plurix_wire::{Rank, frame};

use super::oracle::copies;
use super::oracle::refusals::{ORACLE, honest};
use super::worker::State;
use crate::network::Side;
use crate::oracle::{Violation, demand};
use crate::queue::Due;
use crate::tally::Mark;
use crate::trace::Lane;
use crate::world::World;

/// Until a worker that was woken looks again, in nanoseconds.
const WAKE_NS: std::ops::Range<u64> = 100..3_000;

impl World {
    pub(super) fn schedule_step(&mut self, worker: usize, span: Span) {
        let station = Lane::Station(self.team.life.workers[worker].station);
        let step = Due::Step(self.team.life.number, worker);
        self.schedule_due(self.now + span, station, step);
    }

    pub(super) fn wake_worker(&mut self, worker: usize) {
        let span = Span(self.team.pace.within(WAKE_NS));
        self.schedule_step(worker, span);
    }

    /// Whoever waits at a station looks again.
    pub(crate) fn wake_workers(&mut self, station: usize) {
        for worker in 0..self.team.life.workers.len() {
            let it = &mut self.team.life.workers[worker];
            if it.station == station && it.state == State::Waits {
                it.state = State::Runs;
                self.wake_worker(worker);
            }
        }
    }

    /// A station of the team, which knows how late it is.
    pub(super) fn peer(&mut self, station: usize) -> &mut Peer<View> {
        let peer = &mut self.team.life.stations[station].peer;
        peer.tick(self.now)
            .expect("a station may say to itself what it says");
        peer
    }

    /// What a station had put off is due.
    pub(crate) fn meet_demands(&mut self, team: u64, station: usize) -> Result<(), Violation> {
        if team != self.team.life.number || self.is_team_away() || self.has_left_team(station) {
            return Ok(());
        }
        self.tally.mark(Mark::DemandPutOff);
        self.team.life.stations[station].demands_due = None;
        self.peer(station);
        if self.plan.team.is_common {
            self.wake_workers(station);
        }
        self.flush_peer(station)
    }

    /// Has a station look again in time at what others want of it.
    fn schedule_demands(&mut self, station: usize) {
        let here = &mut self.team.life.stations[station];
        let due = here.peer.next_timeout();
        if due < Time(u64::MAX) && here.demands_due.is_none_or(|before| due < before) {
            here.demands_due = Some(due);
            let demands = Due::Demands(self.team.life.number);
            self.schedule_due(due.max(self.now), Lane::Station(station), demands);
        }
    }

    /// Sends what a station wants to say, and sees whether its barrier has opened.
    pub(super) fn flush_peer(&mut self, station: usize) -> Result<(), Violation> {
        while let Some(command) = self.team.life.stations[station].peer.poll() {
            match command {
                Command::Tell(to, message) => self.tell_peer(station, usize::from(to.0), &message),
                Command::Open => {
                    let opened = self.team.life.stations[station].peer.open_barrier();
                    honest(opened, format_args!("station {station} stays at a barrier"))?;
                }
                Command::Load(run) => self.load_of_line(station, run),
                Command::Cut { cut, marks, .. } => self.begin_line(station, cut, marks),
            }
        }
        self.schedule_demands(station);
        let life = &mut self.team.life;
        let here = &mut life.stations[station];
        let failure = here.peer.view_mut().take_failure();
        if let Some(failure) = failure {
            return Err(Violation::new(
                "memory",
                format_args!("the view failed: {failure:?}"),
            ));
        }
        if here.keeping.held_up.is_some() {
            return Ok(());
        }
        let interval = life.start.phase + here.peer.interval().0 as usize;
        let mut here = life
            .workers
            .iter()
            .filter(|worker| worker.station == station);
        match here.next() {
            Some(worker) if worker.interval < interval && worker.state != State::Done => {
                self.open_barrier(station, interval - 1)
            }
            _ => Ok(()),
        }
    }

    fn tell_peer(&mut self, from: usize, to: usize, message: &ToPeer) {
        match message {
            ToPeer::FromCoordinator(message) => match message {
                FromCoordinator::Release(release) if !release.weak.moved.is_empty() => {
                    self.tally.mark(Mark::PageMoved);
                }
                FromCoordinator::Revoke(_) => self.tally.mark(Mark::LockRevoked),
                FromCoordinator::Grant { locks, .. } if locks.len() > 1 => {
                    self.tally.mark(Mark::TurnPassedOn);
                }
                FromCoordinator::Grant { written, .. } if !written.is_empty() => {
                    self.tally.mark(Mark::GrantWithPages);
                }
                _ => {}
            },
            ToPeer::Weak(WeakMessage::Changes(_)) => self.tally.mark(Mark::ChangesSent),
            ToPeer::Weak(WeakMessage::Fetch { subscription, .. }) if subscription.times > 0 => {
                self.tally.mark(Mark::PageSubscribed);
            }
            ToPeer::Sequential(message) => match message {
                SequentialMessage::Want(want) if usize::from(want.asker.0) != from => {
                    self.tally.mark(Mark::WantPassedOn);
                }
                SequentialMessage::Grant(_) => self.tally.mark(Mark::OwnerChanged),
                SequentialMessage::Drop { .. } => self.tally.mark(Mark::CopyDropped),
                _ => {}
            },
            _ => {}
        }
        self.send_parcel([from, to], message);
    }

    pub(super) fn send_to_peer(&mut self, [from, to]: [usize; 2], message: &ToPeer) {
        let pair = [from.min(to), from.max(to)];
        let side = if to < from {
            Side::Server
        } else {
            Side::Client
        };
        self.send(self.team.life.connections[&pair], side, message);
    }

    /// A message reaches a station of the team.
    pub(crate) fn peer_hears(
        &mut self,
        from: usize,
        to: usize,
        bytes: &[u8],
    ) -> Result<(), Violation> {
        self.team.stirred = self.now;
        let message: ToPeer = honest(
            frame::decode(bytes),
            format_args!("station {to} cannot read {from}"),
        )?;
        self.heard_peer(from, to);
        if self.has_left_team(to) {
            return Ok(());
        }
        let messages = self.unpack([from, to], message)?;
        let mut messages = messages.into_iter();
        messages.try_for_each(|message| self.peer_takes(from, to, message))
    }

    fn peer_takes(&mut self, from: usize, to: usize, message: ToPeer) -> Result<(), Violation> {
        let station = &mut self.team.life.stations[to];
        match message {
            _ if message.interval() <= Some(station.peer.interval()) => {}
            ToPeer::Weak(WeakMessage::Fetch { .. }) => self.tally.mark(Mark::FetchBeforeRelease),
            ToPeer::Weak(WeakMessage::Pages { .. }) => self.tally.mark(Mark::PushBeforeRelease),
            _ => {}
        }
        if station.is_told {
            return Ok(());
        }
        let answer = self.peer(to).handle(Rank(from as u16), message);
        if let (Err(Error::GivenUp(who)), Some(given_up)) = (&answer, self.team.life.given_up) {
            let is_right = usize::from(who.0) == given_up;
            demand!(is_right, "station {to} thinks that {who} gave up");
            self.hear_of_end(to);
            return Ok(());
        }
        honest(
            answer,
            format_args!("station {to} refuses what {from} says"),
        )?;
        self.flush_peer(to)?;
        self.wake_workers(to);
        self.look_at_copies()
    }

    pub(super) fn hear_of_end(&mut self, station: usize) {
        let stations = &mut self.team.life.stations;
        stations[station].is_told = true;
        if stations.iter().all(|station| station.is_told) {
            self.fail_team();
        }
    }

    fn open_barrier(&mut self, station: usize, interval: usize) -> Result<(), Violation> {
        self.note(format_args!(
            "station {station} leaves the barrier of interval {interval}"
        ));
        let brought = self.team.life.stations[station].peer.brought().clone();
        let brings = &self.team.scripts.brings[interval];
        let barriers = &self.team.life.oracles.barriers;
        barriers.left(station, interval, brings, &brought)?;
        if self.holds_up(station, self.is_last(interval)) {
            self.team.life.stations[station].keeping.held_up = Some(interval);
            return Ok(());
        }
        self.leave_barrier(station, interval)
    }

    fn is_last(&self, interval: usize) -> bool {
        interval + 1 == self.team.scripts.brings.len()
    }

    /// Workers of a station go on behind a barrier.
    pub(super) fn leave_barrier(
        &mut self,
        station: usize,
        interval: usize,
    ) -> Result<(), Violation> {
        let is_last = self.is_last(interval);
        for worker in 0..self.team.life.workers.len() {
            if self.team.life.workers[worker].station != station {
                continue;
            }
            let is_logged = self.team.life.is_logged;
            let it = &mut self.team.life.workers[worker];
            if is_last {
                it.state = State::Done;
            } else {
                it.go_on(is_logged);
                match self.plan.team.silent.as_ref().map(|it| it.phase) {
                    Some(phase @ Span(1..)) => {
                        let span = self.team.pace.around(phase);
                        self.schedule_step(worker, span);
                    }
                    _ => self.wake_worker(worker),
                }
            }
        }
        if is_last {
            self.team.life.stations[station].peer.leave();
            return self.flush_peer(station);
        }
        Ok(())
    }

    pub(super) fn look_at_copies(&self) -> Result<(), Violation> {
        if self.plan.team.is_common {
            // There are none.
            return Ok(());
        }
        let peers = self.team.life.stations.iter().map(|station| &station.peer);
        copies::check(&self.plan.team.regions, &peers.collect::<Vec<_>>())
    }
}
