//! Digests of the input and output keys, used to verify a sort.

use plurix::plain;

use crate::bank::SplitMix64;

/// An order-independent digest of a multiset of keys. Digests of disjoint parts can be merged.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// Number of keys.
    pub keys: u64,
    /// Wrapping sum of the keys' hashes.
    pub sum: u64,
    /// XOR of the keys' hashes.
    pub xor: u64,
}

impl Digest {
    /// Computes the digest of `keys`.
    #[must_use]
    pub fn of(keys: &[u64]) -> Self {
        let mut digest = Self::default();
        for &key in keys {
            let mixed = SplitMix64::new(key).next_u64();
            digest.sum = digest.sum.wrapping_add(mixed);
            digest.xor ^= mixed;
        }
        digest.keys = keys.len() as u64;
        digest
    }

    /// Returns the digest of both multisets combined.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            keys: self.keys + other.keys,
            sum: self.sum.wrapping_add(other.sum),
            xor: self.xor ^ other.xor,
        }
    }

    /// Merges all `digests`.
    pub(super) fn sum(digests: impl Iterator<Item = Self>) -> Self {
        digests.fold(Self::default(), Self::merge)
    }
}

/// A summary of one worker's partition of the sorted output.
#[plain]
pub(super) struct PartitionSummary {
    digest: Digest,
    is_sorted: u64,
    min: u64,
    max: u64,
}

impl PartitionSummary {
    pub(super) fn of(keys: &[u64]) -> Self {
        Self {
            digest: Digest::of(keys),
            is_sorted: keys.is_sorted().into(),
            min: keys.first().copied().unwrap_or(0),
            max: keys.last().copied().unwrap_or(0),
        }
    }
}

/// The result of a sort.
#[plain]
#[derive(Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Digest of the input keys.
    pub input: Digest,
    /// Digest of the output keys.
    pub output: Digest,
    /// 1 if the output is in ascending order.
    pub is_sorted: u64,
}

impl Outcome {
    /// Builds the result from the input digest and the output partitions, which must be in output
    /// order.
    pub(super) fn new(input: Digest, parts: &[PartitionSummary]) -> Self {
        let non_empty = parts.iter().filter(|part| part.digest.keys > 0);
        let ends = non_empty.flat_map(|part| [part.min, part.max]);
        let is_sorted = parts.iter().all(|part| part.is_sorted == 1) && ends.is_sorted();
        Self {
            input,
            output: Digest::sum(parts.iter().map(|part| part.digest)),
            is_sorted: is_sorted.into(),
        }
    }

    /// Returns whether the output is a sorted permutation of the input.
    #[must_use]
    pub fn is_correct(&self) -> bool {
        self.is_sorted == 1 && self.output == self.input
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sorted_permutation_of_input_is_correct() {
        let is_correct = |parts: &[&[u64]]| {
            let parts: Vec<_> = parts.iter().copied().map(PartitionSummary::of).collect();
            Outcome::new(Digest::of(&[1, 2, 3]), &parts).is_correct()
        };
        assert!(is_correct(&[&[1, 2], &[], &[3]]));
        let incorrect: [&[&[u64]]; 5] = [
            &[&[1, 3, 2]],
            &[&[2, 3], &[1]],
            &[&[1, 2], &[], &[2]],
            &[&[1, 2]],
            &[&[1, 2, 3, 3]],
        ];
        for parts in incorrect {
            assert!(!is_correct(parts), "{parts:?}");
        }
    }
}
