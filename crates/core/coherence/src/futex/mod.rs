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

mod manager;
mod queues;

use std::collections::{BTreeMap, VecDeque};

use plurix_wire::mutant::{self, Mutant};
use serde::{Deserialize, Serialize};

use crate::{Micros, NodeId, PinId, ThreadId};
use manager::Manager;
use queues::Queues;

/// One in this many wake-ups is left to the manager, so that other nodes' waiters do not starve.
const FAIRNESS_PERIOD: u64 = 64;
/// Maximum time for which an arrival at a barrier waits for the node's other threads.
const COMBINING_TIME: Micros = 1000;
/// The bitset that matches no other. It marks a barrier arrival, or a wake-up that selects none.
const EMPTY_BITSET: u32 = 0;

/// Selects the waiters of a futex.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Futex {
    /// The address of the futex word.
    pub address: u64,
    /// A wake-up applies to the waiters whose bitset shares a bit with its own.
    pub bitset: u32,
}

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

impl Waiter {
    /// Returns whether the thread waits at a barrier instead of for a wake-up.
    fn is_arrival(self) -> bool {
        self.bitset == EMPTY_BITSET
    }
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
    /// The barrier has opened.
    Passed {
        /// Set for exactly one of its threads.
        is_serial: bool,
    },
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
        /// Selects the waiters.
        futex: Futex,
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
    /// The wake call of `thread` returns. It has woken some waiters on its own node, and the
    /// manager may wake the `remaining` number.
    Resume {
        thread: ThreadId,
        woken_locally: usize,
        remaining: usize,
    },
}

/// A wait that ends at its deadline.
#[derive(Debug, Clone, Copy)]
struct TimedWait {
    waiter: Waiter,
    deadline: Micros,
}

/// Arrivals at one barrier, which the node collects to send them in one message.
#[derive(Debug)]
struct Combining {
    address: u64,
    /// Number of threads that the barrier waits for.
    count: usize,
    arrivals: Vec<Waiter>,
    deadline: Micros,
}

/// One node's waiters, and the futexes that it manages. It lasts until the threads of all nodes
/// have stopped.
#[derive(Debug, Default)]
pub struct Futexes {
    id: NodeId,
    nodes: NodeId,
    local_waiters: Queues,
    managed: Manager,
    deadlines: BTreeMap<ThreadId, TimedWait>,
    /// The unanswered requests to each manager, oldest first.
    pending: BTreeMap<NodeId, VecDeque<Pending>>,
    /// The latest wait of each thread that a request of this node has ended.
    ended_waits: BTreeMap<(NodeId, ThreadId), (Waiter, Outcome)>,
    combining: Option<Combining>,
    /// Number of the node's threads that have passed the latest barrier.
    local_threads_at_last_barrier: usize,
    /// The sequence number of this node's latest wait.
    last_ticket: u64,
    /// Number of `FUTEX_WAKE` calls so far, for fairness.
    wake_calls: u64,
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

    /// Adds a new wait of `thread` to this node's queue.
    fn add_waiter(&mut self, thread: ThreadId, Futex { address, bitset }: Futex) -> Waiter {
        self.last_ticket += 1;
        let waiter = Waiter {
            thread,
            node: self.id,
            ticket: self.last_ticket,
            address,
            bitset,
        };
        self.local_waiters.push(waiter);
        waiter
    }

    /// Lets `thread` wait on `futex`, whose bitset must not be zero, until a wake-up or the
    /// `deadline`. The waiter is queued both here and at the node that manages the futex.
    ///
    /// The caller has compared the futex word, and `pin` must retain the word's page. The pin is
    /// released once the manager knows the waiter, so that no other node can change the word and
    /// miss this waiter with its wake-up.
    pub fn wait(&mut self, thread: ThreadId, futex: Futex, deadline: Option<Micros>, pin: PinId) {
        let waiter = self.add_waiter(thread, futex);
        if let Some(deadline) = deadline {
            self.deadlines
                .insert(thread, TimedWait { waiter, deadline });
        }
        self.request(
            futex.address,
            FutexMessage::Wait(waiter),
            Pending::Unpin(pin),
        );
    }

    /// Performs a `FUTEX_WAKE` of `thread` for up to `count` waiters of `futex`.
    ///
    /// Waiters on this node are woken first, which needs no round trip. If there are too few,
    /// `thread` waits until the futex's *manager*, the node that queues the waiters of all nodes,
    /// has woken the rest.
    pub fn wake(&mut self, thread: ThreadId, futex: Futex, count: usize) {
        let resumed = self.wake_local_waiters(futex, count);

        // `thread` returns now if enough waiters were woken, or else when the manager answers.
        let woken_locally = resumed.len();
        let remaining = count - woken_locally;
        let pending = if remaining == 0 {
            self.resume(thread, Outcome::Woke(count));
            Pending::Nothing
        } else {
            Pending::Resume {
                thread,
                woken_locally,
                remaining,
            }
        };

        // The manager is always informed, because it must dequeue the waiters that were resumed
        // here.
        let wake = FutexMessage::Wake {
            futex,
            resumed,
            remaining,
        };
        self.request(futex.address, wake, pending);
    }

    /// Resumes up to `count` of this node's waiters of `futex`, and returns them.
    fn wake_local_waiters(&mut self, futex: Futex, count: usize) -> Vec<Waiter> {
        // Some calls leave the choice to the manager, or the waiters on other nodes could starve.
        self.wake_calls += 1;
        if self.wake_calls.is_multiple_of(FAIRNESS_PERIOD) {
            return Vec::new();
        }

        let is_selected = |waiter: Waiter| waiter.bitset & futex.bitset != 0;
        let resumed = self.local_waiters.take(futex.address, count, is_selected);
        let outcome = Outcome::Woken {
            // A call for exactly one waiter is probably an unlock.
            is_lock: count == 1,
            is_managed: false,
        };
        for waiter in &resumed {
            self.resume(waiter.thread, outcome);
        }
        resumed
    }

    /// Wakes all waiters at `address`, whose word a system call has changed. Only the futex's
    /// [manager](Self::manager) can do so.
    pub fn wake_all(&mut self, address: u64) {
        let ended = self.managed.wake_all(address);
        self.notify(&ended);
    }

    /// Lets `thread` wait until `count` threads of all nodes have arrived at the barrier at
    /// `address`.
    ///
    /// To save messages, the node *combines* its arrivals. It sends them to the barrier's manager
    /// once it has as many as passed its previous barrier, or else after `COMBINING_TIME`.
    pub fn arrive(&mut self, thread: ThreadId, address: u64, count: usize, now: Micros) {
        // Only arrivals at the same barrier can be combined.
        if let Some(other) = &self.combining
            && (other.address != address || other.count != count)
        {
            self.send_arrivals();
        }

        // No ordinary wake-up must match a barrier arrival.
        let barrier = Futex {
            address,
            bitset: EMPTY_BITSET,
        };
        let waiter = self.add_waiter(thread, barrier);
        let combining = self.combining.get_or_insert(Combining {
            address,
            count,
            arrivals: Vec::new(),
            deadline: now + COMBINING_TIME,
        });
        combining.arrivals.push(waiter);

        // Expect as many local threads as at the previous barrier, unless this one is for fewer.
        // Count all of this node's waiting threads, including those that an earlier message has
        // reported, so that the last thread never waits for the deadline.
        let expected = self.local_threads_at_last_barrier.min(count);
        if self.local_waiters.at(address).len() >= expected {
            self.send_arrivals();
        }
    }

    /// Sends the collected barrier arrivals, if there are any, to the barrier's manager.
    fn send_arrivals(&mut self) {
        if let Some(combining) = self.combining.take() {
            let message = FutexMessage::Arrive(combining.arrivals, combining.count);
            self.request(combining.address, message, Pending::Nothing);
        }
    }

    /// Handles the expired timers: ends the futex waits that have timed out, and sends the barrier
    /// arrivals that were held back too long for combining into one message. Returns the next
    /// deadline, at which to call this again.
    pub fn advance(&mut self, now: Micros) -> Option<Micros> {
        let expired = self.deadlines.values().filter(|it| it.deadline <= now);
        for waiter in Vec::from_iter(expired.map(|it| it.waiter)) {
            self.time_out(waiter);
        }
        if self.combining.as_ref().is_some_and(|it| it.deadline <= now) {
            self.send_arrivals();
        }
        let wait_deadlines = self.deadlines.values().map(|it| it.deadline);
        wait_deadlines
            .chain(self.combining.as_ref().map(|it| it.deadline))
            .min()
    }

    /// Ends the wait of `waiter` with a timeout, and has it removed from the queue of the futex's
    /// manager, the node that tracks the waiters of all nodes.
    fn time_out(&mut self, waiter: Waiter) {
        // A waiter that is no longer queued here has been resumed, which must not happen twice.
        if !self.local_waiters.remove(waiter) {
            return;
        }
        self.resume(waiter.thread, Outcome::TimedOut);

        // There is no message for cancelling a wait. A wake-up that lists the waiter as already
        // resumed, and selects no others, has that effect.
        let wake = FutexMessage::Wake {
            futex: Futex {
                address: waiter.address,
                bitset: EMPTY_BITSET,
            },
            resumed: vec![waiter],
            remaining: 0,
        };
        self.request(waiter.address, wake, Pending::Nothing);
    }

    /// Returns whether a request is unanswered, so that the threads cannot [stop](Self::stop) yet.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.pending.values().any(|it| !it.is_empty())
    }

    /// Forgets the node's waiters, because the threads leave it. The node remains a manager.
    ///
    /// Returns those waiters, and the waits (on any node) that this node's requests have ended,
    /// whose `Woken` may still be in flight. A thread whose wait is in the second list of any node
    /// must continue with that outcome. The others repeat their calls.
    pub fn stop(&mut self) -> (Vec<Waiter>, Vec<(Waiter, Outcome)>) {
        self.deadlines.clear();
        self.combining = None;
        let waiters = self.local_waiters.take_all();
        let ended = std::mem::take(&mut self.ended_waits).into_values();
        // The mutant is a deliberate bug that only mutation tests enable: it loses ended waits.
        let is_kept = |_: &_| !mutant::triggers(Mutant::LoseWakeAtStop);
        (waiters, ended.filter(is_kept).collect())
    }

    /// Handles a futex message from node `sender`, which may be this node itself.
    ///
    /// `Woken` and `Done` come from a futex's manager. The other messages are requests to this node
    /// as a manager. For those, this node reports the waits that the request has ended to the
    /// waiters' nodes, and then confirms the request to `sender`.
    pub fn receive(&mut self, sender: NodeId, message: FutexMessage) {
        let ended = match message {
            FutexMessage::Woken(ended) => return self.on_woken(&ended),
            FutexMessage::Done(ended) => return self.on_done(sender, ended),
            FutexMessage::Wait(waiter) => self.managed.on_wait(waiter),
            FutexMessage::Wake {
                futex,
                resumed,
                remaining,
            } => self.managed.on_wake(futex, &resumed, remaining),
            FutexMessage::Arrive(arrivals, count) => self.managed.on_arrivals(arrivals, count),
        };
        self.notify(&ended);
        self.send(sender, FutexMessage::Done(ended));
    }

    /// Reports the futex waits that this node has `ended` as their manager to the nodes of the
    /// waiting threads, so that those nodes resume them. Each node gets at most one message.
    fn notify(&mut self, ended: &[(Waiter, Outcome)]) {
        let mut by_node: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for &(waiter, outcome) in ended {
            by_node
                .entry(waiter.node)
                .or_default()
                .push((waiter, outcome));
        }
        for (node, waits) in by_node {
            self.send(node, FutexMessage::Woken(waits));
        }
    }

    /// Resumes this node's threads whose waits the futex's managing node has `ended`. A waiter that
    /// is no longer queued here has already been resumed, by a local wake-up or a timeout.
    fn on_woken(&mut self, ended: &[(Waiter, Outcome)]) {
        // These threads have passed a barrier. As many are expected at the next one, whose arrivals
        // the node collects into one message.
        if let [(_, Outcome::Passed { .. }), ..] = ended {
            self.local_threads_at_last_barrier = ended.len();
        }
        for (waiter, outcome) in ended {
            if self.local_waiters.remove(*waiter) {
                self.resume(waiter.thread, *outcome);
            }
        }
    }

    /// Handles the confirmation of this node's oldest unanswered request to `manager`, the node
    /// that queues a futex's waiters, and performs the action that was waiting for it.
    fn on_done(&mut self, manager: NodeId, ended: Vec<(Waiter, Outcome)>) {
        let oldest = self.pending.get_mut(&manager).and_then(VecDeque::pop_front);
        match oldest {
            // The manager now knows the waiter, so the page of the futex word may leave this node.
            Some(Pending::Unpin(pin)) => self.commands.push_back(FutexCommand::Unpin(pin)),
            Some(Pending::Resume {
                thread,
                woken_locally,
                remaining,
            }) => {
                // The `FUTEX_WAKE` of `thread` returns. After a race, the manager wakes all
                // waiters, but the call's result must not exceed its count.
                let woken_by_manager = ended.len().min(remaining);
                self.resume(thread, Outcome::Woke(woken_locally + woken_by_manager));
            }
            Some(Pending::Nothing) | None => {}
        }

        for (waiter, outcome) in ended {
            self.remember_ended_wait(waiter, outcome);
        }
    }

    /// Remembers a wait that a request of this node has ended. If all threads are stopped before
    /// the wake-up reaches the waiter's node, [`stop`](Self::stop) returns it, so it is not lost.
    fn remember_ended_wait(&mut self, waiter: Waiter, outcome: Outcome) {
        // Keep only the latest wait of a thread. Two managers can answer in either order.
        let key = (waiter.node, waiter.thread);
        let is_latest = self
            .ended_waits
            .get(&key)
            .is_none_or(|(known, _)| waiter.ticket >= known.ticket);
        if is_latest {
            self.ended_waits.insert(key, (waiter, outcome));
        }
    }

    fn resume(&mut self, thread: ThreadId, outcome: Outcome) {
        self.deadlines.remove(&thread);
        self.commands
            .push_back(FutexCommand::Resume(thread, outcome));
    }

    /// Sends `message` to the manager of the futex at `address`, and notes what follows its answer.
    fn request(&mut self, address: u64, message: FutexMessage, pending: Pending) {
        let manager = Self::manager(address, self.nodes);
        self.pending.entry(manager).or_default().push_back(pending);
        self.send(manager, message);
    }

    /// Queues `message` for `node`, or handles it immediately if that is this node.
    fn send(&mut self, node: NodeId, message: FutexMessage) {
        if node == self.id {
            self.receive(node, message);
        } else {
            self.commands.push_back(FutexCommand::Send(node, message));
        }
    }
}
