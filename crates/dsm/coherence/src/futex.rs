//! The wait queues of `futex(2)` for the threads of all nodes.
//!
//! A node compares the futex word in its own cache, and then adds the waiter both to its own queue
//! and to that of the process's host, the *home*. A wake-up goes to the waiters of the same node
//! first, without waiting for the home (after Dice, Marathe and Shavit, "Lock cohorting", PPoPP
//! 2012).
//!
//! **Invariant.** No wake-up is lost, although a thread may wake spuriously.
//! - A thread on another node can change the word only after this node has given up its copy,
//!   which it [pins](crate::Cache::pin) until the home has confirmed the waiter.
//! - If a node and the home wake the same waiter concurrently, the node ignores the home's message,
//!   and the home wakes the remaining waiters instead.

use std::collections::{BTreeMap, VecDeque};

use plurix_wire::mutant::{self, Mutant};
use serde::{Deserialize, Serialize};

use crate::{Micros, ThreadId};

/// One in this many wake-ups is left to the home, so that other nodes' waiters do not starve.
const FAIRNESS_PERIOD: u64 = 64;

/// A thread that waits on a futex.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiter {
    /// The thread.
    pub thread: ThreadId,
    /// Distinguishes this wait from the thread's earlier ones.
    ticket: u64,
    address: u64,
    /// Only a wake-up that shares a bit with this mask applies.
    bitset: u32,
}

/// A wake-up that a node passes to the home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wake {
    address: u64,
    bitset: u32,
    /// The waiters that the node has woken itself.
    pub woken: Vec<Waiter>,
    /// Maximum number of further waiters. If it is zero, the caller does not wait for the home.
    pub remaining: usize,
}

/// The waiters by address, oldest first, each with its deadline.
#[derive(Debug, Default)]
struct Queues(BTreeMap<u64, VecDeque<(Waiter, Option<Micros>)>>);

impl Queues {
    fn push(&mut self, waiter: Waiter, deadline: Option<Micros>) {
        let queue = self.0.entry(waiter.address).or_default();
        queue.push_back((waiter, deadline));
    }

    /// Removes and returns up to `count` waiters at `address` that match `filter`.
    fn take(&mut self, address: u64, count: usize, filter: impl Fn(Waiter) -> bool) -> Vec<Waiter> {
        let mut taken = Vec::new();
        let mut queue = self.0.remove(&address).unwrap_or_default();
        queue.retain(|&(waiter, _)| {
            let is_taken = taken.len() < count && filter(waiter);
            taken.extend(is_taken.then_some(waiter));
            !is_taken
        });
        if !queue.is_empty() {
            self.0.insert(address, queue);
        }
        taken
    }

    fn remove(&mut self, waiter: Waiter) -> bool {
        !self.take(waiter.address, 1, |it| it == waiter).is_empty()
    }
}

/// The waiters of one node.
#[derive(Debug, Default)]
pub struct NodeFutexes {
    queues: Queues,
    waits: u64,
    wakes: u64,
}

impl NodeFutexes {
    /// Adds a waiter. The driver must pass it to [`Futexes::wait`].
    pub fn wait(&mut self, thread: ThreadId, address: u64, bitset: u32) -> Waiter {
        self.waits += 1;
        let waiter = Waiter {
            thread,
            ticket: self.waits,
            address,
            bitset,
        };
        self.queues.push(waiter, None);
        waiter
    }

    /// Starts to wake up to `count` waiters. The driver must resume those in [`Wake::woken`], and
    /// pass the result to [`Futexes::wake`].
    pub fn wake(&mut self, address: u64, bitset: u32, count: usize) -> Wake {
        self.wakes += 1;
        let is_local = !self.wakes.is_multiple_of(FAIRNESS_PERIOD);
        let woken = (self.queues).take(address, count, |it| is_local && it.bitset & bitset != 0);
        Wake {
            address,
            bitset,
            remaining: count - woken.len(),
            woken,
        }
    }

    /// Removes a waiter that the home has woken. Returns `false` if its wait has already ended.
    pub fn on_woken(&mut self, waiter: Waiter) -> bool {
        self.queues.remove(waiter)
    }

    /// Forgets the waiters, because the threads have left the node.
    pub fn clear(&mut self) {
        self.queues = Queues::default();
    }
}

/// The waiters of all nodes, at the home.
#[derive(Debug, Default)]
pub struct Futexes(Queues);

impl Futexes {
    /// Adds a waiter, which times out at `deadline`.
    pub fn wait(&mut self, waiter: Waiter, deadline: Option<Micros>) {
        self.0.push(waiter, deadline);
    }

    /// Completes a node's wake-up. Removes and returns the further waiters to wake, which can be
    /// more than [`Wake::remaining`].
    pub fn wake(&mut self, wake: &Wake) -> Vec<Waiter> {
        let crossed = wake.woken.iter().filter(|it| !self.0.remove(**it)).count();
        if crossed > 0 && !mutant::triggers(Mutant::LoseCrossedWake) {
            return self.wake_all(wake.address);
        }
        (self.0).take(wake.address, wake.remaining, |it| {
            it.bitset & wake.bitset != 0
        })
    }

    /// Removes and returns all waiters at `address`.
    pub fn wake_all(&mut self, address: u64) -> Vec<Waiter> {
        self.0.take(address, usize::MAX, |_| true)
    }

    /// Removes and returns the waiters whose deadline has passed.
    pub fn expire(&mut self, now: Micros) -> Vec<Waiter> {
        let waiters = self.0.0.values().flatten();
        let is_expired = |it: &&(_, Option<Micros>)| it.1.is_some_and(|it| it <= now);
        let mut expired = Vec::from_iter(waiters.filter(is_expired).map(|it| it.0));
        expired.retain(|it| self.0.remove(*it));
        expired
    }

    /// Returns the earliest deadline.
    #[must_use]
    pub fn deadline(&self) -> Option<Micros> {
        self.0.0.values().flatten().filter_map(|it| it.1).min()
    }
}
