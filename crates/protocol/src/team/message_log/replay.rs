//! All that a worker of a logging station does with others is one line of events. Some are history, which an earlier team has seen;
//! behind these comes the worker's present wish. The protocol does them one after the other, and in the same way.
//!
//! ```text
//!   history ──step──► … ──step──► wish ──step──► answer ──► the worker computes, and wishes again
//!      ▲                            └── joins the history when it is done
//!      └── a team begins anew: from the line on
//! ```

use bytes::Bytes;
use plurix_wire::message::peer::{Determinant, SyncEvent};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{PAGE_BYTES, SyncId};

use super::replay_guard::{LogicalTime, locate};
use super::{BorrowedRanges, Event, EventResult, LogPosition, MessageLogging};
use crate::team::{Access, Error, Peer, Ticket, View};

/// How far a worker is.
#[derive(Debug, Clone, Default)]
pub(super) struct WorkerState {
    /// So many of its events in this phase has this team seen,
    events_done: usize,
    /// and so much of the next one.
    progress: Progress,
    pending: Option<Event>,
    result: Option<EventResult>,
    /// Where in the order since the last barrier its next receipt is looked for.
    determinant_cursor: usize,
    /// Its last release or acquire.
    last_sync: LogicalTime,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Progress {
    #[default]
    None,
    /// So many bytes are stored.
    Stored(usize),
    Requested(Ticket),
    Arrived {
        ends_phase: bool,
    },
}

impl WorkerState {
    /// What it wishes, or was answered, stays.
    pub(super) fn reset_progress(&mut self) {
        (self.events_done, self.progress, self.determinant_cursor) = (0, Progress::None, 0);
    }
}

/// What came of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplayAction {
    /// There is nothing to be done.
    Idle,
    /// Not now. To be tried again when a message was [handled](Peer::handle), or another worker here has done something.
    Blocked,
    /// The worker comes to a barrier. When all of the station have, the driver has it [arrive](Peer::arrive).
    ArriveAtBarrier {
        /// With this.
        contribution: Bytes,
        /// The phase behind the barrier, if another one begins there.
        next_phase: Option<u64>,
    },
    /// This has happened.
    Completed(Event, EventResult),
}

impl MessageLogging {
    fn worker(&mut self, worker: usize) -> &mut WorkerState {
        &mut self.workers[worker - self.first_worker]
    }

    /// What a worker has done next, in an earlier team.
    fn next_logged_event(&self, worker: usize) -> Option<&Event> {
        let events = self.log.events(self.position.phase, worker);
        events.get(self.workers[worker - self.first_worker].events_done)
    }

    pub(super) fn is_any_replaying(&self) -> bool {
        let mut local_workers = self.first_worker..self.first_worker + self.workers.len();
        local_workers.any(|worker| self.next_logged_event(worker).is_some())
    }

    /// Whether an earlier team has passed the next barrier.
    fn is_before_horizon(&self) -> bool {
        self.position < self.horizon.0
    }

    /// The receipts that earlier teams had since the last barrier.
    fn replay_determinants(&self) -> &[Determinant] {
        let known = self.log.determinants(self.position);
        match self.position.cmp(&self.horizon.0) {
            std::cmp::Ordering::Less => known,
            std::cmp::Ordering::Equal => &known[..self.horizon.1],
            std::cmp::Ordering::Greater => &[],
        }
    }

    /// A worker's next one of them, and its place.
    fn next_determinant(&self, worker: usize) -> Option<(usize, SyncEvent)> {
        let determinant_cursor = self.workers[worker - self.first_worker].determinant_cursor;
        let mut rest = self
            .replay_determinants()
            .iter()
            .enumerate()
            .skip(determinant_cursor);
        let (index, determinant) = rest.find(|(_, it)| it.worker as usize == worker)?;
        Some((index, determinant.event))
    }

    fn diverged(&mut self, worker: usize) -> Error {
        self.log.mark_diverged();
        let phase = self.position.phase;
        Error::Diverged { worker, phase }
    }

    /// A worker's next event has happened.
    fn finish(&mut self, worker: usize, result: EventResult, now: LogicalTime) {
        let (phase, old) = (self.position.phase, self.next_logged_event(worker));
        let is_sync = old.map(Event::is_release_or_acquire);
        let it = &mut self.workers[worker - self.first_worker];
        it.progress = Progress::None;
        if is_sync.or(it.pending.as_ref().map(Event::is_release_or_acquire)) == Some(true) {
            it.last_sync = now;
        }
        if is_sync.is_some() {
            it.events_done += 1;
        } else if let Some(pending) = it.pending.take() {
            it.events_done += usize::from(self.log.append(
                (phase, worker),
                pending.size_in_bytes(),
                || pending,
            ));
            it.result = Some(result);
        }
    }
}

/// What a driver does for workers. They are called by their numbers in the team.
///
/// # Panics
/// All of these, unless the station has [resumed](Self::resume) with a log, and with that worker.
impl<V: View> Peer<V> {
    fn message_logging(&mut self) -> &mut MessageLogging {
        self.message_logging
            .as_mut()
            .expect("the station keeps a log")
    }

    /// The phase that the team is in, as far as this station keeps a log.
    #[must_use]
    pub fn phase(&self) -> u64 {
        self.message_logging
            .as_ref()
            .map_or(0, |it| it.position.phase)
    }

    /// Whether this team has yet to see some of what a worker has done. A worker that begins takes [steps](Self::advance) until it has
    /// seen all, and then computes that [phase](Self::phase).
    #[must_use]
    pub fn is_replaying(&self, worker: usize) -> bool {
        let logging = self.message_logging.as_ref();
        logging.is_some_and(|it| it.next_logged_event(worker).is_some())
    }

    /// A worker that is not behind wants to do something, which takes [steps](Self::advance) until there is an
    /// [answer](Self::answer). Before a release or an acquire, all that it was `borrowed` is logged.
    pub fn submit(&mut self, worker: usize, event: Event, borrowed: &mut BorrowedRanges) {
        debug_assert!(!self.is_suspended() && !self.is_replaying(worker));
        if event.is_release_or_acquire() {
            self.log_stores(worker, borrowed);
            borrowed.clear();
        }
        self.message_logging().worker(worker).pending = Some(event);
    }

    /// What has come of a worker's wish; it is taken.
    pub fn take_result(&mut self, worker: usize) -> Option<EventResult> {
        self.message_logging().worker(worker).result.take()
    }

    /// Does the next thing of a worker's history, or else its wish.
    ///
    /// # Errors
    /// [`Error::Diverged`] if it does not fit what is known of the last time; else as [`handle`](Self::handle).
    pub fn advance(&mut self, worker: usize) -> Result<ReplayAction, Error> {
        let is_early = mutant::triggers(Mutant::LiftReplayGuardEarly);
        if self.is_suspended() && (is_early || !self.message_logging().is_any_replaying()) {
            self.context.view.lift();
        }
        let logging = self.message_logging();
        let logged = logging.next_logged_event(worker).cloned();
        let Some(event) = logged.or_else(|| logging.worker(worker).pending.clone()) else {
            return Ok(ReplayAction::Idle);
        };
        let done = |is_done: bool| is_done.then_some(EventResult::Done);
        let result = match event {
            Event::Barrier {
                contribution,
                ends_phase,
            } => return self.enter_barrier(worker, contribution, ends_phase),
            Event::Store(offset, ref bytes) => done(self.replay_store(worker, offset, bytes)?),
            Event::Lock(lock) => done(self.lock_in_order(worker, lock)?),
            Event::Unlock(lock) => self.unlock(lock).map(|()| done(true))?,
            Event::SetFlag(flag, value) => self.set_flag(flag, value).map(|()| done(true))?,
            Event::WaitFlag(flag, min_value) => done(self.poll_flag(flag, min_value)?),
            Event::Add(counter, value) => self.add_in_order(worker, counter, value)?,
            Event::Race => done(self.record_race(worker)?),
        };
        let Some(result) = result else {
            return Ok(ReplayAction::Blocked);
        };
        let now = self.context.view.now();
        self.message_logging().finish(worker, result.clone(), now);
        Ok(ReplayAction::Completed(event, result))
    }

    /// Logs what is in those pages of all that was lent to which the worker can have stored. A page that has gone since is in memory
    /// as it went, so none has to come back.
    pub(super) fn log_stores(&mut self, worker: usize, borrowed: &mut BorrowedRanges) {
        let (Some(logging), view) = (&mut self.message_logging, &self.context.view) else {
            return;
        };
        let (phase, last_sync) = (logging.position.phase, logging.worker(worker).last_sync);
        let is_stored = |offset| {
            view.was_writable(locate(offset).0, last_sync)
                || mutant::triggers(Mutant::LogAbsentPage)
        };
        for mut rest in borrowed.sorted().iter().cloned() {
            while !rest.is_empty() {
                let (first, was_written) = (rest.start, is_stored(rest.start));
                while !rest.is_empty() && is_stored(rest.start) == was_written {
                    let next = (rest.start + 1).next_multiple_of(PAGE_BYTES as u64);
                    rest.start = next.min(rest.end);
                }
                let length = rest.start - first;
                let bytes = size_of::<Event>() as u64 + length;
                let copy = || Event::Store(first, view.read_bytes(first, length as usize));
                if was_written && logging.log.append((phase, worker), bytes, copy) {
                    logging.worker(worker).events_done += 1;
                }
            }
        }
    }

    /// Stores as far as pages are open to that; returns whether all is stored.
    fn replay_store(&mut self, worker: usize, offset: u64, bytes: &[u8]) -> Result<bool, Error> {
        let mut stored = match self.message_logging().worker(worker).progress {
            Progress::Stored(stored) => stored,
            _ => 0,
        };
        while stored < bytes.len() {
            let (page, at) = locate(offset + stored as u64);
            if !self.access(page, Access::Write)? {
                self.message_logging().worker(worker).progress = Progress::Stored(stored);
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
    fn is_next_in_order(
        &mut self,
        worker: usize,
        fits: impl Fn(SyncEvent) -> bool,
    ) -> Result<bool, Error> {
        let logging = self.message_logging();
        let before = match logging.next_determinant(worker) {
            Some((index, received)) if fits(received) => index,
            None if !logging.is_before_horizon() => logging.replay_determinants().len(),
            _ => return Err(logging.diverged(worker)),
        };
        Ok(mutant::triggers(Mutant::ReplayOutOfOrder) || self.poll_determinants(before)?)
    }

    /// A worker has received something; returns its place in the order, if that is followed.
    fn consume_determinant(&mut self, worker: usize) -> Option<usize> {
        let logging = self.message_logging();
        let (index, _) = logging.next_determinant(worker)?;
        logging.worker(worker).determinant_cursor = index + 1;
        Some(index)
    }

    fn lock_in_order(&mut self, worker: usize, lock: SyncId) -> Result<bool, Error> {
        let received = SyncEvent::Lock(lock);
        if !(self.is_next_in_order(worker, |it| it == received)? && self.acquire(lock)?) {
            return Ok(false);
        }
        let (index, determinant) = (
            self.consume_determinant(worker),
            new_determinant(worker, received),
        );
        if index.is_none() {
            let logging = self.message_logging();
            logging
                .log
                .append_unconfirmed(logging.position.phase, determinant);
        }
        self.record_determinant(determinant, index).map(|()| true)
    }

    fn add_in_order(
        &mut self,
        worker: usize,
        counter: SyncId,
        value: u64,
    ) -> Result<Option<EventResult>, Error> {
        let ticket = match self.message_logging().worker(worker).progress {
            Progress::Requested(ticket) => ticket,
            _ => {
                let fits = |it| matches!(it, SyncEvent::Counter(old, _) if old == counter);
                if !self.is_next_in_order(worker, fits)? {
                    return Ok(None);
                }
                self.consume_determinant(worker);
                let ticket = self.add_for(Some(worker as u32), counter, value)?;
                self.message_logging().worker(worker).progress = Progress::Requested(ticket);
                ticket
            }
        };
        Ok(self
            .take_previous_value(ticket)
            .map(EventResult::PreviousValue))
    }

    /// Whoever goes on by what this worker does from here on hears that it has raced.
    fn record_race(&mut self, worker: usize) -> Result<bool, Error> {
        if mutant::triggers(Mutant::UnloggedRace) {
            return Ok(true);
        }
        if !self.is_next_in_order(worker, |_| false)? {
            return Ok(false);
        }
        let logging = self.message_logging();
        logging.log.mark_non_replayable(logging.position.phase);
        self.record_determinant(new_determinant(worker, SyncEvent::Race), None)
            .map(|()| true)
    }

    fn enter_barrier(
        &mut self,
        worker: usize,
        contribution: Bytes,
        ends_phase: bool,
    ) -> Result<ReplayAction, Error> {
        let logging = self.message_logging();
        if logging.worker(worker).progress != Progress::None {
            return Ok(ReplayAction::Blocked);
        }
        let is_mismatch =
            logging.is_before_horizon() && logging.log.ends_phase(logging.position) != ends_phase;
        // Others would wait for ever for a receipt that it has left out.
        if is_mismatch || logging.next_determinant(worker).is_some() {
            return Err(logging.diverged(worker));
        }
        logging.worker(worker).progress = Progress::Arrived { ends_phase };
        let next_phase = ends_phase.then_some(logging.position.phase + 1);
        Ok(ReplayAction::ArriveAtBarrier {
            contribution,
            next_phase,
        })
    }

    /// A barrier has opened: for all workers here at once, unless it was one of stations alone.
    pub(in crate::team) fn log_barrier(&mut self) {
        let first = self
            .message_logging
            .as_ref()
            .and_then(|it| it.workers.first());
        let Some(Progress::Arrived { ends_phase }) = first.map(|it| it.progress) else {
            return;
        };
        let gathered: Vec<u8> = self
            .contributions()
            .iter()
            .flatten()
            .flatten()
            .copied()
            .collect();
        let now = self.context.view.now();
        let logging = self.message_logging();
        for worker in logging.first_worker..logging.first_worker + logging.workers.len() {
            logging.finish(worker, EventResult::Gathered(gathered.clone()), now);
            let it = logging.worker(worker);
            it.determinant_cursor = 0;
            if ends_phase {
                it.events_done = 0;
            }
        }
        let from = logging.position;
        match ends_phase {
            true => logging.position = LogPosition::start_of(from.phase + 1),
            false => logging.position.barriers += 1,
        }
        logging.log.on_barrier(from, logging.position);
    }

    /// The coordinator tells the receipts since the last barrier from the `first` on.
    pub(in crate::team) fn log_determinants(
        &mut self,
        first: usize,
        determinants: &[Determinant],
    ) -> Result<(), Error> {
        let Some(logging) = &mut self.message_logging else {
            return Ok(());
        };
        for (index, determinant) in (first..).zip(determinants) {
            match logging.replay_determinants().get(index) {
                Some(old) if old == determinant => {}
                Some(_) => return Err(logging.diverged(determinant.worker as usize)),
                None => logging.log.append_confirmed(logging.position, *determinant),
            }
        }
        Ok(())
    }
}

fn new_determinant(worker: usize, received: SyncEvent) -> Determinant {
    let worker = worker as u32;
    Determinant {
        worker,
        event: received,
    }
}
