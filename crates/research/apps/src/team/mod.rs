//! Support code for team applications. A *team* is a set of workers that run the same code on
//! different parts of the data and synchronize at barriers (SPMD).
//!
//! Data is partitioned by worker index, so each worker can compute every partition without
//! communication. Workers run either on stations ([`plurix::team`]) or, as a reference, on threads
//! of this process.

pub(crate) mod app;
pub(crate) mod checksum;
mod command;
mod options;
mod record;

use std::ops::Range;

use plurix::team::Worker;

pub use app::SyntheticProgram;
pub(crate) use command::register_synthetic;
pub use command::{RecordArguments, SyntheticCommand};
pub use options::TeamArguments;
pub use plurix_jobs::app::Placement;

/// Returns this worker's rows of a grid with `side` rows, excluding the two boundary rows.
pub(crate) fn inner_rows(worker: &Worker<'_>, side: usize) -> Range<usize> {
    let rows = worker.chunk(side);
    rows.start.clamp(1, side - 1)..rows.end.clamp(1, side - 1)
}
