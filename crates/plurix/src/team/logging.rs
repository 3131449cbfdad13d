//! Drives the log of a station: see [`plurix_protocol::team::log`]. Stations agree on the order to follow, workers have their wishes
//! done, and a thread plays the history of those that are suspended.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use plurix_protocol::team::log::{Answer, Event, Log, Step};
use plurix_wire::message::peer::Orders;

use super::TeamError;
use super::engine::{Bench, Core, Engine};
use crate::error::Result;

/// What all stations together bring of their logs to a team that begins; one message has it.
const ORDERS_BYTES_MAX: u64 = 16 << 20;

/// The last barrier before workers begin, with or without logs. The team has so many `stations`, and goes on with phase `line`.
///
/// # Errors
/// [`TeamError::ShortLog`] if workers that are suspended cannot stay.
pub(super) fn agree(engine: &Engine, line: u64, stations: u16, crew: Range<usize>) -> Result<()> {
    let most = ORDERS_BYTES_MAX / u64::from(stations);
    let brings = engine.with(|core| {
        core.peer.log()?;
        let orders = core.peer.orders(line, most);
        // No bytes are no orders.
        Some(orders.as_ref().map(Orders::to_bytes).unwrap_or_default())
    });
    let brought = engine.meet(brings)?;
    if brought.is_empty() {
        return Ok(());
    }
    let read = |bytes: &Option<Vec<u8>>| Orders::from_bytes(bytes.as_ref()?).ok();
    let all = brought.iter().map(read).collect();
    let stay = engine.with(|core| core.peer.resume(line, crew, all));
    engine.meet(None)?;
    Ok(stay.then_some(()).ok_or(TeamError::ShortLog)?)
}

/// Takes the steps of suspended workers until they can go on.
pub(super) fn play_history(engine: &Engine, crew: &Range<usize>) {
    let mut play = |core: &mut Core| {
        let mut has_moved = false;
        for worker in crew.clone() {
            has_moved |= step(core, crew, worker)?;
        }
        let is_over = !core.peer.is_suspended();
        if is_over {
            core.release_workers();
        }
        Ok((has_moved || is_over).then_some(is_over))
    };
    // If the team cannot go on, the engine has told those who care.
    while let Ok(false) = engine.wait(&mut play) {}
}

/// Has a worker take a step; returns whether it could.
fn step(core: &mut Core, crew: &Range<usize>, worker: usize) -> Result<bool, TeamError> {
    match core.peer.step(worker)? {
        Step::Idle | Step::Waits => Ok(false),
        Step::Did(..) => Ok(true),
        Step::Arrives { brings, next } => {
            let place = (worker - crew.start, crew.len());
            core.call_roll(place, &brings, next).map(|()| true)
        }
    }
}

/// What a worker has of its station's log.
pub(super) struct Recorder<'t> {
    engine: &'t Engine,
    bench: &'t Bench,
    worker: usize,
    /// The log knows that it has raced in this phase.
    has_raced: AtomicBool,
    /// A worker has one wish at a time, also if it is shared by threads.
    wishing: Mutex<()>,
}

impl<'t> Recorder<'t> {
    pub(super) fn new(engine: &'t Engine, bench: &'t Bench, worker: usize) -> Self {
        let has_raced = AtomicBool::new(false);
        Self {
            engine,
            bench,
            worker,
            has_raced,
            wishing: Mutex::default(),
        }
    }

    /// Plays the history of a worker that begins; returns the phase behind that.
    pub(super) fn catch_up(&self) -> Result<u64> {
        let mut play = |core: &mut Core| {
            if !core.peer.is_behind(self.worker) {
                return Ok(Some(Some(core.peer.phase())));
            }
            Ok(step(core, &self.bench.crew, self.worker)?.then_some(None))
        };
        loop {
            if let Some(phase) = self.engine.wait_for_worker(&mut play)? {
                return Ok(phase);
            }
        }
    }

    /// These bytes are lent to be changed.
    pub(super) fn lends(&self, range: Range<u64>) {
        self.bench.lent(self.worker).add(range);
    }

    /// The worker does something with others.
    pub(super) fn does(&self, event: Event) -> Result<Answer> {
        if matches!(event, Event::Meet { ends_phase, .. } if ends_phase) {
            self.has_raced.store(false, Ordering::Relaxed);
        }
        let _wishing = self.wishing.lock().unwrap_or_else(PoisonError::into_inner);
        let (worker, mut wish) = (self.worker, Some(event));
        // Kept here, for the team may fail while what has led to it is sent.
        let mut answer = None;
        self.engine.wait_for_worker(|core| {
            if let Some(event) = wish.take() {
                core.peer.wish(worker, event, &mut self.bench.lent(worker));
            }
            if answer.is_none() {
                step(core, &self.bench.crew, worker)?;
                answer = core.peer.answer(worker);
            }
            Ok(answer.as_ref().map(drop))
        })?;
        Ok(answer.expect("it was waited for"))
    }

    /// It is about to see what others do at the same time.
    pub(super) fn races(&self) -> Result<()> {
        match self.has_raced.swap(true, Ordering::Relaxed) {
            true => Ok(()),
            false => self.does(Event::Race).map(drop),
        }
    }

    /// Whether there should be a recovery line soon.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.engine
            .with(|core| core.peer.log().is_some_and(Log::is_nearly_full))
    }
}
