//! One state of a model, the steps that lead out of it, and the bounds that make them finitely
//! many.
//!
//! What is abstracted, and why nothing is lost by it:
//!
//! - **Time.** The protocol compares times in four places: when a delay ends, when a member was
//!   silent or away for too long, and when somebody must say that he is alive. Each is a step of
//!   its own here, possible at any moment. The clock itself is not part of a state's identity: a
//!   step that depends on it first lets the leader be stalled, after which all times are alike.
//! - **Heartbeats** are not under way; what they could do is part of the steps of silence.
//! - **A process that connects anew** does so in the step in which it loses its connection, and a
//!   new leader begins in the step in which the old one dies: while nobody is connected, nobody
//!   hears of the difference, and every frame may still be under way for any time.
//! - **Connections** are numbered by process, and never share a number.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use plurix_protocol::leader::{self, Leader};
use plurix_protocol::station::{self, State};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::{CommitNumber, Durability, PAGE_BYTES};
use stateright::{Model, Property};

use crate::check::{self, Coverage};
use crate::connection::{Connection, EndState};
use crate::copy_on_write::Shared;
use crate::invariants::{self, demand};
use crate::page_server::Observed;
use crate::station_process::{Process, Program, ProgramState};
use crate::wal::Wal;

/// How often each fault may still happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct FaultBudget {
    pub(crate) leader_crashes: u8,
    pub(crate) station_crashes: u8,
    /// One end notices that a connection is lost, without anybody's death.
    pub(crate) disconnects: u8,
    /// The leader gives up a member on a connection that seems to work.
    pub(crate) session_timeouts: u8,
    /// The leader is stalled, and everybody is told that it lives.
    pub(crate) stalls: u8,
}

/// No fault at all, or one of a kind.
impl FaultBudget {
    pub(crate) const NONE: Self = Self {
        leader_crashes: 0,
        station_crashes: 0,
        disconnects: 0,
        session_timeouts: 0,
        stalls: 0,
    };
    pub(crate) const RESTART: Self = Self {
        leader_crashes: 1,
        ..Self::NONE
    };
    pub(crate) const STATION_CRASH: Self = Self {
        station_crashes: 1,
        ..Self::NONE
    };
    pub(crate) const DISCONNECT: Self = Self {
        disconnects: 1,
        ..Self::NONE
    };
    pub(crate) const SESSION_TIMEOUT: Self = Self {
        session_timeouts: 1,
        ..Self::NONE
    };
    pub(crate) const STALL: Self = Self {
        stalls: 1,
        ..Self::NONE
    };
}

/// A defect put in on purpose, for the checker to find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    /// The driver reports commits as logged when they are appended.
    AckBeforeSync,
    /// The log does not tell a new leader whose commits it holds.
    ForgetOutcomes,
    /// A page is served newer than it says.
    ServeNewerPage,
}

/// A model: programs, settings and bounds.
#[derive(Debug, Clone)]
pub(crate) struct Setup<P> {
    pub(crate) leader: leader::Settings,
    pub(crate) station: station::Settings,
    /// The end of a connection proves the end of the process, as on one host.
    pub(crate) same_host: bool,
    /// A new process insists on the number of the one before it.
    pub(crate) reuse_station_id: bool,
    /// All stations are members when the model begins; else they have only connected.
    pub(crate) joined: bool,
    /// A program begins, goes on and settles as soon as it can: nothing arrives in between but
    /// while it waits for a page or an answer.
    pub(crate) eager: bool,
    /// A connection takes nothing more for a station that has not taken what is under way.
    pub(crate) backpressure: bool,
    pub(crate) faults: FaultBudget,
    pub(crate) programs: Vec<P>,
    /// Whether the log holds, at rest, what the programs should have done.
    pub(crate) goal: fn(&Wal, &[P]) -> bool,
    pub(crate) bug: Option<Bug>,
    pub(crate) coverage: Arc<Coverage>,
}

impl<P> Setup<P> {
    pub(crate) fn new(durability: Durability, programs: Vec<P>) -> Self {
        let mut leader = leader::Settings::new(8 * PAGE_BYTES as u64, durability);
        // So that a tick on time comes too late for one who was silent since the last, two for one
        // who was away, and the leader's heartbeat is due only after it was stalled.
        leader.heartbeat_interval = Span::from_millis(50);
        leader.failure_timeout = Span::from_millis(10);
        leader.resume_timeout = Span::from_millis(40);
        leader.stream_delay = Span(1);
        leader.recent_pages = 8;
        leader.version_store_bytes_max = 4096;
        let station = station::Settings {
            read_ahead: 1,
            ..station::Settings::default()
        };
        Self {
            leader,
            station,
            same_host: false,
            reuse_station_id: false,
            joined: false,
            eager: false,
            backpressure: false,
            faults: FaultBudget::NONE,
            programs,
            goal: |_, _| true,
            bug: None,
            coverage: Arc::default(),
        }
    }
}

/// A state.
#[derive(Debug, Clone)]
pub(crate) struct Cluster<P: Program> {
    pub(crate) leader: Shared<Leader>,
    pub(crate) log: Shared<Wal>,
    pub(crate) stations: Vec<Shared<Process<P>>>,
    /// Ascending by connection.
    pub(crate) connections: Vec<Shared<Connection>>,
    pub(crate) observed: Shared<Observed>,
    pub(crate) faults_left: FaultBudget,
    pub(crate) violation: Option<&'static str>,
    pub(crate) clock: Time,
}

/// What may happen next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    LeaderReceives(ConnectionId),
    StationReceives(ConnectionId),
    LeaderDisconnects(ConnectionId),
    StationDisconnects(ConnectionId),
    LeaderSeesClose(ConnectionId),
    StationSeesClose(ConnectionId),
    CrashLeader { kept: usize },
    CrashStation(usize),
    SessionTimeout(ConnectionId),
    ResumeTimeout,
    Stall,
    EndDelay,
    Sync(CommitNumber),
    Begin(usize),
    Run(usize),
    FinishCommit(usize),
    Leave(usize),
    Retry(usize),
}

impl<P: Program> Cluster<P> {
    fn new(setup: &Setup<P>) -> Self {
        let process = |program: &P| Process::new(setup.station.clone(), program.clone());
        let mut cluster = Self {
            leader: Shared::new(Leader::new(setup.leader.clone())),
            log: Shared::new(Wal::default()),
            stations: setup
                .programs
                .iter()
                .map(process)
                .map(Shared::new)
                .collect(),
            connections: Vec::new(),
            observed: Shared::new(Observed::default()),
            faults_left: setup.faults,
            violation: None,
            clock: Time(1),
        };
        cluster.start_leader(setup);
        for index in 0..setup.programs.len() {
            cluster.connect(index);
            let id = cluster.stations[index].get().connection;
            while setup.joined
                && let Some(frame) = id.and_then(|id| cluster.next_frame(id))
            {
                cluster.apply(setup, frame);
            }
        }
        cluster.seal();
        cluster
    }

    /// A frame that can arrive on this connection.
    fn next_frame(&self, id: ConnectionId) -> Option<Step> {
        let conn = self
            .connections
            .iter()
            .find(|conn| conn.get().id == id)?
            .get();
        let to_leader = !conn.to_leader.is_empty();
        let to_station = !conn.to_station.is_empty();
        to_leader
            .then_some(Step::LeaderReceives(id))
            .or(to_station.then_some(Step::StationReceives(id)))
    }

    fn seal(&mut self) {
        self.leader.seal();
        self.log.seal();
        self.observed.seal();
        self.stations.iter_mut().for_each(Shared::seal);
        self.connections.iter_mut().for_each(Shared::seal);
    }

    pub(crate) fn add_connection(&mut self, conn: Connection) {
        let at = self
            .connections
            .partition_point(|other| other.get().id < conn.id);
        self.connections.insert(at, Shared::new(conn));
    }

    pub(crate) fn connection_mut(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        let conn = self
            .connections
            .iter_mut()
            .find(|conn| conn.get().id == id)?;
        Some(conn.get_mut())
    }

    /// Forgets the connections that neither end knows of.
    pub(crate) fn remove_closed_connections(&mut self) {
        self.connections.retain(|conn| !conn.get().is_closed());
    }

    /// Everything that can happen here.
    pub(crate) fn enabled_steps(&self, setup: &Setup<P>) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.violation.is_some() {
            return steps;
        }
        for conn in &self.connections {
            self.connection_steps(setup, conn.get(), &mut steps);
        }
        for (index, process) in self.stations.iter().enumerate() {
            self.process_steps(index, process.get(), &mut steps);
        }
        self.leader_steps(setup, &mut steps);
        steps
    }

    fn connection_steps(&self, setup: &Setup<P>, conn: &Connection, steps: &mut Vec<Step>) {
        let id = conn.id;
        let mut step = |possible: bool, step: Step| steps.extend(possible.then_some(step));
        let leader_has_input = conn.leader_end == EndState::Open && !conn.to_leader.is_empty();
        step(leader_has_input, Step::LeaderReceives(id));
        let station_has_input = conn.station_end == EndState::Open && !conn.to_station.is_empty();
        step(station_has_input, Step::StationReceives(id));
        step(
            conn.leader_can_see_close(setup.same_host),
            Step::LeaderSeesClose(id),
        );
        step(conn.station_can_see_close(), Step::StationSeesClose(id));
        let can_disconnect = self.faults_left.disconnects > 0 && !setup.same_host && conn.is_open();
        step(can_disconnect, Step::LeaderDisconnects(id));
        step(can_disconnect, Step::StationDisconnects(id));
        let can_time_out = self.faults_left.session_timeouts > 0 && conn.member.is_some();
        step(
            can_time_out && conn.leader_end == EndState::Open,
            Step::SessionTimeout(id),
        );
    }

    fn process_steps(&self, index: usize, process: &Process<P>, steps: &mut Vec<Step>) {
        let mut step = |possible: bool, step: Step| steps.extend(possible.then_some(step));
        step(process.can_begin(), Step::Begin(index));
        step(process.can_run(), Step::Run(index));
        step(process.is_answered(), Step::FinishCommit(index));
        step(process.can_leave(), Step::Leave(index));
        let can_crash =
            self.faults_left.station_crashes > 0 && process.state != ProgramState::Leaving;
        step(can_crash, Step::CrashStation(index));
        // Before the leader has noticed the end of the process before it, it would only be refused.
        let has_old_connection = self
            .connections
            .iter()
            .any(|conn| conn.get().station == index);
        let rejected =
            matches!(process.station.state(), State::Rejected(_)) && process.connection.is_none();
        step(rejected && !has_old_connection, Step::Retry(index));
    }

    fn leader_steps(&self, setup: &Setup<P>, steps: &mut Vec<Step>) {
        let log = self.log.get();
        if self.faults_left.leader_crashes > 0 {
            let all = log.records.len();
            let least = match setup.leader.durability {
                Durability::Memory => all,
                Durability::Durable => log.synced,
            };
            steps.extend((least..=all).map(|kept| Step::CrashLeader { kept }));
        }
        if self.leader.get().awaits_log() {
            let unsynced = log.synced_number().0 + 1..=log.number().0;
            steps.extend(unsynced.map(|number| Step::Sync(CommitNumber(number))));
        }
        let mut step = |possible: bool, step: Step| steps.extend(possible.then_some(step));
        step(self.faults_left.stalls > 0, Step::Stall);
        step(self.is_delaying(setup), Step::EndDelay);
        step(self.has_disconnected_member(), Step::ResumeTimeout);
    }

    fn apply(&mut self, setup: &Setup<P>, step: Step) {
        match step {
            Step::LeaderReceives(id) => self.leader_receives(setup, id),
            Step::StationReceives(id) => self.station_receives(setup, id),
            Step::LeaderDisconnects(id) => {
                self.faults_left.disconnects -= 1;
                self.leader_disconnects(setup, id);
            }
            Step::StationDisconnects(id) => {
                self.faults_left.disconnects -= 1;
                self.station_disconnects(id, EndState::Lost);
            }
            Step::LeaderSeesClose(id) => self.leader_disconnects(setup, id),
            Step::StationSeesClose(id) => self.station_disconnects(id, EndState::Closed),
            Step::CrashLeader { kept } => {
                self.faults_left.leader_crashes -= 1;
                self.crash_leader(setup, kept);
            }
            Step::CrashStation(index) => {
                self.faults_left.station_crashes -= 1;
                self.crash(setup, index);
            }
            Step::SessionTimeout(id) => {
                self.faults_left.session_timeouts -= 1;
                self.expire_session(setup, id);
            }
            Step::ResumeTimeout => self.expire_disconnected(setup),
            Step::Stall => {
                self.faults_left.stalls -= 1;
                self.stall(setup);
            }
            Step::EndDelay => self.end_delay(setup),
            Step::Sync(number) => self.sync(setup, number),
            Step::Begin(index) => self.begin(index),
            Step::Run(index) => self.run(index, setup),
            Step::FinishCommit(index) => self.finish_commit(index, setup),
            Step::Leave(index) => self.leave(index),
            Step::Retry(index) => self.retry(index),
        }
        if setup.eager {
            self.run_eagerly(setup);
        }
        if self.violation.is_none() && self.enabled_steps(setup).is_empty() {
            let programs: Vec<P> = self
                .stations
                .iter()
                .map(|s| s.get().program.clone())
                .collect();
            let reached = (setup.goal)(self.log.get(), &programs);
            demand!(self, reached, invariants::FINAL_STATE);
            demand!(self, self.is_done(), invariants::TERMINATION);
        }
    }

    /// Lets every program go on that is in the middle of something and could.
    fn run_eagerly(&mut self, setup: &Setup<P>) {
        for index in 0..self.stations.len() {
            while self.violation.is_none() && self.stations[index].get().is_answered() {
                self.finish_commit(index, setup);
            }
            while self.violation.is_none() && self.stations[index].get().can_run() {
                self.run(index, setup);
            }
        }
    }

    /// Everybody that has not left is a member, and has nothing left to do.
    pub(crate) fn is_done(&self) -> bool {
        self.stations.iter().all(|process| process.get().is_done())
            && !self.has_disconnected_member()
    }
}

impl<P: Program> Model for Setup<P> {
    type State = Cluster<P>;
    type Action = Step;

    fn init_states(&self) -> Vec<Cluster<P>> {
        vec![Cluster::new(self)]
    }

    fn actions(&self, state: &Cluster<P>, steps: &mut Vec<Step>) {
        steps.extend(state.enabled_steps(self));
    }

    fn next_state(&self, state: &Cluster<P>, step: Step) -> Option<Cluster<P>> {
        let on_panic = |next: &mut Cluster<P>| next.violation = Some(check::NO_PANIC);
        let mut next = check::next_state(state, |next| next.apply(self, step), on_panic);
        next.seal();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        check::properties()
    }
}

impl<P: Program> Hash for Cluster<P> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            leader,
            log,
            stations,
            connections,
            observed,
            faults_left,
            violation,
            clock: _,
        } = self;
        (
            leader.fingerprint(),
            log.fingerprint(),
            observed.fingerprint(),
        )
            .hash(state);
        stations
            .iter()
            .for_each(|part| part.fingerprint().hash(state));
        connections
            .iter()
            .for_each(|part| part.fingerprint().hash(state));
        (faults_left, violation).hash(state);
    }
}

impl<P: Program> PartialEq for Cluster<P> {
    fn eq(&self, other: &Self) -> bool {
        check::hash_of(self) == check::hash_of(other)
    }
}

impl<P: Program> check::Checkable for Setup<P> {
    fn violation(state: &Cluster<P>) -> Option<&'static str> {
        state.violation
    }
}
