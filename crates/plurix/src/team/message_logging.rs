//! Drives the log of a station: see [`plurix_protocol::team::message_log`]. Stations agree on the order to follow, workers have their wishes
//! done, and a thread plays the history of those that are suspended.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use plurix_protocol::team::message_log::{Event, EventResult, MessageLog, ReplayAction};
use plurix_wire::message::peer::DeterminantLog;

use super::TeamError;
use super::engine::{Core, Engine, ParkedWorkers};
use crate::error::Result;

/// What all stations together bring of their logs to a team that begins; one message has it.
const DETERMINANT_BYTES_MAX: u64 = 16 << 20;

/// The last barrier before workers begin, with or without logs. The team has so many `stations`, and goes on with phase `checkpoint_phase`.
///
/// # Errors
/// [`TeamError::ReplayIncomplete`] if workers that are suspended cannot stay.
pub(super) fn exchange_determinants(
    engine: &Engine,
    checkpoint_phase: u64,
    stations: u16,
    local_workers: Range<usize>,
) -> Result<()> {
    let max_bytes = DETERMINANT_BYTES_MAX / u64::from(stations);
    let contribution = engine.with(|core| {
        core.peer.message_log()?;
        let determinants = core.peer.determinant_log(checkpoint_phase, max_bytes);
        // No bytes are no orders.
        Some(
            determinants
                .as_ref()
                .map(DeterminantLog::to_bytes)
                .unwrap_or_default(),
        )
    });
    let contributions = engine.station_barrier(contribution)?;
    if contributions.is_empty() {
        return Ok(());
    }
    let read = |bytes: &Option<Vec<u8>>| DeterminantLog::from_bytes(bytes.as_ref()?).ok();
    let all = contributions.iter().map(read).collect();
    let can_resume = engine.with(|core| core.peer.resume(checkpoint_phase, local_workers, all));
    engine.station_barrier(None)?;
    Ok(can_resume
        .then_some(())
        .ok_or(TeamError::ReplayIncomplete)?)
}

/// Takes the steps of suspended workers until they can go on.
pub(super) fn replay(engine: &Engine, local_workers: &Range<usize>) {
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
    // If the team cannot go on, the engine has told those who care.
    while let Ok(false) = engine.wait(&mut advance) {}
}

/// Has a worker take a step; returns whether it could.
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
            next_phase: next,
        } => {
            let position = (worker - local_workers.start, local_workers.len());
            core.arrive_at_barrier(position, &contribution, next)
                .map(|()| true)
        }
    }
}

/// What a worker has of its station's log.
pub(super) struct Recorder<'t> {
    engine: &'t Engine,
    parked: &'t ParkedWorkers,
    worker: usize,
    /// The log knows that it has raced in this phase.
    has_raced: AtomicBool,
    /// A worker has one wish at a time, also if it is shared by threads.
    request_lock: Mutex<()>,
}

impl<'t> Recorder<'t> {
    pub(super) fn new(engine: &'t Engine, parked: &'t ParkedWorkers, worker: usize) -> Self {
        let has_raced = AtomicBool::new(false);
        Self {
            engine,
            parked,
            worker,
            has_raced,
            request_lock: Mutex::default(),
        }
    }

    /// Plays the history of a worker that begins; returns the phase behind that.
    pub(super) fn catch_up(&self) -> Result<u64> {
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

    /// These bytes are lent to be changed.
    pub(super) fn record_borrow(&self, range: Range<u64>) {
        self.parked.borrows(self.worker).add(range);
    }

    /// The worker does something with others.
    pub(super) fn perform(&self, event: Event) -> Result<EventResult> {
        if matches!(event, Event::Barrier { ends_phase, .. } if ends_phase) {
            self.has_raced.store(false, Ordering::Relaxed);
        }
        let _guard = self
            .request_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let (worker, mut request) = (self.worker, Some(event));
        // Kept here, for the team may fail while what has led to it is sent.
        let mut response = None;
        self.engine.wait_for_worker(|core| {
            if let Some(event) = request.take() {
                core.peer
                    .submit(worker, event, &mut self.parked.borrows(worker));
            }
            if response.is_none() {
                replay_next(core, &self.parked.local_workers, worker)?;
                response = core.peer.take_result(worker);
            }
            Ok(response.as_ref().map(drop))
        })?;
        Ok(response.expect("it was waited for"))
    }

    /// It is about to see what others do at the same time.
    pub(super) fn record_race(&self) -> Result<()> {
        match self.has_raced.swap(true, Ordering::Relaxed) {
            true => Ok(()),
            false => self.perform(Event::Race).map(drop),
        }
    }

    /// Whether there should be a recovery line soon.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.engine.with(|core| {
            core.peer
                .message_log()
                .is_some_and(MessageLog::is_nearly_full)
        })
    }
}
