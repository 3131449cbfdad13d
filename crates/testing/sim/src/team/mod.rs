//! Simulation of a team on weak and sequential memory: the real `Peer`s and the real view on its
//! emulated back end, driven by workers that run scripts. Like all simulated stations, those of a
//! team have sessions with the page server.
//!
//! ```text
//!   plan: sizes, delays, faults        scripts: race-free, except for one injected race
//!               |                                  |
//!               v                                  v
//!   world: event queue in virtual time --> worker: load, store, lock, add --> memory
//!     | network                                    |              protocol: Peer
//!     | leader and shard stores: checkpoints       v
//!     | invalid messages: must be rejected   race detector
//!     v                                      oracles: values, locks, barriers, counters, ...
//!   a station fails --> epoch ends --all rejoined--> next epoch, from the latest checkpoint
//! ```
//!
//! The protocol never retransmits, and only its message logs outlive a membership epoch. A fault
//! therefore either ends the epoch or causes a delay, and neither may change the final result. In
//! seeds with silent faults, the stations must detect failures on their own: see `liveness`.

mod checkpoint_client;
mod checkpoints;
mod invalid_messages;
mod liveness;
mod message_logging;
mod messaging;
mod oracle;
mod race_detector;
mod script;
mod snoop;
mod store_links;
mod stores;
mod worker;

use std::collections::BTreeMap;
use std::mem::replace;

use plurix_memory::{Mechanism, View, ViewHandle};
use plurix_protocol::team::Peer;
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::Rank;

use crate::event_queue::{Event, TeamTimer, Timer};
use crate::mask::Mask;
use crate::nemesis::Fault;
use crate::network::Endpoints;
use crate::oracle::{Result, Violation, require};
use crate::plan::{Plan, TeamPlan};
use crate::random::{Random, RandomStream};
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::world::World;
use checkpoint_client::Checkpointing;
use checkpoints::Checkpoints;
use liveness::Detection;
use message_logging::MessageLogs;
use oracle::checkpoints::RestorePoint;
use oracle::liveness::Liveness;
use oracle::progress::{self, ORACLE};
use oracle::{Oracles, rejections, results};
use race_detector::RaceDetector;
use script::{Address, Scripts};
use snoop::{Snoop, StoreDatagram};
use stores::Stores;
use worker::{State, Worker};

/// Delay between the end of an epoch and the team's restart, in microseconds.
const RESTART_DELAY_US: std::ops::Range<u64> = 10..5_000;

/// The state of the simulated team across all its epochs. It has no workers in runs whose stations
/// execute transactions.
pub(crate) struct Team {
    scripts: Scripts,
    expected_memory: BTreeMap<Address, u8>,
    epoch: Epoch,
    checkpoints: Checkpoints,
    message_logs: MessageLogs,
    /// Page datagrams that have not reached their stores yet.
    snooped: Vec<StoreDatagram>,
    pub(crate) stores: Stores,
    timing: Random,
    /// Decides whether a station requests a checkpoint at a barrier.
    request_rng: Random,
    datagram_rng: Random,
    pub(crate) liveness: Liveness,
    /// Time of the team's most recent event.
    last_active: Time,
    /// When the job ended, if the run continues until the shard stores have converged.
    finished: Option<Time>,
}

/// One membership epoch of the team, from its start until a failure or the end of the job.
struct Epoch {
    /// Number of earlier epochs.
    number: u64,
    /// The checkpoint from which the epoch started.
    start: RestorePoint,
    stations: Vec<Station>,
    connections: BTreeMap<[usize; 2], ConnectionId>,
    workers: Vec<Worker>,
    oracles: Oracles,
    race_detector: RaceDetector,
    snoop: Snoop,
    /// The station that aborted the team, if any.
    aborted_by: Option<usize>,
    has_ended: bool,
    /// Whether message logging is enabled.
    is_logged: bool,
    /// Whether two stations were partitioned from each other during this epoch.
    was_partitioned: bool,
}

/// The state of one station in one epoch.
struct Station {
    peer: Peer<View>,
    /// The application's mapping of the peer's view.
    memory: ViewHandle,
    checkpointing: Checkpointing,
    /// The time of the pending timer for this station's `Peer`, if any.
    next_timeout: Option<Time>,
    /// Whether the station knows that the team was aborted.
    knows_abort: bool,
    /// Failure detection, only in seeds with silent faults.
    detection: Option<Detection>,
    /// Whether the station has left this epoch. The other stations may not know that yet.
    has_left: bool,
    has_crashed: bool,
}

impl Team {
    pub(crate) fn new(seed: u64, plan: &Plan, mask: &Mask) -> Self {
        let scripts = Scripts::generate(seed, &plan.team);
        let takes_part = |worker: usize| mask.has_station(plan.team.worker_stations[worker]);
        let start = RestorePoint::default();
        let mut epoch = Epoch::new(0, &TeamPlan::default(), 0, &scripts, start);
        epoch.has_ended = true;
        Self {
            expected_memory: scripts.expected_memory(takes_part),
            scripts,
            epoch,
            checkpoints: Checkpoints::default(),
            message_logs: MessageLogs::new(seed),
            snooped: Vec::new(),
            request_rng: Random::nth(seed, RandomStream::Team, 8),
            datagram_rng: Random::nth(seed, RandomStream::Team, 11),
            stores: Stores::new(seed, &plan.team.stores),
            timing: Random::nth(seed, RandomStream::Team, 3),
            liveness: Liveness::new(plan.leader.failure_timeout),
            last_active: Time(0),
            finished: None,
        }
    }

    /// Records that two stations are partitioned from each other.
    pub(crate) fn note_partition(&mut self) {
        self.epoch.was_partitioned = true;
    }

    /// Records that the process of `station` has exited, and its message log is lost.
    pub(crate) fn forget_log(&mut self, station: usize) {
        self.message_logs.lost.insert(station);
    }
}

impl Epoch {
    fn new(
        number: u64,
        plan: &TeamPlan,
        heap_bytes: u64,
        scripts: &Scripts,
        start: RestorePoint,
    ) -> Self {
        let station = |rank| {
            let rank = Rank(rank as u16);
            let view = View::reserve(heap_bytes, Some(Mechanism::Emulated));
            let view = view.expect("an emulated view needs no system calls");
            let memory = view.handle();
            let mut peer = Peer::new(rank, plan.stations as u16, plan.settings.clone(), view);
            add_regions(&mut peer, plan, &start);
            Station {
                peer,
                memory,
                checkpointing: Checkpointing::new(rank, plan, &start),
                next_timeout: None,
                knows_abort: false,
                detection: None,
                has_left: false,
                has_crashed: false,
            }
        };
        let workers = plan.worker_stations.iter();
        let workers = workers.map(|station| Worker::new(*station, start.phase));
        Self {
            number,
            stations: (0..plan.stations).map(station).collect(),
            connections: BTreeMap::new(),
            workers: workers.collect(),
            oracles: Oracles::new(scripts.race, plan.worker_stations.len(), &start),
            race_detector: RaceDetector::new(plan.worker_stations.len()),
            snoop: Snoop::default(),
            aborted_by: None,
            has_ended: false,
            is_logged: false,
            was_partitioned: false,
            start,
        }
    }

    /// Loads a byte for `worker`, or stores `value`. The protocol must have granted the access.
    fn access(&self, worker: usize, at: Address, value: Option<u8>) -> Result<u8> {
        let memory = &self.stations[self.workers[worker].station].memory;
        let result = match value {
            None => memory.slice::<u8>(at.heap_offset(), 1).map(|it| it[0]),
            Some(value) => {
                (memory.slice_mut(at.heap_offset(), 1)).map(|mut it| replace(&mut it[0], value))
            }
        };
        result.map_err(|error| Violation::new("memory", format!("cannot access {at}: {error}")))
    }
}

/// Adds the team's regions to `peer`, and restores its state if the epoch starts from a checkpoint.
fn add_regions(peer: &mut Peer<View>, plan: &TeamPlan, start: &RestorePoint) {
    if let Some(limits) = plan.checkpoints.buffer {
        peer.limit_checkpoint_buffer(limits);
    }
    if let Some(sync_state) = &start.sync_state {
        peer.restore(sync_state.clone());
    }
    let mut regions = plan.regions.iter().cloned();
    assert!(regions.all(|it| peer.add_region(it)), "regions overlap");
}

impl World {
    /// Returns whether the stations run a team rather than transactions.
    pub(crate) fn has_team(&self) -> bool {
        !self.plan.team.worker_stations.is_empty()
    }

    /// Returns whether the epoch has ended or is being aborted, and the next has not begun.
    pub(crate) fn is_team_restarting(&self) -> bool {
        let epoch = &self.team.epoch;
        self.has_team() && (epoch.has_ended || epoch.aborted_by.is_some())
    }

    /// Sets a timer of `station` for the current epoch.
    fn schedule_team_timer(&mut self, station: usize, span: Span, timer: TeamTimer) {
        let timer = Timer::Team(self.team.epoch.number, timer);
        self.schedule_timer(self.now + span, Lane::Station(station), timer);
    }

    /// Handles an expired timer of `station`, unless the station has left `epoch`.
    pub(crate) fn on_team_timer(
        &mut self,
        epoch: u64,
        station: usize,
        timer: TeamTimer,
    ) -> Result<()> {
        match timer {
            _ if epoch != self.team.epoch.number || self.has_left_team(station) => Ok(()),
            TeamTimer::Step(_) | TeamTimer::ServeDeferred if self.is_team_restarting() => Ok(()),
            TeamTimer::Step(worker) => self.run_worker(worker),
            TeamTimer::ServeDeferred => self.on_peer_timeout(station),
            TeamTimer::CheckpointClient => self.poll_checkpoint_client(station),
            TeamTimer::CheckpointClientTick => self.tick_checkpoint_client(station),
            TeamTimer::FailureDetector => self.tick_detectors(station),
        }
    }

    /// Returns whether `fault` may be injected now. Only the stores fail between two epochs, and
    /// only the stores and the leader after the end of the job.
    pub(crate) fn team_allows(&self, fault: Fault) -> bool {
        let ends_leader = matches!(fault, Fault::KillLeader | Fault::PowerFailure);
        !self.is_team_restarting()
            || Fault::STORE.contains(&fault)
            || ends_leader && self.team.finished.is_some()
    }

    /// Returns whether the team has finished. Checks the result if it has, and liveness otherwise.
    pub(crate) fn is_team_done(&mut self) -> Result<bool> {
        if let Some(finished) = self.team.finished {
            // In the other seeds, the failure timeout is too long to wait for re-replication.
            let waits = self.has_silent_faults() && self.faults_enabled();
            return Ok(!waits || self.have_stores_converged(finished)?);
        }
        let epoch = &self.team.epoch;
        let mut workers = epoch.workers.iter();
        let are_done = !epoch.has_ended && workers.all(|worker| worker.state == State::Done);
        // With silent faults, do not wait for the links to drain, because heartbeats never stop. As
        // in the library, a failure after the last barrier is harmless.
        if are_done && (self.has_silent_faults() || !self.network.has_team_traffic()) {
            self.check_team_result()?;
            self.finish_team();
            return self.is_team_done();
        }
        let unfinished = || format!("{:?}", epoch.workers);
        if self.has_silent_faults() {
            self.team.liveness.job_runs(self.now, unfinished)?;
            return Ok(false);
        }
        let idle = self.now.since(self.team.last_active);
        let size = self.plan.team.stations as u64;
        progress::check(size, self.stats.events, idle, unfinished)?;
        Ok(false)
    }

    /// Ends the job. Its checkpoint is retained, as after preemption.
    fn finish_team(&mut self) {
        self.team.finished = Some(self.now);
        self.end_team();
        self.close_station_sessions();
    }

    /// Runs the final checks after all workers have finished.
    fn check_team_result(&mut self) -> Result<()> {
        let epoch = &mut self.team.epoch;
        for station in epoch.stations.iter().filter(|it| it.detection.is_none()) {
            let others = (0..epoch.stations.len() as u16).map(Rank);
            let mut others = others.filter(|rank| *rank != station.peer.rank());
            let missing = others.find(|rank| !station.peer.has_left(*rank));
            let rank = station.peer.rank();
            require!(missing.is_none(), "{rank} waits for {missing:?} to leave");
        }
        epoch.oracles.state.counters.finish()?;
        epoch.oracles.injected_race.finish()?;
        if self.mask.until_event.is_none() {
            let raced = self.team.scripts.raced();
            results::check(
                &epoch.oracles.state.values,
                &self.team.expected_memory,
                raced,
            )?;
        }
        Ok(())
    }

    fn begin_team(&mut self, start: RestorePoint) {
        let number = self.team.epoch.number;
        if number > 0 {
            self.stats.cover(CoveragePoint::TeamReformed);
        } else {
            for (span, fault) in &self.plan.team.timed_faults {
                self.queue.push(self.now + *span, Event::Fault(*fault));
            }
        }
        if start.sync_state.is_some() {
            self.stats.cover(CoveragePoint::TeamCheckpointRestored);
        }
        let (checkpoint, phase) = (start.number, start.phase);
        let text =
            format_args!("epoch {number} starts from checkpoint {checkpoint} in interval {phase}");
        self.note(text);
        let (plan, heap_bytes) = (&self.plan.team, self.plan.leader.heap_bytes);
        let epoch = Epoch::new(number, plan, heap_bytes, &self.team.scripts, start);
        let previous = replace(&mut self.team.epoch, epoch);
        for other in 0..plan.stations {
            for one in 0..other {
                let connection = self.network.connect(Endpoints::Team([one, other]));
                let connections = &mut self.team.epoch.connections;
                connections.insert([one, other], connection);
            }
        }
        self.team.epoch.was_partitioned = self.network.has_partition(self.now);
        self.start_detectors();
        if !self.team.stores.hosts.is_empty() {
            (0..self.members.len()).for_each(|station| self.schedule_client_tick(station));
        }
        // Resume the message logs only while faults are enabled. Once the shrinking mask has
        // disabled them, it also skips the workers' steps, so a replay would diverge.
        if self.plan.team.message_logging && self.faults_enabled() && !self.resume_logs(previous) {
            return self.end_team();
        }
        for worker in 0..self.team.epoch.workers.len() {
            self.wake_worker(worker);
        }
    }

    /// Ends the current epoch, if there is one, and schedules the start of the next.
    pub(crate) fn end_team(&mut self) {
        let epoch = &mut self.team.epoch;
        if replace(&mut epoch.has_ended, true) {
            return;
        }
        epoch.number += 1;
        let restart = Event::FormTeam(epoch.number);
        self.network.remove_team_links();
        self.suspend_workers();
        self.stop_checkpoint_clients();
        self.trigger_store_fault(self.plan.team.stores.recovery_fault_percent);
        let span = self.team.timing.micros(RESTART_DELAY_US);
        self.queue.push(self.now + span, restart);
    }

    /// Simulates a failure of the program, which restarts from scratch on all stations.
    fn fail_team(&mut self) {
        (0..self.members.len()).for_each(|member| self.crash_member(member));
    }

    /// Injects a team-specific fault.
    pub(crate) fn inject_team_fault(&mut self, fault: Fault) -> Result<()> {
        let station = self.rng.index(self.members.len());
        match fault {
            Fault::BreakCheckpointLink => self.break_checkpoint_connection(),
            Fault::GiveUp => {
                self.team.epoch.aborted_by = Some(station);
                self.team.epoch.stations[station].peer.abort();
                self.flush_peer(station)?;
                self.on_abort_received(station);
            }
            Fault::ForgeMessage => self.inject_invalid_message(station)?,
            _ if self.has_silent_faults() => {
                self.break_one_of(self.team.epoch.connections.values().copied().collect());
            }
            _ => self.end_team(),
        }
        Ok(())
    }

    /// Delivers an invalid message to `station`, checks that it is rejected, and fails the team.
    fn inject_invalid_message(&mut self, station: usize) -> Result<()> {
        let size = self.plan.stations as u64;
        if size < 2 {
            return Ok(());
        }
        let from = Rank(((station as u64 + self.rng.within(1..size)) % size) as u16);
        let interval = self.peer(station).interval();
        let message = invalid_messages::generate(&mut self.rng, interval, size as u16);
        self.note(format_args!(
            "station {station} receives from {from}: {message:?}"
        ));
        let result = self.peer(station).handle(from, message.clone());
        rejections::expect_rejected(from, &message, &result)?;
        self.fail_team();
        Ok(())
    }
}
