//! The simulated cluster and its event loop, which dispatches events to machines in the order of
//! virtual time.
//!
//! ```text
//!   Chaos: faults, random programs  --heal-->  Liveness: no faults, every station must commit
//!                                                        |
//!                     check convergence  <-----------  Quiesce: no new transactions
//! ```
//!
//! If the stations form a [team](crate::team), the run ends when the team has finished its work.

use std::fmt::{self, Debug};

use plurix_protocol::{ConnectionId, Span, Time, leader};
use plurix_wire::frame::{self, Message};
use plurix_wire::{PAGE_BYTES, PageNumber};

use crate::clock::Clock;
use crate::event_queue::{Event, EventQueue, Timer};
use crate::history::History;
use crate::mask::Mask;
use crate::nemesis::{ArmedFaults, Cpu};
use crate::network::{Endpoints, Network, Side};
use crate::oracle::{Oracles, Result, convergence, fail, progress};
use crate::plan::Plan;
use crate::program::ProgramState;
use crate::random::{Random, RandomStream};
use crate::rogue_client::RogueClients;
use crate::server::Server;
use crate::station_driver::Member;
use crate::stats::RunStats;
use crate::team::Team;
use crate::trace::{Lane, Trace};
use crate::{Options, Report, panics};

/// Number of commits that each station must complete after fault injection ends.
pub(crate) const LIVENESS_COMMITS: u32 = 3;
/// Maximum number of commits while faults are injected. A rare plan with fast links and busy
/// stations makes over 100,000 in its virtual time, and would run for more than a quarter hour.
const CHAOS_COMMITS_MAX: u64 = 20_000;
/// Time limit of the liveness phase, in virtual time.
const LIVENESS_TIMEOUT: Span = Span::from_millis(30_000);
/// Idle time before the convergence check.
const QUIESCE_TIME: Span = Span::from_millis(2_000);
/// Delay before a close notification is retried while the receiver still has unread input.
const CLOSE_RETRY_DELAY: Span = Span::from_micros(100);
/// Interval between two polls of a shared-memory ring. If it were zero, two active ends could
/// exchange messages forever without virtual time advancing.
const SHM_POLL_DELAY: Span = Span(100);

/// The phase of a simulation run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Phase {
    #[default]
    Chaos,
    Liveness,
    Quiesce,
}

/// Creates a clock with a random offset and a rate from the plan's range.
fn random_clock(plan: &Plan, random: &mut Random) -> Clock {
    let reading = Time(random.below(1 << 50));
    Clock::new(reading, random.within(plan.clock_permille.clone()))
}

/// The complete state of a simulated cluster.
pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) mask: Mask,
    pub(crate) now: Time,
    pub(crate) queue: EventQueue<Event>,
    pub(crate) plan: Plan,
    pub(crate) network: Network,
    pub(crate) server: Server,
    pub(crate) members: Vec<Member>,
    pub(crate) team: Team,
    pub(crate) oracles: Oracles,
    /// The history for the black-box checker. `None` if this seed collects none, or after the
    /// check.
    pub(crate) history: Option<History>,
    /// General-purpose random stream. While a fault is injected, this field holds the fault's own
    /// stream instead, so that masking the fault does not affect other random choices.
    pub(crate) rng: Random,
    /// Random stream for the times of faults.
    pub(crate) fault_schedule_rng: Random,
    pub(crate) disk_rng: Random,
    pub(crate) audit_rng: Random,
    pub(crate) clock_rng: Random,
    pub(crate) bit_rot_rng: Random,
    pub(crate) rogue_rng: Random,
    pub(crate) armed_faults: ArmedFaults,
    pub(crate) rogue_clients: RogueClients,
    pub(crate) trace: Trace,
    pub(crate) stats: RunStats,
    pub(crate) phase: Phase,
    /// Fault injection continues until at least this many commits have been logged.
    pub(crate) min_commits: u64,
    /// Whether disk syncs or writes currently fail.
    pub(crate) disk_fails: bool,
    phase_deadline: Time,
    /// Number of events processed at the current virtual time.
    events_at_instant: u32,
}

/// Runs one seed.
pub(crate) fn run(seed: u64, options: &Options) -> Report {
    let mut world = World::new(seed, options);
    Report {
        failure: panics::catch(|| world.run()),
        trace: world.trace,
        stations: world.members.len(),
        stats: world.stats,
    }
}

impl World {
    fn new(seed: u64, options: &Options) -> Self {
        let mut plan = Plan::from_seed(seed, options.target, options.mask.team_size);
        if options.commits > 0 {
            plan.tune_for_long_run();
        }
        if options.black_box_only {
            plan.collect_history();
        }
        let mut trace = Trace::new(options);
        trace.note(Time(0), format_args!("seed {seed}: {plan:?}"));
        let mut clock_rng = Random::new(seed, RandomStream::Clocks);
        let member = |index| Member::new(seed, index, &plan, random_clock(&plan, &mut clock_rng));
        let members = (0..plan.stations).map(member).collect();
        let clock = random_clock(&plan, &mut clock_rng);
        Self {
            seed,
            mask: options.mask.clone(),
            now: Time(0),
            queue: EventQueue::new(),
            network: Network::new(plan.network.clone(), seed),
            server: Server::new(&plan, clock),
            members,
            team: Team::new(seed, &plan, &options.mask),
            oracles: Oracles {
                black_box_only: options.black_box_only,
                ..Oracles::default()
            },
            history: plan.workload.aligned.then(History::default),
            rng: Random::new(seed, RandomStream::Faults),
            fault_schedule_rng: Random::new(seed, RandomStream::Schedule),
            disk_rng: Random::new(seed, RandomStream::Disk),
            audit_rng: Random::new(seed, RandomStream::Audit),
            clock_rng,
            bit_rot_rng: Random::new(seed, RandomStream::BitRot),
            armed_faults: ArmedFaults::default(),
            rogue_clients: RogueClients::default(),
            rogue_rng: Random::new(seed, RandomStream::RogueClients),
            trace,
            stats: RunStats::default(),
            phase: Phase::Chaos,
            min_commits: options.commits,
            disk_fails: false,
            events_at_instant: 0,
            phase_deadline: Time(0),
            plan,
        }
    }

    /// Runs to completion or to the first violation.
    fn run(&mut self) -> Result<()> {
        self.start_cluster();
        while let Some((time, event)) = self.queue.pop() {
            if let Some(later) = self.deferred_until(time, &event) {
                self.queue.push(later, event);
                continue;
            }
            self.events_at_instant += 1;
            if time > self.now {
                self.events_at_instant = 0;
            }
            progress::check_time_advances(self.events_at_instant, &event)?;
            self.now = time;
            self.stats.events += 1;
            self.dispatch(event)?;
            self.check_history_if_full()?;
            if self.faults_enabled() && self.must_end_chaos_early() {
                self.heal();
            }
            if self.has_team() && self.is_team_done()? {
                return Ok(());
            }
            if !self.has_team() && self.advance_phase()? {
                self.check_history()?;
                return self.check_convergence();
            }
        }
        fail!(in progress::ORACLE, "deadlock: no events are pending")
    }

    /// Returns whether the faults end before the planned time: because the run is being shrunk, or
    /// because it has become too long without the user asking for that.
    fn must_end_chaos_early(&self) -> bool {
        let is_too_long = self.min_commits == 0 && self.stats.commits >= CHAOS_COMMITS_MAX;
        is_too_long || self.mask.ends_chaos(self.stats.events)
    }

    /// Returns whether faults are still being injected.
    pub(crate) fn faults_enabled(&self) -> bool {
        self.phase == Phase::Chaos
    }

    /// Schedules the start of all processes and the first faults.
    fn start_cluster(&mut self) {
        self.queue.push(self.now, Event::StartLeader);
        for member in 0..self.members.len() {
            let span = self.rng.around(Span::from_millis(5));
            // A team needs every station at its barriers, so start even those that the mask omits.
            if self.has_team() || self.mask.has_station(member) {
                self.queue.push(self.now + span, Event::StartMember(member));
            }
        }
        for store in 0..self.team.stores.hosts.len() {
            self.queue.push(self.now, Event::StartStore(store));
        }
        if self.has_team() {
            self.queue.push(self.now, Event::FormTeam(0));
        }
        self.schedule_faults();
        self.schedule_after(self.plan.chaos_duration, Event::Heal);
    }

    pub(crate) fn schedule_after(&mut self, span: Span, event: Event) {
        self.queue.push(self.now + span, event);
    }

    /// Records a free-form trace entry that belongs to no process.
    pub(crate) fn note(&mut self, text: impl fmt::Display) {
        self.trace.note(self.now, text);
    }

    /// Records a trace entry for one process. The text is formatted only if it is printed or
    /// retained.
    pub(crate) fn note_at(&mut self, lane: Lane, text: impl fmt::Display) {
        let text = format_args!("{lane} {text}");
        self.trace.record(self.now, lane, text);
    }

    /// Sets a timer for the current process of `lane`. The timer is ignored if that process has
    /// ended.
    pub(crate) fn schedule_timer(&mut self, time: Time, lane: Lane, timer: Timer) {
        let process_id = self.cpu(lane).map_or(0, |cpu| cpu.process_id);
        self.queue.push(time, Event::Timer(lane, process_id, timer));
    }

    /// Returns the processor that runs `lane`. Rogue clients have none.
    fn cpu(&mut self, lane: Lane) -> Option<&mut Cpu> {
        match lane {
            Lane::Leader => Some(&mut self.server.cpu),
            Lane::Station(member) => Some(&mut self.members[member].cpu),
            Lane::Store(store) => Some(&mut self.team.stores.hosts[store].cpu),
            Lane::RogueClient => None,
        }
    }

    pub(crate) fn send(&mut self, id: ConnectionId, to: Side, message: &(impl Message + Debug)) {
        let mut bytes = Vec::new();
        frame::encode(message, &mut bytes).expect("the protocol bounds its messages");
        self.send_frame(id, to, bytes, format_args!("{message:?}"));
    }

    pub(crate) fn send_frame(
        &mut self,
        connection: ConnectionId,
        to: Side,
        bytes: Vec<u8>,
        text: fmt::Arguments<'_>,
    ) {
        let Some(endpoints) = self.network.endpoints(connection) else {
            return;
        };
        let (sender, receiver) = (endpoints.at(to.other()), endpoints.at(to));
        let text = format_args!(
            "{sender} -> {receiver} [{}]: {text}",
            self.network.next_frame
        );
        self.trace
            .record(self.now, (sender, receiver, &bytes), text);
        if let Some(arrival) = self.network.send(self.now, connection, to, bytes) {
            self.queue.push(arrival, Event::Deliver(connection, to));
        }
    }

    /// Closes one end of a connection and schedules the notification of the other end.
    pub(crate) fn close(&mut self, connection: ConnectionId, side: Side, lossy: bool) {
        if let Some(when) = self.network.close(self.now, connection, side, lossy) {
            self.queue
                .push(when, Event::Closed(connection, side.other()));
        }
    }

    fn dispatch(&mut self, event: Event) -> Result<()> {
        let now = self.now;
        if let Some(cpu) = self.target_cpu(&event) {
            cpu.slowdown.on_event(now);
        }
        match event {
            Event::Deliver(connection, side) => return self.deliver(connection, side),
            Event::Closed(connection, side) => return self.on_closed(connection, side),
            Event::Timer(lane, process_id, timer) => {
                if self.cpu(lane).is_some_and(|it| it.process_id == process_id) {
                    return self.on_timer(lane, timer);
                }
            }
            Event::Crash(member) if self.faults_enabled() => self.crash_member(member),
            Event::Crash(_) => {}
            Event::StartMember(member) => return self.start_member(member),
            Event::StartLeader => return self.start_leader(),
            Event::RepairDisk => self.repair_disk(),
            Event::StartStore(store) => return self.start_store(store),
            Event::RepairStore(store) => self.repair_store(store),
            Event::ScrubStore(store) => self.scrub_store(store),
            Event::FormTeam(number) => return self.try_restart_team(number),
            Event::Fault(fault) => return self.on_fault_due(fault),
            Event::SilentFault(team) => return self.next_silent_fault(team),
            Event::Replace(member, until) => self.replace_station(member, until),
            Event::Zombie(member, tag) => self.zombie_returns(member, tag),
            Event::Heal if self.phase != Phase::Chaos => {}
            Event::Heal if self.stats.commits < self.min_commits => {
                self.schedule_after(self.plan.chaos_duration, Event::Heal);
            }
            Event::Heal => self.heal(),
        }
        Ok(())
    }

    /// Handles an expired timer of a running process.
    fn on_timer(&mut self, lane: Lane, timer: Timer) -> Result<()> {
        if let Lane::Store(store) = lane {
            return self.tick_store(store);
        }
        let Lane::Station(member) = lane else {
            return match timer {
                Timer::Synced => self.on_sync_complete(),
                Timer::BackgroundSynced => self.on_background_sync_complete(),
                Timer::BackgroundJob => self.on_background_job(),
                _ => self.tick_leader(),
            };
        };
        match timer {
            Timer::Connect => self.connect(member),
            Timer::Wake(token) if self.plan.library.is_some() => self.wake_library(member, token),
            Timer::Wake(token) => self.wake(member, token),
            Timer::Service => self.poll_library_service(member),
            Timer::Team(epoch, timer) => self.on_team_timer(epoch, member, timer),
            _ => self.tick_station(member),
        }
    }

    /// Returns the processor that handles `event`.
    fn target_cpu(&mut self, event: &Event) -> Option<&mut Cpu> {
        match *event {
            Event::Deliver(connection, side) | Event::Closed(connection, side) => {
                self.cpu(self.network.endpoints(connection)?.at(side))
            }
            Event::Timer(lane, ..) => self.cpu(lane),
            _ => None,
        }
    }

    /// Returns the time to which `event` must be postponed because of a partition, a freeze or a
    /// slowdown.
    fn deferred_until(&mut self, now: Time, event: &Event) -> Option<Time> {
        let held_until = match *event {
            Event::Deliver(id, side) => self.network.held_until(now, id, side),
            Event::Closed(id, side) if self.has_silent_faults() => {
                self.network.held_until(now, id, side)
            }
            _ => None,
        };
        if held_until.is_some() {
            return held_until;
        }
        let stalled_until = self.store_stalled_until(event);
        let cpu = self.target_cpu(event)?;
        let cpu_ready = cpu.frozen_until.max(cpu.slowdown.busy_until);
        let later = cpu_ready.max(stalled_until);
        (later > now).then_some(later)
    }

    fn deliver(&mut self, connection: ConnectionId, side: Side) -> Result<()> {
        let Some(endpoints) = self.network.endpoints(connection) else {
            return Ok(());
        };
        let received = self.network.receive(connection, side);
        for (connection, side) in std::mem::take(&mut self.network.woken) {
            let poll = Event::Deliver(connection, side);
            self.queue.push(self.now + SHM_POLL_DELAY, poll);
        }
        let Some((frame, bytes)) = received else {
            return self.leader_writable(connection);
        };
        self.note_at(endpoints.at(side), format_args!("<- [{frame}]"));
        match (side, endpoints) {
            (_, Endpoints::Team(stations)) => {
                let [from, to] = [side.other(), side].map(|side| stations[side as usize]);
                return self.on_peer_frame(from, to, &bytes);
            }
            (Side::Server, Endpoints::Shards(_, store)) => {
                return self.on_store_request(connection, store, &bytes);
            }
            (Side::Client, Endpoints::Shards(client, _)) => {
                return match client {
                    Lane::Station(station) => self.on_store_response(connection, station, &bytes),
                    Lane::Store(store) => self.on_copy_response(store, &bytes),
                    _ => unreachable!("{client} sends no requests to stores"),
                };
            }
            (Side::Client, Endpoints::StoreReports(at)) => self.on_store_orders(at, &bytes)?,
            (Side::Server, Endpoints::RogueClient) => {
                return self.on_rogue_frame(connection, &bytes);
            }
            (Side::Server, _) => return self.on_leader_frame(connection, &bytes),
            (Side::Client, Endpoints::Session(member)) if self.plan.library.is_some() => {
                self.on_library_input(member, connection, Some(bytes))?;
            }
            (Side::Client, Endpoints::Session(member)) => {
                self.on_station_frame(connection, member, &bytes)?;
            }
            (Side::Client, Endpoints::TeamCheckpoint(member)) => {
                self.on_checkpoint_response(connection, member, &bytes)?;
            }
            (Side::Client, Endpoints::RogueClient) => self.on_rogue_reply(connection, &bytes)?,
        }
        self.leader_writable(connection)
    }

    fn on_closed(&mut self, connection: ConnectionId, side: Side) -> Result<()> {
        let Some(endpoints) = self.network.endpoints(connection) else {
            return Ok(());
        };
        if self.network.has_input(connection, side) {
            // Postpone the close until the receiver, which is frozen or about to poll, has read its
            // remaining input.
            let later = self.now + CLOSE_RETRY_DELAY;
            self.queue.push(later, Event::Closed(connection, side));
            return Ok(());
        }
        let Some(process_exited) = self.network.observe_close(connection, side) else {
            return Ok(());
        };
        match (side, endpoints) {
            (_, Endpoints::Team(stations)) if self.has_silent_faults() => {
                self.leave_team(stations[side as usize], "a link was closed")?;
            }
            // Ending a team removes all of its connections, so there is nothing to do.
            (_, Endpoints::Team(_)) => {}
            (Side::Client, Endpoints::Shards(Lane::Station(station), _)) => {
                self.on_store_link_closed(connection, station)?;
            }
            (
                Side::Client,
                Endpoints::Shards(Lane::Store(store), _) | Endpoints::StoreReports(store),
            )
            | (_, Endpoints::Shards(_, store)) => {
                self.on_store_connection_closed(connection, store)
            }
            (Side::Server, _) => self.dispatch_to_leader(leader::Event::Closed {
                connection,
                process_exited,
            })?,
            (Side::Client, Endpoints::Session(member)) if self.plan.library.is_some() => {
                self.on_library_input(member, connection, None)?;
            }
            (Side::Client, Endpoints::Session(member)) => {
                self.on_station_closed(connection, member)?
            }
            (Side::Client, Endpoints::TeamCheckpoint(member)) => {
                self.on_checkpoint_connection_closed(connection, member)
            }
            (Side::Client, Endpoints::RogueClient) => self.rogue_clients.remove(connection),
        }
        Ok(())
    }

    /// Starts the phase in which every station must make progress.
    pub(crate) fn begin_liveness_phase(&mut self) {
        self.phase = Phase::Liveness;
        self.phase_deadline = self.now + LIVENESS_TIMEOUT;
    }

    /// Enters the next phase when it is due. Returns whether the last phase has ended.
    fn advance_phase(&mut self) -> Result<bool> {
        match self.phase {
            Phase::Chaos => {}
            Phase::Liveness => {
                let participants = (0..self.members.len()).filter(|it| self.mask.has_station(*it));
                let done = Vec::from_iter(participants.map(|it| self.members[it].liveness_commits));
                if done.iter().all(|done| *done >= LIVENESS_COMMITS) {
                    self.note("all stations have made progress");
                    self.phase = Phase::Quiesce;
                    self.phase_deadline = self.now + QUIESCE_TIME;
                }
                if self.now >= self.phase_deadline {
                    progress::check_commits(&done, LIVENESS_COMMITS, LIVENESS_TIMEOUT)?;
                }
            }
            Phase::Quiesce => return Ok(self.now >= self.phase_deadline),
        }
        Ok(false)
    }

    /// Checks that the leader and all stations have the same heap after the cluster has quiesced.
    fn check_convergence(&mut self) -> Result<()> {
        let Some(process) = &self.server.process else {
            fail!(in progress::ORACLE, "the leader is down long after the faults");
        };
        let leader = process.core.leader();
        let pages = self.plan.leader.heap_bytes / PAGE_BYTES as u64;
        let heap = |page| process.core.page(page);
        convergence::check_leader(&self.oracles.model, leader, &heap, pages)?;
        process.compare_replica((0..pages as u32).map(PageNumber))?;
        let members = self.members.iter_mut().enumerate();
        for (index, member) in members.filter(|(index, _)| self.mask.has_station(*index)) {
            if let Some(library) = &member.library {
                progress::check_final_read(index, library.is_done)?;
                continue;
            }
            let process = member.process.as_mut();
            let state = process.as_ref().map(|process| process.station.state());
            let is_idle = process.as_ref().is_some_and(|p| {
                p.program.run_state == ProgramState::Idle && !p.station.has_durable_request()
            });
            progress::check_idle(index, state, is_idle)?;
            let Some(process) = process else {
                continue;
            };
            let snapshot = process.station.begin(&mut process.memory);
            let held = process.station.pages_held();
            process.station.abort(&mut process.memory);
            let snapshot = snapshot.unwrap_or_default();
            convergence::check_station(leader, &heap, &process.memory, held, snapshot)?;
        }
        Ok(())
    }
}
