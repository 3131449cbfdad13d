//! What a run has found: digests of what was read and of what was sorted, by which the result is judged.

use plurix::plain;

use crate::bank::SplitMix64;

/// What some keys are, in any order: two digests can be added.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// How many.
    pub keys: u64,
    /// The sum of what a good mixer makes of each.
    pub sum: u64,
    /// The same bits, but without carries.
    pub xor: u64,
}

impl Digest {
    /// That of `keys`.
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

    /// That of these keys and others.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            keys: self.keys + other.keys,
            sum: self.sum.wrapping_add(other.sum),
            xor: self.xor ^ other.xor,
        }
    }

    /// That of the keys of all these.
    pub(super) fn sum(digests: impl Iterator<Item = Self>) -> Self {
        digests.fold(Self::default(), Self::merge)
    }
}

/// What is known of a part of the sorted keys.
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

/// What a run has found.
#[plain]
#[derive(Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Of all keys that were read.
    pub input: Digest,
    /// Of all keys that were sorted.
    pub output: Digest,
    /// 1 if no key is larger than the next.
    pub is_sorted: u64,
}

impl Outcome {
    /// What was read, and what has become of it: parts of which each follows the one before.
    pub(super) fn new(input: Digest, parts: &[PartitionSummary]) -> Self {
        let ends = parts
            .iter()
            .filter(|part| part.digest.keys > 0)
            .flat_map(|part| [part.min, part.max]);
        let is_sorted = parts.iter().all(|part| part.is_sorted == 1) && ends.is_sorted();
        Self {
            input,
            output: Digest::sum(parts.iter().map(|part| part.digest)),
            is_sorted: is_sorted.into(),
        }
    }

    /// Of the sorted keys. Which they are says in which order they are, too.
    #[must_use]
    pub fn checksum(&self) -> u64 {
        let Digest { keys, sum, xor } = self.output;
        sum ^ xor.rotate_left(32) ^ keys
    }

    /// Whether the keys are those that were read, in their order.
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
            let parts: Vec<PartitionSummary> = parts
                .iter()
                .map(|keys| PartitionSummary::of(keys))
                .collect();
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
