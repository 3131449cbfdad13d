//! The wait queues of `futex(2)` for the threads of all nodes.
//!
//! A node compares the futex word in its own cache, and then sends the waiter to the directory's
//! host. No wake-up is lost: a thread on another node can change the word only after this node has
//! released its copy, and that message follows the waiter on the same connection.

use std::collections::{BTreeMap, VecDeque};

use crate::{Micros, ThreadId};

/// A thread that waits on a futex.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Waiter {
    /// The thread.
    pub thread: ThreadId,
    /// Only a wake-up that shares a bit with this mask applies.
    pub bitset: u32,
    /// When the wait times out.
    pub deadline: Option<Micros>,
}

/// The waiters of all futexes, by address.
#[derive(Debug, Default)]
pub struct Futexes(BTreeMap<u64, VecDeque<Waiter>>);

impl Futexes {
    /// Adds a waiter to the end of the queue at `address`.
    pub fn wait(&mut self, address: u64, waiter: Waiter) {
        self.0.entry(address).or_default().push_back(waiter);
    }

    /// Removes and returns up to `count` waiters at `address` that match `bitset`, oldest first.
    pub fn wake(&mut self, address: u64, bitset: u32, count: usize) -> Vec<ThreadId> {
        let mut woken = Vec::new();
        let mut queue = self.0.remove(&address).unwrap_or_default();
        queue.retain(|waiter| {
            let is_woken = woken.len() < count && waiter.bitset & bitset != 0;
            woken.extend(is_woken.then_some(waiter.thread));
            !is_woken
        });
        if !queue.is_empty() {
            self.0.insert(address, queue);
        }
        woken
    }

    /// Removes and returns the waiters whose deadline has passed.
    pub fn expire(&mut self, now: Micros) -> Vec<ThreadId> {
        let mut expired = Vec::new();
        self.0.retain(|_, queue| {
            queue.retain(|waiter| {
                let is_expired = waiter.deadline.is_some_and(|it| it <= now);
                expired.extend(is_expired.then_some(waiter.thread));
                !is_expired
            });
            !queue.is_empty()
        });
        expired
    }

    /// Returns the earliest deadline.
    #[must_use]
    pub fn deadline(&self) -> Option<Micros> {
        self.0.values().flatten().filter_map(|it| it.deadline).min()
    }
}
