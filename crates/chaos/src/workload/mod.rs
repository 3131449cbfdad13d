//! What workers do: a mix of small programs on shared tables, drawn anew for each transaction.
//! Each is such that its own rule tells a heap that went wrong, beside what the oracles know.

mod churn;
mod lists;
mod registers;
mod tasks;

use plurix::{Result, Station};
use plurix_sim::Random;

use crate::history::HistoryWriter;
use crate::tables::Tables;
pub(crate) use churn::is_intact;
pub(crate) use tasks::{ChaosTask, expected_result, run_one};

/// One worker's program.
pub(crate) struct Workload {
    history: HistoryWriter,
    tables: Tables,
    random: Random,
    /// Makes the values that this worker writes differ from all others.
    value_prefix: u64,
    written: u64,
    /// How often each part is run, in proportion to the others.
    mix: [(u64, Operation); OPERATIONS.len()],
    /// So many lists had no room any more when they were seen.
    full_lists: u64,
}

/// A part of the program: one transaction.
type Operation = fn(&mut Workload, &mut Station) -> Result<()>;

/// The parts, and how often each is run usually.
const OPERATIONS: [(u64, Operation); 8] = [
    (15, Workload::transfer),
    (8, Workload::random_audit),
    (15, Workload::increment),
    (12, Workload::blind_write),
    (10, Workload::read_random),
    (10, Workload::append),
    (12, Workload::churn),
    (2, Workload::spawn),
];

impl Workload {
    /// The program of worker `worker` in its life number `life`.
    pub(crate) fn new(
        seed: u64,
        worker: u32,
        incarnation: u32,
        history: HistoryWriter,
        tables: Tables,
    ) -> Self {
        let value_prefix = u64::from(worker) << 48 | u64::from(incarnation) << 32;
        // Of a seed, some parts may be much more frequent than others.
        let mut mix_random = Random::from_stream(seed, 1);
        Self {
            history,
            tables,
            random: Random::from_stream(seed, 16 + value_prefix),
            value_prefix,
            written: 0,
            full_lists: 0,
            mix: OPERATIONS.map(|(base_weight, operation)| {
                (base_weight * mix_random.pick(&[1, 2, 4]), operation)
            }),
        }
    }

    /// Runs one transaction, and an activity if there is any.
    pub(crate) fn step(&mut self, station: &mut Station) -> Result<()> {
        let mut drawn = self
            .random
            .within(0..self.mix.iter().map(|operation| operation.0).sum());
        for (weight, operation) in self.mix {
            if drawn < weight {
                operation(self, station)?;
                break;
            }
            drawn -= weight;
        }
        if self.random.chance(20) {
            run_one(&self.history, station)?;
        }
        Ok(())
    }

    /// A value that nobody else ever writes.
    fn unique_value(&mut self) -> u64 {
        self.written += 1;
        self.value_prefix | self.written
    }
}
