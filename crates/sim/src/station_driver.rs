//! A station's machine: the process that drives a station as the real library does, and its
//! connection.
//!
//! ```text
//!   down --start--> connecting --> connected --+--> crashed: all is lost, a successor is started
//!                       ^              |       +--> frozen: everything comes late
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
use crate::nemesis::Slowdown;
use crate::network::{Endpoints, Side};
use crate::oracle::memory_bounds::{self, CacheUsage};
use crate::oracle::session::SessionTracker;
use crate::oracle::{Violation, demand};
use crate::program::Program;
use crate::random::{Random, RandomStream};
use crate::stats::CoveragePoint;
use crate::trace::{EntryKind, Lane};
use crate::world::World;

const ORACLE: &str = "station";
/// So often a station asks for a number that somebody else has before it takes any.
const REJECTIONS_MAX: u32 = 20;

/// One station's machine.
pub(crate) struct Member {
    /// The process, if it runs scripts on the bare protocol.
    pub(crate) process: Option<Process>,
    /// The process, if it runs the library.
    pub(crate) library: Option<Library>,
    /// Counts processes, to tell a dead one's events.
    pub(crate) process_id: u64,
    pub(crate) frozen_until: Time,
    pub(crate) slowdown: Slowdown,
    pub(crate) clock: Clock,
    pub(crate) role: Role,
    /// The number that its successor asks for, if any.
    station_id: Option<StationId>,
    pub(crate) random: Random,
    /// Chance in what its machine does, apart from the program.
    pub(crate) machine_rng: Random,
    /// Transactions begun, over all lives.
    pub(crate) attempts: u64,
    /// Commits since the faults ended.
    pub(crate) liveness_commits: u32,
}

/// What a station is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Worker,
    /// It says that it is an observer, but writes like a worker.
    Observer,
    /// An observer that never writes.
    Reader,
}

/// The running station.
pub(crate) struct Process {
    pub(crate) station: Station,
    pub(crate) memory: HeapMemory,
    pub(crate) connection: Option<ConnectionId>,
    pub(crate) program: Program,
    pub(crate) session_tracker: SessionTracker,
    /// The generation of the newest welcome.
    pub(crate) generation: Generation,
    tick_at: Option<Time>,
    /// Whether it asked for a number.
    requested_id: bool,
    rejections: u32,
    /// The most pages it has had so far.
    pages_max: usize,
    /// What it had when its transaction began.
    pub(crate) cache_at_begin: CacheUsage,
}

impl Member {
    pub(crate) fn new(
        station_id: Option<StationId>,
        role: Role,
        clock: Clock,
        [seed, index]: [u64; 2],
    ) -> Self {
        Self {
            process: None,
            library: None,
            process_id: 0,
            frozen_until: Time(0),
            slowdown: Slowdown::default(),
            clock,
            role,
            station_id,
            random: Random::new(seed, RandomStream::Program(index as usize)),
            machine_rng: Random::new(seed, RandomStream::Machine(index as usize)),
            attempts: 0,
            liveness_commits: 0,
        }
    }

    pub(crate) fn station_id(&self) -> Option<StationId> {
        self.station_id
    }

    /// The session of its station, while the leader takes it for a member.
    pub(crate) fn session(&self) -> Option<&Station> {
        let station = self.process.as_ref().map(|process| &process.station);
        station.filter(|station| station.state() == State::Active)
    }

    fn is_up(&self) -> bool {
        self.process.is_some() || self.library.is_some()
    }
}

impl World {
    /// Starts a station's process; it connects at once.
    pub(crate) fn start_member(&mut self, index: usize) -> Result<(), Violation> {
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
        member.process_id += 1;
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
        let started = EntryKind::Started(Lane::Station(index));
        self.record(started, format_args!(" as {role:?}"));
        self.schedule_timer(self.now, Lane::Station(index), Timer::Connect);
        if !self.has_team() {
            self.wake_after(index, Span(0));
        }
        Ok(())
    }

    /// Kills a station's process; the leader may or may not hear of its death at once.
    pub(crate) fn crash_member(&mut self, index: usize) {
        self.abandon_transaction(index);
        if !self.members[index].is_up() {
            return;
        }
        let connection = self.kill_library(index);
        let process = self.members[index].process.take();
        let connection = connection.or(process.and_then(|process| process.connection));
        self.stats.crashes += 1;
        if let Some(connection) = connection {
            let lossy = self.rng.chance(50);
            if self.rng.chance(50) {
                self.network.mark_process_exited(connection);
            }
            self.close(connection, Side::Client, lossy);
        }
        let ended = EntryKind::Ended(Lane::Station(index));
        self.record(ended, format_args!(": crash"));
        self.schedule_restart(index);
        self.on_station_crashed(index);
    }

    /// A station's process ends in order; one comes back in its place.
    pub(crate) fn stop_member(&mut self, index: usize) -> Result<(), Violation> {
        self.abandon_transaction(index);
        if let Some(process) = &mut self.members[index].process {
            process.station.leave();
        }
        self.send_requests(index)?;
        if let Some(process) = self.members[index].process.take() {
            if let Some(connection) = process.connection {
                self.close(connection, Side::Client, false);
            }
            self.stats.leaves += 1;
            let ended = EntryKind::Ended(Lane::Station(index));
            self.record(ended, format_args!(" in order"));
            self.schedule_restart(index);
        }
        Ok(())
    }

    /// After the end of a station's process another one is started later.
    fn schedule_restart(&mut self, index: usize) {
        self.team.forget_log(index);
        let member = &mut self.members[index];
        member.process_id += 1;
        member.frozen_until = Time(0);
        if self.plan.anonymous_restarts && self.rng.chance(80) {
            member.station_id = None;
        }
        let span = self.rng.around(self.plan.restart_delay);
        self.queue.push(self.now + span, Event::StartMember(index));
    }

    /// A station tries to connect.
    pub(crate) fn connect(&mut self, index: usize) -> Result<(), Violation> {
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
        self.note_at(Lane::Station(index), format_args!("connects"));
        self.on_session_opening(index);
        self.drive_station(index)
    }

    /// The leader cannot be reached: the attempt fails at once, or hangs until it times out or the
    /// network is whole again.
    fn fail_connect(&mut self, index: usize, until: Time) {
        self.note_at(
            Lane::Station(index),
            format_args!("cannot reach the leader"),
        );
        if self.members[index].machine_rng.chance(50) {
            return self.connect_later(index);
        }
        let deadline = self.now + self.plan.station.leader_timeout;
        let time = until.min(deadline);
        self.schedule_timer(time, Lane::Station(index), Timer::Connect);
    }

    pub(crate) fn connect_later(&mut self, index: usize) {
        // Some are back at once, and some when others have long gone on.
        let max_us = 3 * self.plan.restart_delay.0 / 1_000;
        let span = self.members[index]
            .machine_rng
            .log_uniform(max_us / 1_000..max_us);
        let time = self.now + Span::from_micros(span);
        self.schedule_timer(time, Lane::Station(index), Timer::Connect);
    }

    /// A frame has arrived at a station's end.
    pub(crate) fn on_station_frame(
        &mut self,
        connection: ConnectionId,
        index: usize,
        bytes: &[u8],
    ) -> Result<(), Violation> {
        let member = &mut self.members[index];
        let now = member.clock.read(self.now);
        let Some(process) = &mut member.process else {
            return Ok(());
        };
        if process.connection != Some(connection) {
            return Ok(());
        }
        let message: ToStation =
            frame::decode(bytes).map_err(|error| Violation::new(ORACLE, error))?;
        let incarnation = process.station.incarnation();
        let point = match &message {
            ToStation::Welcome(welcome) if Some(welcome.incarnation) == incarnation => {
                Some(CoveragePoint::SessionResumed)
            }
            ToStation::Rejected(SessionRejection::UnknownIncarnation) => {
                Some(CoveragePoint::IncarnationUnknown)
            }
            ToStation::Rejected(SessionRejection::RolledBack { .. }) => {
                Some(CoveragePoint::RolledBack)
            }
            ToStation::Rejected(SessionRejection::StationTaken(_)) => {
                Some(CoveragePoint::StationIdTaken)
            }
            _ => None,
        };
        point.into_iter().for_each(|point| self.stats.cover(point));
        demand!(
            point != Some(CoveragePoint::IncarnationUnknown)
                || incarnation
                    .is_none_or(|known| !self.oracles.rolled_back_incarnations.contains(&known)),
            "station {index} is not told that its last commits never were"
        );
        if let ToStation::Rejected(SessionRejection::RolledBack { .. }) = message {
            process.session_tracker = SessionTracker::default();
        }
        let result = process.station.handle(now, message);
        demand!(
            result.is_ok(),
            "station {index} gives up an honest leader: {result:?}"
        );
        if let Some(generation) = process.station.generation() {
            process.generation = generation;
        }
        if let State::Rejected(rejection) = process.station.state() {
            self.on_session_rejected(index, rejection)?;
        }
        self.drive_station(index)
    }

    /// The leader wants no session with this station.
    fn on_session_rejected(
        &mut self,
        index: usize,
        rejection: SessionRejection,
    ) -> Result<(), Violation> {
        match rejection {
            SessionRejection::ShuttingDown => {}
            SessionRejection::Full(limit) => {
                demand!(
                    limit == self.plan.leader.stations_max,
                    "the leader says that it is full with {limit} stations"
                );
                self.stats.cluster_full += 1;
            }
            SessionRejection::StationTaken(_) => {
                let member = &mut self.members[index];
                let Some(process) = &mut member.process else {
                    return Ok(());
                };
                demand!(
                    process.requested_id,
                    "station {index} insists on a number that it never asked for"
                );
                process.rejections += 1;
                // After a silent crash, the number stays taken for a whole failure timeout.
                if process.rejections > REJECTIONS_MAX && self.plan.team.silent.is_none() {
                    // A stranger has taken the number while this one was away.
                    member.station_id = None;
                    self.crash_member(index);
                    return Ok(());
                }
            }
            other => {
                let description = format!("station {index} is honest, and refused: {other}");
                return Err(Violation::new(ORACLE, description));
            }
        }
        self.reconnect(index);
        Ok(())
    }

    /// A station closes its connection and makes another one later.
    fn reconnect(&mut self, index: usize) {
        let member = &mut self.members[index];
        let Some(process) = &mut member.process else {
            return;
        };
        if let Some(connection) = process.connection.take() {
            process.station.disconnected();
            let lossy = member.machine_rng.chance(50);
            self.close(connection, Side::Client, lossy);
            self.connect_later(index);
        }
    }

    /// A station learns that its connection is closed.
    pub(crate) fn on_station_disconnected(
        &mut self,
        connection: ConnectionId,
        index: usize,
    ) -> Result<(), Violation> {
        let Some(process) = &mut self.members[index].process else {
            return Ok(());
        };
        if process.connection == Some(connection) {
            process.connection = None;
            process.station.disconnected();
            self.note_at(Lane::Station(index), format_args!("is cut off"));
            self.connect_later(index);
            self.drive_station(index)?;
        }
        Ok(())
    }

    /// What is due by a station's clock may be due sooner than was thought.
    pub(crate) fn reschedule_station_tick(&mut self, index: usize) {
        let member = &mut self.members[index];
        if let Some(process) = &mut member.process {
            process.tick_at = None;
            self.schedule_timer(self.now, Lane::Station(index), Timer::Tick);
        }
    }

    pub(crate) fn tick_station(&mut self, index: usize) -> Result<(), Violation> {
        let member = &mut self.members[index];
        let now = member.clock.read(self.now);
        let Some(process) = &mut member.process else {
            return Ok(());
        };
        if process.tick_at.is_some_and(|tick| tick > self.now) {
            return Ok(()); // Another one was scheduled since.
        }
        process.tick_at = None;
        if process.connection.is_some() && process.station.tick(now) {
            self.note_at(Lane::Station(index), format_args!("gives the leader up"));
            self.stats.cover(CoveragePoint::LeaderTimedOut);
            self.reconnect(index);
        }
        self.drive_station(index)
    }

    /// After anything happened to a station: its program goes on if it can, and what the station
    /// has to say is sent.
    pub(crate) fn drive_station(&mut self, index: usize) -> Result<(), Violation> {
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
        is_exceeded.then(|| self.stats.cover(CoveragePoint::CacheExceeded));
        if let Some(id) = process.station.station() {
            member.station_id = Some(id);
        }
        if process.connection.is_some() {
            let due = member
                .clock
                .virtual_time_of(process.station.next_timeout())
                .max(now);
            if process.tick_at.is_none_or(|tick| due < tick) {
                process.tick_at = Some(due);
                self.schedule_timer(due, Lane::Station(index), Timer::Tick);
            }
        }
        Ok(())
    }

    fn send_requests(&mut self, index: usize) -> Result<(), Violation> {
        while let Some(process) = &mut self.members[index].process {
            let Some(connection) = process.connection else {
                break;
            };
            let Some(message) = process.station.poll().cloned() else {
                break;
            };
            if let Some((id, commit)) = message.commit() {
                self.oracles
                    .numbering
                    .on_commit_requested(id, &commit.writes)?;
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
