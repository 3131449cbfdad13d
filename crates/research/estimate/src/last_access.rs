//! Tracks which stations last wrote and read each byte, and in which checkpoint interval.
//!
//! Adjacent bytes with the same state are stored as one extent, so the size of the map depends on
//! how the program partitions its memory, not on how much it has.

use std::collections::BTreeMap;

use crate::script::Access;

/// A checkpoint interval: a station, and the number of checkpoints that it had taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct IntervalId {
    pub(crate) station: u32,
    pub(crate) interval: u32,
}

/// The data that one access adds to logs and checkpoints.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct AccessBytes {
    /// Bytes that another station wrote, and that this station had not read since.
    pub(crate) received: u64,
    /// Bytes that this station writes for the first time since its last checkpoint.
    pub(crate) changed: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Extent {
    end: u64,
    writer: Option<IntervalId>,
    /// The interval of each station's latest read since the last write, sorted by station.
    readers: Vec<IntervalId>,
}

/// The last writer and the subsequent readers of every byte.
#[derive(Debug)]
pub(crate) struct AccessMap {
    /// The extents, keyed by start address. They cover the address space without gaps.
    extents: BTreeMap<u64, Extent>,
}

impl AccessMap {
    pub(crate) fn new() -> Self {
        let all = Extent {
            end: u64::MAX,
            writer: None,
            readers: Vec::new(),
        };
        let extents = BTreeMap::from([(0, all)]);
        Self { extents }
    }

    /// Finds the intervals of other stations that `access` depends on: the last writers of its
    /// bytes, and for a write also their readers. Re-executing one of those intervals alone would
    /// observe different data.
    pub(crate) fn conflicts(&self, station: u32, access: &Access, found: &mut Vec<IntervalId>) {
        found.clear();
        if access.range.is_empty() {
            return;
        }
        let first = self.extents.range(..=access.range.start).next_back();
        let begin = first.map_or(0, |(begin, _)| *begin);
        for (_, extent) in self.extents.range(begin..access.range.end) {
            found.extend(extent.writer);
            if access.is_write {
                found.extend(&extent.readers);
            }
        }
        found.retain(|id| id.station != station);
        found.sort_unstable();
        found.dedup();
    }

    /// Records an access in the interval `by`.
    pub(crate) fn record(&mut self, by: IntervalId, access: &Access) -> AccessBytes {
        let range = access.range.clone();
        let mut counts = AccessBytes::default();
        if range.is_empty() {
            return counts;
        }
        self.split_at(range.start);
        self.split_at(range.end);
        for (begin, extent) in self.extents.range_mut(range.clone()) {
            let bytes = extent.end - begin;
            let readers = &mut extent.readers;
            let position = readers.binary_search_by_key(&by.station, |it| it.station);
            let is_remote = extent.writer.is_some_and(|it| it.station != by.station);
            if is_remote && position.is_err() {
                counts.received += bytes;
            }
            match position {
                _ if access.is_write && extent.writer == Some(by) => {}
                _ if access.is_write => counts.changed += bytes,
                Ok(at) => readers[at] = by,
                Err(at) => readers.insert(at, by),
            }
        }
        if access.is_write {
            let overwritten = self.extents.extract_if(range.clone(), |_, _| true);
            overwritten.for_each(drop);
            let written = Extent {
                end: range.end,
                writer: Some(by),
                readers: Vec::new(),
            };
            self.extents.insert(range.start, written);
        }
        self.coalesce(range.start, range.end);
        counts
    }

    /// Splits the extent that contains `at`, so that an extent starts there.
    fn split_at(&mut self, at: u64) {
        let containing = self.extents.range_mut(..=at).next_back();
        let (begin, extent) = containing.expect("the first extent starts at 0");
        if *begin < at && at < extent.end {
            let following = extent.clone();
            extent.end = at;
            self.extents.insert(at, following);
        }
    }

    /// Merges adjacent extents with equal state, from the one before `begin` to the one at `end`.
    fn coalesce(&mut self, begin: u64, end: u64) {
        let first = self.extents.range(..begin).next_back().map(|it| *it.0);
        let mut last = first.unwrap_or(begin);
        let following: Vec<u64> = self.extents.range(last + 1..=end).map(|it| *it.0).collect();
        for at in following {
            let (one, other) = (&self.extents[&last], &self.extents[&at]);
            if one.writer != other.writer || one.readers != other.readers {
                last = at;
            } else if let Some(merged) = self.extents.remove(&at) {
                self.extents.insert(last, merged);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The state of one byte in the reference model.
    #[derive(Default, Clone, PartialEq)]
    struct Byte {
        writer: Option<IntervalId>,
        readers: Vec<IntervalId>,
    }

    proptest! {
        #[test]
        fn extents_match_a_per_byte_model(
            accesses in prop::collection::vec((0_u32..3, 0_u32..3, 0_u64..40, 0_u64..20, any::<bool>()), 1..40)
        ) {
            let mut memory = AccessMap::new();
            let mut bytes = vec![Byte::default(); 64];
            let mut found = Vec::new();
            for (station, interval, begin, length, writes) in accesses {
                let access = Access { range: begin..begin + length, is_write: writes, is_blind: false };
                let by = IntervalId { station, interval };
                memory.conflicts(station, &access, &mut found);
                let touched = &mut bytes[begin as usize..(begin + length) as usize];
                let mut expected: Vec<IntervalId> = touched
                    .iter()
                    .flat_map(|byte| {
                        let readers = byte.readers.iter().filter(|_| writes);
                        byte.writer.iter().chain(readers).copied()
                    })
                    .filter(|it| it.station != station)
                    .collect();
                expected.sort_unstable();
                expected.dedup();
                prop_assert_eq!(&found, &expected);
                let mut counts = AccessBytes::default();
                for byte in touched {
                    let has_read = byte.readers.iter().any(|it| it.station == station);
                    let is_remote = byte.writer.is_some_and(|it| it.station != station);
                    counts.received += u64::from(is_remote && !has_read);
                    if writes {
                        counts.changed += u64::from(byte.writer != Some(by));
                        *byte = Byte { writer: Some(by), readers: Vec::new() };
                    } else {
                        byte.readers.retain(|it| it.station != station);
                        byte.readers.push(by);
                    }
                }
                prop_assert_eq!(memory.record(by, &access), counts);
            }
            // The extents must be fully coalesced.
            let mut extents = memory.extents.values();
            let mut before = extents.next().expect("the map is never empty");
            for extent in extents {
                let are_equal = before.writer == extent.writer && before.readers == extent.readers;
                prop_assert!(!are_equal, "{:?}", memory.extents);
                before = extent;
            }
        }
    }
}
