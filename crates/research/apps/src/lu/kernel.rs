//! LU operations on square, row-major blocks.

/// Subtracts `factor` times `other` from `row`.
#[inline]
fn subtract(row: &mut [f64], factor: f64, other: &[f64]) {
    for (element, other) in row.iter_mut().zip(other) {
        *element -= factor * other;
    }
}

/// Factors a `side` × `side` block in place.
pub(crate) fn factor(block: &mut [f64], side: usize) {
    for step in 0..side {
        let (done, rest) = block.split_at_mut((step + 1) * side);
        let pivot = &done[step * side..];
        for row in rest.chunks_exact_mut(side) {
            row[step] /= pivot[step];
            let factor = row[step];
            subtract(&mut row[step + 1..], factor, &pivot[step + 1..]);
        }
    }
}

/// Solves a block to the right of the factored `diagonal` block in place, producing a block of U.
pub(crate) fn solve_right(diagonal: &[f64], block: &mut [f64], side: usize) {
    for step in 0..side {
        let (done, rest) = block.split_at_mut((step + 1) * side);
        let lower = diagonal.chunks_exact(side).skip(step + 1);
        for (row, lower) in rest.chunks_exact_mut(side).zip(lower) {
            subtract(row, lower[step], &done[step * side..]);
        }
    }
}

/// Solves a block below the factored `diagonal` block in place, producing a block of L.
pub(crate) fn solve_below(diagonal: &[f64], block: &mut [f64], side: usize) {
    for row in block.chunks_exact_mut(side) {
        for (step, upper) in diagonal.chunks_exact(side).enumerate() {
            row[step] /= upper[step];
            let factor = row[step];
            subtract(&mut row[step + 1..], factor, &upper[step + 1..]);
        }
    }
}

/// Subtracts the product of `lower` and `upper` from `block`.
pub(crate) fn update(lower: &[f64], upper: &[f64], block: &mut [f64], side: usize) {
    for (row, factors) in block.chunks_exact_mut(side).zip(lower.chunks_exact(side)) {
        for (&factor, other) in factors.iter().zip(upper.chunks_exact(side)) {
            subtract(row, factor, other);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::parse_options;
    use crate::lu::Lu;

    /// Multiplies the L and U factors stored in `block`.
    fn product(block: &[f64], side: usize) -> Vec<f64> {
        let lower = |row: usize, column: usize| match row.cmp(&column) {
            std::cmp::Ordering::Less => 0.0,
            std::cmp::Ordering::Equal => 1.0,
            std::cmp::Ordering::Greater => block[row * side + column],
        };
        let upper = |row: usize, column: usize| match row <= column {
            true => block[row * side + column],
            false => 0.0,
        };
        let positions = (0..side * side).map(|at| (at / side, at % side));
        positions
            .map(|(row, column)| (0..side).map(|k| lower(row, k) * upper(k, column)).sum())
            .collect()
    }

    #[test]
    fn blocked_and_unblocked_factors_agree() {
        let (side, half) = (12, 6);
        let options = parse_options(&format!("--side {side} --block {side} --seed 3"));
        let mut whole = vec![0.0; side * side];
        Lu::new(options).unwrap().fill((0, 0), &mut whole);
        let quarter = |row: usize, column: usize| -> Vec<f64> {
            let rows = whole.chunks(side).skip(row * half).take(half);
            rows.flat_map(|row| row[column * half..][..half].to_vec())
                .collect()
        };
        let mut factored = whole.clone();
        factor(&mut factored, side);
        let reconstructed = product(&factored, side);
        let mut pairs = reconstructed.iter().zip(&whole);
        assert!(pairs.all(|(actual, expected)| (actual - expected).abs() < 1e-13));

        let [mut first, mut right, mut below, mut last] =
            [(0, 0), (0, 1), (1, 0), (1, 1)].map(|(row, column)| quarter(row, column));
        factor(&mut first, half);
        solve_right(&first, &mut right, half);
        solve_below(&first, &mut below, half);
        update(&below, &right, &mut last, half);
        factor(&mut last, half);
        for (row, parts) in factored.chunks(side).enumerate() {
            let quarters = [[&first, &right], [&below, &last]][row / half];
            let halves = quarters.map(|part| &part[row % half * half..][..half]);
            assert_eq!(parts, halves.concat(), "row {row}");
        }
    }
}
