//! Model 5: a team on two sequential pages, which go from station to station, under every order of messages and
//! steps, and with the end of the team at any moment. The same with pages in total store order: there each load is of a
//! moment that no later load goes back behind.
//!
//! What is abstracted: nobody keeps a page so that a worker can use it (`wake_up_timeout` and `hold` are zero), which gives
//! the stations more ways to take pages from each other than they have; time goes on only when all wait for it. Two
//! states are the same if all stations print the same.

use std::hash::{Hash, Hasher};

use plurix_protocol::team::{Access, BarrierKind, Consistency, Peer, Placement, Region, Settings};
use plurix_protocol::{Span, Time};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{SequentialMessage, ToPeer};
use plurix_wire::{PageNumber, Rank};
use stateright::{Model, Property};

use crate::check::{self, Checkable};
use crate::peer_channels::PeerChannels;
use crate::sketch::MockView;

const PAGES: [PageNumber; 2] = [PageNumber(0), PageNumber(1)];

/// What a worker does at one moment, with pages that it names by their places.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Op {
    Load(usize),
    Store(usize, u8),
    /// Adds one, as `fetch_add` does.
    Add(usize),
    /// Stores to the first what it loads from the second: one instruction that needs both.
    Transfer(usize, usize),
    /// Waits for all others at a barrier.
    Barrier,
}
use Op::{Add, Barrier, Load, Store, Transfer};

type Script = &'static [Op];

#[derive(Debug, Clone)]
struct Station {
    peer: Peer<MockView>,
    /// Tasks that it has done.
    pc: usize,
    is_blocked: bool,
    /// The moment that it has seen: how many stores there were.
    observed_stores: u8,
    /// The barrier to which it has come, and that it has not passed.
    pending_barrier: Option<usize>,
}

/// A state.
#[derive(Debug, Clone)]
struct Team {
    stations: Vec<Station>,
    channels: PeerChannels,
    /// What was stored to each page last.
    bytes: [u8; 2],
    /// All stores: where, and what.
    stores: Vec<(usize, u8)>,
    /// How many there were when the last one came to each barrier.
    stores_at_barrier: Vec<u8>,
    now: Time,
    /// How often a page was taken away from somebody who had yet to use it.
    revocations: u8,
    crashes: u8,
    violation: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Run(usize),
    Deliver(Rank, Rank),
    /// It gets so late that somebody does what was put off.
    Wait,
    Crash,
}

/// A model.
#[derive(Clone)]
struct Setup {
    scripts: &'static [Script],
    crashes: u8,
    /// What comes after more losses is not looked at.
    max_revocations: u8,
    /// A defect: who confirms that a copy is gone goes on loading from it.
    ignores_invalidation: bool,
    consistency: Consistency,
}

impl Op {
    /// The pages that it needs, and for what.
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
    fn new(rank: u16, size: u16, consistency: Consistency) -> Self {
        let settings = Settings {
            wake_up_timeout: Span(0),
            page_hold_time: Span(0),
            max_hold_window: Span(0),
            invalidation_delay: Span(1),
            read_ahead: 1,
            ..Settings::default()
        };
        let mut peer = Peer::new(Rank(rank), size, settings, MockView::default());
        assert!(peer.add_region(Region {
            range: PageRange::new(PAGES[0], PAGES.len() as u32),
            consistency,
            block_pages: 1,
            placement: Placement::Cyclic(1),
        }));
        Self {
            peer,
            pc: 0,
            is_blocked: false,
            observed_stores: 0,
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
        Self {
            stations: (0..size)
                .map(|rank| Station::new(rank, size, setup.consistency))
                .collect(),
            channels: PeerChannels::default(),
            bytes: [0; 2],
            stores: Vec::new(),
            stores_at_barrier: Vec::new(),
            now: Time(0),
            revocations: 0,
            crashes,
            violation: None,
        }
    }

    fn check_invariant(&mut self, holds: bool, invariant: &'static str) {
        if !holds {
            self.violation.get_or_insert(invariant);
        }
    }

    fn is_done(&self, setup: &Setup) -> bool {
        let mut stations = self.stations.iter().zip(setup.scripts);
        stations.all(|(station, script)| station.pc == script.len())
    }

    /// When somebody does what was put off.
    fn next_timeout(&self) -> Option<Time> {
        let times = self.stations.iter().map(|it| it.peer.next_timeout());
        times.min().filter(|time| *time < Time(u64::MAX))
    }

    fn enabled_steps(&self, setup: &Setup) -> Vec<Step> {
        if self.violation.is_some() || self.is_done(setup) {
            return Vec::new();
        }
        let stations = self.stations.iter().zip(setup.scripts).enumerate();
        let may_run = stations
            .filter(|(_, (station, script))| !station.is_blocked && station.pc < script.len())
            .map(|(index, _)| Step::Run(index));
        let deliveries = self
            .channels
            .non_empty()
            .map(|(from, to)| Step::Deliver(from, to));
        let mut steps: Vec<Step> = may_run.chain(deliveries).collect();
        if steps.is_empty() {
            steps.extend(self.next_timeout().map(|_| Step::Wait));
        }
        steps.extend((self.crashes > 0).then_some(Step::Crash));
        steps
    }

    fn apply(&mut self, setup: &Setup, step: Step) {
        match step {
            Step::Run(index) => self.run(setup, index),
            Step::Deliver(from, to) => self.deliver(setup, from, to),
            Step::Wait => {
                self.now = self.next_timeout().unwrap_or(self.now);
                for station in &mut self.stations {
                    station.peer.tick(self.now).expect("the team goes on");
                }
            }
            Step::Crash => *self = Self::new(setup, self.crashes - 1),
        }
        for station in &mut self.stations {
            self.channels.drain_peer(&mut station.peer, |_| {});
        }
        self.check_state(setup);
    }

    /// A worker does its next task, if all that it needs is here; else it waits, and then tries again.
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
        if op
            .required_access()
            .any(|(page, required)| station.access(page) < required)
        {
            return;
        }
        station.pc += 1;
        let load = |page: usize| station.peer.view().load(PAGES[page], 0).unwrap_or_default();
        let loaded = match op {
            Load(from) | Add(from) | Transfer(_, from) => Some((from, load(from))),
            Store(..) | Barrier => None,
        };
        if let Some((from, found)) = loaded {
            let may_be_older = setup.consistency == Consistency::TotalStoreOrder;
            let is_newest = found == self.bytes[from];
            self.check_invariant(is_newest || may_be_older && op != Add(from), VALUES);
            self.check_load(index, from, found);
        }
        let found = loaded.map_or(0, |(_, found)| found);
        match op {
            Load(_) | Barrier => {}
            Store(to, value) => self.store(index, to, value),
            Add(to) => self.store(index, to, found + 1),
            Transfer(to, _) => self.store(index, to, found),
        }
    }

    /// A worker comes to a barrier, or finds that all are there: from now on it sees what they had stored before.
    fn run_barrier(&mut self, index: usize) {
        let station = &mut self.stations[index];
        if station.pending_barrier.is_none() {
            let barrier = station.peer.interval().0 as usize;
            station.pending_barrier = Some(barrier);
            let result = station.peer.arrive(None, BarrierKind::WithinPhase);
            self.check_invariant(result.is_ok(), NO_ERROR);
            // What the last one sets stays: nobody passes before.
            self.stores_at_barrier.resize(barrier + 1, 0);
            self.stores_at_barrier[barrier] = self.stores.len() as u8;
        }
        let station = &mut self.stations[index];
        let barrier = station.pending_barrier.unwrap_or_default();
        station.is_blocked = station.peer.interval().0 as usize == barrier;
        if !station.is_blocked {
            station.pending_barrier = None;
            station.observed_stores = station.observed_stores.max(self.stores_at_barrier[barrier]);
            station.pc += 1;
        }
    }

    /// A worker has loaded a value: that was there at some moment behind the last one that it has seen.
    fn check_load(&mut self, index: usize, page: usize, found: u8) {
        let observed_stores = self.stations[index].observed_stores;
        let value_at = |moment: usize| {
            let before = self.stores[..moment].iter().rev();
            let last = before.clone().find(|(to, _)| *to == page);
            last.map_or(0, |(_, value)| *value)
        };
        let mut moments = usize::from(observed_stores)..=self.stores.len();
        let moment = moments.find(|moment| value_at(*moment) == found);
        let moment = moment.map(|moment| moment as u8);
        self.check_invariant(moment.is_some(), MONOTONIC_LOADS);
        self.stations[index].observed_stores = moment.unwrap_or(observed_stores);
    }

    fn store(&mut self, index: usize, page: usize, value: u8) {
        let view = self.stations[index].peer.view_mut();
        assert!(view.store(PAGES[page], 0, value));
        self.bytes[page] = value;
        self.stores.push((page, value));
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
        self.check_invariant(result.is_ok(), NO_ERROR);
    }

    /// How much of what a worker needs next is here.
    fn accessible_pages(&self, setup: &Setup, index: usize) -> usize {
        let station = &self.stations[index];
        let next = setup.scripts[index].get(station.pc);
        let needs = next.into_iter().flat_map(|op| op.required_access());
        needs
            .filter(|(page, required)| station.access(*page) >= *required)
            .count()
    }

    fn check_state(&mut self, setup: &Setup) {
        for page in PAGES {
            let count = |least| {
                let mut stations = self.stations.iter();
                stations
                    .by_ref()
                    .filter(|it| it.access(page) >= least)
                    .count()
            };
            let excluded = match setup.consistency {
                Consistency::TotalStoreOrder => Access::Write,
                _ => Access::Read,
            };
            let has_single_writer = count(Access::Write) == 0 || count(excluded) == 1;
            let owners = self
                .stations
                .iter()
                .filter(|it| it.peer.sharing(page).is_some());
            let has_one_owner = owners.count() <= 1;
            self.check_invariant(has_single_writer, SINGLE_WRITER);
            self.check_invariant(has_one_owner, SINGLE_OWNER);
        }
        let is_over = self.is_done(setup) || self.violation.is_some();
        let is_live = is_over || !self.enabled_steps(setup).is_empty();
        self.check_invariant(is_live, NO_DEADLOCK);
    }
}

const NO_ERROR: &str = "honest stations understand each other";
const VALUES: &str = "a load finds the last store";
const MONOTONIC_LOADS: &str =
    "a load finds memory as it was at a moment, and no later load an earlier one";
const SINGLE_WRITER: &str = "who may store has the only copy";
const SINGLE_OWNER: &str = "a page has at most one owner";
const NO_DEADLOCK: &str = "everybody comes to the end";

impl Model for Setup {
    type State = Team;
    type Action = Step;

    fn init_states(&self) -> Vec<Team> {
        vec![Team::new(self, self.crashes)]
    }

    fn actions(&self, state: &Team, steps: &mut Vec<Step>) {
        steps.extend(state.enabled_steps(self));
    }

    fn next_state(&self, state: &Team, step: Step) -> Option<Team> {
        let on_panic = |next: &mut Team| next.violation = Some(check::NO_PANIC);
        let next = check::next_state(state, |next| next.apply(self, step), on_panic);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        check::properties()
    }

    fn within_boundary(&self, state: &Team) -> bool {
        state.revocations <= self.max_revocations
    }
}

impl Checkable for Setup {
    fn violation(state: &Team) -> Option<&'static str> {
        state.violation
    }
}

impl Hash for Team {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for station in &self.stations {
            format!("{:?}", station.peer).hash(state);
            (
                station.pc,
                station.is_blocked,
                station.observed_stores,
                station.pending_barrier,
            )
                .hash(state);
        }
        (
            &self.channels,
            self.bytes,
            &self.stores,
            &self.stores_at_barrier,
            self.revocations,
        )
            .hash(state);
        (self.crashes, self.violation).hash(state);
    }
}

impl PartialEq for Team {
    fn eq(&self, other: &Self) -> bool {
        check::hash_of(self) == check::hash_of(other)
    }
}

fn setup(scripts: &'static [Script], crashes: u8, max_revocations: u8) -> Setup {
    Setup {
        scripts,
        crashes,
        max_revocations,
        ignores_invalidation: false,
        consistency: Consistency::Sequential,
    }
}

/// Store buffering (Dijkstra's "store, then look at the other's"), beside one who looks at both.
const STORE_BUFFERING: &[Script] = &[
    &[Store(0, 1), Load(1)],
    &[Store(1, 1), Load(0)],
    &[Load(0), Load(1)],
];

/// All add to one page, whose copies and owner change all the time.
const ADDING: &[Script] = &[&[Add(0), Add(0)], &[Add(0), Load(0)], &[Load(0), Add(0)]];

/// Two need both pages at once, each for the other purpose.
const CROSSING: &[Script] = &[&[Transfer(0, 1)], &[Transfer(1, 0)]];
const CROSSING_THREE: &[Script] = &[&[Transfer(0, 1)], &[Transfer(1, 0)], &[Store(0, 3)]];

#[test]
fn sequential_consistency_holds_under_contention() {
    for (name, scripts, max_revocations) in [
        ("sequential, buffering", STORE_BUFFERING, 1),
        ("sequential, adding", ADDING, 1),
        // Enough for a station that has lost a page too often to keep it.
        ("sequential, crossing", CROSSING, 12),
    ] {
        check::verify(name, &setup(scripts, 1, max_revocations));
    }
}

/// Who sees the second store sees the first one, though he had copies of both pages.
const MESSAGE_PASSING: &[Script] = &[
    &[Store(0, 1), Store(1, 1)],
    &[Load(0), Load(1), Load(1), Load(0)],
];

/// One stores again and again what the other one loads behind a barrier, so that copies come anew, unasked; and then the
/// other one stores, too.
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

/// The same, and a third one wants the page meanwhile.
const UPDATE_PUSH_THREE: &[Script] = &[
    &[Store(0, 1), Barrier, Store(0, 2), Barrier, Load(0)],
    &[Load(0), Barrier, Load(0), Barrier, Load(0)],
    &[Barrier, Barrier, Add(0)],
];

/// The same if the second store is another one's, who had seen the first.
const TRANSITIVE_CAUSALITY: &[Script] = &[
    &[Store(0, 1)],
    &[Load(0), Transfer(1, 0)],
    &[Load(0), Load(1), Load(0)],
];

#[test]
fn loads_are_monotonic_in_total_store_order() {
    for (name, scripts) in [
        ("total store order, buffering", STORE_BUFFERING),
        ("total store order, passing", MESSAGE_PASSING),
        ("total store order, passing on", TRANSITIVE_CAUSALITY),
        ("total store order, adding", ADDING),
    ] {
        let setup = Setup {
            consistency: Consistency::TotalStoreOrder,
            ..setup(scripts, 0, 1)
        };
        check::verify(name, &setup);
    }
}

#[test]
fn pushed_copies_are_up_to_date() {
    for (name, scripts) in [
        ("renewing", UPDATE_PUSH),
        ("renewing among three", UPDATE_PUSH_THREE),
    ] {
        for consistency in [Consistency::Sequential, Consistency::TotalStoreOrder] {
            let setup = Setup {
                consistency,
                ..setup(scripts, 0, 4)
            };
            check::verify(&format!("{}, {name}", consistency.name()), &setup);
        }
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
    let setup = Setup {
        ignores_invalidation: true,
        ..setup(STORE_BUFFERING, 0, 0)
    };
    check::expect_violation("sequential, keeps copies", &setup, SINGLE_WRITER);
}
