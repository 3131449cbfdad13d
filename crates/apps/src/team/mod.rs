//! What the programs of teams share: a *team* is a number of workers that run the same code on
//! different parts of the data, and meet at barriers.
//!
//! The parts are chosen by number alone, so that every worker knows the parts of all others without
//! asking. The workers are those of a team of stations ([`plurix::team`]), or threads of this process, which is what
//! such a team is compared with.

pub(crate) mod app;
mod checksum;
mod options;
mod record;

use std::ops::Range;

use plurix::team::Worker;

pub use app::SyntheticProgram;
pub use checksum::Checksum;
pub use options::{Placement, TeamAppArgs, TeamArguments};

/// Rows `first` to `last` that are for this worker, of those that are inside a grid of `side` rows: the
/// outermost ones are the edge.
pub(crate) fn inner_rows(worker: &Worker<'_>, side: usize) -> Range<usize> {
    let rows = worker.chunk(side);
    rows.start.clamp(1, side - 1)..rows.end.clamp(1, side - 1)
}
