//! Reads a job's output incrementally from the heap.
//!
//! A running job publishes its output as [`rust_job`] or [`unmodified`]
//! describes. The output that a Rust job has not published when it ends is stored as the *tail*:
//!
//! ```text
//!   length u32 │ stream u32 │ bytes │ next entry …
//! ```

use plurix::{Result, Station};

use crate::{record, rust_job, unmodified};

/// The sequence number of the first entry of a tail.
const TAIL: u64 = 1 << 63;

/// The result of [`OutputReader::read_some`].
#[derive(Debug)]
pub struct OutputBatch {
    /// The new entries, in sequence order.
    pub entries: Vec<Entry>,
    /// Whether nothing more is available now.
    pub is_at_end: bool,
}

impl OutputBatch {
    const EMPTY: Self = Self {
        entries: Vec::new(),
        is_at_end: true,
    };
}

/// The stream that an entry was printed to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Stream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

impl Stream {
    /// Converts a stored number. Everything but standard output goes to standard error.
    pub(crate) fn decode(number: u64) -> Self {
        match number {
            0 => Self::Stdout,
            _ => Self::Stderr,
        }
    }
}

/// A contiguous piece of one worker's output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Position of the entry in the job's output.
    pub sequence: u64,
    /// The stream that the bytes were printed to.
    pub stream: Stream,
    /// Whether this is a warning or a report from Plurix, and not output of the program.
    pub is_diagnostic: bool,
    /// The printed bytes.
    pub bytes: Vec<u8>,
}

impl Entry {
    /// Appends an entry to a tail, unless `text` is empty.
    pub(crate) fn encode(stream: Stream, text: &[u8], tail: &mut Vec<u8>) {
        if !text.is_empty() {
            tail.extend((text.len() as u32).to_le_bytes());
            tail.extend((stream as u32).to_le_bytes());
            tail.extend(text);
        }
    }

    /// Decodes a *tail*, the output that a job had not yet published when it ended, and appends its
    /// entries to `into`. Each has a 32-bit length, a 32-bit stream number, and the text. Stops at
    /// the first malformed entry.
    fn decode_all(mut tail: &[u8], into: &mut Vec<Self>) {
        // Number the entries from a high constant on, so that they follow all published output.
        let mut sequence = TAIL;
        while let Some((length, rest)) = tail.split_first_chunk()
            && let Some((stream, rest)) = rest.split_first_chunk()
            && let Some((text, rest)) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)
        {
            into.push(Self {
                sequence,
                stream: Stream::decode(u32::from_le_bytes(*stream).into()),
                is_diagnostic: false,
                bytes: text.to_vec(),
            });
            tail = rest;
            sequence += 1;
        }
    }
}

/// Reads a job's output incrementally from the beginning, as it is published.
#[derive(Debug, Clone, Default)]
pub struct OutputReader {
    number: u64,
    /// The [`Entry::sequence`] of the next entry: the number of a Rust job's chunk, or a position
    /// in an unmodified job's output.
    next_sequence: u64,
    /// The [tag](unmodified::tag) of the entries that the reader skips.
    skipped_tag: Option<u8>,
    is_finished: bool,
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

    /// Creates a reader for job `number` that starts with the entry that has this
    /// [`sequence`](Entry::sequence) number.
    #[must_use]
    pub fn at(number: u64, sequence: u64) -> Self {
        Self {
            next_sequence: sequence,
            ..Self::new(number)
        }
    }

    /// Makes the reader skip the reports of an unmodified job's recoveries.
    pub fn omit_recoveries(&mut self) {
        self.skipped_tag = Some(unmodified::tag::RECOVERY);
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
        Ok(self.read_some(station, u64::MAX)?.entries)
    }

    /// Returns the job's output since the last call, as far as no rollback can undo it. Stops after
    /// about `bytes_max` for an unmodified job.
    pub fn read_some(&mut self, station: &mut Station, bytes_max: u64) -> Result<OutputBatch> {
        let number = self.number;
        let load_job = |tx: &mut plurix::Transaction<'_>| record::load(tx, number);
        let job = match station.transaction(load_job)? {
            Some(job) if !self.is_finished => job,
            // The job no longer exists, or all of its output has been read.
            _ => return Ok(OutputBatch::EMPTY),
        };

        // Each of the two functions reads nothing for the other kind of job.
        let mut entries = Vec::new();
        let mut next = self.next_sequence;
        rust_job::read_output(station, number, &mut next, &mut entries)?;
        let is_at_end = unmodified::read_output(
            station,
            number,
            &mut next,
            &mut entries,
            self.skipped_tag,
            bytes_max,
        )?;
        // The tail is the output that the job had not published when it ended, and comes last.
        if is_at_end && !job.output_tail.is_null() {
            let tail: Result<Vec<_>> = station.read_chunks(job.output_tail).collect();
            Entry::decode_all(&tail?.concat(), &mut entries);
            // A reader that was created with `at` may start within the tail.
            entries.retain(|entry| entry.sequence >= self.next_sequence);
        }

        // If the job has been deleted meanwhile, the bytes may have come from freed memory.
        if station.transaction(load_job)?.is_none() {
            return Ok(OutputBatch::EMPTY);
        }
        self.next_sequence = next;
        self.is_finished = is_at_end && !job.is_running();
        Ok(OutputBatch { entries, is_at_end })
    }
}
