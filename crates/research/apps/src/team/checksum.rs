//! A 64-bit checksum for comparing results across runs with any configuration and number of
//! workers.

use crate::bank::SplitMix64;

/// A position-sensitive checksum: the wrapping sum of a hash of each word and its index.
///
/// Workers can checksum their own ranges and add the results in any order. Not cryptographically
/// secure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Checksum(u64);

impl Checksum {
    /// Adds `word` at position `index` of the result.
    #[inline]
    pub fn add(&mut self, index: usize, word: u64) {
        // The offset of 1 makes a zero word at index 0 affect the checksum.
        let mixed = SplitMix64::new(word).skip(index as u64 + 1).next_u64();
        self.0 = self.0.wrapping_add(mixed);
    }

    /// Adds the bit patterns of `numbers`, starting at position `first`. Positive and negative zero
    /// differ.
    pub fn add_numbers(&mut self, first: usize, numbers: &[f64]) {
        for (index, number) in (first..).zip(numbers) {
            self.add(index, number.to_bits());
        }
    }

    /// Returns the checksum.
    #[must_use]
    pub fn finish(self) -> u64 {
        self.0
    }

    /// Returns the checksum of `numbers`, starting at position 0.
    #[must_use]
    pub fn of_numbers(numbers: &[f64]) -> u64 {
        Self::of_range(0, numbers)
    }

    /// Returns the partial checksum of `numbers`, starting at position `first`.
    #[must_use]
    pub fn of_range(first: usize, numbers: &[f64]) -> u64 {
        let mut checksum = Self::default();
        checksum.add_numbers(first, numbers);
        checksum.finish()
    }

    /// Combines the partial checksums of two disjoint ranges.
    #[must_use]
    pub fn sum(one: u64, other: u64) -> u64 {
        one.wrapping_add(other)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn single_bit_flip_changes_checksum(
            numbers in prop::collection::vec(any::<f64>(), 1..50), at: prop::sample::Index, bit in 0u32..64,
        ) {
            let mut other = numbers.clone();
            let number = &mut other[at.index(numbers.len())];
            *number = f64::from_bits(number.to_bits() ^ 1 << bit);
            prop_assert_ne!(Checksum::of_numbers(&numbers), Checksum::of_numbers(&other));
        }

        #[test]
        fn partial_checksums_sum_to_total(numbers in prop::collection::vec(any::<f64>(), 0..50), split: prop::sample::Index) {
            let split = split.index(numbers.len() + 1);
            let (one, other) = numbers.split_at(split);
            let parts = [Checksum::of_range(0, one), Checksum::of_range(split, other)];
            let whole = Checksum::of_numbers(&numbers);
            prop_assert_eq!(Checksum::sum(parts[1], parts[0]), whole);
        }
    }

    #[test]
    fn order_length_and_sign_change_checksum() {
        let of = Checksum::of_numbers;
        assert_ne!(of(&[1.0, 2.0]), of(&[2.0, 1.0]));
        assert_ne!(of(&[0.0]), of(&[0.0, 0.0]));
        assert_ne!(of(&[0.0]), of(&[-0.0]));
    }
}
