//! Fuzzes a leader and several stations that are connected by FIFO channels.
//!
//! The input selects the interleaving and the crashes. This is a simulator without its own clock or
//! randomness, suited to a coverage-guided fuzzer.
//!
//! ```text
//!   step: deliver a message | run a program | advance the clock | break a connection |
//!         crash a station | crash the leader, with its WAL intact or truncated | ...
//!   end:  deliver all messages and reconnect; all stations must be members, nothing may be
//!         in flight, and every cached page must equal the leader's
//! ```
//!
//! The leader's WAL is the reference. Each transaction must see the heap as of exactly one commit
//! in it.

mod member;
mod wal;

use plurix_protocol::Span;
use plurix_protocol::leader::{Event, Settings};
use plurix_protocol::station::State;
use plurix_wire::message::SessionRejection;
use plurix_wire::{CommitNumber, Durability, PAGE_BYTES};

use crate::Seeds;
use crate::harness::cluster::Cluster;
use crate::input::Input;
use member::Member;
pub(crate) use member::Progress;
use wal::Log;

const PAGES: u32 = 6;
const MEMBERS: usize = 3;
const STEPS_MAX: usize = 400;
/// Maximum number of rounds for the cluster to become quiescent. A round is 50 ms of simulated
/// time.
const ROUNDS_MAX: usize = 300;

pub(crate) fn check(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let mut world = World::new(&mut input);
    for _ in 0..STEPS_MAX {
        if input.is_empty() {
            break;
        }
        world.step(&mut input);
    }
    world.settle();
}

struct World {
    cluster: Cluster<Member>,
    durability: Durability,
    log: Log,
}

impl World {
    fn new(input: &mut Input<'_>) -> Self {
        let durability = Durability::ALL[usize::from(input.byte() % 2)];
        let settings = Settings {
            stations_max: 8,
            recent_pages: [64, 1][input.below(2)],
            version_store_bytes_max: [1 << 16, 0, 2048][input.below(3)],
            backlog_bytes_max: [1 << 16, 0, 400][input.below(3)],
            batch_bytes: [1 << 16, 1, 600][input.below(3)],
            ..Settings::new(u64::from(PAGES) * PAGE_BYTES as u64, durability)
        };
        let mut world = Self {
            cluster: Cluster::with_settings(settings),
            durability,
            log: Log::default(),
        };
        world.sync();
        for index in 0..MEMBERS {
            world.cluster.stations.push(Member::new(input));
            world.connect(index);
        }
        world
    }

    fn step(&mut self, input: &mut Input<'_>) {
        let index = input.below(MEMBERS);
        match input.below(16) {
            0..=2 => drop(self.cluster.deliver_to_leader(index)),
            3..=5 => drop(self.cluster.deliver_to_station(index)),
            6..=10 => self.act(index, Some(input)),
            11 => self.cluster.flush(),
            12 => self.sync(),
            13 => self.tick(Span::from_millis([1, 60, 900, 2_500][input.below(4)])),
            14 if !self.cluster.is_connected(index) => self.connect(index),
            14 => self
                .cluster
                .close_station_end(index, input.byte() % 2 == 1, false),
            _ => self.inject_crash(input, index),
        }
        self.drive(index);
    }

    /// Advances the program of station `index`.
    fn act(&mut self, index: usize, input: Option<&mut Input<'_>>) {
        self.collect_records();
        self.cluster.stations[index].act(input, &mut self.log);
    }

    /// Moves the records that the leader has appended into the model of the WAL.
    fn collect_records(&mut self) {
        let records = self.cluster.server.log.drain(..);
        records.for_each(|record| self.log.append(record));
    }

    fn inject_crash(&mut self, input: &mut Input<'_>, index: usize) {
        match input.below(4) {
            0..=1 => {
                let process_exited = input.byte() % 2 == 1;
                self.cluster
                    .close_station_end(index, input.byte() % 2 == 1, process_exited);
                self.cluster.stations[index] = Member::new(input);
            }
            kind => {
                self.collect_records();
                if kind == 3 {
                    self.log.lose_power(input.byte(), self.durability);
                }
                let is_due = kind == 3 && self.durability == Durability::Memory;
                let generation = is_due.then(|| self.log.next_generation());
                let term = self.log.next_term();
                let records = self.log.records();
                self.cluster.restart_leader(records, term, generation);
                self.sync();
            }
        }
    }

    fn connect(&mut self, index: usize) {
        let station = &self.cluster.stations[index].station;
        if matches!(station.state(), State::Disconnected) {
            self.cluster.connect(index);
            self.drive(index);
        }
    }

    /// Sends a station's queued messages and reacts to its session state, as the `plurix` crate's
    /// driver does after every event.
    fn drive(&mut self, index: usize) {
        self.cluster.send_from_station(index, Member::on_sent);
        let member = &mut self.cluster.stations[index];
        member.update_generation();
        match member.station.state() {
            State::Disconnected => self.cluster.close_station_end(index, false, false),
            State::Rejected(rejection) => {
                let is_transient = matches!(rejection, SessionRejection::Full(_));
                assert!(is_transient, "a correct station was rejected: {rejection}");
                self.cluster.close_station_end(index, false, false);
                self.cluster.stations[index].station.retry();
            }
            State::Opening | State::Active => {}
        }
    }

    fn tick(&mut self, span: Span) {
        let server = &mut self.cluster.server;
        server.now = server.now + span;
        let now = server.now;
        let is_due = now >= server.leader.next_timeout();
        for index in 0..MEMBERS {
            if self.cluster.stations[index].station.tick(now) {
                self.cluster.close_station_end(index, false, false);
            }
            self.drive(index);
        }
        if is_due {
            self.cluster.handle_event(Event::Tick);
        }
    }

    /// Syncs the WAL to disk.
    fn sync(&mut self) {
        self.collect_records();
        let through = self.log.sync();
        if self.durability == Durability::Durable {
            self.cluster.handle_event(Event::Logged(through));
        }
    }

    /// Delivers all messages and reconnects all stations until the cluster is quiescent, then
    /// checks that all members agree.
    fn settle(&mut self) {
        let mut rounds = 0;
        while !self.is_quiescent() {
            rounds += 1;
            assert!(rounds < ROUNDS_MAX, "the cluster did not become quiescent");
            for index in 0..MEMBERS {
                if !self.cluster.is_connected(index) {
                    self.connect(index);
                }
                while self.cluster.deliver_to_leader(index) {}
            }
            self.sync();
            self.cluster.flush();
            for index in 0..MEMBERS {
                while self.cluster.deliver_to_station(index) {}
                self.act(index, None);
                self.drive(index);
            }
            self.tick(Span::from_millis(50));
        }
        for member in &mut self.cluster.stations {
            member.compare(&self.cluster.server.leader);
        }
    }

    fn is_quiescent(&mut self) -> bool {
        self.collect_records();
        let newest = CommitNumber(self.log.newest());
        self.cluster.stations.iter().all(|member| {
            member.progress == Progress::Idle
                && member.station.state() == State::Active
                && member.station.generation() == Some(self.log.generation)
                && member.station.snapshot() >= newest
                && !member.station.has_pending_updates()
        })
    }
}

pub(crate) fn seeds() -> Seeds {
    let settings = |durable: u8| vec![durable, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let busy = |durable: u8, inject_crash: u8| {
        let mut bytes = settings(durable);
        for n in 0..20u8 {
            let member = n % 3;
            bytes.extend([member, 0, member, 11, member, 3, member, 6, n, 0, 1, n]);
            bytes.extend([member, 7, n, 1, member, 8, member, 12, member, inject_crash]);
        }
        bytes
    };
    vec![
        ("quiet", settings(0)),
        ("busy", busy(0, 4)),
        ("durable", busy(1, 13)),
        ("disasters", busy(0, 15)),
    ]
}
