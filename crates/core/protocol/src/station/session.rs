//! The station's session with the leader: joining, resuming, heartbeats, incoming messages, and
//! rejoining as a new incarnation after the leader has removed the old one.

use plurix_wire::message::introspection::StationStats;
use plurix_wire::message::{
    Batch, FetchedPage, Join, PageContent, PageRange, Request, Resume, SessionRejection,
    StreamItem, ToLeader, ToStation, Welcome,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Generation, Incarnation, PAGE_BYTES, PageNumber, StreamSequence};

use super::cache::Cache;
use super::{Outcome, Session, State, Station, Transaction};
use crate::page_set::PageSet;
use crate::team::liveness::ClusterView;
use crate::{Span, Time};

/// Heartbeats per failure timeout. This tolerates one late heartbeat and one that is lost with its
/// connection.
const HEARTBEATS_PER_TIMEOUT: u64 = 4;
/// Lower bound on the heartbeat interval, to limit overhead.
const HEARTBEAT_MIN: Span = Span::from_millis(1);

/// Minimum interval between statistics reports.
const STATS_INTERVAL: Span = Span::from_millis(1_000);

/// An error that makes the connection to the leader unusable. The caller must close it and
/// reconnect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// A batch is missing.
    #[error("gap in the update stream: received batch {found} after batch {newest}; reconnecting")]
    Gap {
        /// Sequence number of the last accepted batch.
        newest: StreamSequence,
        /// Sequence number of the unexpected batch.
        found: StreamSequence,
    },
    /// The leader sent a message that is invalid in the current state.
    #[error("protocol violation by the leader: {0}")]
    Violation(&'static str),
}

impl Station {
    /// Handles a new connection to a page server by queuing a join or resume request.
    pub fn connected(&mut self, now: Time) {
        assert_ne!(
            self.state,
            State::Active,
            "the station is already connected"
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

    /// Handles the loss of the connection to the leader.
    pub fn disconnected(&mut self) {
        if !matches!(self.state, State::Rejected(_)) {
            self.state = State::Disconnected;
        }
        self.send_queue.clear();
        self.pending_fetches = PageSet::default();
        self.token = Default::default();
    }

    /// Leaves [`State::Rejected`], so that the caller can try to open the session again.
    pub fn retry(&mut self) {
        if matches!(self.state, State::Rejected(_)) {
            self.state = State::Disconnected;
        }
    }

    /// Handles a message from the leader.
    ///
    /// # Errors
    /// Returns a [`StreamError`] if the connection must be closed. The message then has no effect.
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
            | ToStation::StoreOrders(_)
            | ToStation::Holders(_)
            | ToStation::QueryResponse(_) => Err(StreamError::Violation("unsolicited response")),
        }
    }

    /// Sends a heartbeat if one is due. Returns `true` if the leader has timed out and the
    /// connection must be closed.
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

    /// Returns whether it is time to call [`send_stats`](Self::send_stats).
    #[must_use]
    pub fn stats_due(&self, now: Time) -> bool {
        matches!(self.state, State::Active) && now.since(*self.last_stats_report) >= STATS_INTERVAL
    }

    /// Sends the station's local statistics to the leader.
    pub fn send_stats(&mut self, now: Time, stats: StationStats) {
        *self.last_stats_report = now;
        self.request(Request::Stats(Box::new(stats)));
    }

    /// Restarts the leader timeout. Call this when part of a message arrives, or after this process
    /// was suspended.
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

    /// Returns the time since anything was last received from the leader.
    #[must_use]
    pub fn time_since_leader_contact(&self, now: Time) -> Span {
        now.since(*self.last_received)
    }

    /// Returns when [`tick`](Self::tick) must be called next. The time is always later than the
    /// previous tick, so the caller does not spin. Heartbeats count only while the session is
    /// active.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        let deadline = *self.last_received + self.settings.leader_timeout + Span(1);
        match self.state {
            State::Active => deadline.min(*self.last_heartbeat + *self.heartbeat_interval),
            State::Opening => deadline,
            State::Disconnected | State::Rejected(_) => Time(u64::MAX),
        }
    }

    /// Writes back all dirty pages and leaves the cluster gracefully.
    pub fn leave(&mut self) {
        self.write_back_all();
        self.request(Request::Leave);
    }

    /// Notifies the leader that the connection is about to close although the station has not
    /// failed. The driver then closes the connection.
    pub fn send_disconnect(&mut self) {
        if let Some(session) = &self.session {
            let message = ToLeader::Request(session.tag(), Request::Disconnect);
            self.send_queue.push(message);
        }
    }

    fn welcome(&mut self, welcome: Welcome) -> Result<(), StreamError> {
        if !matches!(self.state, State::Opening) {
            return Err(StreamError::Violation("duplicate welcome message"));
        }
        // The page memory was sized according to the first welcome message.
        if self.heap_bytes.is_some_and(|it| it != welcome.heap_bytes) {
            return Err(StreamError::Violation("heap size changed between sessions"));
        }
        if let Some(session) = &self.session
            && (session.incarnation != welcome.incarnation || welcome.term < session.term)
        {
            let violation = "welcome message for another incarnation or an older term";
            return Err(StreamError::Violation(violation));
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
                // `last_seen` is unset if this is the first incarnation or the heap was rolled
                // back.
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

    /// Resends the commit requests whose results have not arrived.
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
                // Resend nothing after a rejected commit, because all later commits are implicitly
                // rejected.
                Some(Err(_)) => break,
            }
        }
        for sequence in unanswered {
            self.send_commit(sequence);
        }
    }

    /// Handles the leader's rejection or termination of the session.
    ///
    /// If the incarnation is unknown or was rolled back, the station rejoins as a new incarnation.
    /// If an automatically assigned id is taken, it rejoins with a new id. Other rejections are
    /// final.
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
                self.transaction = match std::mem::take(&mut self.transaction) {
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

    /// Validates and processes the next batch of the update stream.
    fn handle_batch(&mut self, batch: Batch) -> Result<(), StreamError> {
        let (State::Active, Some(session)) = (self.state, &mut self.session) else {
            return Err(StreamError::Violation("batch outside an active session"));
        };
        if batch.term != session.term || batch.generation != session.generation {
            return Ok(()); // Ignore batches from an earlier term or generation.
        }
        if batch.sequence != session.last_batch.next() {
            return Err(StreamError::Gap {
                newest: session.last_batch,
                found: batch.sequence,
            });
        }
        if batch.through < session.through {
            return Err(StreamError::Violation("the update stream moved backward"));
        }
        if !is_valid_batch(&batch, |page| self.pending_fetches.contains(page)) {
            let violation = "malformed, duplicate or unrequested page";
            return Err(StreamError::Violation(violation));
        }
        (session.last_batch, session.through) = (batch.sequence, batch.through);
        self.update_durable(&batch);
        self.token.on_batch(&batch);
        for item in &batch.items {
            match item {
                StreamItem::Page(page) => _ = self.pending_fetches.remove(page.page),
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

    /// Returns whether `incarnation` is a member of the cluster as of the snapshot.
    #[must_use]
    pub fn is_alive(&self, incarnation: Incarnation) -> bool {
        self.cache.members().contains_key(&incarnation)
    }
}

/// Performs the checks that decoding cannot: each page in `batch` was requested, is complete,
/// appears once, and has deltas only for itself.
fn is_valid_batch(batch: &Batch, is_requested: impl Fn(PageNumber) -> bool) -> bool {
    let mut seen = Vec::new();
    for item in &batch.items {
        if let StreamItem::Page(fetched) = item {
            if !is_requested(fetched.page) || !is_well_formed(fetched) {
                return false;
            }
            seen.push(fetched.page);
        }
    }
    seen.sort_unstable();
    seen.is_sorted_by(|a, b| a < b)
}

fn is_well_formed(fetched: &FetchedPage) -> bool {
    let is_complete = match &fetched.content {
        PageContent::Zero => true,
        PageContent::Bytes(bytes) => bytes.len() == PAGE_BYTES,
    };
    let mut written = fetched.deltas.iter().flat_map(|delta| delta.writes.pages());
    is_complete && fetched.base <= fetched.held_from && written.all(|page| page == fetched.page)
}
