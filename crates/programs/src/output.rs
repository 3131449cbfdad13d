//! What a program has printed, as far as no death can take it back: what its newest recovery line has, and all of it once
//! the program has ended.
//!
//! Each worker writes *entries* into memory of its own, which becomes part of the next line like all other memory. A
//! number says where in the program's output an entry belongs: it was drawn before whoever came later could go on.
//!
//! ```text
//!   entry   order u64 │ length u32 │ stream u32 │ bytes, with zeros up to a multiple of 8
//!   rest    seat u64 │ begin u64 │ length u64 │ entries of that seat, from `begin` on │ next seat …
//! ```

use plurix::team::Consistency;
use plurix::{Ptr, Result, Station};

use crate::catalog::{Block, PIECE_BYTES};
use crate::record::{Page, record};
use crate::{GLOBALS, Layout, OUTPUT_BYTES};

const HEAD_BYTES: usize = 16;
const REST_HEAD_BYTES: usize = 24;
const PAGE_BYTES: usize = size_of::<Page>();
/// Pages that are read at once.
const PART_PAGES: usize = 256;

/// Where something was printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Stream {
    /// The standard output.
    Output,
    /// The standard error.
    Error,
}

/// Something that was printed in one go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Its place among all others.
    pub order: u64,
    /// Where to.
    pub stream: Stream,
    /// What.
    pub bytes: Vec<u8>,
}

impl Entry {
    /// Bytes that an entry of so much text takes.
    #[must_use]
    pub fn encoded_bytes(length: usize) -> usize {
        HEAD_BYTES + length.next_multiple_of(8)
    }

    /// What stands before the text.
    #[must_use]
    pub fn head(order: u64, stream: Stream, length: usize) -> [u8; HEAD_BYTES] {
        let mut head = [0; HEAD_BYTES];
        head[..8].copy_from_slice(&order.to_le_bytes());
        head[8..12].copy_from_slice(&(length as u32).to_le_bytes());
        head[12..].copy_from_slice(&(stream as u32).to_le_bytes());
        head
    }

    /// Entries one after the other; what is damaged ends them.
    fn read_all(mut bytes: &[u8], into: &mut Vec<Self>) {
        while let Some((order, rest)) = bytes.split_first_chunk() {
            let (Some(length), Some(stream)) = (word(rest), word(&rest[4.min(rest.len())..]))
            else {
                return;
            };
            let text = rest.get(8..).and_then(|text| text.get(..length as usize));
            let Some(text) = text else { return };
            into.push(Self {
                order: u64::from_le_bytes(*order),
                stream: match stream {
                    0 => Stream::Output,
                    _ => Stream::Error,
                },
                bytes: text.to_vec(),
            });
            bytes = bytes
                .get(Self::encoded_bytes(text.len())..)
                .unwrap_or_default();
        }
    }
}

fn word(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().map(|word| u32::from_le_bytes(*word))
}

/// Reads a program's output from its beginning, as it becomes certain.
#[derive(Debug, Clone)]
pub struct Output {
    number: u64,
    epoch: u64,
    /// How much of each seat's entries was read.
    read: Vec<usize>,
    /// Number of chunks of a Rust job's published output that were read.
    chunks: u64,
    is_over: bool,
}

/// What is known of the entries in one moment.
struct Ends {
    epoch: u64,
    layout: Layout,
    memory: Ptr<[Page]>,
    /// By seat.
    ends: Vec<usize>,
    is_over: bool,
    rest: Ptr<[u8]>,
}

impl Output {
    /// That of this program.
    #[must_use]
    pub fn of(number: u64) -> Self {
        Self {
            number,
            epoch: 0,
            read: Vec::new(),
            chunks: 0,
            is_over: false,
        }
    }

    /// Whose it is.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whether there will be no more.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// What has become certain since this was last asked, in order. After an error nothing is
    /// consumed, so the call can be repeated, also with another station.
    pub fn read(&mut self, station: &mut Station) -> Result<Vec<Entry>> {
        while !self.is_over {
            let Some(now) = station.transaction(|tx| self.look(tx))? else {
                break;
            };
            let mut next = self.clone();
            let entries = next.advance(station, &now)?;
            // The collector may have moved the output meanwhile, and freed what was being read.
            let after = station.transaction(|tx| self.look(tx))?;
            if after.is_some_and(|after| (after.memory, after.rest) == (now.memory, now.rest)) {
                *self = next;
                return Ok(entries);
            }
        }
        Ok(Vec::new())
    }

    fn advance(&mut self, station: &mut Station, now: &Ends) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        if self.epoch != now.epoch {
            (self.epoch, self.read) = (now.epoch, Vec::new());
        }
        self.read.resize(now.layout.seats, 0);
        for (seat, end) in now.ends.iter().enumerate() {
            let read = &mut self.read[seat];
            if *end > *read {
                let place = now.layout.output(seat).start - GLOBALS;
                let bytes = read_pages(station, now.memory, place + *read..place + *end)?;
                Entry::read_all(&bytes, &mut entries);
                *read = *end;
            }
        }
        crate::rust::read_output(station, self.number, &mut self.chunks, &mut entries)?;
        if now.is_over && !now.rest.is_null() {
            let rest = station
                .read_in_parts(now.rest)
                .collect::<Result<Vec<_>>>()?;
            self.read_rest(&rest.concat(), &mut entries);
        }
        self.is_over = now.is_over;
        entries.sort_by_key(|entry| entry.order);
        Ok(entries)
    }

    /// Copies all output of a finished job into one block, in the format of the rest. Returns
    /// `None` if the job's memory holds no output.
    pub(crate) fn copy(station: &mut Station, number: u64) -> Result<Option<Block>> {
        let now = station.transaction(|tx| Self::of(number).look(tx))?;
        let Some(now) = now.filter(|now| now.ends.iter().any(|end| *end > 0)) else {
            return Ok(None);
        };
        let length: usize = now.ends.iter().map(|end| REST_HEAD_BYTES + end).sum();
        let block = Block::reserve(station, length + now.rest.len())?;
        let mut offset = 0;
        let mut append = |station: &mut Station, bytes: &[u8]| {
            offset += bytes.len();
            block.write(station, offset - bytes.len(), bytes)
        };
        for (seat, end) in now.ends.iter().copied().enumerate() {
            append(station, &Self::rest_head(seat, 0, end))?;
            let place = now.layout.output(seat).start - GLOBALS;
            for start in (0..end).step_by(PIECE_BYTES) {
                let piece = place + start..place + end.min(start + PIECE_BYTES);
                let bytes = read_pages(station, now.memory, piece)?;
                append(station, &bytes)?;
            }
        }
        for start in (0..now.rest.len()).step_by(PIECE_BYTES) {
            let piece = now
                .rest
                .range(start..now.rest.len().min(start + PIECE_BYTES));
            let piece = piece.expect("it ends where the rest does");
            let bytes = station.transaction(|tx| Ok(tx.get(piece)?.to_vec()))?;
            append(station, &bytes)?;
        }
        Ok(Some(block))
    }

    fn look(&self, tx: &plurix::Transaction<'_>) -> Result<Option<Ends>> {
        let Some(at) = record(tx, self.number)? else {
            return Ok(None);
        };
        let record = *tx.get(at)?;
        let layout = record.layout();
        let end = |seat| {
            let page = (layout.seat(seat).start - GLOBALS) / PAGE_BYTES;
            let Some(page) = record.memory.get(page) else {
                return Ok(0);
            };
            let (end, _) = tx.get(page)?.split_first_chunk().unwrap_or((&[0; 8], &[]));
            Ok((u64::from_le_bytes(*end) as usize).min(OUTPUT_BYTES))
        };
        let seats = match record.memory.is_null() {
            true => 0,
            false => layout.seats,
        };
        Ok(Some(Ends {
            epoch: record.epoch,
            layout,
            memory: record.memory,
            ends: (0..seats).map(end).collect::<Result<_>>()?,
            is_over: !record.is_running(),
            rest: record.rest,
        }))
    }

    fn read_rest(&mut self, mut bytes: &[u8], into: &mut Vec<Entry>) {
        while let Some((head, behind)) = bytes.split_first_chunk::<REST_HEAD_BYTES>() {
            let number = |at: usize| {
                let number = head[at..]
                    .first_chunk()
                    .expect("the head has three numbers");
                u64::from_le_bytes(*number) as usize
            };
            let (seat, begin, length) = (number(0), number(8), number(16));
            let entries = behind.get(..length).unwrap_or_default();
            let Some(read) = self.read.get_mut(seat) else {
                return;
            };
            // Parts of one worker may overlap.
            let new = entries.get(read.saturating_sub(begin)..);
            Entry::read_all(new.unwrap_or_default(), into);
            *read = begin.saturating_add(length).max(*read);
            bytes = behind.get(length..).unwrap_or_default();
        }
    }

    /// How much of each seat's entries is certain, for whoever brings the rest of them.
    pub fn certain(station: &mut Station, number: u64) -> Result<Vec<usize>> {
        station.latest()?;
        let ends = station.transaction(|tx| Self::of(number).look(tx))?;
        Ok(ends.map_or_else(Vec::new, |ends| ends.ends))
    }

    /// What stands before a seat's entries in the rest.
    #[must_use]
    pub fn rest_head(seat: usize, begin: usize, length: usize) -> [u8; REST_HEAD_BYTES] {
        let mut head = [0; REST_HEAD_BYTES];
        for (place, number) in head.chunks_exact_mut(8).zip([seat, begin, length]) {
            place.copy_from_slice(&(number as u64).to_le_bytes());
        }
        head
    }
}

/// Bytes of the program's memory, as its newest recovery line has them.
fn read_pages(
    station: &mut Station,
    memory: Ptr<[Page]>,
    bytes: std::ops::Range<usize>,
) -> Result<Vec<u8>> {
    let (first, end) = (bytes.start / PAGE_BYTES, bytes.end.div_ceil(PAGE_BYTES));
    let mut found = Vec::with_capacity((end - first) * PAGE_BYTES);
    for part in (first..end).step_by(PART_PAGES) {
        let Some(part) = memory.range(part..end.min(part + PART_PAGES)) else {
            return Ok(Vec::new());
        };
        let pages = station.transaction(|tx| Ok(tx.get(part)?.concat()))?;
        found.extend_from_slice(&pages);
    }
    found.truncate(bytes.end - first * PAGE_BYTES);
    found.drain(..bytes.start - first * PAGE_BYTES);
    Ok(found)
}

/// What is usual for what programs allocate and for what they share by its nature: the second one suits programs that
/// wait for each other's stores without a lock or a barrier, as threads on x86 can.
pub const MODELS: [Consistency; 2] = [Consistency::Weak, Consistency::TotalStoreOrder];

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(order: u64, text: &str) -> Vec<u8> {
        let mut bytes = Entry::head(order, Stream::Output, text.len()).to_vec();
        bytes.extend_from_slice(text.as_bytes());
        bytes.resize(Entry::encoded_bytes(text.len()), 0);
        bytes
    }

    #[test]
    fn the_rest_gives_what_was_not_read_before() {
        let (one, two) = (encode(3, "one\n"), encode(5, "two, which is longer\n"));
        let both = [one.clone(), two].concat();
        let rest = [&Output::rest_head(1, 0, both.len())[..], &both].concat();
        let mut output = Output::of(1);
        output.read = vec![0, one.len()];
        let mut found = Vec::new();
        output.read_rest(&rest, &mut found);
        let orders: Vec<_> = found
            .iter()
            .map(|entry| (entry.order, entry.bytes.len()))
            .collect();
        assert_eq!(orders, [(5, 21)]);
    }
}
