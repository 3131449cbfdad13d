//! Message logging in the simulated team. When the team restarts, the workers of surviving stations
//! keep their position and their logs are replayed. The oracles of the new epoch check replayed
//! events like any others, and the final result must be unchanged.
//!
//! ```text
//!   worker runs ──► advance_message_log: replayed or pending event ──► oracles
//!                      │ no event left, and memory is accessible
//!                      ▼
//!                   next step of the script ──if it synchronizes──► submit_to_message_log
//! ```

use std::collections::BTreeSet;
use std::ops::Range;

use plurix_protocol::Span;
use plurix_protocol::team::message_log::{Event, EventResult, MessageLog, ReplayAction};
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::oracle::determinants::{Determinants, ORACLE};
use super::oracle::replay::{self, Stores};
use super::script::{Address, Step};
use super::{Epoch, add_regions};
use crate::oracle::{Result, Violation};
use crate::plan::TeamPlan;
use crate::random::{Random, RandomStream};
use crate::stats::CoveragePoint;
use crate::world::World;

/// Percentage of surviving stations that roll back anyway, as in shrinking recovery.
const ROLLBACK_PERCENT: u64 = 15;

/// Message logging state that persists across the team's epochs.
pub(super) struct MessageLogs {
    /// Size limit of each station's log, in bytes. Some runs exceed it.
    max_bytes: u64,
    /// Stations whose workers are suspended for replay.
    suspended: BTreeSet<usize>,
    /// Stations whose log was lost with their process.
    pub(super) lost: BTreeSet<usize>,
    chance: Random,
    oracle: Determinants,
    pub(super) stores: Stores,
}

impl MessageLogs {
    pub(super) fn new(seed: u64) -> Self {
        let mut chance = Random::nth(seed, RandomStream::Team, 13);
        Self {
            max_bytes: chance.pick(&[3_000, 10_000, 1 << 20, 1 << 20]),
            suspended: BTreeSet::new(),
            lost: BTreeSet::new(),
            chance,
            oracle: Determinants::default(),
            stores: Stores::default(),
        }
    }
}

/// Returns whether a phase ends with `interval`. Without checkpoints, every interval is a phase.
fn ends_phase(plan: &TeamPlan, interval: usize) -> bool {
    let ends = plan.checkpoints.phase_ends.get(interval).copied();
    ends.unwrap_or(interval < plan.intervals)
}

/// Returns the phase that contains `interval`.
pub(super) fn phase_of(plan: &TeamPlan, interval: usize) -> u64 {
    (0..interval).filter(|it| ends_phase(plan, *it)).count() as u64
}

fn local_workers(plan: &TeamPlan, station: usize) -> Range<usize> {
    let first_of = |station| plan.worker_stations.partition_point(|at| *at < station);
    first_of(station)..first_of(station + 1)
}

/// Returns the synchronization event that `step` causes, if any.
fn event(step: Step) -> Option<Event> {
    Some(match step {
        Step::Acquire(lock) => Event::Lock(lock),
        Step::Release(lock) => Event::Unlock(lock),
        Step::SetFlag(flag) => Event::SetFlag(flag, 1),
        Step::WaitFlag(flag, _) => Event::WaitFlag(flag, 1),
        Step::FetchAdd(counter, value) => Event::Add(counter, value),
        _ => return None,
    })
}

fn address_of(offset: u64) -> Address {
    let page = PageNumber::containing(offset);
    Address::new(page, (offset % PAGE_BYTES as u64) as u16)
}

impl World {
    /// Suspends the workers that need not roll back at the end of an epoch.
    pub(super) fn suspend_workers(&mut self) {
        let (epoch, logs) = (&mut self.team.epoch, &mut self.team.message_logs);
        logs.suspended.clear();
        for (index, station) in epoch.stations.iter_mut().enumerate() {
            let may_suspend = epoch.is_logged && !logs.chance.chance(ROLLBACK_PERCENT);
            let borrowed = |worker: usize| epoch.workers[worker].borrowed.clone();
            if may_suspend && station.peer.suspend(borrowed) {
                logs.suspended.insert(index);
            }
        }
    }

    /// Carries the message logs and suspended workers of the `previous` epoch over into the new
    /// one. Returns `false` if some suspended workers must roll back after all.
    pub(super) fn resume_logs(&mut self, mut previous: Epoch) -> bool {
        let plan = &self.plan.team;
        let (epoch, logs) = (&mut self.team.epoch, &mut self.team.message_logs);
        let lost = std::mem::take(&mut logs.lost);
        logs.suspended.retain(|station| !lost.contains(station));
        for (index, station) in epoch.stations.iter_mut().enumerate() {
            let old = previous.stations.get_mut(index);
            match old.filter(|_| !lost.contains(&index)) {
                Some(old) if logs.suspended.contains(&index) => {
                    std::mem::swap(&mut station.peer, &mut old.peer);
                    std::mem::swap(&mut station.memory, &mut old.memory);
                    station.peer.reset_for_replay();
                    add_regions(&mut station.peer, plan, &epoch.start);
                    for worker in local_workers(plan, index) {
                        epoch.workers[worker].restore_position(&mut previous.workers[worker]);
                    }
                    self.stats.cover(CoveragePoint::WorkersNotRolledBack);
                }
                old => {
                    let log = old.and_then(|old| old.peer.take_message_log());
                    if log.is_none() {
                        for worker in local_workers(plan, index) {
                            logs.stores.roll_back((worker, epoch.start.phase));
                        }
                    }
                    let log = log.unwrap_or(MessageLog::new(logs.max_bytes));
                    station.peer.enable_message_log(log);
                }
            }
        }
        epoch.is_logged = true;
        logs.oracle.begin();
        logs.stores.begin_epoch();
        let checkpoint_phase = phase_of(plan, epoch.start.phase);
        let peers = epoch.stations.iter_mut().map(|station| &mut station.peer);
        let max_bytes = logs.max_bytes / 2;
        let all = Vec::from_iter(peers.map(|it| it.determinant_log(checkpoint_phase, max_bytes)));
        let determinant_logs: Option<Vec<_>> = all.into_iter().collect();
        let mut can_resume = true;
        for (index, station) in epoch.stations.iter_mut().enumerate() {
            let (workers, determinants) = (local_workers(plan, index), determinant_logs.clone());
            can_resume &= station.peer.resume(checkpoint_phase, workers, determinants);
        }
        can_resume
    }

    /// Executes the next replayed or pending event of a worker. Returns whether none is left, so
    /// that the worker can continue its script.
    pub(super) fn advance_message_log(&mut self, index: usize) -> Result<bool> {
        let station = self.team.epoch.workers[index].station;
        let peer = self.peer(station);
        let (was_suspended, is_replay) = (peer.is_suspended(), peer.is_replaying(index));
        let action = (peer.advance(index)).map_err(|error| Violation::new(ORACLE, error))?;
        let is_suspended = peer.is_suspended();
        let (epoch, stores) = (&mut self.team.epoch, &mut self.team.message_logs.stores);
        let worker = (index, epoch.workers[index].interval);
        let values = &mut epoch.oracles.state.values;
        stores.enter(worker, is_replay || was_suspended, values);
        let peer = &self.team.epoch.stations[station].peer;
        let any_replaying =
            local_workers(&self.plan.team, station).any(|worker| peer.is_replaying(worker));
        if any_replaying && self.team.message_logs.suspended.contains(&station) {
            replay::check_hidden(peer.view(), self.plan.team.pages())?;
        }
        if was_suspended && !is_suspended {
            self.note(format_args!("the workers of station {station} resume"));
            self.wake_workers(station);
        }
        match action {
            ReplayAction::Idle if !is_suspended => {
                let result = self.peer(station).take_result(index);
                self.team.epoch.workers[index].apply_event_result(result);
                return Ok(true);
            }
            ReplayAction::Idle | ReplayAction::Blocked => self.block_worker(index)?,
            ReplayAction::ArriveAtBarrier { .. } => self.arrive_at_barrier(index)?,
            ReplayAction::Completed(event, result) => {
                let how = if is_replay { "replayed" } else { "live" };
                let text = format_args!("station {station} worker {index}, {how}: {event:?}");
                self.note(text);
                self.check_logged_event(index, (&event, &result), is_replay)?;
                self.wake_workers(station);
                self.wake_worker(index);
                self.flush_peer(station)?;
            }
        }
        Ok(false)
    }

    /// Submits a worker's next step, or the barrier if `step` is `None`, to the message log.
    /// Returns whether this queued an event that the log must execute first.
    pub(super) fn submit_to_message_log(&mut self, index: usize, step: Option<Step>) -> bool {
        let epoch = &mut self.team.epoch;
        let worker = &mut epoch.workers[index];
        let event = match step {
            None => Event::Barrier {
                contribution: Default::default(),
                ends_phase: ends_phase(&self.plan.team, worker.interval),
            },
            Some(Step::Store(address, _) | Step::Add(address, _) | Step::Borrow(address)) => {
                let offset = address.heap_offset();
                worker.borrowed.add(offset..offset + 1);
                return false;
            }
            Some(step) if step.is_racy() && !worker.is_racing => {
                worker.is_racing = true;
                Event::Race
            }
            Some(step) => match event(step) {
                Some(event) => event,
                None => return false,
            },
        };
        let peer = &mut epoch.stations[worker.station].peer;
        peer.submit(index, event, &mut worker.borrowed);
        let span = Span(self.team.timing.within(self.plan.team.think_ns.clone()));
        self.schedule_step(index, span);
        true
    }

    /// Passes an event that the message log has executed to the oracles.
    fn check_logged_event(
        &mut self,
        index: usize,
        completed: (&Event, &EventResult),
        is_replay: bool,
    ) -> Result<()> {
        let worker = (index, self.team.epoch.workers[index].interval);
        let (oracles, logs) = (&mut self.team.epoch.oracles, &mut self.team.message_logs);
        if !matches!(completed.0, Event::Store(..) | Event::Add(..) | Event::Race) {
            logs.stores.synchronized(worker);
        }
        match completed {
            (Event::Store(offset, bytes), _) => {
                for (at, byte) in (*offset..).zip(bytes) {
                    let store = (address_of(at), *byte);
                    logs.stores
                        .check_replayed(worker, store, &oracles.state.values)?;
                }
                self.stats.cover(CoveragePoint::WriteReplayed);
            }
            (&Event::Lock(lock), _) => {
                self.record_acquire(index, lock)?;
                let oracle = &mut self.team.message_logs.oracle;
                oracle.acquired(worker, lock, is_replay)?;
                self.stats
                    .cover_if(is_replay, CoveragePoint::LockOrderReplayed);
            }
            (&Event::Unlock(lock), _) => self.record_release(index, lock),
            (&Event::SetFlag(flag, _), _) => self.record_flag_set(index, flag),
            (&Event::WaitFlag(flag, _), _) => self.record_flag_seen(index, flag),
            (&Event::Add(counter, value), &EventResult::PreviousValue(previous)) => {
                oracles.state.counters.added(counter, previous, value);
                logs.oracle.counted(worker, previous, is_replay)?;
            }
            _ => {}
        }
        Ok(())
    }
}
