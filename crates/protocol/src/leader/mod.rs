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

mod checkpoint;
mod commit;
mod conflict_counts;
mod copies;
mod discard;
mod durable;
mod history;
mod insight;
mod keeping;
mod line_log;
mod members;
mod outcomes;
mod overheard;
mod pages;
mod pipeline;
mod recovery_line;
mod replay;
mod session;
mod set_aside;
mod settings;
mod stale;
mod state;
mod stream;
mod token;
mod turns;
mod watch;

use std::collections::VecDeque;
use std::sync::Arc;

use plurix_wire::canary::{self, Canary};
use plurix_wire::message::{Member, SessionRefusal, Status, ToLeader, ToStation, Violation};
use plurix_wire::record::{Body, Record, Stamp};
use plurix_wire::servers::Servers;
use plurix_wire::{
    CheckpointStrategy, CommitNumber, Durability, Generation, Incarnation, PageBytes, PageNumber,
    Term,
};

use crate::fingerprint::{Aside, Unordered};
use crate::{ConnectionId, Span, Time};
use checkpoint::Checkpointing;
pub use checkpoint::{CheckpointSettings, CollectedPage};
use conflict_counts::ConflictCounts;
use history::History;
use keeping::Keeping;
use line_log::LineLog;
use members::Members;
use overheard::Overheard;
pub use overheard::OverheardPage;
use pages::{PageTable, Slot, SpareImages};
use recovery_line::RecoveryLines;
pub use replay::ReplayError;
use set_aside::SetAside;
pub use settings::{FROZEN_BYTES_MIN, Settings};
pub use state::StateError;
use stream::Sender;
use token::Token;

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
        died: bool,
    },
    /// The log is on disk through this commit, or on as many page servers as it must be.
    Logged(CommitNumber),
    /// A loss of power cannot take back anything through this commit: a [`Command::Sync`] has
    /// ended, or it was known otherwise. With [`Durability::Durable`] it is not needed.
    Durable(CommitNumber),
    /// The log can surely take one record of this many bytes.
    Room(u64),
    /// Time has passed; due whenever [`Leader::next_timeout`] says.
    Tick,
    /// The running checkpoint is on disk.
    Checkpointed,
    /// The running checkpoint could not be written.
    CheckpointFailed {
        /// Why, for whoever asked for it.
        why: String,
    },
    /// The disk has a page that was asked for by [`Command::Load`].
    Loaded {
        /// Which.
        page: PageNumber,
        /// What the newest checkpoint holds of it.
        bytes: Arc<PageBytes>,
    },
    /// Pages have passed between stations.
    Overheard(Vec<OverheardPage>),
}

/// What a leader wants done, in order.
#[derive(Debug, Clone, PartialEq, Hash)]
pub enum Command {
    /// Append this to the log, then report the [`Event::Room`] left.
    Append(Record),
    /// Begin to bring on disk what has been appended, while serving everybody; report
    /// [`Event::Durable`] when it is there. Not said again before that.
    Sync,
    /// Begin a checkpoint of all that was appended before; its pages come from
    /// [`Leader::collect`]. Then report [`Event::Checkpointed`] or [`Event::CheckpointFailed`].
    BeginCheckpoint {
        /// The stamp of the last record before the cut.
        cut: Stamp,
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
    GoBack,
    /// The commits of a station from this one on are lost with it. Nobody else has seen them, and the heap is as if they had
    /// never been.
    Undone {
        /// Its life, which has ended.
        life: Incarnation,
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
    /// End in order: carry out what follows from [`Leader::end`], answer on this connection, exit.
    Shutdown {
        /// Who asked.
        connection: ConnectionId,
    },
}

/// The state machine of one leadership.
#[derive(Debug, Clone, Hash)]
pub struct Leader {
    settings: Aside<Settings>,
    term: Term,
    generation: Generation,
    /// Where each generation after the first began.
    cuts: Vec<(Generation, CommitNumber)>,
    /// The newest commit.
    number: CommitNumber,
    /// The newest commit that may be revealed.
    logged: CommitNumber,
    /// The newest commit that was reported to be on disk by [`Event::Durable`].
    synced: CommitNumber,
    /// What the sync under way covers.
    syncing: Option<CommitNumber>,
    /// Bytes of the record that the log can surely take.
    room: u64,
    incarnations: u32,
    /// Records of the log up to here, from the beginning of the cluster on.
    records: Aside<u64>,
    /// All page servers, if there are several.
    servers: Aside<Servers>,
    pages: PageTable,
    history: History,
    /// What the commit being applied replaces; kept for its memory.
    undo: Aside<Vec<u8>>,
    members: Members,
    set_aside: SetAside,
    commands: VecDeque<Command>,
    /// Members with something that they wait for.
    urgent: Unordered<Vec<Slot>>,
    /// Members with something that may wait until `lazy_due`.
    lazy: Unordered<Vec<Slot>>,
    lazy_due: Option<Aside<Time>>,
    /// Members that were dropped at a commit that is not logged yet: at any snapshot that may be
    /// told they still live.
    leaving: Vec<(CommitNumber, Member)>,
    /// Members whose answers wait for the log.
    unlogged: Unordered<Vec<Slot>>,
    checkpointing: Checkpointing,
    recovery_lines: RecoveryLines,
    /// All bytes of commits up to this one were here when the leadership began.
    whole_through: CommitNumber,
    keeping: Keeping,
    spare_images: Aside<SpareImages>,
    line_log: Aside<LineLog>,
    overheard: Overheard,
    token: Token,
    next_tick: Aside<Time>,
    started: Aside<Time>,
    counters: Aside<Counters>,
    conflict_counts: Aside<ConflictCounts>,
    /// A term was begun here; until then records are replayed.
    leads: bool,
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
    lost: u64,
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
            cuts: Vec::new(),
            number: CommitNumber(0),
            logged: CommitNumber(0),
            synced: CommitNumber(0),
            syncing: None,
            room: 0,
            incarnations: 0,
            records: Aside::default(),
            servers: Aside::default(),
            pages: PageTable::new(&settings),
            history: History::new(CommitNumber(1), settings.history_bytes_max),
            undo: Aside::default(),
            members: Members::default(),
            set_aside: SetAside::default(),
            commands: VecDeque::new(),
            urgent: Unordered::default(),
            lazy: Unordered::default(),
            lazy_due: None,
            leaving: Vec::new(),
            unlogged: Unordered::default(),
            checkpointing: Checkpointing::default(),
            recovery_lines: RecoveryLines::default(),
            whole_through: CommitNumber(0),
            keeping: Keeping::default(),
            spare_images: Aside::default(),
            line_log: Aside::default(),
            overheard: Overheard::default(),
            token: Token::default(),
            next_tick: Aside::default(),
            started: Aside::default(),
            counters: Aside::default(),
            conflict_counts: Aside::default(),
            leads: false,
            stopping: false,
            settings: Aside(settings),
        }
    }

    /// Takes one event.
    pub fn handle(&mut self, now: Time, event: Event) {
        if self.token.expire(now) {
            // What waited came before this event.
            self.pass_token(now);
        }
        match event {
            Event::Message(connection, message) => self.hear(now, connection, message),
            Event::Receiving(connection) => {
                if let Some(slot) = self.members.of_connection(connection) {
                    self.members.heard(slot, now);
                }
            }
            Event::Closed { connection, died } => self.closed(now, connection, died),
            Event::Logged(through) => self.logged(through),
            Event::Durable(through) => self.durable_through(now, through),
            Event::Room(bytes) => self.room = bytes,
            Event::Tick => self.tick(now),
            Event::Checkpointed => self.checkpointed(now),
            Event::CheckpointFailed { why } => self.checkpoint_failed(now, &why),
            Event::Loaded { page, bytes } => self.loaded(now, page, bytes),
            Event::Overheard(pages) => {
                let most = self.settings.overheard_pages_max;
                let pages = pages.into_iter();
                pages.for_each(|page| self.overheard.keep(page, most));
            }
        }
        if self.keeps() {
            self.end_losses(now);
            self.end_gathering(now);
        }
        self.pass_token(now);
        self.relieve(now);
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
        !self.commands.is_empty() || self.pages.wants_load()
    }

    /// When [`Event::Tick`] is due, or [`flushable`](Self::flushable) should be asked again.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        let due = [
            self.lazy_due.map(|due| *due),
            self.checkpoint_due(),
            self.token.due(),
            self.line_log.due(),
        ];
        due.into_iter().flatten().fold(*self.next_tick, Time::min)
    }

    /// The newest commit.
    #[must_use]
    pub fn number(&self) -> CommitNumber {
        self.number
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
        self.logged < self.number
    }

    /// Loads up to `most` of the pages that a checkpoint holds before they are needed, from page `first`
    /// on; returns where to go on, unless all are in memory or as many as there should be.
    pub fn preload(&mut self, first: PageNumber, most: usize) -> Option<PageNumber> {
        self.pages.preload(first, most)
    }

    /// How many pages are in memory.
    #[must_use]
    pub fn pages_in_memory(&self) -> usize {
        self.pages.resident()
    }

    /// The newest bytes of a page, which is not on disk, or `None` while it is all zero. For oracles.
    #[must_use]
    pub fn page(&self, page: PageNumber) -> Option<Arc<PageBytes>> {
        self.pages.image(page)
    }

    /// [`page`](Self::page) for any; `read` has what the newest checkpoint holds of one on disk.
    #[must_use]
    pub fn page_from(
        &self,
        page: PageNumber,
        read: impl FnOnce(PageNumber) -> Arc<PageBytes>,
    ) -> Option<Arc<PageBytes>> {
        self.pages.image_from(page, read)
    }

    /// Bytes that the history takes. For oracles.
    #[must_use]
    pub fn history_bytes(&self) -> usize {
        self.history.bytes()
    }

    /// The most outcomes that are kept for one station. For oracles.
    #[must_use]
    pub fn outcomes_kept(&self) -> usize {
        let kept = self.members.iter().map(|(_, state)| state.outcomes.kept());
        kept.max().unwrap_or(0)
    }

    /// Whether a commit was refused in this term because the log had no room.
    #[must_use]
    pub fn has_lacked_room(&self) -> bool {
        self.counters.log_full > 0
    }

    /// The most commits that any station is known to have seen and the heap, since it went back, has
    /// not. Only what stations that come back say of it can be known.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.counters.lost
    }

    /// Where the present generation began.
    #[must_use]
    pub fn cut(&self) -> CommitNumber {
        self.cuts.last().map_or(CommitNumber(0), |(_, cut)| *cut)
    }

    /// What this leader knows of itself and its members; the driver adds the cluster, the size
    /// of the log and the newest checkpoint.
    #[must_use]
    pub fn status(&self, now: Time) -> Status {
        Status {
            term: self.term.0,
            generation: self.generation.0,
            commit: self.number.0,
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
            cut: self.cuts.last().map_or(0, |(_, cut)| cut.0),
            lost: self.counters.lost,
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

    fn sender(&self) -> Sender {
        Sender {
            term: self.term,
            generation: self.generation,
            logged: self.logged,
            durable: match canary::strikes(Canary::EarlyDurable) {
                true => self.number,
                false => self.durable(),
            },
            batch_bytes: self.settings.batch_bytes,
            frozen_bytes_max: self.settings.backlog_bytes_max.max(FROZEN_BYTES_MIN),
        }
    }

    fn logged(&mut self, through: CommitNumber) {
        assert!(
            through <= self.number,
            "the log cannot hold a commit that was not made"
        );
        self.logged = self.logged.max(through);
        self.leaving.retain(|(number, _)| *number > through);
        for slot in std::mem::take(&mut self.unlogged.0) {
            self.make_urgent(slot);
        }
    }

    fn tick(&mut self, now: Time) {
        if now.since(*self.next_tick) > Span(self.settings.silence_max.0 / 2) {
            // It is this leader that was stalled: what the members said has not been read yet.
            self.members.excuse(now);
        }
        *self.next_tick = now + Span(self.settings.heartbeat.0 / 2);
        self.expire(now);
        self.write_line(now);
        self.checkpoint_if_due(now);
        for slot in self.members.slots() {
            let state = self.members.get_mut(slot);
            if state.connection().is_some() && now.since(*state.said) >= self.settings.heartbeat {
                state.pulse = true;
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

    fn refuse(&mut self, connection: ConnectionId, refusal: SessionRefusal) {
        self.send(connection, ToStation::Refused(refusal));
        self.close(connection);
    }

    /// Ends the session of a member that broke the protocol; it may not resume.
    fn violation(&mut self, slot: Slot, violation: Violation) {
        let connection = self.members.get(slot).connection();
        self.drop_member(slot);
        if let Some(connection) = connection {
            self.refuse(connection, SessionRefusal::Violation(violation));
        }
    }
}
