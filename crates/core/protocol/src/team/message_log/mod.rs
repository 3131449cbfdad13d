//! Sender-based message logging. Each station logs its workers' writes and synchronization events
//! since the last checkpoint. When a station fails, only its replacement rolls back. The surviving
//! workers pause where they are, even in the middle of a phase, until it has caught up.
//!
//! ```text
//!   worker ──submit──► advance ──► replay log:      its stores and synchronization events
//!                                  determinant log: order of lock grants, counter values
//!
//!   a station fails ──suspend──► the replay guard blocks the workers at their next access
//!   next epoch ──resume──► start at the checkpoint ──► replay the log ──► lift the guard
//!                          (only the replacement recomputes)
//! ```
//!
//! See Johnson and Zwaenepoel, "Sender-based message logging", FTCS 1987. The replacement receives
//! what the failed station received, because the other stations replay the same events in the same
//! order. This assumes piecewise determinism: a worker that starts a phase with the same memory and
//! receives the same inputs behaves the same.
//!
//! The log copies only those writes that leave the station or are still current at a failure. See
//! the module `deferred`.
//!
//! The log cannot capture what racing workers observe, for example in shared cells. A phase is
//! *non-replayable* on a station that learns of such a race, or whose log is full. That station's
//! workers cannot resume. They restart from that phase or an earlier one, as a replacement would.
//!
//! **Invariants**
//! 1. Workers resume only if their station has logged everything that they did since the
//!    checkpoint, and all determinants that this may depend on.
//! 2. Of the determinant logs of any two surviving stations, one is a prefix of the other.
//! 3. A suspended worker cannot access memory until the logs of all workers on its station have
//!    been replayed.

mod deferred;
mod event;
mod merge;
mod replay;
mod replay_guard;
mod storage;

use std::ops::Range;

use plurix_wire::message::peer::DeterminantLog;
use plurix_wire::mutant::{self, Mutant};

use super::{Peer, View};
pub use event::{BorrowedRanges, Event, EventResult};
pub use replay::ReplayAction;
use replay::WorkerState;
pub(super) use replay_guard::ReplayGuard;
use storage::LogPosition;
pub use storage::MessageLog;

/// A message log and its replay state in the current membership epoch.
#[derive(Debug, Clone)]
pub(super) struct MessageLogging {
    log: MessageLog,
    /// The team's current position.
    position: LogPosition,
    /// The furthest position that earlier epochs reached, and the number of determinants logged
    /// there.
    horizon: (LogPosition, usize),
    /// Team-wide index of the station's first worker.
    first_worker: usize,
    workers: Vec<WorkerState>,
    /// Whether the log still has everything that the current workers' state depends on.
    can_resume: bool,
}

impl MessageLogging {
    /// Rewinds all workers for a new membership epoch, so that the stations' startup barriers are
    /// not mistaken for barriers of the workers.
    pub(super) fn reset_progress(&mut self) {
        for worker in &mut self.workers {
            worker.reset_progress();
        }
    }

    /// Returns the team-wide indices of this station's workers.
    fn local_workers(&self) -> Range<usize> {
        self.first_worker..self.first_worker + self.workers.len()
    }
}

/// Operations that the driver performs between membership epochs.
impl<V: View> Peer<V> {
    /// Enables message logging into `log`. Call this before any page is accessed. Workers must then
    /// perform all synchronization through [`submit`](Self::submit).
    pub fn enable_message_log(&mut self, log: MessageLog) {
        self.context.view.enable();
        self.message_logging = Some(Box::new(MessageLogging {
            log,
            position: LogPosition::default(),
            horizon: (LogPosition::default(), 0),
            first_worker: 0,
            workers: Vec::new(),
            can_resume: false,
        }));
    }

    /// Returns the message log, if logging is enabled.
    #[must_use]
    pub fn message_log(&self) -> Option<&MessageLog> {
        self.message_logging.as_ref().map(|logging| &logging.log)
    }

    /// Removes and returns the message log, so that a station whose workers restart can reuse it.
    pub fn take_message_log(&mut self) -> Option<MessageLog> {
        self.message_logging.take().map(|logging| logging.log)
    }

    /// Discards the log before `checkpoint_phase`, which a checkpoint now covers.
    pub fn truncate_log(&mut self, checkpoint_phase: u64) {
        if let Some(logging) = &mut self.message_logging {
            let first_retained = checkpoint_phase.min(logging.position.phase);
            logging.log.truncate(first_retained);
        }
    }

    /// Suspends the local workers at the end of a membership epoch, and returns whether they can
    /// resume later. If so, all memory is inaccessible to them, and the station continues with
    /// [`reset_for_replay`](Self::reset_for_replay).
    ///
    /// `borrowed` returns the byte ranges that a worker has borrowed mutably. It is called once the
    /// worker can no longer store.
    pub fn suspend(&mut self, mut borrowed: impl FnMut(usize) -> BorrowedRanges) -> bool {
        let is_suspended = self.is_suspended();
        let Some(logging) = &self.message_logging else {
            return false;
        };
        // A worker that is still waiting for its initial replay has not started, so it has no state
        // to preserve.
        let have_started = is_suspended || !logging.is_any_replaying();
        if !(logging.can_resume && have_started && logging.log.is_complete()) {
            return false;
        }
        if !is_suspended {
            let local_workers = logging.local_workers();
            self.context.view.engage();
            for worker in local_workers.filter(|_| !mutant::triggers(Mutant::ForgetLastStores)) {
                self.log_stores(worker, &mut borrowed(worker));
            }
            self.log_copied_stores();
            self.message_logging().log.insert_copied_stores();
        }
        self.message_log().is_some_and(MessageLog::is_complete)
    }

    /// Returns whether the team is repeating an interval that it has completed before. Memory then
    /// lacks the stores that the logs have dropped.
    pub(super) fn is_repeating_interval(&self) -> bool {
        let logging = self.message_logging.as_ref();
        logging.is_some_and(|it| it.is_before_horizon())
    }

    /// Returns whether the local workers are suspended. They submit no events meanwhile, and the
    /// driver calls [`advance`](Self::advance) for them.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.context.view.is_engaged()
    }

    /// Returns this station's determinants from `checkpoint_phase` on, limited to `max_bytes` of
    /// memory. Returns `None` if logging is disabled or a replay has diverged.
    pub fn determinant_log(
        &mut self,
        checkpoint_phase: u64,
        max_bytes: u64,
    ) -> Option<DeterminantLog> {
        let logging = self.message_logging.as_mut()?;
        logging.can_resume &= logging.log.trim(checkpoint_phase, max_bytes);
        logging.log.determinant_log()
    }

    /// Resumes at `checkpoint_phase` with `local_workers` on this station. `logs` holds the
    /// [determinant logs](Self::determinant_log) of all stations, or is `None` if any station has
    /// none. Returns `false` if the suspended workers have to restart after all.
    ///
    /// No worker of the team may advance until every station has called this. Otherwise the
    /// stations could merge different logs.
    pub fn resume(
        &mut self,
        checkpoint_phase: u64,
        local_workers: Range<usize>,
        logs: Option<Vec<DeterminantLog>>,
    ) -> bool {
        let is_suspended = self.is_suspended();
        let Some(logging) = &mut self.message_logging else {
            return true;
        };
        let merged = logs.and_then(merge::merge);
        logging.can_resume = !is_suspended || logging.can_resume && merged.is_some();
        if !is_suspended {
            logging.log.retain_completed_phases(&local_workers);
            logging.first_worker = local_workers.start;
            logging.workers = vec![WorkerState::default(); local_workers.len()];
        }
        logging.horizon = logging.log.resume(checkpoint_phase, merged);
        logging.position = LogPosition::start_of(checkpoint_phase);
        logging.can_resume
    }
}
