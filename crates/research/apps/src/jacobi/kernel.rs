//! The Jacobi stencil, as plain loops over slices.

use crate::heat_grid::row_windows;

/// Computes one Jacobi iteration for a block of rows and writes it to `out`.
///
/// `rows` contains the halo row above, the block itself and the halo row below. The first and last
/// point of each row are boundary points and are copied unchanged.
///
/// # Panics
/// If the slice lengths are inconsistent, or a row has fewer than 2 points.
pub(crate) fn relax(rows: [&[f64]; 3], out: &mut [f64]) {
    let input = rows[1].len();
    let output = out.len();
    assert_eq!(input, output, "input and output differ in length");
    let outs = out.chunks_exact_mut(rows[0].len());
    for (row, out) in row_windows(rows).zip(outs) {
        relax_row(row, out);
    }
}

/// Returns the largest absolute difference between a point and the mean of its four neighbors.
/// `rows` has the same form as for [`relax`].
///
/// # Panics
/// If the slice lengths are inconsistent, or a row has fewer than 2 points.
pub(crate) fn residual(rows: [&[f64]; 3]) -> f64 {
    row_windows(rows).map(residual_row).fold(0.0, f64::max)
}

fn relax_row([above, row, below]: [&[f64]; 3], out: &mut [f64]) {
    let last = row.len() - 1;
    (out[0], out[last]) = (row[0], row[last]);
    // Slicing before the loop lets the compiler omit bounds checks inside it.
    let horizontal = row[..last - 1].iter().zip(&row[2..]);
    let vertical = above[1..last].iter().zip(&below[1..last]);
    for (out, (vertical, horizontal)) in out[1..last].iter_mut().zip(vertical.zip(horizontal)) {
        *out = mean(vertical, horizontal);
    }
}

fn residual_row([above, row, below]: [&[f64]; 3]) -> f64 {
    let last = row.len() - 1;
    let horizontal = row[..last - 1].iter().zip(&row[2..]);
    let vertical = above[1..last].iter().zip(&below[1..last]);
    let distances = row[1..last].iter().zip(vertical.zip(horizontal));
    distances
        .map(|(point, (vertical, horizontal))| (mean(vertical, horizontal) - point).abs())
        .fold(0.0, f64::max)
}

/// Returns the mean of a point's four neighbors.
#[inline]
fn mean((above, below): (&f64, &f64), (left, right): (&f64, &f64)) -> f64 {
    0.25 * ((above + below) + (left + right))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::heat_grid::grid;

    /// A textbook implementation of one iteration.
    fn reference_iteration(grid: &[Vec<f64>]) -> Vec<Vec<f64>> {
        let mut out = grid.to_vec();
        for i in 1..grid.len() - 1 {
            for j in 1..grid[0].len() - 1 {
                let vertical = grid[i - 1][j] + grid[i + 1][j];
                out[i][j] = 0.25 * (vertical + (grid[i][j - 1] + grid[i][j + 1]));
            }
        }
        out
    }

    proptest! {
        #[test]
        fn kernel_matches_reference(grid in grid(2)) {
            let (width, last) = (grid[0].len(), grid.len() - 1);
            let rows = grid[1..last].concat();
            let mut out = vec![0.0; rows.len()];
            relax([&grid[0], &rows, &grid[last]], &mut out);
            let expected = reference_iteration(&grid);
            prop_assert_eq!(&out, &expected[1..last].concat());
            let changes = out.iter().zip(&rows).map(|(new, old)| (new - old).abs());
            let residual = residual([&grid[0], &rows, &grid[last]]);
            prop_assert_eq!(residual, changes.fold(0.0, f64::max));
            prop_assert!(width > 2 || residual == 0.0);
        }
    }
}
