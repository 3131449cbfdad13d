//! A 64-bit checksum for comparing results across runs with any configuration and number of
//! workers.
//!
//! The checksum is the wrapping sum of a hash of each word and its index. Workers can therefore
//! checksum their own ranges and add the results in any order. It is not cryptographically secure.

use crate::bank::SplitMix64;

/// Returns the partial checksum of the given `(index, word)` pairs.
pub(crate) fn of_words(words: impl Iterator<Item = (usize, u64)>) -> u64 {
    // Skip `index + 1` outputs rather than `index`, so that a zero word at index 0 also affects the
    // checksum.
    let hash = |(index, word)| SplitMix64::new(word).skip(index as u64 + 1).next_u64();
    words.map(hash).fold(0, u64::wrapping_add)
}

/// Returns the partial checksum of the bit patterns of `numbers`, which start at index `first`.
pub(crate) fn of_range(first: usize, numbers: &[f64]) -> u64 {
    of_words((first..).zip(numbers.iter().map(|number| number.to_bits())))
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
            prop_assert_ne!(of_range(0, &numbers), of_range(0, &other));
        }

        #[test]
        fn partial_checksums_sum_to_total(numbers in prop::collection::vec(any::<f64>(), 0..50), split: prop::sample::Index) {
            let split = split.index(numbers.len() + 1);
            let (one, other) = numbers.split_at(split);
            let sum = of_range(split, other).wrapping_add(of_range(0, one));
            prop_assert_eq!(sum, of_range(0, &numbers));
        }
    }

    #[test]
    fn order_length_and_sign_change_checksum() {
        assert_ne!(of_range(0, &[1.0, 2.0]), of_range(0, &[2.0, 1.0]));
        assert_ne!(of_range(0, &[0.0]), of_range(0, &[0.0, 0.0]));
        assert_ne!(of_range(0, &[0.0]), of_range(0, &[-0.0]));
    }
}
