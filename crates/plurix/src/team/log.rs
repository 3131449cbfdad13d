//! The log of a station, which its workers share, and the memory that they enter into it: see [`plurix_protocol::team::log`].

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use plurix_memory::ViewHandle;
use plurix_protocol::team::log::{self, Diverged};
pub(super) use plurix_protocol::team::log::{Event, Wish};
use plurix_wire::message::peer::{Orders, Receipt, Received};

use super::TeamError;
use super::engine::Engine;
use crate::error::Result;

/// What all stations together bring of their logs to a team that begins; one message has it.
const ORDERS_BYTES_MAX: u64 = 16 << 20;

/// What the workers of a station have done, for as long as it takes part.
#[derive(Debug)]
pub(super) struct Log {
    log: Mutex<log::Log>,
    /// A worker did not do again what it had done: the next team is to follow no order.
    has_diverged: AtomicBool,
}

impl Log {
    /// One of so many bytes at most.
    pub(super) fn new(most: u64) -> Self {
        Self {
            log: Mutex::new(log::Log::new(most)),
            has_diverged: AtomicBool::new(false),
        }
    }

    /// How many phases were not computed again.
    pub(super) fn kept(&self) -> u64 {
        self.lock().kept()
    }

    /// What this station brings to a team of so many that goes on with phase `line`; nothing if no order is to be followed.
    pub(super) fn brings(&self, line: u64, stations: u16) -> Option<Vec<u8>> {
        let most = ORDERS_BYTES_MAX / u64::from(stations);
        let is_trusted = !self.has_diverged.load(Ordering::Acquire);
        is_trusted.then(|| self.lock().orders(line, most).to_bytes())
    }

    /// The team goes on with phase `line`, and its stations have `brought` this. In memory that they have in common, locks are
    /// taken in an order that nobody is asked for.
    pub(super) fn resume(&self, line: u64, brought: &[Option<Vec<u8>>], is_common: bool) {
        let read = |bytes: &Option<Vec<u8>>| Orders::from_bytes(bytes.as_ref()?).ok();
        let all: Option<Vec<Orders>> = brought.iter().map(read).collect();
        let longest = all.into_iter().flatten().max_by_key(|it| it.0.len());
        let orders = longest.unwrap_or_default().0.into_iter();
        let orders = orders.take_while(|order| !is_common || order.iter().all(Vec::is_empty));
        self.lock().resume(line, Orders(orders.collect()));
        self.has_diverged.store(false, Ordering::Release);
    }

    fn lock(&self) -> MutexGuard<'_, log::Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one worker enters into the log, and how it keeps to the order there.
pub(super) struct Recorder<'t> {
    log: &'t Log,
    engine: &'t Engine,
    view: ViewHandle,
    now: Mutex<log::Recorder>,
}

impl<'t> Recorder<'t> {
    pub(super) fn new(log: &'t Log, engine: &'t Engine, view: ViewHandle, worker: usize) -> Self {
        Self {
            log,
            engine,
            view,
            now: Mutex::new(log::Recorder::new(worker)),
        }
    }

    /// See [`log::Recorder::begin`].
    pub(super) fn begin(&self, phase: u64) -> Option<Arc<[Event]>> {
        self.now().begin(&mut self.log.lock(), phase)
    }

    /// Some bytes are lent to be changed.
    pub(super) fn lends(&self, offset: u64, length: u64) {
        self.now().lends(offset..offset + length);
    }

    /// See [`log::Recorder::races`].
    pub(super) fn races(&self) -> Result<()> {
        self.follow(log::Recorder::races)
    }

    /// The worker is about to do something with others.
    pub(super) fn does(&self, event: Event) -> Result<()> {
        self.now().does(event, |range| self.read(range))
    }

    /// The worker gets by `receive` what it wishes, and that is noted. Where the phase is repeated, it waits for its turn before, and
    /// what it had received then is returned.
    pub(super) fn receives(
        &self,
        wish: Wish,
        receive: impl FnOnce() -> Result<Received>,
    ) -> Result<Received> {
        if self.engine.common.get().is_some() {
            self.races()?;
            return receive();
        }
        let expected = self.follow(|now| now.expects(wish))?;
        if let Some((place, _)) = expected {
            self.engine
                .wait(|core| Ok(core.peer.is_noted(place)?.then_some(())))?;
        }
        let received = receive()?;
        let (place, received) = expected.map_or((None, received), |it| (Some(it.0), it.1));
        let receipt = self.now().receipt(received);
        self.engine.tell(|peer| peer.note(receipt, place))?;
        Ok(received)
    }

    /// The worker comes to a barrier with these bytes.
    pub(super) fn arrives(&self, bytes: &[u8]) -> Result<()> {
        self.follow(|now| now.arrives())?;
        self.does(Event::Met(bytes.to_vec()))
    }

    /// That barrier has opened.
    pub(super) fn passes_barrier(&self) {
        // Receipts are there until the next barrier opens, which waits for this worker.
        let receipts = match self.engine.common.get() {
            Some(_) => Some(Vec::new()),
            None => self
                .engine
                .with(|core| core.peer.receipts().map(<[Receipt]>::to_vec)),
        };
        self.now().passes_barrier(receipts);
    }

    /// The phase has ended, but for the barrier behind it; returns whether it is repeatable. The last one is always computed again, for
    /// what the program returns.
    pub(super) fn end(&self, is_last: bool) -> Result<bool> {
        let mut now = self.now();
        let is_repeatable = now.end(|range| self.read(range))?;
        // If the team has not lasted until here, the worker has computed with whatever was in memory.
        if !is_last && self.engine.with(|core| core.failure().is_none()) {
            now.lasts(&mut self.log.lock());
        }
        Ok(is_repeatable)
    }

    /// All have passed that barrier, and said whether the phase is repeatable.
    pub(super) fn passes_phase(&self, is_repeatable: bool) {
        let wants_line = self.log.lock().is_nearly_full();
        let line = self.engine.with(|core| {
            core.lines.is_urgent |= wants_line;
            core.lines.epoch.line
        });
        let mut now = self.now();
        now.passes_phase(&mut self.log.lock(), line, is_repeatable);
    }

    /// Asks whether the worker keeps to the order. If it does not, the team is formed anew, and computes all again.
    fn follow<R>(&self, ask: impl FnOnce(&mut log::Recorder) -> Result<R, Diverged>) -> Result<R> {
        let answer = ask(&mut self.now());
        answer.map_err(|diverged| {
            // Once the team is lost, workers see rubbish, and nothing follows from what they do.
            if self.engine.with(|core| core.failure().is_none()) {
                self.log.has_diverged.store(true, Ordering::Release);
            }
            self.engine.lose(diverged.into());
            TeamError::from(diverged).into()
        })
    }

    fn read(&self, range: Range<u64>) -> Result<Vec<u8>> {
        let length = (range.end - range.start) as usize;
        Ok(self.view.slice::<u8>(range.start, length)?.to_vec())
    }

    fn now(&self) -> MutexGuard<'_, log::Recorder> {
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
