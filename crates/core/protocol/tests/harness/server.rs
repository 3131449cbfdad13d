//! A leader with a simulated driver: log, disk, manually stepped checkpoints and scripted members.
//! A reference map of pages tracks the expected heap contents.

use std::collections::BTreeMap;
use std::sync::Arc;

use plurix_protocol::leader::{CheckpointSettings, Command, Event, Leader, ReplayError, Settings};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::team_checkpoint::{TeamCheckpointRequest, TeamCheckpointResponse};
use plurix_wire::message::{
    Commit, IncarnationTag, Join, PageRange, Request, Resume, Status, StreamItem, ToLeader,
    ToStation,
};
use plurix_wire::team_checkpoint_pages::StagedTeamCheckpoint;
use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{
    CheckpointStrategy, CommitNumber, CommitSequence, Durability, PAGE_BYTES, PageBytes,
    PageNumber, Term, WriteSet,
};
use proptest::prelude::*;

pub(crate) const ZERO: PageBytes = [0; PAGE_BYTES];

pub(crate) type Heap = BTreeMap<u32, PageBytes>;

/// A heap checkpoint in progress.
#[derive(Debug)]
pub(crate) struct RunningCheckpoint {
    pub(crate) position: Stamp,
    pub(crate) state: Vec<u8>,
    pub(crate) strategy: CheckpointStrategy,
    /// The expected heap at the checkpoint position. `records` is the length of the log at that
    /// position.
    pub(crate) heap: Heap,
    pub(crate) records: usize,
    pub(crate) collected: Heap,
    pub(crate) is_complete: bool,
}

/// A session, and the last commit that its station sent.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) connection: ConnectionId,
    pub(crate) tag: IncarnationTag,
    pub(crate) sequence: CommitSequence,
    pub(crate) acknowledged: CommitSequence,
    pub(crate) last_commit: Option<(Commit, CommitNumber)>,
}

/// Default free space in the log, in bytes.
pub(crate) const LOG_SPACE: u64 = 1 << 20;

/// A leader with a simulated driver.
pub(crate) struct Server {
    pub(crate) now: Time,
    settings: Settings,
    pub(crate) leader: Leader,
    /// Sent messages that the test has not consumed yet.
    pub(crate) sent: Vec<(ConnectionId, ToStation)>,
    /// Connections that the leader has closed.
    pub(crate) closed: Vec<ConnectionId>,
    /// Number of log syncs requested by the leader, and the latest commit at the time of the last
    /// request.
    pub(crate) syncs: (u32, CommitNumber),
    /// The pages of the latest checkpoint.
    pub(crate) stored: Heap,
    /// If set, disk reads stay in `loads` until the test completes them with [`load`](Self::load).
    pub(crate) is_slow: bool,
    pub(crate) loads: Vec<(PageNumber, Arc<PageBytes>)>,
    /// Number of completed disk reads.
    pub(crate) loaded: usize,
    /// The latest checkpoint on disk: its position, the leader state, and the number of log records
    /// before it.
    pub(crate) durable: Option<(Stamp, Vec<u8>, usize)>,
    /// The command that the leader issued after a station with dirty pages failed.
    pub(crate) loss: Option<Command>,
    pub(crate) log: Vec<Record>,
    pub(crate) heap: Heap,
    /// The logged chunks of an incomplete team checkpoint.
    staged: StagedTeamCheckpoint,
    pub(crate) running: Option<RunningCheckpoint>,
    pub(crate) sessions: Vec<Session>,
    connections: u64,
}

impl Server {
    /// Creates a leader with an empty heap and no members.
    pub(crate) fn new(settings: Settings) -> Self {
        let mut leader = Leader::new(settings.clone());
        leader.start(Time(0), Term(1), None);
        let mut server = Self {
            now: Time(1),
            settings,
            leader,
            sent: Vec::new(),
            closed: Vec::new(),
            syncs: (0, CommitNumber(0)),
            stored: Heap::new(),
            is_slow: false,
            loads: Vec::new(),
            loaded: 0,
            durable: None,
            loss: None,
            log: Vec::new(),
            heap: Heap::new(),
            staged: StagedTeamCheckpoint::default(),
            running: None,
            sessions: Vec::new(),
            connections: 0,
        };
        server.handle(Event::LogSpace(LOG_SPACE));
        server
    }

    /// A leader with one member.
    pub(crate) fn with_member(settings: Settings) -> Self {
        let mut server = Self::new(settings);
        server.join();
        server
    }

    pub(crate) fn handle(&mut self, event: Event) {
        self.leader.handle(self.now, event);
        self.run_commands();
    }

    /// Executes the leader's pending commands, as a driver would.
    pub(crate) fn run_commands(&mut self) {
        while let Some(command) = self.leader.poll() {
            match command {
                Command::Append(record) => self.append(record),
                Command::Load { page } => {
                    self.loads.push((page, read(&self.stored, page)));
                    if !self.is_slow {
                        self.load(0);
                    }
                }
                Command::BeginCheckpoint {
                    position,
                    state,
                    strategy,
                    ..
                } => {
                    assert!(self.running.is_none(), "a checkpoint is already running");
                    let end_of_log = self.log.last().map(|record| record.stamp);
                    assert_eq!(Some(position), end_of_log);
                    self.running = Some(RunningCheckpoint {
                        position,
                        state,
                        strategy,
                        heap: self.heap.clone(),
                        records: self.log.len(),
                        collected: BTreeMap::new(),
                        is_complete: false,
                    });
                }
                Command::Send(connection, message) => self.sent.push((connection, message)),
                Command::Close { connection } => self.closed.push(connection),
                Command::Sync => self.syncs = (self.syncs.0 + 1, self.leader.last_commit()),
                Command::RollBack | Command::CommitsLost { .. } => self.loss = Some(command),
                _ => {}
            }
        }
    }

    fn append(&mut self, record: Record) {
        match &record.body {
            Body::Commit { writes, .. } => {
                for section in writes.sections() {
                    section.apply(self.heap.entry(section.page().0).or_insert(ZERO));
                }
            }
            Body::TeamCheckpointChunk {
                team,
                chunk,
                writes,
            } => self.staged.add(*team, *chunk, writes),
            Body::TeamCheckpoint { team, chunks, .. } => {
                let pages = self.staged.take(*team, *chunks);
                let pages = pages.expect("all chunks precede the team checkpoint record");
                let pages = pages.iter().map(|(page, bytes)| (page.0, bytes));
                self.heap.extend(pages);
            }
            _ => {}
        }
        self.log.push(record);
    }

    /// Removes and returns the messages sent on `connection`.
    pub(crate) fn take_sent_on(&mut self, connection: ConnectionId) -> Vec<ToStation> {
        let messages = self.sent.extract_if(.., |(to, _)| *to == connection);
        messages.map(|(_, message)| message).collect()
    }

    /// Completes the pending disk read at `index`.
    pub(crate) fn load(&mut self, index: usize) {
        let (page, bytes) = self.loads.remove(index);
        self.loaded += 1;
        self.handle(Event::Loaded { page, bytes });
    }

    /// Delivers `message` to the leader, and returns the immediate replies on `from`.
    pub(crate) fn exchange(&mut self, from: ConnectionId, message: ToLeader) -> Vec<ToStation> {
        self.handle(Event::Message(from, message));
        self.take_sent_on(from)
    }

    /// Sends a request of the first session on a separate connection, and returns the response.
    pub(crate) fn ask(&mut self, request: TeamCheckpointRequest) -> TeamCheckpointResponse {
        let message = ToLeader::TeamCheckpoint(self.sessions[0].tag, request);
        match self.exchange(ConnectionId(99), message).pop() {
            Some(ToStation::TeamCheckpoint(response)) => response,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn request(&mut self, session: usize, request: Request) {
        let session = &self.sessions[session];
        self.exchange(session.connection, ToLeader::Request(session.tag, request));
    }

    /// Requests the latest version of `page`.
    pub(crate) fn fetch(&mut self, session: usize, page: u32) {
        let request = Request::Fetch {
            range: PageNumber(page).into(),
            snapshot: self.leader.last_commit(),
        };
        self.request(session, request);
    }

    /// Reports to the leader that the connection of a session was closed.
    pub(crate) fn close(&mut self, session: usize, process_exited: bool) {
        let connection = self.sessions[session].connection;
        self.handle(Event::Closed {
            connection,
            process_exited,
        });
    }

    /// Advances the clock, and keeps all sessions alive.
    pub(crate) fn advance(&mut self, span: Span) {
        self.now = self.now + span;
        self.handle(Event::Tick);
        for session in 0..self.sessions.len() {
            self.request(session, Request::Heartbeat);
        }
    }

    pub(crate) fn status(&self) -> Status {
        self.leader.status(self.now)
    }

    /// Sends the next batch that is due. Returns whether there may be more.
    pub(crate) fn send_batch(&mut self) -> bool {
        let Some(connection) = self.leader.flushable(self.now) else {
            return false;
        };
        let batch = self.leader.batch(self.now, connection);
        self.sent.extend(batch.map(|batch| (connection, batch)));
        true
    }

    /// Sends all batches that are due, and returns their items by connection.
    pub(crate) fn batches(&mut self) -> Vec<(ConnectionId, StreamItem)> {
        let mut loaded = None;
        while loaded.replace(self.loaded) != Some(self.loaded) {
            while self.send_batch() {}
            self.run_commands();
        }
        let mut items = Vec::new();
        for (connection, message) in self.sent.drain(..) {
            if let ToStation::Batch(batch) = message {
                items.extend(batch.items.into_iter().map(|item| (connection, item)));
            }
        }
        items
    }

    pub(crate) fn connect(&mut self) -> ConnectionId {
        self.connections += 1;
        ConnectionId(self.connections)
    }

    pub(crate) fn join(&mut self) {
        let connection = self.connect();
        let join = Join {
            generation: self.leader.generation(),
            ..Join::default()
        };
        let replies = self.exchange(connection, ToLeader::Join(join));
        let Some(ToStation::Welcome(welcome)) = replies.first() else {
            panic!("{replies:?}");
        };
        self.sessions.push(Session {
            connection,
            tag: IncarnationTag::new(welcome.incarnation, welcome.generation),
            sequence: CommitSequence(0),
            acknowledged: CommitSequence(0),
            last_commit: None,
        });
    }

    pub(crate) fn commit(&mut self, session: usize, page: u32, offset: usize, bytes: &[u8]) {
        let number = self.leader.last_commit();
        self.write(session, page, offset, bytes);
        assert_eq!(self.leader.last_commit(), number.next());
    }

    /// Sends a commit request, which may have to wait for a disk read.
    pub(crate) fn write(&mut self, session: usize, page: u32, offset: usize, bytes: &[u8]) {
        self.handle(Event::LogSpace(LOG_SPACE));
        let writes = WriteSet::single(PageNumber(page), offset, bytes);
        let number = self.leader.last_commit();
        let station = &mut self.sessions[session];
        station.sequence.0 += 1;
        if station.sequence.0.is_multiple_of(3) {
            station.acknowledged.0 = station.sequence.0 - 3;
        }
        let commit = Commit {
            acknowledged: station.acknowledged,
            ..Commit::new(station.sequence, number, writes)
        };
        station.last_commit = Some((commit.clone(), number.next()));
        self.request(session, Request::Commit(commit));
    }

    /// Resends a session's last commit, and asserts that it gets the same result as before.
    pub(crate) fn resend_last_commit(&mut self, session: usize) {
        let Some((commit, number)) = self.sessions[session].last_commit.clone() else {
            return;
        };
        let (connection, sequence) = (self.sessions[session].connection, commit.sequence);
        let latest = self.leader.last_commit();
        self.batches();
        self.request(session, Request::Commit(commit));
        assert_eq!(self.leader.last_commit(), latest, "committed twice");
        let expected = (connection, StreamItem::Committed { sequence, number });
        assert!(self.batches().contains(&expected), "{expected:?}");
    }

    pub(crate) fn collect(&mut self, max_pages: usize) {
        let collected = self.leader.collect(self.now, max_pages);
        self.run_commands();
        let Some((pages, is_last)) = collected else {
            return;
        };
        assert!(pages.len() <= max_pages);
        let running = self.running.as_mut().expect("a checkpoint is running");
        for (page, bytes) in pages {
            assert!(running.heap.get(&page.0) == Some(&*bytes), "{page} differs");
            let duplicate = running.collected.insert(page.0, *bytes);
            assert!(duplicate.is_none(), "page {} was collected twice", page.0);
        }
        running.is_complete = is_last;
        if is_last {
            self.check_complete();
        }
    }

    /// Asserts that the collected pages and the previous checkpoint together equal the heap at the
    /// checkpoint position.
    pub(crate) fn check_complete(&mut self) {
        let stored = &self.stored;
        let running = self.running.as_mut().expect("a checkpoint is running");
        if !running.strategy.collects_pages() {
            // This checkpoint strategy collects no pages and builds them from the log, so take the
            // changed pages from the expected heap.
            assert!(running.collected.is_empty());
            let pages = running.heap.iter();
            let changed = pages.filter(|(page, bytes)| stored.get(page) != Some(bytes));
            running.collected = changed.map(|(page, bytes)| (*page, *bytes)).collect();
        }
        for (page, bytes) in &running.heap {
            let found = running.collected.get(page).or_else(|| stored.get(page));
            assert!(found == Some(bytes), "page {page} is missing");
        }
    }

    /// Ends the running checkpoint with success or failure. Returns `false` if none is running, or
    /// if it cannot succeed yet.
    pub(crate) fn finish_checkpoint(&mut self, succeeds: bool) -> bool {
        let Some(running) = self.running.take_if(|it| it.is_complete || !succeeds) else {
            return false;
        };
        if succeeds {
            self.stored.extend(running.collected);
            self.durable = Some((running.position, running.state, running.records));
            self.handle(Event::Checkpointed);
        } else {
            let reason = "injected failure".to_owned();
            self.handle(Event::CheckpointFailed { reason });
        }
        true
    }

    /// Finishes the running heap checkpoint, and any that start immediately after it.
    pub(crate) fn drain_checkpoints(&mut self) {
        while self.leader.is_checkpointing() {
            self.leader.expedite_checkpoint();
            self.collect(64);
            self.finish_checkpoint(true);
        }
    }

    /// Takes a heap checkpoint, unless nothing has changed since the last one.
    pub(crate) fn checkpoint(&mut self) {
        self.handle(checkpoint_request());
        self.drain_checkpoints();
    }

    /// Returns a new leader that has replayed the entire log.
    fn replayed(&self) -> Leader {
        let mut leader = Leader::new(self.settings.clone());
        for record in &self.log {
            leader.replay(record).expect("valid log");
        }
        leader
    }

    /// Returns a new leader recovered from the latest checkpoint and the log after it.
    pub(crate) fn recovered(&self) -> Leader {
        let mut leader = Leader::new(self.settings.clone());
        let mut from = 0;
        if let Some((position, state, records)) = &self.durable {
            let pages = self.stored.keys().map(|page| PageNumber(*page));
            let started = leader.start_from(*position, state, pages);
            started.expect("valid checkpoint");
            from = *records;
        }
        for record in &self.log[from..] {
            let read = |page| Ok::<_, ReplayError>(read(&self.stored, page));
            leader.replay_with(record, read).expect("valid log");
        }
        leader
    }

    /// Simulates a crash and recovery. Asserts that the recovered leader equals one that has
    /// replayed the entire log.
    pub(crate) fn restart(&mut self, rolls_back: bool) {
        self.running = None;
        self.loads.clear();
        let term = self.leader.term().next();
        let next = rolls_back.then(|| self.leader.generation().next());
        let states = [self.replayed(), self.recovered()].map(|mut leader| {
            leader.start(self.now, term, next);
            let state = leader.encode_state();
            (leader.generation(), leader.last_commit(), state)
        });
        assert_eq!(states[0], states[1], "members, outcomes and generations");
        self.leader = self.recovered();
        self.leader.start(self.now, term, next);
        self.handle(Event::LogSpace(LOG_SPACE));
        if rolls_back {
            self.sessions.clear();
            self.join();
            return;
        }
        for session in 0..self.sessions.len() {
            self.resume(session, CommitNumber(0), Vec::new());
            self.resend_last_commit(session);
        }
    }

    /// Resumes a session on a new connection.
    pub(crate) fn resume(&mut self, session: usize, through: CommitNumber, pages: Vec<PageRange>) {
        let connection = self.connect();
        let station = &mut self.sessions[session];
        station.connection = connection;
        let resume = ToLeader::Resume(Resume {
            process: 0,
            incarnation: station.tag.incarnation,
            generation: station.tag.generation,
            through,
            pages,
        });
        let replies = self.exchange(connection, resume);
        let is_welcome = matches!(replies.first(), Some(ToStation::Welcome(_)));
        assert!(is_welcome, "{replies:?}");
    }

    /// Returns the current contents of `page`.
    pub(crate) fn page(&self, page: u32) -> PageBytes {
        let read = |page| read(&self.stored, page);
        let found = self.leader.page_with(PageNumber(page), read);
        found.as_deref().copied().unwrap_or(ZERO)
    }

    pub(crate) fn check_page(&self, page: u32) {
        let expected = self.heap.get(&page).unwrap_or(&ZERO);
        assert!(self.page(page) == *expected, "page {page}");
    }
}

/// An operation that drives heap checkpoints in a property test.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CheckpointOp {
    /// Collects at most this number of pages for the running checkpoint.
    Collect(usize),
    Finish {
        succeeds: bool,
    },
    Request,
    AdvanceTime(Span),
}

impl CheckpointOp {
    pub(crate) fn any() -> impl Strategy<Value = Self> {
        prop_oneof![
            25 => (1..12usize).prop_map(Self::Collect),
            4 => Just(Self::Finish { succeeds: false }),
            8 => Just(Self::Finish { succeeds: true }),
            3 => Just(Self::Request),
            10 => (1..30_000u64).prop_map(|us| Self::AdvanceTime(Span::from_micros(us))),
        ]
    }

    pub(crate) fn apply(self, server: &mut Server) {
        match self {
            Self::Collect(max_pages) => server.collect(max_pages),
            Self::Finish { succeeds } => drop(server.finish_checkpoint(succeeds)),
            Self::Request => server.handle(checkpoint_request()),
            Self::AdvanceTime(span) => server.advance(span),
        }
    }
}

fn read(stored: &Heap, page: PageNumber) -> Arc<PageBytes> {
    let bytes = stored.get(&page.0);
    Arc::new(*bytes.expect("only checkpointed pages are read from disk"))
}

/// Returns the settings for periodic checkpoints that do not block commits.
pub(crate) fn periodic(interval: Span, changed_bytes: u64) -> Option<CheckpointSettings> {
    Some(CheckpointSettings {
        strategy: CheckpointStrategy::NonBlocking,
        interval,
        changed_bytes,
    })
}

/// Returns a checkpoint request from a client that ignores the response.
pub(crate) fn checkpoint_request() -> Event {
    Event::Message(ConnectionId(u64::MAX), ToLeader::Checkpoint)
}

/// Heap size in pages. It exceeds one chunk of the leader's page table.
pub(crate) const PAGES: u32 = 1100;
pub(crate) const RESIDENT_MAX: usize = 40;

/// Returns settings with frequent checkpoints and few resident pages.
pub(crate) fn settings(strategy: CheckpointStrategy) -> Settings {
    let heap_bytes = u64::from(PAGES) * PAGE_BYTES as u64;
    let mut settings = Settings::new(heap_bytes, Durability::Memory);
    settings.resident_pages_max = RESIDENT_MAX;
    settings.recent_pages = 16;
    settings.checkpoint = Some(CheckpointSettings {
        strategy,
        interval: Span::from_millis(50),
        changed_bytes: 200 * PAGE_BYTES as u64,
    });
    settings
}
