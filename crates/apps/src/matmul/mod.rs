//! The product of two square matrices: every worker computes some rows of it.
//!
//! ```text
//!   worker 0  ┌─────┐     ┌─────┐   ┌─────┐
//!             │  C  │  =  │  A  │ · │     │   read by all
//!             ├─────┤     ├─────┤   │  B  │
//!   worker 1  │     │     │     │   │     │
//!             └─────┘     └─────┘   └─────┘
//! ```
//!
//! No worker needs anything that another computes, so there is no barrier but the one at the end.
//!
//! The elements of the factors are multiples of 1/64 from -1 up to 1. All products and their sums are
//! thus multiples of 1/4096 and at most as large as a matrix has rows, which numbers of 64 bits hold
//! exactly: no order of summation, no width of a vector and no fused instruction makes a difference,
//! and the result can be verified to the last bit.
//!
//! [`kernel`] is what one worker does with its rows. The team's [`Program`](plurix::team::Program) is the
//! whole run.

pub mod kernel;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated};
use crate::bank::SplitMix64;
use crate::team::{Checksum, SyntheticProgram};

pub use team::Matrices;

/// What a run computes.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix run matmul --stations 2
  plurix run matmul --stations 2 --workers 2 --side 4096 --kill 1@1s

The workers verify the product together, by vectors of random signs (Freivalds), of which a wrong one
stands all once in 65536 times. That is quick, and --no-verify does not spare it.
If a station dies, all go back to the last recovery line; the result is the same, bit for bit.")]
pub struct MatmulOptions {
    /// Rows and columns of each matrix
    #[arg(long, value_name = "N", default_value_t = Self::default().side)]
    pub side: u64,
    /// Chooses the factors
    #[arg(long, value_name = "N", default_value_t = Self::default().seed)]
    pub seed: u64,
}

impl Default for MatmulOptions {
    fn default() -> Self {
        Self {
            side: 2048,
            seed: 1,
        }
    }
}

/// The largest side, whose three matrices have 24 GiB.
const MAX_SIDE: u64 = 1 << 15;

/// A run that was found possible.
pub type Matmul = Validated<MatmulOptions>;

/// One of the matrices that are multiplied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operand {
    /// The left one.
    A,
    /// The right one.
    B,
}

/// What a run found.
#[plain]
#[derive(Debug, PartialEq)]
pub struct Outcome {
    /// Of the product, row by row.
    pub checksum: u64,
    /// The sum of the diagonal.
    pub trace: f64,
    /// 1 if the product stood [`Matmul::verify`].
    pub is_verified: u64,
}

impl Outcome {
    /// That of these rows and others.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            checksum: Checksum::sum(self.checksum, other.checksum),
            // All sums are exact.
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
    /// Rows and columns of each matrix.
    #[must_use]
    pub fn side(&self) -> usize {
        self.options().side as usize
    }

    /// Sets `elements` to those of a factor from number `first` on, row by row.
    pub fn fill(&self, operand: Operand, first: usize, elements: &mut [f64]) {
        let offset = match operand {
            Operand::A => 0,
            Operand::B => self.options().side * self.options().side,
        };
        let mut generator = SplitMix64::new(self.options().seed).skip(offset + first as u64);
        elements.fill_with(|| element(generator.next_u64()));
    }

    /// Whether `product` is that of `a` and `b`, with an error of one in 2¹⁶ for a wrong one: it is applied
    /// to vectors of random signs, as the factors are one after the other (Freivalds, *Probabilistic
    /// machines can use less running time*, IFIP 1977). That takes as many steps as the matrices have
    /// elements. Any rows of the product will do; `a` has the same rows.
    ///
    /// # Panics
    /// If the slices have other lengths.
    #[must_use]
    pub fn verify(&self, a: &[f64], b: &[f64], product: &[f64]) -> bool {
        const VECTORS: usize = 16;
        let side = self.side();
        assert_eq!(b.len(), side * side, "a matrix has another size");
        assert_eq!(a.len(), product.len(), "other rows");
        let mut generator = SplitMix64::new(!self.options().seed);
        let vectors: Vec<[f64; VECTORS]> = (0..side).map(|_| signs(generator.next_u64())).collect();
        apply(a, &apply(b, &vectors)) == apply(product, &vectors)
    }

    /// What is to be said of some rows of the product, from row `first` on; `a` has the same rows.
    ///
    /// # Panics
    /// If the slices have other lengths.
    #[must_use]
    pub fn outcome(&self, first: usize, a: &[f64], b: &[f64], product: &[f64]) -> Outcome {
        let side = self.side();
        let diagonal = product.iter().skip(first).step_by(side + 1);
        Outcome {
            checksum: Checksum::of_range(first * side, product),
            trace: diagonal.take(product.len() / side).sum(),
            is_verified: self.verify(a, b, product).into(),
        }
    }
}

/// A multiple of 1/64 from -1 up to 1, by the highest bits of `random`.
fn element(random: u64) -> f64 {
    ((random >> 57) as f64 - 64.0) / 64.0
}

/// A sign for each vector.
fn signs<const N: usize>(random: u64) -> [f64; N] {
    std::array::from_fn(|vector| if random >> vector & 1 == 0 { 1.0 } else { -1.0 })
}

/// The products of `matrix` and several vectors; all of a vector's elements are at one place of the
/// arrays.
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
        let mut report = Report::with_checksum(outcome.checksum).with("trace", outcome.trace);
        report.verified = Some(outcome.is_verified == 1);
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::team::app::tests::{check_rejected, check_threads};

    #[test]
    fn invalid_sizes_are_rejected() {
        for side in [0, MAX_SIDE + 1, u64::MAX] {
            check_rejected(MatmulOptions { side, seed: 1 }, "--side", side);
        }
    }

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

    #[test]
    fn result_is_independent_of_thread_count() {
        for side in [1, 2, 3, 4, 7, 8, 25, 64, 130] {
            let options = MatmulOptions { side, seed: 5 };
            check_threads(options);
            let serial = Matmul::new(options).unwrap().serial();
            assert_eq!(serial.is_verified, 1, "{options:?}");
        }
    }
}
