//! Model 5: a team that shares two sequentially consistent pages, under all interleavings of
//! messages and worker steps, with a team crash possible at any point.
//!
//! Abstractions: `wake_up_timeout` and `page_hold_time` are zero, so a station never holds a page
//! until its worker has used it, which allows more page transfers than production does. Time
//! advances only when no other step is possible. Two states are equal if all stations have the same
//! `Debug` output.

use std::hash::Hash;

use plurix_protocol::team::{Access, BarrierKind, Consistency, Peer, Placement, Region, Settings};
use plurix_protocol::{Span, Time};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{SequentialMessage, ToPeer};
use plurix_wire::{PageNumber, Rank};

use crate::check::{self, Checkable};
use crate::invariants::require;
use crate::mock_view::MockView;
use crate::team::{HashedPeer, NO_DEADLOCK, NO_ERROR, PeerChannels, VALUES};

const PAGES: [PageNumber; 2] = [PageNumber(0), PageNumber(1)];

/// An atomic operation of a worker. Pages are given as indices into [`PAGES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Op {
    Load(usize),
    Store(usize, u8),
    /// Increments atomically, like `fetch_add`.
    Add(usize),
    /// Copies from the second page to the first in one instruction, which needs both pages.
    Transfer(usize, usize),
    /// Waits for all other workers at a barrier.
    Barrier,
}
use Op::{Add, Barrier, Load, Store, Transfer};

type Script = &'static [Op];

#[derive(Debug, Clone, Hash)]
struct Station {
    peer: HashedPeer,
    /// Index of the next operation in the script.
    pc: usize,
    is_blocked: bool,
    /// The barrier at which the worker is waiting.
    pending_barrier: Option<usize>,
}

/// A global state of the model.
#[derive(Debug, Clone, Default, Hash)]
struct Team {
    stations: Vec<Station>,
    channels: PeerChannels,
    /// The value last stored to each page.
    bytes: [u8; 2],
    /// Number of times that a page was revoked from a worker that was about to use it.
    revocations: u8,
    crashes: u8,
    violation: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Run(usize),
    Deliver(Rank, Rank),
    /// Advances time to the earliest timeout of any station.
    Wait,
    Crash,
}

/// The scripts and bounds of a model.
#[derive(Clone)]
struct Setup {
    scripts: &'static [Script],
    crashes: u8,
    /// States with more revocations than this are not explored.
    max_revocations: u8,
    /// Injected bug: a station acknowledges an invalidation but keeps reading its copy.
    ignores_invalidation: bool,
}

impl Op {
    /// Returns the pages that the operation touches, and the access that it needs to each.
    fn required_access(self) -> impl Iterator<Item = (PageNumber, Access)> {
        let (first, second) = match self {
            Load(from) => (Some((from, Access::Read)), None),
            Store(to, _) | Add(to) => (Some((to, Access::Write)), None),
            Transfer(to, from) => (Some((to, Access::Write)), Some((from, Access::Read))),
            Barrier => (None, None),
        };
        let needs = first.into_iter().chain(second);
        needs.map(|(page, access)| (PAGES[page], access))
    }
}

impl Station {
    fn new(rank: u16, size: u16) -> Self {
        let settings = Settings {
            wake_up_timeout: Span(0),
            page_hold_time: Span(0),
            max_hold_window: Span(0),
            read_ahead: 1,
            ..Settings::default()
        };
        let mut peer = Peer::new(Rank(rank), size, settings, MockView::default());
        assert!(peer.add_region(Region {
            range: PageRange::new(PAGES[0], PAGES.len() as u32),
            consistency: Consistency::Sequential,
            block_pages: 1,
            placement: Placement::Cyclic(1),
        }));
        Self {
            peer: HashedPeer(peer),
            pc: 0,
            is_blocked: false,
            pending_barrier: None,
        }
    }

    fn access(&self, page: PageNumber) -> Access {
        self.peer.view().access(page)
    }
}

impl Team {
    fn new(setup: &Setup, crashes: u8) -> Self {
        let size = setup.scripts.len() as u16;
        let station = |rank| Station::new(rank, size);
        Self {
            stations: (0..size).map(station).collect(),
            crashes,
            ..Self::default()
        }
    }

    fn is_done(&self, setup: &Setup) -> bool {
        let mut stations = self.stations.iter().zip(setup.scripts);
        stations.all(|(station, script)| station.pc == script.len())
    }

    /// Returns the earliest timeout of any station.
    fn next_timeout(&self) -> Option<Time> {
        let times = self.stations.iter().map(|it| it.peer.next_timeout());
        times.min().filter(|time| *time < Time(u64::MAX))
    }

    /// Runs a worker's next operation if all its pages are accessible. Otherwise the worker faults
    /// and retries later.
    fn run(&mut self, setup: &Setup, index: usize) {
        let op = setup.scripts[index][self.stations[index].pc];
        if op == Barrier {
            return self.run_barrier(index);
        }
        let station = &mut self.stations[index];
        for (page, required) in op.required_access() {
            if station.access(page) < required {
                let is_ready = station.peer.access(page, required);
                station.is_blocked = !is_ready.expect("a page of the region");
                if station.is_blocked {
                    return;
                }
            }
        }
        let is_accessible = |(page, required)| station.access(page) >= required;
        if !op.required_access().all(is_accessible) {
            return;
        }
        station.pc += 1;
        let load = |page: usize| station.peer.view().load(PAGES[page], 0).unwrap_or_default();
        let loaded = match op {
            Load(from) | Add(from) | Transfer(_, from) => Some((from, load(from))),
            Store(..) | Barrier => None,
        };
        if let Some((from, found)) = loaded {
            require!(self, found == self.bytes[from], VALUES);
        }
        let found = loaded.map_or(0, |(_, found)| found);
        match op {
            Load(_) | Barrier => {}
            Store(to, value) => self.store(index, to, value),
            Add(to) => self.store(index, to, found + 1),
            Transfer(to, _) => self.store(index, to, found),
        }
    }

    /// Arrives at a barrier, or passes it if it has opened.
    fn run_barrier(&mut self, index: usize) {
        let station = &mut self.stations[index];
        if station.pending_barrier.is_none() {
            let barrier = station.peer.interval().0 as usize;
            station.pending_barrier = Some(barrier);
            let result = station.peer.arrive(None, BarrierKind::WithinPhase);
            require!(self, result.is_ok(), NO_ERROR);
        }
        let station = &mut self.stations[index];
        let barrier = station.pending_barrier.unwrap_or_default();
        station.is_blocked = station.peer.interval().0 as usize == barrier;
        if !station.is_blocked {
            station.pending_barrier = None;
            station.pc += 1;
        }
    }

    fn store(&mut self, index: usize, page: usize, value: u8) {
        let view = self.stations[index].peer.view_mut();
        assert!(view.store(PAGES[page], 0, value));
        self.bytes[page] = value;
    }

    fn deliver(&mut self, setup: &Setup, from: Rank, to: Rank) {
        let Some(message) = self.channels.deliver(from, to) else {
            return;
        };
        let invalidated = match &message {
            ToPeer::Sequential(SequentialMessage::Invalidate { range, .. }) => Some(*range),
            _ => None,
        };
        let index = usize::from(to.0);
        let accessible = self.accessible_pages(setup, index);
        let station = &mut self.stations[index];
        let result = station.peer.handle(from, message);
        station.is_blocked = false;
        if let Some(range) = invalidated.filter(|_| setup.ignores_invalidation) {
            use plurix_protocol::team::View as _;
            station.peer.view_mut().set_access(range, Access::Read);
        }
        self.revocations += u8::from(self.accessible_pages(setup, index) < accessible);
        require!(self, result.is_ok(), NO_ERROR);
    }

    /// Returns how many pages of a worker's next operation are accessible.
    fn accessible_pages(&self, setup: &Setup, index: usize) -> usize {
        let station = &self.stations[index];
        let next = setup.scripts[index].get(station.pc);
        let needs = next.into_iter().flat_map(|op| op.required_access());
        let met = needs.filter(|(page, required)| station.access(*page) >= *required);
        met.count()
    }

    fn check_state(&mut self, setup: &Setup) {
        for page in PAGES {
            let stations = || self.stations.iter();
            let count = |least| stations().filter(|it| it.access(page) >= least).count();
            let has_single_writer = count(Access::Write) == 0 || count(Access::Read) == 1;
            let owners = stations().filter(|it| it.peer.sharing(page).is_some());
            let has_one_owner = owners.count() <= 1;
            require!(self, has_single_writer, SINGLE_WRITER);
            require!(self, has_one_owner, SINGLE_OWNER);
        }
        let is_live = self.is_done(setup) || !setup.enabled_steps(self).is_empty();
        require!(self, is_live, NO_DEADLOCK);
    }
}

const SINGLE_WRITER: &str = "a writer has the only copy";
const SINGLE_OWNER: &str = "a page has at most one owner";

impl Checkable for Setup {
    type State = Team;
    type Step = Step;

    fn initial_state(&self) -> Team {
        Team::new(self, self.crashes)
    }

    fn enabled_steps(&self, team: &Team) -> Vec<Step> {
        if team.is_done(self) {
            return Vec::new();
        }
        let stations = team.stations.iter().zip(self.scripts).enumerate();
        let may_run = stations
            .filter(|(_, (station, script))| !station.is_blocked && station.pc < script.len())
            .map(|(index, _)| Step::Run(index));
        let mut steps: Vec<Step> = may_run.collect();
        let busy = team.channels.non_empty();
        steps.extend(busy.map(|(from, to)| Step::Deliver(from, to)));
        if steps.is_empty() {
            steps.extend(team.next_timeout().map(|_| Step::Wait));
        }
        steps.extend((team.crashes > 0).then_some(Step::Crash));
        steps
    }

    fn apply(&self, team: &mut Team, step: Step) {
        match step {
            Step::Run(index) => team.run(self, index),
            Step::Deliver(from, to) => team.deliver(self, from, to),
            Step::Wait => {
                let now = team.next_timeout().expect("a station has a timeout");
                for station in &mut team.stations {
                    station.peer.tick(now).expect("the team is running");
                }
            }
            Step::Crash => *team = Team::new(self, team.crashes - 1),
        }
        for station in &mut team.stations {
            team.channels.drain_peer(&mut station.peer, |_| {});
        }
        team.check_state(self);
    }

    fn violation(team: &Team) -> Option<&'static str> {
        team.violation
    }

    fn is_within_bounds(&self, team: &Team) -> bool {
        team.revocations <= self.max_revocations
    }
}

fn setup(scripts: &'static [Script], crashes: u8, max_revocations: u8) -> Setup {
    Setup {
        scripts,
        crashes,
        max_revocations,
        ignores_invalidation: false,
    }
}

/// The store buffering litmus test (Dijkstra's "store, then load the other flag"), plus an observer
/// that loads both pages.
const STORE_BUFFERING: &[Script] = &[
    &[Store(0, 1), Load(1)],
    &[Store(1, 1), Load(0)],
    &[Load(0), Load(1)],
];

/// All workers increment one page, so its owner and copyset change constantly.
const ADDING: &[Script] = &[&[Add(0), Add(0)], &[Add(0), Load(0)], &[Load(0), Add(0)]];

/// Two workers need both pages simultaneously, with opposite access modes.
const CROSSING: &[Script] = &[&[Transfer(0, 1)], &[Transfer(1, 0)]];
const CROSSING_THREE: &[Script] = &[&[Transfer(0, 1)], &[Transfer(1, 0)], &[Store(0, 3)]];

#[test]
#[ignore = "slow"]
fn slow_sequential_consistency_holds_under_contention() {
    for (name, scripts, max_revocations) in [
        ("sequential, buffering", STORE_BUFFERING, 1),
        ("sequential, adding", ADDING, 1),
        // Twelve revocations are enough for a station to start pinning a page that it keeps losing.
        ("sequential, crossing", CROSSING, 12),
    ] {
        check::verify(name, &setup(scripts, 1, max_revocations));
    }
}

/// The message passing litmus test: a worker that observes the second store also observes the
/// first, even though it had cached both pages.
const MESSAGE_PASSING: &[Script] = &[
    &[Store(0, 1), Store(1, 1)],
    &[Load(0), Load(1), Load(1), Load(0)],
];

/// One worker repeatedly stores a value that the other loads after a barrier, which triggers update
/// pushes. The reader then stores, too.
const UPDATE_PUSH: &[Script] = &[
    &[
        Store(0, 1),
        Barrier,
        Store(0, 2),
        Barrier,
        Store(0, 3),
        Barrier,
        Load(0),
    ],
    &[
        Load(0),
        Barrier,
        Load(0),
        Barrier,
        Load(0),
        Add(0),
        Barrier,
        Load(0),
    ],
];

/// Update pushes while a third worker requests ownership of the page.
const UPDATE_PUSH_THREE: &[Script] = &[
    &[Store(0, 1), Barrier, Store(0, 2), Barrier, Load(0)],
    &[Load(0), Barrier, Load(0), Barrier, Load(0)],
    &[Barrier, Barrier, Add(0)],
];

/// Message passing in which the second store is made by another worker that observed the first.
const TRANSITIVE_CAUSALITY: &[Script] = &[
    &[Store(0, 1)],
    &[Load(0), Transfer(1, 0)],
    &[Load(0), Load(1), Load(0)],
];

#[test]
fn loads_respect_causality() {
    for (name, scripts) in [
        ("sequential, message passing", MESSAGE_PASSING),
        ("sequential, causality", TRANSITIVE_CAUSALITY),
    ] {
        check::verify(name, &setup(scripts, 0, 1));
    }
}

#[test]
fn pushed_copies_are_up_to_date() {
    for (name, scripts) in [
        ("update push", UPDATE_PUSH),
        ("update push, three stations", UPDATE_PUSH_THREE),
    ] {
        check::verify(&format!("sequential, {name}"), &setup(scripts, 0, 4));
    }
}

#[test]
#[ignore = "takes minutes"]
fn sequential_consistency_holds_under_long_contention() {
    for (name, scripts) in [
        ("sequential, buffering, long", STORE_BUFFERING),
        ("sequential, adding, long", ADDING),
        ("sequential, crossing, long", CROSSING_THREE),
    ] {
        check::verify(name, &setup(scripts, 1, 7));
    }
}

#[test]
fn detects_copy_that_survives_invalidation() {
    let mut setup = setup(STORE_BUFFERING, 0, 0);
    setup.ignores_invalidation = true;
    check::expect_violation("sequential, ignored invalidation", &setup, SINGLE_WRITER);
}
