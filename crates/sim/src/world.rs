//! The whole cluster: takes one event after the other, in virtual time, and hands each to the
//! machine that it happens to.
//!
//! ```text
//!   Chaos: faults, random programs  --heal-->  Duties: no faults, everybody must commit
//!                                                        |
//!                             converged?  <-----------  Rest: nobody begins anything
//! ```
//!
//! If the stations are a [team](crate::team), the run ends when that has done its work.

use std::fmt;

use plurix_protocol::{ConnectionId, Span, Time, leader};
use plurix_wire::frame;
use plurix_wire::{PAGE_BYTES, PageNumber, StationId};

use crate::Options;
use crate::brief::{Brief, Told};
use crate::clock::Clock;
use crate::history::History;
use crate::mask::Mask;
use crate::member::Member;
use crate::nemesis::{Pace, Traps};
use crate::network::{Network, Parties, Side};
use crate::oracle::{Oracles, Violation, convergence, progress};
use crate::plan::Plan;
use crate::program::At;
use crate::queue::{Due, Event, Queue};
use crate::random::{Purpose, Random};
use crate::scale::Meter;
use crate::server::Server;
use crate::stranger::Strangers;
use crate::tally::Tally;
use crate::team::Team;
use crate::trace::{Class, Kind, Lane, Recording, Trace};

/// Commits that each station must get done once the faults are over.
pub(crate) const DUTIES: u32 = 3;
/// How long that may take, in virtual time.
const DUTIES_MAX: Span = Span::from_millis(30_000);
/// How long nothing is begun before everybody is looked at.
const REST: Span = Span::from_millis(2_000);
/// How long whoever has input to read hears nothing of the end of its connection.
const LOOK: Span = Span::from_micros(100);
/// From one look at shared memory to the next. If that took no time, two who are awake could speak for ever at one moment.
const GLANCE: Span = Span(100);

/// Where a run stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Chaos,
    Duties,
    Rest,
}

/// A clock as the plan has it.
fn clock(plan: &Plan, random: &mut Random) -> Clock {
    let shown = Time(random.below(1 << 50));
    Clock::new(shown, random.within(plan.clock_permille.clone()))
}

/// The cluster.
pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) mask: Mask,
    pub(crate) now: Time,
    pub(crate) queue: Queue,
    pub(crate) plan: Plan,
    pub(crate) network: Network,
    pub(crate) server: Server,
    pub(crate) members: Vec<Member>,
    pub(crate) team: Team,
    pub(crate) oracles: Oracles,
    /// Collected in some seeds, until it is judged.
    pub(crate) history: Option<History>,
    /// What happens by chance and is nobody's in particular; during a fault, what it does.
    pub(crate) chance: Random,
    /// When faults strike.
    pub(crate) schedule: Random,
    /// Faults that have struck or were masked out.
    pub(crate) strokes: u64,
    pub(crate) disk: Random,
    pub(crate) audit: Random,
    pub(crate) clocks: Random,
    pub(crate) decay: Random,
    pub(crate) traps: Traps,
    pub(crate) strangers: Strangers,
    pub(crate) trace: Trace,
    pub(crate) tally: Tally,
    pub(crate) phase: Phase,
    /// Whether faults still strike.
    pub(crate) chaos: bool,
    /// Faults go on until there have been so many commits.
    pub(crate) commits_least: u64,
    /// Whether syncs fail at present.
    pub(crate) disk_fails: bool,
    /// Counts what commits cost, if that is measured.
    pub(crate) meter: Option<Meter>,
    phase_ends: Time,
    /// Events at this moment.
    at_once: u32,
}

impl World {
    pub(crate) fn new(seed: u64, options: &Options, recording: Recording) -> Self {
        let mut plan = Plan::of(seed, options.stage);
        if options.commits > 0 {
            plan.hasten();
        }
        if options.black_box_alone {
            plan.collect_history();
        }
        Self::of(plan, seed, options, recording)
    }

    /// The cluster of a plan.
    pub(crate) fn of(plan: Plan, seed: u64, options: &Options, recording: Recording) -> Self {
        let mut trace = Trace::new(recording);
        trace.note(Time(0), format_args!("seed {seed}: {plan}"));
        trace.note(Time(0), format_args!("{plan:?}"));
        let mut clocks = Random::new(seed, Purpose::Clocks);
        let members = (0..plan.stations)
            .map(|index| {
                let number = plan.numbered.then_some(StationId(index as u32 + 1));
                let clock = clock(&plan, &mut clocks);
                Member::new(number, plan.role(index), clock, [seed, index as u64])
            })
            .collect();
        let clock = clock(&plan, &mut clocks);
        let weather = plan.weather.clone();
        Self {
            seed,
            mask: options.mask.clone(),
            now: Time(0),
            queue: Queue::default(),
            network: Network::new(weather, seed),
            server: Server::new(&plan, clock),
            members,
            team: Team::new(seed, &plan, &options.mask),
            oracles: Oracles {
                deaf: options.black_box_alone,
                ..Oracles::default()
            },
            history: plan.workload.aligned.then(History::default),
            chance: Random::new(seed, Purpose::Faults),
            schedule: Random::new(seed, Purpose::Schedule),
            strokes: 0,
            disk: Random::new(seed, Purpose::Disk),
            audit: Random::new(seed, Purpose::Audit),
            clocks,
            decay: Random::new(seed, Purpose::Decay),
            traps: Traps::default(),
            strangers: Strangers::new(Random::new(seed, Purpose::Strangers)),
            trace,
            tally: Tally::default(),
            phase: Phase::Chaos,
            chaos: true,
            commits_least: options.commits,
            disk_fails: false,
            meter: None,
            at_once: 0,
            phase_ends: Time(0),
            plan,
        }
    }

    /// Runs to the end, or to the first violation.
    pub(crate) fn run(&mut self) -> Result<(), Violation> {
        self.set_out();
        while self.advance_time()? {
            self.judge_full_history()?;
            if self.phase == Phase::Chaos && self.mask.ends_chaos(self.tally.events) {
                self.heal();
            }
            if self.is_over()? {
                return Ok(());
            }
        }
        Err(progress::silence())
    }

    /// Starts everybody, and lets faults strike from now on.
    pub(crate) fn set_out(&mut self) {
        self.queue.push(self.now, Event::StartLeader);
        for member in 0..self.members.len() {
            let span = self.chance.around(Span::from_millis(5));
            // Of a team, who is left out still comes to its barriers.
            if self.has_team() || self.mask.has_station(member) {
                self.queue.push(self.now + span, Event::StartMember(member));
            }
        }
        if self.has_team() {
            self.queue.push(self.now, Event::Gather(0));
        }
        self.unleash();
        self.queue.push(self.now + self.plan.chaos, Event::Heal);
    }

    /// Lets the next thing happen; returns whether there was one.
    pub(crate) fn advance_time(&mut self) -> Result<bool, Violation> {
        while let Some((time, event)) = self.queue.pop() {
            if let Some(later) = self.deferred(time, &event) {
                self.queue.push(later, event);
                continue;
            }
            self.at_once = if time > self.now { 0 } else { self.at_once + 1 };
            progress::time_goes_on(self.at_once, &event)?;
            self.now = time;
            self.tally.events += 1;
            self.dispatch(event)?;
            for frame in self.network.take_vanished() {
                self.tell(Kind::Vanished { frame }, format_args!(""));
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// Whether the run has come to its end, which is judged then.
    fn is_over(&mut self) -> Result<bool, Violation> {
        if self.has_team() {
            return self.is_team_done();
        }
        if !self.phase_is_over()? {
            return Ok(false);
        }
        self.judge_history()?;
        self.look_at_everybody()?;
        Ok(true)
    }

    pub(crate) fn note(&mut self, what: fmt::Arguments<'_>) {
        self.trace.note(self.now, what);
    }

    /// Tells the trace what happened; the text is put together only if somebody reads it.
    pub(crate) fn tell(&mut self, kind: Kind, text: fmt::Arguments<'_>) {
        self.trace.tell(self.now, kind, text);
    }

    /// Tells the trace what happens to somebody.
    pub(crate) fn remark(&mut self, lane: Lane, text: fmt::Arguments<'_>) {
        self.tell(Kind::Remark(lane), text);
    }

    /// A process will notice that something is due, if it lives then.
    pub(crate) fn schedule_due(&mut self, time: Time, lane: Lane, due: Due) {
        let life = self.life(lane);
        self.queue.push(time, Event::Due(lane, life, due));
    }

    /// Counts the processes of a machine.
    fn life(&self, lane: Lane) -> u64 {
        match lane {
            Lane::Leader => self.server.life,
            Lane::Station(member) => self.members[member].life,
            Lane::Stranger => 0,
        }
    }

    pub(crate) fn send<M: Told>(&mut self, connection: ConnectionId, to: Side, message: &M) {
        let mut bytes = Vec::new();
        frame::encode(message, &mut bytes).expect("the protocol bounds its messages");
        let text = format_args!("{}", Brief(message));
        self.send_frame(connection, to, bytes, message.class(), text);
    }

    pub(crate) fn send_frame(
        &mut self,
        connection: ConnectionId,
        to: Side,
        bytes: Vec<u8>,
        class: Class,
        text: fmt::Arguments<'_>,
    ) {
        let Some(parties) = self.network.parties(connection) else {
            return;
        };
        self.trace.bytes(&bytes);
        self.tally.bytes += bytes.len() as u64;
        if let Some(meter) = &mut self.meter {
            meter.sent(to, bytes.len());
        }
        let sent = self.network.send(self.now, connection, to, bytes);
        let kind = Kind::Sent {
            frame: sent.map(|(frame, _)| frame),
            from: parties.at(to.other()),
            to: parties.at(to),
            class,
        };
        self.tell(kind, text);
        if let Some((_, Some(arrival))) = sent {
            self.queue.push(arrival, Event::Deliver(connection, to));
        }
    }

    /// One end closes a connection; the other one will learn it.
    pub(crate) fn close(&mut self, connection: ConnectionId, side: Side, lossy: bool) {
        if let Some(when) = self.network.close(self.now, connection, side, lossy) {
            self.queue
                .push(when, Event::Closed(connection, side.other()));
        }
    }

    fn dispatch(&mut self, event: Event) -> Result<(), Violation> {
        self.takes_time(&event);
        match event {
            Event::Deliver(connection, side) => return self.deliver(connection, side),
            Event::Closed(connection, side) => return self.closed(connection, side),
            Event::Due(lane, life, due) if life == self.life(lane) => return self.due(lane, due),
            Event::Due(..) => {}
            Event::Crash(member) if self.chaos => self.crash_member(member),
            Event::Crash(_) => {}
            Event::StartMember(member) => return self.start_member(member),
            Event::StartLeader => return self.start_leader(),
            Event::DiskFree => self.mend_disk(),
            Event::Gather(number) => return self.gather(number),
            Event::Fault(fault) => return self.fault(fault),
            Event::SilentFault(team) => return self.next_silent_fault(team),
            Event::Replace(member, until) => self.replace_station(member, until),
            Event::Zombie(member, life) => self.zombie_returns(member, life),
            Event::Heal if self.phase != Phase::Chaos => {}
            Event::Heal if self.tally.commits < self.commits_least => {
                self.queue.push(self.now + self.plan.chaos, Event::Heal);
            }
            Event::Heal => self.heal(),
        }
        Ok(())
    }

    /// What a living process waits for has come.
    fn due(&mut self, lane: Lane, due: Due) -> Result<(), Violation> {
        let Lane::Station(member) = lane else {
            return match due {
                Due::Synced => self.leader_synced(),
                Due::SyncedAside => self.leader_synced_aside(),
                Due::Job => self.leader_job(),
                _ => self.leader_tick(),
            };
        };
        match due {
            Due::Connect => self.connect(member),
            Due::Wake(token) if self.plan.library.is_some() => self.wake_library(member, token),
            Due::Wake(token) => self.wake(member, token),
            Due::Service => self.attend_library(member),
            Due::Step(team, worker) => self.run_worker(team, worker),
            Due::Demands(team) => self.meet_demands(team, member),
            Due::Keep(team) => self.keep(team, member),
            Due::Watch(team) => self.tick_detectors(team, member),
            _ => self.member_tick(member),
        }
    }

    /// The process that the event happens to: until when it is frozen, and how slow it is.
    fn victim(&mut self, event: &Event) -> Option<(Time, &mut Pace)> {
        let lane = match *event {
            Event::Deliver(connection, side) | Event::Closed(connection, side) => {
                self.network.parties(connection)?.at(side)
            }
            Event::Due(lane, ..) => lane,
            _ => return None,
        };
        match lane {
            Lane::Leader => Some((self.server.frozen_until, &mut self.server.pace)),
            Lane::Station(member) => {
                let member = &mut self.members[member];
                Some((member.frozen_until, &mut member.pace))
            }
            Lane::Stranger => None,
        }
    }

    /// When the process that the event happens to will notice it, if it is not now.
    fn deferred(&mut self, now: Time, event: &Event) -> Option<Time> {
        if let Event::Deliver(connection, side) = *event
            && let Some(later) = self.network.held_until(now, connection, side)
        {
            return Some(later);
        }
        if let Event::Closed(connection, side) = *event
            && self.has_silent_faults()
            && let Some(later) = self.network.held_until(now, connection, side)
        {
            return Some(later);
        }
        let (frozen_until, pace) = self.victim(event)?;
        let later = frozen_until.max(pace.busy_until());
        (later > now).then_some(later)
    }

    fn takes_time(&mut self, event: &Event) {
        let now = self.now;
        if let Some((_, pace)) = self.victim(event) {
            pace.took(now);
        }
    }

    fn deliver(&mut self, connection: ConnectionId, side: Side) -> Result<(), Violation> {
        let Some(parties) = self.network.parties(connection) else {
            return Ok(());
        };
        let received = self.network.receive(connection, side);
        for (connection, side) in self.network.take_woken() {
            let look = Event::Deliver(connection, side);
            self.queue.push(self.now + GLANCE, look);
        }
        let Some((frame, bytes)) = received else {
            return self.leader_writable(connection);
        };
        let to = parties.at(side);
        self.tell(Kind::Delivered { frame, to }, format_args!(""));
        match (side, parties) {
            (_, Parties::Team(stations)) => {
                let [from, to] = [side.other(), side].map(|side| stations[side as usize]);
                return self.peer_hears(from, to, &bytes);
            }
            (Side::Server, Parties::Stranger) => {
                return self.leader_hears_stranger(connection, &bytes);
            }
            (Side::Server, _) => return self.leader_receives(connection, &bytes),
            (Side::Client, Parties::Session(member)) if self.plan.library.is_some() => {
                self.library_hears(member, connection, Some(bytes))?;
            }
            (Side::Client, Parties::Session(member)) => {
                self.member_receives(connection, member, &bytes)?;
            }
            (Side::Client, Parties::Lines(member)) => {
                self.keeper_hears(connection, member, &bytes)?;
            }
            (Side::Client, Parties::Stranger) => self.stranger_receives(connection, &bytes)?,
        }
        self.leader_writable(connection)
    }

    fn closed(&mut self, connection: ConnectionId, side: Side) -> Result<(), Violation> {
        let Some(parties) = self.network.parties(connection) else {
            return Ok(());
        };
        if self.network.has_input(connection, side) {
            // It is about to look, or frozen until then.
            let later = self.now + LOOK;
            self.queue.push(later, Event::Closed(connection, side));
            return Ok(());
        }
        let Some(died) = self.network.closed(connection, side) else {
            return Ok(());
        };
        match (side, parties) {
            (_, Parties::Team(stations)) if self.has_silent_faults() => {
                self.leave_team(stations[side as usize], "a link was closed")?;
            }
            // Whoever ends a team takes all of its connections away.
            (_, Parties::Team(_)) => {}
            (Side::Server, _) => self.tell_leader(leader::Event::Closed { connection, died })?,
            (Side::Client, Parties::Session(member)) if self.plan.library.is_some() => {
                self.library_hears(member, connection, None)?;
            }
            (Side::Client, Parties::Session(member)) => self.member_closed(connection, member)?,
            (Side::Client, Parties::Lines(member)) => self.keeper_closed(connection, member),
            (Side::Client, Parties::Stranger) => self.strangers.forget(connection),
        }
        Ok(())
    }

    /// From here on, everybody has duties.
    pub(crate) fn begin_duties(&mut self) {
        self.phase = Phase::Duties;
        self.phase_ends = self.now + DUTIES_MAX;
    }

    /// The members whose stations are not masked out.
    fn participants(&self) -> impl Iterator<Item = &Member> {
        let members = self.members.iter().enumerate();
        members
            .filter(|(index, _)| self.mask.has_station(*index))
            .map(|(_, member)| member)
    }

    /// Moves on to the next phase when it is time; returns whether the last one is over.
    fn phase_is_over(&mut self) -> Result<bool, Violation> {
        match self.phase {
            Phase::Chaos => {}
            Phase::Duties => {
                let done: Vec<u32> = self.participants().map(|m| m.duties_done).collect();
                if done.iter().all(|done| *done >= DUTIES) {
                    self.note(format_args!("everybody has done its duty"));
                    self.phase = Phase::Rest;
                    self.phase_ends = self.now + REST;
                }
                if self.now >= self.phase_ends {
                    progress::duties(&done, DUTIES, DUTIES_MAX)?;
                }
            }
            Phase::Rest => return Ok(self.now >= self.phase_ends),
        }
        Ok(false)
    }

    /// Everything has come to rest: all must see the same.
    fn look_at_everybody(&mut self) -> Result<(), Violation> {
        let Some(process) = &self.server.process else {
            return Err(progress::nobody_leads());
        };
        let leader = process.leader();
        let pages = self.plan.leader.heap_bytes / PAGE_BYTES as u64;
        let heap = |page| process.page(page);
        convergence::leader(&self.oracles.model, leader, &heap, pages)?;
        process.compare_replica((0..pages as u32).map(PageNumber))?;
        let members = self.members.iter_mut().enumerate();
        for (index, member) in members.filter(|(index, _)| self.mask.has_station(*index)) {
            if let Some(library) = &member.library {
                progress::has_seen_all(index, library.is_done)?;
                continue;
            }
            let process = member.process.as_mut();
            let state = process.as_ref().map(|process| process.station.state());
            let is_idle = process
                .as_ref()
                .is_some_and(|p| p.program.at == At::Idle && !p.station.awaits_durable());
            progress::stands(index, state, is_idle)?;
            let Some(process) = process else {
                continue;
            };
            let snapshot = process.station.begin(&mut process.memory);
            let held = process.station.pages_held();
            process.station.abort(&mut process.memory);
            let snapshot = snapshot.unwrap_or_default();
            convergence::station(leader, &heap, &process.memory, held, snapshot)?;
        }
        Ok(())
    }
}
