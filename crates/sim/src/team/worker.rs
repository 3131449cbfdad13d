//! One step of a worker: what a thread of the program would do, with the protocol asked first wherever
//! a page could be closed.
//!
//! ```text
//!   Runs ──step──► Runs      (later: it thinks)
//!    │ ▲
//!    │ └── a message was handled here, or somebody here gave a lock back or raised a flag
//!    └── the protocol says: not now ──► Waits
//!   end of the script ──► AtBarrier ──released──► Runs the next one
//! ```

use std::fmt;

use plurix_memory::View;
use plurix_protocol::Span;
use plurix_protocol::team::log::{Answer, Lent};
use plurix_protocol::team::{Access, Error, Peer, Ticket};
use plurix_wire::SyncId;

use super::oracle::refusals::honest;
use super::races;
use super::script::{Spot, Step};
use crate::oracle::{Violation, demand};
use crate::tally::Mark;
use crate::world::World;

const ORACLE: &str = "script";

/// Where a worker stands.
#[derive(Debug)]
pub(super) struct Worker {
    pub(super) station: usize,
    pub(super) interval: usize,
    /// How many steps of the interval it has done.
    at: usize,
    pub(super) state: State,
    held: Vec<SyncId>,
    ticket: Option<Ticket>,
    /// What it last asked for was announced.
    has_heard: bool,
    /// What it may have stored to since its last release or acquire, if its station keeps a log.
    pub(super) lent: Lent,
    /// The log is told that the step which it is about to take is a race.
    pub(super) is_racing: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Runs,
    Waits,
    AtBarrier,
    Done,
}

/// What came of a step.
enum End {
    Done,
    /// Done, after so long.
    After(Span),
    /// Not now.
    Waits,
    /// Whoever waits here for a lock or a flag must look again.
    Wakes,
}

impl Worker {
    /// This worker, which begins with this interval.
    pub(super) fn new(station: usize, interval: usize) -> Self {
        Self {
            station,
            interval,
            at: 0,
            state: State::Runs,
            held: Vec::new(),
            ticket: None,
            has_heard: false,
            lent: Lent::default(),
            is_racing: false,
        }
    }

    /// Is where a worker of the team before was in its script. Its history brings the team there.
    pub(super) fn stay_as(&mut self, old: &mut Self) {
        (self.at, self.has_heard, self.is_racing) = (old.at, old.has_heard, old.is_racing);
        self.lent = std::mem::take(&mut old.lent);
    }

    /// The team's next interval begins. With a log that may be history to this worker, which goes by answers.
    pub(super) fn go_on(&mut self, is_logged: bool) {
        self.interval += 1;
        self.state = State::Runs;
        if !is_logged {
            self.at = 0;
        }
    }

    /// The log has done what it wished, if anything.
    pub(super) fn take_answer(&mut self, answer: Option<Answer>) {
        match answer {
            Some(Answer::Brought(_)) => self.at = 0,
            Some(_) if !self.is_racing => self.at += 1,
            _ => {}
        }
    }
}

impl fmt::Display for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            station,
            interval,
            at,
            state,
            held,
            ..
        } = self;
        write!(
            f,
            "station {station} interval {interval} step {at} {state:?} with {held:?}"
        )
    }
}

impl World {
    /// A worker does its next step, if it can.
    pub(crate) fn run_worker(&mut self, team: u64, index: usize) -> Result<(), Violation> {
        if team != self.team.life.number || self.is_team_away() {
            return Ok(());
        }
        self.team.stirred = self.now;
        let worker = &self.team.life.workers[index];
        if worker.state != State::Runs || self.has_left_team(worker.station) {
            return Ok(());
        }
        let is_logged = self.team.life.is_logged;
        if is_logged && !self.chaos {
            // Steps are left out from here on, which no log could follow.
            self.end_team();
            return Ok(());
        }
        if is_logged && !self.step_log(index)? {
            return Ok(());
        }
        let worker = &self.team.life.workers[index];
        let script = &self.team.scripts.steps[index][worker.interval];
        let step = script.get(worker.at).copied();
        let is_out = step.is_some_and(|step| self.is_left_out(index, step));
        if is_logged && !is_out && self.wish(index, step) {
            return Ok(());
        }
        let Some(step) = step else {
            return self.come_to_barrier(index);
        };
        let end = if is_out {
            End::Done
        } else {
            self.work(index, step)?
        };
        if matches!(end, End::Waits) {
            return self.wait_worker(index);
        }
        if !is_out {
            let who = self.team.life.workers[index].station;
            self.note(format_args!("station {who} worker {index}: {step:?}"));
            *self.tally.scripts.entry(step.name()).or_default() += 1;
        }
        let worker = &mut self.team.life.workers[index];
        worker.at += 1;
        worker.is_racing = false;
        let station = worker.station;
        let span = match end {
            End::After(span) => span,
            _ => Span(self.team.pace.within(self.plan.team.think_ns.clone())),
        };
        self.schedule_step(index, span);
        if matches!(end, End::Wakes) {
            self.wake_workers(station);
        }
        self.flush_peer(station)
    }

    pub(super) fn wait_worker(&mut self, index: usize) -> Result<(), Violation> {
        self.team.life.workers[index].state = State::Waits;
        self.flush_peer(self.team.life.workers[index].station)
    }

    /// Whether a worker's script is run at all.
    fn takes_part(&self, worker: usize) -> bool {
        self.mask.has_station(self.plan.team.worker_at[worker])
    }

    /// Steps that a mask leaves out; what a worker holds it gives back nevertheless.
    fn is_left_out(&self, index: usize, step: Step) -> bool {
        let worker = &self.team.life.workers[index];
        match step {
            Step::Release(lock) => !worker.held.contains(&lock),
            _ if worker.ticket.is_some() => false,
            Step::Await(_, other) if !self.takes_part(other) => true,
            _ => !self.takes_part(index) || !self.chaos,
        }
    }

    fn work(&mut self, index: usize, step: Step) -> Result<End, Violation> {
        match step {
            Step::Store(spot, value) => self.store(index, step, spot, |_| value),
            Step::Add(spot, value) => {
                self.store(index, step, spot, |found| found.wrapping_add(value))
            }
            Step::Load(spot) => Ok(match self.load(index, step, spot)? {
                Some(_) => End::Done,
                None => End::Waits,
            }),
            Step::Ask(spot) => Ok(match self.load(index, step, spot)? {
                Some(found) => {
                    self.team.life.workers[index].has_heard = found != 0;
                    End::Done
                }
                None => End::Waits,
            }),
            Step::Heed(spot) => {
                match std::mem::take(&mut self.team.life.workers[index].has_heard) {
                    false => Ok(End::Done),
                    true => match self.load(index, step, spot)? {
                        Some(_) => {
                            self.tally.mark(Mark::AnnouncementHeeded);
                            Ok(End::Done)
                        }
                        None => {
                            self.team.life.workers[index].has_heard = true;
                            Ok(End::Waits)
                        }
                    },
                }
            }
            Step::AddFreely(spot, value) => self.add_freely(index, step, &[spot], value),
            Step::AddToBoth(spots, value) => self.add_freely(index, step, &spots, value),
            Step::LoadFreely(spot) => {
                if !self.open(index, step, spot, Access::Read)? {
                    return Ok(End::Waits);
                }
                self.find(index, spot)?;
                Ok(End::Done)
            }
            Step::Acquire(lock) => self.acquire(index, step, lock),
            Step::Release(lock) => self.give_back(index, step, lock),
            Step::Raise(flag) => self.raise(index, step, flag),
            Step::Await(flag, _) => self.wait(index, step, flag),
            Step::Count(counter, value) => self.count(index, step, counter, value),
            Step::Prefetch(run) => {
                let station = self.team.life.workers[index].station;
                self.team.life.stations[station].peer.prefetch(run);
                Ok(End::Done)
            }
            Step::Borrow(_) => Ok(End::Done),
            Step::Compute(span) => Ok(End::After(span)),
        }
    }

    /// A worker asks something of its station, which that may not refuse.
    fn ask<R>(
        &mut self,
        index: usize,
        step: Step,
        ask: impl FnOnce(&mut Peer<View>) -> Result<R, Error>,
    ) -> Result<R, Violation> {
        let station = self.team.life.workers[index].station;
        let answer = ask(self.peer(station));
        honest(
            answer,
            format_args!("worker {index} may not {}", step.name()),
        )
    }

    /// Whether a page is open to a worker; asks for it if it is not.
    fn open(
        &mut self,
        index: usize,
        step: Step,
        spot: Spot,
        wants: Access,
    ) -> Result<bool, Violation> {
        let is_open = self.ask(index, step, |peer| {
            Ok(peer.view().access(spot.page) >= wants || peer.access(spot.page, wants)?)
        })?;
        self.tally.misses += u64::from(!is_open);
        Ok(is_open)
    }

    fn load(&mut self, index: usize, step: Step, spot: Spot) -> Result<Option<u8>, Violation> {
        if !self.open(index, step, spot, Access::Read)? {
            return Ok(None);
        }
        self.watch_access(index, spot, false)?;
        self.find(index, spot).map(Some)
    }

    /// Loads from a page that is open.
    fn find(&self, index: usize, spot: Spot) -> Result<u8, Violation> {
        let station = &self.team.life.stations[self.team.life.workers[index].station];
        let found = station.memory.load(spot)?;
        if self.is_judged(spot) {
            let who = format_args!("worker {index}");
            self.team.life.oracles.values.loaded(spot, found, &who)?;
        }
        Ok(found)
    }

    /// Adds to bytes, once all of their pages are open to stores at one time: what the processor does with one
    /// instruction, it begins anew after each fault.
    fn add_freely(
        &mut self,
        index: usize,
        step: Step,
        spots: &[Spot],
        value: u8,
    ) -> Result<End, Violation> {
        for spot in spots {
            if !self.open(index, step, *spot, Access::Write)? {
                return Ok(End::Waits);
            }
        }
        for spot in spots {
            let sum = self.find(index, *spot)?.wrapping_add(value);
            let station = &self.team.life.stations[self.team.life.workers[index].station];
            station.memory.store(*spot, sum)?;
            self.team.life.oracles.values.stored(*spot, sum);
        }
        if spots.len() > 1 {
            self.tally.mark(Mark::PairStored);
        }
        Ok(End::Done)
    }

    fn store(
        &mut self,
        index: usize,
        step: Step,
        spot: Spot,
        value: impl Fn(u8) -> u8,
    ) -> Result<End, Violation> {
        if !self.open(index, step, spot, Access::Write)? {
            return Ok(End::Waits);
        }
        let is_add = matches!(step, Step::Add(..));
        if is_add && self.load(index, step, spot)?.is_none() {
            return Ok(End::Waits);
        }
        self.watch_access(index, spot, true)?;
        let station = &self.team.life.stations[self.team.life.workers[index].station];
        let value = value(station.memory.load(spot)?);
        station.memory.store(spot, value)?;
        self.team.life.oracles.values.stored(spot, value);
        if self.team.life.is_logged {
            let who = (index, self.team.life.workers[index].interval);
            self.team.logs.stores.stored(who, (spot, value));
        }
        Ok(End::Done)
    }

    /// Tells the detector of races.
    fn watch_access(&mut self, index: usize, spot: Spot, stores: bool) -> Result<(), Violation> {
        let access = races::Access {
            worker: index,
            interval: self.team.life.workers[index].interval,
            stores,
        };
        let (region, page) = self.plan.team.place(spot.page);
        let offset = u64::from(page) * plurix_wire::PAGE_BYTES as u64 + u64::from(spot.at);
        self.team.life.oracles.planted.accessed(access, spot);
        let race = self.team.life.races.access(access, spot, (region, offset));
        if let Some(race) = race {
            self.note(format_args!("RACE {race}"));
            self.team.life.oracles.planted.reported(&race)?;
            self.tally.mark(Mark::RaceNamed);
        }
        Ok(())
    }

    /// Of bytes that are raced for, anything may be found.
    fn is_judged(&self, spot: Spot) -> bool {
        self.team.scripts.race.is_none_or(|race| race.spot != spot)
    }

    fn acquire(&mut self, index: usize, step: Step, lock: SyncId) -> Result<End, Violation> {
        if !self.ask(index, step, |peer| peer.acquire(lock))? {
            return Ok(End::Waits);
        }
        self.has_lock(index, lock).map(|()| End::Done)
    }

    pub(super) fn has_lock(&mut self, index: usize, lock: SyncId) -> Result<(), Violation> {
        self.team.life.workers[index].held.push(lock);
        self.team.life.races.acquire(index, lock);
        self.team.life.oracles.locks.acquired(index, lock)
    }

    fn give_back(&mut self, index: usize, step: Step, lock: SyncId) -> Result<End, Violation> {
        self.gives_back(index, lock);
        self.ask(index, step, |peer| peer.unlock(lock))?;
        Ok(End::Wakes)
    }

    pub(super) fn gives_back(&mut self, index: usize, lock: SyncId) {
        let held = &mut self.team.life.workers[index].held;
        held.retain(|held| *held != lock);
        self.team.life.oracles.locks.released(lock);
        self.team.life.races.release(index, lock);
    }

    fn raise(&mut self, index: usize, step: Step, flag: SyncId) -> Result<End, Violation> {
        self.raises(index, flag);
        self.ask(index, step, |peer| peer.raise(flag, 1))?;
        Ok(End::Wakes)
    }

    pub(super) fn raises(&mut self, index: usize, flag: SyncId) {
        self.team.life.races.release(index, flag);
        self.team.life.oracles.flags.insert(flag, 1);
    }

    fn wait(&mut self, index: usize, step: Step, flag: SyncId) -> Result<End, Violation> {
        if !self.ask(index, step, |peer| peer.is_raised(flag, 1))? {
            return Ok(End::Waits);
        }
        self.sees_flag(index, flag);
        Ok(End::Done)
    }

    pub(super) fn sees_flag(&mut self, index: usize, flag: SyncId) {
        self.team.life.races.acquire(index, flag);
        self.tally.mark(Mark::FlagSeen);
    }

    fn count(
        &mut self,
        index: usize,
        step: Step,
        counter: SyncId,
        value: u64,
    ) -> Result<End, Violation> {
        let ticket = match self.team.life.workers[index].ticket {
            Some(ticket) => ticket,
            None => self.ask(index, step, |peer| peer.add(counter, value))?,
        };
        let before = self.ask(index, step, |peer| Ok(peer.before(ticket)))?;
        self.team.life.workers[index].ticket = before.is_none().then_some(ticket);
        let Some(before) = before else {
            return Ok(End::Waits);
        };
        self.team
            .life
            .oracles
            .counters
            .added(counter, before, value);
        Ok(End::Done)
    }

    /// A worker has come to the end of its interval; the last one of a station makes it arrive.
    pub(super) fn come_to_barrier(&mut self, index: usize) -> Result<(), Violation> {
        let worker = &mut self.team.life.workers[index];
        demand!(worker.held.is_empty(), "{worker} at a barrier");
        worker.state = State::AtBarrier;
        let (station, interval) = (worker.station, worker.interval);
        if self.team.life.oracles.barriers.arrived(index) {
            self.team.life.races.barrier();
            if !self.plan.team.lines.phase_ends.is_empty() {
                let snapshot = self.team.life.oracles.snapshot();
                self.team.lines.model.barrier(snapshot);
            }
        }
        let mut others = self
            .team
            .life
            .workers
            .iter()
            .filter(|w| w.station == station);
        if !others.all(|worker| worker.state == State::AtBarrier) {
            return Ok(());
        }
        self.note(format_args!(
            "station {station} is at the barrier of interval {interval}"
        ));
        let brings = self.team.scripts.brings[interval][station].clone();
        let boundary = self.boundary(station, interval);
        let arrived = self.team.life.stations[station]
            .peer
            .arrive(brings, boundary);
        honest(arrived, format_args!("station {station} may not arrive"))?;
        self.flush_peer(station)
    }
}
