//! Transaction wrappers that record every attempt in the worker's history, including attempts that
//! do not commit.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use plurix::{Plain, Ptr, Result, Station, Transaction};

use crate::history::{Access, Attempt, Entry, HistoryWriter, TransactionKind, now_ns};
use crate::workload::Workload;

/// A running transaction that records its word accesses.
pub(crate) struct Recorder<'a, 's> {
    /// The underlying transaction, for operations that are not recorded.
    pub(crate) tx: &'a mut Transaction<'s>,
    accesses: RefCell<Vec<Access>>,
    history: &'a Arc<HistoryWriter>,
    number: u64,
}

impl Recorder<'_, '_> {
    /// Reads a word.
    pub(crate) fn get(&self, at: Ptr<u64>) -> Result<u64> {
        let value = *self.tx.get(at)?;
        self.record(Access::Read(at.offset(), value));
        Ok(value)
    }

    /// Writes a word without reading it first.
    pub(crate) fn set(&mut self, at: Ptr<u64>, value: u64) -> Result<()> {
        self.tx.set(at, value)?;
        self.record(Access::Write(at.offset(), value));
        Ok(())
    }

    /// Adds `delta` to a word, wrapping on overflow.
    pub(crate) fn add(&mut self, at: Ptr<u64>, delta: u64) -> Result<()> {
        let value = self.tx.get_mut(at)?;
        let before = *value;
        *value = before.wrapping_add(delta);
        self.record(Access::Read(at.offset(), before));
        self.record(Access::Write(at.offset(), before.wrapping_add(delta)));
        Ok(())
    }

    /// Writes a `Plain` value and records each of its words.
    pub(crate) fn set_plain<T: Plain>(&mut self, at: Ptr<T>, value: T) -> Result<()> {
        self.tx.set(at, value)?;
        for word in words_of(at) {
            let value = *self.tx.get(word)?;
            self.record(Access::Write(word.offset(), value));
        }
        Ok(())
    }

    /// Reads a `Plain` value and records each of its words.
    pub(crate) fn get_plain<T: Plain + Copy>(&self, at: Ptr<T>) -> Result<T> {
        for word in words_of(at) {
            self.get(word)?;
        }
        Ok(*self.tx.get(at)?)
    }

    /// Registers an `on_commit` callback that appends an [`Entry::Effect`] to the history.
    pub(crate) fn record_on_commit(&mut self) {
        let (history, attempt) = (self.history.clone(), self.number);
        self.tx.on_commit(move || {
            history.last_effect.store(attempt, Relaxed);
            history.write(&Entry::Effect { attempt });
        });
    }

    /// Records corrupt heap data. By opacity, this is a violation even if the attempt aborts.
    pub(crate) fn report_corruption(&self, description: String) {
        self.history.write(&Entry::Corruption { description });
    }

    fn record(&self, access: Access) {
        self.accesses.borrow_mut().push(access);
    }
}

/// Returns pointers to the words of a value, whose size must be a multiple of 8 bytes.
fn words_of<T: Plain>(at: Ptr<T>) -> impl Iterator<Item = Ptr<u64>> {
    let words = size_of::<T>() as u64 / 8;
    (0..words).map(move |index| Ptr::at(at.offset() + index * 8))
}

/// Runs one attempt of the current transaction, and records it before its commit request can be
/// sent.
pub(crate) fn run_attempt<R>(
    history: &Arc<HistoryWriter>,
    tx: &mut Transaction<'_>,
    (kind, latest_requested_at): (TransactionKind, Option<u64>),
    body: &mut dyn FnMut(&mut Recorder<'_, '_>) -> Result<R>,
) -> Result<R> {
    let (id, snapshot) = (tx.id(), tx.snapshot());
    let number = history.attempts.fetch_add(1, Relaxed) + 1;
    let mut recorder = Recorder {
        tx,
        accesses: RefCell::default(),
        history,
        number,
    };
    let result = body(&mut recorder);
    history.write(&Entry::Attempt(Attempt {
        number,
        transaction: history.transactions.load(Relaxed),
        kind,
        latest_requested_at,
        at: now_ns(),
        completed: result.is_ok(),
        incarnation: id.incarnation.0,
        sequence: id.sequence.0,
        snapshot: snapshot.0,
        accesses: recorder.accesses.take(),
    }));
    result
}

impl Workload {
    /// Runs a transaction and records its outcome.
    pub(crate) fn run<R>(
        &mut self,
        station: &mut Station,
        kind: TransactionKind,
        mut body: impl FnMut(&mut Recorder<'_, '_>) -> Result<R>,
    ) -> Result<R> {
        let (history, latest_requested_at) = (&self.history, self.latest_requested_at.take());
        history.transactions.fetch_add(1, Relaxed);
        let commits = station.statistics().commits;
        let label = (kind, latest_requested_at);
        let result = station.transaction(|tx| run_attempt(history, tx, label, &mut body))?;
        let statistics = station.statistics();
        let number = (statistics.commits > commits).then_some(statistics.last_commit.0);
        history.write_done(history.attempts.load(Relaxed), number);
        Ok(result)
    }
}
