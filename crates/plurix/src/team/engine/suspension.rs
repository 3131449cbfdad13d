//! What becomes of a station's workers when its team cannot go on. Most often they are sent away: they run on with whatever is in
//! memory until they ask the library. If a station was lost and this one has a whole [log](plurix_protocol::team::message_log), they are
//! suspended instead: at their next touch of memory, or their next word to others, they sit down on a bench.
//!
//! ```text
//!   at work ──fail──► suspended, bell ──renew──► the history is played ──► at work
//!      │                  │    ▲                        │ fail
//!      │                  │    └────────────────────────┘
//!      └──────────────────┴──► sent away
//! ```

use std::ops::Range;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use plurix_protocol::Time;
use plurix_protocol::team::message_log::BorrowedRanges;

use super::{Core, Engine, EpochResources, LocalBarrier};
use crate::team::TeamError;

/// What the workers of a station that keeps a log have beside the engine.
#[derive(Debug)]
pub(in crate::team) struct ParkedWorkers {
    pub(in crate::team) local_workers: Range<usize>,
    /// Of each of them. Whoever has the baton as well has taken that first.
    borrows: Vec<Mutex<BorrowedRanges>>,
    /// They are to wait.
    is_paused: Mutex<bool>,
    resumed: Condvar,
    /// Calls the station's thread.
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

    /// What a worker was lent to be changed.
    pub(in crate::team) fn borrows(&self, worker: usize) -> MutexGuard<'_, BorrowedRanges> {
        let borrows = self.borrows[worker - self.local_workers.start].lock();
        borrows.unwrap_or_else(PoisonError::into_inner)
    }

    fn set_paused(&self, is_paused: bool) {
        *self
            .is_paused
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = is_paused;
        self.resumed.notify_all();
    }

    fn park(&self) {
        let is_paused = self
            .is_paused
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        drop(self.resumed.wait_while(is_paused, |is_paused| *is_paused));
    }
}

impl Engine {
    /// Workers stay from now on when a station is lost, if they can; then the bell rings.
    pub(in crate::team) fn enable_suspension(
        &self,
        parked: &Arc<ParkedWorkers>,
        waker: Weak<Sender<()>>,
    ) {
        parked.waker.get_or_init(|| waker);
        self.with(|core| core.parked = Some(Arc::clone(parked)));
    }

    /// As [`wait`](Self::wait), for a worker. While that is suspended, `ready` is not asked, and the loss is no error.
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

    /// Why workers are suspended, if they are and the team has not formed anew.
    pub(in crate::team) fn suspension_cause(&self) -> Option<TeamError> {
        self.with(|core| core.failure.clone().filter(|_| core.is_suspended))
    }

    /// Takes suspended workers into another formation.
    ///
    /// # Errors
    /// Why the last one failed, if they were sent away meanwhile.
    pub(in crate::team) fn begin_epoch(&self, resources: EpochResources) -> Result<(), TeamError> {
        let EpochResources {
            links,
            datagrams,
            mut checkpoints,
        } = resources;
        self.with(|core| {
            if !std::mem::take(&mut core.is_suspended) {
                return Err(core.failure.clone().unwrap_or(TeamError::WorkerFailed));
            }
            core.carry_counts_over();
            core.peer.reset_for_replay();
            checkpoints.inherit_counts(&core.checkpoints);
            (core.links, core.datagrams, core.checkpoints) = (links, datagrams, checkpoints);
            (core.write_blocked, core.last_polled, core.timer_deadline) = (0, 0, Time(u64::MAX));
            (core.pending_fault, core.barrier_released) = (None, false);
            (core.local_barrier, core.failure) = (LocalBarrier::default(), None);
            Ok(self.monitor.poller().register(&core.links)?)
        })
    }
}

impl Core {
    /// The team cannot go on.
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

    /// Workers that are suspended cannot stay after all.
    pub(super) fn abort_suspension(&mut self) {
        if std::mem::take(&mut self.is_suspended) {
            self.abort_workers();
        }
    }

    /// The history is played, so workers go on.
    pub(in crate::team) fn resume_workers(&self) {
        self.parked
            .iter()
            .for_each(|parked| parked.set_paused(false));
    }

    /// Where workers are to wait, if they are.
    fn parked_workers(&self) -> Option<Arc<ParkedWorkers>> {
        let are_aborted = self.failure.is_some() && !self.is_suspended;
        let parked = self.parked.as_ref();
        parked
            .filter(|_| self.peer.is_suspended() && !are_aborted)
            .cloned()
    }

    /// Returns whether workers stay.
    fn suspend(&mut self) -> bool {
        let Some(parked) = self.parked.clone() else {
            return false;
        };
        // Nobody hears it when all workers have ended.
        let Some(waker) = parked.waker.get().and_then(Weak::upgrade) else {
            return false;
        };
        // Slices that were lent may get more stores afterwards, so they stay lent.
        if !self.peer.suspend(|worker| parked.borrows(worker).clone())
            || self.check_memory().is_err()
        {
            return false;
        }
        parked.set_paused(true);
        // So the others learn that this formation is over.
        self.links.fill_with(|| None);
        waker.send(()).is_ok()
    }

    fn abort_workers(&mut self) {
        if let Some((on_failure, error)) = self.on_failure.zip(self.failure.as_ref()) {
            on_failure(error);
        }
        // What cannot be opened faults again, and is told the same.
        let _ = self.peer.view_mut().abandon();
        self.resume_workers();
    }
}
