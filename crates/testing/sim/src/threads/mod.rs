//! Simulates the threads of an unmodified process on 2 to 15 nodes, with the real caches,
//! barrier and futex queues of `plurix-coherence`.
//!
//! The faults are checkpoints, gathering, evictions, and the loss of a node, which rolls all
//! threads back. `history.rs` checks sequential consistency, `node.rs` that each page has a single
//! writer and that no barrier opens early, and `home.rs` that pinned and checkpointed memory is
//! current. This file checks that every thread finishes, which also detects lost wake-ups. A
//! [`Mask`] treats each thread as a station.

mod history;
mod home;
mod machine;
mod node;
mod program;

use std::collections::BTreeMap;
use std::fmt;

use plurix_coherence::{
    Claim, Contents, FutexMessage, MEMORY, Micros, NodeId, Outcome, Ownership, Pages, Waiter,
};
use plurix_protocol::Time;

use crate::oracle::{Result, require};
use crate::random::RandomStream;
use crate::trace::Trace;
use crate::{CoveragePoint, Mask, Options, Random, Report, RunStats, panics};
use history::History;
use home::{Checkpoint, Home, Phase};
use machine::{Host, Machine, State, Thread};
use node::Node;

const ORACLE: &str = "progress";
/// Maximum time in which no thread completes an operation.
const STALL_MAX: Micros = 1_000_000;

/// A message between the home, which has the id [`MEMORY`], and the nodes. Threads are identified
/// by their indices.
#[derive(Debug, Clone)]
enum Message {
    /// These three have the sender's round.
    Pages(u64, plurix_coherence::Message),
    Barrier(u64, plurix_coherence::Phase),
    Futex(u64, FutexMessage),
    /// Starts a round with this number and phase. The flag is set if the caches are new.
    Start(u64, plurix_coherence::Phase, bool),
    Stop,
    Return(usize),
    Freeze,
    Save(Vec<Pages>),
    SendSaved,
    Call(usize, u64, u64, Claim),
    Stopped(Vec<Waiter>, Vec<(Waiter, Outcome)>),
    Owned(Ownership),
    Saved(Option<Contents>),
}

/// Omits the contents of pages.
impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pages(_, plurix_coherence::Message::Supply(it)) => {
                write!(f, "Supply{:x?}", (it.pages, it.access, it.ownership))
            }
            Self::Saved(Some(it)) => write!(f, "Saved({:x?})", it.pages),
            _ => write!(f, "{self:x?}"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Checkpoint,
    Gathering,
    Eviction,
    NodeLoss,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Step(usize),
    Deliver,
    Node(NodeId),
    Home,
    Call(usize),
    Fault,
}

struct World {
    machine: Machine,
    nodes: Vec<Node>,
    home: Home,
    /// The messages in flight with their senders and receivers, by their arrival time and the order
    /// in which they were sent.
    messages: BTreeMap<(Micros, u64), (NodeId, NodeId, Message)>,
    /// The latest arrival time for each sender and receiver.
    arrivals: BTreeMap<(NodeId, NodeId), Micros>,
    latency_max: Micros,
    checkpoint: Checkpoint,
    /// The remaining faults with their times, last first.
    faults: Vec<(Micros, Fault)>,
    trace: Trace,
}

pub(super) fn run(seed: u64, options: &Options) -> Report {
    let mut world = World::new(seed, options);
    Report {
        failure: panics::catch(|| world.run(&options.mask)),
        trace: world.trace,
        stations: world.machine.threads.len(),
        stats: world.machine.stats,
    }
}

impl World {
    fn new(seed: u64, options: &Options) -> Self {
        let stream = |number| Random::nth(seed, RandomStream::Threads, number);
        let mut plan = stream(0);
        let nodes = plan.pick(&[2, 2, 3, 3, 4, 7, 9, 15]);
        let count = plan.within(nodes..(3 * nodes).min(16) + 1);
        let thread = |id: u64| {
            let is_active = options.mask.has_station(id as usize);
            let plan = &mut stream(1);
            let random = &mut stream(3 + id);
            Thread {
                program: program::generate(plan, random, [id, count], is_active),
                ..Thread::default()
            }
        };
        let kinds = [
            Fault::Checkpoint,
            Fault::Checkpoint,
            Fault::Checkpoint,
            Fault::Gathering,
            Fault::Eviction,
            Fault::Eviction,
            Fault::NodeLoss,
        ];
        let faults =
            (0..plan.below(12)).map(|_| (plan.log_uniform(500..50_000), plan.pick(&kinds)));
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
                is_learning: false,
                progressed_at: 0,
            },
            nodes: Vec::new(),
            home: Home::default(),
            messages: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            latency_max: plan.pick(&[10, 40, 40, 300]),
            checkpoint: Checkpoint {
                positions: vec![(0, 0, 0); count as usize],
                ..Checkpoint::default()
            },
            faults,
            trace: Trace::new(options),
        };
        world.restore(nodes as usize);
        world
    }

    /// Starts the threads from the latest checkpoint, on new `nodes`.
    fn restore(&mut self, nodes: usize) {
        let saved = self.checkpoint.clone();
        (self.home, self.messages) = Default::default();
        self.home.memory.pages = saved.memory;
        self.machine.history = saved.history;
        self.nodes = Vec::from_iter((0..nodes).map(|_| Node::default()));
        self.machine.hosts = Vec::from_iter((0..nodes).map(|_| Host::default()));
        for (id, it) in self.machine.threads.iter_mut().enumerate() {
            (it.node, it.state) = (id % nodes, State::Stopped);
            (it.position, it.phase, it.target) = saved.positions[id];
        }
        self.start_round(true);
    }

    fn run(&mut self, mask: &Mask) -> Result<()> {
        while let Some((time, event)) = self.next_event()
            && time < self.machine.progressed_at + STALL_MAX
        {
            self.machine.now = self.machine.now.max(time);
            self.machine.stats.events += 1;
            match event {
                Event::Step(id) => self.machine.step(id)?,
                Event::Deliver => self.deliver()?,
                Event::Node(node) => self.run_node(node, None)?,
                Event::Home => {}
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
        let phase = self.home.phase;
        require!(self.home.is_quiet(), "the home is stuck in {phase:?}");
        Ok(())
    }

    fn next_event(&self) -> Option<(Micros, Event)> {
        let threads = self.machine.threads.iter().enumerate();
        let steps = threads.filter_map(|(id, it)| match it.state {
            State::Running(time) => Some((time, Event::Step(id))),
            _ => None,
        });
        let nodes = self.machine.hosts.iter().enumerate();
        let nodes = nodes.filter_map(|(node, it)| Some((it.due?, Event::Node(node as NodeId))));
        let nodes = nodes.chain(self.home.due.map(|it| (it, Event::Home)));
        let calls = self.home.calls.iter();
        let calls = calls.filter_map(|(id, it)| Some((it.due?, Event::Call(*id))));
        let message = self.messages.keys().next().map(|it| (it.0, Event::Deliver));
        let next = steps.chain(nodes).chain(calls).chain(message).min()?;
        // Restarting the threads would hide a lost wake-up, so a fault needs another pending event.
        let may_inject = |it: &&(_, Fault)| {
            matches!(it.1, Fault::Eviction | Fault::NodeLoss) || self.home.is_quiet()
        };
        let fault = self.faults.last().filter(may_inject);
        Some(fault.map_or(next, |it| next.min((it.0, Event::Fault))))
    }

    fn inject_fault(&mut self, mask: &Mask) {
        let (stats, fault) = (&mut self.machine.stats, self.faults.pop());
        let index = stats.next_fault(mask);
        let (Some(index), Some((_, kind)), false) = (index, fault, mask.ends_chaos(stats.events))
        else {
            return;
        };
        stats.count_fault(kind);
        let text = format_args!("FAULT {index}: {kind:?}");
        self.trace.note(Time(self.machine.now * 1000), text);
        let count = self.nodes.len();
        match kind {
            Fault::Checkpoint | Fault::Gathering => {
                self.home.phase = Phase::Stopping(kind == Fault::Gathering, count);
                self.broadcast(&Message::Stop);
            }
            Fault::Eviction => {
                let random = &mut self.machine.random;
                let node = random.below(count as u64) as usize;
                let target = (node + random.within(1..count as u64) as usize) % count;
                let bytes = random.log_uniform(1..1 << 22) as usize;
                let shed = self.nodes[node].cache.shed(bytes, Some(target as NodeId));
                self.machine.cover(CoveragePoint::PagesEvicted, shed > 0);
                self.machine.hosts[node].due = Some(self.machine.now);
            }
            Fault::NodeLoss => {
                let has_checkpoint = self.checkpoint.positions.iter().any(|it| it.0 > 0);
                (self.machine).cover(CoveragePoint::ThreadsRestored, has_checkpoint);
                self.restore((count - 1).max(2));
            }
        }
    }

    fn broadcast(&mut self, message: &Message) {
        (0..self.nodes.len() as NodeId).for_each(|node| self.send(MEMORY, node, message.clone()));
    }

    /// Sends a message. Those from one sender to one receiver arrive in order.
    fn send(&mut self, sender: NodeId, receiver: NodeId, message: Message) {
        let Machine { now, random, .. } = &mut self.machine;
        let latency_max = self.latency_max * if random.chance(2) { 20 } else { 1 };
        let arrival = self.arrivals.entry((sender, receiver)).or_default();
        *arrival = (*now + random.within(1..latency_max)).max(*arrival);
        let key = (*arrival, self.machine.tick());
        self.messages.insert(key, (sender, receiver, message));
    }

    fn deliver(&mut self) -> Result<()> {
        let Some((_, (sender, receiver, message))) = self.messages.pop_first() else {
            return Ok(());
        };
        let text = format_args!("{sender} -> {receiver} {message}");
        (self.trace).record(Time(self.machine.now * 1000), (sender, receiver), text);
        match receiver {
            MEMORY => self.receive_at_home(sender, message),
            _ => self.run_node(receiver, Some((sender, message))),
        }
    }
}
