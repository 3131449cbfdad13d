//! Fuzzes the leader with stations that send arbitrary messages, valid or not.
//!
//! The harness drives the leader as the page server does: it executes every command before taking a
//! batch, reports the free WAL space, and never refers to a closed connection. The WAL must always
//! be a valid history, and the leader must never send anything that is not in the WAL.

mod messages;
mod model;
mod requests;
mod team_checkpoints;

use std::collections::BTreeMap;

use plurix_protocol::leader::{Command, Event, Leader, Settings};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::{Member, ToLeader, ToStation};
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{
    CommitNumber, Durability, Generation, Incarnation, PAGE_BYTES, PageNumber, Term,
};

use crate::Seeds;
use crate::input::Input;
use model::{History, Link};

const PAGES: u32 = 12;
/// Number of heap pages, after the first [`PAGES`], that stand for a team's weakly consistent
/// memory. Only team checkpoints write them, and no station caches them.
const WEAK_PAGES: u32 = 4;
const TERM: Term = Term(3);
const STEPS_MAX: usize = 150;
const CONNECTIONS_MAX: usize = 5;
/// Maximum number of times that a request is repeated.
const REPEAT_MAX: usize = 300;
/// If the leader produces this many batches without time advancing, it is considered livelocked.
const BATCHES_MAX: usize = 5_000;
/// Overhead of one stream item in addition to its payload, in bytes.
const ITEM_BYTES: usize = 64;
/// Upper bound on the size of the write sets that this target generates.
const COMMIT_BYTES_MAX: usize = 2_000;

pub(crate) fn check(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let mut world = World::new(&mut input);
    for _ in 0..STEPS_MAX {
        if input.is_empty() || world.stopped {
            break;
        }
        world.step(&mut input);
        world.check_bounds();
    }
    world.settle();
}

struct World {
    now: Time,
    settings: Settings,
    leader: Leader,
    /// The open connections.
    links: BTreeMap<ConnectionId, Link>,
    connections: u64,
    history: History,
    generation: Generation,
    /// Guaranteed free space in the WAL, in bytes.
    log_capacity: u64,
    members: BTreeMap<Incarnation, Member>,
    /// Members that have left, each with the commit at which it left. They still appear in older
    /// snapshots.
    departed: Vec<(u64, Member)>,
    /// Every incarnation that has ever joined.
    incarnations: Vec<Incarnation>,
    /// The membership epoch that the leader last assigned to a team.
    epoch: u64,
    /// The last commit that the WAL sync in progress will make durable.
    syncing: Option<CommitNumber>,
    /// The last commit that was reported to the leader as durable.
    durable: CommitNumber,
    stopped: bool,
}

impl World {
    fn new(input: &mut Input<'_>) -> Self {
        let durability = Durability::ALL[usize::from(input.byte() % 2)];
        let heap_bytes = u64::from(PAGES + WEAK_PAGES) * PAGE_BYTES as u64;
        let settings = Settings {
            stations_max: 3,
            recent_pages: 1 + input.below(4),
            version_store_bytes_max: [1 << 16, 0, 2048][input.below(3)],
            backlog_bytes_max: [1 << 16, 0, 600][input.below(3)],
            reply_bytes_max: [1 << 14, 1024][input.below(2)],
            batch_bytes: [1 << 16, 1, 600][input.below(3)],
            outcomes_max: 1 + input.below(3),
            ..Settings::new(heap_bytes, durability)
        };
        let mut leader = Leader::new(settings.clone());
        leader.start(Time(0), TERM, None);
        leader.set_heap_checkpoints(Some(Vec::new()));
        // Start with one shard store, so that short inputs can commit team checkpoints.
        let report = ToLeader::StoreReport(Box::default());
        leader.handle(Time(0), Event::Message(ConnectionId(0), report));
        let mut world = Self {
            now: Time(1),
            settings,
            leader,
            links: BTreeMap::new(),
            connections: 0,
            history: History::default(),
            generation: Generation(0),
            log_capacity: 1 << 16,
            members: BTreeMap::new(),
            departed: Vec::new(),
            incarnations: Vec::new(),
            epoch: 0,
            syncing: None,
            durable: CommitNumber(0),
            stopped: false,
        };
        world.execute_commands();
        world
    }

    fn step(&mut self, input: &mut Input<'_>) {
        match input.below(17) {
            0 => {
                self.connections += 1;
                let id = ConnectionId(self.connections);
                if self.links.len() < CONNECTIONS_MAX {
                    self.links.insert(id, Link::default());
                }
            }
            1 => self.send(input, Self::join),
            2 => self.send(input, Self::resume),
            3..=8 => self.send(input, Self::request),
            9 => {
                if let Some(connection) = self.any_link(input) {
                    self.links.remove(&connection);
                    let process_exited = input.byte() % 2 == 1;
                    self.handle(Event::Closed {
                        connection,
                        process_exited,
                    });
                }
            }
            10 => {
                self.now = match input.below(4) {
                    0 => self.leader.next_timeout().max(self.now),
                    1 => self.now + Span::from_micros(200),
                    2 => self.now + Span::from_millis(60),
                    _ => self.now + Span::from_millis(3_000),
                };
                self.handle(Event::Tick);
            }
            11 => self.advance_log(input),
            12 => {
                if let Some(connection) = self.any_link(input) {
                    let link = self.links.get_mut(&connection).expect("an open connection");
                    link.is_slow = !link.is_slow;
                    if !link.is_slow {
                        self.leader.writable(connection);
                    }
                }
            }
            13 => self.request_status(input),
            _ => self.send(input, Self::team_checkpoint_request),
        }
        if !input.rarely(4) {
            self.flush();
        }
    }

    fn any_link(&self, input: &mut Input<'_>) -> Option<ConnectionId> {
        let open: Vec<ConnectionId> = self.links.keys().copied().collect();
        input.pick(&open)
    }

    /// Changes the free space of the WAL, or reports that commits have reached the disk.
    fn advance_log(&mut self, input: &mut Input<'_>) {
        match input.below(3) {
            0 => self.log_capacity = u64::from(input.byte()) << 6,
            _ if self.settings.durability == Durability::Durable => {
                let unlogged = self.history.newest() - self.history.logged;
                self.history.logged += input.below(unlogged as usize + 1) as u64;
                self.handle(Event::Logged(CommitNumber(self.history.logged)));
            }
            _ => {
                if let Some(through) = self.syncing.take() {
                    self.durable = through;
                    self.handle(Event::Durable(through));
                }
            }
        }
    }

    fn request_status(&mut self, input: &mut Input<'_>) {
        let message = match input.byte() {
            u8::MAX => ToLeader::Shutdown,
            _ => ToLeader::Status,
        };
        self.handle(Event::Message(ConnectionId(u64::MAX), message));
    }

    /// Sends a generated message on some connection, possibly many times.
    fn send(&mut self, input: &mut Input<'_>, make: fn(&Self, &mut Input<'_>, &Link) -> ToLeader) {
        let Some(connection) = self.any_link(input) else {
            return;
        };
        let message = make(self, input, &self.links[&connection]);
        if let Some((id, commit)) = message.commit() {
            let sequence = commit.sequence;
            self.history.requests.record(id, commit);
            let link = self.links.get_mut(&connection).expect("an open connection");
            // Ignore out-of-order sequence numbers, so that the generator can still produce the
            // valid next one after a bogus request.
            if Some(sequence.0) == link.sequence.checked_add(1) {
                link.sequence = sequence.0;
            }
        }
        let times = if input.rarely(8) { REPEAT_MAX } else { 1 };
        for _ in 0..times {
            if self.links.contains_key(&connection) {
                self.handle(Event::Message(connection, message.clone()));
            }
        }
    }

    fn handle(&mut self, event: Event) {
        self.leader
            .handle(self.now, Event::LogSpace(self.log_capacity));
        self.leader.handle(self.now, event);
        self.execute_commands();
    }

    fn execute_commands(&mut self) {
        while let Some(command) = self.leader.poll() {
            match command {
                Command::Append(record) => self.append(record),
                Command::Send(connection, message) => self.check_message(connection, &message),
                Command::Sync => {
                    assert_eq!(self.settings.durability, Durability::Memory);
                    let newest = CommitNumber(self.history.newest());
                    let before = self.syncing.replace(newest);
                    assert_eq!(before, None, "two syncs are running concurrently");
                }
                Command::RollBack | Command::CommitsLost { .. } => {
                    panic!("rollback outside invalidate mode")
                }
                Command::Load { page } => unreachable!("no checkpoint holds {page}"),
                Command::BeginCheckpoint { .. }
                | Command::SendStatus { .. }
                | Command::SendCheckpoint { .. } => {}
                Command::Close { connection } => drop(self.links.remove(&connection)),
                Command::Shutdown { .. } => self.stopped = true,
            }
        }
        assert_eq!(self.leader.last_commit().0, self.history.newest());
        assert_eq!(self.leader.generation(), self.generation);
    }

    fn append(&mut self, record: Record) {
        let stamp = record.stamp;
        assert_eq!(stamp.term, TERM);
        if let Body::Commit { .. }
        | Body::TeamCheckpointChunk { .. }
        | Body::TeamCheckpoint { .. } = record.body
        {
            let left = self.log_capacity.checked_sub(record.encoded_bytes() as u64);
            self.log_capacity = left.expect("a record must fit in the free WAL space");
        }
        match record.body {
            Body::Commit { id, writes, .. } => {
                assert_eq!(stamp.generation, self.generation);
                self.history.commit(stamp.number, id, &writes);
                let links = self.links.values_mut();
                for link in links.filter(|link| link.member == Some(id.incarnation)) {
                    link.sequence = link.sequence.max(id.sequence.0);
                }
            }
            Body::Joined(member) => {
                let is_taken = self.members.values().any(|it| it.station == member.station);
                assert!(!is_taken, "a station id is assigned twice");
                let is_reused = self.incarnations.contains(&member.incarnation);
                assert!(!is_reused, "an incarnation is reused");
                self.incarnations.push(member.incarnation);
                self.members.insert(member.incarnation, member);
                assert!(self.members.len() <= self.settings.stations_max as usize);
            }
            Body::Left(incarnation) => {
                let left = self.members.remove(&incarnation);
                let left = left.expect("only members can leave");
                self.departed.push((stamp.number.0, left));
            }
            Body::Generation => {
                assert_eq!(stamp.generation, self.generation.next());
                self.generation = stamp.generation;
            }
            Body::TeamCheckpoint { .. } => self.history.team_checkpoint(stamp.number),
            Body::RetainedCommit { .. } => panic!("retained commit outside invalidate mode"),
            Body::TeamCheckpointChunk { .. }
            | Body::Term
            | Body::CleanShutdown
            | Body::Servers(_) => {}
        }
        assert!(stamp.number.0 == self.history.newest());
        if self.settings.durability == Durability::Memory {
            self.history.logged = stamp.number.0;
        }
    }

    fn check_message(&mut self, connection: ConnectionId, message: &ToStation) {
        let durable = self.durable();
        let Some(link) = self.links.get_mut(&connection) else {
            return;
        };
        match message {
            ToStation::Welcome(welcome) => {
                let logged = self.history.logged;
                assert!(welcome.through.0 <= logged, "reveals an unlogged commit");
                let departed = self.departed.iter().filter(|(number, _)| *number > logged);
                let mut members: Vec<Member> = self.members.values().copied().collect();
                members.extend(departed.map(|(_, member)| *member));
                assert_eq!(welcome.members, members);
                let other = link.member.filter(|id| *id != welcome.incarnation);
                let is_shared = other.is_some_and(|other| self.members.contains_key(&other));
                assert!(!is_shared, "two members share a connection");
                link.welcome(welcome);
            }
            ToStation::Batch(batch) => {
                assert_eq!((batch.term, batch.generation), (TERM, self.generation));
                assert!(batch.durable <= durable, "reported as durable too early");
                self.history.check(link, batch);
            }
            ToStation::Rejected(_)
            | ToStation::Status(_)
            | ToStation::Stopping
            | ToStation::Checkpointed(_)
            | ToStation::Holders(_)
            | ToStation::QueryResponse(_) => {}
            ToStation::StoreOrders(orders) => self.check_store_orders(orders),
            ToStation::TeamCheckpoint(response) => self.check_team_checkpoint_response(response),
        }
    }

    /// Returns the last commit that would survive a power failure.
    fn durable(&self) -> CommitNumber {
        match self.settings.durability {
            Durability::Memory => self.durable,
            Durability::Durable => CommitNumber(self.history.logged),
        }
    }

    /// Takes and checks batches for all connections that are ready.
    fn flush(&mut self) {
        for _ in 0..BATCHES_MAX {
            let Some(connection) = self.leader.flushable(self.now) else {
                return;
            };
            if self.links.get(&connection).is_some_and(|link| link.is_slow) {
                continue;
            }
            if let Some(batch) = self.leader.batch(self.now, connection) {
                self.check_message(connection, &batch);
            }
        }
        panic!("the leader produces batches endlessly");
    }

    /// Checks that each station's backlog stays within the configured limits, allowing for
    /// membership changes and for the one item that takes a queue over its limit.
    fn check_bounds(&self) {
        let settings = &self.settings;
        let page = PAGE_BYTES + 3 * settings.version_store_bytes_max.max(2 * COMMIT_BYTES_MAX);
        let stale = 2 * PAGES as usize * ITEM_BYTES;
        let limit = settings.backlog_bytes_max
            + settings.reply_bytes_max
            + page
            + stale
            + 2 * self.incarnations.len() * ITEM_BYTES;
        for station in self.leader.status(self.now).stations {
            assert!(station.pages <= u64::from(PAGES));
            let backlog = station.backlog_bytes;
            assert!(backlog <= limit as u64, "backlog {backlog} exceeds {limit}");
        }
    }

    /// Makes all connections writable, and checks that the leader becomes idle with the heap that
    /// its WAL describes.
    fn settle(&mut self) {
        self.history.logged = self.history.newest();
        self.handle(Event::Logged(CommitNumber(self.history.logged)));
        for (connection, link) in &mut self.links {
            link.is_slow = false;
            self.leader.writable(*connection);
        }
        self.flush();
        assert!(!self.leader.awaits_log());
        for page in (0..PAGES).map(PageNumber) {
            let expected = self.history.page_at(page, self.history.newest());
            let found = self.leader.page(page);
            assert_eq!(found.as_deref().unwrap_or(&[0; PAGE_BYTES]), &*expected);
        }
    }
}

pub(crate) fn seeds() -> Seeds {
    // The prefix of each seed: a settings byte, then the steps that connect and join a station.
    let begin = |settings: u8| vec![settings, 0, 0, 0, 0, 0, 0, 0, 1, 0, 1, 1, 0, 1, 0, 1];
    let busy = |settings: u8| {
        let mut bytes = begin(settings);
        (0..8u8).for_each(|n| bytes.extend([3, 0, n % 10, 0, 1, 0, n, 1, 0, 2, n, 9, 0, 0, 1]));
        bytes
    };
    // A team of one station, whose checkpoint is complete as soon as its only shard is.
    let team_checkpoints = |settings: u8| {
        let mut bytes = begin(settings);
        (0..40u8).for_each(|n| bytes.extend([14, 0, 0, 0, n % 8, 0, 0, n % 5, 0, 0, 0, 0]));
        bytes
    };
    // Pipelined requests that arrive faster than they are answered. Every third one is read-only.
    let pipeline = |settings: u8| {
        let mut bytes = begin(settings);
        for n in 0..24u8 {
            let read_only = if n % 3 == 2 { 3 } else { 0 };
            bytes.extend([3, 0, 1, n % 4, n % 4, 0, 0, 0, 2, 2, 0, read_only]);
            if read_only == 0 {
                bytes.extend([n % 4, 0, n % 4 * 64, 0, 0, 1, n, 0]);
            }
            bytes.extend([0, 0, 0, 0, 0, 3 * (n % 2)]);
        }
        bytes
    };
    vec![
        ("memory", busy(0)),
        ("durable", busy(1)),
        ("lines", team_checkpoints(0)),
        ("lines-durable", team_checkpoints(1)),
        ("pipeline", pipeline(0)),
        ("pipeline-durable", pipeline(1)),
    ]
}
