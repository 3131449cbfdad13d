//! Stations that keep a log: when the team begins again, the workers of those that live stay where they are, and their history is
//! played. The oracles of the new team judge that as they judge all that workers do, and the end must be the same.
//!
//! ```text
//!   a worker's turn ──► step_log: history, or its wish ──► oracles
//!                          │ nothing is left, and its memory is open
//!                          ▼
//!                       the script's next step ──with others──► wish
//! ```

use std::collections::BTreeSet;
use std::ops::Range;

use plurix_protocol::Span;
use plurix_protocol::team::log::{self, Answer, Event, Log};
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::oracle::history::{self, Stores};
use super::oracle::receipts::{Receipts, follows};
use super::script::{Spot, Step};
use super::{Life, lay_out};
use crate::oracle::Violation;
use crate::plan::TeamPlan;
use crate::random::{Purpose, Random};
use crate::tally::Mark;
use crate::world::World;

/// Of so many of a hundred stations that live, workers begin anew all the same, as where they spread.
const LEAVING_PERCENT: u64 = 15;

/// What is known of logs, however often the team begins.
pub(super) struct Logs {
    /// Bytes that each may have: some runs exceed that.
    most: u64,
    /// Stations whose workers are suspended,
    staying: BTreeSet<usize>,
    /// and those whose process is gone, and its log with it.
    gone: BTreeSet<usize>,
    chance: Random,
    oracle: Receipts,
    pub(super) stores: Stores,
}

impl Logs {
    pub(super) fn new(seed: u64) -> Self {
        let mut chance = Random::new(seed, Purpose::Team(13));
        Self {
            most: chance.pick(&[3_000, 10_000, 1 << 20, 1 << 20]),
            staying: BTreeSet::new(),
            gone: BTreeSet::new(),
            chance,
            oracle: Receipts::default(),
            stores: Stores::default(),
        }
    }

    pub(super) fn forget(&mut self, station: usize) {
        self.gone.insert(station);
    }
}

/// Whether another phase begins behind an interval. A team without recovery lines has one for each.
fn ends_phase(plan: &TeamPlan, interval: usize) -> bool {
    let ends = plan.lines.phase_ends.get(interval).copied();
    ends.unwrap_or(interval < plan.intervals)
}

/// The phase that an interval is of.
pub(super) fn phase_of(plan: &TeamPlan, interval: usize) -> u64 {
    (0..interval).filter(|it| ends_phase(plan, *it)).count() as u64
}

fn crew(plan: &TeamPlan, station: usize) -> Range<usize> {
    let first_of = |station| plan.worker_at.partition_point(|at| *at < station);
    first_of(station)..first_of(station + 1)
}

/// What others notice of a step, beside stores.
fn event(step: Step) -> Option<Event> {
    Some(match step {
        Step::Acquire(lock) => Event::Lock(lock),
        Step::Release(lock) => Event::Unlock(lock),
        Step::Raise(flag) => Event::Raise(flag, 1),
        Step::Await(flag, _) => Event::Await(flag, 1),
        Step::Count(counter, value) => Event::Add(counter, value),
        _ => return None,
    })
}

fn spot(offset: u64) -> Spot {
    Spot {
        page: PageNumber((offset / PAGE_BYTES as u64) as u32),
        at: (offset % PAGE_BYTES as u64) as u16,
    }
}

impl World {
    /// The team has ended: workers stay where they can.
    pub(super) fn suspend_workers(&mut self) {
        let (life, logs) = (&mut self.team.life, &mut self.team.logs);
        logs.staying.clear();
        for (index, station) in life.stations.iter_mut().enumerate() {
            let may_stay = life.is_logged && !logs.chance.chance(LEAVING_PERCENT);
            if may_stay && station.peer.suspend(|it| life.workers[it].lent.clone()) {
                logs.staying.insert(index);
            }
        }
    }

    /// A team begins, and takes over what stations have kept of the one `before`. Returns `false` if some workers cannot stay after
    /// all.
    pub(super) fn resume_logs(&mut self, mut before: Life) -> bool {
        let (plan, life, logs) = (&self.plan.team, &mut self.team.life, &mut self.team.logs);
        let gone = std::mem::take(&mut logs.gone);
        logs.staying.retain(|station| !gone.contains(station));
        for (index, station) in life.stations.iter_mut().enumerate() {
            let old = before.stations.get_mut(index);
            match old.filter(|_| !gone.contains(&index)) {
                Some(old) if logs.staying.contains(&index) => {
                    std::mem::swap(&mut station.peer, &mut old.peer);
                    std::mem::swap(&mut station.memory, &mut old.memory);
                    station.peer.renew();
                    lay_out(&mut station.peer, plan, &life.start);
                    for worker in crew(plan, index) {
                        life.workers[worker].stay_as(&mut before.workers[worker]);
                    }
                    self.tally.mark(Mark::WorkersStayed);
                }
                old => {
                    let log = old.and_then(|old| old.peer.take_log());
                    station.peer.keep_log(log.unwrap_or(Log::new(logs.most)));
                }
            }
        }
        life.is_logged = true;
        logs.oracle.begin();
        let line = phase_of(plan, life.start.phase);
        let peers = life.stations.iter_mut().map(|station| &mut station.peer);
        let brought: Vec<_> = peers.map(|it| it.orders(line, logs.most / 2)).collect();
        let brought: Option<Vec<_>> = brought.into_iter().collect();
        let mut can_stay = true;
        for (index, station) in life.stations.iter_mut().enumerate() {
            can_stay &= station
                .peer
                .resume(line, crew(plan, index), brought.clone());
        }
        can_stay
    }

    /// Has the log do what a worker has done, or wishes. Returns whether nothing is left of that, so that it goes on with its script.
    pub(super) fn step_log(&mut self, index: usize) -> Result<bool, Violation> {
        let station = self.team.life.workers[index].station;
        let peer = self.peer(station);
        let (was_suspended, is_history) = (peer.is_suspended(), peer.is_behind(index));
        let step = follows(peer.step(index))?;
        let is_suspended = peer.is_suspended();
        let peer = &self.team.life.stations[station].peer;
        let is_in_past = crew(&self.plan.team, station).any(|worker| peer.is_behind(worker));
        if is_in_past && self.team.logs.staying.contains(&station) {
            history::is_hidden(peer.view(), self.plan.team.pages())?;
        }
        if was_suspended && !is_suspended {
            self.note(format_args!("the workers of station {station} go on"));
            self.wake_workers(station);
        }
        match step {
            log::Step::Idle if !is_suspended => {
                let answer = self.peer(station).answer(index);
                self.team.life.workers[index].take_answer(answer);
                return Ok(true);
            }
            log::Step::Idle | log::Step::Waits => self.wait_worker(index)?,
            log::Step::Arrives { .. } => self.come_to_barrier(index)?,
            log::Step::Did(event, answer) => {
                let how = if is_history { "once more" } else { "now" };
                self.note(format_args!(
                    "station {station} worker {index}, {how}: {event:?}"
                ));
                self.judge_event(index, (&event, &answer), is_history)?;
                self.wake_workers(station);
                self.wake_worker(index);
                self.flush_peer(station)?;
            }
        }
        Ok(false)
    }

    /// A worker is about to take a step, or to come to the barrier if there is none. Returns whether the log does that first.
    pub(super) fn wish(&mut self, index: usize, step: Option<Step>) -> bool {
        let life = &mut self.team.life;
        let worker = &mut life.workers[index];
        let event = match step {
            None => Event::Meet {
                brings: Default::default(),
                ends_phase: ends_phase(&self.plan.team, worker.interval),
            },
            Some(Step::Store(spot, _) | Step::Add(spot, _) | Step::Borrow(spot)) => {
                let offset = spot.page.offset() + u64::from(spot.at);
                worker.lent.add(offset..offset + 1);
                return false;
            }
            Some(step) if step.races() && !worker.is_racing => {
                worker.is_racing = true;
                Event::Race
            }
            Some(step) => match event(step) {
                Some(event) => {
                    *self.tally.scripts.entry(step.name()).or_default() += 1;
                    event
                }
                None => return false,
            },
        };
        life.stations[worker.station]
            .peer
            .wish(index, event, &mut worker.lent);
        let span = Span(self.team.pace.within(self.plan.team.think_ns.clone()));
        self.schedule_step(index, span);
        true
    }

    /// Tells the oracles what has happened.
    fn judge_event(
        &mut self,
        index: usize,
        did: (&Event, &Answer),
        is_history: bool,
    ) -> Result<(), Violation> {
        let who = (index, self.team.life.workers[index].interval);
        match did {
            (Event::Store(offset, bytes), _) => {
                for (at, byte) in (*offset..).zip(bytes) {
                    let values = &mut self.team.life.oracles.values;
                    self.team
                        .logs
                        .stores
                        .again(who, (spot(at), *byte), values)?;
                    values.stored(spot(at), *byte);
                }
                self.tally.mark(Mark::StoredAgain);
            }
            (&Event::Lock(lock), _) => {
                self.has_lock(index, lock)?;
                self.team.logs.oracle.acquired(who, lock, is_history)?;
                if is_history {
                    self.tally.mark(Mark::OrderFollowed);
                }
            }
            (&Event::Unlock(lock), _) => self.gives_back(index, lock),
            (&Event::Raise(flag, _), _) => self.raises(index, flag),
            (&Event::Await(flag, _), _) => self.sees_flag(index, flag),
            (&Event::Add(counter, value), &Answer::Before(before)) => {
                self.team
                    .life
                    .oracles
                    .counters
                    .added(counter, before, value);
                self.team.logs.oracle.counted(who, before, is_history)?;
            }
            _ => {}
        }
        Ok(())
    }
}
