//! What is kept, phase by phase, and how much room that takes.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use plurix_wire::message::peer::{Order, Orders, RECEIPTS_MAX, Receipt, Received};

use super::Event;

const RECEIPT_BYTES: u64 = size_of::<Receipt>() as u64;
const LIST_BYTES: u64 = size_of::<Vec<Receipt>>() as u64;

/// What the workers of a station have done, for as long as it takes part.
#[derive(Debug, Clone)]
pub struct Log {
    /// So many bytes at most, beside orders that others have brought.
    most: u64,
    bytes: u64,
    /// The phase behind the newest line.
    line: u64,
    /// The last one has not ended. One that was spoilt is missing once it has.
    phases: BTreeMap<u64, Phase>,
    /// Locks that workers here have taken, and of which the coordinator has not told yet.
    own: VecDeque<Receipt>,
    /// A worker did not do again what it had done: the next team is to follow no order.
    has_diverged: bool,
    kept: u64,
}

/// Between two barriers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) phase: u64,
    /// So many of them were passed in the phase.
    pub(super) barriers: usize,
}

impl Place {
    pub(super) fn first_of(phase: u64) -> Self {
        Self { phase, barriers: 0 }
    }
}

#[derive(Debug, Clone)]
struct Phase {
    order: Order,
    /// By worker.
    work: BTreeMap<usize, Vec<Event>>,
    /// Something is missing, so nothing more is added.
    is_spoilt: bool,
}

impl Default for Phase {
    fn default() -> Self {
        Self {
            order: vec![Vec::new()],
            work: BTreeMap::new(),
            is_spoilt: false,
        }
    }
}

impl Phase {
    fn order_bytes(&self) -> u64 {
        let lists = self.order.iter();
        let lists = lists.map(|list| LIST_BYTES + list.len() as u64 * RECEIPT_BYTES);
        size_of::<Self>() as u64 + lists.sum::<u64>()
    }

    fn bytes(&self) -> u64 {
        self.order_bytes() + self.work.values().flatten().map(Event::bytes).sum::<u64>()
    }
}

/// Whether a worker has come to the end of a phase by these.
fn has_ended(events: &[Event]) -> bool {
    events.last().is_some_and(Event::ends_phase)
}

/// What a driver asks.
impl Log {
    /// An empty one that may have so many bytes.
    #[must_use]
    pub fn new(most: u64) -> Self {
        Self {
            most,
            bytes: 0,
            line: 0,
            phases: BTreeMap::new(),
            own: VecDeque::new(),
            has_diverged: false,
            kept: 0,
        }
    }

    /// How many phases its workers had ended when a team began anew, and did not compute again.
    #[must_use]
    pub fn kept(&self) -> u64 {
        self.kept
    }

    /// Whether there should be a recovery line, behind which it is empty.
    #[must_use]
    pub fn is_nearly_full(&self) -> bool {
        self.bytes > self.most / 2
    }
}

/// While a team works.
impl Log {
    /// What a worker has done in a phase, as far as that is known.
    pub(super) fn events(&self, phase: u64, worker: usize) -> &[Event] {
        let work = self.phases.get(&phase).and_then(|it| it.work.get(&worker));
        work.map_or(&[], Vec::as_slice)
    }

    /// What all workers have received at a place, as far as that is known.
    pub(super) fn receipts(&self, place: Place) -> &[Receipt] {
        let phase = self.phases.get(&place.phase);
        let list = phase.and_then(|it| it.order.get(place.barriers));
        list.map_or(&[], Vec::as_slice)
    }

    /// Whether a known barrier is the last one of its phase.
    pub(super) fn ends_phase(&self, place: Place) -> bool {
        let phase = self.phases.get(&place.phase);
        phase.is_some_and(|it| it.order.len() == place.barriers + 1)
    }

    /// Keeps the event of so many bytes that `make` returns; returns whether there was room.
    pub(super) fn keep(
        &mut self,
        (phase, worker): (u64, usize),
        bytes: u64,
        make: impl FnOnce() -> Event,
    ) -> bool {
        let work = self.room(phase, bytes).map(|it| it.work.entry(worker));
        work.map(|it| it.or_default().push(make())).is_some()
    }

    /// A worker here has taken a lock, where no order is followed.
    pub(super) fn keep_own(&mut self, phase: u64, receipt: Receipt) {
        match self.own.len() {
            ..RECEIPTS_MAX => self.own.push_back(receipt),
            _ => self.spoil(phase),
        }
    }

    /// The coordinator tells the next receipt that is not known.
    pub(super) fn keep_told(&mut self, place: Place, receipt: Receipt) {
        if self.own.front() == Some(&receipt) {
            self.own.pop_front();
        }
        if receipt.received == Received::Race || self.receipts(place).len() == RECEIPTS_MAX {
            self.spoil(place.phase);
        }
        if let Some(phase) = self.room(place.phase, RECEIPT_BYTES) {
            phase.order[place.barriers].push(receipt);
        }
    }

    /// A barrier has opened, which leads from one place to the next.
    pub(super) fn pass(&mut self, from: Place, to: Place) {
        self.own.clear();
        if to.phase == from.phase {
            let is_new = self.ends_phase(from);
            if is_new && let Some(phase) = self.room(to.phase, LIST_BYTES) {
                phase.order.push(Vec::new());
            }
            return;
        }
        let spoilt = self
            .phases
            .extract_if(from.phase..to.phase, |_, it| it.is_spoilt);
        self.bytes -= spoilt.map(|(_, phase)| phase.bytes()).sum::<u64>();
        if !self.phases.contains_key(&to.phase) {
            let new = self.phases.entry(to.phase).or_default();
            self.bytes += new.bytes();
        }
    }

    /// Something of this phase is not known.
    pub(super) fn spoil(&mut self, phase: u64) {
        self.phases
            .entry(phase)
            .and_modify(|it| it.is_spoilt = true);
    }

    /// What is known does not fit what a worker does.
    pub(super) fn distrust(&mut self) {
        self.has_diverged = true;
    }

    pub(super) fn forget_before(&mut self, line: u64) {
        self.line = self.line.max(line);
        let old = self.phases.extract_if(..line, |_, _| true);
        self.bytes -= old.map(|(_, phase)| phase.bytes()).sum::<u64>();
    }

    /// A phase to which so many bytes may be added. One that finds no room is spoilt.
    fn room(&mut self, phase: u64, bytes: u64) -> Option<&mut Phase> {
        let phase = self.phases.get_mut(&phase)?;
        phase.is_spoilt |= self.bytes + bytes > self.most;
        if phase.is_spoilt {
            return None;
        }
        self.bytes += bytes;
        Some(phase)
    }
}

/// Between two teams.
impl Log {
    /// The phases from the line on, as long as none is spoilt.
    fn whole(&self) -> impl Iterator<Item = &Phase> {
        let phases = (self.line..).map_while(|number| self.phases.get(&number));
        phases.take_while(|phase| !phase.is_spoilt)
    }

    /// Whether it has all since the line.
    pub(super) fn is_whole(&self) -> bool {
        !self.has_diverged && self.whole().count() == self.phases.len()
    }

    /// Keeps the whole phases from `line` on, as far as their orders take `most` bytes; returns whether these are all.
    pub(super) fn trim(&mut self, line: u64, most: u64) -> bool {
        self.forget_before(line);
        self.line = line;
        let mut bytes = self.own.len() as u64 * RECEIPT_BYTES;
        let fitting = self.whole().take_while(|phase| {
            bytes += phase.order_bytes();
            bytes <= most
        });
        let count = fitting.count();
        let is_all = count > 0 && count == self.phases.len();
        if !is_all {
            let open = line + count as u64;
            self.phases.split_off(&open);
            self.phases.insert(open, Phase::default());
            self.own.clear();
            self.measure();
        }
        is_all
    }

    /// What it knows of orders, once it is [trimmed](Self::trim).
    pub(super) fn orders(&self) -> Option<Orders> {
        (!self.has_diverged).then(|| Orders {
            phases: self.whole().map(|phase| phase.order.clone()).collect(),
            own: self.own.iter().copied().collect(),
        })
    }

    /// These workers begin anew, each with the first phase that it has not ended here.
    pub(super) fn keep_ended_phases(&mut self, crew: &Range<usize>) {
        for phase in self.phases.values_mut() {
            phase
                .work
                .retain(|worker, events| crew.contains(worker) && has_ended(events));
        }
    }

    /// A team goes on with phase `line`, and follows these orders, which begin with those that are known here. Without any, all is
    /// forgotten. Returns where they end, and with how many receipts.
    pub(super) fn resume(&mut self, line: u64, orders: Option<Vec<Order>>) -> (Place, usize) {
        if orders.is_none() {
            self.phases = BTreeMap::from([(line, Phase::default())]);
        }
        for (number, order) in (line..).zip(orders.into_iter().flatten()) {
            self.phases.entry(number).or_default().order = order;
        }
        (self.line, self.has_diverged) = (line, false);
        self.own.clear();
        self.measure();
        let work = self.phases.values().flat_map(|phase| phase.work.values());
        self.kept += work.filter(|events| has_ended(events)).count() as u64;
        let (phase, last) = self.phases.last_key_value().expect("one is open");
        let end = Place {
            phase: *phase,
            barriers: last.order.len() - 1,
        };
        (end, self.receipts(end).len())
    }

    fn measure(&mut self) {
        self.bytes = self.phases.values().map(Phase::bytes).sum();
    }
}
