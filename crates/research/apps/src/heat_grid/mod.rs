//! Code shared by the heat equation solvers [`jacobi`](crate::jacobi) and [`sor`](crate::sor): the
//! result type, row iteration and page placement.

mod placement;

use plurix::plain;

pub(crate) use placement::{alloc_grids, initialize_grids};

use crate::app::{Report, checksum_report};

/// The temperature of the top edge.
pub const EDGE_TEMPERATURE: f64 = 1.0;

/// The result of a run, or one worker's contribution to it.
#[plain]
#[derive(Debug, Default, PartialEq)]
pub struct Outcome {
    /// Checksum of the grid in row-major order.
    pub checksum: u64,
    /// The largest absolute difference between a point and the mean of its neighbors. Zero for the
    /// exact solution.
    pub residual: f64,
    /// The temperature at row and column `side / 2`.
    pub center: f64,
}

impl Outcome {
    /// Combines the results for two disjoint sets of rows. `center` must be 0 in a set that does
    /// not contain the center.
    pub(crate) fn merge(self, other: Self) -> Self {
        Self {
            checksum: self.checksum.wrapping_add(other.checksum),
            residual: self.residual.max(other.residual),
            center: self.center + other.center,
        }
    }

    pub(crate) fn report(&self) -> Report {
        checksum_report(self.checksum)
            .with("residual", self.residual)
            .with("center", self.center)
    }
}

/// Splits `rows` into the upper halo row, the interior rows and the lower halo row.
pub(crate) fn split_halo(rows: &[f64], row_len: usize) -> [&[f64]; 3] {
    let (above, rest) = rows.split_at(row_len);
    let (own, below) = rest.split_at(rest.len() - row_len);
    [above, own, below]
}

/// Yields `[above, row, below]` for each interior row.
///
/// # Panics
/// If the slice lengths are inconsistent.
pub(crate) fn row_windows([above, rows, below]: [&[f64]; 3]) -> impl Iterator<Item = [&[f64]; 3]> {
    let row_len = above.len();
    assert!(row_len == below.len() && rows.len().is_multiple_of(row_len));
    let row = move |index: usize| &rows[index * row_len..][..row_len];
    let count = rows.len() / row_len;
    (0..count).map(move |index| {
        let above = index.checked_sub(1).map_or(above, row);
        let is_last = index + 1 == count;
        let below = if is_last { below } else { row(index + 1) };
        [above, row(index), below]
    })
}

/// Generates grids of random values for property tests.
#[cfg(test)]
pub(crate) fn grid(min_width: usize) -> impl proptest::strategy::Strategy<Value = Vec<Vec<f64>>> {
    use proptest::{collection::vec, strategy::Strategy as _};

    (min_width..20, 3usize..20).prop_flat_map(|(width, height)| vec(vec(-1.0..1.0, width), height))
}
