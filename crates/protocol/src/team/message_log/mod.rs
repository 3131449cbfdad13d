//! What the workers of a station have done since the newest recovery line. By that they need not go back when another station is
//! lost: they wait where they are, also in the middle of a phase, until the lost one's successor has caught up.
//!
//! ```text
//!   worker ──wish──► step: the protocol does it ──► history: what it stored, and when it let others see that
//!                                                   orders:  who got which lock, and what counters were
//!
//!   a station is lost ──suspend──► the curtain closes all memory to the workers, who wait at their next touch
//!   the next team ──orders, resume──► begins at the line ──► the history is played behind the curtain ──► it lifts
//!                                                            the successor alone computes
//! ```
//!
//! This is message logging where the sender keeps the log (Johnson and Zwaenepoel, "Sender-based message logging", FTCS 1987): a
//! successor receives what its predecessor had received, as all others offer the same, and in the same order. It rests on the
//! same assumption: a worker that begins a phase with the same memory, and receives the same, does the same again.
//!
//! Where workers race, as for cells, no order says what they have seen. A station that knows of that, or whose log has no room,
//! has a *spoilt* phase. Its workers cannot stay; they begin anew with that phase, as if they were their own successors.
//!
//! **Invariants**
//! 1. Workers stay only if their station has all that they did since the line, and all receipts that this may rest on.
//! 2. Of the orders that any two living stations know, one begins with the other.
//! 3. A worker that stays finds its memory closed until all workers of its station are where they were.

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

/// A log at work in one team.
#[derive(Debug, Clone)]
pub(super) struct MessageLogging {
    log: MessageLog,
    /// Where this team is,
    position: LogPosition,
    /// and how far earlier ones had come: with so many receipts there.
    horizon: (LogPosition, usize),
    /// The number of the station's first worker.
    first_worker: usize,
    workers: Vec<WorkerState>,
    /// Nothing was forgotten that the present workers rest on.
    can_resume: bool,
}

impl MessageLogging {
    /// The next team has seen nothing of the workers: so its first barriers, which are of stations alone, are none of theirs.
    pub(super) fn reset_progress(&mut self) {
        self.workers
            .iter_mut()
            .for_each(WorkerState::reset_progress);
    }
}

/// What a driver does between two teams.
impl<V: View> Peer<V> {
    /// Keeps this log from now on: to be said before any page is touched. Workers do all that they do with others by
    /// [`wish`](Self::wish) then.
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

    /// The log, if it keeps one.
    #[must_use]
    pub fn message_log(&self) -> Option<&MessageLog> {
        self.message_logging.as_ref().map(|logging| &logging.log)
    }

    /// Gives the log away, for a station whose workers begin anew.
    pub fn take_message_log(&mut self) -> Option<MessageLog> {
        self.message_logging.take().map(|logging| logging.log)
    }

    /// There is a recovery line before this phase.
    pub fn truncate_log(&mut self, checkpoint_phase: u64) {
        if let Some(logging) = &mut self.message_logging {
            logging
                .log
                .truncate(checkpoint_phase.min(logging.position.phase));
        }
    }

    /// The team has ended. Returns whether the workers here can stay where they are; then all memory is closed to them, and the
    /// station goes on by [`renew`](Self::renew). `borrowed` is asked what each of them has been lent, once it can store no more.
    pub fn suspend(&mut self, mut borrowed: impl FnMut(usize) -> BorrowedRanges) -> bool {
        let is_suspended = self.is_suspended();
        let Some(logging) = &self.message_logging else {
            return false;
        };
        // Who waits for the history has not begun yet, and has nothing to stay for.
        let have_started = is_suspended || !logging.is_any_replaying();
        if !(logging.can_resume && have_started && logging.log.is_complete()) {
            return false;
        }
        if !is_suspended {
            let local_workers = logging.first_worker..logging.first_worker + logging.workers.len();
            self.context.view.engage();
            for worker in local_workers.filter(|_| !mutant::triggers(Mutant::ForgetLastStores)) {
                self.log_stores(worker, &mut borrowed(worker));
            }
        }
        self.message_log().is_some_and(MessageLog::is_complete)
    }

    /// Whether memory is closed to the workers. They make no wish meanwhile; the driver takes their [steps](Self::step).
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.context.view.is_engaged()
    }

    /// What this station brings to a team that goes on with phase `checkpoint_phase`, in `max_bytes` bytes of memory; nothing if it keeps no log, or
    /// if no order is to be followed.
    pub fn determinant_log(
        &mut self,
        checkpoint_phase: u64,
        max_bytes: u64,
    ) -> Option<DeterminantLog> {
        let logging = self.message_logging.as_mut()?;
        logging.can_resume &= logging.log.trim(checkpoint_phase, max_bytes);
        logging.log.determinant_log()
    }

    /// The team goes on with phase `checkpoint_phase`, and this station with the workers of `local_workers`. `logs` has the [orders](Self::orders) of
    /// all stations, unless one has brought none. Returns `false` if suspended workers cannot stay after all.
    ///
    /// No worker of the team may take a step before all stations have come here: else one that has not would know other orders.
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
