//! A team on weak and sequential memory: the real `Peer`s and the real view on its emulated back end, with workers that run
//! scripts. Its stations have sessions with the page server, as all others have.
//!
//! ```text
//!   plan: sizes, delays, faults        scripts: free of races, but for one that is planted
//!               |                                  |
//!               v                                  v
//!   world: queue of events in virtual time --> worker: load, store, lock, count --> memory
//!     | network                                    |              protocol: Peer
//!     | page server: keeps recovery lines          v
//!     | forgery: what must be refused       races: is it free of races?
//!     v                                     oracles: values, locks, barriers, counters, copies, results
//!   a station dies --> the team ends --all are members--> the next one begins, from the newest line
//! ```
//!
//! The protocol sends nothing twice, and has no state that outlives a team but its logs: so a fault is the end of
//! the team, or only time. What a team computed in the end must not depend on either. In the seeds with
//! silent faults, the stations must find out by themselves that the team has ended: see `liveness`.

mod forgery;
mod keeper;
mod lines;
mod liveness;
mod logs;
mod memory;
mod oracle;
mod races;
mod script;
mod snoop;
mod talk;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;

use plurix_memory::View;
use plurix_protocol::team::Peer;
use plurix_protocol::{ConnectionId, Time};
use plurix_wire::Rank;

use crate::mask::Mask;
use crate::nemesis::Fault;
use crate::network::Parties;
use crate::oracle::{Violation, demand};
use crate::plan::{Plan, TeamPlan};
use crate::queue::Event;
use crate::random::{Purpose, Random};
use crate::tally::Mark;
use crate::trace::Kind;
use crate::world::World;
use keeper::Keeping;
use lines::Lines;
use liveness::Watch;
use logs::Logs;
use memory::Memory;
use oracle::lines::Start;
use oracle::liveness::Liveness;
use oracle::planted::PlantedRaces;
use oracle::progress::{self, ORACLE};
use oracle::{Oracles, refusals, results};
use races::Races;
use script::{Scripts, Spot};
use snoop::Snoop;
use worker::{State, Worker};

/// Until a team that has ended begins again, in microseconds.
const AGAIN_US: std::ops::Range<u64> = 10..5_000;

/// What the stations work at together, however often they begin. Nobody works in it if they run transactions.
pub(crate) struct Team {
    scripts: Scripts,
    outcome: BTreeMap<Spot, u8>,
    life: Life,
    lines: Lines,
    logs: Logs,
    snoop: Snoop,
    pace: Random,
    pub(crate) liveness: Liveness,
    /// When it did anything last.
    stirred: Time,
}

/// One team, from its beginning to its end.
struct Life {
    /// How many there were before.
    number: u64,
    /// What it began from.
    start: Start,
    stations: Vec<Station>,
    connections: BTreeMap<[usize; 2], ConnectionId>,
    workers: Vec<Worker>,
    oracles: Oracles,
    races: Races,
    /// Who has given up.
    given_up: Option<usize>,
    has_ended: bool,
    /// Its stations keep logs.
    is_logged: bool,
    /// Two of its stations have been partitioned from each other.
    was_partitioned: bool,
}

/// A station's part of a team, and what its program has of its memory.
struct Station {
    peer: Peer<View>,
    memory: Memory,
    keeping: Keeping,
    /// When it looks again at what others want, if that is due some time.
    demands_due: Option<Time>,
    /// It has been told that the team has ended.
    is_told: bool,
    /// Its failure detection, in the seeds with silent faults.
    watch: Option<Watch>,
    /// It takes no further part in this team, although the others may not know that yet.
    has_left: bool,
    has_died: bool,
}

impl Team {
    pub(crate) fn new(seed: u64, plan: &Plan, mask: &Mask) -> Self {
        let scripts = Scripts::of(seed, &plan.team);
        let takes_part = |worker: usize| mask.has_station(plan.team.worker_at[worker]);
        let mut life = Life::new(0, &TeamPlan::default(), 0, &scripts, Start::default());
        life.has_ended = true;
        Self {
            outcome: scripts.outcome(takes_part),
            scripts,
            life,
            lines: Lines::new(seed),
            logs: Logs::new(seed),
            snoop: Snoop::new(seed),
            pace: Random::new(seed, Purpose::Team(3)),
            liveness: Liveness::new(plan.leader.silence_max),
            stirred: Time(0),
        }
    }

    /// Records that two stations are partitioned from each other.
    pub(crate) fn note_partition(&mut self) {
        self.life.was_partitioned = true;
    }

    /// The process of a station is gone.
    pub(crate) fn forget_log(&mut self, station: usize) {
        self.logs.forget(station);
    }
}

impl Life {
    fn new(number: u64, plan: &TeamPlan, heap_bytes: u64, scripts: &Scripts, start: Start) -> Self {
        let (common, mut views) = match plan.is_common {
            true => {
                let (common, views) = memory::common(heap_bytes, plan.stations);
                (Some(Arc::new(common)), views)
            }
            false => (None, Vec::new()),
        };
        let station = |rank| {
            let rank = Rank(rank as u16);
            let view = views.pop().unwrap_or_else(|| memory::view(heap_bytes));
            let memory = Memory::of(&view);
            let mut peer = Peer::new(rank, plan.stations as u16, plan.settings.clone(), view);
            if let Some(common) = &common {
                peer.share_memory(common.clone());
            }
            lay_out(&mut peer, plan, &start);
            Station {
                peer,
                memory,
                keeping: Keeping::new(rank, plan, &start),
                demands_due: None,
                is_told: false,
                watch: None,
                has_left: false,
                has_died: false,
            }
        };
        let workers = plan.worker_at.iter();
        let workers = workers.map(|station| Worker::new(*station, start.phase));
        let planted = PlantedRaces::new(scripts.race);
        Self {
            number,
            stations: (0..plan.stations).map(station).collect(),
            connections: BTreeMap::new(),
            workers: workers.collect(),
            oracles: Oracles::new(planted, plan.worker_at.len(), &start),
            races: Races::new(plan.worker_at.len()),
            given_up: None,
            has_ended: false,
            is_logged: false,
            was_partitioned: false,
            start,
        }
    }

    fn waiting(&self) -> String {
        let waiting = self.workers.iter().filter(|w| w.state != State::Done);
        let waiting: Vec<String> = waiting.map(ToString::to_string).collect();
        waiting.join("; ")
    }
}

/// Tells a station of its team's regions, and what they begin as.
fn lay_out(peer: &mut Peer<View>, plan: &TeamPlan, start: &Start) {
    if let Some(marks) = &start.marks {
        peer.go_on_from(marks.clone());
    }
    let mut regions = plan.regions.iter().cloned();
    assert!(regions.all(|it| peer.add_region(it)), "regions are apart");
}

impl World {
    /// Whether the stations are a team, rather than run transactions.
    pub(crate) fn has_team(&self) -> bool {
        !self.plan.team.worker_at.is_empty()
    }

    /// Whether a team has ended or is about to, and the next one has not begun: nothing breaks meanwhile.
    pub(crate) fn is_team_away(&self) -> bool {
        let life = &self.team.life;
        self.has_team() && (life.has_ended || life.given_up.is_some())
    }

    /// Whether the team has done its work, which is judged then.
    pub(crate) fn is_team_done(&mut self) -> Result<bool, Violation> {
        let life = &self.team.life;
        let mut workers = life.workers.iter();
        let are_done = !life.has_ended && workers.all(|worker| worker.state == State::Done);
        // Heartbeats never stop, and as in the library, a failure after the last barrier is harmless.
        if are_done && (self.has_silent_faults() || !self.network.is_team_busy()) {
            return self.judge_team().map(|()| true);
        }
        if self.has_silent_faults() {
            self.team.liveness.job_runs(self.now, || life.waiting())?;
            return Ok(false);
        }
        let rested = self.now.since(self.team.stirred);
        progress::goes_on(self.tally.events, rested, || life.waiting())?;
        Ok(false)
    }

    /// All have left.
    fn judge_team(&mut self) -> Result<(), Violation> {
        let life = &mut self.team.life;
        for station in life.stations.iter().filter(|it| it.watch.is_none()) {
            let others = (0..life.stations.len() as u16).map(Rank);
            let mut others = others.filter(|rank| *rank != station.peer.rank());
            let stays = others.find(|rank| !station.peer.has_left(*rank));
            let rank = station.peer.rank();
            demand!(stays.is_none(), "{rank} waits for {stays:?} to leave");
        }
        life.oracles.counters.finish()?;
        life.oracles.planted.finish()?;
        if self.mask.until_event.is_none() {
            let raced = self.team.scripts.race.map(|race| race.spot);
            results::check(&life.oracles.values, &self.team.outcome, raced)?;
        }
        Ok(())
    }

    fn begin_team(&mut self, start: Start) {
        let number = self.team.life.number;
        if number > 0 {
            self.tally.mark(Mark::TeamBeganAgain);
        } else {
            for (span, fault) in &self.plan.team.strokes {
                self.queue.push(self.now + *span, Event::Fault(*fault));
            }
        }
        if start.marks.is_some() {
            self.tally.mark(Mark::WentOnFromLine);
        }
        let (line, phase) = (start.number, start.phase);
        let text = format_args!("team {number} begins from line {line} in interval {phase}");
        self.tell(Kind::Note, text);
        let (plan, heap_bytes) = (&self.plan.team, self.plan.leader.heap_bytes);
        let life = Life::new(number, plan, heap_bytes, &self.team.scripts, start);
        let before = std::mem::replace(&mut self.team.life, life);
        for other in 0..plan.stations {
            for one in 0..other {
                let connection = self.network.connect(Parties::Team([one, other]));
                let connections = &mut self.team.life.connections;
                connections.insert([one, other], connection);
            }
        }
        self.team.life.was_partitioned = self.network.has_partition(self.now);
        self.start_detectors();
        // Workers whose steps are left out do not do the same again.
        if self.plan.team.has_logs && self.chaos && !self.resume_logs(before) {
            return self.end_team();
        }
        for worker in 0..self.team.life.workers.len() {
            self.wake_worker(worker);
        }
    }

    /// The team ends, if there is one, with all that its stations know; another one begins later.
    pub(crate) fn end_team(&mut self) {
        let life = &mut self.team.life;
        if std::mem::replace(&mut life.has_ended, true) {
            return;
        }
        life.number += 1;
        let again = Event::Gather(life.number);
        self.network.part_team();
        self.suspend_workers();
        self.end_keepers();
        let span = self.team.pace.micros(AGAIN_US);
        self.queue.push(self.now + span, again);
    }

    /// The program has failed, and is started afresh at all stations.
    fn fail_team(&mut self) {
        (0..self.members.len()).for_each(|member| self.crash_member(member));
    }

    /// What breaks in teams alone.
    pub(crate) fn strike_team(&mut self, fault: Fault) -> Result<(), Violation> {
        let station = self.chance.below(self.members.len() as u64) as usize;
        match fault {
            Fault::BreakLine => self.break_line(),
            Fault::GiveUp => {
                self.team.life.given_up = Some(station);
                self.team.life.stations[station].peer.give_up();
                self.flush_peer(station)?;
                self.hear_of_end(station);
            }
            Fault::ForgeMessage => self.forge(station)?,
            _ if self.has_silent_faults() => self.cut_team_link(),
            _ => self.end_team(),
        }
        Ok(())
    }

    /// A station hears what nobody may say. It cannot go on, and so the team cannot.
    fn forge(&mut self, station: usize) -> Result<(), Violation> {
        let size = self.plan.stations as u64;
        if size < 2 {
            return Ok(());
        }
        let from = Rank(((station as u64 + self.chance.within(1..size)) % size) as u16);
        let interval = self.peer(station).interval();
        let (message, what) = forgery::forge(&mut self.chance, interval, size as u16);
        let answer = self.peer(station).handle(from, message);
        self.note(format_args!(
            "station {station} hears from {from}: {what}: {answer:?}"
        ));
        refusals::forged(from, what, &answer)?;
        self.fail_team();
        Ok(())
    }
}
