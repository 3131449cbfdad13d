//! Executes a worker's script one step at a time, as an application thread would. The worker calls
//! the protocol before every access, as the fault handler would, because the emulated view raises
//! no page faults.
//!
//! ```text
//!   Runnable ──step──► Runnable      (after a think time)
//!    │ ▲
//!    │ └── the station handled a message, or a local worker released a lock or set a flag
//!    └── the protocol cannot complete the step yet ──► Blocked
//!   end of the interval ──► AtBarrier ──released──► Runnable in the next interval
//! ```

use plurix_memory::View;
use plurix_protocol::Span;
use plurix_protocol::team::message_log::{BorrowedRanges, EventResult};
use plurix_protocol::team::{Access, Error, Peer, Ticket};
use plurix_wire::SyncId;

use super::oracle::rejections::expect_accepted;
use super::race_detector;
use super::script::{Address, Step};
use crate::oracle::{Result, fail, require};
use crate::stats::CoveragePoint;
use crate::world::World;

const ORACLE: &str = "script";

/// The execution state of a worker.
#[derive(Debug, Default)]
pub(super) struct Worker {
    pub(super) station: usize,
    pub(super) interval: usize,
    /// Index of the next step in the current interval.
    pc: usize,
    pub(super) state: State,
    held: Vec<SyncId>,
    ticket: Option<Ticket>,
    /// Whether the last `LoadReady` found its message published.
    saw_ready: bool,
    /// With message logging, the ranges that the worker may have written since its last release or
    /// acquire.
    pub(super) borrowed: BorrowedRanges,
    /// Whether the next step has already been reported to the message log as a race.
    pub(super) is_racing: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum State {
    #[default]
    Runnable,
    Blocked,
    AtBarrier,
    Done,
}

impl Worker {
    /// Creates a worker on `station` that starts in `interval`.
    pub(super) fn new(station: usize, interval: usize) -> Self {
        Self {
            station,
            interval,
            ..Self::default()
        }
    }

    /// Adopts the script position of `old`, a suspended worker of the previous epoch. Replaying its
    /// log brings the team up to that position.
    pub(super) fn restore_position(&mut self, old: &mut Self) {
        (self.pc, self.saw_ready, self.is_racing) = (old.pc, old.saw_ready, old.is_racing);
        self.borrowed = std::mem::take(&mut old.borrowed);
    }

    /// Enters the next interval. With message logging, the barrier may be a replayed one, so only
    /// [`Self::apply_event_result`] resets the script position.
    pub(super) fn next_interval(&mut self, is_logged: bool) {
        self.interval += 1;
        self.state = State::Runnable;
        if !is_logged {
            self.pc = 0;
        }
    }

    /// Advances the script position if the message log has completed this worker's pending event.
    pub(super) fn apply_event_result(&mut self, result: Option<EventResult>) {
        match result {
            Some(EventResult::Gathered(_)) => self.pc = 0,
            Some(_) if !self.is_racing => self.pc += 1,
            _ => {}
        }
    }
}

impl World {
    /// Executes the next step of a worker if it is runnable.
    pub(crate) fn run_worker(&mut self, index: usize) -> Result<()> {
        self.team.last_active = self.now;
        if self.team.epoch.workers[index].state != State::Runnable {
            return Ok(());
        }
        let is_logged = self.team.epoch.is_logged;
        if is_logged && !self.faults_enabled() {
            // Restart without message logging, because the shrinking mask skips all further steps,
            // and a replay would diverge.
            self.end_team();
            return Ok(());
        }
        if is_logged && !self.advance_message_log(index)? {
            return Ok(());
        }
        let worker = &self.team.epoch.workers[index];
        let script = &self.team.scripts.steps[index][worker.interval];
        let step = script.get(worker.pc).copied();
        let is_skipped = step.is_some_and(|step| self.is_step_skipped(index, step));
        if is_logged && !is_skipped && self.submit_to_message_log(index, step) {
            return Ok(());
        }
        let Some(step) = step else {
            return self.arrive_at_barrier(index);
        };
        let station = self.team.epoch.workers[index].station;
        if !is_skipped {
            if !self.try_enable(index, step)? {
                return self.block_worker(index);
            }
            self.execute_step(index, step)?;
            self.note(format_args!("station {station} worker {index}: {step:?}"));
        }
        let worker = &mut self.team.epoch.workers[index];
        worker.pc += 1;
        worker.is_racing = false;
        let span = match step {
            Step::Compute(span) if !is_skipped => span,
            _ => Span(self.team.timing.within(self.plan.team.think_ns.clone())),
        };
        self.schedule_step(index, span);
        if !is_skipped && matches!(step, Step::Release(_) | Step::SetFlag(_)) {
            self.wake_workers(station);
        }
        self.flush_peer(station)
    }

    pub(super) fn block_worker(&mut self, index: usize) -> Result<()> {
        self.team.epoch.workers[index].state = State::Blocked;
        self.flush_peer(self.team.epoch.workers[index].station)
    }

    /// Returns whether the shrinking mask includes the station of `worker`.
    fn takes_part(&self, worker: usize) -> bool {
        self.mask
            .has_station(self.plan.team.worker_stations[worker])
    }

    /// Returns whether the shrinking mask skips `step`. A worker always releases the locks it
    /// holds.
    fn is_step_skipped(&self, index: usize, step: Step) -> bool {
        let worker = &self.team.epoch.workers[index];
        match step {
            Step::Release(lock) => !worker.held.contains(&lock),
            _ if worker.ticket.is_some() => false,
            Step::WaitFlag(_, other) if !self.takes_part(other) => true,
            _ => !self.takes_part(index) || !self.faults_enabled(),
        }
    }

    fn execute_step(&mut self, index: usize, step: Step) -> Result<()> {
        match step {
            Step::Store(address, value) => self.worker_store(index, address, |_| value)?,
            Step::Add(address, value) => {
                self.worker_load(index, address)?;
                self.worker_store(index, address, |found| found.wrapping_add(value))?;
            }
            Step::Load(address) => _ = self.worker_load(index, address)?,
            Step::LoadReady(address) => {
                self.team.epoch.workers[index].saw_ready = self.worker_load(index, address)? != 0;
            }
            Step::LoadIfReady(address) => {
                if std::mem::take(&mut self.team.epoch.workers[index].saw_ready) {
                    self.worker_load(index, address)?;
                    self.stats.cover(CoveragePoint::UnlockedWriteObserved);
                }
            }
            Step::RacyAdd(address, value) => self.racy_add(index, address, value)?,
            Step::RacyAddPair([one, other], value) => {
                self.racy_add(index, one, value)?;
                self.racy_add(index, other, value)?;
                self.stats.cover(CoveragePoint::PairStored);
            }
            Step::RacyLoad(address) => _ = self.load_and_check(index, address)?,
            Step::Acquire(lock) => self.record_acquire(index, lock)?,
            Step::Release(lock) => {
                self.record_release(index, lock);
                self.call_peer(index, step, |peer| peer.unlock(lock))?;
            }
            Step::SetFlag(flag) => {
                self.record_flag_set(index, flag);
                self.call_peer(index, step, |peer| peer.set_flag(flag, 1))?;
            }
            Step::WaitFlag(flag, _) => self.record_flag_seen(index, flag),
            Step::Prefetch(range) => {
                let station = self.team.epoch.workers[index].station;
                self.team.epoch.stations[station].peer.prefetch(range);
            }
            Step::FetchAdd(..) | Step::Borrow(_) | Step::Compute(_) => {}
        }
        Ok(())
    }

    /// Requests the pages, lock, flag or counter value that `step` needs. Returns whether the step
    /// can run now.
    fn try_enable(&mut self, index: usize, step: Step) -> Result<bool> {
        let saw_ready = self.team.epoch.workers[index].saw_ready;
        let mut access = |at, required| self.try_access(index, step, at, required);
        match step {
            Step::Load(at) | Step::LoadReady(at) | Step::RacyLoad(at) => access(at, Access::Read),
            Step::LoadIfReady(at) if saw_ready => access(at, Access::Read),
            Step::Store(at, _) | Step::RacyAdd(at, _) => access(at, Access::Write),
            Step::Add(at, _) => Ok(access(at, Access::Write)? && access(at, Access::Read)?),
            // Both pages must be writable simultaneously, because a processor restarts the whole
            // instruction after each page fault.
            Step::RacyAddPair([one, other], _) => {
                Ok(access(one, Access::Write)? && access(other, Access::Write)?)
            }
            Step::Acquire(lock) => self.call_peer(index, step, |peer| peer.acquire(lock)),
            Step::WaitFlag(flag, _) => self.call_peer(index, step, |peer| peer.poll_flag(flag, 1)),
            Step::FetchAdd(counter, value) => self.fetch_add(index, counter, value),
            _ => Ok(true),
        }
    }

    /// Calls the `Peer` of the worker's station, and treats any error as a violation.
    fn call_peer<R>(
        &mut self,
        index: usize,
        step: Step,
        call: impl FnOnce(&mut Peer<View>) -> Result<R, Error>,
    ) -> Result<R> {
        let result = call(self.peer(self.team.epoch.workers[index].station));
        expect_accepted(result, format_args!("worker {index}: {step:?} failed"))
    }

    /// Returns whether the page has the required access, and requests it from the protocol if not.
    fn try_access(&mut self, index: usize, step: Step, at: Address, need: Access) -> Result<bool> {
        let (is_accessible, before, after) = self.call_peer(index, step, |peer| {
            let before = peer.checkpoint_buffer_pages();
            let is_accessible =
                peer.view().access(at.page) >= need || peer.access(at.page, need)?;
            Ok((is_accessible, before, peer.checkpoint_buffer_pages()))
        })?;
        if let Some(limits) = self.plan.team.checkpoints.buffer
            && after > before
            && before >= limits.pages
        {
            fail!(in "bounded copy-on-write", "worker {index} added to {before} buffered pages");
        }
        Ok(is_accessible)
    }

    fn worker_load(&mut self, index: usize, address: Address) -> Result<u8> {
        self.detect_race(index, address, false)?;
        self.load_and_check(index, address)
    }

    /// Loads a byte from an accessible page, and checks it against the value oracle.
    fn load_and_check(&self, index: usize, address: Address) -> Result<u8> {
        let epoch = &self.team.epoch;
        let found = epoch.access(index, address, None)?;
        // The byte of the injected race may hold any value.
        if self.team.scripts.raced() != Some(address) {
            epoch.oracles.state.values.loaded(address, found, index)?;
        }
        Ok(found)
    }

    /// Adds to a byte of a writable page, bypassing the race detector.
    fn racy_add(&mut self, index: usize, address: Address, value: u8) -> Result<()> {
        let sum = self.load_and_check(index, address)?.wrapping_add(value);
        self.team.epoch.access(index, address, Some(sum))?;
        self.team.epoch.oracles.state.values.stored(address, sum);
        Ok(())
    }

    /// Replaces a byte of a writable page with the result of `update`.
    fn worker_store(&mut self, index: usize, at: Address, update: impl Fn(u8) -> u8) -> Result<()> {
        self.detect_race(index, at, true)?;
        let epoch = &mut self.team.epoch;
        let value = update(epoch.access(index, at, None)?);
        epoch.access(index, at, Some(value))?;
        epoch.oracles.state.values.stored(at, value);
        if epoch.is_logged {
            let stores = &mut self.team.message_logs.stores;
            stores.stored((index, epoch.workers[index].interval), (at, value));
        }
        Ok(())
    }

    /// Passes an access to the race detector, and checks any race that it reports.
    fn detect_race(&mut self, index: usize, address: Address, is_store: bool) -> Result<()> {
        let access = race_detector::Access {
            worker: index,
            interval: self.team.epoch.workers[index].interval,
            is_store,
        };
        let epoch = &mut self.team.epoch;
        epoch.oracles.injected_race.accessed(access, address);
        if let Some(race) = epoch.race_detector.access(access, address) {
            self.note(format_args!("{race:?}"));
            self.team.epoch.oracles.injected_race.reported(&race)?;
            self.stats.cover(CoveragePoint::RaceDetected);
        }
        Ok(())
    }

    pub(super) fn record_acquire(&mut self, index: usize, lock: SyncId) -> Result<()> {
        self.team.epoch.workers[index].held.push(lock);
        self.team.epoch.race_detector.acquire(index, lock);
        self.team.epoch.oracles.locks.acquired(index, lock)
    }

    pub(super) fn record_release(&mut self, index: usize, lock: SyncId) {
        let held = &mut self.team.epoch.workers[index].held;
        held.retain(|held| *held != lock);
        self.team.epoch.oracles.locks.released(lock);
        self.team.epoch.race_detector.release(index, lock);
    }

    pub(super) fn record_flag_set(&mut self, index: usize, flag: SyncId) {
        self.team.epoch.race_detector.release(index, flag);
        self.team.epoch.oracles.state.flags.insert(flag, 1);
    }

    pub(super) fn record_flag_seen(&mut self, index: usize, flag: SyncId) {
        self.team.epoch.race_detector.acquire(index, flag);
        self.stats.cover(CoveragePoint::FlagSeen);
    }

    fn fetch_add(&mut self, index: usize, id: SyncId, value: u64) -> Result<bool> {
        let step = Step::FetchAdd(id, value);
        let ticket = match self.team.epoch.workers[index].ticket {
            Some(ticket) => ticket,
            None => self.call_peer(index, step, |peer| peer.add(id, value))?,
        };
        let before = self.call_peer(index, step, |peer| Ok(peer.take_previous_value(ticket)))?;
        self.team.epoch.workers[index].ticket = before.is_none().then_some(ticket);
        let counters = &mut self.team.epoch.oracles.state.counters;
        Ok(before.map(|it| counters.added(id, it, value)).is_some())
    }

    /// Moves a worker to the barrier. A station arrives when the last of its workers has.
    pub(super) fn arrive_at_barrier(&mut self, index: usize) -> Result<()> {
        let worker = &mut self.team.epoch.workers[index];
        require!(worker.held.is_empty(), "{index} holds locks at a barrier");
        worker.state = State::AtBarrier;
        let (station, interval) = (worker.station, worker.interval);
        if self.team.epoch.oracles.barriers.arrived(index) {
            self.team.epoch.race_detector.barrier();
            let snapshot = self.team.epoch.oracles.state.clone();
            self.team.checkpoints.model.on_barrier(snapshot);
        }
        let workers = self.team.epoch.workers.iter();
        let mut local = workers.filter(|worker| worker.station == station);
        if !local.all(|worker| worker.state == State::AtBarrier) {
            return Ok(());
        }
        let text = format_args!("station {station} is at the barrier of interval {interval}");
        self.note(text);
        let contribution = self.team.scripts.contributions[interval][station].clone();
        let kind = self.barrier_kind(station, interval);
        let peer = &mut self.team.epoch.stations[station].peer;
        let arrived = peer.arrive(contribution, kind);
        expect_accepted(arrived, format_args!("station {station} cannot arrive"))?;
        self.flush_peer(station)
    }
}
