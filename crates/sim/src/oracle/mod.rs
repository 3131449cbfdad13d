//! The oracles: each knows one property of the heap and watches the run for the first sign that it
//! does not hold. What the leader appends to its log is the truth that programs are judged by;
//! what the log holds after a crash is the truth that the leader is judged by.
//!
//! A commit whose answer was lost is *unknown*: it is looked up in the log, never assumed to have
//! happened or not.
//!
//! Those that are public judge any run whose log and attempts are known, for instance that of real
//! processes. [`from_log`] reads the log; each [`Attempt`] of each station then goes through the
//! functions that know it:
//!
//! ```
//! use plurix_sim::oracle::{self, Attempt, CommitPoint, opacity, serializability};
//! use plurix_wire::record::{Body, Record, Stamp};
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
//! // A program read 0..8 at the beginning, wrote 8..16, and was told that this is commit 1.
//! let mut attempt = Attempt { id: Some(id), ..Attempt::default() };
//! opacity::check_read(&model, &attempt, 0..8, &[0; 8])?;
//! attempt.reads.push(0..8);
//! attempt.own.extend((8..16).map(|offset| (offset, 7)));
//! serializability::check_commit(&model, &attempt, CommitPoint { number, ..CommitPoint::default() })?;
//! # Ok::<(), oracle::Violation>(())
//! ```

pub(crate) mod bank;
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
use plurix_wire::{CheckpointId, CommitId, CommitNumber, Durability, Generation, Incarnation};

use durability::Termination;

pub use model::{CommitPoint, LoggedCommit, Model};

/// A property that did not hold.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{oracle}: {what}")]
pub struct Violation {
    /// The oracle that noticed.
    pub oracle: &'static str,
    /// What it saw.
    pub what: String,
}

impl Violation {
    /// What an oracle saw.
    #[must_use]
    pub fn new(oracle: &'static str, what: impl Display) -> Self {
        let what = what.to_string();
        Self { oracle, what }
    }
}

/// Fails with a violation, found by the module's `ORACLE`, unless the condition holds.
macro_rules! demand {
    ($condition:expr, $($what:tt)+) => {
        if !$condition {
            return Err($crate::oracle::Violation::new(ORACLE, format_args!($($what)+)));
        }
    };
}
pub(crate) use demand;

/// What a program did in one run of a transaction, as its oracles need it.
#[derive(Debug, Clone, Default)]
pub struct Attempt {
    /// The snapshot that it began at.
    pub at: CommitPoint,
    /// The newest commit answered to anybody before it began.
    pub acknowledged_before: CommitPoint,
    /// The bytes it read from the heap, as half-open ranges of offsets.
    pub reads: Vec<std::ops::Range<u64>>,
    /// The bytes it wrote, by offset.
    pub writes: BTreeMap<u64, u8>,
    /// The id it asked to commit under, once it did.
    pub id: Option<CommitId>,
    /// Its station lives on from commits that were undone, and will hear of it: what it sees counts for nothing.
    pub is_rolled_back: bool,
}

/// The heap as the records of a whole log tell it, from the first record to the last.
pub fn from_log<'a>(records: impl IntoIterator<Item = &'a Record>) -> Result<Model, Violation> {
    let mut model = Model::default();
    for record in records {
        numbering::check_order(&model, record)?;
        model.replay(record);
    }
    Ok(model)
}

/// All oracles that watch while the run goes on, and the model they share.
#[derive(Debug, Default)]
pub(crate) struct Oracles {
    pub(crate) model: Model,
    pub(crate) numbering: numbering::Numbering,
    pub(crate) durability: durability::Durability,
    pub(crate) outbox: outbox::Outbox,
    pub(crate) collections: collections::Collections,
    /// The newest commit answered to anybody.
    pub(crate) last_acknowledged: CommitPoint,
    /// Lives whose last commits are as if they had never been.
    pub(crate) rolled_back_incarnations: BTreeSet<Incarnation>,
    /// What is found by way of the log counts for nothing, so that one sees what the black-box check
    /// finds alone.
    pub(crate) black_box_only: bool,
}

impl Oracles {
    /// The leader appends a record.
    pub(crate) fn on_append(&mut self, record: &Record) -> Result<(), Violation> {
        let record = &self.numbering.with_write_set(record);
        self.numbering.on_append(&self.model, record)?;
        self.durability.on_append(record);
        self.model.replay(record);
        Ok(())
    }

    /// A new process has read the log, which holds `records`; it will begin `generation`, if any.
    pub(crate) fn on_recovery(
        &mut self,
        mode: Durability,
        loss: Termination,
        records: &[Record],
        generation: Option<Generation>,
    ) -> Result<(), Violation> {
        let number =
            self.durability
                .check_recovery(&self.model, mode, loss, records, generation)?;
        self.numbering.on_replay(records);
        // The generation counts from here, even if the process dies before it has logged it.
        match generation.filter(|generation| *generation > self.model.newest().generation) {
            Some(generation) => self.model.begin_generation(generation, number),
            None => self.model.truncate_after(number),
        }
        Ok(())
    }

    /// A person took the heap back to what checkpoint `id` covers, cut at `position`; it goes on in
    /// `generation`.
    pub(crate) fn on_rollback(
        &mut self,
        id: CheckpointId,
        position: CommitPoint,
        generation: Generation,
    ) {
        self.durability.on_rollback(id, position.number);
        self.model.roll_back(generation, position);
    }

    /// The commits of a life from `first` on are lost with it, as if they had never been.
    pub(crate) fn on_commits_lost(&mut self, incarnation: Incarnation, first: CommitNumber) {
        self.model.undo(incarnation, first);
        self.collections.on_commits_lost(incarnation, first);
        self.rolled_back_incarnations.insert(incarnation);
    }

    /// A program's commit was answered.
    pub(crate) fn on_commit_acknowledged(
        &mut self,
        attempt: &Attempt,
        at: CommitPoint,
    ) -> Result<(), Violation> {
        if attempt.is_rolled_back {
            return Ok(());
        }
        self.unless_black_box_only(serializability::check_commit(&self.model, attempt, at))?;
        self.last_acknowledged = self.last_acknowledged.max(at);
        Ok(())
    }

    /// A program's commit was answered; beside what the program wrote, it changed what the library
    /// keeps in the heap for itself.
    pub(crate) fn on_library_commit_acknowledged(
        &mut self,
        attempt: &Attempt,
        at: CommitPoint,
    ) -> Result<(), Violation> {
        if attempt.is_rolled_back {
            return Ok(());
        }
        serializability::check_serial_position(&self.model, attempt, at)?;
        self.last_acknowledged = self.last_acknowledged.max(at);
        Ok(())
    }

    /// A program's commit was refused.
    pub(crate) fn on_commit_rejected(&mut self, attempt: &Attempt) -> Result<(), Violation> {
        let verdict = self.numbering.on_commit_rejected(&self.model, attempt);
        self.unless_black_box_only(verdict)
    }

    /// What counts of a verdict on what a program saw.
    pub(crate) fn unless_black_box_only(
        &self,
        verdict: Result<(), Violation>,
    ) -> Result<(), Violation> {
        if self.black_box_only { Ok(()) } else { verdict }
    }
}
