//! Model 4: a team on one weak page, which moves once, under every order of messages and steps, and with
//! the end of the team at any moment.
//!
//! ```text
//!   run a step ──► store, load, lock, barrier ──► messages ──► deliver one, of any connection
//!   crash ──► all stations and what is under way are gone; the next team begins
//! ```
//!
//! What is abstracted: times, which the protocol does not know; connections between other than these
//! few stations; more pages than one. Two states are the same if all stations print the same.

use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use plurix_protocol::Span;
use plurix_protocol::team::{Access, Boundary, Peer, Placement, Settings, View};
use plurix_wire::message::peer::{FromCoordinator, ToPeer, WeakMessage};
use plurix_wire::{PageNumber, Rank, SyncId};
use stateright::{Model, Property};

use crate::check::{self, Checked};
use crate::peer_wires::PeerWires;
use crate::sketch::{self, Sketch};

const PAGE: PageNumber = PageNumber(0);
const LOCK: SyncId = SyncId(0);
/// Bytes of the page that are used.
const BYTES: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Task {
    Store(usize, u8),
    /// All bytes must be as the model has them.
    Look,
    Acquire,
    /// Adds one; under the lock.
    Add(usize),
    Release,
}
use Task::{Acquire, Add, Look, Release, Store};

/// By interval.
type Script = &'static [&'static [Task]];

#[derive(Debug, Clone)]
struct Station {
    peer: Peer<Sketch>,
    interval: usize,
    at: usize,
    waits: bool,
    has_lock: bool,
}

/// A state.
#[derive(Debug, Clone)]
struct Team {
    stations: Vec<Station>,
    wires: PeerWires,
    /// What was stored last.
    bytes: [u8; BYTES],
    crashes: u8,
    broken: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Run(usize),
    Deliver(Rank, Rank),
    Crash,
}

/// A model.
#[derive(Clone)]
struct Setup {
    scripts: &'static [Script],
    crashes: u8,
    /// How often a page is sent anew, unasked.
    pushes: u8,
    /// A defect: who has served the page goes on storing unseen.
    serves_unseen: bool,
    moves: Arc<AtomicU64>,
    subscriptions: Arc<AtomicU64>,
}

impl Team {
    fn new(setup: &Setup, crashes: u8) -> Self {
        let size = setup.scripts.len() as u16;
        let station = |rank| {
            let region = (1, 1, Placement::Block);
            let settings = Settings {
                read_ahead: 1,
                pushes: setup.pushes,
                turn: Span(0),
                ..Settings::default()
            };
            let peer = sketch::station((rank, size), settings, region);
            Station {
                peer,
                interval: 0,
                at: 0,
                waits: false,
                has_lock: false,
            }
        };
        Self {
            stations: (0..size).map(station).collect(),
            wires: PeerWires::default(),
            bytes: [0; BYTES],
            crashes,
            broken: None,
        }
    }

    fn demand(&mut self, holds: bool, rule: &'static str) {
        if !holds {
            self.broken.get_or_insert(rule);
        }
    }

    fn is_done(&self, setup: &Setup) -> bool {
        let done = |(station, script): (&Station, &Script)| station.interval == script.len();
        self.stations.iter().zip(setup.scripts).all(done)
    }

    fn steps(&self, setup: &Setup) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.broken.is_some() || self.is_done(setup) {
            return steps;
        }
        for (index, station) in self.stations.iter().enumerate() {
            let script = setup.scripts[index].get(station.interval);
            let may_run = script.is_some_and(|script| station.at <= script.len());
            steps.extend((may_run && !station.waits).then_some(Step::Run(index)));
        }
        let busy = self.wires.busy();
        steps.extend(busy.map(|(from, to)| Step::Deliver(from, to)));
        steps.extend((self.crashes > 0).then_some(Step::Crash));
        steps
    }

    fn take(&mut self, setup: &Setup, step: Step) {
        match step {
            Step::Run(index) => self.run(setup, index),
            Step::Deliver(from, to) => self.deliver(setup, from, to),
            Step::Crash => *self = Self::new(setup, self.crashes - 1),
        }
        self.post(setup);
        self.look(setup);
    }

    /// A worker does its next task, or comes to the barrier behind the last one.
    fn run(&mut self, setup: &Setup, index: usize) {
        let station = &mut self.stations[index];
        let Some(task) = setup.scripts[index][station.interval].get(station.at) else {
            station.at += 1;
            let answer = station.peer.arrive(None, Boundary::Within);
            return self.demand(answer.is_ok(), NO_ERROR);
        };
        let access = |station: &mut Station, wants| {
            let peer = &mut station.peer;
            peer.view().access(PAGE) >= wants || peer.access(PAGE, wants).expect("a weak page")
        };
        let done = match *task {
            Store(at, value) => {
                access(station, Access::Write).then(|| self.store(index, at, value))
            }
            Add(at) => access(station, Access::Write).then(|| {
                self.look_at(index, at);
                self.store(index, at, self.bytes[at] + 1);
            }),
            Look => access(station, Access::Read)
                .then(|| (0..BYTES).for_each(|at| self.look_at(index, at))),
            Acquire => {
                let answer = station.peer.acquire(LOCK);
                station.has_lock = answer.expect("the team goes on");
                station.has_lock.then_some(())
            }
            Release => {
                station.has_lock = false;
                let answer = station.peer.unlock(LOCK);
                answer.expect("the team goes on");
                Some(())
            }
        };
        let station = &mut self.stations[index];
        station.waits = done.is_none();
        station.at += usize::from(done.is_some());
    }

    fn store(&mut self, index: usize, at: usize, value: u8) {
        let view = self.stations[index].peer.view_mut();
        assert!(view.store(PAGE, at, value));
        self.bytes[at] = value;
    }

    fn look_at(&mut self, index: usize, at: usize) {
        let found = self.stations[index].peer.view().load(PAGE, at);
        self.demand(found == Some(self.bytes[at]), VALUES);
    }

    fn deliver(&mut self, setup: &Setup, from: Rank, to: Rank) {
        let Some(message) = self.wires.deliver(from, to) else {
            return;
        };
        let is_fetch = matches!(message, ToPeer::Weak(WeakMessage::Fetch { .. }));
        let station = &mut self.stations[usize::from(to.0)];
        let answer = station.peer.handle(from, message);
        station.waits = false;
        if setup.serves_unseen && is_fetch {
            let view = station.peer.view_mut();
            view.set_access(PAGE.into(), Access::Write);
        }
        self.demand(answer.is_ok(), NO_ERROR);
    }

    /// Sends what stations want to say, and sees who is released.
    fn post(&mut self, setup: &Setup) {
        for index in 0..self.stations.len() {
            let station = &mut self.stations[index];
            self.wires
                .take_from(&mut station.peer, |message| match message {
                    ToPeer::FromCoordinator(FromCoordinator::Release(release)) => {
                        let moved = release.weak.moved.len() as u64;
                        setup.moves.fetch_add(moved, Ordering::Relaxed);
                    }
                    ToPeer::Weak(WeakMessage::Fetch { subscription, .. }) => {
                        let times = u64::from(subscription.times);
                        setup.subscriptions.fetch_add(times, Ordering::Relaxed);
                    }
                    _ => {}
                });
            let interval = station.peer.interval().0 as usize;
            if station.interval < interval {
                station.interval = interval;
                station.at = 0;
                let is_here = |(other, script): (&Station, &Script)| {
                    let came = script.get(interval - 1).map_or(0, |tasks| tasks.len() + 1);
                    other.interval >= interval || other.at == came
                };
                let all = self.stations.iter().zip(setup.scripts).all(is_here);
                self.demand(all, BARRIERS);
            }
        }
    }

    fn look(&mut self, setup: &Setup) {
        let holders = self.stations.iter().filter(|station| station.has_lock);
        let is_alone = holders.count() <= 1;
        self.demand(is_alone, LOCKS);
        let first = self.stations[0].peer.interval();
        let together = self.stations.iter().all(|s| s.peer.interval() == first);
        if together {
            self.look_at_copies();
        }
        let is_stuck = self.steps(setup).is_empty() && self.broken.is_none();
        let is_done = self.is_done(setup);
        self.demand(!is_stuck || is_done, ENDS);
    }

    fn look_at_copies(&mut self) {
        let sharing = |station: &Station| station.peer.sharing(PAGE);
        let homes: Vec<_> = self.stations.iter().filter_map(sharing).collect();
        let has_copy =
            |s: &&Station| s.peer.view().access(PAGE) > Access::None && sharing(s).is_none();
        let copies: Vec<u16> = self
            .stations
            .iter()
            .filter(has_copy)
            .map(|station| station.peer.rank().0)
            .collect();
        let known = |home: &plurix_protocol::team::Sharing| {
            let is_known = |rank: &u16| home.copies.contains(Rank(*rank));
            copies.iter().all(is_known) && (copies.is_empty() || !home.is_unseen)
        };
        let is_right = homes.len() == 1 && homes.iter().all(known);
        self.demand(is_right, COPIES);
    }
}

const NO_ERROR: &str = "honest stations understand each other";
const VALUES: &str = "what was stored before is found";
const BARRIERS: &str = "nobody leaves a barrier before all have come";
const LOCKS: &str = "a lock has one holder";
const COPIES: &str = "one home, which knows of all copies";
const ENDS: &str = "everybody comes to the end";

impl Model for Setup {
    type State = Team;
    type Action = Step;

    fn init_states(&self) -> Vec<Team> {
        vec![Team::new(self, self.crashes)]
    }

    fn actions(&self, state: &Team, steps: &mut Vec<Step>) {
        steps.extend(state.steps(self));
    }

    fn next_state(&self, state: &Team, step: Step) -> Option<Team> {
        let panicked = |next: &mut Team| next.broken = Some(check::PANICS);
        let next = check::next(state, |next| next.take(self, step), panicked);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        check::rules()
    }
}

impl Checked for Setup {
    fn broken(state: &Team) -> Option<&'static str> {
        state.broken
    }
}

impl Hash for Team {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for station in &self.stations {
            format!("{:?}", station.peer).hash(state);
            (
                station.interval,
                station.at,
                station.waits,
                station.has_lock,
            )
                .hash(state);
        }
        (&self.wires, self.bytes, self.crashes, self.broken).hash(state);
    }
}

impl PartialEq for Team {
    fn eq(&self, other: &Self) -> bool {
        check::hash_of(self) == check::hash_of(other)
    }
}

fn setup(scripts: &'static [Script], crashes: u8) -> Setup {
    Setup {
        scripts,
        crashes,
        pushes: 0,
        serves_unseen: false,
        moves: Arc::default(),
        subscriptions: Arc::default(),
    }
}

/// The second one writes alone twice, so that the page moves to it; then both write.
const MOVING: &[Script] = &[
    &[&[Store(0, 1)], &[], &[], &[Store(1, 2)], &[Look]],
    &[&[], &[Store(2, 3)], &[Store(2, 4)], &[Store(3, 5)], &[Look]],
];

/// Both add under a lock, what they have stored without it is seen behind it.
const LOCKING: &[Script] = &[
    &[&[Store(1, 1), Acquire, Add(0), Release], &[Look]],
    &[&[Store(2, 2), Acquire, Add(0), Release], &[Look]],
];

/// The home and the coordinator are one; two others meet there.
const THREE: &[Script] = &[
    &[&[], &[Store(0, 1)], &[Look]],
    &[&[Store(1, 2)], &[Store(1, 3)], &[Look]],
    &[&[], &[Store(2, 4)], &[Look]],
];

const THREE_LOCKING: &[Script] = &[
    &[&[Store(1, 1), Acquire, Add(0), Release], &[Look]],
    &[&[Store(2, 2), Acquire, Add(0), Release], &[Look]],
    &[&[Store(3, 3), Acquire, Add(0), Release], &[Look]],
];

/// What is written in one interval is read in the next one, again and again; once somebody else writes as well.
const READING: &[Script] = &[
    &[
        &[Store(0, 1)],
        &[],
        &[Store(0, 2)],
        &[],
        &[Store(0, 3)],
        &[],
    ],
    &[&[], &[Look], &[], &[Look], &[], &[Look]],
    &[&[], &[], &[], &[], &[Store(1, 4)], &[]],
];

/// The page is needed under a lock, while it may be on its way.
const READING_LOCKED: &[Script] = &[
    &[
        &[Store(0, 1)],
        &[],
        &[Store(0, 2)],
        &[],
        &[Store(0, 3)],
        &[Acquire, Add(0), Release],
        &[Look],
    ],
    &[
        &[],
        &[Look],
        &[],
        &[Look],
        &[],
        &[Acquire, Add(0), Release],
        &[Look],
    ],
];

#[test]
fn a_page_comes_anew_to_who_reads_it_always() {
    for (name, scripts) in [
        ("team, reading", READING),
        ("team, reading, locked", READING_LOCKED),
    ] {
        for pushes in [1, 4] {
            let setup = Setup {
                pushes,
                ..setup(scripts, 1)
            };
            check::hold(name, &setup);
            let subscriptions = setup.subscriptions.load(Ordering::Relaxed);
            assert!(subscriptions > 0, "nothing comes anew");
        }
    }
}

#[test]
fn a_page_moves_to_its_sole_writer_and_is_written_by_two() {
    let setup = setup(MOVING, 1);
    check::hold("team, moving", &setup);
    assert!(setup.moves.load(Ordering::Relaxed) > 0, "it never moves");
}

#[test]
fn two_or_three_share_a_page_and_a_lock() {
    for (name, scripts) in [
        ("team, locking", LOCKING),
        ("team, three", THREE),
        ("team, three, locking", THREE_LOCKING),
    ] {
        check::hold(name, &setup(scripts, 1));
    }
}

#[test]
fn a_home_that_stores_unseen_is_found() {
    let setup = Setup {
        serves_unseen: true,
        ..setup(MOVING, 0)
    };
    check::refute("team, serves unseen", &setup, VALUES);
}
