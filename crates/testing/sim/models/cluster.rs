//! The state of a cluster model, its transitions, and the bounds that keep the state space finite.
//!
//! The model makes these abstractions, none of which loses behavior:
//!
//! - **Time.** The protocol compares times in four places: the end of a stream delay, the session
//!   timeout, the resume timeout, and the heartbeat interval. Each is a separate step here that can
//!   occur at any moment. The clock is not part of a state's identity: a step that depends on it
//!   first stalls the leader, after which all recorded times are equivalent.
//! - **Heartbeats** are never in flight. Their effects are folded into the timeout steps.
//! - **Reconnection** happens in the step that loses the connection, and a new leader starts in the
//!   step in which the old one crashes. The difference is unobservable while no connection exists,
//!   and every frame can still be delayed arbitrarily.
//! - **Connections** are numbered per process, and ids are never reused.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use plurix_protocol::leader::{self, Leader};
use plurix_protocol::station::{self, State};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::{CommitNumber, Durability, PAGE_BYTES};

use crate::check::{Checkable, Coverage, require};
use crate::connection::{Connection, EndState};
use crate::copy_on_write::Shared;
use crate::invariants::{FINAL_STATE, TERMINATION};
use crate::page_server::Observed;
use crate::station_process::{Process, Program, ProgramState};
use crate::wal::Wal;

/// A kind of fault. At most one fault occurs in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Fault {
    LeaderCrash,
    StationCrash,
    /// A connection loss that one end detects while both processes are alive.
    Disconnect,
    /// The leader expires a session although its connection appears to work.
    SessionTimeout,
    /// A stall of the leader, after which it sends a heartbeat to every station.
    Stall,
}

/// An injected bug that the checker must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    /// The driver reports commits as durable as soon as they are appended.
    AckBeforeSync,
    /// The WAL does not record for a new leader which incarnation made each commit.
    ForgetOutcomes,
    /// The leader serves a page that is newer than its stated version.
    ServeNewerPage,
}

/// A model: programs, settings and the fault that may occur.
#[derive(Debug, Clone)]
pub(crate) struct Setup<P> {
    pub(crate) leader: leader::Settings,
    pub(crate) station: station::Settings,
    /// Whether a closed connection proves that the process has exited, as on a single host.
    pub(crate) same_host: bool,
    /// Whether a replacement process requests the station id of its predecessor.
    pub(crate) reuse_station_id: bool,
    /// Whether all stations are members in the initial state. Otherwise they have only connected.
    pub(crate) joined: bool,
    /// Whether programs advance as soon as they can. Other events then interleave only while a
    /// program waits for a page or for the outcome of a commit.
    pub(crate) eager: bool,
    /// Whether the leader stops sending batches to a station that has not received those in flight.
    pub(crate) backpressure: bool,
    pub(crate) fault: Option<Fault>,
    pub(crate) programs: Vec<P>,
    /// Checks in a terminal state that the WAL contains the expected effects of the programs.
    pub(crate) goal: fn(&Wal, &[P]) -> bool,
    pub(crate) bug: Option<Bug>,
    pub(crate) coverage: Arc<Coverage>,
}

impl<P> Setup<P> {
    pub(crate) fn new(durability: Durability, programs: Vec<P>, fault: Option<Fault>) -> Self {
        let mut leader = leader::Settings::new(8 * PAGE_BYTES as u64, durability);
        // With these timeouts, one regular tick expires a station that has been silent since the
        // previous tick, two expire a disconnected station, and the leader's heartbeat is due only
        // after a stall.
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
            joined: true,
            eager: false,
            backpressure: false,
            fault,
            programs,
            goal: |_, _| true,
            bug: None,
            coverage: Arc::default(),
        }
    }
}

/// A global state of the model.
#[derive(Debug, Clone)]
pub(crate) struct Cluster<P: Program> {
    pub(crate) leader: Shared<Leader>,
    pub(crate) log: Shared<Wal>,
    pub(crate) stations: Vec<Shared<Process<P>>>,
    /// Sorted by connection id.
    pub(crate) connections: Vec<Shared<Connection>>,
    pub(crate) observed: Shared<Observed>,
    /// The fault that may still occur.
    fault: Option<Fault>,
    pub(crate) clock: Time,
}

/// A transition of the model.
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
        let programs = setup.programs.iter().map(process);
        let mut cluster = Self {
            leader: Shared::new(Leader::new(setup.leader.clone())),
            log: Shared::new(Wal::default()),
            stations: programs.map(Shared::new).collect(),
            connections: Vec::new(),
            observed: Shared::new(Observed::default()),
            fault: setup.fault,
            clock: Time(1),
        };
        cluster.start_leader(setup);
        for index in 0..setup.programs.len() {
            cluster.connect(index);
            let id = cluster.stations[index].connection;
            while setup.joined
                && let Some(frame) = id.and_then(|id| cluster.next_frame(id))
            {
                cluster.apply(setup, frame);
            }
        }
        cluster.seal();
        cluster
    }

    /// Returns a step that delivers a frame on connection `id`, if one is in flight.
    fn next_frame(&self, id: ConnectionId) -> Option<Step> {
        let conn = self.connection(id)?;
        let to_leader = !conn.to_leader.is_empty();
        let to_station = !conn.to_station.is_empty();
        let step = to_leader.then_some(Step::LeaderReceives(id));
        step.or(to_station.then_some(Step::StationReceives(id)))
    }

    fn seal(&mut self) {
        self.leader.seal();
        self.log.seal();
        self.observed.seal();
        self.stations.iter_mut().for_each(Shared::seal);
        self.connections.iter_mut().for_each(Shared::seal);
    }

    /// Removes the connections that are closed at both ends.
    pub(crate) fn remove_closed_connections(&mut self) {
        self.connections.retain(|conn| !conn.is_closed());
    }

    pub(crate) fn connection(&self, id: ConnectionId) -> Option<&Connection> {
        let conn = self.connections.iter().find(|conn| conn.id == id)?;
        Some(conn)
    }

    pub(crate) fn connection_mut(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        let conn = self.connections.iter_mut().find(|conn| conn.id == id)?;
        Some(conn.get_mut())
    }

    /// Returns all steps that are possible in this state.
    fn enabled_steps(&self, setup: &Setup<P>) -> Vec<Step> {
        let mut steps = Vec::new();
        for conn in &self.connections {
            self.connection_steps(setup, conn, &mut steps);
        }
        for (index, process) in self.stations.iter().enumerate() {
            self.process_steps(index, process, &mut steps);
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
        let leader_sees_close = conn.leader_can_see_close(setup.same_host);
        step(leader_sees_close, Step::LeaderSeesClose(id));
        step(conn.station_can_see_close(), Step::StationSeesClose(id));
        let can_disconnect =
            self.fault == Some(Fault::Disconnect) && !setup.same_host && conn.is_open();
        step(can_disconnect, Step::LeaderDisconnects(id));
        step(can_disconnect, Step::StationDisconnects(id));
        let has_session = conn.member.is_some() && conn.leader_end == EndState::Open;
        let can_time_out = self.fault == Some(Fault::SessionTimeout) && has_session;
        step(can_time_out, Step::SessionTimeout(id));
    }

    fn process_steps(&self, index: usize, process: &Process<P>, steps: &mut Vec<Step>) {
        let mut step = |possible: bool, step: Step| steps.extend(possible.then_some(step));
        step(process.can_begin(), Step::Begin(index));
        step(process.can_run(), Step::Run(index));
        step(process.is_answered(), Step::FinishCommit(index));
        step(process.can_leave(), Step::Leave(index));
        let can_crash =
            self.fault == Some(Fault::StationCrash) && process.state != ProgramState::Leaving;
        step(can_crash, Step::CrashStation(index));
        // A retry would be rejected until the leader has noticed that the previous process exited.
        let has_old_connection = self.connections.iter().any(|conn| conn.station == index);
        let rejected =
            matches!(process.station.state(), State::Rejected(_)) && process.connection.is_none();
        step(rejected && !has_old_connection, Step::Retry(index));
    }

    fn leader_steps(&self, setup: &Setup<P>, steps: &mut Vec<Step>) {
        let log = &self.log;
        if self.fault == Some(Fault::LeaderCrash) {
            let all = log.records.len();
            let least = match setup.leader.durability {
                Durability::Memory => all,
                Durability::Durable => log.synced,
            };
            steps.extend((least..=all).map(|kept| Step::CrashLeader { kept }));
        }
        if self.leader.awaits_log() {
            let unsynced = log.synced_number().0 + 1..=log.number().0;
            steps.extend(unsynced.map(|number| Step::Sync(CommitNumber(number))));
        }
        let mut step = |possible: bool, step: Step| steps.extend(possible.then_some(step));
        step(self.fault == Some(Fault::Stall), Step::Stall);
        step(self.is_delaying(setup), Step::EndDelay);
        step(self.has_disconnected_member(), Step::ResumeTimeout);
    }

    fn apply(&mut self, setup: &Setup<P>, step: Step) {
        if let Step::LeaderDisconnects(_)
        | Step::StationDisconnects(_)
        | Step::CrashLeader { .. }
        | Step::CrashStation(_)
        | Step::SessionTimeout(_)
        | Step::Stall = step
        {
            self.fault = None;
        }
        match step {
            Step::LeaderReceives(id) => self.leader_receives(setup, id),
            Step::StationReceives(id) => self.station_receives(setup, id),
            Step::LeaderDisconnects(id) | Step::LeaderSeesClose(id) => {
                self.leader_disconnects(setup, id)
            }
            Step::StationDisconnects(id) => self.station_disconnects(id, EndState::Lost),
            Step::StationSeesClose(id) => self.station_disconnects(id, EndState::Closed),
            Step::CrashLeader { kept } => self.crash_leader(setup, kept),
            Step::CrashStation(index) => self.crash(setup, index),
            Step::SessionTimeout(id) => self.expire_session(setup, id),
            Step::ResumeTimeout => self.expire_disconnected(setup),
            Step::Stall => self.stall(setup),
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
        if self.enabled_steps(setup).is_empty() {
            let programs: Vec<P> = self.stations.iter().map(|it| it.program.clone()).collect();
            require((setup.goal)(&self.log, &programs), FINAL_STATE);
            require(self.is_done(), TERMINATION);
        }
    }

    /// Advances every program that has a transaction in progress until it blocks.
    fn run_eagerly(&mut self, setup: &Setup<P>) {
        for index in 0..self.stations.len() {
            while self.stations[index].is_answered() {
                self.finish_commit(index, setup);
            }
            while self.stations[index].can_run() {
                self.run(index, setup);
            }
        }
    }

    /// Returns whether every station has either left, or is a member with no work remaining.
    pub(crate) fn is_done(&self) -> bool {
        self.stations.iter().all(|process| process.is_done()) && !self.has_disconnected_member()
    }
}

impl<P: Program> Checkable for Setup<P> {
    type State = Cluster<P>;
    type Step = Step;

    fn initial_state(&self) -> Cluster<P> {
        Cluster::new(self)
    }

    fn enabled_steps(&self, state: &Cluster<P>) -> Vec<Step> {
        state.enabled_steps(self)
    }

    fn apply(&self, state: &mut Cluster<P>, step: Step) {
        state.apply(self, step);
        state.seal();
    }

    fn coverage(&self) -> &Coverage {
        &self.coverage
    }
}

/// Hashes everything but the clock, which is not part of a state's identity.
impl<P: Program> Hash for Cluster<P> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.leader, &self.log, &self.observed).hash(state);
        (&self.stations, &self.connections, self.fault).hash(state);
    }
}
