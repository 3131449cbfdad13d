//! Transactions that write down what they do: the same calls as the library's, and a line in the
//! history for each attempt, also for those that come to nothing.

use std::cell::RefCell;
use std::rc::Rc;

use plurix::{ErrorKind, Plain, Ptr, Result, Station, Transaction};

use crate::history::{Access, Attempt, Entry, HistoryWriter, TransactionKind, now_ns};

/// A running transaction whose accesses to words are noted.
pub(crate) struct Recorder<'a, 's> {
    /// For what is not noted.
    pub(crate) tx: &'a mut Transaction<'s>,
    accesses: Rc<RefCell<Vec<Access>>>,
    history: HistoryWriter,
    number: u64,
}

impl Recorder<'_, '_> {
    /// Reads a word.
    pub(crate) fn get(&self, at: Ptr<u64>) -> Result<u64> {
        let value = *self.tx.get(at)?;
        self.record(Access::Read(at.offset(), value));
        Ok(value)
    }

    /// Writes a word without looking at it.
    pub(crate) fn set(&mut self, at: Ptr<u64>, value: u64) -> Result<()> {
        self.tx.set(at, value)?;
        self.record(Access::Write(at.offset(), value));
        Ok(())
    }

    /// Adds to a word, round the end of the numbers if need be.
    pub(crate) fn add(&mut self, at: Ptr<u64>, delta: u64) -> Result<()> {
        let value = self.tx.get_mut(at)?;
        let before = *value;
        *value = before.wrapping_add(delta);
        self.record(Access::Read(at.offset(), before));
        self.record(Access::Write(at.offset(), before.wrapping_add(delta)));
        Ok(())
    }

    /// Writes a value of any type and notes its words.
    pub(crate) fn set_plain<T: Plain>(&mut self, at: Ptr<T>, value: T) -> Result<()> {
        self.tx.set(at, value)?;
        for word in words_of(at) {
            let value = *self.tx.get(word)?;
            self.record(Access::Write(word.offset(), value));
        }
        Ok(())
    }

    /// Reads a value of any type and notes its words.
    pub(crate) fn get_plain<T: Plain + Copy>(&self, at: Ptr<T>) -> Result<T> {
        for word in words_of(at) {
            self.get(word)?;
        }
        Ok(*self.tx.get(at)?)
    }

    /// Leaves a line in the history once the transaction has happened.
    pub(crate) fn record_on_commit(&mut self) {
        let (history, attempt) = (self.history.clone(), self.number);
        self.tx.on_commit(move || {
            history.record_effect(attempt);
            history.write(&Entry::Effect { attempt });
        });
    }

    /// Notes that something is in the heap that nobody put there. It is a violation even if this
    /// attempt comes to nothing: no attempt sees what never was.
    pub(crate) fn report_corruption(&self, description: String) {
        self.history.write(&Entry::Corruption { description });
    }

    fn record(&self, access: Access) {
        self.accesses.borrow_mut().push(access);
    }
}

/// The words of a value; values that are noted consist of whole words.
fn words_of<T: Plain>(at: Ptr<T>) -> impl Iterator<Item = Ptr<u64>> {
    let words = size_of::<T>() as u64 / 8;
    (0..words).map(move |index| Ptr::at(at.offset() + index * 8))
}

/// Runs one attempt of `transaction`, and writes it down before it can ask to commit.
pub(crate) fn run_attempt<R>(
    history: &HistoryWriter,
    tx: &mut Transaction<'_>,
    (kind, transaction, latest_requested_at): (TransactionKind, u64, Option<u64>),
    body: &mut dyn FnMut(&mut Recorder<'_, '_>) -> Result<R>,
) -> Result<R> {
    let (id, snapshot) = (tx.id(), tx.snapshot());
    let accesses = Rc::new(RefCell::new(Vec::new()));
    let number = history.begin_attempt();
    let result = body(&mut Recorder {
        tx,
        accesses: Rc::clone(&accesses),
        history: history.clone(),
        number,
    });
    history.write(&Entry::Attempt(Attempt {
        number,
        transaction,
        kind,
        latest_requested_at,
        at: now_ns(),
        completed: result.is_ok(),
        incarnation: id.incarnation.0,
        sequence: id.sequence.0,
        snapshot: snapshot.0,
        accesses: accesses.take(),
    }));
    result
}

/// Runs a transaction and writes down how it ended.
pub(crate) fn run_transaction<R>(
    history: &HistoryWriter,
    station: &mut Station,
    kind: TransactionKind,
    latest_requested_at: Option<u64>,
    mut body: impl FnMut(&mut Recorder<'_, '_>) -> Result<R>,
) -> Result<R> {
    let transaction = history.begin_transaction();
    let commits = station.statistics().commits;
    let label = (kind, transaction, latest_requested_at);
    let result = station.transaction(|tx| run_attempt(history, tx, label, &mut body));
    let attempt = history.last_attempt();
    match &result {
        Ok(_) => {
            let statistics = station.statistics();
            let number = (statistics.commits > commits).then_some(statistics.last_commit.0);
            let at = now_ns();
            history.write(&Entry::Done {
                attempt,
                at,
                number,
            });
        }
        Err(error) if matches!(error.kind(), ErrorKind::OutcomeUnknown) => {
            history.write(&Entry::Unknown { attempt });
        }
        Err(_) => {}
    }
    result
}
