//! The decisions of a futex's manager, which knows its waiters on all nodes.
//!
//! Each method returns the waits that it has ended.
//!
//! An *ordinary* waiter has called `FUTEX_WAIT`. An *arrival* is a thread that waits at a barrier
//! whose threads the manager counts, instead of the program counting them in memory.

use plurix_wire::mutant::{self, Mutant};

use super::queues::Queues;
use super::{Futex, Outcome, Waiter};

/// The futexes that one node manages.
#[derive(Debug, Default)]
pub(super) struct Manager {
    queues: Queues,
}

impl Manager {
    /// Queues an ordinary waiter. Returns the barrier arrivals that it displaces.
    pub(super) fn on_wait(&mut self, waiter: Waiter) -> Vec<(Waiter, Outcome)> {
        self.queues.push(waiter);
        self.refuse_arrivals(waiter.address)
    }

    /// Handles a node's `FUTEX_WAKE` at the futex's manager, which queues the waiters of all nodes.
    /// That node has already `resumed` some of its own waiters, so they are only dequeued. Up to
    /// `remaining` others are woken, and returned.
    ///
    /// If a resumed waiter is no longer queued, the manager has woken it concurrently, so two
    /// wake-ups have chosen the same thread. All ordinary waiters are then woken, so that neither
    /// wake-up is lost. Futexes permit such spurious wake-ups.
    pub(super) fn on_wake(
        &mut self,
        futex: Futex,
        resumed: &[Waiter],
        remaining: usize,
    ) -> Vec<(Waiter, Outcome)> {
        let mut has_raced = false;
        for waiter in resumed {
            if !self.queues.remove(*waiter) {
                has_raced = true;
            }
        }

        // The mutant is a deliberate bug that only mutation tests enable: it ignores the race.
        let woken = if has_raced && !mutant::triggers(Mutant::LoseCrossedWake) {
            self.take_ordinary(futex.address)
        } else {
            self.queues
                .take(futex.address, remaining, |it| it.bitset & futex.bitset != 0)
        };

        // Both flags serve the statistics. A call for exactly one waiter is probably an unlock.
        let requested_count = resumed.len() + remaining;
        let outcome = Outcome::Woken {
            is_lock: requested_count == 1,
            is_managed: true,
        };
        with_outcome(woken, outcome)
    }

    /// Wakes all ordinary waiters at `address`.
    pub(super) fn wake_all(&mut self, address: u64) -> Vec<(Waiter, Outcome)> {
        let outcome = Outcome::Woken {
            is_lock: false,
            is_managed: true,
        };
        with_outcome(self.take_ordinary(address), outcome)
    }

    /// Adds the threads in `arrivals`, which all have the same address, to a barrier for `count`
    /// threads. Returns the waits that this ends: those of each complete group of `count` threads.
    pub(super) fn on_arrivals(
        &mut self,
        arrivals: Vec<Waiter>,
        count: usize,
    ) -> Vec<(Waiter, Outcome)> {
        let Some(address) = arrivals.first().map(|it| it.address) else {
            return Vec::new();
        };
        for arrival in arrivals {
            self.queues.push(arrival);
        }

        // An ordinary waiter at this address has entered the same barrier through its counter in
        // memory. The two kinds would not count each other.
        let has_ordinary_waiter = self.queues.at(address).iter().any(|it| !it.is_arrival());
        if has_ordinary_waiter {
            self.refuse_arrivals(address)
        } else {
            // A count of zero would cause a division by zero.
            self.release_complete_groups(address, count.max(1))
        }
    }

    /// Lets each complete group of `count` threads pass the barrier at `address`, in order of
    /// arrival. The last thread of a group is its serial one (`PTHREAD_BARRIER_SERIAL_THREAD`).
    fn release_complete_groups(&mut self, address: u64, count: usize) -> Vec<(Waiter, Outcome)> {
        let waiting = self.queues.at(address).len();
        let in_complete_groups = waiting - waiting % count;
        let passed = self.queues.take(address, in_complete_groups, |_| true);
        let outcomes = (1..).map(|number: usize| Outcome::Passed {
            is_serial: number.is_multiple_of(count),
        });
        passed.into_iter().zip(outcomes).collect()
    }

    /// Ends the barrier arrivals at `address`, because another thread has entered that barrier
    /// through memory, and the two kinds would not count each other.
    fn refuse_arrivals(&mut self, address: u64) -> Vec<(Waiter, Outcome)> {
        let is_refused = |it: Waiter| it.is_arrival() && !mutant::triggers(Mutant::MixBarrierPaths);
        with_outcome(
            self.queues.take(address, usize::MAX, is_refused),
            Outcome::Refused,
        )
    }

    /// Removes the waiters at `address` that are not barrier arrivals.
    fn take_ordinary(&mut self, address: u64) -> Vec<Waiter> {
        self.queues.take(address, usize::MAX, |it| !it.is_arrival())
    }
}

fn with_outcome(waiters: Vec<Waiter>, outcome: Outcome) -> Vec<(Waiter, Outcome)> {
    waiters
        .into_iter()
        .map(|waiter| (waiter, outcome))
        .collect()
}
