//! List-append workload. A read reveals the order of earlier appends, so serializability can be
//! checked from the histories alone; see `checker/list_append.rs`.

use plurix::{Result, Station};

use super::Workload;
use super::registers::element;
use crate::history::TransactionKind;
use crate::tables::{LIST_WORDS, LISTS};

/// Number of lists in use at a time. Full lists are replaced by the following ones.
const ACTIVE_LISTS: u64 = 4;

impl Workload {
    /// Reads up to two lists, and appends to a random subset of them.
    pub(super) fn append(&mut self, station: &mut Station) -> Result<()> {
        let first = self.full_lists + self.random.below(ACTIVE_LISTS);
        let second = self.full_lists + self.random.below(ACTIVE_LISTS);
        let mut lists = vec![(first, self.random.chance(70))];
        if second != first {
            lists.push((second, self.random.chance(30)));
        }
        if !lists.iter().any(|(_, appends)| *appends) {
            self.request_latest(station)?;
        }
        let (table, value) = (self.tables.lists, self.unique_value());
        let mut is_full = false;
        self.run(station, TransactionKind::List, |tx| {
            is_full = false;
            for (list, appends) in &lists {
                let begin = (*list as usize % LISTS) * LIST_WORDS;
                let word = |index| element(table, begin + index);
                let length = tx.get(word(0))?;
                for index in 1..=length as usize {
                    tx.get(word(index))?;
                }
                let last = length as usize + 1;
                is_full |= last == LIST_WORDS;
                if *appends && last < LIST_WORDS {
                    tx.set(word(last), value)?;
                    tx.set(word(0), last as u64)?;
                }
            }
            Ok(())
        })?;
        self.full_lists += u64::from(is_full);
        Ok(())
    }
}
