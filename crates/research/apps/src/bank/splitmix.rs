//! A small random number generator. It is implemented here so that its output cannot change with a
//! library version: a run that resumes after a crash must generate the same numbers.

/// The increment added to the state for each output.
const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// SplitMix64 (Steele, Lea, Flood: *Fast splittable pseudorandom number generators*, OOPSLA 2014).
#[derive(Debug, Clone)]
pub struct SplitMix64(u64);

impl SplitMix64 {
    /// Creates a generator from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the generator advanced by `count` outputs, in constant time.
    #[must_use]
    pub fn skip(self, count: u64) -> Self {
        Self::new(self.0.wrapping_add(GOLDEN_GAMMA.wrapping_mul(count)))
    }

    /// Returns the next 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GOLDEN_GAMMA);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a uniformly distributed number in [0, 1).
    pub(crate) fn next_fraction(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns a uniformly distributed number in [-1, 1).
    pub(crate) fn next_signed(&mut self) -> f64 {
        2.0 * self.next_fraction() - 1.0
    }

    /// Returns a number below `bound`, using the multiply-shift method (Lemire 2019). Omits the
    /// rejection step, so the bias is below bound / 2⁶⁴.
    ///
    /// # Panics
    /// If `bound` is zero.
    pub fn next_below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "bound must be positive");
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_matches_reference_implementation() {
        let mut generator = SplitMix64::new(1_234_567);
        let drawn: Vec<u64> = (0..5).map(|_| generator.next_u64()).collect();
        let expected = [
            6_457_827_717_110_365_317,
            3_203_168_211_198_807_973,
            9_817_491_932_198_370_423,
            4_593_380_528_125_082_431,
            16_408_922_859_458_223_821,
        ];
        assert_eq!(drawn, expected);
    }

    #[test]
    fn skip_equals_repeated_next() {
        let mut drawn = SplitMix64::new(9);
        let sixth = (0..6).map(|_| drawn.next_u64()).last();
        assert_eq!(Some(SplitMix64::new(9).skip(5).next_u64()), sixth);
    }

    #[test]
    fn next_below_covers_exactly_its_range() {
        let mut generator = SplitMix64::new(7);
        let drawn: Vec<u64> = (0..1000).map(|_| generator.next_below(3)).collect();
        assert!((0..3).all(|n| drawn.contains(&n)) && drawn.iter().all(|&n| n < 3));
    }
}
