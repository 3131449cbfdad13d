//! The leader's state machine. It orders commits, serves pages, and streams changes to the
//! stations.
//!
//! ```text
//!              Event                                        Command
//!  Message  --+                                        +--> Append(record)  in order, before any
//!  Closed   --+--> session --> commit: admit, reserve, |                    later batch is pulled
//!  Logged   --+               validate, number, apply  +--> Send(welcome, refusal, ...)
//!  LogSpace --+            \-> fetch, drop, heartbeat  +--> Close
//!  Durable  --+            \-> durable                 +--> Sync
//!  Loaded   --+                                        +--> Load
//!  Tick     --+
//!                     flushable() --> batch(connection)    pulled when the driver can send
//! ```
//!
//! The driver executes all commands before it pulls batches. By then each [`Command::Append`] has
//! reached the log buffer, which survives a process crash. With [`Durability::Durable`], the driver
//! also reports [`Event::Logged`] once the record is on disk, and the leader sends nothing that
//! reveals the commit before that.
//!
//! **Invariants**
//! 1. Commit numbers have no gaps.
//! 2. A commit number is assigned only if the log has space for the commit's record.
//! 3. Batches reveal no commit newer than `logged`.
//! 4. Each member is notified of joins and departures in log order.

mod batching;
mod checkpoint;
mod collapsed_backlog;
mod commit;
mod commit_token;
mod conflict_counts;
mod discard;
mod durability;
mod follower_reads;
mod introspection;
mod invalidate;
mod members;
mod outcomes;
mod pages;
mod parked;
mod pipeline;
mod replay;
mod session;
mod settings;
mod snooping;
mod state_encoding;
mod team_checkpoint;
mod team_checkpoint_wal;
mod update_stream;
mod version_store;
mod watch;

use std::collections::VecDeque;
use std::sync::Arc;

use plurix_wire::message::{Member, SessionRejection, Status, ToLeader, ToStation, Violation};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::server_membership::Servers;
use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{
    CheckpointStrategy, CommitNumber, Durability, Generation, Incarnation, PageBytes, PageNumber,
    Term,
};

use crate::state_hash::{Unhashed, Unordered};
use crate::{ConnectionId, Span, Time};
use checkpoint::CheckpointState;
pub use checkpoint::{CheckpointSettings, CollectedPage};
use commit_token::CommitToken;
use conflict_counts::ConflictCounts;
use invalidate::InvalidateState;
use members::Members;
use pages::{FramePool, PageTable, Slot};
use parked::ParkedMessages;
pub use replay::ReplayError;
pub use settings::{FROZEN_BYTES_MIN, Settings};
use snooping::SnoopCache;
pub use snooping::SnoopedPage;
pub use state_encoding::StateError;
use team_checkpoint::TeamCheckpoints;
use team_checkpoint_wal::TeamWalWriter;
use update_stream::BatchContext;
use version_store::VersionStore;

/// An input to the [`Leader`].
#[derive(Debug)]
pub enum Event {
    /// A message arrived on this connection.
    Message(ConnectionId, ToLeader),
    /// A part of a message arrived on this connection. On a slow link, a large commit can delay
    /// the heartbeats after it for longer than the failure timeout.
    Receiving(ConnectionId),
    /// A connection was closed.
    Closed {
        /// The closed connection.
        connection: ConnectionId,
        /// Whether the way the connection closed proves that the peer's process has exited.
        process_exited: bool,
    },
    /// The log is on disk, or replicated to a quorum, up to and including this commit.
    Logged(CommitNumber),
    /// All commits up to and including this one will survive a power failure, usually because a
    /// [`Command::Sync`] has completed. Not required with [`Durability::Durable`].
    Durable(CommitNumber),
    /// The log is guaranteed to have space for one record of this many bytes.
    LogSpace(u64),
    /// The deadline returned by [`Leader::next_timeout`] has passed.
    Tick,
    /// The checkpoint in progress is now on disk.
    Checkpointed,
    /// The checkpoint in progress could not be written.
    CheckpointFailed {
        /// Error message for the clients that requested the checkpoint.
        reason: String,
    },
    /// A [`Command::Load`] has completed.
    Loaded {
        /// The page that was read.
        page: PageNumber,
        /// The page's contents in the latest checkpoint.
        bytes: Arc<PageBytes>,
    },
    /// The driver has snooped these pages from the traffic between stations.
    Snooped(Vec<SnoopedPage>),
}

/// An action that the driver must perform for the [`Leader`]. The driver must preserve the order of
/// commands.
#[derive(Debug, Clone, PartialEq, Hash)]
pub enum Command {
    /// Append this record to the log, then report the remaining [`Event::LogSpace`].
    Append(Record),
    /// Start flushing the log to disk in the background, and report [`Event::Durable`] on
    /// completion. At most one sync is outstanding.
    Sync,
    /// Start a checkpoint of all records appended so far, fetch its pages with [`Leader::collect`],
    /// and report [`Event::Checkpointed`] or [`Event::CheckpointFailed`].
    BeginCheckpoint {
        /// The stamp of the last record that the checkpoint includes.
        position: Stamp,
        /// Leader state to store with the pages, for [`Leader::start_from`].
        state: Vec<u8>,
        /// How the checkpoint obtains its pages.
        strategy: CheckpointStrategy,
        /// Percentage of the pages that did not have to be requested from stations, or `None` if
        /// not applicable.
        snooped_percent: Option<u8>,
    },
    /// Read a page from the latest checkpoint on disk and report [`Event::Loaded`]. The driver may
    /// handle other events in the meantime.
    ///
    /// If the read fails, the driver must end this term. No station has seen the corrupt data, and
    /// the next leader starts from a checkpoint that does not use the damaged file.
    Load {
        /// The page to read.
        page: PageNumber,
    },
    /// Roll the heap back to the latest checkpoint and discard this leader. A station has failed
    /// with the only copy of some commits' data, and other stations have seen part of those
    /// commits.
    RollBack,
    /// Reports that a failed station took the only copy of its last commits with it. No other
    /// station has seen those commits, so they are undone without a rollback of the heap.
    CommitsLost {
        /// The failed incarnation.
        incarnation: Incarnation,
        /// The first commit that was lost.
        first: CommitNumber,
    },
    /// Send this message on a connection.
    Send(ConnectionId, ToStation),
    /// Reply with [`Leader::status`], after filling in the fields that only the driver knows.
    SendStatus {
        /// The connection to reply on.
        connection: ConnectionId,
    },
    /// Reply with a description of the latest checkpoint.
    SendCheckpoint {
        /// The connection to reply on.
        connection: ConnectionId,
    },
    /// Flush and close a connection, and report no further events for it.
    Close {
        /// The connection to close.
        connection: ConnectionId,
    },
    /// Shut down gracefully: call [`Leader::log_shutdown`], execute the resulting commands, reply
    /// to the requester, and exit.
    Shutdown {
        /// The connection that requested the shutdown.
        connection: ConnectionId,
    },
}

/// The leader's state machine for one term.
#[derive(Debug, Clone, Hash)]
pub struct Leader {
    settings: Unhashed<Settings>,
    term: Term,
    generation: Generation,
    /// The commit at which each generation after the first began.
    rollback_points: Vec<(Generation, CommitNumber)>,
    last_commit: CommitNumber,
    /// The latest commit that may be revealed to stations.
    logged: CommitNumber,
    /// The latest commit that [`Event::Durable`] has reported as on disk.
    synced: CommitNumber,
    /// The latest commit covered by the sync in progress.
    syncing: Option<CommitNumber>,
    /// Size in bytes of the largest record that is guaranteed to fit in the log.
    log_space: u64,
    join_count: u32,
    /// Number of log records since the cluster was created.
    records: Unhashed<u64>,
    /// The page servers of the cluster. Empty if it is not replicated.
    servers: Unhashed<Servers>,
    pages: PageTable,
    versions: VersionStore,
    /// Reusable buffer for the before-image of the commit being applied.
    undo: Unhashed<Vec<u8>>,
    members: Members,
    parked: ParkedMessages,
    commands: VecDeque<Command>,
    /// Members that need a batch immediately.
    urgent: Unordered<Vec<Slot>>,
    /// Members whose next batch can be delayed until `lazy_due`.
    lazy: Unordered<Vec<Slot>>,
    lazy_due: Option<Unhashed<Time>>,
    /// Members that were removed at a commit that is not logged yet. They are still members in
    /// every snapshot that may be revealed.
    leaving: Vec<(CommitNumber, Member)>,
    /// Members whose queued replies cannot be sent until more of the log is confirmed.
    awaiting_log: Unordered<Vec<Slot>>,
    checkpointing: CheckpointState,
    team_checkpoints: TeamCheckpoints,
    /// At the start of the term, this server had the data of all commits up to this one.
    complete_through: CommitNumber,
    invalidation: InvalidateState,
    frame_pool: Unhashed<FramePool>,
    team_wal: Unhashed<TeamWalWriter>,
    snoop_cache: SnoopCache,
    token: CommitToken,
    next_tick: Unhashed<Time>,
    started: Unhashed<Time>,
    counters: Unhashed<Counters>,
    conflict_counts: Unhashed<ConflictCounts>,
    /// Set once this server has started its term. Until then it only replays records.
    is_leader: bool,
    stopping: bool,
}

/// Statistics for the leader as a whole, or for one member.
#[derive(Debug, Clone, Default)]
pub(crate) struct Counters {
    commits: u64,
    conflicts: u64,
    log_full: u64,
    fetches: u64,
    /// Largest number of rolled-back commits that any one station had seen.
    lost_commits: u64,
}

impl Leader {
    /// Creates a leader with an empty heap.
    ///
    /// To recover a heap, call [`start_from`](Self::start_from) if there is a checkpoint, then
    /// [`replay`](Self::replay) the log, then call [`start`](Self::start).
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        assert!(
            settings.stations_max <= u32::from(Slot::MAX),
            "stations_max exceeds the number of member slots"
        );
        Self {
            term: Term(0),
            generation: Generation(0),
            rollback_points: Vec::new(),
            last_commit: CommitNumber(0),
            logged: CommitNumber(0),
            synced: CommitNumber(0),
            syncing: None,
            log_space: 0,
            join_count: 0,
            records: Unhashed::default(),
            servers: Unhashed::default(),
            pages: PageTable::new(&settings),
            versions: VersionStore::new(CommitNumber(1), settings.version_store_bytes_max),
            undo: Unhashed::default(),
            members: Members::default(),
            parked: ParkedMessages::default(),
            commands: VecDeque::new(),
            urgent: Unordered::default(),
            lazy: Unordered::default(),
            lazy_due: None,
            leaving: Vec::new(),
            awaiting_log: Unordered::default(),
            checkpointing: CheckpointState::default(),
            team_checkpoints: TeamCheckpoints::default(),
            complete_through: CommitNumber(0),
            invalidation: InvalidateState::default(),
            frame_pool: Unhashed::default(),
            team_wal: Unhashed::default(),
            snoop_cache: SnoopCache::default(),
            token: CommitToken::default(),
            next_tick: Unhashed::default(),
            started: Unhashed::default(),
            counters: Unhashed::default(),
            conflict_counts: Unhashed::default(),
            is_leader: false,
            stopping: false,
            settings: Unhashed(settings),
        }
    }

    /// Handles one event.
    pub fn handle(&mut self, now: Time, event: Event) {
        if self.token.expire(now) {
            // Commits that waited for the token arrived before this event, so they go first.
            self.advance_token(now);
        }
        match event {
            Event::Message(connection, message) => self.handle_or_park(now, connection, message),
            Event::Receiving(connection) => {
                if let Some(slot) = self.members.find_by_connection(connection) {
                    self.members.record_contact(slot, now);
                }
            }
            Event::Closed {
                connection,
                process_exited,
            } => self.on_closed(now, connection, process_exited),
            Event::Logged(through) => self.on_logged(through),
            Event::Durable(through) => self.on_durable(now, through),
            Event::LogSpace(bytes) => self.log_space = bytes,
            Event::Tick => self.tick(now),
            Event::Checkpointed => self.on_checkpointed(now),
            Event::CheckpointFailed { reason } => self.on_checkpoint_failed(now, &reason),
            Event::Loaded { page, bytes } => self.on_loaded(now, page, bytes),
            Event::Snooped(pages) => {
                let limit = self.settings.snooped_pages_max;
                let pages = pages.into_iter();
                pages.for_each(|page| self.snoop_cache.insert(page, limit));
            }
        }
        if self.is_invalidate_mode() {
            self.finish_owner_failures(now);
            self.poll_full_recall(now);
        }
        self.advance_token(now);
        self.relieve_memory_pressure(now);
        self.send_recalls();
    }

    /// Returns the next command for the driver to execute.
    pub fn poll(&mut self) -> Option<Command> {
        let load = |page| Command::Load { page };
        let command = self.commands.pop_front();
        command.or_else(|| self.pages.next_load().map(load))
    }

    /// Returns whether [`poll`](Self::poll) would return a command. Building a batch or collecting
    /// a checkpoint can also queue commands, to load pages from disk.
    #[must_use]
    pub fn has_commands(&self) -> bool {
        !self.commands.is_empty() || self.pages.has_next_load()
    }

    /// Returns when the driver must next deliver [`Event::Tick`] and call
    /// [`flushable`](Self::flushable).
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        let due = [
            self.lazy_due.map(|due| *due),
            self.checkpoint_due(),
            self.token.due(),
            self.team_wal.due(),
        ];
        due.into_iter().flatten().fold(*self.next_tick, Time::min)
    }

    /// Returns the number of the latest commit.
    #[must_use]
    pub fn last_commit(&self) -> CommitNumber {
        self.last_commit
    }

    /// Returns the heap's current generation.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns the current term.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the number of log records since the cluster was created. The count is too low if the
    /// heap has a checkpoint from a version that did not count records.
    #[must_use]
    pub fn records(&self) -> u64 {
        *self.records
    }

    /// Returns the page servers of the cluster. The list is empty if the cluster was never
    /// replicated.
    #[must_use]
    pub fn servers(&self) -> &Servers {
        &self.servers
    }

    /// Adopts a new list of page servers and appends it to the log.
    pub fn log_servers(&mut self, servers: Servers) {
        *self.servers = servers.clone();
        self.append(Body::Servers(servers));
    }

    /// Returns whether any commit is waiting for [`Event::Logged`].
    #[must_use]
    pub fn awaits_log(&self) -> bool {
        self.logged < self.last_commit
    }

    /// Preloads up to `limit` pages from the checkpoint, starting at page `first`.
    ///
    /// Returns the page to continue from, or `None` if all pages are loaded or the memory limit is
    /// reached.
    pub fn preload(&mut self, first: PageNumber, limit: usize) -> Option<PageNumber> {
        self.pages.preload(first, limit)
    }

    /// Returns the number of pages in memory.
    #[must_use]
    pub fn pages_in_memory(&self) -> usize {
        self.pages.resident()
    }

    /// Returns the current contents of `page`, or `None` if it was never written. The page must not
    /// require a disk read. Used by test oracles.
    #[must_use]
    pub fn page(&self, page: PageNumber) -> Option<Arc<PageBytes>> {
        self.pages.contents(page)
    }

    /// Like [`page`](Self::page), but calls `read` to get the page from the latest checkpoint if it
    /// is not in memory.
    #[must_use]
    pub fn page_with(
        &self,
        page: PageNumber,
        read: impl FnOnce(PageNumber) -> Arc<PageBytes>,
    ) -> Option<Arc<PageBytes>> {
        self.pages.contents_with(page, read)
    }

    /// Returns the size of the version store in bytes. Used by test oracles.
    #[must_use]
    pub fn version_store_bytes(&self) -> usize {
        self.versions.bytes()
    }

    /// Returns the largest number of commit outcomes stored for any one station. Used by test
    /// oracles.
    #[must_use]
    pub fn max_outcome_count(&self) -> usize {
        let counts = self.members.iter().map(|(_, state)| state.outcomes.count());
        counts.max().unwrap_or(0)
    }

    /// Returns whether a commit was rejected in this term because the log was full.
    #[must_use]
    pub fn has_hit_log_full(&self) -> bool {
        self.counters.log_full > 0
    }

    /// Returns the largest number of rolled-back commits that any one station had seen. Only
    /// stations that have reconnected since the rollback are counted.
    #[must_use]
    pub fn lost_commits(&self) -> u64 {
        self.counters.lost_commits
    }

    /// Returns the commit at which the current generation began.
    #[must_use]
    pub fn rollback_point(&self) -> CommitNumber {
        self.rollback_points
            .last()
            .map_or(CommitNumber(0), |(_, point)| *point)
    }

    /// Returns the status of the leader and its members. The driver adds the cluster, the log size
    /// and the latest checkpoint.
    #[must_use]
    pub fn status(&self, now: Time) -> Status {
        Status {
            term: self.term.0,
            generation: self.generation.0,
            commit: self.last_commit.0,
            durable: self.durable().0,
            durability: match (self.settings.is_replicated, self.settings.durability) {
                (false, durability) => durability.name().to_owned(),
                (true, Durability::Memory) => "replicated".to_owned(),
                (true, Durability::Durable) => "replicated-durable".to_owned(),
            },
            heap_bytes: self.settings.heap_bytes,
            pages: self.pages.written(),
            commits: self.counters.commits,
            conflicts: self.counters.conflicts,
            log_full: self.counters.log_full,
            fetches: self.counters.fetches,
            rollback_point: self.rollback_points.last().map_or(0, |(_, point)| point.0),
            lost_commits: self.counters.lost_commits,
            cached_pages: self.pages.resident() as u64,
            uptime_ms: now.since(*self.started).as_millis(),
            stations: self
                .members
                .iter()
                .map(|(_, state)| state.status())
                .collect(),
            ..Status::default()
        }
    }

    fn batch_context(&self) -> BatchContext {
        BatchContext {
            term: self.term,
            generation: self.generation,
            logged: self.logged,
            durable: match mutant::triggers(Mutant::EarlyDurable) {
                true => self.last_commit,
                false => self.durable(),
            },
            batch_bytes: self.settings.batch_bytes,
            frozen_bytes_max: self.settings.backlog_bytes_max.max(FROZEN_BYTES_MIN),
        }
    }

    fn on_logged(&mut self, through: CommitNumber) {
        assert!(
            through <= self.last_commit,
            "Event::Logged names a commit that does not exist"
        );
        self.logged = self.logged.max(through);
        self.leaving.retain(|(number, _)| *number > through);
        for slot in std::mem::take(&mut self.awaiting_log.0) {
            self.make_urgent(slot);
        }
    }

    fn tick(&mut self, now: Time) {
        if now.since(*self.next_tick) > Span(self.settings.failure_timeout.0 / 2) {
            // The leader itself was stalled, so the members' heartbeats may still be unread.
            self.members.reset_timeouts(now);
        }
        *self.next_tick = now + Span(self.settings.heartbeat_interval.0 / 2);
        self.expire_sessions(now);
        self.write_team_checkpoint(now);
        self.checkpoint_if_due(now);
        for slot in self.members.slots() {
            let state = self.members.get_mut(slot);
            if state.connection().is_some()
                && now.since(*state.last_sent) >= self.settings.heartbeat_interval
            {
                state.force_batch = true;
                self.make_urgent(slot);
            }
        }
    }

    /// Appends a record to the log, stamped with the current generation, term and commit number.
    fn append(&mut self, body: Body) {
        let stamp = self.stamp();
        *self.records += 1;
        self.commands
            .push_back(Command::Append(Record { stamp, body }));
    }

    fn send(&mut self, connection: ConnectionId, message: ToStation) {
        self.commands.push_back(Command::Send(connection, message));
    }

    fn refuse(&mut self, connection: ConnectionId, refusal: SessionRejection) {
        self.send(connection, ToStation::Rejected(refusal));
        self.close(connection);
    }

    /// Ends the session of a member that violated the protocol. The member cannot resume it.
    fn violation(&mut self, slot: Slot, violation: Violation) {
        let connection = self.members.get(slot).connection();
        self.remove_member(slot);
        if let Some(connection) = connection {
            self.refuse(connection, SessionRejection::Violation(violation));
        }
    }
}
