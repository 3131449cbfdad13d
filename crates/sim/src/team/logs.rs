//! What workers have done, kept by their stations: when the team begins again, whoever lives does it again, and only the
//! others compute. The oracles judge that as they judge all stores, and the end must be the same.
//!
//! ```text
//!   begin_interval ──known──► again: the events of the log, as steps
//!        │ not known                      │
//!        ▼                                ▼
//!   the script's steps ──► locks and counters in the old order, if there is one ──► end_interval ──► barrier
//! ```

use std::collections::BTreeSet;
use std::ops::Range;

use plurix_protocol::team::Access;
use plurix_protocol::team::log::{Event, Log, Wish};
use plurix_wire::message::peer::{Orders, Receipt, Received};
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::memory::Memory;
use super::oracle::receipts::{Receipts, follows};
use super::script::{Spot, Step};
use crate::oracle::Violation;
use crate::plan::TeamPlan;
use crate::tally::Mark;
use crate::world::World;

/// Bytes that a log may have: some runs exceed that.
const LOG_BYTES_MAX: u64 = 6_000;

/// The logs of all stations.
pub(super) struct Logs {
    /// None if the plan has none.
    stations: Vec<Log>,
    /// Intervals of the present team in which some worker has raced.
    raced: BTreeSet<usize>,
    oracle: Receipts,
}

impl Logs {
    pub(super) fn new(plan: &TeamPlan) -> Self {
        let count = if plan.has_logs { plan.stations } else { 0 };
        Self {
            stations: (0..count).map(|_| Log::new(LOG_BYTES_MAX)).collect(),
            raced: BTreeSet::new(),
            oracle: Receipts::default(),
        }
    }

    /// Another team begins, with this interval; it follows the orders that there are if logs are `trusted`.
    pub(super) fn begin(&mut self, line: usize, is_trusted: bool) {
        self.raced.clear();
        let trusted = self.stations.iter().filter(|_| is_trusted);
        let brought = trusted.map(|log| log.orders(line as u64, LOG_BYTES_MAX / 2));
        let orders: Orders = brought.max_by_key(|it| it.0.len()).unwrap_or_default();
        for log in &mut self.stations {
            log.resume(line as u64, orders.clone());
        }
        self.oracle.begin(line..line + orders.0.len());
    }

    /// The process of a station is gone, and its log with it.
    pub(super) fn forget(&mut self, station: usize) {
        if let Some(log) = self.stations.get_mut(station) {
            *log = Log::new(LOG_BYTES_MAX);
        }
    }
}

/// What others notice of a step, beside stores.
fn event(step: Step) -> Option<Event> {
    Some(match step {
        Step::Acquire(lock) => Event::Locked(lock),
        Step::Release(lock) => Event::Unlocked(lock),
        Step::Raise(flag) => Event::Raised(flag, 1),
        Step::Await(flag, _) => Event::Awaited(flag, 1),
        Step::Count(counter, value) => Event::Added(counter, value),
        _ => return None,
    })
}

/// The steps by which a worker does an event again.
fn steps(worker: usize, event: &Event) -> Vec<Step> {
    match *event {
        Event::Stored(offset, ref bytes) => {
            let stores = (offset..).zip(bytes);
            stores
                .map(|(at, byte)| Step::Store(spot(at), *byte))
                .collect()
        }
        // Each interval is a phase, and has no barrier within.
        Event::Met(_) => Vec::new(),
        Event::Locked(lock) => vec![Step::Acquire(lock)],
        Event::Unlocked(lock) => vec![Step::Release(lock)],
        Event::Raised(flag, _) => vec![Step::Raise(flag)],
        Event::Awaited(flag, _) => vec![Step::Await(flag, worker)],
        Event::Added(counter, value) => vec![Step::Count(counter, value)],
    }
}

fn offset(spot: Spot) -> u64 {
    spot.page.offset() + u64::from(spot.at)
}

fn spot(offset: u64) -> Spot {
    Spot {
        page: PageNumber((offset / PAGE_BYTES as u64) as u32),
        at: (offset % PAGE_BYTES as u64) as u16,
    }
}

impl World {
    /// A worker is about to store there.
    pub(super) fn will_store(&mut self, index: usize, spot: Spot) {
        let worker = &mut self.team.life.workers[index];
        worker.recorder.lends(offset(spot)..offset(spot) + 1);
        worker.stored.insert(spot);
    }

    /// A worker that has done nothing of its interval yet learns whether it need not compute it.
    pub(super) fn begin_interval(&mut self, index: usize) {
        let worker = &mut self.team.life.workers[index];
        let log = self.team.logs.stations.get_mut(worker.station);
        let Some(log) = log.filter(|_| worker.is_at_begin() && worker.again.is_none()) else {
            return;
        };
        let Some(events) = worker.recorder.begin(log, worker.interval as u64) else {
            return;
        };
        worker.again = Some(events.iter().flat_map(|it| steps(index, it)).collect());
        self.tally.mark(Mark::StoredAgain);
    }

    /// Whether workers tell their recorders what they do. Those whose steps are left out do not do the same again.
    fn is_logging(&self) -> bool {
        !self.team.logs.stations.is_empty() && self.chaos
    }

    /// A worker is about to take a step, and tells its recorder; returns whether it can take it now. It may have to wait for pages
    /// that it has stored to, and for its turn.
    pub(super) fn record_step(&mut self, index: usize, step: Step) -> Result<bool, Violation> {
        if !self.is_logging() {
            return Ok(true);
        }
        if !self.team.life.workers[index].is_recorded {
            let releases = matches!(step, Step::Release(_) | Step::Raise(_));
            if releases && !self.open_stored(index)? {
                return Ok(false);
            }
            let worker = &mut self.team.life.workers[index];
            let memory = &self.team.life.stations[worker.station].memory;
            if let Some(event) = event(step) {
                worker.recorder.does(event, |range| read(memory, range))?;
            }
            match step {
                Step::Release(_) | Step::Raise(_) => worker.stored.clear(),
                Step::Acquire(lock) => {
                    worker.expected = follows(worker.recorder.expects(Wish::Lock(lock)))?;
                }
                Step::Count(counter, _) => {
                    worker.expected = follows(worker.recorder.expects(Wish::Count(counter)))?;
                }
                _ if step.races() => follows(worker.recorder.races())?,
                _ => {}
            }
            worker.is_recorded = true;
        }
        match self.team.life.workers[index].expected {
            Some((place, _)) => self.ask(index, step, |peer| peer.is_noted(place)),
            None => Ok(true),
        }
    }

    /// A worker has received something.
    pub(super) fn note_receipt(
        &mut self,
        index: usize,
        step: Step,
        received: Received,
    ) -> Result<(), Violation> {
        if !self.is_logging() {
            return Ok(());
        }
        let worker = &mut self.team.life.workers[index];
        if let Received::Lock(lock) = received {
            self.team
                .logs
                .oracle
                .acquired(worker.interval, lock, index)?;
        }
        let expected = worker.expected.take();
        let receipt = worker
            .recorder
            .receipt(expected.map_or(received, |it| it.1));
        if expected.is_some() {
            self.tally.mark(Mark::OrderFollowed);
        }
        let place = expected.map(|(place, _)| place);
        self.ask(index, step, |peer| peer.note(receipt, place))
    }

    /// Opens what a worker has stored to, for others may have had these pages since; returns whether all are open.
    fn open_stored(&mut self, index: usize) -> Result<bool, Violation> {
        for spot in self.team.life.workers[index].stored.clone() {
            if !self.open(index, Step::Load(spot), spot, Access::Read)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// A worker has done all of its interval; returns whether what it has stored is in the log.
    pub(super) fn end_interval(&mut self, index: usize) -> Result<bool, Violation> {
        if !self.is_logging() {
            return Ok(true);
        }
        if !self.open_stored(index)? {
            return Ok(false);
        }
        let worker = &mut self.team.life.workers[index];
        let memory = &self.team.life.stations[worker.station].memory;
        if !worker.recorder.end(|range| read(memory, range))? {
            self.team.logs.raced.insert(worker.interval);
        }
        worker
            .recorder
            .lasts(&mut self.team.logs.stations[worker.station]);
        follows(worker.recorder.arrives()).map(|()| true)
    }

    /// A worker goes on behind the barrier of its interval, which all have come to.
    pub(super) fn pass_interval(&mut self, index: usize) {
        if !self.is_logging() {
            return;
        }
        let life = &mut self.team.life;
        let worker = &mut life.workers[index];
        let receipts = life.stations[worker.station].peer.receipts();
        let receipts = receipts.map(<[Receipt]>::to_vec);
        worker.recorder.passes_barrier(receipts);
        let is_repeatable = !self.team.logs.raced.contains(&worker.interval);
        let log = &mut self.team.logs.stations[worker.station];
        worker
            .recorder
            .passes_phase(log, life.start.phase as u64, is_repeatable);
    }
}

fn read(memory: &Memory, range: Range<u64>) -> Result<Vec<u8>, Violation> {
    range.map(|it| memory.load(spot(it))).collect()
}
