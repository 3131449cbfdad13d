//! Workloads on single words: bank transfers, counters and blind writes.

use plurix::{Ptr, Result, Station};

use super::Workload;
use crate::history::{TransactionKind, now_ns};
use crate::recorder::run_transaction;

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
        run_transaction(
            &self.history,
            station,
            TransactionKind::Transfer,
            None,
            |tx| {
                // Negative balances are allowed, because only the total is checked.
                tx.add(from, amount.wrapping_neg())?;
                tx.add(to, amount)
            },
        )
    }

    /// Runs an audit that is strict with a probability of 50%.
    pub(super) fn random_audit(&mut self, station: &mut Station) -> Result<()> {
        let strict = self.random.chance(50);
        self.audit(station, strict)
    }

    /// Reads all accounts. If `strict` is set, first synchronizes with the latest commit.
    pub(crate) fn audit(&mut self, station: &mut Station, strict: bool) -> Result<()> {
        let accounts = self.tables.accounts;
        let latest_requested_at = strict.then(now_ns);
        if strict {
            station.latest()?;
        }
        run_transaction(
            &self.history,
            station,
            TransactionKind::Audit,
            latest_requested_at,
            |tx| {
                for index in 0..accounts.len() {
                    tx.get(element(accounts, index))?;
                }
                Ok(())
            },
        )
    }

    /// Increments one or two counters.
    pub(super) fn increment(&mut self, station: &mut Station) -> Result<()> {
        let counters = self.tables.counters;
        let (first, second) = (self.random_word(counters), self.random_word(counters));
        run_transaction(
            &self.history,
            station,
            TransactionKind::Increment,
            None,
            |tx| {
                tx.add(first, 1)?;
                if second != first {
                    tx.add(second, 1)?;
                }
                Ok(())
            },
        )
    }

    /// Writes random registers without reading them.
    pub(super) fn blind_write(&mut self, station: &mut Station) -> Result<()> {
        let registers = self.tables.registers;
        let writes: Vec<_> = (0..self.random.within(1..4))
            .map(|_| (self.random_word(registers), self.unique_value()))
            .collect();
        run_transaction(
            &self.history,
            station,
            TransactionKind::BlindWrite,
            None,
            |tx| {
                writes
                    .iter()
                    .try_for_each(|(at, value)| tx.set(*at, *value))
            },
        )
    }

    /// Reads random registers, counters and accounts.
    pub(super) fn read_random(&mut self, station: &mut Station) -> Result<()> {
        let tables = self.tables;
        let mut words = Vec::new();
        for slice in [tables.registers, tables.counters, tables.accounts] {
            words.extend((0..3).map(|_| self.random_word(slice)));
        }
        run_transaction(
            &self.history,
            station,
            TransactionKind::ReadOnly,
            None,
            |tx| words.iter().try_for_each(|at| tx.get(*at).map(drop)),
        )
    }

    fn random_word(&mut self, slice: Ptr<[u64]>) -> Ptr<u64> {
        element(slice, self.random.below(slice.len() as u64) as usize)
    }
}

/// Returns a pointer to element `index`. Panics if it is out of bounds.
pub(super) fn element<T: plurix::Plain>(slice: Ptr<[T]>, index: usize) -> Ptr<T> {
    slice.get(index).expect("index is in bounds")
}
