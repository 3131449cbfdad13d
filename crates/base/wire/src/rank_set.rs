//! A bit set of team ranks.

use serde::{Deserialize, Serialize};

use crate::ids::{Rank, set_bits};

const WORD_BITS: usize = u64::BITS as usize;

/// A set of ranks. It does not allocate for teams of up to 64 stations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RankSet {
    first: u64,
    /// Words for ranks from 64 up. No operation leaves a trailing zero word.
    more: Vec<u64>,
}

impl RankSet {
    /// Returns `true` if the set contains `rank`.
    #[must_use]
    pub fn contains(&self, rank: Rank) -> bool {
        let (word, bit) = word_and_bit(rank);
        self.words().nth(word).is_some_and(|word| word & bit != 0)
    }

    /// Adds `rank` to the set.
    pub fn insert(&mut self, rank: Rank) {
        match word_and_bit(rank) {
            (0, bit) => self.first |= bit,
            (word, bit) => {
                self.more.resize(self.more.len().max(word), 0);
                self.more[word - 1] |= bit;
            }
        }
    }

    /// Removes `rank` and returns whether it was present.
    pub fn remove(&mut self, rank: Rank) -> bool {
        let was_present = self.contains(rank);
        match word_and_bit(rank) {
            _ if !was_present => {}
            (0, bit) => self.first &= !bit,
            (word, bit) => self.more[word - 1] &= !bit,
        }
        while self.more.pop_if(|last| *last == 0).is_some() {}
        was_present
    }

    /// Returns the number of ranks in the set.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.words().map(|word| u64::from(word.count_ones())).sum()
    }

    /// Returns `true` if the set contains no ranks.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.words().all(|word| word == 0)
    }

    /// Returns the number of ranks that are in `self` but not in `other`.
    #[must_use]
    pub fn difference_len(&self, other: &Self) -> u64 {
        let pairs = self.words().zip(other.words().chain(std::iter::repeat(0)));
        let left = pairs.map(|(own, other)| u64::from((own & !other).count_ones()));
        left.sum()
    }

    /// Returns `true` if all ranks are less than `size`. Use this to validate a set received from a
    /// peer.
    #[must_use]
    pub fn is_within(&self, size: u16) -> bool {
        self.bits().all(|bit| bit < usize::from(size))
    }

    /// Iterates over the ranks in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Rank> {
        self.bits().map(|bit| Rank(bit as u16))
    }

    fn words(&self) -> impl Iterator<Item = u64> {
        std::iter::once(self.first).chain(self.more.iter().copied())
    }

    fn bits(&self) -> impl Iterator<Item = usize> {
        let words = self.words().enumerate();
        words.flat_map(|(at, word)| set_bits(word).map(move |bit| at * WORD_BITS + bit))
    }
}

impl FromIterator<Rank> for RankSet {
    fn from_iter<I: IntoIterator<Item = Rank>>(ranks: I) -> Self {
        let mut set = Self::default();
        ranks.into_iter().for_each(|rank| set.insert(rank));
        set
    }
}

/// Returns the word index and bit mask of `rank`.
fn word_and_bit(rank: Rank) -> (usize, u64) {
    let rank = usize::from(rank.0);
    (rank / WORD_BITS, 1 << (rank % WORD_BITS))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn ranks() -> impl Strategy<Value = BTreeSet<Rank>> {
        proptest::collection::btree_set((0_u16..200).prop_map(Rank), 0..40)
    }

    proptest! {
        #[test]
        fn behaves_like_btree_set(some in ranks(), others in ranks(), size in 0_u16..220) {
            let [mut set, other]: [RankSet; 2] = [&some, &others].map(|it| it.iter().copied().collect());
            prop_assert!(set.iter().eq(some.iter().copied()));
            prop_assert_eq!(set.len(), some.len() as u64);
            prop_assert_eq!(set.is_empty(), some.is_empty());
            prop_assert_eq!(set.is_within(size), some.iter().all(|rank| rank.0 < size));
            prop_assert_eq!(set.difference_len(&other), some.difference(&others).count() as u64);
            for rank in &others {
                prop_assert_eq!(set.remove(*rank), some.contains(rank));
            }
            prop_assert_eq!(set, some.difference(&others).copied().collect());
        }
    }
}
