//! What the programs for hot plates share ([`jacobi`](crate::jacobi), [`sor`](crate::sor)): what they
//! find and say, and where the rows of their grids are kept.

mod placement;

use plurix::plain;

pub(crate) use placement::{alloc_grid, initialize_grids};

use crate::app::Report;
use crate::team::Checksum;

/// The temperature of the upper edge.
pub const EDGE_TEMPERATURE: f64 = 1.0;

/// What a run has found, or a worker in its rows.
#[plain]
#[derive(Debug, Default, PartialEq)]
pub struct Outcome {
    /// Of the whole grid, row by row.
    pub checksum: u64,
    /// The largest distance of a point from the mean of its neighbours; 0 if the grid is exact.
    pub residual: f64,
    /// The temperature at row and column `side / 2`.
    pub center: f64,
}

impl Outcome {
    /// That of these rows and others. The center is in one of them, and 0 in all others.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            checksum: Checksum::sum(self.checksum, other.checksum),
            residual: self.residual.max(other.residual),
            center: self.center + other.center,
        }
    }

    /// For a reader.
    pub(crate) fn report(&self) -> Report {
        Report::with_checksum(self.checksum)
            .with("residual", self.residual)
            .with("center", self.center)
    }
}

/// The first row, those behind it, and the last one; each has so many `row_len`.
pub(crate) fn split_halo(rows: &[f64], row_len: usize) -> [&[f64]; 3] {
    let (above, rest) = rows.split_at(row_len);
    let (own, below) = rest.split_at(rest.len() - row_len);
    [above, own, below]
}

/// Each of the rows in the middle, with the one above it and the one below.
///
/// # Panics
/// If they have other lengths.
pub(crate) fn row_windows([above, rows, below]: [&[f64]; 3]) -> impl Iterator<Item = [&[f64]; 3]> {
    let row_len = above.len();
    assert!(row_len == below.len() && rows.len().is_multiple_of(row_len));
    let row = move |index: usize| &rows[index * row_len..][..row_len];
    let count = rows.len() / row_len;
    (0..count).map(move |index| {
        let above = index.checked_sub(1).map_or(above, row);
        let below = if index + 1 < count {
            row(index + 1)
        } else {
            below
        };
        [above, row(index), below]
    })
}
