//! Reports from a program on the real library to the oracles: the snapshot of each attempt, its
//! reads and writes, and its outcome.
//!
//! A program checks only what the oracles cannot know, such as the contents of the blocks that it
//! has allocated.

use std::cell::Cell;
use std::fmt::Display;

use plurix::zerocopy::IntoBytes as _;
use plurix::{Ptr, Result, Station, Transaction};
use plurix_protocol::Span;
use plurix_wire::CommitId;

use super::machine::{Machine, Pause};
use super::program::ProgramConfig;
use crate::oracle::collections::OpLog;
use crate::oracle::{CommitPoint, Violation};
use crate::random::Random;

/// An event that a program reports to the oracles.
#[derive(Debug)]
pub(super) enum Report {
    /// The program joined with a new `Station` handle.
    Joined,
    /// An attempt began at this snapshot, and will use this id if it commits.
    Began(CommitPoint, CommitId),
    /// The attempt requested the latest snapshot.
    LatestRequested,
    /// The attempt advanced to this snapshot, and will use this id if it commits.
    LatestObtained(CommitPoint, CommitId),
    /// The attempt read these bytes at this heap offset.
    Read(u64, Vec<u8>),
    /// The attempt wrote these bytes at this heap offset.
    Wrote(u64, Vec<u8>),
    /// The transaction succeeded. If it wrote anything, this is its commit.
    Done(CommitPoint),
    /// The transaction returned an error.
    Failed,
    /// One page of the final heap scan: snapshot, offset and contents.
    Heap(CommitPoint, u64, Vec<u8>),
    /// The outbox entry with this number and value was delivered to the sink.
    Delivered(u64, u64),
    /// The values of all outbox entries, at the end of the run.
    Pushed(Vec<u64>),
    /// The results of the collection operations of an attempt that is about to commit.
    Results(OpLog),
    /// Requests a replay of all reported collection operations on the reference model.
    Replay,
    /// The program has finished its final checks.
    FinalCheckDone,
    /// The program detected an invariant violation.
    Violation(Violation),
    /// A message for the trace.
    Note(String),
}

/// A program's interface to the simulator: virtual time and reporting.
#[derive(Debug)]
pub(super) struct Env {
    pub(super) machine: Machine,
    pub(super) config: ProgramConfig,
    /// The last value returned by `unique`.
    unique: Cell<u64>,
}

/// A transaction that reports its reads and writes to the oracles.
pub(super) struct RecordedTx<'a, 's> {
    pub(super) tx: &'a mut Transaction<'s>,
    machine: &'a Machine,
}

impl Env {
    pub(super) fn new(machine: Machine, config: ProgramConfig) -> Self {
        let unique = Cell::new((config.index as u64 + 1) << 48 | config.incarnation << 32);
        Self {
            machine,
            config,
            unique,
        }
    }

    /// Returns a value that no other call on any station returns.
    pub(super) fn unique(&self) -> u64 {
        self.unique.update(|last| last + 1);
        self.unique.get()
    }

    /// With a probability of `percent` percent, returns a compute time for the middle of a
    /// transaction.
    pub(super) fn think_time(&self, random: &mut Random, percent: u64) -> Option<Span> {
        (random.chance(percent)).then(|| random.micros(self.config.think_us.clone()))
    }

    pub(super) fn report(&self, report: Report) {
        self.machine.report(report);
    }

    /// Simulates a computation, during which only the library's service receives messages.
    pub(super) fn think(&self, span: Span) {
        self.machine.pause(Pause::Sleep(span));
    }

    /// Simulates a computation if `span` is set.
    pub(super) fn maybe_think(&self, span: Option<Span>) {
        if let Some(span) = span {
            self.think(span);
        }
    }

    /// Runs a transaction, and reports its attempts and its outcome.
    pub(super) fn transaction<R>(
        &self,
        station: &mut Station,
        mut body: impl FnMut(&mut RecordedTx<'_, '_>) -> Result<R>,
    ) -> Result<R> {
        let machine = &self.machine;
        let result = station.transaction(|tx| {
            let at = CommitPoint::new(tx.generation(), tx.snapshot());
            machine.report(Report::Began(at, tx.id()));
            body(&mut RecordedTx { tx, machine })
        });
        let end = match &result {
            Ok(_) => {
                let number = station.statistics().last_commit;
                Report::Done(CommitPoint::new(station.generation(), number))
            }
            Err(_) => Report::Failed,
        };
        machine.report(end);
        result
    }

    /// Reports an invariant violation.
    pub(super) fn report_violation(&self, oracle: &'static str, message: impl Display) {
        self.report(Report::Violation(Violation::new(oracle, message)));
    }

    /// Reports an invariant violation unless the invariant `holds`.
    pub(super) fn require(&self, holds: bool, oracle: &'static str, message: impl Display) {
        if !holds {
            self.report_violation(oracle, message);
        }
    }
}

impl RecordedTx<'_, '_> {
    /// Advances to the latest snapshot.
    pub(super) fn latest(&mut self) -> Result<()> {
        self.machine.report(Report::LatestRequested);
        self.tx.latest()?;
        let at = CommitPoint::new(self.tx.generation(), self.tx.snapshot());
        self.machine
            .report(Report::LatestObtained(at, self.tx.id()));
        Ok(())
    }

    /// Reads a word of the heap.
    pub(super) fn get(&self, word: Ptr<u64>) -> Result<u64> {
        let value = *self.tx.get(word)?;
        let bytes = value.to_le_bytes().to_vec();
        self.machine.report(Report::Read(word.offset(), bytes));
        Ok(value)
    }

    /// Reads words of the heap.
    pub(super) fn slice(&self, words: Ptr<[u64]>) -> Result<Vec<u64>> {
        let values = self.tx.get(words)?.to_vec();
        let bytes = values.as_bytes().to_vec();
        self.machine.report(Report::Read(words.offset(), bytes));
        Ok(values)
    }

    /// Writes a word, and adds it to the read set.
    pub(super) fn set(&mut self, word: Ptr<u64>, value: u64) -> Result<()> {
        *self.tx.get_mut(word)? = value;
        self.wrote(word.offset(), &[value]);
        Ok(())
    }

    /// Reads a word and adds `amount` to it.
    pub(super) fn add(&mut self, word: Ptr<u64>, amount: u64) -> Result<()> {
        let value = self.get(word)?;
        self.set(word, value + amount)
    }

    /// Returns the words under the root `name`, creating them from `initial` on first use.
    pub(super) fn root(&mut self, name: &str, initial: &[u64]) -> Result<Ptr<[u64]>> {
        if let Some(words) = self.tx.find_root::<[u64]>(name)? {
            return Ok(words);
        }
        let words = self.tx.alloc_slice_from(initial)?;
        self.tx.set_root(name, words)?;
        self.wrote(words.offset(), initial);
        Ok(words)
    }

    /// Returns the word under the root `name`, creating it on first use.
    pub(super) fn counter(&mut self, name: &str) -> Result<Ptr<u64>> {
        Ok(Ptr::at(self.root(name, &[0])?.offset()))
    }

    fn wrote(&self, offset: u64, values: &[u64]) {
        let bytes = values.as_bytes().to_vec();
        self.machine.report(Report::Wrote(offset, bytes));
    }
}
