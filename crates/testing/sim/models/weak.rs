//! Model 4: a team that shares one weakly consistent page whose home migrates once, under all
//! interleavings of messages and worker steps, with a team crash possible at any point.
//!
//! ```text
//!   run a step ──► store, load, lock, barrier ──► messages ──► deliver one, on any channel
//!   crash ──► all stations and messages in flight are lost; a new team starts
//! ```
//!
//! The model omits time, which this protocol does not use, as well as further stations and pages.
//! Two states are equal if all stations have the same `Debug` output.

use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use plurix_protocol::Span;
use plurix_protocol::team::{Access, BarrierKind, Placement, Settings, View};
use plurix_wire::message::peer::{FromCoordinator, ToPeer, WeakMessage};
use plurix_wire::{PageNumber, Rank, SyncId};

use crate::check::{self, Checkable};
use crate::invariants::require;
use crate::mock_view;
use crate::team::{HashedPeer, NO_DEADLOCK, NO_ERROR, PeerChannels, VALUES};

const PAGE: PageNumber = PageNumber(0);
const LOCK: SyncId = SyncId(0);
/// Number of bytes of the page that the scripts use.
const BYTES: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Op {
    Store(usize, u8),
    /// Loads all bytes and compares them with the reference memory.
    Check,
    Acquire,
    /// Increments a byte. The worker must hold the lock.
    Add(usize),
    Release,
}
use Op::{Acquire, Add, Check, Release, Store};

/// The operations of one worker, indexed by interval.
type Script = &'static [&'static [Op]];

#[derive(Debug, Clone, Hash)]
struct Station {
    peer: HashedPeer,
    interval: usize,
    pc: usize,
    is_blocked: bool,
    has_lock: bool,
}

/// A global state of the model.
#[derive(Debug, Clone, Default, Hash)]
struct Team {
    stations: Vec<Station>,
    channels: PeerChannels,
    /// The reference memory: the value last stored to each byte.
    bytes: [u8; BYTES],
    crashes: u8,
    violation: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Run(usize),
    Deliver(Rank, Rank),
    Crash,
}

/// The scripts and bounds of a model.
#[derive(Clone, Default)]
struct Setup {
    scripts: &'static [Script],
    crashes: u8,
    /// Maximum number of update pushes per subscription.
    pushes: u8,
    /// Injected bug: the home keeps write access after serving the page, so its later writes go
    /// undetected.
    skips_write_protection: bool,
    migrations: Arc<AtomicU64>,
    subscriptions: Arc<AtomicU64>,
}

impl Team {
    fn new(setup: &Setup, crashes: u8) -> Self {
        let size = setup.scripts.len() as u16;
        let station = |rank| {
            let region = (1, 1, Placement::Block);
            let settings = Settings {
                read_ahead: 1,
                max_pushes: setup.pushes,
                max_hold_window: Span(0),
                ..Settings::default()
            };
            Station {
                peer: HashedPeer(mock_view::station((rank, size), settings, region)),
                interval: 0,
                pc: 0,
                is_blocked: false,
                has_lock: false,
            }
        };
        Self {
            stations: (0..size).map(station).collect(),
            crashes,
            ..Self::default()
        }
    }

    fn is_done(&self, setup: &Setup) -> bool {
        let done = |(station, script): (&Station, &Script)| station.interval == script.len();
        self.stations.iter().zip(setup.scripts).all(done)
    }

    /// Runs a worker's next operation, or arrives at the barrier after the last one.
    fn run(&mut self, setup: &Setup, index: usize) {
        let station = &mut self.stations[index];
        let Some(op) = setup.scripts[index][station.interval].get(station.pc) else {
            station.pc += 1;
            let result = station.peer.arrive(None, BarrierKind::WithinPhase);
            require!(self, result.is_ok(), NO_ERROR);
            return;
        };
        let access = |station: &mut Station, required| {
            let peer = &mut station.peer;
            peer.view().access(PAGE) >= required
                || peer.access(PAGE, required).expect("a weak page")
        };
        let done = match *op {
            Store(at, value) => {
                access(station, Access::Write).then(|| self.store(index, at, value))
            }
            Add(at) => access(station, Access::Write).then(|| {
                self.check_byte(index, at);
                self.store(index, at, self.bytes[at] + 1);
            }),
            Check => access(station, Access::Read)
                .then(|| (0..BYTES).for_each(|at| self.check_byte(index, at))),
            Acquire => {
                let result = station.peer.acquire(LOCK);
                station.has_lock = result.expect("the team is running");
                station.has_lock.then_some(())
            }
            Release => {
                station.has_lock = false;
                let result = station.peer.unlock(LOCK);
                result.expect("the team is running");
                Some(())
            }
        };
        let station = &mut self.stations[index];
        station.is_blocked = done.is_none();
        station.pc += usize::from(done.is_some());
    }

    fn store(&mut self, index: usize, at: usize, value: u8) {
        let view = self.stations[index].peer.view_mut();
        assert!(view.store(PAGE, at, value));
        self.bytes[at] = value;
    }

    fn check_byte(&mut self, index: usize, at: usize) {
        let found = self.stations[index].peer.view().load(PAGE, at);
        require!(self, found == Some(self.bytes[at]), VALUES);
    }

    fn deliver(&mut self, setup: &Setup, from: Rank, to: Rank) {
        let Some(message) = self.channels.deliver(from, to) else {
            return;
        };
        let is_fetch = matches!(message, ToPeer::Weak(WeakMessage::Fetch { .. }));
        let station = &mut self.stations[usize::from(to.0)];
        let result = station.peer.handle(from, message);
        station.is_blocked = false;
        if setup.skips_write_protection && is_fetch {
            let view = station.peer.view_mut();
            view.set_access(PAGE.into(), Access::Write);
        }
        require!(self, result.is_ok(), NO_ERROR);
    }

    /// Sends the outgoing messages of all stations, and advances the workers whose barrier has
    /// opened.
    fn flush_peers(&mut self, setup: &Setup) {
        for index in 0..self.stations.len() {
            let station = &mut self.stations[index];
            self.channels
                .drain_peer(&mut station.peer, |message| match message {
                    ToPeer::FromCoordinator(FromCoordinator::Release(release)) => {
                        let moved = release.weak.migrations.len() as u64;
                        setup.migrations.fetch_add(moved, Ordering::Relaxed);
                    }
                    ToPeer::Weak(WeakMessage::Fetch { subscription, .. }) => {
                        let times = u64::from(subscription.pushes);
                        setup.subscriptions.fetch_add(times, Ordering::Relaxed);
                    }
                    _ => {}
                });
            let interval = station.peer.interval().0 as usize;
            if station.interval < interval {
                station.interval = interval;
                station.pc = 0;
                let has_arrived = |(other, script): (&Station, &Script)| {
                    let barrier_pc = script.get(interval - 1).map_or(0, |ops| ops.len() + 1);
                    other.interval >= interval || other.pc == barrier_pc
                };
                let all = self.stations.iter().zip(setup.scripts).all(has_arrived);
                require!(self, all, BARRIERS);
            }
        }
    }

    fn check_state(&mut self, setup: &Setup) {
        let holders = self.stations.iter().filter(|station| station.has_lock);
        let is_exclusive = holders.count() <= 1;
        require!(self, is_exclusive, LOCKS);
        let first = self.stations[0].peer.interval();
        let together = self.stations.iter().all(|s| s.peer.interval() == first);
        if together {
            self.check_copyset();
        }
        let is_live = self.is_done(setup) || !setup.enabled_steps(self).is_empty();
        require!(self, is_live, NO_DEADLOCK);
    }

    fn check_copyset(&mut self) {
        let peers = || self.stations.iter().map(|station| &station.peer);
        let homes: Vec<_> = peers().filter_map(|peer| peer.sharing(PAGE)).collect();
        let mut copies = peers()
            .filter(|it| it.view().access(PAGE) > Access::None && it.sharing(PAGE).is_none());
        let is_right = match &homes[..] {
            [home] => copies.all(|it| !home.is_exclusive && home.copyset.contains(it.rank())),
            _ => false,
        };
        require!(self, is_right, COPYSET);
    }
}

const BARRIERS: &str = "no worker leaves a barrier before all have arrived";
const LOCKS: &str = "a lock has at most one holder";
const COPYSET: &str = "a page has one home, whose copyset includes all copies";

impl Checkable for Setup {
    type State = Team;
    type Step = Step;

    fn initial_state(&self) -> Team {
        Team::new(self, self.crashes)
    }

    fn enabled_steps(&self, team: &Team) -> Vec<Step> {
        let mut steps = Vec::new();
        if team.is_done(self) {
            return steps;
        }
        for (index, station) in team.stations.iter().enumerate() {
            let script = self.scripts[index].get(station.interval);
            let may_run = script.is_some_and(|script| station.pc <= script.len());
            steps.extend((may_run && !station.is_blocked).then_some(Step::Run(index)));
        }
        let busy = team.channels.non_empty();
        steps.extend(busy.map(|(from, to)| Step::Deliver(from, to)));
        steps.extend((team.crashes > 0).then_some(Step::Crash));
        steps
    }

    fn apply(&self, team: &mut Team, step: Step) {
        match step {
            Step::Run(index) => team.run(self, index),
            Step::Deliver(from, to) => team.deliver(self, from, to),
            Step::Crash => *team = Team::new(self, team.crashes - 1),
        }
        team.flush_peers(self);
        team.check_state(self);
    }

    fn violation(team: &Team) -> Option<&'static str> {
        team.violation
    }
}

fn setup(scripts: &'static [Script], crashes: u8) -> Setup {
    Setup {
        scripts,
        crashes,
        ..Setup::default()
    }
}

/// The second station is the sole writer in two intervals, so the home migrates to it. Then both
/// stations write.
const MIGRATION: &[Script] = &[
    &[&[Store(0, 1)], &[], &[], &[Store(1, 2)], &[Check]],
    &[
        &[],
        &[Store(2, 3)],
        &[Store(2, 4)],
        &[Store(3, 5)],
        &[Check],
    ],
];

/// Both workers increment under a lock. Their stores before the lock must be visible afterward.
const LOCKING: &[Script] = &[
    &[&[Store(1, 1), Acquire, Add(0), Release], &[Check]],
    &[&[Store(2, 2), Acquire, Add(0), Release], &[Check]],
];

/// One station is both home and coordinator, and the two others write to its page.
const THREE: &[Script] = &[
    &[&[], &[Store(0, 1)], &[Check]],
    &[&[Store(1, 2)], &[Store(1, 3)], &[Check]],
    &[&[], &[Store(2, 4)], &[Check]],
];

const THREE_LOCKING: &[Script] = &[
    &[&[Store(1, 1), Acquire, Add(0), Release], &[Check]],
    &[&[Store(2, 2), Acquire, Add(0), Release], &[Check]],
    &[&[Store(3, 3), Acquire, Add(0), Release], &[Check]],
];

/// A producer and a consumer alternate between intervals. In one interval, a third station also
/// writes.
const READING: &[Script] = &[
    &[
        &[Store(0, 1)],
        &[],
        &[Store(0, 2)],
        &[],
        &[Store(0, 3)],
        &[],
    ],
    &[&[], &[Check], &[], &[Check], &[], &[Check]],
    &[&[], &[], &[], &[], &[Store(1, 4)], &[]],
];

/// A worker needs the page under a lock while an update push may be in flight.
const READING_LOCKED: &[Script] = &[
    &[
        &[Store(0, 1)],
        &[],
        &[Store(0, 2)],
        &[],
        &[Store(0, 3)],
        &[Acquire, Add(0), Release],
        &[Check],
    ],
    &[
        &[],
        &[Check],
        &[],
        &[Check],
        &[],
        &[Acquire, Add(0), Release],
        &[Check],
    ],
];

#[test]
fn page_is_pushed_to_a_regular_reader() {
    for (name, scripts) in [
        ("weak, reading", READING),
        ("weak, reading, locked", READING_LOCKED),
    ] {
        for pushes in [1, 4] {
            let mut setup = setup(scripts, 1);
            setup.pushes = pushes;
            check::verify(name, &setup);
            let subscriptions = setup.subscriptions.load(Ordering::Relaxed);
            assert!(subscriptions > 0, "no station subscribed to update pushes");
        }
    }
}

#[test]
fn home_migrates_to_sole_writer_and_merges_later_writes() {
    let setup = setup(MIGRATION, 1);
    check::verify("weak, migration", &setup);
    let migrations = setup.migrations.load(Ordering::Relaxed);
    assert!(migrations > 0, "the home never migrated");
}

#[test]
#[ignore = "slow"]
fn slow_stations_share_a_page_and_a_lock() {
    for (name, scripts) in [
        ("weak, locking", LOCKING),
        ("weak, three", THREE),
        ("weak, three, locking", THREE_LOCKING),
    ] {
        check::verify(name, &setup(scripts, 1));
    }
}

#[test]
fn detects_home_that_skips_write_protection() {
    let mut setup = setup(MIGRATION, 0);
    setup.skips_write_protection = true;
    check::expect_violation("weak, no write protection", &setup, VALUES);
}
