//! Collects the transaction history for the black-box checker. Only some seeds collect one, and
//! their scripts access whole registers only. Collection starts with the first transaction and
//! stops at the end of the run or at `TRANSACTIONS_MAX`.
//!
//! Stopping at any moment is sound. A transaction that is running at that moment either has had no
//! visible effect, or is in flight to the leader and is recorded as unknown. No recorded
//! transaction has read from one that starts later.
//!
//! A history is not checked if the heap was rolled back, as after a power failure in memory mode. A
//! rollback loses acknowledged commits by design, while stations that are unaware of it still see
//! them, so no single serial order exists.

use std::collections::BTreeMap;

use plurix_protocol::Time;

use crate::oracle::blackbox::{self, Outcome, Transaction, Verdict};
use crate::oracle::{Attempt, Result};
use crate::program::ProgramState;
use crate::stats::CoveragePoint;
use crate::workload::REGISTER_BYTES;
use crate::world::World;

/// Maximum number of transactions in a history.
const TRANSACTIONS_MAX: usize = 400;
const STEPS_MAX: u64 = 20_000;

/// The transaction history of a run.
#[derive(Debug, Default)]
pub(crate) struct History {
    ended: Vec<Transaction>,
    /// The running transaction of each station.
    running: BTreeMap<usize, Transaction>,
    /// Set if acknowledged commits were lost.
    pub(crate) rolled_back: bool,
}

impl History {
    /// Records the start of a transaction in `session`, and when it `requested` the latest
    /// snapshot, if it did.
    pub(crate) fn on_begin(
        &mut self,
        station: usize,
        session: u64,
        now: Time,
        requested: Option<Time>,
    ) {
        let transaction = Transaction {
            session,
            begin: now.0,
            end: now.0,
            latest_requested_at: requested.map(|time| time.0),
            reads: Vec::new(),
            writes: Vec::new(),
            outcome: Outcome::Aborted,
        };
        self.running.insert(station, transaction);
    }

    /// Records a read of `bytes` at heap offset `start`. Registers that the transaction has written
    /// are skipped, because they reveal nothing about other transactions.
    pub(crate) fn on_read(&mut self, station: usize, attempt: &Attempt, start: u64, bytes: &[u8]) {
        let Some(transaction) = self.running.get_mut(&station) else {
            return;
        };
        let registers = (start..).step_by(REGISTER_BYTES as usize);
        for (register, value) in registers.zip(bytes.as_chunks().0) {
            if !attempt.writes.contains_key(&register) {
                let value = u64::from_le_bytes(*value);
                transaction.reads.push((register, value));
            }
        }
    }

    /// Records the end of a transaction. Its writes are the final values of its registers, except
    /// for registers that it opened for writing and left unchanged.
    pub(crate) fn on_end(&mut self, station: usize, attempt: &Attempt, now: Time, end: Outcome) {
        let Some(mut transaction) = self.running.remove(&station) else {
            return;
        };
        let mut registers: BTreeMap<u64, u64> = BTreeMap::new();
        for (offset, byte) in &attempt.writes {
            let (register, byte_index) = (offset / REGISTER_BYTES, offset % REGISTER_BYTES);
            *registers.entry(register * REGISTER_BYTES).or_default() |=
                u64::from(*byte) << (8 * byte_index);
        }
        registers.retain(|&register, &mut value| !transaction.reads.contains(&(register, value)));
        transaction.writes = registers.into_iter().collect();
        transaction.end = now.0;
        transaction.outcome = end;
        self.ended.push(transaction);
    }
}

impl World {
    /// Checks the history once it has reached its maximum length.
    pub(crate) fn check_history_if_full(&mut self) -> Result<()> {
        let length = |history: &History| history.ended.len() + history.running.len();
        match self.history.as_ref().map(length) {
            Some(TRANSACTIONS_MAX..) => self.check_history(),
            _ => Ok(()),
        }
    }

    /// Stops collecting the history and checks it.
    pub(crate) fn check_history(&mut self) -> Result<()> {
        for index in 0..self.members.len() {
            self.abandon_transaction(index);
        }
        if let Some(history) = self.history.take().filter(|it| !it.rolled_back) {
            self.stats
                .cover(match blackbox::check(&history.ended, STEPS_MAX)? {
                    Verdict::Valid(_) => CoveragePoint::HistoryValid,
                    Verdict::Undecided => CoveragePoint::HistoryUndecided,
                });
        }
        Ok(())
    }

    /// Ends a station's running transaction in the history, when its program will never learn the
    /// outcome.
    pub(crate) fn abandon_transaction(&mut self, index: usize) {
        let process = self.members[index].process.as_ref();
        let outcome = match process.map(|it| it.program.run_state) {
            Some(ProgramState::Committing) => Outcome::Unknown,
            _ => Outcome::Aborted,
        };
        self.record_outcome(index, outcome);
    }
}
