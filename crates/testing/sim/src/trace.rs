//! The event trace of a run. Every event is hashed, so that two runs can be compared. Events are
//! formatted as text only when they are printed or retained.
//!
//! ```text
//!   World --record(kind, text)--> Trace --> digest     always: the kind, and the bytes of frames
//!                                   |
//!                                   +-----> recorder   optional: prints, retains the last entries
//!                                                |
//!                                                +--> tail of a failure report
//! ```

use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::hash::{Hash as _, Hasher as _};

use plurix_protocol::Time;
use plurix_wire::{CommitId, CommitNumber, PageNumber};
use rustc_hash::FxHasher;

use crate::oracle::CommitPoint;

/// The process that an event belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Lane {
    Leader,
    /// The station with this index.
    Station(usize),
    /// The shard store with this index.
    Store(usize),
    /// Any client that is not a station.
    RogueClient,
}

impl fmt::Display for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leader => f.write_str("leader"),
            Self::Station(index) => write!(f, "station {index}"),
            Self::Store(index) => write!(f, "store {index}"),
            Self::RogueClient => f.write_str("rogue client"),
        }
    }
}

/// The result of one transaction attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum AttemptResult {
    Committed(CommitNumber),
    /// A cache line that the attempt read on this page was written after its snapshot.
    Conflict(PageNumber),
    LogFull,
    Aborted,
    ReadOnly,
    TooOld,
    /// The incarnation ended during the attempt.
    Lost,
    /// The station cannot determine the outcome. Holds the commit number if the commit was logged.
    Unknown(Option<CommitNumber>),
}

impl fmt::Display for AttemptResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Committed(number) => write!(f, "committed {number}"),
            Self::Conflict(page) => write!(f, "rejected, conflict on {page}"),
            Self::LogFull => f.write_str("rejected, log full"),
            Self::Aborted => f.write_str("aborted"),
            Self::ReadOnly => f.write_str("read-only"),
            Self::TooOld => f.write_str("snapshot too old"),
            Self::Lost => f.write_str("aborted, incarnation ended"),
            Self::Unknown(Some(number)) => write!(f, "outcome unknown, logged as {number}"),
            Self::Unknown(None) => f.write_str("outcome unknown, not logged"),
        }
    }
}

/// The structured part of a trace entry. Any difference between two runs appears here or in the
/// bytes of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum EntryKind {
    /// A free-form event.
    Note,
    /// A free-form event of one process.
    Remark(Lane),
    /// A message was sent. `frame` is `None` if no connection accepted it.
    Sent {
        frame: Option<u64>,
        from: Lane,
        to: Lane,
    },
    /// A message arrived.
    Delivered { frame: u64, to: Lane },
    /// A message in flight was lost with its connection.
    Dropped { frame: u64 },
    /// A fault was injected.
    Fault { index: u64 },
    /// Fault injection ended.
    Healed,
    /// A process started.
    Started(Lane),
    /// A process ended.
    Ended(Lane),
    /// A process handles no events until the given time.
    Frozen { lane: Lane, until: Time },
    /// A transaction began at this snapshot.
    Began { station: usize, at: CommitPoint },
    /// A transaction attempt ended.
    Finished {
        station: usize,
        result: AttemptResult,
    },
    /// The leader appended a commit to its log.
    Logged { at: CommitPoint, id: CommitId },
}

/// A retained trace event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) time: Time,
    pub(crate) kind: EntryKind,
    /// Human-readable details.
    pub(crate) text: String,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (ms, ns) = (self.time.0 / 1_000_000, self.time.0 % 1_000_000);
        write!(f, "{ms:6}.{ns:06} ")?;
        let text = &self.text;
        match self.kind {
            EntryKind::Note => f.write_str(text),
            EntryKind::Remark(lane) => write!(f, "{lane} {text}"),
            EntryKind::Sent { frame, from, to } => match frame {
                Some(frame) => write!(f, "{from} -> {to} [{frame}]: {text}"),
                None => write!(f, "{from} -> {to} [not sent]: {text}"),
            },
            EntryKind::Delivered { frame, to } => write!(f, "{to} <- [{frame}]"),
            EntryKind::Dropped { frame } => write!(f, "[{frame}] is lost"),
            EntryKind::Fault { index } => write!(f, "FAULT {index}: {text}"),
            EntryKind::Healed => f.write_str("FAULTS END"),
            EntryKind::Started(lane) => write!(f, "{lane} starts{text}"),
            EntryKind::Ended(lane) => write!(f, "{lane} ends{text}"),
            EntryKind::Frozen { lane, until } => {
                let ms = until.since(self.time).0 as f64 / 1e6;
                write!(f, "{lane} freezes for {ms:.3} ms")
            }
            EntryKind::Began { station, at } => {
                write!(f, "station {station} begins {text} at {at}")
            }
            EntryKind::Finished { station, result } => write!(f, "station {station} {result}"),
            EntryKind::Logged { at, id } => {
                write!(f, "log {at} {:?}{} {text}", id.incarnation, id.sequence)
            }
        }
    }
}

/// What to do with trace entries in addition to hashing them.
#[derive(Debug, Clone, Default)]
pub(crate) struct TraceOptions {
    /// Print each entry as it is recorded.
    pub(crate) print: bool,
    /// Number of most recent entries to retain.
    pub(crate) keep: usize,
}

/// The running hash of a trace. It must be cheap, because it covers every event of every run.
#[derive(Default)]
struct Digest(FxHasher);

/// Hashes formatted text without allocating a string.
impl fmt::Write for Digest {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.write(text.as_bytes());
        Ok(())
    }
}

/// The trace of one run.
#[derive(Default)]
pub(crate) struct Trace {
    digest: Digest,
    options: TraceOptions,
    /// The most recent entries.
    pub(crate) entries: VecDeque<Entry>,
}

impl Trace {
    pub(crate) fn new(options: TraceOptions) -> Self {
        Self {
            options,
            ..Self::default()
        }
    }

    /// Records a free-form event. Its text is hashed, because it has no other content.
    pub(crate) fn note(&mut self, now: Time, text: impl fmt::Display) {
        // Writing to a digest cannot fail.
        let _ = write!(self.digest, "{text}");
        self.record(now, EntryKind::Note, text);
    }

    /// Records an event. The text is not hashed, and is formatted only if the entry is printed or
    /// retained.
    pub(crate) fn record(&mut self, now: Time, kind: EntryKind, text: impl fmt::Display) {
        self.digest.0.write_u64(now.0);
        kind.hash(&mut self.digest.0);
        if !self.options.print && self.options.keep == 0 {
            return;
        }
        let entry = Entry {
            time: now,
            kind,
            text: text.to_string(),
        };
        if self.options.print {
            println!("{entry}");
        }
        if self.entries.len() >= self.options.keep {
            self.entries.pop_front();
        }
        if self.options.keep > 0 {
            self.entries.push_back(entry);
        }
    }

    /// Adds the bytes of a frame to the hash. The entry's text only summarizes the message.
    pub(crate) fn hash_frame(&mut self, bytes: &[u8]) {
        self.digest.0.write(bytes);
    }

    pub(crate) fn hash(&self) -> u64 {
        self.digest.0.finish()
    }
}
