//! A leader and stations, connected by FIFO channels. The test controls message delivery and
//! connection failures.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};

use plurix_protocol::leader::{Event, Settings};
use plurix_protocol::station::{InstallPages, Miss, Outcome, PageMemory, Station};
use plurix_protocol::{ConnectionId, Span, Time, station};
use plurix_wire::message::{Batch, PageCacheLines, StreamItem, ToLeader, ToStation, Welcome};
use plurix_wire::{
    CacheLineMask, CommitNumber, Durability, Incarnation, PAGE_BYTES, PageBytes, PageNumber,
    Section, StationId, StreamSequence, Term, WriteSet,
};

use super::server::{LOG_SPACE, Server};

pub(crate) const HEAP_BYTES: u64 = 64 * PAGE_BYTES as u64;
/// Maximum number of batches at one instant. Exceeding it indicates a livelock in the leader.
const BATCHES_MAX: usize = 5_000;

/// A connection. Messages that the leader sent before it closed its end are still delivered.
struct Channel {
    id: ConnectionId,
    station: usize,
    to_leader: VecDeque<ToLeader>,
    to_station: VecDeque<ToStation>,
    leader_open: bool,
    station_open: bool,
    /// Whether closing the connection proves that the station's process has exited.
    process_exited: bool,
}

/// A leader and its stations.
pub(crate) struct Cluster {
    pub(crate) server: Server,
    pub(crate) stations: Vec<Station>,
    /// The page memory of each station added with [`join`](Cluster::join).
    pub(crate) memories: Vec<Memory>,
    /// Messages to the stations marked here are queued until
    /// [`deliver_queued`](Cluster::deliver_queued) is called.
    pub(crate) slow: Vec<bool>,
    channels: Vec<Channel>,
    connections: u64,
}

impl Cluster {
    /// Returns the channel whose station end is open.
    fn channel(&mut self, index: usize) -> Option<&mut Channel> {
        let mut channels = self.channels.iter_mut();
        channels.find(|channel| channel.station == index && channel.station_open)
    }

    /// Opens a connection from a station to the leader.
    pub(crate) fn connect(&mut self, index: usize) {
        self.channels.push(Channel {
            id: ConnectionId(self.connections),
            station: index,
            to_leader: VecDeque::new(),
            to_station: VecDeque::new(),
            leader_open: true,
            station_open: true,
            process_exited: false,
        });
        self.connections += 1;
        let now = self.server.now;
        self.stations[index].connected(now);
    }

    /// Closes the station's end of its connection, and drops the undelivered messages.
    fn close_station_end(&mut self, index: usize, process_exited: bool) {
        let Some(channel) = self.channel(index) else {
            return;
        };
        (channel.station_open, channel.process_exited) = (false, process_exited);
        channel.to_station.clear();
        channel.to_leader.clear();
        self.stations[index].disconnected();
    }

    /// Moves a station's outgoing messages to its channel.
    fn send_from_station(&mut self, index: usize) {
        let mut channels = self.channels.iter_mut();
        let channel = channels.find(|channel| channel.station == index && channel.station_open);
        let station = &mut self.stations[index];
        if let Some(channel) = channel {
            while let Some(message) = station.poll().cloned() {
                channel.to_leader.push_back(message);
            }
        }
    }

    /// Delivers one message or the close event from the station's oldest connection to the leader.
    fn deliver_to_leader(&mut self, index: usize) -> bool {
        let mut channels = self.channels.iter_mut();
        let Some(channel) = channels.find(|c| c.station == index && c.leader_open) else {
            return false;
        };
        let connection = channel.id;
        let event = match channel.to_leader.pop_front() {
            Some(message) => Event::Message(connection, message),
            None if channel.station_open => return false,
            None => {
                channel.leader_open = false;
                let process_exited = channel.process_exited;
                Event::Closed {
                    connection,
                    process_exited,
                }
            }
        };
        self.handle_event(event);
        true
    }

    /// Delivers one message or the close event to a station.
    fn deliver_to_station(&mut self, index: usize) -> bool {
        let now = self.server.now;
        let Some(channel) = self.channel(index) else {
            return false;
        };
        match channel.to_station.pop_front() {
            Some(message) => {
                let result = self.stations[index].handle(now, message);
                result.expect("the leader's message is valid");
            }
            None if channel.leader_open => return false,
            None => self.close_station_end(index, false),
        }
        true
    }

    /// Passes `event` to the leader and routes the resulting messages.
    pub(crate) fn handle_event(&mut self, event: Event) {
        self.server.handle(Event::LogSpace(LOG_SPACE));
        self.server.handle(event);
        self.route_messages();
    }

    /// Moves the leader's outgoing messages to their channels.
    fn route_messages(&mut self) {
        self.server.run_commands();
        let (sent, closed) = self.server.take_sent();
        for (connection, message) in sent {
            let mut channels = self.channels.iter_mut();
            if let Some(channel) = channels.find(|c| c.id == connection && c.station_open) {
                channel.to_station.push_back(message);
            }
        }
        for channel in &mut self.channels {
            channel.leader_open &= !closed.contains(&channel.id);
        }
        self.channels.retain(|c| c.leader_open || c.station_open);
    }

    /// The leader sends all batches that are due.
    pub(crate) fn flush(&mut self) {
        self.route_messages();
        let flushed = (0..BATCHES_MAX).any(|_| !self.server.send_batch());
        assert!(flushed, "livelock: the leader keeps sending batches");
        self.route_messages();
    }

    /// Delivers messages in both directions until the cluster is quiescent.
    pub(crate) fn run(&mut self) {
        let mut is_quiet = false;
        while !std::mem::replace(&mut is_quiet, true) {
            for index in 0..self.stations.len() {
                self.send_from_station(index);
                while self.deliver_to_leader(index) {
                    is_quiet = false;
                }
            }
            self.flush();
            for index in 0..self.stations.len() {
                while !self.slow[index] && self.deliver_to_station(index) {
                    is_quiet = false;
                }
            }
        }
    }

    /// Creates a leader with an empty heap and `count` joined stations.
    pub(crate) fn new(count: usize, adjust: impl FnOnce(&mut Settings)) -> Self {
        let mut settings = Settings::new(HEAP_BYTES, Durability::Memory);
        adjust(&mut settings);
        let mut cluster = Self {
            server: Server::new(settings),
            stations: Vec::new(),
            memories: Vec::new(),
            slow: Vec::new(),
            channels: Vec::new(),
            connections: 0,
        };
        (0..count).for_each(|_| cluster.join(station::Settings::default()));
        cluster
    }

    /// Adds a station and completes its join.
    pub(crate) fn join(&mut self, settings: station::Settings) {
        self.stations.push(Station::new(settings));
        self.memories.push(Memory::default());
        self.slow.push(false);
        self.connect(self.stations.len() - 1);
        self.run();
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

    /// Reconnects a station without notifying the leader that the old connection has closed.
    pub(crate) fn reconnect(&mut self, index: usize) {
        self.channels.retain(|channel| channel.station != index);
        self.stations[index].disconnected();
        self.connect(index);
        self.run();
    }

    /// Closes a station's connection and notifies the leader.
    pub(crate) fn close(&mut self, index: usize, process_exited: bool) {
        self.close_station_end(index, process_exited);
        self.deliver_to_leader(index);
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
    pub(crate) fn queued_messages(&mut self, index: usize) -> usize {
        self.channel(index)
            .map_or(0, |channel| channel.to_station.len())
    }

    /// Removes the first message queued for a slow station.
    pub(crate) fn pop_queued(&mut self, index: usize) -> Option<ToStation> {
        self.channel(index)?.to_station.pop_front()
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
