//! The workload: a weighted random mix of operations on the shared tables. Each operation has its
//! own invariant that reveals heap corruption, in addition to the oracles.

mod churn;
mod lists;
mod registers;
mod tasks;

use std::sync::Arc;

use plurix::{Result, Station};
use plurix_sim::Random;

use crate::history::{HistoryWriter, now_ns};
use crate::tables::Tables;
pub(crate) use churn::is_intact;
pub(crate) use tasks::expected_result;

/// The workload state of one worker process.
pub(crate) struct Workload {
    pub(crate) history: Arc<HistoryWriter>,
    /// When the worker requested the latest snapshot for its next transaction, if it did.
    pub(crate) latest_requested_at: Option<u64>,
    tables: Tables,
    random: Random,
    /// High bits that make this process's written values unique in the run.
    value_prefix: u64,
    written: u64,
    /// The relative weight of each operation.
    weights: [u64; OPERATIONS.len()],
    /// Number of lists that this worker has found full.
    full_lists: u64,
}

/// A workload operation, which runs one transaction.
type Operation = fn(&mut Workload, &mut Station) -> Result<()>;

/// The operations with their base weights.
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
    /// Creates the workload for the given incarnation of `worker`, and registers its task with
    /// `station`, which must be used on the calling thread.
    pub(crate) fn new(
        station: &mut Station,
        seed: u64,
        (worker, incarnation): (u32, u32),
        history: Arc<HistoryWriter>,
    ) -> Result<Self> {
        let tables = Tables::open(station)?;
        tasks::register(station, Arc::clone(&history), tables);
        let value_prefix = u64::from(worker) << 48 | u64::from(incarnation) << 32;
        // Depending on the seed, some operations are much more frequent than others.
        let mut mix_random = Random::from_stream(seed, 1);
        Ok(Self {
            history,
            latest_requested_at: None,
            tables,
            random: Random::from_stream(seed, 16 + value_prefix),
            value_prefix,
            written: 0,
            full_lists: 0,
            weights: OPERATIONS.map(|(weight, _)| weight * mix_random.pick(&[1, 2, 4])),
        })
    }

    /// Runs one random operation, and sometimes a pending task.
    pub(crate) fn step(&mut self, station: &mut Station) -> Result<()> {
        let (_, operation) = OPERATIONS[self.random.weighted(&self.weights)];
        operation(self, station)?;
        if self.random.chance(20) {
            self.run_task(station)?;
        }
        Ok(())
    }

    /// Advances the station to the latest commit, which the next transaction must then observe.
    fn request_latest(&mut self, station: &mut Station) -> Result<()> {
        let requested_at = now_ns();
        station.latest()?;
        self.latest_requested_at = Some(requested_at);
        Ok(())
    }

    /// Returns a value that no other write in the run uses.
    fn unique_value(&mut self) -> u64 {
        self.written += 1;
        self.value_prefix | self.written
    }
}
