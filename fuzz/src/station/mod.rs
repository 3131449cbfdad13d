//! Fuzzes a station with a leader that sends arbitrary messages.
//!
//! The harness drives the station as the library does. A message that the station rejects closes
//! the connection, and must leave the station's state unchanged.

mod hostile_leader;

use std::collections::VecDeque;

use plurix_memory::{AccessError, HeapMemory};
use plurix_protocol::station::{Miss, Outcome, Settings, State, Station};
use plurix_protocol::{Span, Time};
use plurix_wire::message::{Request, SessionRejection, ToLeader};
use plurix_wire::{CommitSequence, Incarnation, PAGE_BYTES, PageNumber};

use crate::Seeds;
use crate::input::Input;
use hostile_leader::HostileLeader;

const PAGES: u32 = 12;
/// Maximum heap size in bytes. If the leader announces a larger heap, the run ends as if the heap
/// could not be mapped.
const HEAP_BYTES_MAX: u64 = 1 << 20;
const STEPS_MAX: usize = 200;

/// The state of the program's current transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    Idle,
    Running,
    Missing(PageNumber),
    Committing,
}

pub(crate) fn check(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let mut world = World::new(&mut input);
    for _ in 0..STEPS_MAX {
        if input.is_empty() || world.is_finished {
            break;
        }
        world.step(&mut input);
        world.drive();
    }
}

struct World {
    now: Time,
    station: Station,
    /// Created once the leader has sent the heap size.
    memory: Option<HeapMemory>,
    is_connected: bool,
    progress: Progress,
    /// Submitted commits that have no outcome yet, oldest first.
    submitted: VecDeque<CommitSequence>,
    leader: HostileLeader,
    is_finished: bool,
}

impl World {
    fn new(input: &mut Input<'_>) -> Self {
        let settings = Settings {
            queue_bytes_max: [8 << 20, 0, 3000][input.below(3)],
            read_ahead: [1, 4][input.below(2)],
            ..Settings::default()
        };
        Self {
            now: Time(1),
            station: Station::new(settings),
            memory: None,
            is_connected: false,
            progress: Progress::Idle,
            submitted: VecDeque::new(),
            leader: HostileLeader::default(),
            is_finished: false,
        }
    }

    fn step(&mut self, input: &mut Input<'_>) {
        match input.below(16) {
            0..=6 => self.receive(input),
            7..=8 if self.progress == Progress::Idle => self.begin(input),
            7..=11 => self.act(input),
            12 => self.between_transactions(input),
            13 => {
                self.now = self.now + Span::from_millis([1, 150, 5_000][input.below(3)]);
                if self.is_connected && self.station.tick(self.now) {
                    self.disconnect();
                }
            }
            14 if self.is_connected => self.disconnect(),
            14 => self.connect(),
            _ => self.station.request_latest(),
        }
    }

    fn connect(&mut self) {
        self.station.connected(self.now);
        self.is_connected = true;
        self.leader.begin_connection();
    }

    fn disconnect(&mut self) {
        self.station.disconnected();
        self.is_connected = false;
    }

    /// Delivers a message from the leader, and checks that a rejected message changes nothing.
    fn receive(&mut self, input: &mut Input<'_>) {
        if !self.is_connected {
            return self.connect();
        }
        let before = self.observable_state();
        let message = self.leader.message(input, &self.station);
        if let Err(error) = self.station.handle(self.now, message) {
            assert_eq!(self.observable_state(), before, "{error}");
            self.disconnect();
        }
    }

    /// Returns the station's externally visible state.
    fn observable_state(&self) -> impl PartialEq + std::fmt::Debug + use<> {
        let station = &self.station;
        let session = (station.state(), station.incarnation(), station.generation());
        let cache = (station.snapshot(), station.pages_held());
        let updates = (station.has_pending_updates(), station.has_latest());
        let pipeline = (station.in_flight(), station.has_pipeline_conflict());
        let cluster = (station.heap_bytes(), station.members().clone());
        let has_result = station.has_commit_result();
        (session, cache, updates, pipeline, cluster, has_result)
    }

    /// Drains the station's outgoing messages and reacts to its session state, as the `plurix`
    /// crate's driver does after every event.
    fn drive(&mut self) {
        while let Some(message) = self.station.poll() {
            if let ToLeader::Request(_, Request::Fetch { range, .. }) = message {
                self.leader.requested.extend(range.pages());
            }
        }
        match self.station.state() {
            State::Disconnected if self.is_connected => self.disconnect(),
            State::Rejected(SessionRejection::StationTaken(_)) => {
                self.station.retry();
                self.is_connected = false;
            }
            State::Rejected(_) => self.is_finished = true,
            _ => {}
        }
        if let (None, Some(bytes)) = (&self.memory, self.station.heap_bytes()) {
            if bytes > HEAP_BYTES_MAX {
                self.is_finished = true;
            } else {
                let memory = HeapMemory::emulated(bytes);
                self.memory = Some(memory.expect("a small heap can be allocated"));
            }
        }
    }

    fn begin(&mut self, input: &mut Input<'_>) {
        let Some(memory) = &mut self.memory else {
            return;
        };
        if input.rarely(4) {
            let first = PageNumber(input.below(PAGES as usize) as u32);
            let count = input.below(PAGES as usize) as u32;
            self.station.prefetch(first, count);
        }
        self.station.apply_updates(memory);
        self.drain_outcomes();
        let memory = self.memory.as_mut().expect("checked above");
        if self.station.can_submit() && self.station.begin(memory).is_some() {
            self.progress = Progress::Running;
        }
        self.drain_outcomes();
    }

    /// Consumes the outcomes of submitted commits, as the `plurix` crate's driver does.
    fn drain_outcomes(&mut self) {
        while let Some((sequence, outcome)) = self.station.poll_outcome() {
            let oldest = self.submitted.pop_front();
            assert_eq!(oldest, Some(sequence), "outcomes are out of order");
            if matches!(outcome, Outcome::Rejected(_) | Outcome::SessionLost) {
                self.submitted.clear();
            }
        }
        assert!(self.station.in_flight() <= self.submitted.len());
    }

    /// Advances the program.
    fn act(&mut self, input: &mut Input<'_>) {
        let Some(memory) = &mut self.memory else {
            return;
        };
        match self.progress {
            Progress::Idle => {}
            Progress::Running => self.run_transaction(input),
            Progress::Missing(page) => match self.station.miss(page, memory) {
                Miss::Pending => assert!(!self.station.has_arrived(page)),
                Miss::Installed => {
                    assert!(memory.is_present(page));
                    self.progress = Progress::Running;
                }
                Miss::SnapshotTooOld | Miss::SessionLost => {
                    self.station.abort(memory);
                    self.progress = Progress::Idle;
                }
            },
            Progress::Committing if self.station.has_commit_result() => {
                self.station.finish_commit(memory);
                assert!(memory.is_idle(), "a finished transaction left state behind");
                self.progress = Progress::Idle;
            }
            Progress::Committing => {}
        }
    }

    /// Performs one access, or ends the transaction.
    fn run_transaction(&mut self, input: &mut Input<'_>) {
        let memory = self.memory.as_mut().expect("a transaction has memory");
        let offset =
            input.below(PAGES as usize) as u64 * PAGE_BYTES as u64 + 8 * input.below(16) as u64;
        let accessed = match input.below(6) {
            0 => memory.read::<[u8; 8]>(offset).map(drop),
            1 => memory.open::<[u8; 8]>(offset).map(|cell| cell[0] ^= 1),
            2 => memory.overwrite(offset, &[input.byte(); 8]),
            3 => {
                self.station.abort(memory);
                self.progress = Progress::Idle;
                return;
            }
            4 => return self.commit(),
            _ => return self.submit(),
        };
        if let Err(AccessError::Missing { page }) = accessed {
            self.progress = Progress::Missing(page);
        }
    }

    /// Commits the current transaction synchronously, if it has writes and no commit is in flight.
    fn commit(&mut self) {
        let memory = self.memory.as_mut().expect("a transaction has memory");
        let writes = memory.write_set();
        if self.submitted.is_empty() && !writes.is_empty() {
            self.station.commit(memory.read_set(), writes);
            self.progress = Progress::Committing;
        }
    }

    /// Submits the current transaction without waiting for its outcome. A read-only transaction is
    /// submitted only if other commits are in flight.
    fn submit(&mut self) {
        let memory = self.memory.as_mut().expect("a transaction has memory");
        let (reads, writes) = (memory.read_set(), memory.write_set());
        if writes.is_empty() {
            if self.submitted.is_empty() {
                return;
            }
            memory.rollback();
        }
        if let Some(sequence) = self.station.submit(reads, writes, memory) {
            self.submitted.push_back(sequence);
        }
        self.progress = Progress::Idle;
    }

    /// Evicts pages between transactions, and occasionally leaves the cluster.
    fn between_transactions(&mut self, input: &mut Input<'_>) {
        if let (Progress::Idle, Some(memory)) = (self.progress, &mut self.memory) {
            let chosen = input.byte();
            let mut victims: Vec<PageNumber> = memory.present_pages().collect();
            victims.retain(|page| chosen >> (page.0 % 8) & 1 == 1);
            self.station.evict(victims, memory);
        }
        if input.rarely(32) {
            self.station.leave();
        }
    }
}

/// The incarnation that the leader usually assigns.
const INCARNATION: Incarnation = Incarnation(1 << 32 | 1);

pub(crate) fn seeds() -> Seeds {
    let mut bytes = vec![0, 0, 0, 0, 0];
    (0..16u8).for_each(|n| bytes.extend([8 + n % 4, 2, n, 0, 1, n, 0, 0, 3, n, 0]));
    let mut pipeline = vec![0, 0, 0, 0, 0];
    (0..16u8).for_each(|n| pipeline.extend([0, 0, n, 8, 1, n, 0, 9, 2, n, 0, n, 10, 0, 0, 5, n]));
    vec![("session", bytes), ("pipeline", pipeline)]
}
