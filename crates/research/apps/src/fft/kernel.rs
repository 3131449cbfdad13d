//! FFT operations on one row of complex numbers.

/// A complex number as `[real, imaginary]`.
pub(crate) type Complex = [f64; 2];

#[inline]
fn multiply([a, b]: Complex, [c, d]: Complex) -> Complex {
    [a * c - b * d, a * d + b * c]
}

/// The roots of unity needed to transform a `side` × `side` matrix, where `side` is a power of two.
#[derive(Debug, Clone)]
pub(crate) struct Roots {
    /// All roots of order `side`, in clockwise order.
    coarse: Vec<Complex>,
    /// The first `side` roots of order `side`², starting at 1.
    fine: Vec<Complex>,
}

impl Roots {
    /// Computes the roots for a matrix with the given side length.
    ///
    /// # Panics
    /// If `side` is not a power of two.
    pub(crate) fn new(side: usize) -> Self {
        assert!(side.is_power_of_two(), "{side} is not a power of two");
        let bits = side.trailing_zeros();
        // `first[n]` is the principal root of order 2^n, obtained by halving the angle of
        // `first[n - 1]`.
        let mut first = vec![[1.0, 0.0], [-1.0, 0.0], [0.0, -1.0]];
        for _ in 3..=2 * bits {
            let [cosine, _] = first[first.len() - 1];
            // Half-angle formula, for angles of up to 90 degrees.
            let half = ((1.0 + cosine) / 2.0_f64).sqrt();
            let sine = first[first.len() - 1][1] / (2.0 * half);
            first.push([half, sine]);
        }
        let powers = |order: u32| {
            let mut roots = vec![[1.0, 0.0]];
            for bit in 0..bits {
                let step = first[(order - bit) as usize];
                let next: Vec<_> = roots.iter().map(|root| multiply(*root, step)).collect();
                roots.extend(next);
            }
            roots
        };
        Self {
            coarse: powers(bits),
            fine: powers(2 * bits),
        }
    }

    /// Multiplies each element of `row` by its twiddle factor ω^(row × column), where ω is the
    /// principal root of order `side`².
    pub(crate) fn apply_twiddles(&self, row: usize, numbers: &mut [Complex]) {
        let side = self.coarse.len();
        for (column, number) in numbers.iter_mut().enumerate() {
            let angle = row * column;
            let root = multiply(self.coarse[angle / side], self.fine[angle % side]);
            *number = multiply(*number, root);
        }
    }

    /// Transforms a row in place (Cooley and Tukey, Mathematics of Computation 19, 1965).
    ///
    /// # Panics
    /// If the row's length is not `side`.
    pub(crate) fn transform(&self, numbers: &mut [Complex]) {
        let count = numbers.len();
        assert_eq!(count, self.coarse.len(), "wrong row length");
        let shift = usize::BITS - count.trailing_zeros();
        for at in 0..count {
            let other = at.reverse_bits().checked_shr(shift).unwrap_or(0);
            if at < other {
                numbers.swap(at, other);
            }
        }
        let mut half = 1;
        while half < count {
            let stride = count / (2 * half);
            for pair in numbers.chunks_exact_mut(2 * half) {
                let (low, high) = pair.split_at_mut(half);
                let roots = self.coarse.iter().step_by(stride);
                for ((low, high), root) in low.iter_mut().zip(high).zip(roots) {
                    let product = multiply(*high, *root);
                    *high = [low[0] - product[0], low[1] - product[1]];
                    *low = [low[0] + product[0], low[1] + product[1]];
                }
            }
            half *= 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::f64::consts::TAU;

    use super::*;
    use crate::fft::tests::options;
    use crate::fft::{Fft, Outcome};
    use crate::team::SyntheticProgram as _;

    fn root(power: usize, order: usize) -> Complex {
        let angle = -TAU * power as f64 / order as f64;
        [angle.cos(), angle.sin()]
    }

    fn is_near([a, b]: Complex, [c, d]: Complex) -> bool {
        (a - c).abs().max((b - d).abs()) < 1e-12
    }

    #[test]
    fn roots_match_sine_and_cosine() {
        for side in [1, 2, 4, 8, 1024] {
            let roots = Roots::new(side);
            for power in 0..side {
                let coarse = root(power, side);
                let fine = root(power, side * side);
                assert!(is_near(roots.coarse[power], coarse), "{power} of {side}");
                assert!(is_near(roots.fine[power], fine), "{power} of {side}²");
            }
        }
    }

    #[test]
    fn row_fft_matches_direct_dft() {
        for count in [1, 2, 4, 32] {
            let numbers: Vec<Complex> = (0..count).map(|at| [at as f64, 1.0 - at as f64]).collect();
            let mut transformed = numbers.clone();
            Roots::new(count).transform(&mut transformed);
            for (at, actual) in transformed.into_iter().enumerate() {
                let inputs = numbers.iter().enumerate();
                let terms =
                    inputs.map(|(of, number)| multiply(*number, root(at * of % count, count)));
                let sum = terms.fold([0.0; 2], |[a, b], [c, d]| [a + c, b + d]);
                assert!(is_near(actual, sum), "{actual:?}, {sum:?}");
            }
        }
    }

    #[test]
    fn six_step_fft_matches_single_fft() {
        let run = Fft::new(options(6, 9)).unwrap();
        let mut numbers: Vec<Complex> = (0..64).map(|place| run.input(place)).collect();
        Roots::new(64).transform(&mut numbers);
        let actual = crate::fft::team::serial_transform(&run);
        assert!(actual.iter().zip(numbers).all(|(a, b)| is_near(*a, b)));
        let rows = actual.chunks(8).enumerate();
        let outcomes = rows.map(|(row, numbers)| run.outcome(row, numbers));
        assert_eq!(outcomes.reduce(Outcome::merge), Some(run.serial()));
    }
}
