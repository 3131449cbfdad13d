//! All that a worker of a logging station does with others is one line of events. Some are history, which an earlier team has seen;
//! behind these comes the worker's present wish. The protocol does them one after the other, and in the same way.
//!
//! ```text
//!   history ──step──► … ──step──► wish ──step──► answer ──► the worker computes, and wishes again
//!      ▲                            └── joins the history when it is done
//!      └── a team begins anew: from the line on
//! ```

use bytes::Bytes;
use plurix_wire::canary::{self, Canary};
use plurix_wire::message::peer::{Receipt, Received};
use plurix_wire::{PAGE_BYTES, SyncId};

use super::curtain::{Moment, locate};
use super::{Answer, Event, Lent, Logging, Place};
use crate::team::{Access, Error, Peer, Ticket, View};

/// How far a worker is.
#[derive(Debug, Clone, Default)]
pub(super) struct Worker {
    /// So many of its events in this phase has this team seen,
    done: usize,
    /// and so much of the next one.
    progress: Progress,
    wish: Option<Event>,
    answer: Option<Answer>,
    /// Where in the order since the last barrier its next receipt is looked for.
    follows: usize,
    /// Its last release or acquire.
    since: Moment,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Progress {
    #[default]
    None,
    /// So many bytes are stored.
    Stored(usize),
    Asked(Ticket),
    Arrived {
        ends_phase: bool,
    },
}

impl Worker {
    /// What it wishes, or was answered, stays.
    pub(super) fn leave_team(&mut self) {
        (self.done, self.progress, self.follows) = (0, Progress::None, 0);
    }
}

/// What came of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// There is nothing to be done.
    Idle,
    /// Not now. To be tried again when a message was [handled](Peer::handle), or another worker here has done something.
    Waits,
    /// The worker comes to a barrier. When all of the station have, the driver has it [arrive](Peer::arrive).
    Arrives {
        /// With this.
        brings: Bytes,
        /// The phase behind the barrier, if another one begins there.
        next: Option<u64>,
    },
    /// This has happened.
    Did(Event, Answer),
}

impl Logging {
    fn worker(&mut self, worker: usize) -> &mut Worker {
        &mut self.workers[worker - self.first]
    }

    /// What a worker has done next, in an earlier team.
    fn history(&self, worker: usize) -> Option<&Event> {
        let events = self.log.events(self.place.phase, worker);
        events.get(self.workers[worker - self.first].done)
    }

    pub(super) fn is_any_behind(&self) -> bool {
        let mut crew = self.first..self.first + self.workers.len();
        crew.any(|worker| self.history(worker).is_some())
    }

    /// Whether an earlier team has passed the next barrier.
    fn is_repeating(&self) -> bool {
        self.place < self.horizon.0
    }

    /// The receipts that earlier teams had since the last barrier.
    fn followed(&self) -> &[Receipt] {
        let known = self.log.receipts(self.place);
        match self.place.cmp(&self.horizon.0) {
            std::cmp::Ordering::Less => known,
            std::cmp::Ordering::Equal => &known[..self.horizon.1],
            std::cmp::Ordering::Greater => &[],
        }
    }

    /// A worker's next one of them, and its place.
    fn next_receipt(&self, worker: usize) -> Option<(usize, Received)> {
        let follows = self.workers[worker - self.first].follows;
        let mut rest = self.followed().iter().enumerate().skip(follows);
        let (place, receipt) = rest.find(|(_, it)| it.worker as usize == worker)?;
        Some((place, receipt.received))
    }

    fn diverged(&mut self, worker: usize) -> Error {
        self.log.distrust();
        let phase = self.place.phase;
        Error::Diverged { worker, phase }
    }

    /// A worker's next event has happened.
    fn finish(&mut self, worker: usize, answer: Answer, now: Moment) {
        let (phase, old) = (self.place.phase, self.history(worker));
        let orders_memory = old.map(Event::orders_memory);
        let it = &mut self.workers[worker - self.first];
        it.progress = Progress::None;
        if orders_memory.or(it.wish.as_ref().map(Event::orders_memory)) == Some(true) {
            it.since = now;
        }
        if orders_memory.is_some() {
            it.done += 1;
        } else if let Some(wish) = it.wish.take() {
            it.done += usize::from(self.log.keep((phase, worker), wish.bytes(), || wish));
            it.answer = Some(answer);
        }
    }
}

/// What a driver does for workers. They are called by their numbers in the team.
///
/// # Panics
/// All of these, unless the station has [resumed](Self::resume) with a log, and with that worker.
impl<V: View> Peer<V> {
    fn logging(&mut self) -> &mut Logging {
        self.logging.as_mut().expect("the station keeps a log")
    }

    /// The phase that the team is in, as far as this station keeps a log.
    #[must_use]
    pub fn phase(&self) -> u64 {
        self.logging.as_ref().map_or(0, |it| it.place.phase)
    }

    /// Whether this team has yet to see some of what a worker has done. A worker that begins takes [steps](Self::step) until it has
    /// seen all, and then computes that [phase](Self::phase).
    #[must_use]
    pub fn is_behind(&self, worker: usize) -> bool {
        let logging = self.logging.as_ref();
        logging.is_some_and(|it| it.history(worker).is_some())
    }

    /// A worker that is not behind wants to do something, which takes [steps](Self::step) until there is an
    /// [answer](Self::answer). Before a release or an acquire, all that it was `lent` is logged.
    pub fn wish(&mut self, worker: usize, event: Event, lent: &mut Lent) {
        debug_assert!(!self.is_suspended() && !self.is_behind(worker));
        if event.orders_memory() {
            self.log_stores(worker, lent);
            lent.clear();
        }
        self.logging().worker(worker).wish = Some(event);
    }

    /// What has come of a worker's wish; it is taken.
    pub fn answer(&mut self, worker: usize) -> Option<Answer> {
        self.logging().worker(worker).answer.take()
    }

    /// Does the next thing of a worker's history, or else its wish.
    ///
    /// # Errors
    /// [`Error::Diverged`] if it does not fit what is known of the last time; else as [`handle`](Self::handle).
    pub fn step(&mut self, worker: usize) -> Result<Step, Error> {
        let is_early = canary::strikes(Canary::LiftEarly);
        if self.is_suspended() && (is_early || !self.logging().is_any_behind()) {
            self.context.view.lift();
        }
        let logging = self.logging();
        let history = logging.history(worker).cloned();
        let Some(event) = history.or_else(|| logging.worker(worker).wish.clone()) else {
            return Ok(Step::Idle);
        };
        let done = |is_done: bool| is_done.then_some(Answer::Done);
        let answer = match event {
            Event::Meet { brings, ends_phase } => return self.meet(worker, brings, ends_phase),
            Event::Store(offset, ref bytes) => done(self.store_again(worker, offset, bytes)?),
            Event::Lock(lock) => done(self.lock_in_order(worker, lock)?),
            Event::Unlock(lock) => self.unlock(lock).map(|()| done(true))?,
            Event::Raise(flag, value) => self.raise(flag, value).map(|()| done(true))?,
            Event::Await(flag, least) => done(self.is_raised(flag, least)?),
            Event::Add(counter, value) => self.add_in_order(worker, counter, value)?,
            Event::Race => done(self.race(worker)?),
        };
        let Some(answer) = answer else {
            return Ok(Step::Waits);
        };
        let now = self.context.view.now();
        self.logging().finish(worker, answer.clone(), now);
        Ok(Step::Did(event, answer))
    }

    /// Logs what is in those pages of all that was lent to which the worker can have stored. A page that has gone since is in memory
    /// as it went, so none has to come back.
    pub(super) fn log_stores(&mut self, worker: usize, lent: &mut Lent) {
        let (Some(logging), view) = (&mut self.logging, &self.context.view) else {
            return;
        };
        let (phase, since) = (logging.place.phase, logging.worker(worker).since);
        let is_stored = |offset| {
            view.was_writable(locate(offset).0, since) || canary::strikes(Canary::LogAbsentPage)
        };
        for mut rest in lent.ascending().iter().cloned() {
            while !rest.is_empty() {
                let (first, is_so) = (rest.start, is_stored(rest.start));
                while !rest.is_empty() && is_stored(rest.start) == is_so {
                    let next = (rest.start + 1).next_multiple_of(PAGE_BYTES as u64);
                    rest.start = next.min(rest.end);
                }
                let length = rest.start - first;
                let bytes = size_of::<Event>() as u64 + length;
                let copy = || Event::Store(first, view.copy(first, length as usize));
                if is_so && logging.log.keep((phase, worker), bytes, copy) {
                    logging.worker(worker).done += 1;
                }
            }
        }
    }

    /// Stores as far as pages are open to that; returns whether all is stored.
    fn store_again(&mut self, worker: usize, offset: u64, bytes: &[u8]) -> Result<bool, Error> {
        let mut stored = match self.logging().worker(worker).progress {
            Progress::Stored(stored) => stored,
            _ => 0,
        };
        while stored < bytes.len() {
            let (page, at) = locate(offset + stored as u64);
            if !self.access(page, Access::Write)? {
                self.logging().worker(worker).progress = Progress::Stored(stored);
                return Ok(false);
            }
            let count = (bytes.len() - stored).min(PAGE_BYTES - at);
            self.context.view.store(page, at, &bytes[stored..][..count]);
            stored += count;
        }
        Ok(true)
    }

    /// Whether a worker may receive something now that `fits`: once all has happened that came before it the last time. What is new
    /// comes behind all of that.
    fn has_turn(&mut self, worker: usize, fits: impl Fn(Received) -> bool) -> Result<bool, Error> {
        let logging = self.logging();
        let before = match logging.next_receipt(worker) {
            Some((place, received)) if fits(received) => place,
            None if !logging.is_repeating() => logging.followed().len(),
            _ => return Err(logging.diverged(worker)),
        };
        Ok(canary::strikes(Canary::ReceiveOutOfOrder) || self.is_noted(before)?)
    }

    /// A worker has received something; returns its place in the order, if that is followed.
    fn follow(&mut self, worker: usize) -> Option<usize> {
        let logging = self.logging();
        let (place, _) = logging.next_receipt(worker)?;
        logging.worker(worker).follows = place + 1;
        Some(place)
    }

    fn lock_in_order(&mut self, worker: usize, lock: SyncId) -> Result<bool, Error> {
        let received = Received::Lock(lock);
        if !(self.has_turn(worker, |it| it == received)? && self.acquire(lock)?) {
            return Ok(false);
        }
        let (place, receipt) = (self.follow(worker), receipt(worker, received));
        if place.is_none() {
            let logging = self.logging();
            logging.log.keep_own(logging.place.phase, receipt);
        }
        self.note(receipt, place).map(|()| true)
    }

    fn add_in_order(
        &mut self,
        worker: usize,
        counter: SyncId,
        value: u64,
    ) -> Result<Option<Answer>, Error> {
        let ticket = match self.logging().worker(worker).progress {
            Progress::Asked(ticket) => ticket,
            _ => {
                let fits = |it| matches!(it, Received::Count(old, _) if old == counter);
                if !self.has_turn(worker, fits)? {
                    return Ok(None);
                }
                self.follow(worker);
                let ticket = self.add_for(Some(worker as u32), counter, value)?;
                self.logging().worker(worker).progress = Progress::Asked(ticket);
                ticket
            }
        };
        Ok(self.before(ticket).map(Answer::Before))
    }

    /// Whoever goes on by what this worker does from here on hears that it has raced.
    fn race(&mut self, worker: usize) -> Result<bool, Error> {
        if canary::strikes(Canary::LogRace) {
            return Ok(true);
        }
        if !self.has_turn(worker, |_| false)? {
            return Ok(false);
        }
        let logging = self.logging();
        logging.log.spoil(logging.place.phase);
        self.note(receipt(worker, Received::Race), None)
            .map(|()| true)
    }

    fn meet(&mut self, worker: usize, brings: Bytes, ends_phase: bool) -> Result<Step, Error> {
        let logging = self.logging();
        if logging.worker(worker).progress != Progress::None {
            return Ok(Step::Waits);
        }
        let is_other =
            logging.is_repeating() && logging.log.ends_phase(logging.place) != ends_phase;
        // Others would wait for ever for a receipt that it has left out.
        if is_other || logging.next_receipt(worker).is_some() {
            return Err(logging.diverged(worker));
        }
        logging.worker(worker).progress = Progress::Arrived { ends_phase };
        let next = ends_phase.then_some(logging.place.phase + 1);
        Ok(Step::Arrives { brings, next })
    }

    /// A barrier has opened: for all workers here at once, unless it was one of stations alone.
    pub(in crate::team) fn log_barrier(&mut self) {
        let first = self.logging.as_ref().and_then(|it| it.workers.first());
        let Some(Progress::Arrived { ends_phase }) = first.map(|it| it.progress) else {
            return;
        };
        let brought: Vec<u8> = self.brought().iter().flatten().flatten().copied().collect();
        let now = self.context.view.now();
        let logging = self.logging();
        for worker in logging.first..logging.first + logging.workers.len() {
            logging.finish(worker, Answer::Brought(brought.clone()), now);
            let it = logging.worker(worker);
            it.follows = 0;
            if ends_phase {
                it.done = 0;
            }
        }
        let from = logging.place;
        match ends_phase {
            true => logging.place = Place::first_of(from.phase + 1),
            false => logging.place.barriers += 1,
        }
        logging.log.pass(from, logging.place);
    }

    /// The coordinator tells the receipts since the last barrier from the `first` on.
    pub(in crate::team) fn log_receipts(
        &mut self,
        first: usize,
        news: &[Receipt],
    ) -> Result<(), Error> {
        let Some(logging) = &mut self.logging else {
            return Ok(());
        };
        for (place, receipt) in (first..).zip(news) {
            match logging.followed().get(place) {
                Some(old) if old == receipt => {}
                Some(_) => return Err(logging.diverged(receipt.worker as usize)),
                None => logging.log.keep_told(logging.place, *receipt),
            }
        }
        Ok(())
    }
}

fn receipt(worker: usize, received: Received) -> Receipt {
    let worker = worker as u32;
    Receipt { worker, received }
}
