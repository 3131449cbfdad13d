//! The model of a team: a few stations with one scripted worker each, under all interleavings of
//! messages and worker steps, with a team crash possible at any point.
//!
//! ```text
//!   run a step ──► store, load, lock, barrier ──► messages ──► deliver one, on any channel
//!   crash ──► all stations and messages in flight are lost; a new team starts
//! ```
//!
//! Two states are equal if all stations have the same `Debug` output.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use plurix_protocol::Time;
use plurix_protocol::team::{Access, BarrierKind, Command, Peer, Region, Settings, View};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::ToPeer;
use plurix_wire::{PageNumber, Rank, SyncId};

use crate::check::{Checkable, Coverage, require};
use crate::mock_view::{self, MockView};

const NO_ERROR: &str = "correct stations accept each other's messages";
pub(crate) const VALUES: &str = "a load returns the latest store";
const NO_DEADLOCK: &str = "every worker finishes";
const BARRIERS: &str = "no worker leaves a barrier before all have arrived";
const LOCKS: &str = "a lock has at most one holder";

const LOCK: SyncId = SyncId(0);
/// Number of one-byte variables. They are spread round-robin over the pages of the region.
const VARIABLES: usize = 4;

/// An atomic operation of a worker. Variables are given by their indices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Op {
    Load(usize),
    LoadAll,
    Store(usize, u8),
    /// Increments a variable.
    Add(usize),
    /// Copies the second variable to the first in one instruction, which needs both pages.
    Transfer(usize, usize),
    Acquire,
    Release,
    Barrier,
}

impl Op {
    /// Returns the variables that the operation touches, and the access that it needs to each.
    fn required_access(self) -> Vec<(usize, Access)> {
        match self {
            Self::Load(from) => vec![(from, Access::Read)],
            Self::LoadAll => (0..VARIABLES).map(|from| (from, Access::Read)).collect(),
            Self::Store(to, _) | Self::Add(to) => vec![(to, Access::Write)],
            Self::Transfer(to, from) => vec![(to, Access::Write), (from, Access::Read)],
            Self::Acquire | Self::Release | Self::Barrier => Vec::new(),
        }
    }
}

/// An injected bug: returns the access that the receiver of a message wrongly retains.
type Bug = fn(&ToPeer) -> Option<(PageRange, Access)>;

/// The scripts, settings and bounds of a model.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) scripts: Vec<Vec<Op>>,
    pub(crate) settings: Settings,
    pub(crate) region: Region,
    pub(crate) crashes: u8,
    /// States with more revocations than this are not explored. Without a limit, revocations are
    /// not counted.
    pub(crate) max_revocations: Option<u8>,
    /// Whether time advances when no other step is possible.
    pub(crate) has_clock: bool,
    /// Checks the invariants of the consistency model for one page.
    pub(crate) check_page: fn(&[&Peer<MockView>], PageNumber),
    pub(crate) bug: Option<Bug>,
    pub(crate) coverage: Arc<Coverage>,
}

impl Setup {
    /// Returns the page of a variable. Its offset in the page is its index.
    fn page_of(&self, variable: usize) -> PageNumber {
        PageNumber(variable as u32 % self.region.range.count)
    }
}

/// A station and the progress of its worker.
#[derive(Debug, Clone)]
struct Station {
    peer: Peer<MockView>,
    /// Index of the next operation in the script.
    pc: usize,
    /// Number of barriers at which the worker has arrived.
    arrivals: u64,
    is_blocked: bool,
    has_lock: bool,
}

impl Hash for Station {
    fn hash<H: Hasher>(&self, state: &mut H) {
        format!("{self:?}").hash(state);
    }
}

/// A global state of the model.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Team {
    stations: Vec<Station>,
    /// The messages in flight, by sender and receiver. No queue is empty.
    channels: BTreeMap<(Rank, Rank), VecDeque<ToPeer>>,
    /// The reference memory: the value last stored to each variable.
    values: [u8; VARIABLES],
    /// Number of times that a page was revoked from a worker that was about to use it.
    revocations: u8,
    crashes: u8,
}

/// A transition of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Run(usize),
    Deliver(Rank, Rank),
    /// Advances time to the earliest timeout of any station.
    Wait(Time),
    Crash,
}

impl Team {
    fn new(setup: &Setup, crashes: u8) -> Self {
        let size = setup.scripts.len() as u16;
        let station = |rank| Station {
            peer: mock_view::station((rank, size), setup.settings.clone(), setup.region.clone()),
            pc: 0,
            arrivals: 0,
            is_blocked: false,
            has_lock: false,
        };
        Self {
            stations: (0..size).map(station).collect(),
            crashes,
            ..Self::default()
        }
    }

    fn next_op(&self, setup: &Setup, index: usize) -> Option<Op> {
        setup.scripts[index].get(self.stations[index].pc).copied()
    }

    fn is_done(&self, setup: &Setup) -> bool {
        (0..self.stations.len()).all(|index| self.next_op(setup, index).is_none())
    }

    /// Runs a worker's next operation if all its pages are accessible. Otherwise the worker faults
    /// and retries later.
    fn run(&mut self, setup: &Setup, index: usize) {
        let op = self.next_op(setup, index).expect("the worker is not done");
        let station = &mut self.stations[index];
        for (variable, required) in op.required_access() {
            let (peer, page) = (&mut station.peer, setup.page_of(variable));
            if peer.view().access(page) < required && !peer.access(page, required).expect(NO_ERROR)
            {
                station.is_blocked = true;
                return;
            }
        }
        if self.missing_pages(setup, index) == 0 {
            self.execute(setup, index, op);
        }
    }

    fn execute(&mut self, setup: &Setup, index: usize, op: Op) {
        let station = &mut self.stations[index];
        let load = |variable| {
            let found = station.peer.view().load(setup.page_of(variable), variable);
            require(found == Some(self.values[variable]), VALUES);
            self.values[variable]
        };
        let mut store = None;
        match op {
            Op::Load(from) => _ = load(from),
            Op::LoadAll => (0..VARIABLES).for_each(|from| _ = load(from)),
            Op::Store(to, value) => store = Some((to, value)),
            Op::Add(to) => store = Some((to, load(to) + 1)),
            Op::Transfer(to, from) => store = Some((to, load(from))),
            Op::Acquire => {
                station.has_lock = station.peer.acquire(LOCK).expect(NO_ERROR);
                station.is_blocked = !station.has_lock;
            }
            Op::Release => {
                station.has_lock = false;
                station.peer.unlock(LOCK).expect(NO_ERROR);
            }
            Op::Barrier => {
                let earlier = setup.scripts[index][..station.pc].iter();
                let passed = earlier.filter(|op| **op == Op::Barrier).count() as u64;
                if station.arrivals == passed {
                    station.arrivals += 1;
                    let arrived = station.peer.arrive(None, BarrierKind::WithinPhase);
                    arrived.expect(NO_ERROR);
                }
                station.is_blocked = station.peer.interval().0 == passed;
            }
        }
        if let Some((to, value)) = store {
            assert!(station.peer.view_mut().store(setup.page_of(to), to, value));
            self.values[to] = value;
        }
        station.pc += usize::from(!station.is_blocked);
    }

    /// Returns how many accesses of a worker's next operation would fault.
    fn missing_pages(&self, setup: &Setup, index: usize) -> usize {
        let view = self.stations[index].peer.view();
        let op = self.next_op(setup, index);
        let needs = op.into_iter().flat_map(Op::required_access);
        let unmet = needs.filter(|(variable, it)| view.access(setup.page_of(*variable)) < *it);
        unmet.count()
    }

    fn deliver(&mut self, setup: &Setup, from: Rank, to: Rank) {
        let queue = self.channels.get_mut(&(from, to));
        let message = queue
            .and_then(VecDeque::pop_front)
            .expect("it is in flight");
        self.channels.retain(|_, queue| !queue.is_empty());
        let retained = setup.bug.and_then(|bug| bug(&message));
        let index = usize::from(to.0);
        let missing = self.missing_pages(setup, index);
        let station = &mut self.stations[index];
        station.peer.handle(from, message).expect(NO_ERROR);
        station.is_blocked = false;
        if let Some((range, access)) = retained {
            station.peer.view_mut().set_access(range, access);
        }
        if setup.max_revocations.is_some() && self.missing_pages(setup, index) > missing {
            self.revocations += 1;
        }
    }

    fn send_messages(&mut self, setup: &Setup) {
        for Station { peer, .. } in &mut self.stations {
            while let Some(Command::Send(to, message)) = peer.poll() {
                setup.coverage.record_peer_message(&message);
                let queue = self.channels.entry((peer.rank(), to)).or_default();
                queue.push_back(message);
            }
        }
    }

    fn check_state(&self, setup: &Setup) {
        let stations = || self.stations.iter();
        let opened = stations().map(|it| it.peer.interval().0).max();
        require(opened <= stations().map(|it| it.arrivals).min(), BARRIERS);
        require(stations().filter(|it| it.has_lock).count() <= 1, LOCKS);
        let peers: Vec<_> = stations().map(|it| &it.peer).collect();
        for page in setup.region.range.pages() {
            (setup.check_page)(&peers, page);
        }
        let is_live = self.is_done(setup) || !setup.enabled_steps(self).is_empty();
        require(is_live, NO_DEADLOCK);
    }
}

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
        let may_run = (0..team.stations.len()).filter(|&index| {
            !team.stations[index].is_blocked && team.next_op(self, index).is_some()
        });
        let mut steps: Vec<Step> = may_run.map(Step::Run).collect();
        let busy = team.channels.keys();
        steps.extend(busy.map(|&(from, to)| Step::Deliver(from, to)));
        if steps.is_empty() && self.has_clock {
            let next = team.stations.iter().map(|it| it.peer.next_timeout()).min();
            steps.extend(next.filter(|time| *time < Time(u64::MAX)).map(Step::Wait));
        }
        steps.extend((team.crashes > 0).then_some(Step::Crash));
        steps
    }

    fn apply(&self, team: &mut Team, step: Step) {
        match step {
            Step::Run(index) => team.run(self, index),
            Step::Deliver(from, to) => team.deliver(self, from, to),
            Step::Wait(now) => {
                for station in &mut team.stations {
                    station.peer.tick(now).expect(NO_ERROR);
                }
            }
            Step::Crash => *team = Team::new(self, team.crashes - 1),
        }
        team.send_messages(self);
        team.check_state(self);
    }

    fn coverage(&self) -> &Coverage {
        &self.coverage
    }

    fn is_within_bounds(&self, team: &Team) -> bool {
        self.max_revocations
            .is_none_or(|max| team.revocations <= max)
    }
}
