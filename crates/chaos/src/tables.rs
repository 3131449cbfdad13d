//! What the workers share in the heap: where it lies, and how it is made.

use plurix::task::TaskHandle;
use plurix::{Ptr, Result, Station};

/// Accounts of the bank, over several lines so that transfers conflict now and then.
pub const ACCOUNTS: usize = 24;
/// What is in each account at first.
pub const INITIAL_BALANCE: u64 = 1000;
/// Counters that everybody increments.
pub const COUNTERS: usize = 8;
/// Words that are written without looking.
pub const REGISTERS: usize = 32;
/// Places for blocks that come and go.
pub const SLOTS: usize = 64;
/// Lists that only grow,
pub const LISTS: usize = 512;
/// and the words of each: its length, and its values.
pub const LIST_WORDS: usize = 48;
/// Activities that there can be.
pub const MAX_TASKS: usize = 1 << 20;

/// Where everything is.
#[derive(Debug, Clone, Copy)]
pub struct Tables {
    /// The bank.
    pub accounts: Ptr<[u64]>,
    /// Counters.
    pub counters: Ptr<[u64]>,
    /// Words written without looking.
    pub registers: Ptr<[u64]>,
    /// Lists that only grow, one after the other.
    pub lists: Ptr<[u64]>,
    /// Blocks.
    pub slots: Ptr<[Ptr<[u64]>]>,
    /// How many numbers for activities are given away.
    pub next_task: Ptr<u64>,
    /// How often each activity has run.
    pub runs: Ptr<[u64]>,
    /// Where the result of each activity is.
    pub results: Ptr<[TaskHandle<u64>]>,
}

impl Tables {
    /// Makes them in a new heap.
    pub fn create(station: &mut Station) -> Result<Self> {
        station.transaction(|tx| {
            let accounts = tx.alloc_slice_from(&[INITIAL_BALANCE; ACCOUNTS])?;
            tx.set_root("accounts", accounts)?;
            let counters = tx.alloc_slice::<u64>(COUNTERS)?;
            tx.set_root("counters", counters)?;
            let registers = tx.alloc_slice::<u64>(REGISTERS)?;
            tx.set_root("marks", registers)?;
            let lists = tx.alloc_slice::<u64>(LISTS * LIST_WORDS)?;
            tx.set_root("lists", lists)?;
            let slots = tx.alloc_slice::<Ptr<[u64]>>(SLOTS)?;
            tx.set_root("slots", slots)?;
            let next_task = tx.alloc(0u64)?;
            tx.set_root("next task", next_task)
        })?;
        station.transaction(|tx| {
            let runs = tx.alloc_slice::<u64>(MAX_TASKS)?;
            tx.set_root("runs", runs)?;
            let results = tx.alloc_slice::<TaskHandle<u64>>(MAX_TASKS)?;
            tx.set_root("results", results)
        })?;
        Self::open(station)
    }

    /// Finds them in a heap where they are.
    pub fn open(station: &mut Station) -> Result<Self> {
        station.transaction(|tx| {
            Ok(Self {
                accounts: tx.root("accounts")?,
                counters: tx.root("counters")?,
                registers: tx.root("marks")?,
                lists: tx.root("lists")?,
                slots: tx.root("slots")?,
                next_task: tx.root("next task")?,
                runs: tx.root("runs")?,
                results: tx.root("results")?,
            })
        })
    }

    /// The bytes of the heap that nobody changes but the workers' own transactions.
    #[must_use]
    pub fn workload_ranges(&self) -> [std::ops::Range<u64>; 8] {
        let words = |offset, count: usize| offset..offset + count as u64 * 8;
        [
            words(self.accounts.offset(), ACCOUNTS),
            words(self.counters.offset(), COUNTERS),
            words(self.registers.offset(), REGISTERS),
            words(self.lists.offset(), LISTS * LIST_WORDS),
            words(self.slots.offset(), SLOTS * 2),
            words(self.next_task.offset(), 1),
            words(self.runs.offset(), MAX_TASKS),
            words(self.results.offset(), MAX_TASKS),
        ]
    }
}
