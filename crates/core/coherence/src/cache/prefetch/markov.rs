//! Predicts faults that follow each other closely within a phase, so that one round trip serves
//! them all (Nesbit and Smith, "Data cache prefetching using a global history buffer", HPCA 2004).
//!
//! A typical case is a thread that reaches the end of its part of several arrays. Its neighbor has
//! written the same pages earlier in that phase, so they cannot be
//! [pushed](crate::cache::update_push).

use std::collections::{BTreeMap, VecDeque};

use crate::{Access, Micros, Pages};

/// Number of faults that are remembered.
const HISTORY: usize = 1 << 14;
/// Maximum computing time between a fault and one that it predicts, and their maximum number.
const HORIZON: Micros = 500;
const DEPTH: usize = 32;

/// Identifies a fault across the iterations of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// The position in the program at which the phase has begun.
    position: u64,
    /// The address of the page.
    page: u64,
    access: Access,
}

#[derive(Debug, Default)]
pub(crate) struct Markov {
    /// The recent faults, each with the computing time since the previous one.
    faults: VecDeque<(Key, Micros)>,
    /// Faults are numbered consecutively. This is the number of the oldest one in `faults`.
    oldest_number: usize,
    /// The number of each key's latest fault.
    latest_number: BTreeMap<Key, usize>,
}

impl Markov {
    /// Records a fault, and returns the faults that closely followed the same fault last time, so
    /// that their pages can be prefetched.
    ///
    /// Faults are the same only at the same `position` in the program, which its latest barriers
    /// identify. `time_since_previous` is the computing time since the previous fault.
    pub(crate) fn on_fault(
        &mut self,
        position: u64,
        page: Pages,
        access: Access,
        time_since_previous: Micros,
    ) -> Vec<(Pages, Access)> {
        let key = Key {
            position,
            page: page.start(),
            access,
        };

        let number = self.oldest_number + self.faults.len();
        let previous_occurrence = self.latest_number.insert(key, number);
        let followers = match previous_occurrence {
            Some(previous) => self.followers(previous, position),
            None => Vec::new(),
        };

        self.faults.push_back((key, time_since_previous));
        if self.faults.len() > HISTORY {
            self.forget_oldest();
        }
        followers
    }

    /// Returns the recorded faults that closely followed the fault with the sequence number
    /// `number`, as candidates for prefetching.
    ///
    /// The list ends after `DEPTH` faults, after `HORIZON` of computing time, or at a fault with
    /// another `position`, which belongs to another phase of the program.
    fn followers(&self, number: usize, position: u64) -> Vec<(Pages, Access)> {
        let mut followers = Vec::new();
        let mut elapsed = 0;
        let next_index = number + 1 - self.oldest_number;
        for (key, time_since_previous) in self.faults.range(next_index..).take(DEPTH) {
            elapsed += time_since_previous;
            if key.position != position || elapsed > HORIZON {
                break;
            }
            followers.push((Pages::at(key.page), key.access));
        }
        followers
    }

    /// Removes the oldest fault, and its key unless that has occurred again.
    fn forget_oldest(&mut self) {
        if let Some((oldest, _)) = self.faults.pop_front() {
            if self.latest_number.get(&oldest) == Some(&self.oldest_number) {
                self.latest_number.remove(&oldest);
            }
            self.oldest_number += 1;
        }
    }

    /// Returns whether a read fault on `page` is among the last `DEPTH` faults, and at most
    /// `recent` and `HORIZON` of computing time before the latest one. A write fault on the page is
    /// then treated as part of the same read-modify-write.
    pub(crate) fn has_just_read(&self, page: Pages, recent: Micros) -> bool {
        let mut elapsed = 0;
        for (key, time_since_previous) in self.faults.iter().rev().take(DEPTH) {
            if elapsed > HORIZON.min(recent) {
                break;
            }
            if key.page == page.start() && key.access == Access::Read {
                return true;
            }

            elapsed += time_since_previous;
        }
        false
    }
}
