//! What becomes of a station's workers when its team cannot go on. Most often they are sent away: they run on with whatever is in
//! memory until they ask the library. If a station was lost and this one has a whole [log](plurix_protocol::team::log), they are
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
use plurix_protocol::team::log::Lent;

use super::{Core, Engine, Roll, Ties};
use crate::team::TeamError;

/// What the workers of a station that keeps a log have beside the engine.
#[derive(Debug)]
pub(in crate::team) struct Bench {
    pub(in crate::team) crew: Range<usize>,
    /// Of each of them. Whoever has the baton as well has taken that first.
    lent: Vec<Mutex<Lent>>,
    /// They are to wait.
    is_held: Mutex<bool>,
    released: Condvar,
    /// Calls the station's thread.
    bell: OnceLock<Weak<Sender<()>>>,
}

impl Bench {
    pub(in crate::team) fn new(crew: Range<usize>) -> Self {
        Self {
            lent: crew.clone().map(|_| Mutex::default()).collect(),
            crew,
            is_held: Mutex::new(false),
            released: Condvar::new(),
            bell: OnceLock::new(),
        }
    }

    /// What a worker was lent to be changed.
    pub(in crate::team) fn lent(&self, worker: usize) -> MutexGuard<'_, Lent> {
        let lent = self.lent[worker - self.crew.start].lock();
        lent.unwrap_or_else(PoisonError::into_inner)
    }

    fn hold(&self, is_held: bool) {
        *self.is_held.lock().unwrap_or_else(PoisonError::into_inner) = is_held;
        self.released.notify_all();
    }

    fn sit(&self) {
        let is_held = self.is_held.lock().unwrap_or_else(PoisonError::into_inner);
        drop(self.released.wait_while(is_held, |is_held| *is_held));
    }
}

impl Engine {
    /// Workers stay from now on when a station is lost, if they can; then the bell rings.
    pub(in crate::team) fn let_stay(&self, bench: &Arc<Bench>, bell: Weak<Sender<()>>) {
        bench.bell.get_or_init(|| bell);
        self.with(|core| core.bench = Some(Arc::clone(bench)));
    }

    /// As [`wait`](Self::wait), for a worker. While that is suspended, `ready` is not asked, and the loss is no error.
    pub(in crate::team) fn wait_for_worker<R>(
        &self,
        mut ready: impl FnMut(&mut Core) -> Result<Option<R>, TeamError>,
    ) -> Result<R, TeamError> {
        loop {
            let outcome = self.monitor.wait(|core| {
                if let Some(bench) = core.holding_bench() {
                    return Some(Err(bench));
                }
                match core.ask(&mut ready) {
                    Ok(answer) => answer.map(|answer| Ok(Ok(answer))),
                    Err(error) => {
                        core.fail(error.clone());
                        Some(core.holding_bench().map_or(Ok(Err(error)), Err))
                    }
                }
            });
            match outcome {
                Ok(answer) => return answer,
                Err(bench) => bench.sit(),
            }
        }
    }

    /// Why workers are suspended, if they are and the team has not formed anew.
    pub(in crate::team) fn suspension(&self) -> Option<TeamError> {
        self.with(|core| core.failure.clone().filter(|_| core.is_suspended))
    }

    /// Takes suspended workers into another formation.
    ///
    /// # Errors
    /// Why the last one failed, if they were sent away meanwhile.
    pub(in crate::team) fn renew(&self, ties: Ties) -> Result<(), TeamError> {
        let Ties {
            links,
            courier,
            mut lines,
        } = ties;
        self.with(|core| {
            if !std::mem::take(&mut core.is_suspended) {
                return Err(core.failure.clone().unwrap_or(TeamError::WorkerFailed));
            }
            core.carry_counts_over();
            core.peer.renew();
            lines.count_on(&core.lines);
            (core.links, core.courier, core.lines) = (links, courier, lines);
            (core.full, core.looked, core.alarm) = (0, 0, Time(u64::MAX));
            (core.expected, core.has_opened) = (None, false);
            (core.roll, core.failure) = (Roll::default(), None);
            Ok(self.monitor.gate().watch(&core.links)?)
        })
    }
}

impl Core {
    /// The team cannot go on.
    pub(super) fn fail(&mut self, error: TeamError) {
        if self.failure.is_some() {
            return;
        }
        self.is_suspended = error.is_loss() && self.suspend();
        self.failure = Some(error);
        if !self.is_suspended {
            self.open_memory();
        }
    }

    /// Workers that are suspended cannot stay after all.
    pub(super) fn send_workers_away(&mut self) {
        if std::mem::take(&mut self.is_suspended) {
            self.open_memory();
        }
    }

    /// The history is played, so workers go on.
    pub(in crate::team) fn release_workers(&self) {
        self.bench.iter().for_each(|bench| bench.hold(false));
    }

    /// Where workers are to wait, if they are.
    fn holding_bench(&self) -> Option<Arc<Bench>> {
        let are_away = self.failure.is_some() && !self.is_suspended;
        let bench = self.bench.as_ref();
        bench
            .filter(|_| self.peer.is_suspended() && !are_away)
            .cloned()
    }

    /// Returns whether workers stay.
    fn suspend(&mut self) -> bool {
        let Some(bench) = self.bench.clone() else {
            return false;
        };
        // Nobody hears it when all workers have ended.
        let Some(bell) = bench.bell.get().and_then(Weak::upgrade) else {
            return false;
        };
        // Slices that were lent may get more stores afterwards, so they stay lent.
        if !self.peer.suspend(|worker| bench.lent(worker).clone()) || self.check_memory().is_err() {
            return false;
        }
        bench.hold(true);
        // So the others learn that this formation is over.
        self.links.fill_with(|| None);
        bell.send(()).is_ok()
    }

    fn open_memory(&mut self) {
        if let Some((hear, error)) = self.on_failure.zip(self.failure.as_ref()) {
            hear(error);
        }
        // What cannot be opened faults again, and is told the same.
        let _ = self.peer.view_mut().abandon();
        self.release_workers();
    }
}
