//! A simulated station machine: its connection, and a process that drives the station state machine
//! as the real library does.
//!
//! ```text
//!   down --start--> connecting --> connected --+--> crashed: state is lost, a successor starts
//!                       ^              |       +--> frozen: events are delayed
//!                       +--- closed ---+
//! ```

use plurix_memory::HeapMemory;
use plurix_protocol::station::{Settings, State, Station};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::{SessionRejection, ToStation};
use plurix_wire::{Generation, StationId, frame};

use crate::clock::Clock;
use crate::event_queue::{Event, Timer};
use crate::library::Library;
use crate::nemesis::Cpu;
use crate::network::{Endpoints, Side};
use crate::oracle::memory_bounds::{self, CacheUsage};
use crate::oracle::session::SessionTracker;
use crate::oracle::{Result, Violation, fail, require};
use crate::plan::Plan;
use crate::program::Program;
use crate::random::{Random, RandomStream};
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::world::World;

const ORACLE: &str = "station";
/// Number of times that a station retries an ID that is in use before it accepts any ID.
const REJECTIONS_MAX: u32 = 20;

/// The simulated machine of one station.
pub(crate) struct Member {
    /// The running process, if the station runs scripts directly on the protocol.
    pub(crate) process: Option<Process>,
    /// The running process, if the station runs the library.
    pub(crate) library: Option<Library>,
    pub(crate) cpu: Cpu,
    pub(crate) clock: Clock,
    pub(crate) role: Role,
    /// The station ID that the next process requests, if any.
    pub(crate) station_id: Option<StationId>,
    pub(crate) random: Random,
    /// Random stream for the machine's behavior, separate from that of its program.
    pub(crate) machine_rng: Random,
    /// Number of transactions started by all processes of this machine.
    pub(crate) attempts: u64,
    /// Number of commits since fault injection ended.
    pub(crate) liveness_commits: u32,
}

/// How a station joins the cluster and whether it writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Worker,
    /// Joins as an observer, but writes like a worker.
    Observer,
    /// An observer that never writes.
    Reader,
}

/// A running station process.
pub(crate) struct Process {
    pub(crate) station: Station,
    pub(crate) memory: HeapMemory,
    pub(crate) connection: Option<ConnectionId>,
    pub(crate) program: Program,
    pub(crate) session_tracker: SessionTracker,
    /// The generation in the latest welcome message.
    pub(crate) generation: Generation,
    pub(crate) tick_at: Option<Time>,
    /// Whether the process requested a specific station ID.
    requested_id: bool,
    rejections: u32,
    /// Peak number of cached pages.
    pages_max: usize,
    /// Cache usage at the start of the current transaction.
    pub(crate) cache_at_begin: CacheUsage,
}

impl Member {
    pub(crate) fn new(seed: u64, index: usize, plan: &Plan, clock: Clock) -> Self {
        Self {
            process: None,
            library: None,
            cpu: Cpu::default(),
            clock,
            role: plan.role(index),
            station_id: plan.fixed_station_ids.then(|| StationId(index as u32 + 1)),
            random: Random::nth(seed, RandomStream::Program, index as u64),
            machine_rng: Random::nth(seed, RandomStream::Machine, index as u64),
            attempts: 0,
            liveness_commits: 0,
        }
    }

    /// Returns the station state machine while its session is active.
    pub(crate) fn session(&self) -> Option<&Station> {
        let station = self.process.as_ref().map(|process| &process.station);
        station.filter(|station| station.state() == State::Active)
    }

    fn is_up(&self) -> bool {
        self.process.is_some() || self.library.is_some()
    }
}

impl World {
    /// Starts a station's process, which connects immediately.
    pub(crate) fn start_member(&mut self, index: usize) -> Result<()> {
        if self.members[index].is_up() {
            return Ok(());
        }
        if let Some(kind) = self.plan.library {
            return self.start_library(index, kind);
        }
        let member = &mut self.members[index];
        let settings = Settings {
            station: member.station_id,
            observer: member.role != Role::Worker,
            ..self.plan.station.clone()
        };
        member.cpu.process_id += 1;
        member.process = Some(Process {
            station: Station::new(settings),
            memory: HeapMemory::emulated(self.plan.leader.heap_bytes)
                .expect("a small heap can be allocated"),
            connection: None,
            program: Program::default(),
            session_tracker: SessionTracker::default(),
            generation: Generation(0),
            tick_at: None,
            requested_id: member.station_id.is_some(),
            rejections: 0,
            pages_max: 0,
            cache_at_begin: CacheUsage::default(),
        });
        let role = member.role;
        self.note_at(Lane::Station(index), format_args!("starts as {role:?}"));
        self.schedule_timer(self.now, Lane::Station(index), Timer::Connect);
        if !self.has_team() {
            self.wake_after(index, Span(0));
        }
        Ok(())
    }

    /// Kills a station's process. The leader may or may not detect the crash immediately.
    pub(crate) fn crash_member(&mut self, index: usize) {
        self.abandon_transaction(index);
        if !self.members[index].is_up() {
            return;
        }
        let connection = self.kill_library(index);
        let process = self.members[index].process.take();
        let connection = connection.or(process.and_then(|process| process.connection));
        if let Some(connection) = connection {
            let lossy = self.rng.chance(50);
            if self.rng.chance(50) {
                self.network.mark_process_exited(connection);
            }
            self.close(connection, Side::Client, lossy);
        }
        self.note_at(Lane::Station(index), "crashes");
        self.schedule_restart(index);
        self.on_station_crashed(index);
    }

    /// Shuts a station's process down gracefully and schedules a successor.
    pub(crate) fn stop_member(&mut self, index: usize) -> Result<()> {
        self.abandon_transaction(index);
        if let Some(process) = &mut self.members[index].process {
            process.station.leave();
        }
        self.send_requests(index)?;
        if let Some(process) = self.members[index].process.take() {
            if let Some(connection) = process.connection {
                self.close(connection, Side::Client, false);
            }
            self.note_at(Lane::Station(index), "ends gracefully");
            self.schedule_restart(index);
        }
        Ok(())
    }

    /// Schedules the start of a successor after a station's process has ended.
    fn schedule_restart(&mut self, index: usize) {
        self.team.forget_log(index);
        let member = &mut self.members[index];
        member.cpu.process_id += 1;
        member.cpu.frozen_until = Time(0);
        if self.plan.anonymous_restarts && self.rng.chance(80) {
            member.station_id = None;
        }
        let span = self.rng.around(self.plan.restart_delay);
        self.schedule_after(span, Event::StartMember(index));
    }

    /// Attempts to connect a station to the leader.
    pub(crate) fn connect(&mut self, index: usize) -> Result<()> {
        if self.server.process.is_none() {
            self.connect_later(index);
            return Ok(());
        }
        if let Some(until) = self.network.leader_unreachable_until(self.now, index) {
            self.fail_connect(index, until);
            return Ok(());
        }
        let member = &mut self.members[index];
        let now = member.clock.read(self.now);
        let Some(process) = &mut member.process else {
            return Ok(());
        };
        if process.connection.is_some() {
            return Ok(());
        }
        let connection = self.network.connect(Endpoints::Session(index));
        process.connection = Some(connection);
        process.station.connected(now);
        self.note_at(Lane::Station(index), "connects");
        self.on_session_opening(index);
        self.drive_station(index)
    }

    /// Simulates a connection attempt across a partition. It fails immediately, or hangs until it
    /// times out or the partition heals.
    fn fail_connect(&mut self, index: usize, until: Time) {
        self.note_at(Lane::Station(index), "cannot reach the leader");
        if self.members[index].machine_rng.chance(50) {
            return self.connect_later(index);
        }
        let deadline = self.now + self.plan.station.leader_timeout;
        let time = until.min(deadline);
        self.schedule_timer(time, Lane::Station(index), Timer::Connect);
    }

    pub(crate) fn connect_later(&mut self, index: usize) {
        // Log-uniform delay: some stations reconnect immediately, others long after the rest.
        let max_us = 3 * self.plan.restart_delay.0 / 1_000;
        let random = &mut self.members[index].machine_rng;
        let span = random.log_uniform(max_us / 1_000..max_us);
        let time = self.now + Span::from_micros(span);
        self.schedule_timer(time, Lane::Station(index), Timer::Connect);
    }

    /// Handles a frame that arrived at a station.
    pub(crate) fn on_station_frame(
        &mut self,
        id: ConnectionId,
        index: usize,
        bytes: &[u8],
    ) -> Result<()> {
        let member = &mut self.members[index];
        let now = member.clock.read(self.now);
        let Some(process) = &mut member.process else {
            return Ok(());
        };
        if process.connection != Some(id) {
            return Ok(());
        }
        let message: ToStation =
            frame::decode(bytes).map_err(|error| Violation::new(ORACLE, error))?;
        let incarnation = process.station.incarnation();
        match &message {
            ToStation::Welcome(welcome) if Some(welcome.incarnation) == incarnation => {
                self.stats.cover(CoveragePoint::SessionResumed);
            }
            ToStation::Rejected(SessionRejection::UnknownIncarnation) => {
                self.stats.cover(CoveragePoint::IncarnationUnknown);
                require!(
                    incarnation.is_none_or(|known| !self.oracles.is_rolled_back(known)),
                    "station {index} was not notified that its last commits were rolled back"
                );
            }
            ToStation::Rejected(SessionRejection::RolledBack { .. }) => {
                self.stats.cover(CoveragePoint::RolledBack);
                process.session_tracker = SessionTracker::default();
            }
            ToStation::Rejected(SessionRejection::StationTaken(_)) => {
                self.stats.cover(CoveragePoint::StationIdTaken);
            }
            _ => {}
        }
        let result = process.station.handle(now, message);
        require!(
            result.is_ok(),
            "station {index} rejected a message from a correct leader: {result:?}"
        );
        if let Some(generation) = process.station.generation() {
            process.generation = generation;
        }
        if let State::Rejected(rejection) = process.station.state() {
            self.on_session_rejected(index, rejection)?;
        }
        self.drive_station(index)
    }

    /// Handles the leader's rejection of a station's session.
    fn on_session_rejected(&mut self, index: usize, rejection: SessionRejection) -> Result<()> {
        match rejection {
            SessionRejection::ShuttingDown => {}
            SessionRejection::Full(limit) => require!(
                limit == self.plan.leader.stations_max,
                "the leader reports an incorrect limit of {limit} stations"
            ),
            SessionRejection::StationTaken(_) => {
                let member = &mut self.members[index];
                let process = member.process.as_mut().expect("running");
                require!(
                    process.requested_id,
                    "station {index} was denied a station ID that it never requested"
                );
                process.rejections += 1;
                // In seeds with silent faults, keep retrying: the station ID of a crashed host
                // stays in use for a whole failure timeout.
                if process.rejections > REJECTIONS_MAX && self.plan.team.silent.is_none() {
                    // Another station took this station's ID while it was down, so restart and
                    // accept any ID.
                    member.station_id = None;
                    self.crash_member(index);
                    return Ok(());
                }
            }
            other => fail!("station {index} follows the protocol but was rejected: {other}"),
        }
        self.reconnect(index);
        Ok(())
    }

    /// Closes a station's connection and schedules a new connection attempt.
    fn reconnect(&mut self, index: usize) {
        let member = &mut self.members[index];
        let process = member.process.as_mut().expect("running");
        if let Some(connection) = process.connection.take() {
            process.station.disconnected();
            let lossy = member.machine_rng.chance(50);
            self.close(connection, Side::Client, lossy);
            self.connect_later(index);
        }
    }

    /// Notifies a station that its connection was closed.
    pub(crate) fn on_station_closed(&mut self, id: ConnectionId, index: usize) -> Result<()> {
        if let Some(process) = &mut self.members[index].process
            && process.connection == Some(id)
        {
            process.connection = None;
            process.station.disconnected();
            self.note_at(Lane::Station(index), "is disconnected");
            self.connect_later(index);
            self.drive_station(index)?;
        }
        Ok(())
    }

    pub(crate) fn tick_station(&mut self, index: usize) -> Result<()> {
        let member = &mut self.members[index];
        let now = member.clock.read(self.now);
        let Some(process) = &mut member.process else {
            return Ok(());
        };
        if process.tick_at.is_some_and(|tick| tick > self.now) {
            return Ok(()); // A later tick supersedes this one.
        }
        process.tick_at = None;
        if process.connection.is_some() && process.station.tick(now) {
            self.note_at(Lane::Station(index), "times out the leader");
            self.stats.cover(CoveragePoint::LeaderTimedOut);
            self.reconnect(index);
        }
        self.drive_station(index)
    }

    /// Advances a station's program and sends its pending requests. Called after every event at the
    /// station.
    pub(crate) fn drive_station(&mut self, index: usize) -> Result<()> {
        self.advance_program(index)?;
        self.send_requests(index)?;
        let now = self.now;
        let (station, leader) = (&self.plan.station, &self.plan.leader);
        let member = &mut self.members[index];
        let Some(process) = &mut member.process else {
            return Ok(());
        };
        let pages = process.station.pages_held() + process.station.pages_queued();
        process.pages_max = process.pages_max.max(pages);
        memory_bounds::check_station(&process.station, process.pages_max, station, leader)?;
        let present = process.memory.present_count();
        memory_bounds::check_cache(&process.station, present, process.cache_at_begin, station)?;
        let limit = station.cache_pages_max;
        let is_exceeded = pages > limit.saturating_add(2 * station.read_ahead as usize);
        self.stats
            .cover_if(is_exceeded, CoveragePoint::CacheExceeded);
        if let Some(id) = process.station.station() {
            member.station_id = Some(id);
        }
        if process.connection.is_some() {
            let timeout = process.station.next_timeout();
            let due = member.clock.virtual_time_of(timeout).max(now);
            if process.tick_at.is_none_or(|tick| due < tick) {
                process.tick_at = Some(due);
                self.schedule_timer(due, Lane::Station(index), Timer::Tick);
            }
        }
        Ok(())
    }

    fn send_requests(&mut self, index: usize) -> Result<()> {
        while let Some(process) = &mut self.members[index].process
            && let Some(connection) = process.connection
            && let Some(message) = process.station.poll().cloned()
        {
            if let Some((id, commit)) = message.commit() {
                let numbering = &mut self.oracles.numbering;
                numbering.on_commit_requested(id, &commit.writes)?;
                let is_logged = self.oracles.model.number_of(id).is_some();
                if process.program.on_commit_sent(id, is_logged)? {
                    self.stats.cover(CoveragePoint::CommitRetried);
                }
            }
            if !self.drop_commit_request(connection, &message) {
                self.send(connection, Side::Server, &message);
            }
        }
        Ok(())
    }
}
