//! Which station has touched which memory last, and at which of its checkpoints it was then.
//!
//! Neighbouring bytes with the same past are one piece, so that this grows with how a program parts its memory, and not
//! with how much it has.

use std::collections::BTreeMap;

use crate::script::Access;

/// A station, and how many checkpoints it had taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Touch {
    pub(crate) station: u32,
    pub(crate) interval: u32,
}

/// What an access moves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Moved {
    /// Bytes that another station had written, and this one had not read since.
    pub(crate) received: u64,
    /// Bytes that this station changes for the first time since its last checkpoint.
    pub(crate) changed: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Piece {
    end: u64,
    writer: Option<Touch>,
    /// Who has read what was written last, by station, and when for the last time.
    readers: Vec<Touch>,
}

/// See the module's text.
#[derive(Debug)]
pub(crate) struct Memory {
    /// By their first bytes; there is no gap.
    pieces: BTreeMap<u64, Piece>,
}

impl Memory {
    pub(crate) fn new() -> Self {
        let all = Piece {
            end: u64::MAX,
            writer: None,
            readers: Vec::new(),
        };
        let pieces = BTreeMap::from([(0, all)]);
        Self { pieces }
    }

    /// Finds whose accesses must have been before this one: who has written what it touches, and for a store whoever has
    /// read it, too. For they would find something else if they did it again, and others did not.
    pub(crate) fn find_earlier(&self, station: u32, access: &Access, found: &mut Vec<Touch>) {
        found.clear();
        if access.range.is_empty() {
            return;
        }
        let first = self.pieces.range(..=access.range.start).next_back();
        let begin = first.map_or(0, |(begin, _)| *begin);
        for (_, piece) in self.pieces.range(begin..access.range.end) {
            found.extend(piece.writer);
            if access.writes {
                found.extend(&piece.readers);
            }
        }
        found.retain(|touch| touch.station != station);
        found.sort_unstable();
        found.dedup();
    }

    /// The access happens.
    pub(crate) fn touch(&mut self, by: Touch, access: &Access) -> Moved {
        let range = access.range.clone();
        let mut moved = Moved::default();
        if range.is_empty() {
            return moved;
        }
        self.part(range.start);
        self.part(range.end);
        for (begin, piece) in self.pieces.range_mut(range.clone()) {
            let bytes = piece.end - begin;
            let place = piece
                .readers
                .binary_search_by_key(&by.station, |it| it.station);
            let is_others = piece.writer.is_some_and(|it| it.station != by.station);
            if is_others && place.is_err() {
                moved.received += bytes;
            }
            if access.writes {
                if piece.writer != Some(by) {
                    moved.changed += bytes;
                }
            } else {
                match place {
                    Ok(at) => piece.readers[at] = by,
                    Err(at) => piece.readers.insert(at, by),
                }
            }
        }
        if access.writes {
            let parts: Vec<u64> = self.pieces.range(range.clone()).map(|it| *it.0).collect();
            for part in parts {
                self.pieces.remove(&part);
            }
            let written = Piece {
                end: range.end,
                writer: Some(by),
                readers: Vec::new(),
            };
            self.pieces.insert(range.start, written);
        }
        self.join(range.start, range.end);
        moved
    }

    /// Sees to it that a piece begins there.
    fn part(&mut self, at: u64) {
        let (begin, piece) = self
            .pieces
            .range_mut(..=at)
            .next_back()
            .expect("pieces begin with the first byte");
        if *begin < at && at < piece.end {
            let behind = piece.clone();
            piece.end = at;
            self.pieces.insert(at, behind);
        }
    }

    /// Makes one of neighbours that have become alike, from the one before `begin` to that at `end`.
    fn join(&mut self, begin: u64, end: u64) {
        let first = self.pieces.range(..begin).next_back().map(|it| *it.0);
        let mut last = first.unwrap_or(begin);
        let behind: Vec<u64> = self.pieces.range(last + 1..=end).map(|it| *it.0).collect();
        for at in behind {
            let (one, other) = (&self.pieces[&last], &self.pieces[&at]);
            let are_alike = one.writer == other.writer && one.readers == other.readers;
            if !are_alike {
                last = at;
                continue;
            }
            let joined = self.pieces.remove(&at).map(|piece| piece.end);
            if let (Some(end), Some(one)) = (joined, self.pieces.get_mut(&last)) {
                one.end = end;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn touch(station: u32, interval: u32) -> Touch {
        Touch { station, interval }
    }

    fn access(range: std::ops::Range<u64>, writes: bool) -> Access {
        Access { range, writes }
    }

    /// What is known of each byte by itself.
    #[derive(Default, Clone, PartialEq)]
    struct Byte {
        writer: Option<Touch>,
        readers: Vec<Touch>,
    }

    proptest! {
        #[test]
        fn pieces_know_what_bytes_would(
            accesses in prop::collection::vec((0_u32..3, 0_u32..3, 0_u64..40, 0_u64..20, any::<bool>()), 1..40)
        ) {
            let mut memory = Memory::new();
            let mut bytes = vec![Byte::default(); 64];
            let mut found = Vec::new();
            for (station, interval, begin, length, writes) in accesses {
                let access = access(begin..begin + length, writes);
                let by = touch(station, interval);
                memory.find_earlier(station, &access, &mut found);
                let touched = &mut bytes[begin as usize..(begin + length) as usize];
                let mut expected: Vec<Touch> = touched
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
                let mut moved = Moved::default();
                for byte in touched {
                    let has_read = byte.readers.iter().any(|it| it.station == station);
                    let is_others = byte.writer.is_some_and(|it| it.station != station);
                    moved.received += u64::from(is_others && !has_read);
                    if writes {
                        moved.changed += u64::from(byte.writer != Some(by));
                        *byte = Byte { writer: Some(by), readers: Vec::new() };
                    } else {
                        byte.readers.retain(|it| it.station != station);
                        byte.readers.push(by);
                    }
                }
                prop_assert_eq!(memory.touch(by, &access), moved);
            }
            // As few pieces as there can be.
            let mut pieces = memory.pieces.values();
            let mut before = pieces.next().expect("there is always one");
            for piece in pieces {
                let are_alike = before.writer == piece.writer && before.readers == piece.readers;
                prop_assert!(!are_alike, "{:?}", memory.pieces);
                before = piece;
            }
        }
    }
}
