//! Simulates the threads of an unmodified process on two to four nodes, with the real directory,
//! caches and futex queues of `plurix-coherence`.
//!
//! The faults are checkpoints, gathering, and the loss of a node, which rolls all threads back.
//! `history.rs` checks sequential consistency, `node.rs` that each page has a single writer, and
//! `home.rs` that pinned and checkpointed memory is current. This file checks that every thread
//! finishes, which also detects lost wake-ups. A [`Mask`] treats each thread as a station.

mod history;
mod home;
mod machine;
mod node;
mod program;

use std::collections::BTreeMap;
use std::fmt;

use plurix_coherence::{
    Cache, Claim, Micros, NodeFutexes, NodeId, ToCache, ToDirectory, Waiter, Wake,
};
use plurix_protocol::Time;
use plurix_wire::mutant;

use crate::oracle::{Violation, require};
use crate::random::RandomStream;
use crate::trace::{EntryKind, Lane, Trace, TraceOptions};
use crate::{CoveragePoint, Mask, Mutant, Options, Random, Report, RunStats, panics};
use history::History;
use home::{Home, Phase};
use machine::{Host, Machine, Page, State, Thread};

const ORACLE: &str = "progress";
/// Maximum time in which no thread completes an operation.
const STALL_MAX: Micros = 1_000_000;

/// A message between the home and a node. Threads are identified by their indices.
#[derive(Debug, Clone)]
enum Message {
    ToCache(ToCache),
    Start,
    Stop,
    /// Lets a thread continue this many operations further on.
    Return(usize, usize),
    Woken(Waiter),
    ToDirectory(ToDirectory),
    Wait(Waiter),
    Wake(usize, Wake),
    Call(usize, u64, u64, Claim),
    Stopped,
}

impl Message {
    fn is_for_node(&self) -> bool {
        matches!(
            self,
            Self::ToCache(_) | Self::Start | Self::Stop | Self::Return(..) | Self::Woken(_)
        )
    }
}

/// Omits the contents of pages.
impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ToCache(ToCache::Grant(it)) => {
                write!(f, "Grant{:x?}", (it.pages, it.access, it.declined))
            }
            Self::ToDirectory(ToDirectory::Released { transfer, .. }) => {
                write!(f, "Released({transfer:x})")
            }
            _ => write!(f, "{self:x?}"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Step(usize),
    Deliver,
    Node(NodeId),
    Call(usize),
    Fault,
}

struct World {
    machine: Machine,
    caches: Vec<Cache>,
    futexes: Vec<NodeFutexes>,
    home: Home,
    /// The messages in flight, by their arrival time and the order in which they were sent.
    messages: BTreeMap<(Micros, u64), (NodeId, Message)>,
    /// The latest arrival time for each node and direction.
    arrivals: BTreeMap<(NodeId, bool), Micros>,
    latency_max: Micros,
    /// Main memory, the history and the threads' positions at the latest checkpoint.
    checkpoint: (BTreeMap<u64, Page>, History, Vec<usize>),
    /// The remaining faults, last first, each with its time and kind. `None` is the loss of a node.
    faults: Vec<(Micros, Option<Claim>)>,
    fault_count: u64,
    trace: Trace,
}

pub(super) fn run(seed: u64, options: &Options, recording: TraceOptions) -> (Report, Trace) {
    let mut world = World::new(seed, &options.mask, recording);
    let failure = panics::catch(|| world.run(&options.mask));
    let report = Report {
        seed,
        mask: options.mask.clone(),
        failure,
        trace_hash: format!("{:016x}", world.trace.hash()),
        virtual_ns: world.machine.now * 1000,
        fault_count: world.fault_count,
        stations: world.machine.threads.len(),
        stats: world.machine.stats,
    };
    (report, world.trace)
}

impl World {
    fn new(seed: u64, mask: &Mask, recording: TraceOptions) -> Self {
        let stream = |number| Random::new(seed, RandomStream::Threads(number));
        let mut plan = stream(0);
        let nodes = plan.within(2..5);
        let count = plan.within(nodes..3 * nodes + 1);
        let thread = |id: u64| {
            let is_active = mask.has_station(id as usize);
            Thread {
                node: 0,
                state: State::Stopped,
                program: program::generate(
                    &mut stream(1),
                    &mut stream(3 + id),
                    [id, count],
                    is_active,
                ),
                position: 0,
                futex: (0, 0),
                is_spinning: false,
            }
        };
        let kinds = [
            Some(Claim::Read),
            Some(Claim::Read),
            Some(Claim::Write),
            Some(Claim::Write),
            None,
        ];
        let faults = (0..plan.below(8)).map(|_| (plan.log_uniform(500..50_000), plan.pick(&kinds)));
        let mut faults = Vec::from_iter(faults);
        faults.sort_by_key(|it| !it.0);
        let mut world = Self {
            machine: Machine {
                now: 0,
                random: stream(2),
                stats: RunStats::default(),
                history: History::default(),
                threads: (0..count).map(thread).collect(),
                hosts: Vec::new(),
                node: 0,
                logical_time: 0,
                progressed_at: 0,
            },
            caches: Vec::new(),
            futexes: Vec::new(),
            home: Home::default(),
            messages: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            latency_max: plan.pick(&[10, 40, 40, 300]),
            checkpoint: (BTreeMap::new(), History::default(), vec![0; count as usize]),
            faults,
            fault_count: 0,
            trace: Trace::new(recording),
        };
        world.restore(nodes as usize);
        world
    }

    /// Starts the threads from the latest checkpoint, on new `nodes`.
    fn restore(&mut self, nodes: usize) {
        let (memory, history, positions) = self.checkpoint.clone();
        (self.home, self.messages) = Default::default();
        (self.home.memory, self.machine.history) = (memory, history);
        self.caches = Vec::from_iter((0..nodes).map(|_| Cache::default()));
        self.futexes = Vec::from_iter((0..nodes).map(|_| NodeFutexes::default()));
        self.machine.hosts = Vec::from_iter((0..nodes).map(|_| Host::default()));
        for (id, it) in self.machine.threads.iter_mut().enumerate() {
            (it.node, it.state, it.position) = (id % nodes, State::Stopped, positions[id]);
        }
        self.broadcast(&Message::Start);
    }

    fn run(&mut self, mask: &Mask) -> Result<(), Violation> {
        while let Some((time, event)) = self.next_event()
            && time < self.machine.progressed_at + STALL_MAX
        {
            self.machine.now = self.machine.now.max(time);
            self.machine.stats.events += 1;
            match event {
                Event::Step(id) => self.machine.step(id)?,
                Event::Deliver => self.deliver()?,
                Event::Node(node) => self.run_node(node, None)?,
                Event::Call(id) => self.advance_call(id)?,
                Event::Fault => self.inject_fault(mask),
            }
            self.settle()?;
        }
        let threads = self.machine.threads.iter().enumerate();
        let unfinished =
            threads.filter_map(|(id, it)| Some((id, it.state, it.program.get(it.position)?)));
        let unfinished = Vec::from_iter(unfinished);
        require!(unfinished.is_empty(), "threads are stuck: {unfinished:x?}");
        require!(
            self.home.phase == Phase::Distributed,
            "the home is stuck in {:?}",
            self.home.phase
        );
        Ok(())
    }

    fn next_event(&self) -> Option<(Micros, Event)> {
        let steps = self
            .machine
            .threads
            .iter()
            .enumerate()
            .filter_map(|(id, it)| match it.state {
                State::Running(time) => Some((time, Event::Step(id))),
                _ => None,
            });
        let nodes = self.machine.hosts.iter().enumerate();
        let nodes = nodes.filter_map(|(node, it)| Some((it.due?, Event::Node(node))));
        let calls = self
            .home
            .calls
            .iter()
            .filter_map(|(id, it)| Some((it.due?, Event::Call(*id))));
        let message = self.messages.keys().next().map(|it| (it.0, Event::Deliver));
        let next = steps.chain(nodes).chain(calls).chain(message).min()?;
        // Restarting the threads would hide a lost wake-up, so a fault needs another pending event.
        let may_inject =
            |it: &&(_, Option<_>)| it.1.is_none() || self.home.phase == Phase::Distributed;
        let fault = self.faults.last().filter(may_inject);
        Some(fault.map_or(next, |it| next.min((it.0, Event::Fault))))
    }

    fn inject_fault(&mut self, mask: &Mask) {
        let (index, kind) = (self.fault_count, self.faults.pop().and_then(|it| it.1));
        self.fault_count += 1;
        if !mask.has_fault(index) || mask.ends_chaos(self.machine.stats.events) {
            return;
        }
        let name = kind.map_or("node loss", |it| ["checkpoint", "gathering"][it as usize]);
        self.trace.record(
            Time(self.machine.now * 1000),
            EntryKind::Fault { index },
            name,
        );
        self.machine.stats.faults += 1;
        *self.machine.stats.faults_by_kind.entry(name).or_default() += 1;
        let Some(claim) = kind else {
            let has_checkpoint = self.checkpoint.2.iter().any(|it| *it > 0);
            self.machine
                .cover(CoveragePoint::ThreadsRestored, has_checkpoint);
            return self.restore((self.caches.len() - 1).max(2));
        };
        self.home.phase = Phase::Stopping(claim, self.caches.len());
        self.broadcast(&Message::Stop);
    }

    fn broadcast(&mut self, message: &Message) {
        (0..self.caches.len()).for_each(|node| self.send(node, message.clone()));
    }

    /// Sends a message to or from `node`. Each direction is FIFO.
    fn send(&mut self, node: NodeId, message: Message) {
        let Machine { now, random, .. } = &mut self.machine;
        let latency_max = self.latency_max * if random.chance(2) { 20 } else { 1 };
        let arrival = self
            .arrivals
            .entry((node, message.is_for_node()))
            .or_default();
        *arrival = (*now + random.within(1..latency_max)).max(*arrival);
        let is_late = matches!(message, Message::Wait(..)) && mutant::triggers(Mutant::LateWaiter);
        let key = (*arrival + 300 * u64::from(is_late), self.machine.tick());
        self.messages.insert(key, (node, message));
    }

    fn deliver(&mut self) -> Result<(), Violation> {
        let Some((_, (node, message))) = self.messages.pop_first() else {
            return Ok(());
        };
        let (time, kind) = (
            Time(self.machine.now * 1000),
            EntryKind::Remark(Lane::Station(node)),
        );
        if message.is_for_node() {
            self.trace.record(time, kind, format_args!("<- {message}"));
            return self.run_node(node, Some(message));
        }
        self.trace.record(time, kind, format_args!("-> {message}"));
        self.receive_at_home(node, message);
        Ok(())
    }
}
