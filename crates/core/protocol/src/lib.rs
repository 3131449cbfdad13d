//! The Plurix protocols as sans-I/O state machines, which use no sockets, files, clocks, threads or
//! randomness.
//!
//! ```text
//!   station process                                page server process
//!  +----------------------------+   ToLeader      +------------------------------+
//!  | transaction                | --------------> | leader::Leader               |
//!  |    | begin, commit         |                 |   sequencer   members        |
//!  | station::Station           |   ToStation     |   pages       version store  |
//!  |   session   cache          | <-------------- |   streams     outcomes       |
//!  +----------------------------+                 +------------------------------+
//!        | Pages                                          | Command::Append
//!        v                                                v
//!     memory                                            store
//! ```
//!
//! The stations of a [`team`] also communicate directly. Each runs a `team::Peer` for barriers and
//! shared pages, and a `team::CheckpointClient` that uploads its shard of a team checkpoint to the
//! page servers' shard stores.
//!
//! In a replicated cluster, each page server runs a [`replication::Replica`], which replicates the
//! log with Raft.
//!
//! A driver feeds events to a state machine, passes the current time as an argument, and executes
//! the resulting commands. The same code runs in the library, the page server, the deterministic
//! simulator and the model checker, and must not depend on which of them drives it.

pub mod leader;
mod page_set;
pub mod replication;
mod state_hash;
pub mod station;
pub mod team;

use std::ops::Add;

pub use plurix_wire as wire;

/// A point in time, in nanoseconds since an origin chosen by the driver. Only differences are
/// meaningful.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Time(pub u64);

/// A duration in nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Span(pub u64);

impl Span {
    /// Creates a span of `ms` milliseconds.
    #[must_use]
    pub const fn from_millis(ms: u64) -> Self {
        Self(ms * 1_000_000)
    }

    /// Creates a span of `us` microseconds.
    #[must_use]
    pub const fn from_micros(us: u64) -> Self {
        Self(us * 1_000)
    }

    /// Returns the number of whole milliseconds in this span.
    #[must_use]
    pub const fn as_millis(self) -> u64 {
        self.0 / 1_000_000
    }
}

impl Time {
    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Span {
        Span(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Span> for Time {
    type Output = Self;

    fn add(self, span: Span) -> Self {
        Self(self.0.saturating_add(span.0))
    }
}

/// Identifies a connection. A driver never reuses an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ConnectionId(pub u64);
