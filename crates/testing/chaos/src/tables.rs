//! The heap data structures that the workers share.

use std::ops::Range;

use plurix::task::TaskHandle;
use plurix::{Plain, Ptr, Result, Station, plain};

/// Number of bank accounts. They span a few cache lines, so that transfers sometimes conflict.
pub(crate) const ACCOUNTS: usize = 24;
/// Initial balance of each account.
pub(crate) const INITIAL_BALANCE: u64 = 1000;
/// Number of shared counters.
pub(crate) const COUNTERS: usize = 8;
/// Number of words that receive blind writes.
pub(crate) const REGISTERS: usize = 32;
/// Number of slots for blocks that the workload allocates and frees.
pub(crate) const SLOTS: usize = 64;
/// Number of append-only lists.
pub(crate) const LISTS: usize = 512;
/// Size of each list in words: its length, followed by its values.
pub(crate) const LIST_WORDS: usize = 48;
/// Maximum number of tasks in a run.
pub(crate) const MAX_TASKS: usize = 1 << 20;

/// Name of the heap root that points to the [`Tables`].
const ROOT: &str = "tables";

/// Pointers to the shared tables.
#[plain]
pub(crate) struct Tables {
    /// Bank account balances.
    pub(crate) accounts: Ptr<[u64]>,
    /// Counters that all workers increment.
    pub(crate) counters: Ptr<[u64]>,
    /// Words that receive blind writes.
    pub(crate) registers: Ptr<[u64]>,
    /// Append-only lists, stored back to back.
    pub(crate) lists: Ptr<[u64]>,
    /// Pointers to allocated blocks. An empty slot is null.
    pub(crate) slots: Ptr<[Ptr<[u64]>]>,
    /// The next unused task number.
    pub(crate) next_task: Ptr<u64>,
    /// Number of committed executions of each task.
    pub(crate) runs: Ptr<[u64]>,
    /// Result handle of each task.
    pub(crate) results: Ptr<[TaskHandle<u64>]>,
}

impl Tables {
    /// Creates the tables in a new heap.
    pub(crate) fn create(station: &mut Station) -> Result<Self> {
        station.transaction(|tx| {
            let tables = Self {
                accounts: tx.alloc_slice_from(&[INITIAL_BALANCE; ACCOUNTS])?,
                counters: tx.alloc_slice(COUNTERS)?,
                registers: tx.alloc_slice(REGISTERS)?,
                lists: tx.alloc_slice(LISTS * LIST_WORDS)?,
                slots: tx.alloc_slice(SLOTS)?,
                next_task: tx.alloc(0)?,
                runs: tx.alloc_slice(MAX_TASKS)?,
                results: tx.alloc_slice(MAX_TASKS)?,
            };
            let root = tx.alloc(tables)?;
            tx.set_root(ROOT, root)?;
            Ok(tables)
        })
    }

    /// Looks up the existing tables.
    pub(crate) fn open(station: &mut Station) -> Result<Self> {
        station.transaction(|tx| Ok(*tx.get(tx.root::<Self>(ROOT)?)?))
    }

    /// Returns the heap byte ranges that only the workload's transactions modify.
    pub(crate) fn workload_ranges(&self) -> Vec<Range<u64>> {
        vec![
            byte_range(self.accounts),
            byte_range(self.counters),
            byte_range(self.registers),
            byte_range(self.lists),
            byte_range(self.slots),
            self.next_task.offset()..self.next_task.offset() + 8,
            byte_range(self.runs),
            byte_range(self.results),
        ]
    }
}

/// Returns the heap byte range of `slice`.
pub(crate) fn byte_range<T: Plain>(slice: Ptr<[T]>) -> Range<u64> {
    slice.offset()..slice.offset() + (slice.len() * size_of::<T>()) as u64
}
