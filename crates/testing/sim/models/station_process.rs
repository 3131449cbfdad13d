//! A station process: the real state machine, its memory, and a short program whose steps the
//! checker interleaves with all other events.
//!
//! ```text
//!   Idle --Begin--> Running --Run--> Committing --FinishCommit--> Idle
//!     |               |  ^
//!     |               v  | page received
//!     +--Leave-->     Missing
//!      Leaving
//! ```

use std::fmt::Debug;
use std::hash::Hash;

use plurix_protocol::ConnectionId;
use plurix_protocol::station::{self, Miss, Outcome, State, Station};
use plurix_wire::message::SessionRejection;
use plurix_wire::{CommitId, CommitNumber, Durability, Incarnation, PageNumber, StationId};

use crate::check::{Scenario, require};
use crate::cluster::{Cluster, Setup};
use crate::connection::{Connection, EndState};
use crate::copy_on_write::Shared;
use crate::invariants::{
    CACHE_CONSISTENCY, FENCING, NO_PROTOCOL_ERROR, OPACITY, OUTCOME_MATCHES_WAL,
    REJECTED_NOT_LOGGED, SERIALIZABILITY, UNKNOWN_OUTCOME,
};
use crate::memory::{Cell, Memory, PageMiss, Tx};

/// The program of a station. Each model defines its own.
///
/// A program is notified when its transaction is rejected or its snapshot is too old, and may then
/// request the transaction again.
pub(crate) trait Program: Clone + Debug + Hash + Send + Sync + 'static {
    /// The value that a transaction's body returns to its program.
    type TxOutput: Clone + Debug + Hash + Send + Sync + 'static;

    fn next_action(&self) -> Action;

    /// Returns whether to evict all pages before the next transaction.
    fn evicts_pages(&self) -> bool {
        false
    }

    /// Runs the body of the requested transaction. After a miss, the body is transparently run
    /// again.
    fn body(&self, tx: &mut Tx<'_>) -> Result<Self::TxOutput, PageMiss>;

    /// Called when an attempt ends.
    fn on_attempt_end(&mut self, outcome: AttemptOutcome, output: Option<Self::TxOutput>);

    /// Returns the program of the process that replaces this one after a crash.
    fn successor(&self) -> Self;
}

/// The next action of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Transaction,
    /// Run a transaction once there is a change that the previous transaction did not see.
    AwaitChange,
    Leave,
    Nothing,
}

/// The outcome of a transaction attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptOutcome {
    ReadOnly,
    Committed,
    /// The attempt had a conflict, or its snapshot was too old.
    Retry,
    Lost,
    Unknown,
}

/// The execution state of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ProgramState {
    Idle,
    Running,
    Missing(PageNumber),
    Committing,
    Leaving,
}

/// A station process.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Process<P: Program> {
    pub(crate) station: Station,
    pub(crate) memory: Memory,
    pub(crate) program: P,
    pub(crate) state: ProgramState,
    attempt: Attempt,
    /// The result of the attempt's body, once it has run to its end.
    output: Option<P::TxOutput>,
    /// The incarnation in which the last attempt ran.
    incarnation: Option<Incarnation>,
    pub(crate) connection: Option<ConnectionId>,
    /// Number of connections opened by this process and its predecessors.
    connection_count: u64,
}

/// The transaction attempt in progress.
#[derive(Debug, Clone, Hash, Default)]
struct Attempt {
    /// The snapshot at the start of the attempt, even if a new incarnation has begun since.
    snapshot: CommitNumber,
    id: Option<CommitId>,
    reads: Vec<(Cell, u64)>,
}

impl<P: Program> Process<P> {
    pub(crate) fn new(settings: station::Settings, program: P) -> Self {
        Self {
            station: Station::new(settings),
            memory: Memory::default(),
            program,
            state: ProgramState::Idle,
            attempt: Attempt::default(),
            output: None,
            incarnation: None,
            connection: None,
            connection_count: 0,
        }
    }

    pub(crate) fn can_begin(&self) -> bool {
        let is_ready = match self.program.next_action() {
            Action::Transaction => true,
            Action::AwaitChange => {
                self.station.has_pending_updates() || self.station.incarnation() != self.incarnation
            }
            Action::Leave | Action::Nothing => false,
        };
        is_ready && self.state == ProgramState::Idle && self.station.incarnation().is_some()
    }

    pub(crate) fn can_run(&self) -> bool {
        match self.state {
            ProgramState::Running => true,
            ProgramState::Missing(page) => self.station.has_arrived(page),
            _ => false,
        }
    }

    pub(crate) fn is_answered(&self) -> bool {
        self.state == ProgramState::Committing && self.station.has_commit_result()
    }

    pub(crate) fn can_leave(&self) -> bool {
        let active = self.station.state() == State::Active;
        active && self.state == ProgramState::Idle && self.program.next_action() == Action::Leave
    }

    /// Returns whether the process has left, or is a member with no work remaining.
    pub(crate) fn is_done(&self) -> bool {
        match self.state {
            ProgramState::Leaving => self.connection.is_none(),
            ProgramState::Idle => {
                self.program.next_action() == Action::Nothing
                    && self.station.state() == State::Active
            }
            _ => false,
        }
    }

    fn end_attempt(&mut self, outcome: AttemptOutcome) {
        self.attempt = Attempt::default();
        self.state = ProgramState::Idle;
        self.program.on_attempt_end(outcome, self.output.take());
    }

    fn abort(&mut self, outcome: AttemptOutcome) {
        self.station.abort(&mut self.memory.as_pages());
        self.end_attempt(outcome);
    }
}

impl<P: Program> Cluster<P> {
    /// Opens a connection and sends the station's first messages.
    pub(crate) fn connect(&mut self, index: usize) {
        let now = self.clock;
        let process = self.stations[index].get_mut();
        let id = ConnectionId(index as u64 * 1_000 + process.connection_count);
        process.connection_count += 1;
        process.connection = Some(id);
        process.station.connected(now);
        let at = self.connections.partition_point(|it| it.id < id);
        self.connections
            .insert(at, Shared::new(Connection::new(id, index)));
        self.flush_station(index);
    }

    /// Sends the station's outgoing messages.
    fn flush_station(&mut self, index: usize) {
        let process = self.stations[index].get_mut();
        let frames = Vec::from_iter(std::iter::from_fn(|| process.station.poll().cloned()));
        for frame in &frames {
            if let Some((id, _)) = frame.commit() {
                let before = process.attempt.id.replace(id);
                assert!(before.is_none_or(|old| old == id), "resent with a new id");
            }
        }
        if let Some(conn) = process.connection.and_then(|id| self.connection_mut(id))
            && conn.leader_end == EndState::Open
        {
            conn.to_leader.extend(frames);
        }
    }

    /// Delivers the next frame on connection `id` to its station.
    pub(crate) fn station_receives(&mut self, setup: &Setup<P>, id: ConnectionId) {
        let now = self.clock;
        let conn = self.connection_mut(id).expect("an open connection");
        let index = conn.station;
        let frame = conn.to_station.pop_front().expect("a frame in flight");
        let process = self.stations[index].get_mut();
        require(
            process.station.handle(now, frame).is_ok(),
            NO_PROTOCOL_ERROR,
        );
        if let State::Rejected(rejection) = self.stations[index].station.state() {
            let taken = matches!(rejection, SessionRejection::StationTaken(_));
            require(taken, NO_PROTOCOL_ERROR);
        }
        self.request_missing_page(index);
        self.flush_station(index);
        if setup.backpressure {
            self.on_writable(setup, id);
        }
    }

    /// Requests the missing page. A request is repeated in case it was lost with its connection.
    fn request_missing_page(&mut self, index: usize) {
        let process = self.stations[index].get_mut();
        if let ProgramState::Missing(page) = process.state
            && !process.station.has_arrived(page)
        {
            let miss = process.station.miss(page, &process.memory.as_pages());
            assert_eq!(miss, Miss::Pending, "the page has not arrived");
        }
    }

    /// Closes the station's end of a connection, and reconnects unless the session is ending.
    pub(crate) fn station_disconnects(&mut self, id: ConnectionId, end: EndState) {
        let conn = self.connection_mut(id).expect("an open connection");
        let index = conn.station;
        conn.close_station_end(end);
        self.remove_closed_connections();
        let process = self.stations[index].get_mut();
        process.connection = None;
        process.station.disconnected();
        let has_ended = matches!(process.station.state(), State::Rejected(_));
        if process.state != ProgramState::Leaving && !has_ended {
            self.connect(index);
        }
    }

    /// Crashes a process and starts its replacement.
    pub(crate) fn crash(&mut self, setup: &Setup<P>, index: usize) {
        let process = self.stations[index].get_mut();
        let number: Option<StationId> = process.station.station();
        let settings = station::Settings {
            station: number.filter(|_| setup.reuse_station_id),
            ..setup.station.clone()
        };
        let next = Process {
            connection_count: process.connection_count,
            ..Process::new(settings, process.program.successor())
        };
        let conn = std::mem::replace(process, next).connection;
        if let Some(conn) = conn.and_then(|id| self.connection_mut(id)) {
            conn.close_station_end(EndState::Crashed);
        }
        self.remove_closed_connections();
        self.connect(index);
    }

    /// Retries a rejected join, because the requested station id may be free now.
    pub(crate) fn retry(&mut self, index: usize) {
        self.stations[index].get_mut().station.retry();
        self.connect(index);
    }

    pub(crate) fn leave(&mut self, index: usize) {
        let process = self.stations[index].get_mut();
        process.state = ProgramState::Leaving;
        process.station.leave();
        self.flush_station(index);
    }

    pub(crate) fn begin(&mut self, index: usize) {
        let process = self.stations[index].get_mut();
        if process.program.evicts_pages() {
            let held: Vec<PageNumber> = process.memory.pages.keys().copied().collect();
            process.station.evict(held, &mut process.memory.as_pages());
        }
        let begun = process.station.begin(&mut process.memory.as_pages());
        assert!(begun.is_some(), "the station has a session");
        process.incarnation = process.station.incarnation();
        process.attempt.snapshot = process.station.snapshot();
        process.state = ProgramState::Running;
        self.check_memory(index);
        self.flush_station(index);
    }

    /// Checks that all cached pages match the heap at the station's snapshot.
    fn check_memory(&self, index: usize) {
        let process = &self.stations[index];
        let (log, at) = (&self.log, process.station.snapshot());
        let mut pages = process.memory.pages.iter();
        let same = at <= log.number() && pages.all(|(page, bytes)| **bytes == log.page(*page, at));
        require(same, CACHE_CONSISTENCY);
    }

    /// Runs the program until it misses a page or requests a commit.
    pub(crate) fn run(&mut self, index: usize, setup: &Setup<P>) {
        let process = self.stations[index].get_mut();
        if let ProgramState::Missing(page) = process.state {
            match process.station.miss(page, &process.memory.as_pages()) {
                Miss::Installed => {}
                Miss::Pending => return,
                Miss::SnapshotTooOld => {
                    setup.coverage.add(Scenario::SnapshotTooOld);
                    return process.abort(AttemptOutcome::Retry);
                }
                Miss::SessionLost => return process.abort(AttemptOutcome::Lost),
            }
        }
        let mut tx = Tx::new(&mut process.memory, &process.station);
        let (result, at) = (process.program.body(&mut tx), process.attempt.snapshot);
        let (read_set, write_set) = (tx.read_set(), tx.write_set());
        let (reads, seen_failed) = (tx.reads, tx.seen_failed);
        match result {
            Err(PageMiss(page)) => {
                process.memory.rollback();
                process.state = ProgramState::Missing(page);
                // If the reply is already here, the next step installs the page or aborts.
                self.request_missing_page(index);
            }
            Ok(output) => {
                process.output = Some(output);
                process.attempt.reads.clone_from(&reads);
                if write_set.is_empty() {
                    process.abort(AttemptOutcome::ReadOnly);
                } else {
                    process.station.commit(read_set, write_set);
                    process.state = ProgramState::Committing;
                }
            }
        }
        // Every attempt, even one that will abort, observes the heap at its snapshot.
        require(self.log.explains(&reads, at), OPACITY);
        for incarnation in seen_failed {
            require(self.log.last_commit_of(incarnation) <= Some(at), FENCING);
        }
        self.flush_station(index);
    }

    /// Reports the outcome of a commit to the program, and checks it against the WAL.
    pub(crate) fn finish_commit(&mut self, index: usize, setup: &Setup<P>) {
        let process = self.stations[index].get_mut();
        let station = &mut process.station;
        let outcome = station.finish_commit(&mut process.memory.as_pages());
        let (id, incarnation) = (process.attempt.id, process.incarnation);
        let reads = std::mem::take(&mut process.attempt.reads);
        let same_incarnation = process.station.incarnation() == incarnation;
        process.end_attempt(match outcome {
            Outcome::Committed(_) => AttemptOutcome::Committed,
            Outcome::Rejected(_) => AttemptOutcome::Retry,
            Outcome::SessionLost => AttemptOutcome::Lost,
            Outcome::Unknown => AttemptOutcome::Unknown,
        });
        let log = &self.log;
        let logged = id.and_then(|id| log.number_of(id));
        match outcome {
            Outcome::Committed(number) => {
                let before = CommitNumber(number.0.saturating_sub(1));
                require(logged == Some(number), OUTCOME_MATCHES_WAL);
                require(log.explains(&reads, before), SERIALIZABILITY);
                if setup.leader.durability == Durability::Durable {
                    // Remember the acknowledged commit, to check that it survives a leader crash.
                    // In memory mode, acknowledged commits may be lost.
                    let acknowledged = &mut self.observed.get_mut().acknowledged;
                    acknowledged.extend(id.map(|id| (id, number)));
                }
            }
            Outcome::Rejected(_) => {
                setup.coverage.add(Scenario::CommitRejected);
                require(logged.is_none(), REJECTED_NOT_LOGGED);
                self.observed.get_mut().rejected.extend(id);
            }
            Outcome::SessionLost => require(logged.is_none(), UNKNOWN_OUTCOME),
            Outcome::Unknown => {
                setup.coverage.add(Scenario::OutcomeUnknown);
                let members = log.members();
                let is_member = members.iter().any(|it| Some(it.incarnation) == incarnation);
                let has_ended = incarnation
                    .is_some_and(|incarnation| self.observed.ended.contains(&incarnation));
                require(has_ended || !is_member, UNKNOWN_OUTCOME);
            }
        }
        if same_incarnation {
            self.check_memory(index);
        }
        self.flush_station(index);
    }
}
