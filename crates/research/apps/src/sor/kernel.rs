//! The red-black SOR stencil, as plain loops over slices.

use crate::heat_grid::row_windows;

/// The checkerboard color of a grid point. All of a point's neighbors have the opposite color.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Color {
    /// The sum of row and column is even.
    Red,
    /// The sum of row and column is odd.
    Black,
}

/// The parameters of the stencil.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Params {
    /// Number of points in a row of the full grid, including the boundary.
    pub side: usize,
    /// The relaxation factor.
    pub omega: f64,
}

impl Color {
    /// Returns the color of a grid point.
    pub(crate) fn of(row: usize, column: usize) -> Self {
        if (row + column).is_multiple_of(2) {
            Self::Red
        } else {
            Self::Black
        }
    }

    /// Returns the column of the first point of this color in `row`: 0 or 1.
    pub(super) fn offset(self, row: usize) -> usize {
        usize::from(Self::of(row, 0) != self)
    }

    /// Returns the number of points of this color in `row`.
    pub(super) fn count(self, row: usize, side: usize) -> usize {
        (side - self.offset(row)).div_ceil(2)
    }
}

/// Updates the `points` of `color` in place, for a block of rows that starts at row `first`.
///
/// `others` contains the opposite color's upper halo row, block rows and lower halo row. The first
/// and last column of the grid are the boundary and are not modified.
///
/// # Panics
/// If the slices are not rows of half grids for [`Params::side`].
pub(crate) fn relax(
    params: &Params,
    color: Color,
    first: usize,
    others: [&[f64]; 3],
    points: &mut [f64],
) {
    let half = params.side.div_ceil(2);
    let rows = Neighbors::of_rows(params, color, first, others, points.len());
    for (neighbors, row) in rows.zip(points.chunks_exact_mut(half)) {
        let points = &mut row[neighbors.start..][..neighbors.left.len()];
        for (point, mean) in points.iter_mut().zip(neighbors.means()) {
            *point += params.omega * (mean - *point);
        }
    }
}

/// Returns the largest absolute difference between a point of `color` and the mean of its four
/// neighbors. Takes the same arguments as [`relax`].
///
/// # Panics
/// If the slices are not rows of half grids for [`Params::side`].
pub(crate) fn residual(
    params: &Params,
    color: Color,
    first: usize,
    others: [&[f64]; 3],
    points: &[f64],
) -> f64 {
    let half = params.side.div_ceil(2);
    let rows = Neighbors::of_rows(params, color, first, others, points.len());
    let distances = rows.zip(points.chunks_exact(half)).map(|(neighbors, row)| {
        let points = &row[neighbors.start..][..neighbors.left.len()];
        let pairs = points.iter().zip(neighbors.means());
        let distances = pairs.map(|(point, mean)| (mean - point).abs());
        distances.fold(0.0, f64::max)
    });
    distances.fold(0.0, f64::max)
}

/// The neighbors of the interior points of one color in one row. Each slice has one element per
/// point.
struct Neighbors<'a> {
    /// Index of the first interior point in its half-grid row.
    start: usize,
    above: &'a [f64],
    left: &'a [f64],
    right: &'a [f64],
    below: &'a [f64],
}

impl<'a> Neighbors<'a> {
    /// Yields the neighbors for each row. `others[1]` must have `points` elements.
    fn of_rows(
        params: &Params,
        color: Color,
        first: usize,
        others: [&'a [f64]; 3],
        points: usize,
    ) -> impl Iterator<Item = Self> {
        let side = params.side;
        assert_eq!(others[0].len(), side.div_ceil(2), "wrong halo row length");
        assert_eq!(others[1].len(), points, "the half grids differ in length");
        let rows = (first..).zip(row_windows(others));
        rows.map(move |(row, others)| Self::of_row(color.offset(row), side, others))
    }

    /// Returns the neighbors for a row whose first point of this color is in column `offset`.
    ///
    /// Point k is in column 2k + `offset`. If `offset` is 1, it lies between elements k and k + 1
    /// of the opposite color. If `offset` is 0, it lies between k - 1 and k, and point 0 is on the
    /// boundary.
    fn of_row(offset: usize, side: usize, [above, same_row, below]: [&'a [f64]; 3]) -> Self {
        let start = 1 - offset;
        let end = (side - 1 - offset).div_ceil(2);
        let left = start + offset - 1;
        Self {
            start,
            above: &above[start..end],
            left: &same_row[left..][..end - start],
            right: &same_row[left + 1..][..end - start],
            below: &below[start..end],
        }
    }

    /// Yields the mean of each point's four neighbors.
    fn means(&self) -> impl Iterator<Item = f64> {
        let vertical = self.above.iter().zip(self.below);
        let horizontal = self.left.iter().zip(self.right);
        let neighbors = vertical.zip(horizontal);
        neighbors.map(|((above, below), (left, right))| 0.25 * ((above + below) + (left + right)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::heat_grid::grid;

    /// Extracts the half grid of `color` in row-major order.
    fn half_grid(grid: &[Vec<f64>], color: Color) -> Vec<f64> {
        let half = grid[0].len().div_ceil(2);
        let row = |(i, row): (usize, &Vec<f64>)| {
            let points = row[color.offset(i)..].iter().step_by(2);
            let mut points: Vec<f64> = points.copied().collect();
            points.resize(half, 0.0);
            points
        };
        grid.iter().enumerate().flat_map(row).collect()
    }

    /// A textbook implementation of one half sweep. Returns the residual before the sweep.
    fn reference_half_sweep(grid: &mut [Vec<f64>], color: Color, omega: f64) -> f64 {
        let mut residual = 0.0_f64;
        for i in 1..grid.len() - 1 {
            for j in (1..grid[0].len() - 1).filter(|&j| Color::of(i, j) == color) {
                let vertical = grid[i - 1][j] + grid[i + 1][j];
                let mean = 0.25 * (vertical + (grid[i][j - 1] + grid[i][j + 1]));
                residual = residual.max((mean - grid[i][j]).abs());
                grid[i][j] += omega * (mean - grid[i][j]);
            }
        }
        residual
    }

    proptest! {
        #[test]
        fn kernel_matches_reference(
            mut grid in grid(3), is_red: bool, omega in 0.1..1.9, first in 1usize..20,
        ) {
            let side = grid[0].len();
            let (params, half) = (Params { side, omega }, side.div_ceil(2));
            let [color, other] = if is_red { [Color::Red, Color::Black] } else { [Color::Black, Color::Red] };
            let first = 1 + (first - 1) % (grid.len() - 2);
            let others = half_grid(&grid, other);
            let mut points = half_grid(&grid, color);
            // Process the grid in two blocks, as two workers would.
            let mut residuals = 0.0_f64;
            for rows in [1..first, first..grid.len() - 1] {
                let inner = rows.start * half..rows.end * half;
                let others = [
                    &others[inner.start - half..inner.start],
                    &others[inner.clone()],
                    &others[inner.end..inner.end + half],
                ];
                let part = &mut points[inner];
                residuals = residuals.max(residual(&params, color, rows.start, others, part));
                relax(&params, color, rows.start, others, part);
            }
            prop_assert_eq!(residuals, reference_half_sweep(&mut grid, color, omega));
            prop_assert_eq!(points, half_grid(&grid, color));
            prop_assert_eq!(others, half_grid(&grid, other));
        }

        #[test]
        fn colors_partition_each_row(row in 0usize..9, side in 1usize..99) {
            let [red, black] = [Color::Red, Color::Black].map(|color| color.count(row, side));
            prop_assert_eq!(red + black, side);
            prop_assert!(red.abs_diff(black) <= 1);
        }
    }
}
