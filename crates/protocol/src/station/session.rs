//! The session of a station: opening, resuming, hearing the leader, and starting a new life when
//! the leader has given up the old one.

use plurix_wire::message::introspection::StationStats;
use plurix_wire::message::{
    Batch, Delta, IncarnationTag, Join, PageContent, PageRange, Request, Resume, SessionRejection,
    StreamItem, ToLeader, ToStation, Welcome,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Generation, Incarnation, PAGE_BYTES, PageNumber, StreamSequence};

use super::cache::Cache;
use super::{Outcome, Session, State, Station, Transaction};
use crate::page_set::PageSet;
use crate::team::liveness::ClusterView;
use crate::{Span, Time};

/// A station speaks so often in the silence that the leader bears: one word may be late, and lost
/// with the connection another.
const HEARTBEATS_PER_TIMEOUT: u64 = 4;
/// More words than that would cost more than they say.
const HEARTBEAT_MIN: Span = Span::from_millis(1);

/// A station tells of itself no more often.
const STATS_INTERVAL: Span = Span::from_millis(1_000);

/// Why a connection to the leader is of no use any more. The caller closes it and connects again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// A batch is missing.
    #[error("batch {found} follows {newest}; reconnecting")]
    Gap {
        /// The newest batch received.
        newest: StreamSequence,
        /// The batch that came.
        found: StreamSequence,
    },
    /// The leader said something that makes no sense here.
    #[error("the leader broke the protocol: {0}")]
    Violation(&'static str),
}

impl Station {
    /// A connection to a page server has been made: asks to begin or resume the session.
    pub fn connected(&mut self, now: Time) {
        assert!(
            !matches!(self.state, State::Active),
            "one connection at a time"
        );
        self.state = State::Opening;
        (*self.last_received, *self.last_heartbeat) = (now, now);
        self.send_queue.clear();
        let message = match &mut self.session {
            None => ToLeader::Join(Join {
                station: self.preferred_id,
                observer: self.settings.observer,
                process: self.settings.process,
                generation: self.last_seen.0,
                last_seen: self.last_seen.1,
            }),
            Some(session) => {
                session.last_batch = StreamSequence(0);
                let (through, held) = self.cache.on_disconnect();
                session.through = through;
                ToLeader::Resume(Resume {
                    incarnation: session.incarnation,
                    process: self.settings.process,
                    generation: session.generation,
                    through,
                    pages: PageRange::coalesce(held),
                })
            }
        };
        self.send_queue.push(message);
    }

    /// The connection is lost.
    pub fn disconnected(&mut self) {
        if !matches!(self.state, State::Rejected(_)) {
            self.state = State::Disconnected;
        }
        self.send_queue.clear();
        self.pending_fetches = PageSet::default();
        self.discard_deferred();
        self.token = Default::default();
    }

    /// The refusal that ended the session has passed: it may be opened once more.
    pub fn retry(&mut self) {
        if matches!(self.state, State::Rejected(_)) {
            self.state = State::Disconnected;
        }
    }

    /// Takes a message of the leader.
    ///
    /// # Errors
    /// [`StreamError`] if the connection must be given up; nothing of the message was used.
    pub fn handle(&mut self, now: Time, message: ToStation) -> Result<(), StreamError> {
        *self.last_received = now;
        match message {
            ToStation::Welcome(welcome) => self.welcome(welcome),
            ToStation::Batch(batch) => self.handle_batch(batch),
            ToStation::Rejected(rejection) => {
                self.handle_rejection(rejection);
                Ok(())
            }
            ToStation::Status(_)
            | ToStation::Stopping
            | ToStation::Checkpointed(_)
            | ToStation::TeamCheckpoint(_)
            | ToStation::FollowerPages(_)
            | ToStation::QueryResponse(_) => Err(StreamError::Violation(
                "an answer to a question that was not asked",
            )),
        }
    }

    /// Says that the station is alive, if it has been silent; returns whether the leader has been
    /// silent for too long and the connection must be given up.
    pub fn tick(&mut self, now: Time) -> bool {
        if matches!(self.state, State::Active)
            && now.since(*self.last_heartbeat) >= *self.heartbeat_interval
        {
            *self.last_heartbeat = now;
            self.request(Request::Heartbeat);
        }
        let is_connected = matches!(self.state, State::Active | State::Opening);
        is_connected && now.since(*self.last_received) > self.settings.leader_timeout
    }

    /// Whether the leader should hear what only the station knows of itself: it is told beside a
    /// heartbeat now and then, by [`send_stats`](Self::send_stats).
    #[must_use]
    pub fn stats_due(&self, now: Time) -> bool {
        matches!(self.state, State::Active) && now.since(*self.last_stats_report) >= STATS_INTERVAL
    }

    /// Tells the leader what only the station knows of itself.
    pub fn send_stats(&mut self, now: Time, stats: StationStats) {
        *self.last_stats_report = now;
        self.request(Request::Stats(Box::new(stats)));
    }

    /// Restarts the leader's timeout. Call it when a part of a message arrives, or after this
    /// process was suspended.
    pub fn reset_leader_timeout(&mut self, now: Time) {
        *self.last_received = now;
    }

    /// The cluster's failure timeout, as announced by the leader.
    #[must_use]
    pub fn failure_timeout(&self) -> Span {
        *self.failure_timeout
    }

    /// The cluster as this session sees it at `now`, for the failure detection of teams.
    #[must_use]
    pub fn cluster_view(&self, now: Time) -> ClusterView {
        let session = self.session.as_ref();
        let session = session.filter(|_| !matches!(self.state, State::Rejected(_)));
        let is_recent = self.time_since_leader_contact(now).0 < self.failure_timeout().0 / 2;
        ClusterView {
            incarnation: session.map(|session| session.incarnation),
            members: self.cache.latest_members(),
            term: session.map(|session| session.term).unwrap_or_default(),
            has_leader: matches!(self.state, State::Active) && is_recent,
        }
    }

    /// How long the leader has been silent.
    #[must_use]
    pub fn time_since_leader_contact(&self, now: Time) -> Span {
        now.since(*self.last_received)
    }

    /// When [`tick`](Self::tick) is due. Always later than the last call of it, so that who waits
    /// for it does not spin: without a session there is no heartbeat to wait for.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        let deadline = *self.last_received + self.settings.leader_timeout + Span(1);
        match self.state {
            State::Active => deadline.min(*self.last_heartbeat + *self.heartbeat_interval),
            State::Opening => deadline,
            State::Disconnected | State::Rejected(_) => Time(u64::MAX),
        }
    }

    /// Ends the session in order.
    pub fn leave(&mut self) {
        self.write_back_all();
        self.request(Request::Leave);
    }

    /// Says that it ends the connection and lives on: the host ends it then.
    pub fn send_disconnect(&mut self) {
        if let Some(session) = &self.session {
            let tag = IncarnationTag::new(session.incarnation, session.generation);
            self.send_queue
                .push(ToLeader::Request(tag, Request::Disconnect));
        }
    }

    fn welcome(&mut self, welcome: Welcome) -> Result<(), StreamError> {
        if !matches!(self.state, State::Opening) {
            return Err(StreamError::Violation("a second welcome"));
        }
        // Memory was made for the size that was told first.
        if self
            .heap_bytes
            .is_some_and(|known| known != welcome.heap_bytes)
        {
            return Err(StreamError::Violation("a heap of another size than before"));
        }
        if let Some(session) = &self.session
            && (session.incarnation != welcome.incarnation || welcome.term < session.term)
        {
            return Err(StreamError::Violation("welcome for another life"));
        }
        let failure_timeout = Span::from_millis(welcome.failure_timeout_ms.into());
        *self.failure_timeout = failure_timeout;
        let interval = Span(failure_timeout.0 / HEARTBEATS_PER_TIMEOUT).max(HEARTBEAT_MIN);
        *self.heartbeat_interval = self.settings.heartbeat_interval.min(interval);
        self.heap_bytes = Some(welcome.heap_bytes);
        *self.snooping = welcome.snooping;
        self.state = State::Active;
        self.preferred_id = Some(welcome.station);
        let queue_bytes_max = self.settings.queue_bytes_max;
        let resumed = self.session.as_ref().map(|session| session.through);
        self.clamp_durable(welcome.generation, resumed.unwrap_or(self.last_seen.1));
        match &mut self.session {
            Some(session) => {
                let same_generation = session.generation == welcome.generation;
                session.term = welcome.term;
                session.generation = welcome.generation;
                session.in_flight_max = welcome.in_flight_max.max(1);
                match same_generation {
                    true => self.resend_write_backs(),
                    false => self.dirty.reset(&welcome),
                }
                self.cache.resume_members(welcome.members);
                self.resend_commits(welcome.generation);
            }
            None => {
                self.session = Some(Session::new(&welcome));
                self.dirty.reset(&welcome);
                let orphans = self.cache.take_all_pages();
                self.cache =
                    Cache::new(welcome.through, &welcome.members, orphans, queue_bytes_max);
                // Nothing was seen in an earlier life: there was none, or it was rolled back.
                let was_rolled_back = self.last_seen == Default::default();
                if was_rolled_back && mutant::triggers(Mutant::RollbackForgetsCache) {
                    self.cache.adopt_orphans();
                }
            }
        }
        self.refetch_missed_page();
        self.resend_durable_request();
        self.request_watch();
        Ok(())
    }

    /// Sends again what the leader has not answered yet.
    fn resend_commits(&mut self, generation: Generation) {
        let current = match &mut self.transaction {
            Transaction::Committing(submitted) => Some(submitted),
            _ => None,
        };
        let mut unanswered = Vec::new();
        for submitted in current.into_iter().chain(self.pipeline.in_flight_mut()) {
            submitted.set_generation(generation);
            match self.cache.commit_result(submitted.commit().sequence) {
                None => unanswered.push(submitted.commit().sequence),
                Some(Ok(_)) => {}
                // What follows it is refused with it.
                Some(Err(_)) => break,
            }
        }
        for sequence in unanswered {
            self.send_commit(sequence);
        }
    }

    /// The leader ends the session, or begins none. If it does not know this life any more, the
    /// station begins a new one, and if its number was only ever assigned to it and has been taken,
    /// with another number.
    fn handle_rejection(&mut self, rejection: SessionRejection) {
        match rejection {
            SessionRejection::UnknownIncarnation | SessionRejection::RolledBack { .. } => {
                self.state = State::Disconnected;
                if let Some(session) = self.session.take() {
                    self.last_seen = (session.generation, self.cache.on_disconnect().0);
                }
                if matches!(rejection, SessionRejection::RolledBack { .. }) {
                    self.last_seen = Default::default();
                    self.durable_request = None;
                }
                self.pending_fetches = PageSet::default();
                self.pipeline
                    .end_incarnation(|sequence| self.cache.commit_result(sequence));
                self.transaction = match std::mem::replace(&mut self.transaction, Transaction::None)
                {
                    Transaction::Running if !mutant::triggers(Mutant::AcceptOldIncarnation) => {
                        Transaction::Doomed
                    }
                    Transaction::Committing(submitted) => {
                        let result = self.cache.commit_result(submitted.commit().sequence);
                        Transaction::Decided(result.map_or(Outcome::Unknown, Outcome::from))
                    }
                    other => other,
                };
            }
            SessionRejection::StationTaken(_)
                if self.settings.station.is_none() && self.preferred_id.take().is_some() =>
            {
                self.state = State::Disconnected;
            }
            other => self.state = State::Rejected(other),
        }
    }

    /// Takes a batch that is next in the stream.
    pub(super) fn process_batch(&mut self, batch: Batch) -> Result<(), StreamError> {
        let (State::Active, Some(session)) = (self.state, &mut self.session) else {
            return Err(StreamError::Violation("a batch outside of a session"));
        };
        if batch.term != session.term || batch.generation != session.generation {
            return Ok(()); // From an earlier leadership or heap: changes nothing.
        }
        if batch.sequence != session.last_batch.next() {
            return Err(StreamError::Gap {
                newest: session.last_batch,
                found: batch.sequence,
            });
        }
        if batch.through < session.through {
            return Err(StreamError::Violation("a stream that goes back"));
        }
        if !is_valid_batch(&batch, |page| self.pending_fetches.contains(page)) {
            return Err(StreamError::Violation(
                "a page that is none, comes twice, or was not asked for",
            ));
        }
        (session.last_batch, session.through) = (batch.sequence, batch.through);
        self.update_durable(&batch);
        self.token.on_batch(&batch);
        for item in &batch.items {
            match item {
                StreamItem::Page(page) => {
                    self.pending_fetches.remove(page.page);
                }
                item => self.handle_dirty_item(item),
            }
        }
        let has_items = !batch.items.is_empty();
        self.cache.enqueue(batch);
        if has_items {
            self.request_watch();
        }
        Ok(())
    }

    /// Whether the leader counts this life among the living, as of the snapshot.
    #[must_use]
    pub fn is_alive(&self, incarnation: Incarnation) -> bool {
        self.cache.members().contains_key(&incarnation)
    }
}

/// What decoding cannot tell of a batch: its pages were asked for, are whole, come once, and with
/// changes of their own.
fn is_valid_batch(batch: &Batch, is_requested: impl Fn(PageNumber) -> bool) -> bool {
    let pages = batch.items.iter().filter_map(|item| match item {
        StreamItem::Page(page) => Some(page.page),
        _ => None,
    });
    let mut pages: Vec<PageNumber> = pages.collect();
    pages.sort_unstable();
    if pages.windows(2).any(|pair| pair[0] == pair[1]) {
        return false;
    }
    batch.items.iter().all(|item| match item {
        StreamItem::Page(page) => {
            let is_complete = match &page.content {
                PageContent::Zero => true,
                PageContent::Bytes(bytes) => bytes.len() == PAGE_BYTES,
                PageContent::OnFollower(_) => false,
            };
            let is_for_page =
                |delta: &Delta| delta.writes.sections().all(|s| s.page() == page.page);
            let ordered = page.base <= page.held_from;
            is_requested(page.page) && is_complete && ordered && page.deltas.iter().all(is_for_page)
        }
        _ => true,
    })
}
