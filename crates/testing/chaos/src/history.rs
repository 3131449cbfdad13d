//! Worker histories, stored as one line of JSON per event.
//!
//! Each entry is appended with its own system call, so it survives even if the worker is killed
//! immediately afterwards. An attempt is recorded before its commit request is sent. An attempt
//! that never receives a reply is therefore known, and can be looked up in the page server's WAL.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use anyhow::Context;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Returns the system-wide monotonic clock, in nanoseconds.
pub(crate) fn now_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec.unsigned_abs() * 1_000_000_000 + now.tv_nsec.unsigned_abs()
}

/// An event in a worker's history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Entry {
    /// A transaction closure ran. If it completed, its commit request may follow.
    Attempt(Attempt),
    /// The transaction call returned successfully.
    Done {
        /// Number of the successful attempt.
        attempt: u64,
        /// Time of the return, from [`now_ns`].
        at: u64,
        /// Commit number, or `None` for a read-only transaction.
        number: Option<u64>,
    },
    /// An `on_commit` callback ran.
    Effect {
        /// Number of the attempt that registered the callback.
        attempt: u64,
    },
    /// The worker itself detected corrupt data.
    Corruption {
        /// Description of the corruption.
        description: String,
    },
}

impl Entry {
    /// Returns the number of the attempt that the entry belongs to, or 0 if there is none.
    pub(crate) fn attempt(&self) -> u64 {
        match self {
            Self::Attempt(attempt) => attempt.number,
            Self::Done { attempt, .. } | Self::Effect { attempt } => *attempt,
            Self::Corruption { .. } => 0,
        }
    }

    /// Returns the time and the commit number of a [`Done`](Self::Done) entry.
    pub(crate) fn reply(&self) -> Option<(u64, Option<u64>)> {
        match *self {
            Self::Done { at, number, .. } => Some((at, number)),
            _ => None,
        }
    }
}

/// One execution of a transaction's closure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attempt {
    /// Sequence number of the attempt within the worker process.
    pub(crate) number: u64,
    /// Sequence number of the transaction. The attempts of a transaction are consecutive.
    pub(crate) transaction: u64,
    /// Kind of the transaction.
    pub(crate) kind: TransactionKind,
    /// Time at which the worker requested the latest snapshot before this attempt, if it did.
    pub(crate) latest_requested_at: Option<u64>,
    /// Time at which the closure returned, which precedes the commit request.
    pub(crate) at: u64,
    /// Whether the closure returned `Ok`.
    pub(crate) completed: bool,
    /// Incarnation of the station.
    pub(crate) incarnation: u64,
    /// Sequence number of the commit request, which is sent only if the attempt writes.
    pub(crate) sequence: u64,
    /// Commit number of the attempt's snapshot.
    pub(crate) snapshot: u64,
    /// The attempt's word accesses, in program order.
    pub(crate) accesses: Vec<Access>,
}

impl Attempt {
    /// Returns whether the attempt would modify the heap.
    pub(crate) fn writes(&self) -> bool {
        let mut accesses = self.accesses.iter();
        !self.kind.is_fully_recorded() || accesses.any(|access| matches!(access, Access::Write(..)))
    }
}

/// An access to one word of the heap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Access {
    /// A read, with its heap offset and value.
    #[serde(rename = "r")]
    Read(u64, u64),
    /// A write, with its heap offset and value.
    #[serde(rename = "w")]
    Write(u64, u64),
}

/// The workload operation that a transaction performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TransactionKind {
    /// Transfers money between two accounts.
    Transfer,
    /// Reads all accounts.
    Audit,
    /// Increments counters.
    Increment,
    /// Writes unique values without reading first.
    BlindWrite,
    /// Reads random words.
    ReadOnly,
    /// Reads lists and appends to them.
    List,
    /// Allocates or frees a block.
    Churn,
    /// Spawns a task.
    Spawn,
    /// Completes the task with this number.
    Task(u64),
}

impl TransactionKind {
    /// Returns whether the history records all heap accesses of such a transaction. Otherwise the
    /// library also updates its own data structures in the same transaction.
    pub(crate) fn is_fully_recorded(self) -> bool {
        !matches!(self, Self::Churn | Self::Spawn | Self::Task(_))
    }
}

/// Appends entries to a worker's history file.
#[derive(Debug)]
pub(crate) struct HistoryWriter {
    file: File,
    /// Number of the most recent attempt.
    pub(crate) attempts: AtomicU64,
    /// Number of the most recent transaction.
    pub(crate) transactions: AtomicU64,
    /// Number of the most recent attempt whose `on_commit` callback ran.
    pub(crate) last_effect: AtomicU64,
}

impl HistoryWriter {
    /// Creates a history file at `path`, which must not exist.
    pub(crate) fn create(path: &Path) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            file: File::options().append(true).create_new(true).open(path)?,
            attempts: AtomicU64::new(0),
            transactions: AtomicU64::new(0),
            last_effect: AtomicU64::new(0),
        }))
    }

    /// Records that `attempt` has just succeeded, with the commit `number` if it wrote anything.
    pub(crate) fn write_done(&self, attempt: u64, number: Option<u64>) {
        let at = now_ns();
        self.write(&Entry::Done {
            attempt,
            at,
            number,
        });
    }

    /// Appends an entry.
    ///
    /// # Panics
    /// If the write fails, because an incomplete history cannot be checked.
    pub(crate) fn write(&self, entry: &Entry) {
        let mut line = serde_json::to_vec(entry).expect("entries are plain data");
        line.push(b'\n');
        let written = (&self.file).write_all(&line);
        written.expect("failed to write the history");
    }
}

/// Reads a growing history file incrementally.
#[derive(Debug, Default)]
pub(crate) struct HistoryReader {
    offset: usize,
}

impl HistoryReader {
    /// Returns the entries appended to the file at `path` since the last call.
    ///
    /// An unterminated last line is ignored. The worker was killed while writing it, so the
    /// corresponding commit request was never sent.
    pub(crate) fn read_new(&mut self, path: &Path) -> anyhow::Result<Vec<Entry>> {
        let context = || path.display().to_string();
        let bytes = std::fs::read(path).with_context(context)?;
        let fresh = &bytes[self.offset..];
        let end = fresh.iter().rposition(|byte| *byte == b'\n');
        let fresh = &fresh[..end.map_or(0, |end| end + 1)];
        self.offset += fresh.len();
        let lines = fresh.split_inclusive(|byte| *byte == b'\n');
        lines
            .map(|line| serde_json::from_slice(line).with_context(context))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_returns_entries_once_and_skips_torn_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        let writer = HistoryWriter::create(&path).unwrap();
        let entry = || Entry::Effect { attempt: 7 };
        let mut reader = HistoryReader::default();
        writer.write(&entry());
        assert_eq!(reader.read_new(&path).unwrap(), [entry()]);
        assert_eq!(reader.read_new(&path).unwrap(), []);
        writer.write(&entry());
        let mut file = File::options().append(true).open(&path).unwrap();
        file.write_all(b"{\"eff").unwrap();
        assert_eq!(reader.read_new(&path).unwrap(), [entry()]);
        assert_eq!(reader.read_new(&path).unwrap(), []);
    }

    #[test]
    fn malformed_line_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        std::fs::write(&path, "nonsense\n").unwrap();
        assert!(HistoryReader::default().read_new(&path).is_err());
    }
}
