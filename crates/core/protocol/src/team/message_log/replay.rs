//! Executes and replays worker events. With message logging, each worker is a sequence of events:
//! first those logged in an earlier membership epoch, then its pending event. The protocol executes
//! both kinds in the same way.
//!
//! ```text
//!   logged events ──► … ──► pending event ──► result ──► the worker computes, submits the next
//!      ▲                       └── appended to the log on completion
//!      └── a new epoch starts here, at the checkpoint
//! ```

use std::ops::Range;

use bytes::Bytes;
use plurix_wire::message::peer::{Determinant, SyncEvent};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{PAGE_BYTES, SyncId};

use super::deferred::LogSlot;
use super::replay_guard::{LogicalTime, locate};
use super::{BorrowedRanges, Event, EventResult, LogPosition, MessageLogging};
use crate::team::{Access, Error, Peer, Ticket, View};

/// A worker's progress through its events.
#[derive(Debug, Clone, Default)]
pub(super) struct WorkerState {
    /// Number of the worker's events in this phase that the current membership epoch has executed.
    events_done: usize,
    /// Progress within the next event.
    progress: Progress,
    pending: Option<Event>,
    result: Option<EventResult>,
    /// Where to start searching this interval's determinants for the worker's next determinant.
    determinant_cursor: usize,
    /// Time of the worker's last release or acquire.
    last_sync: LogicalTime,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Progress {
    #[default]
    None,
    /// A store is partly replayed. The value is the number of bytes written so far.
    Stored(usize),
    Requested(Ticket),
    Arrived {
        ends_phase: bool,
    },
}

impl WorkerState {
    /// Rewinds to the start of the log. The pending event and the result are preserved.
    pub(super) fn reset_progress(&mut self) {
        (self.events_done, self.progress, self.determinant_cursor) = (0, Progress::None, 0);
    }
}

/// The outcome of [`Peer::advance`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplayAction {
    /// The worker has no event to execute.
    Idle,
    /// The event cannot complete yet. Retry after a message is [handled](Peer::handle) or another
    /// local worker makes progress.
    Blocked,
    /// The worker has reached a barrier. Once all local workers have, the driver calls
    /// [`Peer::arrive`].
    ArriveAtBarrier {
        /// The worker's contribution to the barrier's all-gather.
        contribution: Bytes,
        /// The phase that starts after the barrier, if the barrier ends a phase.
        next_phase: Option<u64>,
    },
    /// The event completed with this result.
    Completed(Event, EventResult),
}

impl MessageLogging {
    fn worker(&mut self, worker: usize) -> &mut WorkerState {
        &mut self.workers[worker - self.first_worker]
    }

    /// Returns the worker's next event to replay.
    fn next_logged_event(&self, worker: usize) -> Option<&Event> {
        let events = self.log.events(self.position.phase, worker);
        events.get(self.workers[worker - self.first_worker].events_done)
    }

    pub(super) fn is_any_replaying(&self) -> bool {
        let has_events = |worker| self.next_logged_event(worker).is_some();
        self.local_workers().any(has_events)
    }

    /// Returns whether an earlier membership epoch has already passed the next barrier.
    pub(super) fn is_before_horizon(&self) -> bool {
        self.position < self.horizon.0
    }

    /// Returns the determinants that earlier membership epochs logged for the current interval.
    fn replay_determinants(&self) -> &[Determinant] {
        let known = self.log.determinants(self.position);
        match self.position.cmp(&self.horizon.0) {
            std::cmp::Ordering::Less => known,
            std::cmp::Ordering::Equal => &known[..self.horizon.1],
            std::cmp::Ordering::Greater => &[],
        }
    }

    /// Returns the worker's next determinant to replay, and its index.
    fn next_determinant(&self, worker: usize) -> Option<(usize, SyncEvent)> {
        let cursor = self.workers[worker - self.first_worker].determinant_cursor;
        let mut rest = self.replay_determinants().iter().enumerate().skip(cursor);
        let (index, determinant) = rest.find(|(_, it)| it.worker as usize == worker)?;
        Some((index, determinant.event))
    }

    fn diverged(&mut self, worker: usize) -> Error {
        self.log.mark_diverged();
        let phase = self.position.phase;
        Error::Diverged { worker, phase }
    }

    /// Completes the worker's next event, and logs it unless it was replayed.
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
            let bytes = pending.size_in_bytes();
            it.events_done += usize::from(self.log.append((phase, worker), bytes, || pending));
            it.result = Some(result);
        }
    }
}

/// Operations that the driver performs for workers, which are identified by their team-wide index.
///
/// # Panics
/// If the station has not [resumed](Self::resume) with a message log and with the given worker.
impl<V: View> Peer<V> {
    pub(super) fn message_logging(&mut self) -> &mut MessageLogging {
        let logging = self.message_logging.as_mut();
        logging.expect("message logging is enabled")
    }

    /// Returns the team's current phase, or 0 if message logging is disabled.
    #[must_use]
    pub fn phase(&self) -> u64 {
        let logging = self.message_logging.as_ref();
        logging.map_or(0, |it| it.position.phase)
    }

    /// Returns whether `worker` has logged events left to replay. A starting worker calls
    /// [`advance`](Self::advance) until it has none, and then computes the current
    /// [phase](Self::phase).
    #[must_use]
    pub fn is_replaying(&self, worker: usize) -> bool {
        let logging = self.message_logging.as_ref();
        logging.is_some_and(|it| it.next_logged_event(worker).is_some())
    }

    /// Submits the next event of a worker that is not replaying. Call [`advance`](Self::advance)
    /// until [`take_result`](Self::take_result) returns a value. Before a release or an acquire,
    /// the contents of `borrowed` are logged as stores.
    pub fn submit(&mut self, worker: usize, event: Event, borrowed: &mut BorrowedRanges) {
        debug_assert!(!self.is_suspended() && !self.is_replaying(worker));
        if event.is_release_or_acquire() {
            self.log_stores(worker, borrowed);
            self.log_copied_stores();
            borrowed.clear();
        }
        self.message_logging().worker(worker).pending = Some(event);
    }

    /// Takes the result of the worker's submitted event, if it has completed.
    pub fn take_result(&mut self, worker: usize) -> Option<EventResult> {
        self.message_logging().worker(worker).result.take()
    }

    /// Executes the worker's next logged event, or its submitted event if the replay is complete.
    ///
    /// # Errors
    /// [`Error::Diverged`] if the event does not match the logged determinants, and any error of
    /// [`handle`](Self::handle).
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

    /// Logs the contents of `borrowed` in those pages that the worker could have written. A page
    /// that was invalidated since still has its last contents in memory, so no fetch is needed.
    pub(super) fn log_stores(&mut self, worker: usize, borrowed: &mut BorrowedRanges) {
        for range in borrowed.sorted() {
            // The start of the bytes that must be copied now and have not been logged yet.
            let (mut first, mut at) = (range.start, range.start);
            while at < range.end {
                let end = (at + 1).next_multiple_of(PAGE_BYTES as u64).min(range.end);
                if self.skip_or_defer(worker, at..end) {
                    self.log_store(worker, first..at);
                    first = end;
                }
                at = end;
            }
            self.log_store(worker, first..range.end);
        }
    }

    /// Returns whether borrowed `bytes` within one page need not be copied now, because the worker
    /// cannot have written them or because their store has been deferred.
    fn skip_or_defer(&mut self, worker: usize, bytes: Range<u64>) -> bool {
        let (Some(logging), context) = (&mut self.message_logging, &mut self.context) else {
            return true;
        };
        let ((page, first), length) = (locate(bytes.start), (bytes.end - bytes.start) as usize);
        let (phase, state) = (logging.position.phase, logging.worker(worker));
        let (since, index) = (state.last_sync, state.events_done);
        if !context.view.was_writable(page, since) {
            return !mutant::triggers(Mutant::LogAbsentPage);
        }
        let slot = LogSlot {
            phase,
            worker,
            index,
        };
        let is_deferred = logging.position > logging.horizon.0
            && length >= context.settings.min_deferred_store_bytes
            && (context.view).defer((page, first..first + length), (slot, since));
        if is_deferred {
            logging.log.on_store_deferred(phase);
        }
        is_deferred
    }

    /// Appends the current contents of `bytes` to the worker's events.
    fn log_store(&mut self, worker: usize, bytes: Range<u64>) {
        let Some(logging) = self.message_logging.as_mut().filter(|_| !bytes.is_empty()) else {
            return;
        };
        let (view, length) = (&self.context.view, bytes.end - bytes.start);
        let copy = || Event::Store(bytes.start, view.read_bytes(bytes.start, length as usize));
        let phase = logging.position.phase;
        let size = size_of::<Event>() as u64 + length;
        if logging.log.append((phase, worker), size, copy) {
            logging.worker(worker).events_done += 1;
        }
    }

    /// Moves the deferred stores that have been copied into the log.
    pub(super) fn log_copied_stores(&mut self) {
        for store in self.context.view.take_copied_stores() {
            self.message_logging().log.add_copied_store(store);
        }
    }

    /// Replays a store up to the first page that is not writable yet. Returns whether the store is
    /// complete.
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

    /// Returns whether all determinants that precede the worker's next one have been replayed.
    /// `fits` checks that the logged determinant matches the event. New events are ordered after
    /// all logged ones.
    fn is_next_in_order(
        &mut self,
        worker: usize,
        fits: impl Fn(SyncEvent) -> bool,
    ) -> Result<bool, Error> {
        let logging = self.message_logging();
        let before = match logging.next_determinant(worker) {
            Some((index, event)) if fits(event) => index,
            None if !logging.is_before_horizon() => logging.replay_determinants().len(),
            _ => return Err(logging.diverged(worker)),
        };
        Ok(mutant::triggers(Mutant::ReplayOutOfOrder) || self.poll_determinants(before)?)
    }

    /// Advances past the worker's next logged determinant and returns its index, or `None` if it
    /// has no more.
    fn consume_determinant(&mut self, worker: usize) -> Option<usize> {
        let logging = self.message_logging();
        let (index, _) = logging.next_determinant(worker)?;
        logging.worker(worker).determinant_cursor = index + 1;
        Some(index)
    }

    fn lock_in_order(&mut self, worker: usize, lock: SyncId) -> Result<bool, Error> {
        let event = SyncEvent::Lock(lock);
        if !(self.is_next_in_order(worker, |it| it == event)? && self.acquire(lock)?) {
            return Ok(false);
        }
        let determinant = new_determinant(worker, event);
        let index = self.consume_determinant(worker);
        if index.is_none() {
            let MessageLogging { log, position, .. } = self.message_logging();
            log.append_unconfirmed(position.phase, determinant);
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
        let previous = self.take_previous_value(ticket);
        Ok(previous.map(EventResult::PreviousValue))
    }

    /// Marks the phase as non-replayable, here and on every station that comes to depend on this
    /// worker.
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
        // A worker that reaches the barrier with logged determinants left has diverged. Report
        // that, because the other workers would wait for those determinants forever.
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

    /// Completes the barrier event of all local workers. Does nothing for a barrier that only the
    /// stations take part in.
    pub(in crate::team) fn log_barrier(&mut self) {
        let logging = self.message_logging.as_ref();
        let first = logging.and_then(|it| it.workers.first());
        let Some(Progress::Arrived { ends_phase }) = first.map(|it| it.progress) else {
            return;
        };
        let contributions = self.contributions().iter().flatten();
        let gathered: Vec<u8> = contributions.flatten().copied().collect();
        let now = self.context.view.now();
        let logging = self.message_logging();
        for worker in logging.local_workers() {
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

    /// Logs determinants received from the coordinator, or checks them against the log during
    /// replay. `first` is the index of the first one in the current interval.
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

fn new_determinant(worker: usize, event: SyncEvent) -> Determinant {
    let worker = worker as u32;
    Determinant { worker, event }
}
