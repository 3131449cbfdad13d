//! One worker in one phase: what it will enter into the log, and the order that it has to follow.
//!
//! ```text
//!   begin ──► lends, does, expects, arrives, passes_barrier … ──► end ──► lasts ──► barrier ──► passes_phase
//! ```

use std::ops::Range;
use std::sync::Arc;

use plurix_wire::SyncId;
use plurix_wire::canary::{self, Canary};
use plurix_wire::message::peer::{Order, Receipt, Received};

use super::{Event, Log, Work, bytes_of};

/// See the module's text.
#[derive(Debug)]
pub struct Recorder {
    worker: usize,
    phase: u64,
    /// The worker computes, and its events are to be entered.
    is_open: bool,
    /// It has had nothing to do with others so far.
    is_alone: bool,
    /// No order says what it has seen of them: it has raced, or there were too many receipts.
    has_raced: bool,
    /// Bytes of memory that were lent to be changed since others could last see anything.
    lent: Vec<Range<u64>>,
    events: Vec<Event>,
    /// How many barriers of the phase it has passed,
    barriers: usize,
    /// and the receipts of all workers before them.
    seen: Order,
    /// Bytes that the log has left for its events, and for these receipts: a long phase gathers no more than could be entered.
    room_for_events: u64,
    room_for_receipts: u64,
    /// Those of the last time, if the phase is repeated,
    followed: Option<Arc<Order>>,
    /// and where behind the last barrier this worker's next one is looked for.
    place: usize,
}

/// What a worker is about to ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wish {
    /// A lock.
    Lock(SyncId),
    /// An addition to a counter.
    Count(SyncId),
}

/// A worker has done something else in a phase than the last time, so what others have logged does not fit it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("worker {worker} has done something else when phase {phase} ran again")]
pub struct Diverged {
    /// Which.
    pub worker: usize,
    /// When.
    pub phase: u64,
}

impl Recorder {
    /// That of a worker, which is not in a phase.
    #[must_use]
    pub fn new(worker: usize) -> Self {
        Self {
            worker,
            phase: 0,
            is_open: false,
            is_alone: true,
            has_raced: false,
            lent: Vec::new(),
            events: Vec::new(),
            barriers: 0,
            seen: Order::new(),
            room_for_events: 0,
            room_for_receipts: 0,
            followed: None,
            place: 0,
        }
    }

    /// A phase begins. Returns what the worker did in it, if it is to do that again in place of computing.
    pub fn begin(&mut self, log: &mut Log, phase: u64) -> Option<Arc<[Event]>> {
        let known = log.find(phase, self.worker);
        *self = Self {
            phase,
            is_open: known.is_none(),
            followed: log.orders.get(&phase).cloned(),
            room_for_events: log.room(),
            room_for_receipts: log.room(),
            ..Self::new(self.worker)
        };
        known
    }

    /// These bytes are lent to be changed.
    pub fn lends(&mut self, range: Range<u64>) {
        if !self.is_open {
            return;
        }
        match self.lent.last_mut() {
            // Rows of an array, one after the other.
            Some(last) if last.end == range.start => last.end = range.end,
            Some(last) if *last == range => {}
            _ => self.lent.push(range),
        }
    }

    /// The worker may see what others do at the same time, with nothing that orders them.
    pub fn races(&mut self) -> Result<(), Diverged> {
        if canary::strikes(Canary::LogRace) {
            return Ok(());
        }
        (self.has_raced, self.is_open) = (true, false);
        self.followed
            .as_ref()
            .map_or(Ok(()), |_| Err(self.diverged()))
    }

    /// The worker is about to do something with others. `read` tells what is in memory: where they may see its stores from
    /// here on, these come first.
    pub fn does<E>(
        &mut self,
        event: Event,
        read: impl FnMut(Range<u64>) -> Result<Vec<u8>, E>,
    ) -> Result<(), E> {
        self.is_alone = false;
        if !self.is_open {
            return Ok(());
        }
        if let Event::Met(_) | Event::Unlocked(_) | Event::Raised(..) = event {
            self.take_stores(read)?;
        }
        if self.has_room(event.bytes()) {
            self.events.push(event);
        }
        Ok(())
    }

    /// The worker is about to ask for something. If the phase is repeated, returns what it must receive, and how many receipts
    /// since the last barrier [come before](crate::team::Peer::is_noted).
    pub fn expects(&mut self, wish: Wish) -> Result<Option<(u32, Received)>, Diverged> {
        if self.followed.is_none() {
            return Ok(None);
        }
        let fits = |(_, received): &(usize, Received)| match *received {
            Received::Lock(lock) => wish == Wish::Lock(lock),
            Received::Count(counter, _) => wish == Wish::Count(counter),
        };
        let (place, received) = self.next().filter(fits).ok_or(self.diverged())?;
        self.place = place + 1;
        let is_early = canary::strikes(Canary::ReceiveOutOfOrder);
        Ok(Some((if is_early { 0 } else { place as u32 }, received)))
    }

    /// What is [noted](crate::team::Peer::note) of something that this worker has received.
    #[must_use]
    pub fn receipt(&self, received: Received) -> Receipt {
        let worker = self.worker as u32;
        Receipt { worker, received }
    }

    /// The worker comes to a barrier, also the one behind the phase. Others would wait for ever for a receipt that it has left out.
    pub fn arrives(&self) -> Result<(), Diverged> {
        self.next().map_or(Ok(()), |_| Err(self.diverged()))
    }

    /// A barrier has opened, also the one behind the phase, with [these receipts](crate::team::Peer::receipts).
    pub fn passes_barrier(&mut self, receipts: Option<Vec<Receipt>>) {
        let fits = |it: &Vec<Receipt>| spend(&mut self.room_for_receipts, bytes_of(it));
        match receipts.filter(fits) {
            Some(receipts) => self.seen.push(receipts),
            None => self.has_raced = true,
        }
        (self.barriers, self.place) = (self.barriers + 1, 0);
    }

    /// The phase has ended, but for the barrier behind it. Returns whether it is repeatable, as far as this worker knows. `read`
    /// tells what is in memory.
    pub fn end<E>(
        &mut self,
        read: impl FnMut(Range<u64>) -> Result<Vec<u8>, E>,
    ) -> Result<bool, E> {
        if self.is_open {
            self.take_stores(read)?;
        }
        Ok(!self.has_raced)
    }

    /// The team has lasted until the phase had [ended](Self::end): so it was computed with what there should be in memory, and is
    /// entered.
    pub fn lasts(&mut self, log: &mut Log) {
        if std::mem::take(&mut self.is_open) {
            let work = Work {
                events: std::mem::take(&mut self.events).into(),
                is_alone: self.is_alone,
            };
            log.enter_work(self.phase, self.worker, work);
        }
    }

    /// All have ended the phase, and said whether it `is_repeatable`. There is a recovery line before phase `line`.
    pub fn passes_phase(&mut self, log: &mut Log, line: u64, is_repeatable: bool) {
        log.forget_before(line);
        if is_repeatable && !self.has_raced {
            log.enter_order(self.phase, std::mem::take(&mut self.seen));
        }
    }

    /// This worker's next receipt before the next barrier, and its place.
    fn next(&self) -> Option<(usize, Received)> {
        let receipts = self.followed.as_ref()?.get(self.barriers)?;
        let mut rest = receipts.iter().enumerate().skip(self.place);
        let (place, receipt) = rest.find(|(_, it)| it.worker as usize == self.worker)?;
        Some((place, receipt.received))
    }

    fn diverged(&self) -> Diverged {
        let (worker, phase) = (self.worker, self.phase);
        Diverged { worker, phase }
    }

    /// Enters what is in all that was lent.
    fn take_stores<E>(
        &mut self,
        mut read: impl FnMut(Range<u64>) -> Result<Vec<u8>, E>,
    ) -> Result<(), E> {
        self.lent.sort_unstable_by_key(|range| range.start);
        let mut ranges: Vec<Range<u64>> = Vec::with_capacity(self.lent.len());
        for range in self.lent.drain(..) {
            match ranges.last_mut() {
                Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
                _ => ranges.push(range),
            }
        }
        for range in ranges {
            if self.has_room(size_of::<Event>() as u64 + range.end - range.start) {
                self.events.push(Event::Stored(range.start, read(range)?));
            }
        }
        Ok(())
    }

    /// Whether one more event of so many bytes is to be kept. If it is too much, the phase is not entered.
    fn has_room(&mut self, bytes: u64) -> bool {
        self.is_open &= spend(&mut self.room_for_events, bytes);
        self.is_open
    }
}

/// Takes bytes of some room; returns whether it had them.
fn spend(room: &mut u64, bytes: u64) -> bool {
    let rest = room.checked_sub(bytes);
    *room = rest.unwrap_or(0);
    rest.is_some()
}
