//! Matrix multiplication microkernel for CPUs with AVX2 and FMA. It is unrelated to memory
//! management, and lives in this crate because calling a `#[target_feature]` function is unsafe.

#![allow(unsafe_code)]

/// Number of rows in the register tile of [`Fma`].
pub const TILE_ROWS: usize = 6;
/// Number of columns in the register tile of [`Fma`].
pub const TILE_COLUMNS: usize = 8;

/// Proof that the CPU supports fused multiply-add on vectors of four `f64`. As with
/// [`f64::mul_add`], the product is not rounded before the addition.
#[derive(Debug, Clone, Copy)]
pub struct Fma(());

impl Fma {
    /// Returns `Some` if the CPU supports AVX2 and FMA. Always returns `None` under Miri.
    #[must_use]
    pub fn detect() -> Option<Self> {
        #[cfg(target_arch = "x86_64")]
        if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("fma") && !cfg!(miri) {
            return Some(Self(()));
        }
        None
    }

    /// Adds `a[k][row] * b[k][column]` to `sums[row][column]` for each `k` in ascending order, up
    /// to the length of the shorter slice.
    #[inline]
    pub fn add_products(
        self,
        a: &[[f64; TILE_ROWS]],
        b: &[[f64; TILE_COLUMNS]],
        sums: &mut [[f64; TILE_COLUMNS]; TILE_ROWS],
    ) {
        #[cfg(target_arch = "x86_64")]
        // SAFETY: an `Fma` is only constructed if the CPU supports AVX2 and FMA.
        unsafe {
            x86::add_products(a, b, sums);
        }
        #[cfg(not(target_arch = "x86_64"))]
        let _ = (a, b, sums);
    }
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    //! Handwritten intrinsics: compilers vectorize the loop, but may spill the tile to memory.

    use std::arch::x86_64::{
        __m256d, _mm256_fmadd_pd, _mm256_loadu_pd, _mm256_set1_pd, _mm256_setzero_pd,
        _mm256_storeu_pd,
    };

    use super::{TILE_COLUMNS, TILE_ROWS};

    #[target_feature(enable = "avx2,fma")]
    pub(super) fn add_products(
        a: &[[f64; TILE_ROWS]],
        b: &[[f64; TILE_COLUMNS]],
        sums: &mut [[f64; TILE_COLUMNS]; TILE_ROWS],
    ) {
        let mut before = [[_mm256_setzero_pd(); 2]; TILE_ROWS];
        for (vectors, sums) in before.iter_mut().zip(&*sums) {
            for (vector, chunk) in vectors.iter_mut().zip(sums.as_chunks::<4>().0) {
                *vector = load(chunk);
            }
        }
        // Accumulate in a copy that is never borrowed, so that the compiler can keep it in
        // registers.
        let mut tile = before;
        for (a, b) in a.iter().zip(b) {
            let chunks = b.as_chunks::<4>().0;
            let (left, right) = (load(&chunks[0]), load(&chunks[1]));
            // Index into the tile. With zipped iterators, the compiler keeps the sums in memory.
            for (row, a) in a.iter().enumerate() {
                let a = _mm256_set1_pd(*a);
                tile[row][0] = _mm256_fmadd_pd(a, left, tile[row][0]);
                tile[row][1] = _mm256_fmadd_pd(a, right, tile[row][1]);
            }
        }
        let after = tile;
        for (vectors, sums) in after.iter().zip(sums) {
            for (vector, chunk) in vectors.iter().zip(sums.as_chunks_mut::<4>().0) {
                // SAFETY: the store is unaligned and writes exactly the 32 bytes of `chunk`.
                unsafe { _mm256_storeu_pd(chunk.as_mut_ptr(), *vector) };
            }
        }
    }

    #[inline]
    #[target_feature(enable = "avx")]
    fn load(chunk: &[f64; 4]) -> __m256d {
        // SAFETY: the load is unaligned and reads exactly the 32 bytes of `chunk`.
        unsafe { _mm256_loadu_pd(chunk.as_ptr()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn add_products_matches_sequential_mul_add() {
        let Some(fused) = Fma::detect() else {
            return;
        };
        // Use inputs whose sums are sensitive to evaluation order and rounding.
        let number = |at: usize| (at * at % 101) as f64 / 3.0 - 16.0;
        let a: Vec<[f64; TILE_ROWS]> = (0..37)
            .map(|step| std::array::from_fn(|row| number(step * 7 + row)))
            .collect();
        let b: Vec<[f64; TILE_COLUMNS]> = (0..37)
            .map(|step| std::array::from_fn(|column| number(step * 11 + column + 5)))
            .collect();
        let mut sums = [[0.1; TILE_COLUMNS]; TILE_ROWS];
        fused.add_products(&a, &b, &mut sums);
        for (row, sums) in sums.iter().enumerate() {
            for (column, sum) in sums.iter().enumerate() {
                let steps = a.iter().zip(&b);
                let expected = steps.fold(0.1, |sum: f64, (a, b)| a[row].mul_add(b[column], sum));
                assert_eq!(sum.to_bits(), expected.to_bits(), "{row}, {column}");
            }
        }
    }
}
