//! The station's side of the transactional protocol: its session with the leader, its page cache
//! and its current transaction.
//!
//! ```text
//!                connected          Welcome                  final rejection
//!   Disconnected ---------> Opening --------> Active           +--> Rejected
//!          ^                   |                |              |
//!          +-- disconnected ---+----------------+--------------+
//!
//!   Active:  begin --> running --> (miss --> running)* --> commit --> result --> finish_commit
//!                         |                                  |
//!                         +--> abort                         +--> after a reconnect, the commit
//!                                                                 is resent with the same id
//! ```
//!
//! The caller owns the page memory and passes it to the methods that modify it. No page that a
//! transaction may have read is modified between [`begin`](Station::begin) and
//! [`finish_commit`](Station::finish_commit) or [`abort`](Station::abort).
//!
//! **Invariants**
//! 1. Batch sequence numbers have no gaps.
//! 2. Messages from an older term or generation have no effect.
//! 3. A transaction is reported as `Committed` or `Rejected` at most once. It is reported as
//!    `Unknown` only if the leader removed this incarnation while the request was in flight.

mod cache;
mod dirty;
mod durability;
mod eviction;
mod overlay;
mod pages;
mod pipeline;
mod prefetch;
mod priority_token;
mod send_queue;
mod session;
mod subscriptions;
mod whole_pages;

use std::collections::BTreeMap;

use crate::page_set::PageSet;
use crate::state_hash::Unhashed;
use crate::{Span, Time};
use cache::Cache;
use dirty::DirtyPages;
pub use pages::{InstallPages, PageMemory};
use pipeline::Pipeline;
use plurix_wire::message::{
    Commit, CommitRejection, IncarnationTag, Member, PageCacheLines, Request, SessionRejection,
    ToLeader, Welcome,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{
    CommitId, CommitNumber, CommitSequence, Generation, Incarnation, PageNumber, Snooping,
    StationId, StreamSequence, Term, WriteSet,
};
use prefetch::ReadAheadWindow;
use priority_token::PriorityToken;
use send_queue::{PendingCommit, SendQueue};
pub use session::StreamError;
pub use whole_pages::WholePages;

/// Configuration of a [`Station`].
#[derive(Debug, Clone)]
pub struct Settings {
    /// The required station id. If `None`, the station requests its previous id and accepts a new
    /// one if that id is taken.
    pub station: Option<StationId>,
    /// Whether the station is an observer, which runs no tasks.
    pub observer: bool,
    /// See [`Join::process`](plurix_wire::message::Join::process).
    pub process: u64,
    /// Maximum interval between heartbeats. It is reduced to a quarter of the leader's failure
    /// timeout if that is shorter.
    pub heartbeat_interval: Span,
    /// The connection is closed if nothing is received from the leader for this long.
    pub leader_timeout: Span,
    /// Maximum number of bytes of queued updates before they are merged.
    pub queue_bytes_max: usize,
    /// Maximum number of pages per fetch when misses are sequential. 1 disables read-ahead.
    pub read_ahead: u32,
    /// Maximum number of cached pages between transactions.
    pub cache_pages_max: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            station: None,
            observer: false,
            process: 0,
            heartbeat_interval: Span::from_millis(100),
            leader_timeout: Span::from_millis(2_000),
            queue_bytes_max: 8 << 20,
            read_ahead: 256,
            cache_pages_max: usize::MAX,
        }
    }
}

/// The state of the session with the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum State {
    /// There is no connection to the leader.
    Disconnected,
    /// A join or resume request awaits the leader's reply.
    Opening,
    /// The station is a member of the cluster.
    Active,
    /// The leader rejected the session. The caller decides whether to retry.
    Rejected(SessionRejection),
}

/// The result of [`Station::miss`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Miss {
    /// The page has been requested. The transaction must wait for it.
    Pending,
    /// The page is now in memory.
    Installed,
    /// The leader's version store no longer covers the transaction's snapshot. The transaction must
    /// be retried.
    SnapshotTooOld,
    /// The incarnation has ended. The transaction must be aborted.
    SessionLost,
}

/// The outcome of a commit request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The transaction committed with this commit number.
    Committed(CommitNumber),
    /// The leader rejected the commit. The transaction must be retried.
    Rejected(CommitRejection),
    /// The incarnation ended before the request was sent, so the transaction did not commit.
    SessionLost,
    /// The incarnation ended while the request was in flight. The transaction may or may not have
    /// committed.
    Unknown,
}

/// The leader's reply to a commit request.
type CommitResult = Result<CommitNumber, CommitRejection>;

impl From<CommitResult> for Outcome {
    fn from(result: CommitResult) -> Self {
        match result {
            Ok(number) => Self::Committed(number),
            Err(reason) => Self::Rejected(reason),
        }
    }
}

/// The state machine of one station.
#[derive(Debug, Clone, Hash)]
pub struct Station {
    settings: Unhashed<Settings>,
    state: State,
    /// The id to request when joining: the configured id, or else the previous one.
    preferred_id: Option<StationId>,
    session: Option<Session>,
    /// The generation and commit that the previous incarnation reached.
    last_seen: (Generation, CommitNumber),
    /// Size of the heap, which is the same for all incarnations.
    heap_bytes: Option<u64>,
    /// The snooping mode announced by the leader.
    snooping: Unhashed<Snooping>,
    cache: Cache,
    send_queue: SendQueue,
    transaction: Transaction,
    pipeline: Pipeline,
    /// Pages that have been requested but have not arrived.
    pending_fetches: PageSet,
    dirty: DirtyPages,
    /// The page that the running transaction is waiting for.
    missed_page: Option<PageNumber>,
    read_ahead_window: ReadAheadWindow,
    /// Number of pages installed for the running or most recent transaction.
    pages_installed: Unhashed<usize>,
    /// The latest commit known to survive a power failure.
    durable: CommitNumber,
    /// The generation that `durable` refers to.
    durable_generation: Generation,
    /// The commit for which a durability notification is outstanding. The request is repeated in
    /// later sessions.
    durable_request: Option<CommitNumber>,
    token: PriorityToken,
    last_received: Unhashed<Time>,
    last_heartbeat: Unhashed<Time>,
    /// When statistics were last sent to the leader.
    last_stats_report: Unhashed<Time>,
    /// The heartbeat interval of the current session.
    heartbeat_interval: Unhashed<Span>,
    /// The cluster's failure timeout, once the leader has announced it.
    failure_timeout: Unhashed<Span>,
}

/// Session state of the current incarnation.
#[derive(Debug, Clone, Hash)]
struct Session {
    station: StationId,
    incarnation: Incarnation,
    term: Term,
    generation: Generation,
    last_batch: StreamSequence,
    /// The commit up to which the latest received batch reports changes (its `through` field).
    through: CommitNumber,
    /// Sequence number of the latest commit request.
    sequence: CommitSequence,
    /// The leader may discard the outcomes of requests up to and including this one.
    acknowledged: CommitSequence,
    /// Maximum number of unacknowledged outcomes that the leader retains.
    in_flight_max: u32,
}

/// The state of the station's current transaction.
#[derive(Debug, Clone, Default, Hash)]
enum Transaction {
    #[default]
    None,
    Running,
    /// The incarnation ended while the transaction was running.
    Doomed,
    Committing(PendingCommit),
    /// The incarnation ended while the commit was in flight. Holds the outcome, as far as it is
    /// known.
    Decided(Outcome),
}

impl Transaction {
    /// Returns the transaction's commit request, if it is in flight.
    fn committing(&self) -> Option<&PendingCommit> {
        match self {
            Self::Committing(submitted) => Some(submitted),
            _ => None,
        }
    }
}

impl Station {
    /// Creates a disconnected station.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        let queue_bytes_max = settings.queue_bytes_max;
        Self {
            preferred_id: settings.station,
            heartbeat_interval: Unhashed(settings.heartbeat_interval),
            failure_timeout: Unhashed(settings.leader_timeout),
            settings: Unhashed(settings),
            state: State::Disconnected,
            session: None,
            last_seen: Default::default(),
            heap_bytes: None,
            snooping: Unhashed::default(),
            cache: Cache::new(CommitNumber(0), &[], Vec::new(), queue_bytes_max),
            send_queue: SendQueue::default(),
            transaction: Transaction::None,
            pipeline: Pipeline::default(),
            pending_fetches: PageSet::default(),
            dirty: DirtyPages::default(),
            missed_page: None,
            read_ahead_window: ReadAheadWindow::default(),
            pages_installed: Unhashed(0),
            durable: CommitNumber(0),
            durable_generation: Generation(0),
            durable_request: None,
            token: PriorityToken::default(),
            last_received: Unhashed::default(),
            last_heartbeat: Unhashed::default(),
            last_stats_report: Unhashed::default(),
        }
    }

    /// Returns the state of the session.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// Returns the next message to send to the leader. The message is borrowed because the station
    /// retains commit requests until their results arrive.
    pub fn poll(&mut self) -> Option<&ToLeader> {
        let committing = self.transaction.committing();
        let pipeline = &self.pipeline;
        self.send_queue.pop(|sequence| match committing {
            Some(pending) if pending.commit().sequence == sequence => Some(pending),
            Some(_) => None,
            None => pipeline.get(sequence),
        })
    }

    /// Returns the current incarnation, or `None` if the station has not joined.
    #[must_use]
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.session.as_ref().map(|session| session.incarnation)
    }

    /// Returns the station's id, or `None` if the station has not joined.
    #[must_use]
    pub fn station(&self) -> Option<StationId> {
        self.session.as_ref().map(|session| session.station)
    }

    /// Returns the size of the heap in bytes, or `None` before the first join.
    #[must_use]
    pub fn heap_bytes(&self) -> Option<u64> {
        self.heap_bytes
    }

    /// Returns how the page servers snoop on page transfers within a team.
    #[must_use]
    pub fn snooping(&self) -> Snooping {
        *self.snooping
    }

    /// Returns the current heap generation, or `None` if the station has not joined.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.session.as_ref().map(|session| session.generation)
    }

    /// Returns the commit number of the station's current snapshot.
    #[must_use]
    pub fn snapshot(&self) -> CommitNumber {
        self.cache.snapshot()
    }

    /// Returns the id that the next commit request will use, or `None` if the station has not
    /// joined.
    #[must_use]
    pub fn next_commit_id(&self) -> Option<CommitId> {
        let session = self.session.as_ref()?;
        Some(CommitId::new(session.incarnation, session.sequence.next()))
    }

    /// Returns the members of the cluster as of the snapshot.
    #[must_use]
    pub fn members(&self) -> &BTreeMap<Incarnation, Member> {
        self.cache.members()
    }

    /// Returns the number of pages that the station holds.
    #[must_use]
    pub fn pages_held(&self) -> usize {
        self.cache.held_count()
    }

    /// Returns the size in bytes of the updates and pages that are queued but not yet applied. Used
    /// by test oracles.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.cache.queued_bytes()
    }

    /// Returns the number of fetched pages that are still in the update queue. Used by test
    /// oracles.
    #[must_use]
    pub fn pages_queued(&self) -> usize {
        self.cache.pages_queued()
    }

    /// Begins a transaction and returns its snapshot.
    ///
    /// Memory first advances to the latest snapshot received, with the writes of pipelined commits
    /// on top. Returns `None` if the station is not a member, or if a pipelined commit
    /// [conflicts](Self::has_pipeline_conflict) with that snapshot.
    ///
    /// # Panics
    /// If a transaction is already running.
    pub fn begin(&mut self, memory: &mut impl PageMemory) -> Option<CommitNumber> {
        assert!(self.is_between_transactions(), "a transaction is running");
        self.session.as_ref()?;
        self.cache.unwatch();
        self.apply_updates(memory);
        if self.has_pipeline_conflict() {
            return None;
        }
        self.trim(memory);
        *self.pages_installed = 0;
        self.transaction = Transaction::Running;
        Some(self.cache.snapshot())
    }

    /// Requests the commit of the running transaction. No pipelined commit may be in flight.
    pub fn commit(&mut self, reads: Vec<PageCacheLines>, writes: WriteSet) {
        match self.transaction {
            Transaction::Running => {}
            Transaction::Doomed => return,
            _ => panic!("no transaction is running"),
        }
        let is_drained = self.pipeline.is_empty();
        assert!(is_drained, "commits are in flight; use `submit`");
        self.token.on_commit();
        let snapshot = match mutant::triggers(Mutant::EarlySnapshot) {
            true => self.cache.through(),
            false => self.cache.snapshot(),
        };
        let submitted = self.new_commit(snapshot, None, reads, writes);
        self.transaction = Transaction::Committing(submitted);
    }

    /// Builds the next commit request and queues it for sending. The caller must store the result.
    fn new_commit(
        &mut self,
        snapshot: CommitNumber,
        follows: Option<CommitSequence>,
        reads: Vec<PageCacheLines>,
        writes: WriteSet,
    ) -> PendingCommit {
        let session = self.session.as_mut().expect("a transaction has a session");
        session.sequence = session.sequence.next();
        let (tag, sequence) = (session.tag(), session.sequence);
        let mut commit = Commit {
            acknowledged: session.acknowledged,
            follows,
            reads,
            ..Commit::new(sequence, snapshot, writes)
        };
        self.dirty.divide(&mut commit);
        self.send_commit(sequence);
        PendingCommit::new(tag, commit)
    }

    fn is_between_transactions(&self) -> bool {
        matches!(self.transaction, Transaction::None)
    }

    /// Returns whether the outcome of the commit is known, so that
    /// [`finish_commit`](Self::finish_commit) may be called.
    #[must_use]
    pub fn has_commit_result(&self) -> bool {
        match &self.transaction {
            Transaction::Committing(it) => self.cache.commit_result(it.commit().sequence).is_some(),
            Transaction::Doomed | Transaction::Decided(_) => true,
            Transaction::None | Transaction::Running => false,
        }
    }

    /// Ends the committing transaction and returns its outcome. Memory advances to the new
    /// snapshot.
    ///
    /// # Panics
    /// If the commit result has not arrived.
    pub fn finish_commit(&mut self, memory: &mut impl PageMemory) -> Outcome {
        let outcome = match std::mem::take(&mut self.transaction) {
            Transaction::Doomed => {
                memory.rollback();
                Outcome::SessionLost
            }
            Transaction::Decided(outcome) => {
                memory.rollback();
                outcome
            }
            Transaction::Committing(pending) => self.apply_result(pending.commit(), memory).into(),
            Transaction::None | Transaction::Running => panic!("no commit was requested"),
        };
        self.trim(memory);
        outcome
    }

    fn apply_result(&mut self, commit: &Commit, memory: &mut impl PageMemory) -> CommitResult {
        let session = self.session.as_mut().expect("a transaction has a session");
        session.acknowledged = commit.sequence;
        if let Some(result) = self.cache.take_sole_result() {
            match result {
                Ok(_) => self.dirty.keep_writes(commit, memory),
                Err(_) => memory.rollback(),
            }
            return result;
        }
        let result = if mutant::triggers(Mutant::LoseMerge) {
            memory.rollback();
            let empty = Commit::new(commit.sequence, commit.snapshot, WriteSet::EMPTY);
            self.cache.apply(memory, Some(&empty))
        } else {
            // Updates ordered before this commit may overwrite its writes, so `apply` reapplies the
            // writes at their position in the commit order.
            match self.cache.commit_result(commit.sequence) {
                Some(Ok(_)) => self.dirty.keep_writes(commit, memory),
                _ => memory.rollback(),
            }
            self.cache.apply(memory, Some(commit))
        };
        result.expect("finish_commit called before the result arrived")
    }

    /// Rolls back the running transaction. Read-only transactions also end this way.
    pub fn abort(&mut self, memory: &mut impl PageMemory) {
        self.abort_without_trim(memory);
        self.trim(memory);
    }

    /// Like [`abort`](Self::abort), but evicts no pages.
    fn abort_without_trim(&mut self, memory: &mut impl PageMemory) {
        let is_running = matches!(self.transaction, Transaction::Running | Transaction::Doomed);
        debug_assert!(is_running);
        memory.rollback();
        self.transaction = Transaction::None;
        self.missed_page = None;
    }

    /// Abandons the transaction, even if its commit is in flight. The outcome is never reported, so
    /// the station must not begin another transaction.
    pub fn abandon_transaction(&mut self, memory: &mut impl PageMemory) {
        memory.rollback();
        let abandoned = std::mem::take(&mut self.transaction);
        if let Transaction::Committing(submitted) = abandoned {
            self.dirty.abandon(submitted);
        }
    }

    /// Queues a request if the session is active, and drops it otherwise. Requests that are still
    /// needed are resent when the session resumes.
    fn request(&mut self, request: Request) {
        if let (State::Active, Some(session)) = (self.state, &self.session) {
            let message = ToLeader::Request(session.tag(), request);
            self.send_queue.push(message);
        }
    }

    /// Queues an in-flight commit request for sending or resending.
    fn send_commit(&mut self, sequence: CommitSequence) {
        if matches!(self.state, State::Active) {
            self.send_queue.push_commit(sequence);
        }
    }
}

impl Session {
    fn tag(&self) -> IncarnationTag {
        IncarnationTag::new(self.incarnation, self.generation)
    }

    fn new(welcome: &Welcome) -> Self {
        Self {
            station: welcome.station,
            incarnation: welcome.incarnation,
            term: welcome.term,
            generation: welcome.generation,
            last_batch: StreamSequence(0),
            through: welcome.through,
            sequence: CommitSequence(0),
            acknowledged: CommitSequence(0),
            in_flight_max: welcome.in_flight_max.max(1),
        }
    }
}
