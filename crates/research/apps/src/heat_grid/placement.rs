//! Home assignment for grid pages. A row at a partition boundary is homed at the neighbor that
//! reads it, not at its writer.
//!
//! ```text
//!   row      written by   read by    home
//!   a - 1    worker 0     worker 0   worker 0
//!   a        worker 0     both       worker 1
//!   ──────── partition boundary
//!   a + 1    worker 1     both       worker 0
//!   a + 2    worker 1     worker 1   worker 1
//! ```
//!
//! If the writer were the home, the neighbor would fetch the row in every iteration and interrupt
//! the writer's computation. With this placement, the diff reaches the neighbor at the barrier,
//! where both wait anyway. Home migration does not undo the placement: it requires a single writer
//! in two consecutive intervals, and each grid is written only in every other interval.

use plurix::Result;
use plurix::team::{Region, RegionOptions, Setup, Worker};

use super::EDGE_TEMPERATURE;
use crate::team::inner_rows;

/// The block size of a grid region, which is one row of a default-sized grid.
const BLOCK_BYTES: usize = 16 << 10;

/// Allocates the regions for two grids with `points` points each.
pub(crate) fn alloc_grids(setup: &mut Setup<'_, '_>, points: usize) -> Result<[Region<f64>; 2]> {
    let mut options = RegionOptions::default();
    options.block_size = BLOCK_BYTES;
    let mut alloc = || setup.region_with(points, &options);
    Ok([alloc()?, alloc()?])
}

/// Assigns the homes of the grids' rows and initializes the top edge.
///
/// Each grid is paired with the number of top-edge points that it contains. All other points are
/// already zero.
pub(crate) fn initialize_grids(
    worker: &mut Worker<'_>,
    side: usize,
    row_len: usize,
    grids: [(Region<f64>, usize); 2],
) -> Result<()> {
    // Prefetch the two halo rows to become their home: the first station that requests a page
    // becomes its home. Prefetching does not touch the page, so physical memory is allocated only
    // on first use.
    let inner = inner_rows(worker, side);
    for (grid, _) in grids {
        for row in [inner.start - 1, inner.end] {
            worker.prefetch(grid, row * row_len..(row + 1) * row_len)?;
        }
    }
    worker.barrier()?;
    let rows = worker.chunk(side);
    for (grid, hot) in grids {
        worker.prefetch(grid, rows.start * row_len..rows.end * row_len)?;
        if rows.contains(&0) {
            worker.write(grid, 0..hot)?.fill(EDGE_TEMPERATURE);
        }
    }
    Ok(())
}
