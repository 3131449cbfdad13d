//! Predicts faults that follow each other closely within a phase, so that one round trip serves
//! them all (Nesbit and Smith, "Data cache prefetching using a global history buffer", HPCA 2004).
//!
//! A typical case is a thread that reaches the end of its part of several arrays. Its neighbor has
//! written the same pages earlier in that phase, so they cannot be [pushed](super::push).

use std::collections::{BTreeMap, VecDeque};

use crate::{Access, Micros, Pages};

/// Number of faults that are remembered.
const HISTORY: usize = 1 << 14;
/// Maximum computing time between a fault and one that it predicts, and their maximum number.
const HORIZON: Micros = 500;
const DEPTH: usize = 32;

/// The position in the program, the address of the page, and the access.
type Key = (u64, u64, Access);

#[derive(Debug, Default)]
pub(super) struct Sequences {
    /// The recent faults, each with the computing time since the previous one.
    faults: VecDeque<(Key, Micros)>,
    /// Number of faults that have been forgotten, and the number of each key's latest fault.
    forgotten: usize,
    latest: BTreeMap<Key, usize>,
}

impl Sequences {
    /// Iterates over the faults from the one with `index` on, within the horizon and the phase.
    fn following(&self, index: usize, position: u64) -> impl Iterator<Item = (Pages, Access)> {
        let mut time = 0;
        let faults = self.faults.range(index..).take(DEPTH);
        let near = faults.take_while(move |(key, gap)| {
            time += gap;
            key.0 == position && time <= HORIZON
        });
        near.map(|(key, _)| (Pages::at(key.1), key.2))
    }

    /// Records a fault after computing for `gap`. Returns the faults that followed it last time.
    pub(super) fn on_fault(
        &mut self,
        position: u64,
        (page, access): (Pages, Access),
        gap: Micros,
    ) -> Vec<(Pages, Access)> {
        let key = (position, page.start(), access);
        let previous = self.latest.insert(key, self.forgotten + self.faults.len());
        let next = previous.map(|it| self.following(it + 1 - self.forgotten, position));
        let next = next.into_iter().flatten().collect();
        self.faults.push_back((key, gap));
        if self.faults.len() > HISTORY
            && let Some((oldest, _)) = self.faults.pop_front()
        {
            if self.latest.get(&oldest) == Some(&self.forgotten) {
                self.latest.remove(&oldest);
            }
            self.forgotten += 1;
        }
        next
    }

    /// Returns whether a read fault on `page` has closely preceded the latest fault.
    pub(super) fn has_just_read(&self, page: Pages) -> bool {
        let mut time = 0;
        let mut recent = self.faults.iter().rev().take(DEPTH).take_while(|(_, gap)| {
            let is_near = time <= HORIZON;
            time += gap;
            is_near
        });
        recent.any(|(key, _)| (key.1, key.2) == (page.start(), Access::Read))
    }
}
