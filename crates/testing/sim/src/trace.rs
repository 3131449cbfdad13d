//! The event trace of a run. Every event is hashed, so that two runs can be compared. Events are
//! formatted as text only when they are printed or retained.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::hash::{Hash, Hasher as _};

use plurix_protocol::Time;
use rustc_hash::FxHasher;

use crate::Options;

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

/// The trace of one run.
#[derive(Default)]
pub struct Trace {
    /// The running hash. It must be cheap, because it covers every event of every run.
    digest: FxHasher,
    prints: bool,
    lines_max: usize,
    /// The most recent events, as text.
    pub lines: VecDeque<String>,
}

/// Hashes formatted text without allocating a string.
impl fmt::Write for Trace {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.digest.write(text.as_bytes());
        Ok(())
    }
}

impl Trace {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            prints: options.trace,
            lines_max: options.retained_events,
            ..Self::default()
        }
    }

    /// Records an event, and hashes its text.
    pub(crate) fn note(&mut self, now: Time, text: impl fmt::Display) {
        // Writing to a digest cannot fail.
        let _ = write!(self, "{text}");
        self.record(now, (), text);
    }

    /// Records an event, and hashes `key` instead of its text, which is expensive to format.
    pub(crate) fn record(&mut self, now: Time, key: impl Hash, text: impl fmt::Display) {
        (now, key).hash(&mut self.digest);
        let line = || format!("{:6}.{:06} {text}", now.0 / 1_000_000, now.0 % 1_000_000);
        if self.prints {
            println!("{}", line());
        }
        if self.lines_max > 0 {
            if self.lines.len() == self.lines_max {
                self.lines.pop_front();
            }
            self.lines.push_back(line());
        }
    }

    /// Returns the hash of all events. Identical runs have equal hashes.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.digest.finish()
    }
}
