//! What the workers of a station have done since the newest recovery line. When another station is lost, and the team goes back
//! to that line, they need not compute it again: they store it again, phase by phase, while the lost one's successor computes.
//! So a death costs the work of the dead alone.
//!
//! ```text
//!   phase ──► events: what a worker stored, and when it let others see that ──► log of its station
//!         └─► order: who got which lock, and what counters were ─────────────► log of each station
//!
//!   the team goes back ──► all get the orders ──► who has its events does them again ─┐
//!                                                 who has none computes ──────────────┴─► both follow the order
//! ```
//!
//! This is message logging where the sender keeps the log (Johnson and Zwaenepoel, "Sender-based message logging", FTCS 1987): a
//! successor receives what its predecessor had received, as all others store the same, and in the same order. It rests on the
//! same assumption: a worker that begins a phase with the same memory, and receives the same, does the same again.
//!
//! Where workers race, as for cells, no order says what they have seen. Such a phase is not *repeatable*: it runs again, and so
//! do all behind it.
//!
//! **Invariants**
//! 1. A log has the order of a phase only if all workers have ended that phase, and it is repeatable.
//! 2. A worker does its events again only if the phase begins with the same memory as then: all phases before it, from the line
//!    on, have run in their old order. If the worker had to do with others in it, this one does, too.
//!
//! A worker's thread has a [`Recorder`], a station one [`Log`] for all of them, which is as old as its process.

mod recorder;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use plurix_wire::SyncId;
use plurix_wire::canary::{self, Canary};
use plurix_wire::message::peer::{Order, Orders, Receipt};

pub use recorder::{Diverged, Recorder, Wish};

/// What the workers of a station have done, for as long as it takes part.
#[derive(Debug)]
pub struct Log {
    /// So many bytes at most.
    most: u64,
    /// By phase and worker.
    work: BTreeMap<(u64, usize), Work>,
    /// By phase.
    orders: BTreeMap<u64, Arc<Order>>,
    bytes: u64,
    kept: u64,
}

/// What others have noticed of a worker in one phase.
#[derive(Debug)]
struct Work {
    events: Arc<[Event]>,
    /// It had nothing to do with them before the phase ended.
    is_alone: bool,
}

/// What others can notice of a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// It has stored these bytes there.
    Stored(u64, Vec<u8>),
    /// It has come to a barrier with that.
    Met(Vec<u8>),
    /// It has taken a lock.
    Locked(SyncId),
    /// It has given it back.
    Unlocked(SyncId),
    /// It has raised a flag to this.
    Raised(SyncId, u64),
    /// It has waited until a flag was so high.
    Awaited(SyncId, u64),
    /// It has added this to a counter.
    Added(SyncId, u64),
}

impl Event {
    fn bytes(&self) -> u64 {
        let more = match self {
            Self::Stored(_, bytes) | Self::Met(bytes) => bytes.len(),
            _ => 0,
        };
        (size_of::<Self>() + more) as u64
    }
}

impl Work {
    fn bytes(&self) -> u64 {
        size_of::<Self>() as u64 + self.events.iter().map(Event::bytes).sum::<u64>()
    }
}

/// What the receipts before a barrier take in memory, which is more than in a message.
fn bytes_of(receipts: &[Receipt]) -> u64 {
    (size_of::<Vec<Receipt>>() + size_of_val(receipts)) as u64
}

fn bytes_of_order(order: &Order) -> u64 {
    size_of::<Order>() as u64 + order.iter().map(|it| bytes_of(it)).sum::<u64>()
}

impl Log {
    /// An empty one that may have so many bytes.
    #[must_use]
    pub fn new(most: u64) -> Self {
        Self {
            most,
            work: BTreeMap::new(),
            orders: BTreeMap::new(),
            bytes: 0,
            kept: 0,
        }
    }

    /// How many phases were not computed again.
    #[must_use]
    pub fn kept(&self) -> u64 {
        self.kept
    }

    /// Whether there should be a recovery line, behind which it is empty.
    #[must_use]
    pub fn is_nearly_full(&self) -> bool {
        self.bytes > self.most / 2
    }

    /// What this station brings to a team that goes on with phase `line`: the orders from there on, as far as it has all of
    /// them, and they take no more than `most` bytes.
    #[must_use]
    pub fn orders(&self, line: u64, most: u64) -> Orders {
        let mut bytes = 0;
        let known = (line..).map_while(|phase| self.orders.get(&phase));
        let fitting = known.take_while(|order| {
            bytes += bytes_of_order(order);
            bytes <= most
        });
        Orders(fitting.map(|order| Order::clone(order)).collect())
    }

    /// The team goes on with phase `line`. All its stations follow the same `orders`, the most that one of them has brought;
    /// what rests on another order than these is forgotten.
    pub fn resume(&mut self, line: u64, orders: Orders) {
        let open = line + orders.0.len() as u64;
        self.work.retain(|(phase, _), work| {
            (line..open).contains(phase) || *phase == open && work.is_alone
        });
        self.orders = (line..).zip(orders.0.into_iter().map(Arc::new)).collect();
        let work = self.work.values().map(Work::bytes);
        let orders = self.orders.values().map(|order| bytes_of_order(order));
        self.bytes = work.chain(orders).sum();
    }

    /// What a worker did in a phase.
    fn find(&mut self, phase: u64, worker: usize) -> Option<Arc<[Event]>> {
        let found = match canary::strikes(Canary::StoreOtherPhase) {
            true => (0..=phase).find_map(|phase| self.work.get(&(phase, worker))),
            false => self.work.get(&(phase, worker)),
        };
        self.kept += u64::from(found.is_some());
        found.map(|work| Arc::clone(&work.events))
    }

    /// What finds no room is left out, and computed again if it is needed.
    fn enter_work(&mut self, phase: u64, worker: usize, work: Work) {
        if self.take_room(work.bytes()) {
            let old = self.work.insert((phase, worker), work);
            self.bytes -= old.map_or(0, |old| old.bytes());
        }
    }

    /// Each worker enters the same one; the first one counts.
    fn enter_order(&mut self, phase: u64, order: Order) {
        if !self.orders.contains_key(&phase) && self.take_room(bytes_of_order(&order)) {
            self.orders.insert(phase, Arc::new(order));
        }
    }

    fn room(&self) -> u64 {
        self.most.saturating_sub(self.bytes)
    }

    fn take_room(&mut self, bytes: u64) -> bool {
        let fits = bytes <= self.room();
        if fits {
            self.bytes += bytes;
        }
        fits
    }

    /// There is a recovery line before this phase.
    fn forget_before(&mut self, line: u64) {
        let work = self.work.extract_if(..(line, 0), |_, _| true);
        self.bytes -= work.map(|(_, work)| work.bytes()).sum::<u64>();
        let orders = self.orders.extract_if(..line, |_, _| true);
        self.bytes -= orders.map(|(_, order)| bytes_of_order(&order)).sum::<u64>();
    }
}
