//! Cache-blocked matrix multiplication.
//!
//! The loop structure follows Goto and van de Geijn (*Anatomy of high-performance matrix
//! multiplication*, TOMS 2008). A small tile of the product stays in registers while one strip of
//! each operand is streamed through it. The strips are packed for sequential access and sized to
//! stay in the caches:
//!
//! ```text
//!   panel of B    BLOCK_DEPTH x PANEL_COLUMNS, packed in strips of TILE_COLUMNS    L3 cache
//!   block of A    BLOCK_ROWS x BLOCK_DEPTH,    packed in strips of TILE_ROWS       L2 cache
//!   strip of B    BLOCK_DEPTH x TILE_COLUMNS                                       L1 cache
//!   tile of C     TILE_ROWS x TILE_COLUMNS                                         registers
//! ```
//!
//! Each element of the product uses a single accumulator and is summed in increasing order of the
//! inner index. Its value therefore depends neither on the worker nor on the block sizes. If the
//! products are inexact, it does depend on whether the CPU has fused multiply-add ([`Fma`]).

use std::ops::Range;

use plurix::simd::{self, Fma};

/// Tile height of the portable kernel. With eight columns and two-lane vectors, a tile fills the
/// vector registers. The four-lane FMA kernel uses [`simd::TILE_ROWS`] instead.
const TILE_ROWS: usize = 4;
const TILE_COLUMNS: usize = simd::TILE_COLUMNS;

/// Cache block size along the inner dimension.
const BLOCK_DEPTH: usize = 256;
const BLOCK_ROWS: usize = 96;
const PANEL_COLUMNS: usize = 2048;
/// Number of rows of B that are read together during packing.
const PACK_ROWS: usize = 8;

/// The tile of the product that is accumulated in registers.
type Tile<const ROWS: usize> = [[f64; TILE_COLUMNS]; ROWS];

/// Computes `product` = `a` × `b`, where `b` is a `side` × `side` matrix and `a` has any number of
/// rows. Uses fused multiply-add if the CPU supports it.
///
/// # Panics
/// If the slice lengths are inconsistent.
pub(crate) fn multiply(a: &[f64], b: &[f64], side: usize, product: &mut [f64]) {
    match Fma::detect() {
        Some(fused) => {
            let add = |a: &[_], b: &[_], tile: &mut Tile<_>| fused.add_products(a, b, tile);
            multiply_with::<{ simd::TILE_ROWS }>(add, a, b, side, product);
        }
        None => multiply_with::<TILE_ROWS>(add_products, a, b, side, product),
    }
}

/// Implements [`multiply`] with the micro-kernel `add`, which adds the product of two strips to a
/// tile.
fn multiply_with<const TILE_ROWS: usize>(
    add: impl Fn(&[[f64; TILE_ROWS]], &[[f64; TILE_COLUMNS]], &mut Tile<TILE_ROWS>),
    a: &[f64],
    b: &[f64],
    side: usize,
    product: &mut [f64],
) {
    let is_square = side > 0 && b.len() == side * side;
    assert!(is_square, "the matrix is not square");
    assert!(
        a.len() == product.len() && a.len().is_multiple_of(side),
        "a and product must have the same number of complete rows"
    );
    let rows = a.len() / side;
    product.fill(0.0);
    let (mut panel, mut block) = (Vec::new(), Vec::new());
    for columns in split_range(0..side, PANEL_COLUMNS) {
        for steps in split_range(0..side, BLOCK_DEPTH) {
            pack_b(&mut panel, b, side, steps.clone(), columns.clone());
            for rows in split_range(0..rows, BLOCK_ROWS) {
                pack_a(&mut block, a, side, rows.clone(), steps.clone());
                let corner = rows.start * side + columns.start;
                let strips = Strips {
                    block: &block,
                    panel: &panel,
                    steps: steps.len(),
                };
                let size = (rows.len(), columns.len());
                add_block(&add, &strips, size, side, &mut product[corner..]);
            }
        }
    }
}

/// A packed block of A and a packed panel of B. `steps` is their length along the inner dimension.
struct Strips<'a, const TILE_ROWS: usize> {
    block: &'a [[f64; TILE_ROWS]],
    panel: &'a [[f64; TILE_COLUMNS]],
    steps: usize,
}

/// Splits `range` into consecutive ranges of at most `length` elements.
fn split_range(range: Range<usize>, length: usize) -> impl Iterator<Item = Range<usize>> {
    let starts = range.clone().step_by(length);
    starts.map(move |start| start..range.end.min(start + length))
}

/// Packs a submatrix of `b` into column strips, padding the last strip with zeros.
fn pack_b(
    panel: &mut Vec<[f64; TILE_COLUMNS]>,
    b: &[f64],
    side: usize,
    steps: Range<usize>,
    columns: Range<usize>,
) {
    let strips = columns.len().div_ceil(TILE_COLUMNS);
    panel.clear();
    panel.resize(strips * steps.len(), [0.0; TILE_COLUMNS]);
    // Process a few rows at a time. Walking down a whole strip would make every load
    // non-sequential.
    for group in split_range(steps.clone(), PACK_ROWS) {
        for (strip, column) in columns.clone().step_by(TILE_COLUMNS).enumerate() {
            let width = TILE_COLUMNS.min(columns.end - column);
            for step in group.clone() {
                let packed = &mut panel[strip * steps.len() + step - steps.start];
                copy(&b[step * side + column..][..width], &mut packed[..width]);
            }
        }
    }
}

/// Packs a submatrix of `a` into row strips, padding the last strip with zeros.
fn pack_a<const TILE_ROWS: usize>(
    block: &mut Vec<[f64; TILE_ROWS]>,
    a: &[f64],
    side: usize,
    rows: Range<usize>,
    steps: Range<usize>,
) {
    block.clear();
    for strip in rows.clone().step_by(TILE_ROWS) {
        let height = TILE_ROWS.min(rows.end - strip);
        block.extend(steps.clone().map(|step| {
            let mut packed = [0.0; TILE_ROWS];
            for (row, packed) in packed[..height].iter_mut().enumerate() {
                *packed = a[(strip + row) * side + step];
            }
            packed
        }));
    }
}

/// Adds the product of a packed block and a packed panel to the first `size.0` rows and `size.1`
/// columns of `product`, whose row stride is `side`.
fn add_block<const TILE_ROWS: usize>(
    add: impl Fn(&[[f64; TILE_ROWS]], &[[f64; TILE_COLUMNS]], &mut Tile<TILE_ROWS>),
    strips: &Strips<'_, TILE_ROWS>,
    size: (usize, usize),
    side: usize,
    product: &mut [f64],
) {
    let in_panel = strips.panel.chunks_exact(strips.steps);
    for (b, column) in in_panel.zip((0..size.1).step_by(TILE_COLUMNS)) {
        let width = TILE_COLUMNS.min(size.1 - column);
        let in_block = strips.block.chunks_exact(strips.steps);
        for (a, row) in in_block.zip((0..size.0).step_by(TILE_ROWS)) {
            let height = TILE_ROWS.min(size.0 - row);
            let target = &mut product[row * side + column..];
            let mut tile = [[0.0; TILE_COLUMNS]; TILE_ROWS];
            for (row, sums) in tile[..height].iter_mut().enumerate() {
                copy(&target[row * side..][..width], &mut sums[..width]);
            }
            add(a, b, &mut tile);
            for (row, sums) in tile[..height].iter().enumerate() {
                copy(&sums[..width], &mut target[row * side..][..width]);
            }
        }
    }
}

/// Copies one row of a tile, with a fixed-size fast path for full rows.
#[inline]
fn copy(from: &[f64], to: &mut [f64]) {
    if let (Ok(from), Ok(to)) = (
        <&[f64; TILE_COLUMNS]>::try_from(from),
        <&mut [f64; TILE_COLUMNS]>::try_from(&mut *to),
    ) {
        *to = *from;
    } else {
        to.copy_from_slice(from);
    }
}

/// The portable micro-kernel: adds the product of two strips to `tile`.
///
/// This is the hot loop. The fixed array sizes let the compiler unroll the inner loops. Without the
/// local copy and `inline(never)`, the compiler does not keep the sums in registers.
#[inline(never)]
fn add_products(a: &[[f64; TILE_ROWS]], b: &[[f64; TILE_COLUMNS]], tile: &mut Tile<TILE_ROWS>) {
    let mut sums = *tile;
    for (a, b) in a.iter().zip(b) {
        for (row, &a) in a.iter().enumerate() {
            for (column, &b) in b.iter().enumerate() {
                sums[row][column] += a * b;
            }
        }
    }
    *tile = sums;
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Computes each element independently, accumulating with `step(a, b, sum)`.
    fn reference_multiply(
        a: &[f64],
        b: &[f64],
        side: usize,
        step: fn(f64, f64, f64) -> f64,
    ) -> Vec<f64> {
        let element = |row: &[f64], column: usize| {
            let steps = row.iter().zip(b[column..].iter().step_by(side));
            steps.fold(0.0, |sum, (a, b)| step(*a, *b, sum))
        };
        a.chunks_exact(side)
            .flat_map(|row| (0..side).map(move |column| element(row, column)))
            .collect()
    }

    /// Generates a matrix whose sums depend on the order of addition.
    fn matrix(rows: usize, side: usize, seed: u64) -> Vec<f64> {
        let mut generator = crate::bank::SplitMix64::new(seed);
        let element = |_| generator.next_u64() as f64 / 3.0;
        (0..rows * side).map(element).collect()
    }

    fn check(rows: usize, side: usize, seed: u64) {
        let (a, b) = (matrix(rows, side, seed), matrix(side, side, !seed));
        let mut product = vec![f64::NAN; rows * side];
        let unfused = |a, b, sum: f64| sum + a * b;
        let fused = |a: f64, b, sum| a.mul_add(b, sum);
        let is_fused = Fma::detect().is_some();
        multiply(&a, &b, side, &mut product);
        let expected = reference_multiply(&a, &b, side, if is_fused { fused } else { unfused });
        assert!(product == expected, "{rows} rows of {side}");
        multiply_with::<TILE_ROWS>(add_products, &a, &b, side, &mut product);
        let expected = reference_multiply(&a, &b, side, unfused);
        assert!(product == expected, "{rows} rows of {side}, without FMA");
    }

    proptest! {
        #[test]
        fn each_element_is_summed_in_order(rows in 0usize..40, side in 1usize..40, seed: u64) {
            check(rows, side, seed);
        }
    }

    #[test]
    fn blocking_does_not_change_result() {
        check(BLOCK_ROWS + 3, BLOCK_DEPTH + 5, 1);
        check(2 * BLOCK_ROWS, BLOCK_DEPTH, 2);
        check(1, 2 * BLOCK_DEPTH + 1, 3);
        check(2, PANEL_COLUMNS + 9, 4);
    }
}
