//! A station: its session with the leader, the pages it holds, and the one transaction it runs.
//!
//! ```text
//!            connected          Welcome                  refused for good
//!   Waiting ----------> Opening --------> Active           +--> Ended
//!      ^                   |                |              |
//!      +-- disconnected ---+----------------+--------------+
//!
//!   Active:  begin --> running --> (miss --> running)* --> commit --> answered --> settle
//!                         |                                  |
//!                         +--> abort                         +--> the connection may be lost and
//!                                                                 resumed; the same id is sent again
//! ```
//!
//! The memory that holds the pages is the caller's; it is lent to the calls that change it. Between
//! [`begin`](Station::begin) and [`finish_commit`](Station::settle) or [`abort`](Station::abort) no page
//! that a transaction can have seen is changed.
//!
//! **Invariants**: stream sequences are dense; messages of an older term or generation change
//! nothing; a transaction is answered `Committed` or `Rejected` at most once, and `Unknown` only if
//! the leader dropped this incarnation while the request was under way.

mod cache;
mod commit_token;
mod dirty;
mod durability;
mod eviction;
mod follower_reads;
mod overlay;
mod pages;
mod pipeline;
mod prefetch;
mod send_queue;
mod session;
mod subscriptions;

use std::collections::BTreeMap;

use crate::page_set::PageSet;
use crate::state_hash::Unhashed;
use crate::{Span, Time};
use cache::Cache;
use commit_token::CommitToken;
use dirty::DirtyPages;
use follower_reads::FollowerReads;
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
use send_queue::{PendingCommit, SendQueue};
pub use session::StreamError;

/// Wishes and bounds of a station.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The number it wants, if any; it is given no other. A station without a wish asks for the
    /// number that it had last, and takes another if somebody else has that by now.
    pub station: Option<StationId>,
    /// It runs no activities.
    pub observer: bool,
    /// See [`Join::process`](plurix_wire::message::Join::process).
    pub process: u64,
    /// It says something at least this often, or four times in the silence that the leader bears if
    /// that is shorter.
    pub heartbeat_interval: Span,
    /// A leader silent for longer is given up, and the connection with it.
    pub leader_timeout: Span,
    /// Bytes of changes that may wait before they are merged.
    pub queue_bytes_max: usize,
    /// Most pages fetched ahead when misses are sequential; 1 for none.
    pub read_ahead: u32,
    /// Pages that the station has between transactions, at most.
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

/// Where the session stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum State {
    /// There is no connection.
    Disconnected,
    /// The leader has been asked to begin or resume the session.
    Opening,
    /// The station is a member.
    Active,
    /// The leader wants no session with this station; the caller decides what now.
    Rejected(SessionRejection),
}

/// What became of a missing page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Miss {
    /// It has been asked for; wait.
    Pending,
    /// It is in memory.
    Installed,
    /// The history no longer reaches back to the transaction's snapshot: run it again.
    SnapshotTooOld,
    /// The incarnation ended; the transaction must be given up.
    SessionLost,
}

/// What became of a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// It is in the heap, at this number.
    Committed(CommitNumber),
    /// It is not; run it again.
    Rejected(CommitRejection),
    /// The incarnation ended before the request was sent: it is not in the heap.
    SessionLost,
    /// The incarnation ended while the request was under way: it may or may not be in the heap.
    Unknown,
}

/// What the leader says to a commit.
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
    /// What it asks for when it joins: the number it wants, else the one that it had last.
    preferred_id: Option<StationId>,
    session: Option<Session>,
    /// Generation and commit that the last life had come to.
    last_seen: (Generation, CommitNumber),
    /// Size of the heap, which is the same in every life.
    heap_bytes: Option<u64>,
    /// As the leader has told it.
    snooping: Unhashed<Snooping>,
    cache: Cache,
    send_queue: SendQueue,
    transaction: Transaction,
    pipeline: Pipeline,
    /// Pages asked for that have not arrived.
    pending_fetches: PageSet,
    follower_reads: FollowerReads,
    dirty: DirtyPages,
    /// What the running transaction waits for.
    missed_page: Option<PageNumber>,
    read_ahead_window: ReadAheadWindow,
    /// Pages put into memory for the running transaction, or the last one.
    pages_installed: Unhashed<usize>,
    /// The newest commit known to survive a loss of power.
    durable: CommitNumber,
    /// The generation in which that was learnt.
    durable_generation: Generation,
    /// The leader is asked about this one, in this session or the next.
    durable_request: Option<CommitNumber>,
    token: CommitToken,
    last_received: Unhashed<Time>,
    last_heartbeat: Unhashed<Time>,
    /// When it last told of itself.
    last_stats_report: Unhashed<Time>,
    /// Something is to be said this often in this session.
    heartbeat_interval: Unhashed<Span>,
    /// The cluster's failure timeout, once the leader has announced it.
    failure_timeout: Unhashed<Span>,
}

/// What the leader told of the current incarnation.
#[derive(Debug, Clone, Hash)]
struct Session {
    station: StationId,
    incarnation: Incarnation,
    term: Term,
    generation: Generation,
    last_batch: StreamSequence,
    /// The stream has told of everything up to here.
    through: CommitNumber,
    /// The newest request.
    sequence: CommitSequence,
    /// No outcome is needed up to here.
    acknowledged: CommitSequence,
    /// So many outcomes the leader remembers.
    in_flight_max: u32,
}

/// The one transaction of a station.
#[derive(Debug, Clone, Hash)]
enum Transaction {
    None,
    Running,
    /// The incarnation under it ended.
    Doomed,
    Committing(PendingCommit),
    /// The incarnation ended with the request under way; this is known of it.
    Decided(Outcome),
}

impl Station {
    /// A station that has no connection yet.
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
            follower_reads: FollowerReads::default(),
            dirty: DirtyPages::default(),
            missed_page: None,
            read_ahead_window: ReadAheadWindow::default(),
            pages_installed: Unhashed(0),
            durable: CommitNumber(0),
            durable_generation: Generation(0),
            durable_request: None,
            token: CommitToken::default(),
            last_received: Unhashed::default(),
            last_heartbeat: Unhashed::default(),
            last_stats_report: Unhashed::default(),
        }
    }

    /// Where the session stands.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// The next message for the leader, lent to be encoded: a commit stays here until it is
    /// answered.
    pub fn poll(&mut self) -> Option<&ToLeader> {
        let (transaction, pipeline) = (&self.transaction, &self.pipeline);
        self.send_queue.pop(|sequence| match transaction {
            Transaction::Committing(submitted) => {
                Some(submitted).filter(|submitted| submitted.commit().sequence == sequence)
            }
            _ => pipeline.get(sequence),
        })
    }

    /// This life, once the leader has given it.
    #[must_use]
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.session.as_ref().map(|session| session.incarnation)
    }

    /// This station's number, once the leader has given it.
    #[must_use]
    pub fn station(&self) -> Option<StationId> {
        self.session.as_ref().map(|session| session.station)
    }

    /// Size of the heap in bytes, once the leader has told it.
    #[must_use]
    pub fn heap_bytes(&self) -> Option<u64> {
        self.heap_bytes
    }

    /// How the leader hears what stations of a team send each other.
    #[must_use]
    pub fn snooping(&self) -> Snooping {
        *self.snooping
    }

    /// The generation this incarnation lives in, once the leader has told it.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.session.as_ref().map(|session| session.generation)
    }

    /// The commit at which the station sees the heap.
    #[must_use]
    pub fn snapshot(&self) -> CommitNumber {
        self.cache.snapshot()
    }

    /// The id under which the next transaction that changes something asks to commit, once the
    /// leader has given this life.
    #[must_use]
    pub fn next_commit_id(&self) -> Option<CommitId> {
        self.session
            .as_ref()
            .map(|session| CommitId::new(session.incarnation, session.sequence.next()))
    }

    /// Who lives as of the snapshot.
    #[must_use]
    pub fn members(&self) -> &BTreeMap<Incarnation, Member> {
        self.cache.members()
    }

    /// How many pages the station holds.
    #[must_use]
    pub fn pages_held(&self) -> usize {
        self.cache.held_count()
    }

    /// Bytes of changes and pages that wait to be applied. For oracles.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.cache.queued_bytes()
    }

    /// How many pages have been served and wait for their place in the stream. For oracles.
    #[must_use]
    pub fn pages_queued(&self) -> usize {
        self.cache.pages_queued()
    }

    /// Begins a transaction: brings memory to the newest snapshot that has arrived, with the changes
    /// of what is in flight on top. `None` while the station is no member, or what is in flight
    /// [clashes](Self::has_pipeline_conflict) with that.
    ///
    /// # Panics
    /// If a transaction is running.
    pub fn begin(&mut self, memory: &mut impl PageMemory) -> Option<CommitNumber> {
        assert!(
            matches!(self.transaction, Transaction::None),
            "one transaction at a time"
        );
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

    /// Asks the leader to commit the running transaction, with nothing else in flight.
    pub fn commit(&mut self, reads: Vec<PageCacheLines>, writes: WriteSet) {
        match self.transaction {
            Transaction::Doomed => {}
            Transaction::Running => {
                self.token.on_commit();
                let mut snapshot = self.cache.snapshot();
                if mutant::triggers(Mutant::EarlySnapshot) {
                    snapshot = self.cache.through();
                }
                let session = self
                    .session
                    .as_mut()
                    .expect("a transaction runs in a session");
                assert!(self.pipeline.is_empty(), "it would have to follow");
                session.sequence = session.sequence.next();
                let (sequence, acknowledged) = (session.sequence, session.acknowledged);
                let commit = Commit {
                    sequence,
                    acknowledged,
                    snapshot,
                    follows: None,
                    dirty: Vec::new(),
                    reads,
                    writes,
                };
                let submitted = PendingCommit::new(session.tag(), commit, self.dirty.coherence);
                self.transaction = Transaction::Committing(submitted);
                self.send_commit(sequence);
            }
            _ => panic!("no transaction is running"),
        }
    }

    /// Whether [`finish_commit`](Self::finish_commit) has something to return.
    #[must_use]
    pub fn has_commit_result(&self) -> bool {
        match &self.transaction {
            Transaction::Committing(submitted) => self
                .cache
                .commit_result(submitted.commit().sequence)
                .is_some(),
            Transaction::Doomed | Transaction::Decided(_) => true,
            Transaction::None | Transaction::Running => false,
        }
    }

    /// Ends the transaction that was asked to commit; memory is then as of the new snapshot.
    ///
    /// # Panics
    /// If there is no answer yet.
    pub fn finish_commit(&mut self, memory: &mut impl PageMemory) -> Outcome {
        let outcome = match std::mem::replace(&mut self.transaction, Transaction::None) {
            Transaction::Doomed => {
                memory.rollback();
                Outcome::SessionLost
            }
            Transaction::Decided(outcome) => {
                memory.rollback();
                outcome
            }
            Transaction::Committing(submitted) => {
                self.apply_commit_result(submitted.commit(), memory).into()
            }
            Transaction::None | Transaction::Running => panic!("nothing was asked to commit"),
        };
        self.trim(memory);
        outcome
    }

    fn apply_commit_result(
        &mut self,
        commit: &Commit,
        memory: &mut impl PageMemory,
    ) -> CommitResult {
        let session = self
            .session
            .as_mut()
            .expect("a commit is answered in its session");
        session.acknowledged = commit.sequence;
        match self.cache.take_sole_result() {
            Some(result) => {
                match result {
                    Ok(_) => memory.finish(),
                    Err(_) => memory.rollback(),
                }
                result
            }
            None => {
                if mutant::triggers(Mutant::LoseMerge) {
                    memory.rollback();
                    let writes = WriteSet::default();
                    let empty = Commit {
                        writes,
                        ..commit.clone()
                    };
                    let result = self.cache.apply(memory, Some(&empty));
                    return result.expect("settled before the answer came");
                }
                // What others changed before it goes over its own bytes, which are put there again in their place.
                match self.cache.commit_result(commit.sequence) {
                    Some(Ok(_)) => memory.finish(),
                    _ => memory.rollback(),
                }
                let result = self.cache.apply(memory, Some(commit));
                result.expect("settled before the answer came")
            }
        }
    }

    /// Ends the running transaction without a trace; also one that has only read.
    pub fn abort(&mut self, memory: &mut impl PageMemory) {
        self.abort_without_trim(memory);
        self.trim(memory);
    }

    /// As [`abort`](Self::abort), and keeps every page that the transaction has touched.
    fn abort_without_trim(&mut self, memory: &mut impl PageMemory) {
        debug_assert!(matches!(
            self.transaction,
            Transaction::Running | Transaction::Doomed
        ));
        memory.rollback();
        self.transaction = Transaction::None;
        self.missed_page = None;
    }

    /// Gives up the transaction, even while it commits: what becomes of it is never learnt, so the
    /// station must not begin another.
    pub fn abandon_transaction(&mut self, memory: &mut impl PageMemory) {
        memory.rollback();
        let abandoned = std::mem::replace(&mut self.transaction, Transaction::None);
        if let Transaction::Committing(submitted) = abandoned {
            self.dirty.abandon(submitted);
        }
    }

    /// Says something within the session; what is said without one is said again after a resume.
    fn request(&mut self, request: Request) {
        if let (State::Active, Some(session)) = (self.state, &self.session) {
            self.send_queue.push(ToLeader::Request(
                IncarnationTag::new(session.incarnation, session.generation),
                request,
            ));
        }
    }

    /// Sends a commit under way, for the first time or again.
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
