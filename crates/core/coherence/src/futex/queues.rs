//! Queues of waiting threads, by the address of their futex.

use std::collections::BTreeMap;

use super::Waiter;

/// The waiters by address, oldest first. No queue is empty.
#[derive(Debug, Default)]
pub(super) struct Queues(BTreeMap<u64, Vec<Waiter>>);

impl Queues {
    pub(super) fn push(&mut self, waiter: Waiter) {
        self.0.entry(waiter.address).or_default().push(waiter);
    }

    /// Returns the waiters at `address`.
    pub(super) fn at(&self, address: u64) -> &[Waiter] {
        self.0.get(&address).map_or(&[], Vec::as_slice)
    }

    /// Removes and returns the oldest `count` waiters at `address` that match `filter`, or fewer.
    pub(super) fn take(
        &mut self,
        address: u64,
        count: usize,
        filter: impl Fn(Waiter) -> bool,
    ) -> Vec<Waiter> {
        let mut queue = self.0.remove(&address).unwrap_or_default();
        let taken = Vec::from_iter(queue.extract_if(.., |it| filter(*it)).take(count));
        if !queue.is_empty() {
            self.0.insert(address, queue);
        }
        taken
    }

    /// Removes `waiter`, and returns whether it was still waiting.
    pub(super) fn remove(&mut self, waiter: Waiter) -> bool {
        !self.take(waiter.address, 1, |it| it == waiter).is_empty()
    }

    /// Removes and returns all waiters.
    pub(super) fn take_all(&mut self) -> Vec<Waiter> {
        std::mem::take(&mut self.0)
            .into_values()
            .flatten()
            .collect()
    }
}
