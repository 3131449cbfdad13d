//! Sets of addresses or file offsets.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// A set of integers, stored as ascending ranges that neither overlap nor touch.
///
/// The set operations are linear merges, because they run while the program is paused. With the
/// B-tree of `rangemap`, a scan that finds 65,536 ranges took eight times as long.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeSet(Vec<Range<u64>>);

impl RangeSet {
    /// Adds `range`, and merges it with the ranges that it overlaps or touches. This takes constant
    /// time if it follows all other ranges.
    pub fn insert(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        if self.0.last().is_none_or(|last| last.end < range.start) {
            return self.0.push(range);
        }
        // The stored ranges at the indices `first..end` overlap or touch `range`.
        let first = self.0.partition_point(|stored| stored.end < range.start);
        let end = self.0.partition_point(|stored| stored.start <= range.end);
        let mut merged = range;
        for stored in &self.0[first..end] {
            merged = merged.start.min(stored.start)..merged.end.max(stored.end);
        }
        self.0.splice(first..end, [merged]);
    }

    /// Removes the integers in `range`, which may shorten or split the stored ranges.
    pub fn remove(&mut self, range: Range<u64>) {
        // The stored ranges at the indices `first..end` overlap `range`.
        let first = self.0.partition_point(|it| it.end <= range.start);
        let end = self.0.partition_point(|it| it.start < range.end);
        if first < end && !range.is_empty() {
            // Only the parts that extend beyond `range` on either side remain.
            let before = self.0[first].start..range.start;
            let after = range.end..self.0[end - 1].end;
            let rest = [before, after].into_iter().filter(|it| !it.is_empty());
            self.0.splice(first..end, rest);
        }
    }

    /// Iterates over the ranges in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().cloned()
    }

    /// Iterates over the parts of the set that lie within `bounds`.
    pub fn within(&self, bounds: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let following = &self.0[self.0.partition_point(|it| it.end <= bounds.start)..];
        let clamp = move |it: &Range<u64>| it.start.max(bounds.start)..it.end.min(bounds.end);
        following.iter().map(clamp).take_while(|it| !it.is_empty())
    }

    /// Returns whether the set has an integer within `bounds`.
    #[must_use]
    pub fn overlaps(&self, bounds: Range<u64>) -> bool {
        self.within(bounds).next().is_some()
    }

    /// Returns the number of integers in the set.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.iter().map(|it| it.end - it.start).sum()
    }

    /// Returns whether the set has no elements.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the elements that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let mut ranges = [&self.0[..], &other.0].concat();
        // The stable sort merges two ascending runs in linear time.
        ranges.sort_by_key(|it| it.start);
        ranges.into_iter().collect()
    }

    /// Returns the elements that are not in `other`, in one pass over both sorted lists of ranges.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        let mut rest = Self::default();
        // The ranges of `other` that can still overlap a range of this set.
        let mut holes = &other.0[..];
        for mut range in self.iter() {
            while let [hole, following @ ..] = holes
                && hole.start < range.end
            {
                // Keep the part before the hole, if there is one, and continue after the hole.
                rest.insert(range.start..hole.start);
                range.start = range.start.max(hole.end);
                // A hole that extends beyond this range may overlap the next one too, so it stays.
                if hole.end > range.end {
                    break;
                }
                holes = following;
            }
            rest.insert(range);
        }
        rest
    }

    /// Returns the elements that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.difference(&self.difference(other))
    }

    /// Splits the set into ascending subsets of `size` elements. The last one may be smaller.
    #[must_use]
    pub fn chunks(&self, size: u64) -> Vec<Self> {
        let mut chunks = Vec::new();
        let mut chunk = Self::default();
        let mut room = size;
        for mut range in self.iter() {
            while !range.is_empty() {
                let count = room.min(range.end - range.start);
                chunk.insert(range.start..range.start + count);
                range.start += count;
                room -= count;
                if room == 0 {
                    chunks.push(std::mem::take(&mut chunk));
                    room = size;
                }
            }
        }
        if !chunk.is_empty() {
            chunks.push(chunk);
        }
        chunks
    }
}

impl From<Range<u64>> for RangeSet {
    fn from(range: Range<u64>) -> Self {
        std::iter::once(range).collect()
    }
}

impl Extend<Range<u64>> for RangeSet {
    fn extend<I: IntoIterator<Item = Range<u64>>>(&mut self, ranges: I) {
        ranges.into_iter().for_each(|range| self.insert(range));
    }
}

impl FromIterator<Range<u64>> for RangeSet {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Self {
        let mut set = Self::default();
        set.extend(ranges);
        set
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn sets(ranges: Vec<(u64, u64)>) -> (RangeSet, BTreeSet<u64>) {
        let ranges = ranges.into_iter().map(|(start, len)| start..start + len);
        (ranges.clone().collect(), ranges.flatten().collect())
    }

    fn of<'a>(elements: impl Iterator<Item = &'a u64>) -> RangeSet {
        elements.map(|it| *it..it + 1).collect()
    }

    proptest! {
        #[test]
        fn operations_match_a_set_of_integers(
            a in vec((0..60_u64, 0..9_u64), 0..9),
            b in vec((0..60_u64, 0..9_u64), 0..9),
        ) {
            let ((a, model_a), (b, model_b)) = (sets(a), sets(b));
            prop_assert!(a.iter().flatten().eq(model_a.iter().copied()));
            prop_assert_eq!(a.union(&b), of(model_a.union(&model_b)));
            prop_assert_eq!(a.difference(&b), of(model_a.difference(&model_b)));
            let mut rest = a.clone();
            b.iter().for_each(|it| rest.remove(it));
            prop_assert_eq!(rest, a.difference(&b));
            prop_assert_eq!(a.intersection(&b), of(model_a.intersection(&model_b)));
            prop_assert_eq!(a.within(9..30).collect::<RangeSet>(), of(model_a.range(9..30)));
            let elements: Vec<_> = model_a.into_iter().collect();
            prop_assert!(a.chunks(4).into_iter().eq(elements.chunks(4).map(|it| of(it.iter()))));
        }
    }
}
