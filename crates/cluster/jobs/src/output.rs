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

    /// Decodes the entries of a tail, and stops at the first malformed one.
    fn decode_all(mut tail: &[u8], into: &mut Vec<Self>) {
        let mut sequence = TAIL;
        while let Some((length, rest)) = tail.split_first_chunk()
            && let Some((stream, rest)) = rest.split_first_chunk()
            && let Some((text, rest)) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)
        {
            into.push(Self {
                sequence,
                stream: match u32::from_le_bytes(*stream) {
                    0 => Stream::Stdout,
                    _ => Stream::Stderr,
                },
                is_diagnostic: false,
                bytes: text.to_vec(),
            });
            (tail, sequence) = (rest, sequence + 1);
        }
    }
}

/// Reads a job's output incrementally from the beginning, as it is published.
#[derive(Debug, Clone, Default)]
pub struct OutputReader {
    number: u64,
    /// Number of chunks of a Rust job's published output that were read, or the position in a
    /// unmodified job's output.
    chunks: u64,
    omits_recoveries: bool,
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
            chunks: sequence,
            ..Self::new(number)
        }
    }

    /// Makes the reader skip the reports of an unmodified job's recoveries.
    pub fn omit_recoveries(&mut self) {
        self.omits_recoveries = true;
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
        Ok(self.read_some(station, u64::MAX)?.0)
    }

    /// Like [`read`](Self::read), but stops after about `bytes_max` of an unmodified job's output. Also
    /// returns whether those are all of the new entries.
    pub fn read_some(
        &mut self,
        station: &mut Station,
        bytes_max: u64,
    ) -> Result<(Vec<Entry>, bool)> {
        let (number, mut entries) = (self.number, Vec::new());
        let find = |tx: &mut plurix::Transaction<'_>| record::load(tx, number);
        let Some(job) = station.transaction(find)?.filter(|_| !self.is_finished) else {
            return Ok((entries, true));
        };
        let (mut next, recoveries) = (self.chunks, !self.omits_recoveries);
        rust_job::read_output(station, number, &mut next, &mut entries)?;
        let (more, is_all) =
            unmodified::read_output(station, number, &mut next, recoveries, bytes_max)?;
        entries.extend(more);
        if is_all && !job.output_tail.is_null() {
            let tail: Result<Vec<_>> = station.read_chunks(job.output_tail).collect();
            Entry::decode_all(&tail?.concat(), &mut entries);
            entries.retain(|it| it.sequence >= self.chunks);
        }
        // If the job has expired meanwhile, the collector may have freed the output that was read.
        if station.transaction(find)?.is_none() {
            return Ok((Vec::new(), true));
        }
        self.chunks = next;
        self.is_finished = is_all && !job.is_running();
        Ok((entries, is_all))
    }
}
