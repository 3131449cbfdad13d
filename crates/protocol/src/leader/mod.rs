//! The leader: orders commits, serves pages, and tells every station what changed.
//!
//! ```text
//!              Event                                       Command
//!  Message --+                                        +--> Append(record)  in order, before any
//!  Closed  --+--> session --> commit: admit, reserve, |                    later batch is taken
//!  Logged  --+               validate, number, apply  +--> Send(welcome, refusal, ...)
//!  Room    --+            \-> fetch, drop, heartbeat  +--> Close
//!  Durable --+            \-> durable                 +--> Sync
//!  Loaded  --+                                        +--> Load
//!  Tick    --+
//!                     flushable() --> batch(connection)    pulled by the driver as it can send
//! ```
//!
//! The driver carries out all commands before it takes batches; an [`Command::Append`] has then
//! reached the log's buffer, which survives a kill of the process. With [`Durability::Durable`] the
//! driver also reports [`Event::Logged`] once the disk has it, and nothing that reveals a commit
//! leaves before.
//!
//! **Invariants**: commit numbers are dense; a number is taken only after the log has room for its
//! record; batches reveal nothing above `logged`; a member is told of joins and ends in the order
//! of the log.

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

/// What happens to a leader.
#[derive(Debug)]
pub enum Event {
    /// A message arrived on this connection.
    Message(ConnectionId, ToLeader),
    /// A part of a message arrived on this connection. On a slow link, a large commit can delay
    /// the heartbeats after it for longer than the failure timeout.
    Receiving(ConnectionId),
    /// A connection ended.
    Closed {
        /// Which.
        connection: ConnectionId,
        /// Whether that proves the end of the process behind it.
        process_exited: bool,
    },
    /// The log is on disk through this commit, or on as many page servers as it must be.
    Logged(CommitNumber),
    /// A loss of power cannot take back anything through this commit: a [`Command::Sync`] has
    /// ended, or it was known otherwise. With [`Durability::Durable`] it is not needed.
    Durable(CommitNumber),
    /// The log can surely take one record of this many bytes.
    LogSpace(u64),
    /// Time has passed; due whenever [`Leader::next_timeout`] says.
    Tick,
    /// The running checkpoint is on disk.
    Checkpointed,
    /// The running checkpoint could not be written.
    CheckpointFailed {
        /// Why, for whoever asked for it.
        reason: String,
    },
    /// The disk has a page that was asked for by [`Command::Load`].
    Loaded {
        /// Which.
        page: PageNumber,
        /// What the newest checkpoint holds of it.
        bytes: Arc<PageBytes>,
    },
    /// Pages have passed between stations.
    Snooped(Vec<SnoopedPage>),
}

/// What a leader wants done, in order.
#[derive(Debug, Clone, PartialEq, Hash)]
pub enum Command {
    /// Append this to the log, then report the [`Event::LogSpace`] left.
    Append(Record),
    /// Begin to bring on disk what has been appended, while serving everybody; report
    /// [`Event::Durable`] when it is there. Not said again before that.
    Sync,
    /// Begin a checkpoint of all that was appended before; its pages come from
    /// [`Leader::collect`]. Then report [`Event::Checkpointed`] or [`Event::CheckpointFailed`].
    BeginCheckpoint {
        /// The stamp of the last record before the cut.
        position: Stamp,
        /// What goes into the checkpoint beside the pages, for [`Leader::start_from`].
        state: Vec<u8>,
        /// How the pages are to be had.
        strategy: CheckpointStrategy,
        /// So many per cent of them are here, and not with stations that have kept them; nothing if none can.
        snooped_percent: Option<u8>,
    },
    /// Read what the newest checkpoint on disk holds of a page, and report [`Event::Loaded`]; others may be
    /// served meanwhile. If it cannot be read, this leadership ends: what nobody has read yet has harmed
    /// nobody, and the next leader starts from a checkpoint that is not made of the damaged image.
    Load {
        /// The page.
        page: PageNumber,
    },
    /// Bytes of commits are lost with the station that had them, and others have seen a part of these: begin anew from the
    /// newest checkpoint. Nothing else is wanted of this leader.
    RollBack,
    /// The commits of a station from this one on are lost with it. Nobody else has seen them, and the heap is as if they had
    /// never been.
    CommitsLost {
        /// Its life, which has ended.
        incarnation: Incarnation,
        /// The first of them.
        first: CommitNumber,
    },
    /// Send this on a connection.
    Send(ConnectionId, ToStation),
    /// Answer with [`Leader::status`], completed by what only the driver knows.
    SendStatus {
        /// To whom.
        connection: ConnectionId,
    },
    /// Answer with the newest checkpoint, which the driver knows.
    SendCheckpoint {
        /// To whom.
        connection: ConnectionId,
    },
    /// Send what was queued, then close; no event of this connection is wanted any more.
    Close {
        /// Which.
        connection: ConnectionId,
    },
    /// End in order: carry out what follows from [`Leader::log_shutdown`], answer on this connection, exit.
    Shutdown {
        /// Who asked.
        connection: ConnectionId,
    },
}

/// The state machine of one leadership.
#[derive(Debug, Clone, Hash)]
pub struct Leader {
    settings: Unhashed<Settings>,
    term: Term,
    generation: Generation,
    /// Where each generation after the first began.
    rollback_points: Vec<(Generation, CommitNumber)>,
    /// The newest commit.
    last_commit: CommitNumber,
    /// The newest commit that may be revealed.
    logged: CommitNumber,
    /// The newest commit that was reported to be on disk by [`Event::Durable`].
    synced: CommitNumber,
    /// What the sync under way covers.
    syncing: Option<CommitNumber>,
    /// Bytes of the record that the log can surely take.
    log_space: u64,
    join_count: u32,
    /// Records of the log up to here, from the beginning of the cluster on.
    records: Unhashed<u64>,
    /// All page servers, if there are several.
    servers: Unhashed<Servers>,
    pages: PageTable,
    versions: VersionStore,
    /// What the commit being applied replaces; kept for its memory.
    undo: Unhashed<Vec<u8>>,
    members: Members,
    parked: ParkedMessages,
    commands: VecDeque<Command>,
    /// Members with something that they wait for.
    urgent: Unordered<Vec<Slot>>,
    /// Members with something that may wait until `lazy_due`.
    lazy: Unordered<Vec<Slot>>,
    lazy_due: Option<Unhashed<Time>>,
    /// Members that were dropped at a commit that is not logged yet: at any snapshot that may be
    /// told they still live.
    leaving: Vec<(CommitNumber, Member)>,
    /// Members whose answers wait for the log.
    awaiting_log: Unordered<Vec<Slot>>,
    checkpointing: CheckpointState,
    team_checkpoints: TeamCheckpoints,
    /// All bytes of commits up to this one were here when the leadership began.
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
    /// A term was begun here; until then records are replayed.
    is_leader: bool,
    stopping: bool,
}

/// Of the leader, or of one member.
#[derive(Debug, Clone, Default)]
pub(crate) struct Counters {
    commits: u64,
    conflicts: u64,
    log_full: u64,
    fetches: u64,
    /// The most commits that a station had seen and the heap has not.
    lost_commits: u64,
}

impl Leader {
    /// A leader of an empty heap; [`start_from`](Self::start_from) a checkpoint, if there is one, [`replay`](Self::replay) the log, then [`start`](Self::start).
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        assert!(
            settings.stations_max <= u32::from(Slot::MAX),
            "too many stations"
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

    /// Takes one event.
    pub fn handle(&mut self, now: Time, event: Event) {
        if self.token.expire(now) {
            // What waited came before this event.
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

    /// The next thing to do.
    pub fn poll(&mut self) -> Option<Command> {
        let load = |page| Command::Load { page };
        let command = self.commands.pop_front();
        command.or_else(|| self.pages.next_load().map(load))
    }

    /// Whether [`poll`](Self::poll) has something to return: also batches and checkpoints may need pages
    /// from disk.
    #[must_use]
    pub fn has_commands(&self) -> bool {
        !self.commands.is_empty() || self.pages.has_next_load()
    }

    /// When [`Event::Tick`] is due, or [`flushable`](Self::flushable) should be asked again.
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

    /// The newest commit.
    #[must_use]
    pub fn last_commit(&self) -> CommitNumber {
        self.last_commit
    }

    /// The generation of the heap.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// This leadership.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// How many records the log has up to here, from the beginning of the cluster on; fewer if its first
    /// checkpoint is from a time when nobody counted them.
    #[must_use]
    pub fn records(&self) -> u64 {
        *self.records
    }

    /// All page servers; none if there never were several.
    #[must_use]
    pub fn servers(&self) -> &Servers {
        &self.servers
    }

    /// From here on these are the page servers.
    pub fn log_servers(&mut self, servers: Servers) {
        *self.servers = servers.clone();
        self.append(Body::Servers(servers));
    }

    /// Whether commits wait for [`Event::Logged`].
    #[must_use]
    pub fn awaits_log(&self) -> bool {
        self.logged < self.last_commit
    }

    /// Loads up to `limit` of the pages that a checkpoint holds before they are needed, from page `first`
    /// on; returns where to go on, unless all are in memory or as many as there should be.
    pub fn preload(&mut self, first: PageNumber, limit: usize) -> Option<PageNumber> {
        self.pages.preload(first, limit)
    }

    /// How many pages are in memory.
    #[must_use]
    pub fn pages_in_memory(&self) -> usize {
        self.pages.resident()
    }

    /// The newest bytes of a page, which is not on disk, or `None` while it is all zero. For oracles.
    #[must_use]
    pub fn page(&self, page: PageNumber) -> Option<Arc<PageBytes>> {
        self.pages.contents(page)
    }

    /// [`page`](Self::page) for any; `read` has what the newest checkpoint holds of one on disk.
    #[must_use]
    pub fn page_with(
        &self,
        page: PageNumber,
        read: impl FnOnce(PageNumber) -> Arc<PageBytes>,
    ) -> Option<Arc<PageBytes>> {
        self.pages.contents_with(page, read)
    }

    /// Bytes that the history takes. For oracles.
    #[must_use]
    pub fn version_store_bytes(&self) -> usize {
        self.versions.bytes()
    }

    /// The most outcomes that are kept for one station. For oracles.
    #[must_use]
    pub fn max_outcome_count(&self) -> usize {
        let counts = self.members.iter().map(|(_, state)| state.outcomes.count());
        counts.max().unwrap_or(0)
    }

    /// Whether a commit was refused in this term because the log had no room.
    #[must_use]
    pub fn has_hit_log_full(&self) -> bool {
        self.counters.log_full > 0
    }

    /// The most commits that any station is known to have seen and the heap, since it went back, has
    /// not. Only what stations that come back say of it can be known.
    #[must_use]
    pub fn lost_commits(&self) -> u64 {
        self.counters.lost_commits
    }

    /// Where the present generation began.
    #[must_use]
    pub fn rollback_point(&self) -> CommitNumber {
        self.rollback_points
            .last()
            .map_or(CommitNumber(0), |(_, point)| *point)
    }

    /// What this leader knows of itself and its members; the driver adds the cluster, the size
    /// of the log and the newest checkpoint.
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
            "the log cannot hold a commit that was not made"
        );
        self.logged = self.logged.max(through);
        self.leaving.retain(|(number, _)| *number > through);
        for slot in std::mem::take(&mut self.awaiting_log.0) {
            self.make_urgent(slot);
        }
    }

    fn tick(&mut self, now: Time) {
        if now.since(*self.next_tick) > Span(self.settings.failure_timeout.0 / 2) {
            // It is this leader that was stalled: what the members said has not been read yet.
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

    /// Appends to the log what is not a commit.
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

    /// Ends the session of a member that broke the protocol; it may not resume.
    fn violation(&mut self, slot: Slot, violation: Violation) {
        let connection = self.members.get(slot).connection();
        self.remove_member(slot);
        if let Some(connection) = connection {
            self.refuse(connection, SessionRejection::Violation(violation));
        }
    }
}
