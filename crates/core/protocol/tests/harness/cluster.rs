//! A leader and stations, connected by FIFO channels. The test controls message delivery and
//! connection failures.

use std::cell::RefCell;
use std::collections::BTreeMap;

use plurix_protocol::leader::{Event, Settings};
use plurix_protocol::station::{InstallPages, Miss, Outcome, PageMemory, Station};
use plurix_protocol::{ConnectionId, Span, Time, station};
use plurix_wire::message::{Batch, PageCacheLines, StreamItem, ToStation, Welcome};
use plurix_wire::{
    CacheLineMask, CommitNumber, Durability, Incarnation, PAGE_BYTES, PageBytes, PageNumber,
    Section, StationId, StreamSequence, Term, WriteSet,
};

use super::server::{LOG_SPACE, Server};

pub(crate) const HEAP_BYTES: u64 = 64 * PAGE_BYTES as u64;
/// Maximum number of batches at one instant. Exceeding it indicates a livelock in the leader.
const BATCHES_MAX: usize = 5_000;

/// A leader and its stations.
pub(crate) struct Cluster {
    pub(crate) server: Server,
    pub(crate) stations: Vec<Station>,
    /// The page memory of each station added with [`join`](Cluster::join).
    pub(crate) memories: Vec<Memory>,
    /// Messages to the stations marked here are queued until
    /// [`deliver_queued`](Cluster::deliver_queued) is called.
    pub(crate) slow: Vec<bool>,
    /// Each station's connection, while the station's end is open.
    pub(crate) connections: Vec<Option<ConnectionId>>,
}

impl Cluster {
    /// Creates a leader with an empty heap and `count` joined stations.
    pub(crate) fn new(count: usize, adjust: impl FnOnce(&mut Settings)) -> Self {
        let mut settings = Settings::new(HEAP_BYTES, Durability::Memory);
        adjust(&mut settings);
        let mut cluster = Self {
            server: Server::new(settings),
            stations: Vec::new(),
            memories: Vec::new(),
            slow: Vec::new(),
            connections: Vec::new(),
        };
        (0..count).for_each(|_| cluster.join(station::Settings::default()));
        cluster
    }

    /// Creates a cluster of two stations, the first of which has these settings.
    pub(crate) fn pair(first: station::Settings) -> Self {
        let mut cluster = Self::new(0, |_| {});
        cluster.join(first);
        cluster.join(station::Settings::default());
        cluster
    }

    /// Adds a station and completes its join.
    pub(crate) fn join(&mut self, settings: station::Settings) {
        self.stations.push(Station::new(settings));
        self.memories.push(Memory::default());
        self.slow.push(false);
        self.connections.push(None);
        self.reconnect(self.stations.len() - 1);
    }

    /// Passes `event` to the leader, whose log is never full.
    pub(crate) fn handle_event(&mut self, event: Event) {
        self.server.handle(Event::LogSpace(LOG_SPACE));
        self.server.handle(event);
    }

    /// Delivers messages in both directions until the cluster is quiescent.
    pub(crate) fn run(&mut self) {
        let mut is_quiet = false;
        while !std::mem::replace(&mut is_quiet, true) {
            for index in 0..self.stations.len() {
                while let Some(connection) = self.connections[index]
                    && let Some(message) = self.stations[index].poll().cloned()
                {
                    if !self.server.closed.contains(&connection) {
                        self.handle_event(Event::Message(connection, message));
                        is_quiet = false;
                    }
                }
            }
            let flushed = (0..BATCHES_MAX).any(|_| !self.server.send_batch());
            assert!(flushed, "livelock: the leader keeps sending batches");
            self.server.run_commands();
            for index in 0..self.stations.len() {
                while !self.slow[index] && self.deliver_to_station(index) {
                    is_quiet = false;
                }
            }
        }
    }

    /// Delivers one message to a station, or closes its connection after the leader's last message.
    fn deliver_to_station(&mut self, index: usize) -> bool {
        if let Some(message) = self.pop_queued(index) {
            let result = self.stations[index].handle(self.server.now, message);
            result.expect("the leader's message is valid");
            return true;
        }
        let closed = self.connections[index].take_if(|it| self.server.closed.contains(it));
        closed
            .inspect(|_| self.stations[index].disconnected())
            .is_some()
    }

    /// Lets a station's session expire, and then lets the station join with a new incarnation.
    pub(crate) fn rejoin(&mut self, index: usize) {
        self.expire_session(index);
        // The leader rejects the expired incarnation on the first connection.
        self.reconnect(index);
        self.reconnect(index);
    }

    /// Disconnects a station and advances time until its session expires. The other stations stay
    /// connected.
    pub(crate) fn expire_session(&mut self, index: usize) {
        self.close(index, false);
        let resume_max = Settings::new(HEAP_BYTES, Durability::Memory).resume_timeout;
        let end = self.server.now + resume_max + Span(1);
        while self.server.now <= end {
            self.advance_to(self.server.now);
            let next = self.server.leader.next_timeout();
            self.advance_to(next.max(self.server.now + Span(1)));
        }
    }

    /// Advances the clock to `now` and ticks the leader and all stations.
    pub(crate) fn advance_to(&mut self, now: Time) {
        self.server.now = now;
        for station in &mut self.stations {
            station.tick(now);
        }
        self.handle_event(Event::Tick);
        self.run();
    }

    /// Connects a station without notifying the leader that its old connection has closed.
    pub(crate) fn reconnect(&mut self, index: usize) {
        if self.connections[index]
            .replace(self.server.connect())
            .is_some()
        {
            self.stations[index].disconnected();
        }
        self.stations[index].connected(self.server.now);
        self.run();
    }

    /// Closes a station's connection and notifies the leader.
    pub(crate) fn close(&mut self, index: usize, process_exited: bool) {
        let connection = self.connections[index]
            .take()
            .expect("the station is connected");
        self.stations[index].disconnected();
        if !self.server.closed.contains(&connection) {
            self.handle_event(Event::Closed {
                connection,
                process_exited,
            });
        }
    }

    /// Advances time until the leader has also sent the updates that it delays for batching.
    pub(crate) fn flush_delayed(&mut self) {
        for _ in 0..4 {
            self.server.now = self.server.leader.next_timeout().max(self.server.now);
            self.handle_event(Event::Tick);
            self.run();
        }
    }

    /// Returns the number of messages queued for a slow station.
    pub(crate) fn queued_messages(&self, index: usize) -> usize {
        let sent = self.server.sent.iter();
        sent.filter(|(to, _)| Some(*to) == self.connections[index])
            .count()
    }

    /// Removes the first message queued for a slow station.
    pub(crate) fn pop_queued(&mut self, index: usize) -> Option<ToStation> {
        let connection = self.connections[index]?;
        let mut queued = self.server.sent.extract_if(.., |(to, _)| *to == connection);
        queued.next().map(|(_, message)| message)
    }

    /// Delivers the first `count` messages queued for a slow station.
    pub(crate) fn deliver_queued(&mut self, index: usize, count: usize) {
        for _ in 0..count {
            assert!(self.deliver_to_station(index), "no message is queued");
        }
    }

    pub(crate) fn begin(&mut self, index: usize) -> CommitNumber {
        let snapshot = self.stations[index].begin(&mut self.memories[index]);
        snapshot.expect("the station has joined")
    }

    /// Begins a transaction and fetches `page`.
    pub(crate) fn read(&mut self, index: usize, page: u32) {
        self.begin(index);
        self.fetch(index, page);
    }

    /// Requests the latest snapshot and delivers all messages.
    pub(crate) fn request_latest(&mut self, index: usize) {
        self.stations[index].request_latest();
        self.run();
    }

    pub(crate) fn abort(&mut self, index: usize) {
        self.stations[index].abort(&mut self.memories[index]);
    }

    /// Notifies the leader that all commits up to and including `number` are on disk.
    pub(crate) fn mark_durable(&mut self, number: u64) {
        self.handle_event(Event::Durable(CommitNumber(number)));
        self.run();
    }

    /// Notifies the leader that it may send all commits up to and including `number` to stations.
    pub(crate) fn mark_logged(&mut self, number: u64) {
        self.handle_event(Event::Logged(CommitNumber(number)));
        self.run();
    }

    /// Requests the commit of the running transaction and delivers all messages.
    pub(crate) fn submit(&mut self, index: usize, reads: Vec<PageCacheLines>, writes: WriteSet) {
        self.stations[index].commit(reads, writes);
        self.run();
    }

    pub(crate) fn finish_commit(&mut self, index: usize) -> Outcome {
        self.stations[index].finish_commit(&mut self.memories[index])
    }

    /// Runs a complete transaction that performs the blind `writes`.
    pub(crate) fn commit(&mut self, index: usize, writes: WriteSet) -> Outcome {
        self.begin(index);
        self.submit(index, Vec::new(), writes);
        self.finish_commit(index)
    }

    /// Runs a complete transaction that performs a blind write of one byte.
    pub(crate) fn write(&mut self, index: usize, page: u32, value: u8) -> Outcome {
        self.commit(index, write_byte(page, value))
    }

    pub(crate) fn miss(&mut self, index: usize, page: u32) -> Miss {
        self.stations[index].miss(PageNumber(page), &self.memories[index])
    }

    /// Returns the first byte of `page`, if the page is in the station's memory.
    pub(crate) fn byte(&self, index: usize, page: u32) -> Option<u8> {
        let pages = self.memories[index].0.borrow();
        pages.get(&PageNumber(page)).map(|bytes| bytes[0])
    }

    /// Fetches `page` for the running transaction, unless it is already in memory.
    pub(crate) fn fetch(&mut self, index: usize, page: u32) {
        while self.byte(index, page).is_none() {
            let miss = self.miss(index, page);
            assert!(matches!(miss, Miss::Pending | Miss::Installed), "{miss:?}");
            self.run();
        }
    }
}

/// In-memory pages. A commit's own writes are applied only when its result arrives.
#[derive(Default)]
pub(crate) struct Memory(RefCell<BTreeMap<PageNumber, Box<PageBytes>>>);

impl Memory {
    pub(crate) fn pages(&self) -> usize {
        self.0.borrow().len()
    }
}

impl InstallPages for Memory {
    fn install(&self, page: PageNumber, bytes: &PageBytes) {
        let before = self.0.borrow_mut().insert(page, Box::new(*bytes));
        assert!(before.is_none(), "the installed page was already present");
    }

    fn install_zero(&self, page: PageNumber) {
        self.install(page, &[0; PAGE_BYTES]);
    }
}

impl PageMemory for Memory {
    fn apply(&mut self, section: &Section<'_>) {
        let mut pages = self.0.borrow_mut();
        section.apply(pages.get_mut(&section.page()).expect("the page is present"));
    }

    fn evict(&mut self, page: PageNumber) {
        let before = self.0.borrow_mut().remove(&page);
        assert!(before.is_some(), "the evicted page was not present");
    }

    /// Returns the lowest-numbered pages, because usage is not tracked.
    fn eviction_candidates(&mut self, max_pages: usize) -> Vec<PageNumber> {
        self.0.borrow().keys().copied().take(max_pages).collect()
    }

    fn finish(&mut self) {}

    fn rollback(&mut self) {}
}

/// Returns a write set that stores `value` at the start of `page`.
pub(crate) fn write_byte(page: u32, value: u8) -> WriteSet {
    WriteSet::single(PageNumber(page), 0, &[value])
}

/// Returns a read set that contains the first cache line of `page`.
pub(crate) fn read_first_cache_line(page: u32) -> Vec<PageCacheLines> {
    vec![PageCacheLines::new(PageNumber(page), CacheLineMask(1))]
}

/// Returns the welcome message for station 1 at commit `through`.
pub(crate) fn welcome(through: u64) -> Welcome {
    Welcome {
        station: StationId(1),
        incarnation: Incarnation(1),
        term: Term(1),
        through: CommitNumber(through),
        heap_bytes: HEAP_BYTES,
        failure_timeout_ms: 1000,
        in_flight_max: 64,
        ..Welcome::default()
    }
}

/// Returns a station without a leader that has received `welcome`.
pub(crate) fn welcomed(welcome: Welcome) -> Station {
    let mut station = Station::new(station::Settings::default());
    station.connected(Time(0));
    let result = station.handle(Time(0), ToStation::Welcome(welcome));
    result.expect("a valid welcome");
    station
}

/// Returns a batch that forms a complete group up to commit `through`.
pub(crate) fn batch(sequence: u64, through: u64, items: Vec<StreamItem>) -> Batch {
    Batch {
        term: Term(1),
        sequence: StreamSequence(sequence),
        through: CommitNumber(through),
        last: true,
        items,
        ..Batch::default()
    }
}
