//! Reads a job's output once no rollback can undo it: up to the latest checkpoint while the job
//! runs, and all of it after the job has ended.
//!
//! Each worker appends *entries* to its own output area, which each checkpoint publishes to the
//! heap. An entry's sequence number orders it among those of all workers, and is taken before the
//! worker lets others proceed. The output after the last checkpoint is stored as the *tail* when
//! the job ends.
//!
//! ```text
//!   entry   sequence u64 │ length u32 │ stream u32 │ bytes, zero-padded to a multiple of 8
//!   tail    slot u64 │ offset u64 │ length u64 │ that slot's entries from `offset` │ next slot …
//! ```

use std::ops::Range;

use plurix::team::Consistency;
use plurix::{Ptr, Result, Station};

use crate::catalog::{Block, PIECE_BYTES};
use crate::record::{Page, record};
use crate::{GLOBALS_BASE, Layout, OUTPUT_BYTES};

const HEADER_BYTES: usize = 16;
const TAIL_HEADER_BYTES: usize = 24;
const PAGE_BYTES: usize = size_of::<Page>();
/// Maximum number of pages read in one transaction.
const PAGES_PER_READ: usize = 256;

/// The stream that an entry was printed to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Stream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// A contiguous piece of one worker's output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Position of the entry in the job's output.
    pub sequence: u64,
    /// The stream that the bytes were printed to.
    pub stream: Stream,
    /// The printed bytes.
    pub bytes: Vec<u8>,
}

impl Entry {
    /// Returns the encoded size of an entry with `length` bytes of text.
    #[must_use]
    pub fn encoded_bytes(length: usize) -> usize {
        HEADER_BYTES + length.next_multiple_of(8)
    }

    /// Encodes the header that precedes an entry's text.
    #[must_use]
    pub fn header(sequence: u64, stream: Stream, length: usize) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        header[..8].copy_from_slice(&sequence.to_le_bytes());
        header[8..12].copy_from_slice(&(length as u32).to_le_bytes());
        header[12..].copy_from_slice(&(stream as u32).to_le_bytes());
        header
    }

    /// Decodes consecutive entries, and stops at the first malformed one.
    fn decode_all(mut bytes: &[u8], into: &mut Vec<Self>) {
        while let Some((sequence, rest)) = bytes.split_first_chunk()
            && let Some((length, rest)) = rest.split_first_chunk()
            && let Some((stream, rest)) = rest.split_first_chunk()
            && let Some(text) = rest.get(..u32::from_le_bytes(*length) as usize)
        {
            into.push(Self {
                sequence: u64::from_le_bytes(*sequence),
                stream: match u32::from_le_bytes(*stream) {
                    0 => Stream::Stdout,
                    _ => Stream::Stderr,
                },
                bytes: text.to_vec(),
            });
            let next = Self::encoded_bytes(text.len());
            bytes = bytes.get(next..).unwrap_or_default();
        }
    }
}

/// Reads a job's output incrementally from the beginning, as it is checkpointed.
#[derive(Debug, Clone, Default)]
pub struct OutputReader {
    number: u64,
    epoch: u64,
    /// Number of bytes already read from each slot's output area.
    consumed: Vec<usize>,
    /// Number of chunks of a Rust job's published output that were read, or the position in a
    /// native job's output.
    chunks: u64,
    omits_recoveries: bool,
    is_finished: bool,
}

/// The location and extent of a job's output at one snapshot.
struct Snapshot {
    epoch: u64,
    layout: Layout,
    memory: Ptr<[Page]>,
    /// The length of each slot's checkpointed output.
    ends: Vec<usize>,
    is_finished: bool,
    tail: Ptr<[u8]>,
}

impl OutputReader {
    /// Creates a reader for the output of job `number`.
    #[must_use]
    pub fn new(number: u64) -> Self {
        Self {
            number,
            ..Self::default()
        }
    }

    /// Creates a reader for job `number` that continues at the [`position`](Self::position) of an
    /// earlier reader. An empty position is the beginning.
    #[must_use]
    pub fn at(number: u64, position: &[u64]) -> Self {
        let [epoch, chunks, consumed @ ..] = position else {
            return Self::new(number);
        };
        Self {
            epoch: *epoch,
            chunks: *chunks,
            consumed: consumed.iter().map(|bytes| *bytes as usize).collect(),
            ..Self::new(number)
        }
    }

    /// Encodes how much output has been read, for storage in the heap.
    #[must_use]
    pub fn position(&self) -> Vec<u64> {
        let consumed = self.consumed.iter().map(|bytes| *bytes as u64);
        [self.epoch, self.chunks]
            .into_iter()
            .chain(consumed)
            .collect()
    }

    /// Makes the reader skip the reports of a native job's recoveries.
    pub fn omit_recoveries(&mut self) {
        self.omits_recoveries = true;
    }

    /// Returns the position up to which the output of a native job has been read.
    #[must_use]
    pub fn native_position(&self) -> u64 {
        self.chunks
    }

    /// Returns the job's number.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns whether the job has ended and all of its output has been read.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Returns the entries that have become final since the last call, in sequence order. After an
    /// error nothing is consumed, so the call can be repeated, also with another station.
    pub fn read(&mut self, station: &mut Station) -> Result<Vec<Entry>> {
        while !self.is_finished {
            let Some(snapshot) = station.transaction(|tx| self.snapshot(tx))? else {
                break;
            };
            let mut next = self.clone();
            let entries = next.advance(station, &snapshot)?;
            // Read again if the collector has moved the output meanwhile, because it may have freed
            // the pages that were just read.
            let after = station.transaction(|tx| self.snapshot(tx))?;
            if after
                .is_some_and(|after| (after.memory, after.tail) == (snapshot.memory, snapshot.tail))
            {
                *self = next;
                return Ok(entries);
            }
        }
        Ok(Vec::new())
    }

    fn advance(&mut self, station: &mut Station, snapshot: &Snapshot) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        if self.epoch != snapshot.epoch {
            (self.epoch, self.consumed) = (snapshot.epoch, Vec::new());
        }
        self.consumed.resize(snapshot.layout.workers, 0);
        for (slot, end) in snapshot.ends.iter().enumerate() {
            let consumed = &mut self.consumed[slot];
            if *end > *consumed {
                let base = snapshot.layout.output(slot).start - GLOBALS_BASE;
                let bytes = read_pages(station, snapshot.memory, base + *consumed..base + *end)?;
                Entry::decode_all(&bytes, &mut entries);
                *consumed = *end;
            }
        }
        crate::rust_job::read_output(station, self.number, &mut self.chunks, &mut entries)?;
        let (next, has_recoveries) = (&mut self.chunks, !self.omits_recoveries);
        crate::native::read_output(station, self.number, next, has_recoveries, &mut entries)?;
        if snapshot.is_finished && !snapshot.tail.is_null() {
            let tail: Result<Vec<_>> = station.read_chunks(snapshot.tail).collect();
            self.read_tail(&tail?.concat(), &mut entries);
        }
        self.is_finished = snapshot.is_finished;
        entries.sort_by_key(|entry| entry.sequence);
        Ok(entries)
    }

    /// Copies all output of a finished job into one block, in the format of the tail. Returns
    /// `None` if the job's memory holds no output.
    pub(crate) fn copy(station: &mut Station, number: u64) -> Result<Option<Block>> {
        let snapshot = station.transaction(|tx| Self::new(number).snapshot(tx))?;
        let Some(snapshot) = snapshot.filter(|snapshot| snapshot.ends.iter().any(|end| *end > 0))
        else {
            return Ok(None);
        };
        let length: usize = snapshot.ends.iter().map(|it| TAIL_HEADER_BYTES + it).sum();
        let block = Block::reserve(station, length + snapshot.tail.len())?;
        let mut offset = 0;
        let mut append = |station: &mut Station, bytes: &[u8]| {
            offset += bytes.len();
            block.write(station, offset - bytes.len(), bytes)
        };
        for (slot, end) in snapshot.ends.iter().copied().enumerate() {
            append(station, &Self::tail_header(slot, 0, end))?;
            let base = snapshot.layout.output(slot).start - GLOBALS_BASE;
            for start in (0..end).step_by(PIECE_BYTES) {
                let piece = base + start..base + end.min(start + PIECE_BYTES);
                let bytes = read_pages(station, snapshot.memory, piece)?;
                append(station, &bytes)?;
            }
        }
        for start in (0..snapshot.tail.len()).step_by(PIECE_BYTES) {
            let end = snapshot.tail.len().min(start + PIECE_BYTES);
            let piece = snapshot.tail.range(start..end);
            let piece = piece.expect("the piece lies within the tail");
            let bytes = station.transaction(|tx| Ok(tx.get(piece)?.to_vec()))?;
            append(station, &bytes)?;
        }
        Ok(Some(block))
    }

    fn snapshot(&self, tx: &plurix::Transaction<'_>) -> Result<Option<Snapshot>> {
        let Some(at) = record(tx, self.number)? else {
            return Ok(None);
        };
        let record = *tx.get(at)?;
        let layout = record.layout();
        let end = |slot| {
            let page = (layout.slot(slot).start - GLOBALS_BASE) / PAGE_BYTES;
            let Some(page) = record.memory.get(page) else {
                return Ok(0);
            };
            let (end, _) = tx.get(page)?.split_first_chunk().unwrap_or((&[0; 8], &[]));
            Ok((u64::from_le_bytes(*end) as usize).min(OUTPUT_BYTES))
        };
        let workers = match record.memory.is_null() {
            true => 0,
            false => layout.workers,
        };
        Ok(Some(Snapshot {
            epoch: record.epoch,
            layout,
            memory: record.memory,
            ends: (0..workers).map(end).collect::<Result<_>>()?,
            is_finished: !record.is_running(),
            tail: record.output_tail,
        }))
    }

    fn read_tail(&mut self, mut bytes: &[u8], into: &mut Vec<Entry>) {
        while let Some((header, body)) = bytes.split_first_chunk::<TAIL_HEADER_BYTES>() {
            let fields = header.as_chunks().0;
            let [slot, begin, length] = [0, 1, 2].map(|at| u64::from_le_bytes(fields[at]) as usize);
            let entries = body.get(..length).unwrap_or_default();
            let Some(consumed) = self.consumed.get_mut(slot) else {
                return;
            };
            // The tail may repeat output of this slot that was already read, so skip that part.
            let new = entries.get(consumed.saturating_sub(begin)..);
            Entry::decode_all(new.unwrap_or_default(), into);
            *consumed = begin.saturating_add(length).max(*consumed);
            bytes = body.get(length..).unwrap_or_default();
        }
    }

    /// Returns the length of each slot's checkpointed output, which is where its tail starts.
    pub fn checkpointed_lengths(station: &mut Station, number: u64) -> Result<Vec<usize>> {
        station.latest()?;
        let ends = station.transaction(|tx| Self::new(number).snapshot(tx))?;
        Ok(ends.map_or_else(Vec::new, |ends| ends.ends))
    }

    /// Encodes the header that precedes one slot's entries in the tail.
    #[must_use]
    pub fn tail_header(slot: usize, begin: usize, length: usize) -> [u8; TAIL_HEADER_BYTES] {
        let mut header = [0; TAIL_HEADER_BYTES];
        for (field, number) in header.chunks_exact_mut(8).zip([slot, begin, length]) {
            field.copy_from_slice(&(number as u64).to_le_bytes());
        }
        header
    }
}

/// Reads a byte range of the job's memory as of its latest checkpoint.
fn read_pages(station: &mut Station, memory: Ptr<[Page]>, bytes: Range<usize>) -> Result<Vec<u8>> {
    let (first, end) = (bytes.start / PAGE_BYTES, bytes.end.div_ceil(PAGE_BYTES));
    let mut found = Vec::with_capacity((end - first) * PAGE_BYTES);
    for part in (first..end).step_by(PAGES_PER_READ) {
        let Some(part) = memory.range(part..end.min(part + PAGES_PER_READ)) else {
            return Ok(Vec::new());
        };
        let pages = station.transaction(|tx| Ok(tx.get(part)?.concat()))?;
        found.extend_from_slice(&pages);
    }
    found.truncate(bytes.end - first * PAGE_BYTES);
    found.drain(..bytes.start - first * PAGE_BYTES);
    Ok(found)
}

/// The default consistency models of the `malloc` arena and the shared arena. TSO suits programs
/// that spin on each other's stores without a lock or barrier, as threads on x86 can.
pub const DEFAULT_MODELS: [Consistency; 2] = [Consistency::Weak, Consistency::TotalStoreOrder];

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(sequence: u64, text: &str) -> Vec<u8> {
        let mut bytes = Entry::header(sequence, Stream::Stdout, text.len()).to_vec();
        bytes.extend_from_slice(text.as_bytes());
        bytes.resize(Entry::encoded_bytes(text.len()), 0);
        bytes
    }

    #[test]
    fn tail_yields_only_unread_entries() {
        let (one, two) = (encode(3, "one\n"), encode(5, "two, which is longer\n"));
        let both = [one.clone(), two].concat();
        let tail = [&OutputReader::tail_header(1, 0, both.len())[..], &both].concat();
        let mut output = OutputReader::new(1);
        output.consumed = vec![0, one.len()];
        let mut found = Vec::new();
        output.read_tail(&tail, &mut found);
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].sequence, found[0].bytes.len()), (5, 21));
    }
}
