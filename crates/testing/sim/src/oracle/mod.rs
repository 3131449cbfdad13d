//! Test oracles. Each one checks one property of the heap and reports the first violation. Programs
//! are checked against the records that the leader appends to its log, and the leader is checked
//! against the contents of the log after a crash.
//!
//! A commit whose reply was lost has an *unknown* outcome. The oracles look it up in the log
//! instead of assuming either outcome.
//!
//! The public oracles can check any run whose log and attempts are known, including a run of real
//! processes. Build a model with [`from_log`], then pass each [`Attempt`] of each station to the
//! checks:
//!
//! ```
//! use plurix_sim::oracle::{self, Attempt, CommitPoint, opacity, serializability};
//! use plurix_wire::wal_record::{Body, Record, Stamp};
//! use plurix_wire::{CommitId, CommitNumber, PageNumber, WriteSet};
//!
//! let writes = WriteSet::single(PageNumber(0), 8, &[7; 8]);
//! let (id, number) = (CommitId::default(), CommitNumber(1));
//! let record = Record {
//!     stamp: Stamp { number, ..Stamp::default() },
//!     body: Body::Commit { id, acknowledged: Default::default(), writes },
//! };
//! let model = oracle::from_log([&record])?;
//!
//! // A program read 0..8 in the empty heap and wrote 8..16, acknowledged as commit 1.
//! let mut attempt = Attempt { id: Some(id), ..Attempt::default() };
//! opacity::check_read(&model, &attempt, 0..8, &[0; 8])?;
//! attempt.reads.push(0..8);
//! attempt.writes.extend((8..16).map(|offset| (offset, 7)));
//! let at = CommitPoint { number, ..CommitPoint::default() };
//! serializability::check_commit(&model, &attempt, at)?;
//! # Ok::<(), oracle::Violation>(())
//! ```

pub(crate) mod bit_rot;
pub mod blackbox;
pub(crate) mod checkpoints;
pub(crate) mod collections;
pub(crate) mod convergence;
pub(crate) mod durability;
pub(crate) mod memory_bounds;
mod model;
pub mod numbering;
pub mod opacity;
pub(crate) mod outbox;
pub(crate) mod progress;
pub(crate) mod replica;
pub(crate) mod rogue_clients;
pub mod serializability;
pub mod session;
#[cfg(test)]
mod testing;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use plurix_wire::wal_record::Record;
use plurix_wire::{CommitId, CommitNumber, Durability, Generation, Incarnation};

use durability::Termination;

pub use model::{CommitPoint, LoggedCommit, Model};

/// The result of a check, which fails with a [`Violation`] by default.
pub type Result<T, E = Violation> = std::result::Result<T, E>;

/// A violation of a property that an oracle checks.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{oracle}: {what}")]
pub struct Violation {
    /// Name of the oracle that detected the violation.
    pub oracle: &'static str,
    /// Description of the violation.
    pub what: String,
    /// The source location, if the code under test panicked and
    /// [`install_quiet_panic_hook`](crate::install_quiet_panic_hook) had been called.
    pub location: Option<String>,
}

impl Violation {
    /// Creates a violation reported by `oracle`.
    #[must_use]
    pub fn new(oracle: &'static str, what: impl Display) -> Self {
        Self {
            oracle,
            what: what.to_string(),
            location: None,
        }
    }

    /// Returns whether both violations appear to have the same cause.
    #[must_use]
    pub fn is_same_bug(&self, other: &Self) -> bool {
        (self.oracle, &self.location) == (other.oracle, &other.location)
    }
}

/// Returns a violation attributed to the calling module's `ORACLE`, or to the oracle after `in`.
#[macro_export]
macro_rules! fail {
    (in $oracle:expr, $($what:tt)+) => {
        return Err($crate::oracle::Violation::new($oracle, format_args!($($what)+)))
    };
    ($($what:tt)+) => {
        $crate::oracle::fail!(in ORACLE, $($what)+)
    };
}

/// Like [`fail!`], unless the condition holds.
#[macro_export]
macro_rules! require {
    ($condition:expr, $($what:tt)+) => {
        if !$condition {
            $crate::oracle::fail!($($what)+);
        }
    };
}
pub use {fail, require};

/// Returns the offset of the first byte in which two pages differ.
pub(crate) fn first_difference(a: &[u8], b: &[u8]) -> Option<usize> {
    // Most pages are equal, which `memcmp` detects much faster than a loop.
    (a != b).then(|| a.iter().zip(b).take_while(|(a, b)| a == b).count())
}

/// The reads and writes of one transaction attempt.
#[derive(Debug, Clone, Default)]
pub struct Attempt {
    /// The snapshot at which the attempt began.
    pub at: CommitPoint,
    /// The latest commit acknowledged to any station before the attempt began.
    pub acknowledged_before: CommitPoint,
    /// The heap offsets that the attempt read, as half-open ranges.
    pub reads: Vec<std::ops::Range<u64>>,
    /// The bytes that the attempt wrote, by heap offset.
    pub writes: BTreeMap<u64, u8>,
    /// The commit ID, once the attempt has requested a commit.
    pub id: Option<CommitId>,
    /// Set if the station's state depends on commits that were rolled back, and it has not been
    /// notified yet. The attempt's reads are then not checked.
    pub is_rolled_back: bool,
}

/// Builds the model of the heap from a complete log, and checks the order of its records.
pub fn from_log<'a>(records: impl IntoIterator<Item = &'a Record>) -> Result<Model> {
    let mut model = Model::default();
    for record in records {
        numbering::check_order(&model, record)?;
        model.replay(record);
    }
    Ok(model)
}

/// The stateful oracles of a run, and the model that they share.
#[derive(Debug, Default)]
pub(crate) struct Oracles {
    pub(crate) model: Model,
    pub(crate) numbering: numbering::Numbering,
    pub(crate) durability: durability::Durability,
    pub(crate) outbox: outbox::Outbox,
    pub(crate) collections: collections::Collections,
    /// The latest commit acknowledged to any station.
    pub(crate) last_acknowledged: CommitPoint,
    /// Incarnations whose last commits were rolled back.
    pub(crate) rolled_back_incarnations: BTreeSet<Incarnation>,
    /// Ignore violations that are found by comparing a program's observations with the log, to test
    /// what the black-box checker detects on its own.
    pub(crate) black_box_only: bool,
}

impl Oracles {
    /// Returns whether the last commits of `incarnation` were rolled back.
    pub(crate) fn is_rolled_back(&self, incarnation: Incarnation) -> bool {
        self.rolled_back_incarnations.contains(&incarnation)
    }

    /// Returns the record of an attempt that the incarnation `by` begins now, at snapshot `at`.
    pub(crate) fn begin_attempt(&self, at: CommitPoint, by: Option<Incarnation>) -> Attempt {
        Attempt {
            at,
            acknowledged_before: self.last_acknowledged,
            is_rolled_back: by.is_some_and(|it| self.is_rolled_back(it)),
            ..Attempt::default()
        }
    }

    /// Checks and applies a record that the leader appended.
    pub(crate) fn on_append(&mut self, record: &Record) -> Result<()> {
        let record = &self.numbering.with_write_set(record);
        self.numbering.on_append(&self.model, record)?;
        self.durability.on_append(record);
        self.model.replay(record);
        Ok(())
    }

    /// Checks the `records` that a restarted leader recovered. `generation` is the new generation
    /// that it will start, if any.
    pub(crate) fn on_recovery(
        &mut self,
        mode: Durability,
        loss: Termination,
        records: &[Record],
        generation: Option<Generation>,
    ) -> Result<()> {
        let durability = &mut self.durability;
        let number = durability.check_recovery(&self.model, mode, loss, records, generation)?;
        self.numbering.on_replay(records);
        // Start the new generation in the model now, even though the leader may crash before it
        // logs the generation.
        match generation.filter(|generation| *generation > self.model.newest().generation) {
            Some(generation) => self.model.begin_generation(generation, number),
            None => self.model.truncate_after(number),
        }
        Ok(())
    }

    /// Discards the commits of a failed incarnation from `first` on.
    pub(crate) fn on_commits_lost(&mut self, incarnation: Incarnation, first: CommitNumber) {
        self.model.undo(incarnation, first);
        self.collections.on_commits_lost(incarnation, first);
        self.rolled_back_incarnations.insert(incarnation);
    }

    /// Checks a commit that was acknowledged to a program. If `is_complete`, the attempt lists all
    /// of its writes. Otherwise, the library may also have changed its own data in the heap.
    pub(crate) fn on_acknowledged(
        &mut self,
        attempt: &Attempt,
        at: CommitPoint,
        is_complete: bool,
    ) -> Result<()> {
        if !attempt.is_rolled_back {
            self.unless_black_box_only(match is_complete {
                true => serializability::check_commit(&self.model, attempt, at),
                false => serializability::check_serial_position(&self.model, attempt, at),
            })?;
            self.last_acknowledged = self.last_acknowledged.max(at);
        }
        Ok(())
    }

    /// Checks that a rejected commit is not in the log.
    pub(crate) fn on_commit_rejected(&mut self, attempt: &Attempt) -> Result<()> {
        let verdict = self.numbering.on_commit_rejected(&self.model, attempt);
        self.unless_black_box_only(verdict)
    }

    /// Returns `verdict`, or `Ok` if only the black-box checker is enabled.
    pub(crate) fn unless_black_box_only(&self, verdict: Result<()>) -> Result<()> {
        if self.black_box_only { Ok(()) } else { verdict }
    }
}
