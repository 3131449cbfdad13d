//! Drives a station's [message log](plurix_protocol::team::message_log). Stations exchange their
//! determinants at the start of an epoch, workers route their synchronization operations through
//! the log, and a replay thread acts for suspended workers.

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use plurix_protocol::team::message_log::{Event, EventResult, MessageLog, ReplayAction};
use plurix_wire::SyncId;
use plurix_wire::message::peer::DeterminantLog;

use crate::error::Result;
use crate::team::TeamError;
use crate::team::engine::{Core, Engine, ParkedWorkers};
use crate::team::statistics::wait_time::WaitClock;
use crate::team::worker::Synchronizer;
use crate::threading::MutexExt as _;

/// Maximum total size of the determinants that all stations exchange, which must fit in one
/// message.
const DETERMINANT_BYTES_MAX: u64 = 16 << 20;

/// Exchanges determinant logs in the last barrier before the workers start. Every station calls
/// this, with or without a log. The team resumes at `checkpoint_phase`.
///
/// # Errors
/// [`TeamError::ReplayIncomplete`] if the logs are insufficient for the suspended workers to
/// resume.
pub(crate) fn exchange_determinants(
    engine: &Engine,
    checkpoint_phase: u64,
    stations: u16,
    local_workers: Range<usize>,
) -> Result<()> {
    let max_bytes = DETERMINANT_BYTES_MAX / u64::from(stations);
    let contribution = engine.with(|core| {
        core.peer.message_log()?;
        let determinants = core.peer.determinant_log(checkpoint_phase, max_bytes);
        // An empty contribution means that this station has no determinant log.
        Some(determinants.map(|log| log.to_bytes()).unwrap_or_default())
    });
    let contributions = engine.station_barrier(contribution)?;
    if contributions.is_empty() {
        return Ok(());
    }
    let read = |bytes: &Option<Vec<u8>>| DeterminantLog::from_bytes(bytes.as_ref()?).ok();
    let all = contributions.iter().map(read).collect();
    let can_resume = engine.with(|core| core.peer.resume(checkpoint_phase, local_workers, all));
    engine.station_barrier(None)?;
    if !can_resume {
        return Err(TeamError::ReplayIncomplete.into());
    }
    Ok(())
}

/// Replays the logs of the suspended workers until they can resume.
pub(crate) fn replay(engine: &Engine, local_workers: &Range<usize>) {
    let mut advance = |core: &mut Core| {
        let mut progressed = false;
        for worker in local_workers.clone() {
            progressed |= replay_next(core, local_workers, worker)?;
        }
        let is_done = !core.peer.is_suspended();
        if is_done {
            core.resume_workers();
        }
        Ok((progressed || is_done).then_some(is_done))
    };
    // An error ends the replay. The engine has already reported it.
    while let Ok(false) = engine.wait(&mut advance) {}
}

/// Performs the next logged action of `worker`. Returns whether it made progress.
fn replay_next(
    core: &mut Core,
    local_workers: &Range<usize>,
    worker: usize,
) -> Result<bool, TeamError> {
    match core.peer.advance(worker)? {
        ReplayAction::Idle | ReplayAction::Blocked => Ok(false),
        ReplayAction::Completed(..) => Ok(true),
        ReplayAction::ArriveAtBarrier {
            contribution,
            next_phase,
        } => {
            let position = (worker - local_workers.start, local_workers.len());
            core.arrive_at_barrier(position, &contribution, next_phase)?;
            Ok(true)
        }
    }
}

/// Synchronizes a worker through its station's message log, and records its writes there.
pub(crate) struct Recorder<'t> {
    engine: &'t Engine,
    parked: &'t ParkedWorkers,
    worker: usize,
    waits: WaitClock<'t>,
    /// Set once a racy access has been logged in the current phase.
    has_raced: AtomicBool,
    /// Limits the worker to one outstanding request, even if several threads share it.
    request_lock: Mutex<()>,
}

impl<'t> Recorder<'t> {
    pub(crate) fn new(
        engine: &'t Engine,
        parked: &'t ParkedWorkers,
        worker: usize,
        waits: WaitClock<'t>,
    ) -> Self {
        Self {
            engine,
            parked,
            worker,
            waits,
            has_raced: AtomicBool::new(false),
            request_lock: Mutex::default(),
        }
    }

    /// Like [`perform`](Self::perform), but counts the time as wait time.
    fn wait_for(&self, event: Event) -> Result<EventResult> {
        self.waits.time(|| self.perform(event))
    }

    /// Performs and logs a synchronization operation, and waits for its result.
    fn perform(&self, event: Event) -> Result<EventResult> {
        if matches!(event, Event::Barrier { ends_phase, .. } if ends_phase) {
            self.has_raced.store(false, Ordering::Relaxed);
        }
        let _guard = self.request_lock.lock_unpoisoned();
        let (worker, mut request) = (self.worker, Some(event));
        // The response is stored outside the closure so that it is not lost if the team fails while
        // the engine sends the resulting messages.
        let mut response = None;
        self.engine.wait_for_worker(|core| {
            if let Some(event) = request.take() {
                let start = Instant::now();
                core.peer
                    .submit(worker, event, &mut self.parked.borrows(worker));
                core.checkpoints.lost.logging += start.elapsed();
            }
            if response.is_none() {
                replay_next(core, &self.parked.local_workers, worker)?;
                response = core.peer.take_result(worker);
            }
            Ok(response.as_ref().map(drop))
        })?;
        Ok(response.expect("the wait ends only with a response"))
    }
}

impl Synchronizer for Recorder<'_> {
    fn lock(&self, lock: u32) -> Result<()> {
        self.wait_for(Event::Lock(SyncId(lock))).map(drop)
    }

    fn unlock(&self, lock: u32) {
        let _ = self.perform(Event::Unlock(SyncId(lock)));
    }

    fn barrier(&self, bytes: &[u8], next_phase: Option<u64>) -> Result<Vec<u8>> {
        let barrier = Event::Barrier {
            contribution: bytes.to_vec().into(),
            ends_phase: next_phase.is_some(),
        };
        match self.wait_for(barrier)? {
            EventResult::Gathered(contributions) => Ok(contributions),
            _ => unreachable!("a barrier returns the contributions"),
        }
    }

    fn set_flag(&self, flag: u32, value: u64) -> Result<()> {
        self.perform(Event::SetFlag(SyncId(flag), value)).map(drop)
    }

    fn wait_flag(&self, flag: u32, min_value: u64) -> Result<()> {
        self.wait_for(Event::WaitFlag(SyncId(flag), min_value))
            .map(drop)
    }

    fn fetch_add(&self, counter: u32, value: u64) -> Result<u64> {
        match self.perform(Event::Add(SyncId(counter), value))? {
            EventResult::PreviousValue(before) => Ok(before),
            _ => unreachable!("a counter operation returns the previous value"),
        }
    }

    fn on_write(&self, range: Range<u64>) {
        self.parked.borrows(self.worker).add(range);
    }

    /// Logs the first racy access of a phase, because such a phase cannot be replayed.
    fn on_racy_access(&self) -> Result<()> {
        match self.has_raced.swap(true, Ordering::Relaxed) {
            true => Ok(()),
            false => self.perform(Event::Race).map(drop),
        }
    }

    fn first_phase(&self, _: u64) -> Result<u64> {
        let mut advance = |core: &mut Core| {
            if !core.peer.is_replaying(self.worker) {
                return Ok(Some(Some(core.peer.phase())));
            }
            Ok(replay_next(core, &self.parked.local_workers, self.worker)?.then_some(None))
        };
        loop {
            if let Some(phase) = self.engine.wait_for_worker(&mut advance)? {
                return Ok(phase);
            }
        }
    }

    fn wants_checkpoint(&self) -> bool {
        let is_log_full = |core: &mut Core| core.peer.message_log().map(MessageLog::is_nearly_full);
        self.engine.with(is_log_full) == Some(true)
    }
}
