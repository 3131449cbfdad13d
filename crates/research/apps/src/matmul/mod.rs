//! Dense multiplication of square matrices. Each worker computes a range of rows of the product.
//!
//! ```text
//!   worker 0  ┌─────┐     ┌─────┐   ┌─────┐
//!             │  C  │  =  │  A  │ · │     │   read by all
//!             ├─────┤     ├─────┤   │  B  │
//!   worker 1  │     │     │     │   │     │
//!             └─────┘     └─────┘   └─────┘
//! ```
//!
//! The multiplication needs no barrier except at its end, because no worker depends on another's
//! output.
//!
//! The operands' elements are multiples of 1/64 in [-1, 1). All products and partial sums are
//! therefore multiples of 1/4096 no larger than the side length, which `f64` represents exactly.
//! Summation order, SIMD width and fused multiply-add do not affect the result, so it can be
//! verified exactly.
//!
//! `kernel` contains the cache-blocked multiplication.

mod kernel;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated, checksum_report};
use crate::bank::SplitMix64;
use crate::team::{SyntheticProgram, checksum};

/// Options of the `matmul` application.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix demo matmul --stations 2
  plurix demo matmul --stations 2 --threads 2 --side 4096 --kill 1@1s

The workers verify the product with Freivalds' algorithm, which misses an error with a probability
of at most 1 in 65536. The check is cheap and runs even with --no-verify.
If a station fails, the team rolls back to its latest checkpoint. The result does not change.")]
pub struct MatmulOptions {
    /// Side length of each matrix
    #[arg(long, value_name = "N", default_value_t = 2048)]
    pub side: u64,
    /// Random seed for the input matrices
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}

/// Maximum of `--side`. The three matrices then occupy 24 GiB.
const MAX_SIDE: u64 = 1 << 15;

/// The matrix multiplication program with validated options.
pub type Matmul = Validated<MatmulOptions>;

/// One of the two input matrices of the product A × B.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operand {
    A,
    B,
}

/// The result of a run, or one worker's contribution to it.
#[plain]
#[derive(Debug, PartialEq)]
pub struct Outcome {
    /// Checksum of the product in row-major order.
    pub checksum: u64,
    /// The sum of the product's diagonal.
    pub trace: f64,
    /// 1 if the product passed Freivalds' check.
    pub is_verified: u64,
}

impl Outcome {
    /// Combines the results for two disjoint sets of rows.
    fn merge(self, other: Self) -> Self {
        Self {
            checksum: self.checksum.wrapping_add(other.checksum),
            // The sum is exact, so the order of merging does not matter.
            trace: self.trace + other.trace,
            is_verified: self.is_verified & other.is_verified,
        }
    }
}

impl Validate for MatmulOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--side", self.side, 1..=MAX_SIDE)
    }
}

impl Matmul {
    /// Returns the side length of each matrix.
    fn side(&self) -> usize {
        self.side as usize
    }

    /// Fills `elements` with the elements of `operand`, starting at row-major index `first`.
    fn fill(&self, operand: Operand, first: usize, elements: &mut [f64]) {
        let offset = match operand {
            Operand::A => 0,
            Operand::B => self.side * self.side,
        };
        let mut generator = SplitMix64::new(self.seed).skip(offset + first as u64);
        elements.fill_with(|| element(generator.next_u64()));
    }

    /// Checks that `product` equals `a` × `b` by multiplying both sides with random sign vectors
    /// (Freivalds, *Probabilistic machines can use less running time*, IFIP 1977).
    ///
    /// Takes time linear in the number of elements, and accepts a wrong product with a probability
    /// of at most 2⁻¹⁶. `a` and `product` may be any subset of rows, the same for both.
    ///
    /// # Panics
    /// If the slice lengths are inconsistent.
    fn verify(&self, a: &[f64], b: &[f64], product: &[f64]) -> bool {
        const VECTORS: usize = 16;
        let side = self.side();
        assert_eq!(b.len(), side * side, "b has the wrong size");
        assert_eq!(a.len(), product.len(), "a and product differ in length");
        let mut generator = SplitMix64::new(!self.seed);
        let vectors: Vec<[f64; VECTORS]> = (0..side).map(|_| signs(generator.next_u64())).collect();
        apply(a, &apply(b, &vectors)) == apply(product, &vectors)
    }

    /// Returns the contribution of the `product` rows that start at row `first` to the result. `a`
    /// must contain the same rows.
    ///
    /// # Panics
    /// If the slice lengths are inconsistent.
    fn outcome(&self, first: usize, a: &[f64], b: &[f64], product: &[f64]) -> Outcome {
        let side = self.side();
        let diagonal = product.iter().skip(first).step_by(side + 1);
        Outcome {
            checksum: checksum::of_range(first * side, product),
            trace: diagonal.take(product.len() / side).sum(),
            is_verified: self.verify(a, b, product).into(),
        }
    }
}

/// Maps the high bits of `random` to a multiple of 1/64 in [-1, 1).
fn element(random: u64) -> f64 {
    ((random >> 57) as f64 - 64.0) / 64.0
}

/// Maps the low `N` bits of `random` to 1 or -1.
fn signs<const N: usize>(random: u64) -> [f64; N] {
    std::array::from_fn(|vector| if random >> vector & 1 == 0 { 1.0 } else { -1.0 })
}

/// Multiplies `matrix` by `N` vectors. `vectors[i][k]` is element `i` of vector `k`, and the result
/// has the same layout.
fn apply<const N: usize>(matrix: &[f64], vectors: &[[f64; N]]) -> Vec<[f64; N]> {
    let product = |row: &[f64]| {
        let mut sums = [0.0; N];
        for (element, vector) in row.iter().zip(vectors) {
            for (sum, other) in sums.iter_mut().zip(vector) {
                *sum += element * other;
            }
        }
        sums
    };
    matrix.chunks_exact(vectors.len()).map(product).collect()
}

impl SyntheticProgram for Matmul {
    const NAME: &'static str = "matmul";
    const SELF_VERIFYING: bool = true;

    fn phases(&self) -> u64 {
        4
    }

    fn report(&self, outcome: &Outcome) -> Report {
        let mut report = checksum_report(outcome.checksum).with("trace", outcome.trace);
        report.verified = Some(outcome.is_verified == 1);
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_span_expected_range() {
        assert_eq!([element(0), element(u64::MAX)], [-1.0, 63.0 / 64.0]);
    }

    #[test]
    fn verify_detects_smallest_error() {
        let run = Matmul::new(MatmulOptions { side: 33, seed: 5 }).unwrap();
        let [a, b] = [Operand::A, Operand::B].map(|operand| {
            let mut elements = vec![0.0; 33 * 33];
            run.fill(operand, 0, &mut elements);
            elements
        });
        let mut product = vec![0.0; 33 * 33];
        kernel::multiply(&a, &b, 33, &mut product);
        assert!(run.verify(&a, &b, &product));
        for at in [0, 500, 33 * 33 - 1] {
            let original = product[at];
            product[at] += 1.0 / 4096.0;
            assert!(!run.verify(&a, &b, &product), "element {at}");
            product[at] = original;
        }
    }
}
