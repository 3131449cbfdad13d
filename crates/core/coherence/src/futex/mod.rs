//! The wait queues of `futex(2)` for the threads of all nodes, and barriers that use them.
//!
//! A hash of its address selects the node that *manages* a futex. A node compares the futex word in
//! its own cache, and then adds the waiter both to its own queue and to the manager's. A wake-up
//! goes to the waiters of the same node first, without waiting for the manager (after Dice, Marathe
//! and Shavit, "Lock cohorting", PPoPP 2012).
//!
//! ```text
//!   node ── Wait, Wake or Arrive ──► manager ── Woken ──► nodes of the waiters
//!     ▲                                 │
//!     └──── Done, with the same list ───┘
//! ```
//!
//! **Invariants**
//! 1. No wake-up is lost, although a thread may wake spuriously.
//!    - A thread on another node can change the word only after this node has given up its copy,
//!      which it [pins](crate::Cache::pin) until the manager has confirmed the waiter.
//!    - If a node and the manager wake the same waiter concurrently, the node ignores the manager's
//!      message, and the manager wakes the remaining waiters instead.
//! 2. A node stops only when its requests are done. The [ended waits](Futexes::stop) of all nodes
//!    therefore include each `Woken` that is still in flight.
//! 3. A barrier releases exactly as many threads as its count. Its arrivals never share a queue
//!    with ordinary waiters, which have entered the barrier through memory.

use std::collections::{BTreeMap, VecDeque};

use plurix_wire::mutant::{self, Mutant};
use serde::{Deserialize, Serialize};

use crate::{Micros, NodeId, PinId, ThreadId};

/// One in this many wake-ups is left to the manager, so that other nodes' waiters do not starve.
const FAIRNESS_PERIOD: u64 = 64;
/// Maximum time for which an arrival at a barrier waits for the node's other threads.
const COMBINING_TIME: Micros = 1000;

/// One wait of a thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiter {
    /// The thread.
    pub thread: ThreadId,
    node: NodeId,
    /// Distinguishes this wait from the thread's other ones in the same round.
    ticket: u64,
    address: u64,
    /// Only a wake-up that shares a bit with this mask applies. It is zero at a barrier.
    bitset: u32,
}

/// How a futex call has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Another thread has ended the wait.
    Woken {
        /// Whether it has woken only one waiter, as unlocking does.
        is_lock: bool,
        /// Whether the wake-up has come through the manager.
        is_managed: bool,
    },
    /// The wait has reached its deadline.
    TimedOut,
    /// The call has woken this many waiters.
    Woke(usize),
    /// The barrier has opened. The flag is set for one of its threads.
    Passed(bool),
    /// The thread has not entered the barrier, because another one may have done so through memory.
    Refused,
}

/// A message between the [`Futexes`] of two nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FutexMessage {
    /// Adds a waiter to the manager's queue.
    Wait(Waiter),
    /// Wakes waiters in the manager's queue.
    Wake {
        /// The address and the bitset that select the waiters.
        futex: (u64, u32),
        /// The waiters that the node has resumed itself.
        resumed: Vec<Waiter>,
        /// Maximum number of further waiters.
        remaining: usize,
    },
    /// Adds threads to a barrier with this count.
    Arrive(Vec<Waiter>, usize),
    /// Ends waits of the receiver's threads.
    Woken(Vec<(Waiter, Outcome)>),
    /// Confirms the oldest request of the receiver, with the waits that it has ended.
    Done(Vec<(Waiter, Outcome)>),
}

/// An action for the driver of [`Futexes`].
#[derive(Debug)]
pub enum FutexCommand {
    /// Send this message, after those that the cache has queued.
    Send(NodeId, FutexMessage),
    /// Release the pin of a wait.
    Unpin(PinId),
    /// Let a thread return from its call.
    Resume(ThreadId, Outcome),
}

/// What follows the answer to a request.
#[derive(Debug)]
enum Pending {
    Nothing,
    Unpin(PinId),
    /// The thread has woken the first number of waiters, and may wake the second one.
    Resume(ThreadId, usize, usize),
}

/// The waiters by address, oldest first.
#[derive(Debug, Default)]
struct Queues(BTreeMap<u64, Vec<Waiter>>);

impl Queues {
    fn push(&mut self, waiter: Waiter) {
        self.0.entry(waiter.address).or_default().push(waiter);
    }

    /// Removes and returns up to `count` waiters at `address` that match `filter`.
    fn take(&mut self, address: u64, count: usize, filter: impl Fn(Waiter) -> bool) -> Vec<Waiter> {
        let mut queue = self.0.remove(&address).unwrap_or_default();
        let taken = Vec::from_iter(queue.extract_if(.., |it| filter(*it)).take(count));
        self.0
            .extend((!queue.is_empty()).then_some((address, queue)));
        taken
    }

    fn remove(&mut self, waiter: Waiter) -> bool {
        !self.take(waiter.address, 1, |it| it == waiter).is_empty()
    }
}

/// One node's waiters, and the futexes that it manages. It lasts until the threads of all nodes
/// have stopped.
#[derive(Debug, Default)]
pub struct Futexes {
    id: NodeId,
    nodes: NodeId,
    local: Queues,
    managed: Queues,
    deadlines: BTreeMap<ThreadId, (Micros, Waiter)>,
    /// The unanswered requests to each manager, oldest first.
    pending: BTreeMap<NodeId, VecDeque<Pending>>,
    /// The latest wait of each thread that a request of this node has ended.
    ended: BTreeMap<(NodeId, ThreadId), (Waiter, Outcome)>,
    /// The arrivals at a barrier that have not been sent, with its count and their deadline.
    combining: Option<(Vec<Waiter>, usize, Micros)>,
    /// Number of the node's threads that have passed the latest barrier.
    participants: usize,
    waits: u64,
    wakes: u64,
    commands: VecDeque<FutexCommand>,
}

impl Futexes {
    /// Creates the state of node `id`, which is less than `nodes`.
    #[must_use]
    pub fn new(id: NodeId, nodes: NodeId) -> Self {
        Self {
            id,
            nodes,
            ..Self::default()
        }
    }

    /// Returns which of the `nodes` manages the futex at `address`.
    #[must_use]
    pub fn manager(address: u64, nodes: NodeId) -> NodeId {
        // Fibonacci hashing spreads the locks of an array, whatever their distance.
        let hash = address.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        ((hash * u64::from(nodes)) >> 32) as NodeId
    }

    /// Returns the next action.
    pub fn poll(&mut self) -> Option<FutexCommand> {
        self.commands.pop_front()
    }

    fn add_waiter(&mut self, thread: ThreadId, (address, bitset): (u64, u32)) -> Waiter {
        self.waits += 1;
        let waiter = Waiter {
            thread,
            node: self.id,
            ticket: self.waits,
            address,
            bitset,
        };
        self.local.push(waiter);
        waiter
    }

    /// Lets `thread` wait on the `futex` with this address and nonzero bitset. The `pin` must hold
    /// the page in which the driver has compared the word.
    pub fn wait(
        &mut self,
        thread: ThreadId,
        futex: (u64, u32),
        deadline: Option<Micros>,
        pin: PinId,
    ) {
        let waiter = self.add_waiter(thread, futex);
        (self.deadlines).extend(deadline.map(|it| (thread, (it, waiter))));
        self.request(futex.0, FutexMessage::Wait(waiter), Pending::Unpin(pin));
    }

    /// Lets `thread` wake up to `count` waiters of the `futex` with this address and bitset.
    pub fn wake(&mut self, thread: ThreadId, futex: (u64, u32), count: usize) {
        self.wakes += 1;
        let is_local = !self.wakes.is_multiple_of(FAIRNESS_PERIOD);
        let resumed = (self.local).take(futex.0, count, |it| is_local && it.bitset & futex.1 != 0);
        let (is_lock, is_managed) = (count == 1, false);
        for it in &resumed {
            let woken = Outcome::Woken {
                is_lock,
                is_managed,
            };
            self.resume(it.thread, woken);
        }
        let (remaining, mut pending) = (count - resumed.len(), Pending::Nothing);
        match remaining {
            0 => self.resume(thread, Outcome::Woke(count)),
            _ => pending = Pending::Resume(thread, resumed.len(), remaining),
        }
        let wake = FutexMessage::Wake {
            futex,
            resumed,
            remaining,
        };
        self.request(futex.0, wake, pending);
    }

    /// Wakes all waiters at `address`, whose word a system call has changed. Only the futex's
    /// [manager](Self::manager) can do so.
    pub fn wake_all(&mut self, address: u64) {
        let woken = self.managed.take(address, usize::MAX, |it| it.bitset != 0);
        self.notify(&with_outcome(woken, false));
    }

    /// Lets `thread` wait until `count` threads have arrived at the barrier at `address`.
    pub fn arrive(&mut self, thread: ThreadId, address: u64, count: usize, now: Micros) {
        if (self.combining.as_ref()).is_some_and(|it| (it.0[0].address, it.1) != (address, count)) {
            self.send_arrivals();
        }
        let waiter = self.add_waiter(thread, (address, 0));
        let empty = (Vec::new(), count, now + COMBINING_TIME);
        let (arrivals, ..) = self.combining.get_or_insert(empty);
        arrivals.push(waiter);
        // Earlier arrivals count too, so that the last thread never waits for the deadline.
        if self.local.0[&address].len() >= self.participants.min(count) {
            self.send_arrivals();
        }
    }

    fn send_arrivals(&mut self) {
        if let Some((arrivals, count, _)) = self.combining.take() {
            let address = arrivals[0].address;
            self.request(
                address,
                FutexMessage::Arrive(arrivals, count),
                Pending::Nothing,
            );
        }
    }

    /// Does the work that is due, and returns when to call this again.
    pub fn advance(&mut self, now: Micros) -> Option<Micros> {
        let expired = self.deadlines.values().filter(|it| it.0 <= now);
        for waiter in Vec::from_iter(expired.map(|it| it.1)) {
            // An earlier timeout may have woken all waiters.
            if self.local.remove(waiter) {
                self.resume(waiter.thread, Outcome::TimedOut);
                let wake = FutexMessage::Wake {
                    futex: (waiter.address, 0),
                    resumed: vec![waiter],
                    remaining: 0,
                };
                self.request(waiter.address, wake, Pending::Nothing);
            }
        }
        if self.combining.as_ref().is_some_and(|it| it.2 <= now) {
            self.send_arrivals();
        }
        let deadlines = self.deadlines.values().map(|it| it.0);
        deadlines
            .chain(self.combining.as_ref().map(|it| it.2))
            .min()
    }

    /// Returns whether a request is unanswered, so that the threads cannot [stop](Self::stop) yet.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.pending.values().any(|it| !it.is_empty())
    }

    /// Forgets the node's waiters, because the threads leave it. The node remains a manager.
    ///
    /// Returns those waiters, and the waits that the node's requests have ended. A thread whose
    /// wait is in the second list of any node must continue with that outcome. The others repeat
    /// their calls.
    pub fn stop(&mut self) -> (Vec<Waiter>, Vec<(Waiter, Outcome)>) {
        (self.deadlines, self.combining) = Default::default();
        let waiters = std::mem::take(&mut self.local).0.into_values().flatten();
        let ended = std::mem::take(&mut self.ended).into_values();
        let is_kept = |_: &_| !mutant::triggers(Mutant::LoseWakeAtStop);
        (waiters.collect(), ended.filter(is_kept).collect())
    }

    /// Handles a message from another node.
    pub fn receive(&mut self, sender: NodeId, message: FutexMessage) {
        let ended = match message {
            FutexMessage::Woken(ended) => return self.on_woken(&ended),
            FutexMessage::Done(ended) => return self.on_done(sender, ended),
            FutexMessage::Wait(waiter) => {
                self.managed.push(waiter);
                self.refuse_arrivals(waiter.address)
            }
            FutexMessage::Wake {
                futex,
                resumed,
                remaining,
            } => self.on_wake(futex, &resumed, remaining),
            FutexMessage::Arrive(arrivals, count) => self.on_arrivals(arrivals, count),
        };
        self.notify(&ended);
        self.send(sender, FutexMessage::Done(ended));
    }

    fn on_wake(
        &mut self,
        (address, bitset): (u64, u32),
        resumed: &[Waiter],
        remaining: usize,
    ) -> Vec<(Waiter, Outcome)> {
        let crossed = resumed.iter().filter(|it| !self.managed.remove(**it));
        let (count, bitset) = match crossed.count() {
            1.. if !mutant::triggers(Mutant::LoseCrossedWake) => (usize::MAX, u32::MAX),
            _ => (remaining, bitset),
        };
        let woken = (self.managed).take(address, count, |it| it.bitset & bitset != 0);
        with_outcome(woken, resumed.len() + remaining == 1)
    }

    fn on_arrivals(&mut self, arrivals: Vec<Waiter>, count: usize) -> Vec<(Waiter, Outcome)> {
        let Some(address) = arrivals.first().map(|it| it.address) else {
            return Vec::new();
        };
        arrivals.into_iter().for_each(|it| self.managed.push(it));
        if self.managed.0[&address].iter().any(|it| it.bitset != 0) {
            return self.refuse_arrivals(address);
        }
        let (waiting, count) = (self.managed.0[&address].len(), count.max(1));
        let passed = (self.managed).take(address, waiting - waiting % count, |_| true);
        let outcomes = (1..).map(|it: usize| Outcome::Passed(it.is_multiple_of(count)));
        passed.into_iter().zip(outcomes).collect()
    }

    fn refuse_arrivals(&mut self, address: u64) -> Vec<(Waiter, Outcome)> {
        let is_refused = |it: Waiter| it.bitset == 0 && !mutant::triggers(Mutant::MixBarrierPaths);
        let refused = self.managed.take(address, usize::MAX, is_refused);
        Vec::from_iter(refused.into_iter().map(|it| (it, Outcome::Refused)))
    }

    /// Sends each node one message with the waits of its threads that have `ended`.
    fn notify(&mut self, ended: &[(Waiter, Outcome)]) {
        let mut by_node: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        (ended.iter()).for_each(|it| by_node.entry(it.0.node).or_default().push(*it));
        (by_node.into_iter()).for_each(|(node, it)| self.send(node, FutexMessage::Woken(it)));
    }

    fn on_woken(&mut self, ended: &[(Waiter, Outcome)]) {
        if let [(_, Outcome::Passed(_)), ..] = ended {
            self.participants = ended.len();
        }
        for (waiter, outcome) in ended {
            if self.local.remove(*waiter) {
                self.resume(waiter.thread, *outcome);
            }
        }
    }

    fn on_done(&mut self, manager: NodeId, ended: Vec<(Waiter, Outcome)>) {
        match self.pending.entry(manager).or_default().pop_front() {
            Some(Pending::Unpin(pin)) => self.commands.push_back(FutexCommand::Unpin(pin)),
            Some(Pending::Resume(thread, woken, remaining)) => {
                self.resume(thread, Outcome::Woke(woken + ended.len().min(remaining)));
            }
            Some(Pending::Nothing) | None => {}
        }
        for it in ended {
            // The answers of two managers can overtake each other.
            let known = self.ended.entry((it.0.node, it.0.thread)).or_insert(it);
            *known = std::cmp::max_by_key(*known, it, |it| it.0.ticket);
        }
    }

    fn resume(&mut self, thread: ThreadId, outcome: Outcome) {
        self.deadlines.remove(&thread);
        (self.commands).push_back(FutexCommand::Resume(thread, outcome));
    }

    fn request(&mut self, address: u64, message: FutexMessage, pending: Pending) {
        let manager = Self::manager(address, self.nodes);
        self.pending.entry(manager).or_default().push_back(pending);
        self.send(manager, message);
    }

    fn send(&mut self, node: NodeId, message: FutexMessage) {
        match node == self.id {
            true => self.receive(node, message),
            false => self.commands.push_back(FutexCommand::Send(node, message)),
        }
    }
}

fn with_outcome(woken: Vec<Waiter>, is_lock: bool) -> Vec<(Waiter, Outcome)> {
    let is_managed = true;
    let outcome = Outcome::Woken {
        is_lock,
        is_managed,
    };
    Vec::from_iter(woken.into_iter().map(|it| (it, outcome)))
}
