//! Workloads on single words: bank transfers, counters and blind writes.

use plurix::{Ptr, Result, Station};

use super::Workload;
use crate::history::TransactionKind;

impl Workload {
    /// Moves money between two accounts.
    pub(super) fn transfer(&mut self, station: &mut Station) -> Result<()> {
        let accounts = self.tables.accounts;
        let from = self.random_word(accounts);
        let to = loop {
            let to = self.random_word(accounts);
            if to != from {
                break to;
            }
        };
        let amount = self.random.within(1..20);
        self.run(station, TransactionKind::Transfer, |tx| {
            // Negative balances are allowed, because only the total is checked.
            tx.add(from, amount.wrapping_neg())?;
            tx.add(to, amount)
        })
    }

    /// Runs an audit that is strict with a probability of 50%.
    pub(super) fn random_audit(&mut self, station: &mut Station) -> Result<()> {
        let strict = self.random.chance(50);
        self.audit(station, strict)
    }

    /// Reads all accounts. If `strict` is set, first synchronizes with the latest commit.
    pub(crate) fn audit(&mut self, station: &mut Station, strict: bool) -> Result<()> {
        let accounts = self.tables.accounts;
        if strict {
            self.request_latest(station)?;
        }
        self.run(station, TransactionKind::Audit, |tx| {
            (0..accounts.len()).try_for_each(|index| tx.get(element(accounts, index)).map(drop))
        })
    }

    /// Increments one or two counters.
    pub(super) fn increment(&mut self, station: &mut Station) -> Result<()> {
        let counters = self.tables.counters;
        let (first, second) = (self.random_word(counters), self.random_word(counters));
        self.run(station, TransactionKind::Increment, |tx| {
            tx.add(first, 1)?;
            if second != first {
                tx.add(second, 1)?;
            }
            Ok(())
        })
    }

    /// Writes random registers without reading them.
    pub(super) fn blind_write(&mut self, station: &mut Station) -> Result<()> {
        let registers = self.tables.registers;
        let writes: Vec<_> = (0..self.random.within(1..4))
            .map(|_| (self.random_word(registers), self.unique_value()))
            .collect();
        self.run(station, TransactionKind::BlindWrite, |tx| {
            writes.iter().try_for_each(|&(at, value)| tx.set(at, value))
        })
    }

    /// Reads random registers, counters and accounts.
    pub(super) fn read_random(&mut self, station: &mut Station) -> Result<()> {
        let tables = self.tables;
        let mut words = Vec::new();
        for slice in [tables.registers, tables.counters, tables.accounts] {
            words.extend((0..3).map(|_| self.random_word(slice)));
        }
        self.run(station, TransactionKind::ReadOnly, |tx| {
            words.iter().try_for_each(|at| tx.get(*at).map(drop))
        })
    }

    fn random_word(&mut self, slice: Ptr<[u64]>) -> Ptr<u64> {
        element(slice, self.random.below(slice.len() as u64) as usize)
    }
}

/// Returns a pointer to element `index`. Panics if it is out of bounds.
pub(super) fn element<T: plurix::Plain>(slice: Ptr<[T]>, index: usize) -> Ptr<T> {
    slice.get(index).expect("index is in bounds")
}
