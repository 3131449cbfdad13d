//! Initial conditions: a Plummer sphere in equilibrium, sampled as in Aarseth, Hénon and Wielen
//! (Astronomy and Astrophysics 37, 1974). Uses standard N-body units: total mass 1, gravitational
//! constant 1 and total energy -1/4.

use std::f64::consts::PI;

use super::Vector;
use crate::bank::SplitMix64;

/// The distribution is truncated at the radius that encloses this fraction of the mass.
const MASS_CUTOFF: f64 = 0.999;

/// Returns the position and velocity of body `number` for `seed`.
pub(crate) fn sample_body(seed: u64, number: u64) -> (Vector, Vector) {
    // Each body uses its own random stream.
    let mut random = SplitMix64::new(SplitMix64::new(seed).skip(number).next_u64());
    let mut uniform = || random.next_fraction();
    let mass_fraction = MASS_CUTOFF * (1.0 - uniform());
    let root = cube_root(mass_fraction);
    // The mass fraction within radius r is r³ / (1 + r²)^(3/2).
    let radius = root / (1.0 - root * root).sqrt();
    let escape = 2.0_f64.sqrt() / (1.0 + radius * radius).sqrt().sqrt();
    // Draw the ratio of the speed to the escape speed by rejection sampling.
    let speed_ratio = loop {
        let (ratio, height) = (uniform(), uniform() / 10.0);
        let rest = 1.0 - ratio * ratio;
        if height < ratio * ratio * rest * rest * rest * rest.sqrt() {
            break ratio;
        }
    };
    let mut random_vector = |length: f64| loop {
        let direction @ [x, y, z] = [(); 3].map(|()| 2.0 * uniform() - 1.0);
        let square = x * x + y * y + z * z;
        if square <= 1.0 && square > 0.0 {
            break direction.map(|component| component * (length / square.sqrt()));
        }
    };
    let scale = 3.0 * PI / 16.0;
    let position = random_vector(radius * scale);
    (position, random_vector(speed_ratio * escape / scale.sqrt()))
}

/// Computes the cube root of a number in [0, 1] by Newton's method, which gives the same bits on
/// every platform.
fn cube_root(number: f64) -> f64 {
    let mut root = 1.0;
    if number <= 0.0 {
        return 0.0;
    }
    loop {
        let next = (2.0 * root + number / (root * root)) / 3.0;
        // The iteration decreases monotonically until it reaches the limit of precision.
        if next >= root {
            return root;
        }
        root = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cube_root_is_accurate() {
        for number in [1e-12, 0.001, 0.3, 0.999, 1.0] {
            let cube = cube_root(number).powi(3);
            assert!((cube / number - 1.0).abs() < 1e-14, "{number}");
        }
        assert_eq!(cube_root(0.0), 0.0);
    }
}
