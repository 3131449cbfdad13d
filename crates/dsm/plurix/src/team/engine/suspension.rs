//! What happens to a station's workers when the team fails.
//!
//! Normally the workers are aborted: they continue on invalid memory until their next library call
//! returns the error. If a peer failed and this station has a complete [message
//! log](plurix_protocol::team::message_log), they are suspended instead, and park at their next
//! memory access or synchronization operation.
//!
//! ```text
//!   running ──fail──► suspended ──begin_epoch──► log replay ──► running
//!      │                  │    ▲                     │ fail
//!      │                  │    └─────────────────────┘
//!      └──────────────────┴──► aborted
//! ```

use std::ops::Range;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, Weak};

use plurix_protocol::Time;
use plurix_protocol::team::message_log::BorrowedRanges;

use super::{Core, Engine, EpochResources, LocalBarrier};
use crate::team::TeamError;
use crate::threading::MutexExt as _;

/// State for suspending the workers of a station that uses message logging.
#[derive(Debug)]
pub(in crate::team) struct ParkedWorkers {
    pub(in crate::team) local_workers: Range<usize>,
    /// The mutably borrowed ranges of each worker. Lock order: the driver lock comes first.
    borrows: Vec<Mutex<BorrowedRanges>>,
    /// Set while the local workers are paused for recovery.
    is_paused: Mutex<bool>,
    resumed: Condvar,
    /// Wakes the station's own thread, which re-forms the team.
    waker: OnceLock<Weak<Sender<()>>>,
}

impl ParkedWorkers {
    pub(in crate::team) fn new(local_workers: Range<usize>) -> Self {
        Self {
            borrows: local_workers.clone().map(|_| Mutex::default()).collect(),
            local_workers,
            is_paused: Mutex::new(false),
            resumed: Condvar::new(),
            waker: OnceLock::new(),
        }
    }

    /// Returns the byte ranges that `worker` has mutably borrowed.
    pub(in crate::team) fn borrows(&self, worker: usize) -> MutexGuard<'_, BorrowedRanges> {
        self.borrows[worker - self.local_workers.start].lock_unpoisoned()
    }

    fn set_paused(&self, is_paused: bool) {
        *self.is_paused.lock_unpoisoned() = is_paused;
        self.resumed.notify_all();
    }

    fn park(&self) {
        let is_paused = self.is_paused.lock_unpoisoned();
        drop(self.resumed.wait_while(is_paused, |is_paused| *is_paused));
    }
}

impl Engine {
    /// From now on, a peer failure suspends the workers if possible, and sends a message through
    /// `waker`.
    pub(in crate::team) fn enable_suspension(
        &self,
        parked: &Arc<ParkedWorkers>,
        waker: Weak<Sender<()>>,
    ) {
        parked.waker.get_or_init(|| waker);
        self.with(|core| core.parked = Some(Arc::clone(parked)));
    }

    /// Like [`wait`](Self::wait), for worker threads. A suspended worker parks instead of returning
    /// the failure, and `ready` is not called until it resumes.
    pub(in crate::team) fn wait_for_worker<R>(
        &self,
        mut ready: impl FnMut(&mut Core) -> Result<Option<R>, TeamError>,
    ) -> Result<R, TeamError> {
        loop {
            let outcome = self.monitor.wait(|core| {
                if let Some(parked) = core.parked_workers() {
                    return Some(Err(parked));
                }
                match core.check_and_flush(&mut ready) {
                    Ok(result) => result.map(|result| Ok(Ok(result))),
                    Err(error) => {
                        core.fail(error.clone());
                        Some(core.parked_workers().map_or(Ok(Err(error)), Err))
                    }
                }
            });
            match outcome {
                Ok(result) => return result,
                Err(parked) => parked.park(),
            }
        }
    }

    /// Returns the failure that suspended the workers, if the team has not re-formed yet.
    pub(in crate::team) fn suspension_cause(&self) -> Option<TeamError> {
        self.with(|core| core.failure.clone().filter(|_| core.is_suspended))
    }

    /// Moves the engine and its suspended workers into a new membership epoch.
    ///
    /// # Errors
    /// The failure of the previous epoch, if the workers have been aborted in the meantime.
    pub(in crate::team) fn begin_epoch(&self, mut new: EpochResources) -> Result<(), TeamError> {
        self.with(|core| {
            if !std::mem::take(&mut core.is_suspended) {
                return Err(core.failure.clone().unwrap_or(TeamError::WorkerFailed));
            }
            core.carry_counts_over();
            core.peer.reset_for_replay();
            new.checkpoints.inherit_counts(&core.checkpoints);
            core.links = new.links;
            core.datagrams = new.datagrams;
            core.checkpoints = new.checkpoints;
            core.write_blocked = plurix_wire::RankSet::default();
            (core.last_polled, core.timer_deadline) = (0, Time(u64::MAX));
            (core.pending_fault, core.barrier_released) = (None, false);
            core.local_barrier = LocalBarrier::default();
            core.failure = None;
            Ok(self.monitor.poller.register(&core.links)?)
        })
    }
}

impl Core {
    /// Records the team's first failure, and suspends or aborts the workers.
    pub(super) fn fail(&mut self, error: TeamError) {
        if self.failure.is_some() {
            return;
        }
        self.is_suspended = error.is_recoverable() && self.suspend();
        self.failure = Some(error);
        if !self.is_suspended {
            self.abort_workers();
        }
    }

    pub(super) fn fail_on_error(&mut self, outcome: Result<(), TeamError>) {
        if let Err(error) = outcome {
            self.fail(error);
        }
    }

    /// Aborts the workers if they are suspended.
    pub(super) fn abort_suspension(&mut self) {
        if std::mem::take(&mut self.is_suspended) {
            self.abort_workers();
        }
    }

    /// Wakes the parked workers.
    pub(in crate::team) fn resume_workers(&self) {
        if let Some(parked) = &self.parked {
            parked.set_paused(false);
        }
    }

    /// Returns the state on which a worker must park, or `None` if the workers are not suspended.
    fn parked_workers(&self) -> Option<Arc<ParkedWorkers>> {
        let are_aborted = self.failure.is_some() && !self.is_suspended;
        let must_park = self.peer.is_suspended() && !are_aborted;
        self.parked.as_ref().filter(|_| must_park).cloned()
    }

    /// Tries to suspend the workers, and returns whether it succeeded.
    fn suspend(&mut self) -> bool {
        let Some(parked) = self.parked.clone() else {
            return false;
        };
        // The channel is closed if all workers have exited.
        let Some(waker) = parked.waker.get().and_then(Weak::upgrade) else {
            return false;
        };
        // Pass on a copy of each worker's mutably borrowed ranges. The originals stay recorded,
        // because the worker may write to those slices again after recovery.
        if !self.peer.suspend(|worker| parked.borrows(worker).clone())
            || self.check_memory().is_err()
        {
            return false;
        }
        parked.set_paused(true);
        // Closing the connections signals the end of this epoch to the peers.
        self.links.fill_with(|| None);
        waker.send(()).is_ok()
    }

    fn abort_workers(&mut self) {
        if let Some((on_failure, error)) = self.on_failure.zip(self.failure.as_ref()) {
            on_failure(error);
        }
        // For local recovery, the fault handler unprotects only the pages that the workers access.
        let is_recoverable = self.failure.as_ref().is_some_and(TeamError::is_recoverable);
        let has_checkpoint = self.checkpoints.latest.is_some();
        if !(is_recoverable && has_checkpoint) || self.peer.unchanged_pages().is_empty() {
            // Errors can be ignored: an access to a page that stays protected faults again, and the
            // fault handler then sees the team's failure.
            let _ = self.peer.view_mut().abandon();
        }
        self.resume_workers();
    }
}
