//! The slot runner of a station. It claims free worker slots and keeps a process running for each.
//!
//! ```text
//!   poll ──► a slot is free ──► claimed ──► supervisor: runs and restarts the worker process
//!     ▲                                        │
//!     └── the job has ended: kill the worker ◄─┴──► it cannot be restarted: the job fails
//! ```
//!
//! Stations claim free slots without coordination. Each one raises its [quota] the longer a slot
//! stays free, which spreads the workers evenly and moves a failed station's workers within 0.3 s.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use plurix::net::{Address, Credentials};
use plurix::team::job;
use plurix::{ErrorKind, Incarnation, Result, Station};

use crate::collector::Collector;
use crate::record::{Record, record, running_record};
use crate::supervisor::{Exit, Supervisor};
use crate::unmodified::{UnmodifiedState, retry_submitted, suspension};
use crate::worker::Executable;
use crate::{EXIT_EXCLUDED, JobExit, Obstacle, catalog, finish, slots};

/// Delays after a station failure at which each surviving station's quota of a job's worker slots
/// rises: first to an even share rounded down, then rounded up, and finally to all slots. The first
/// delay gives a restarted station time to take its slots back.
const TAKEOVER_DELAYS_MS: [u128; 3] = [150, 200, 300];
/// Like [`TAKEOVER_DELAYS_MS`], for a new job whose stations may still be starting.
const START_DELAYS_MS: [u128; 3] = [50, 100, 500];
/// How long a worker slot must be free before a station that was excluded from the job takes it.
/// After this delay, no other station is assumed to be available.
const EXCLUDED_DELAY: Duration = Duration::from_secs(5);
/// A host that is excluded twice within this time has not advanced the job. The checkpoints in
/// between prove nothing, because a program may be checkpointed just before it fails again.
const RELAPSE_PERIOD: Duration = Duration::from_secs(60);
/// Stations take an unmodified job in the order of their load, and station 1 before others of the
/// same load. Each rank in that order waits this much longer.
const UNMODIFIED_STAGGER: Duration = Duration::from_millis(30);
const UNMODIFIED_RANK_MAX: u32 = 32;
/// How long the other stations wait if station 1 is preferred. Less than [`EXCLUDED_DELAY`].
const PREFERENCE_DELAY: Duration = Duration::from_secs(3);
/// Maximum time to wait for killed workers.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between calls of [`SlotRunner::poll`] while a deadline is pending.
const BUSY_PERIOD: Duration = Duration::from_millis(10);
const IDLE_PERIOD: Duration = Duration::from_millis(100);

/// How a slot runner and its worker processes connect to the cluster.
#[derive(Debug, Clone)]
pub struct SlotRunnerOptions {
    /// Address of the page server.
    pub address: Address,
    /// The [environment variables](crate::environment) that pass the credentials to workers.
    pub security_env: Vec<(&'static str, OsString)>,
    /// Credentials for the slot runner's own additional sessions.
    pub credentials: Credentials,
    /// Whether new unmodified jobs start on station 1, unless it cannot run them.
    pub prefers_first_station: bool,
}

/// Runs the worker processes of jobs on one station. Dropping it kills them.
#[derive(Debug)]
pub struct SlotRunner {
    options: SlotRunnerOptions,
    running: BTreeMap<(u64, usize), Arc<Supervisor>>,
    /// For each job with a free slot, the time at which this station first saw one.
    understaffed_since: BTreeMap<u64, Instant>,
    /// The jobs from which this host was excluded, each with its progress counter and the time.
    excluded: BTreeMap<u64, (u64, Instant)>,
    obstacles: Vec<(u64, Obstacle, String)>,
    files: BTreeMap<u64, Arc<Executable>>,
    events: Sender<WorkerExit>,
    exits: Receiver<WorkerExit>,
    collector: Collector,
    has_polled: bool,
}

/// A worker process has exited and will not be restarted on this host.
#[derive(Debug)]
struct WorkerExit {
    /// The incarnation of this station that claimed the slot.
    owner: Incarnation,
    number: u64,
    slot_index: usize,
    exit: Exit,
}

/// How a job survives a worker that cannot be restarted.
enum Preserved {
    /// The job waits until the user resumes it.
    Suspended,
    /// The job waits for a host that can run it.
    Moved,
    No,
}

impl WorkerExit {
    fn failure(&self) -> Option<String> {
        let text = self.exit.failure.as_ref()?;
        Some(format!("worker {}: {text}", self.slot_index))
    }

    /// Keeps the checkpoints of an unmodified job. Its worker records the program's end itself, so
    /// any other exit is a failure of Plurix or of the host.
    fn preserve_job(&self, tx: &mut plurix::Transaction<'_>) -> Result<Preserved> {
        let (number, exit) = (self.number, &self.exit);
        let Some(at) = running_record(tx, number)? else {
            return Ok(Preserved::No);
        };
        if Obstacle::of_exit(exit.code).is_some()
            || !tx.is_alive(self.owner)
            || !UnmodifiedState::exists(tx, number)?
        {
            return Ok(Preserved::No);
        }
        let reason = &self.failure().unwrap_or_default();
        if UnmodifiedState::get(tx, number)?.is_resumable != 0 {
            UnmodifiedState::update(tx, number, |tx, it| it.suspend(tx, exit.code, reason))?;
            return Ok(Preserved::Suspended);
        }
        if exit.is_restart_limit && *tx.get(tx.get(at)?.progress)? > 0 {
            return Ok(Preserved::Moved);
        }
        Ok(Preserved::No)
    }
}

impl SlotRunner {
    /// Creates a slot runner that has not claimed any slots.
    #[must_use]
    pub fn new(mut options: SlotRunnerOptions) -> Self {
        // Make a socket path absolute, because workers run in the job's working directory.
        options.address = options.address.absolute();
        let (events, exits) = channel();
        Self {
            options,
            running: BTreeMap::new(),
            understaffed_since: BTreeMap::new(),
            excluded: BTreeMap::new(),
            obstacles: Vec::new(),
            files: BTreeMap::new(),
            events,
            exits,
            collector: Collector::default(),
            has_polled: false,
        }
    }

    /// Handles worker exits, claims free slots, and starts the collector if needed. Call this at
    /// least once per [`poll_interval`](Self::poll_interval), with a station that receives updates
    /// in between. Returns a warning for the operator, if there is one.
    pub fn poll(&mut self, station: &mut Station) -> Result<Option<String>> {
        if !std::mem::replace(&mut self.has_polled, true) {
            for number in station.transaction(|tx| catalog::active(tx))? {
                // Claim the job before the stations on which it has failed.
                if station.transaction(|tx| retry_submitted(tx, number))?
                    && let Some(since) = Instant::now().checked_sub(PREFERENCE_DELAY)
                {
                    self.understaffed_since.insert(number, since);
                }
            }
        }
        while let Ok(event) = self.exits.try_recv() {
            self.handle_exit(station, event)?;
        }
        let running = station.transaction(|tx| {
            let mut running = Vec::new();
            for number in catalog::active(tx)? {
                if let Some(at) = running_record(tx, number)?
                    && suspension(tx, number)?.is_none()
                {
                    running.push(*tx.get(at)?);
                }
            }
            Ok(running)
        })?;
        self.stop_stale_workers(station, &running);
        for record in &running {
            self.claim_slots(station, record)?;
            self.check_workers(station, record.number)?;
        }
        self.collector.poll(station, &self.options)
    }

    /// Handles the exit of a worker that is not restarted. Ends its job or, if this host was
    /// excluded from the job, releases this station's worker slots to other hosts.
    fn handle_exit(&mut self, station: &mut Station, mut event: WorkerExit) -> Result<()> {
        match station.transaction(|tx| event.preserve_job(tx))? {
            Preserved::Suspended => return Ok(()),
            Preserved::Moved => event.exit.code = EXIT_EXCLUDED,
            Preserved::No => {}
        }
        let (number, exit, failure) = (event.number, &event.exit, event.failure());
        if let Some((obstacle, reason)) = Obstacle::of_exit(exit.code).zip(exit.failure.clone()) {
            return self.exclude(station, &event, obstacle, reason);
        }
        let job_exit = JobExit {
            observer: event.owner,
            exit_code: exit.code,
            failure: failure.as_deref(),
            output_tail: &exit.output_tail,
        };
        match finish(station, number, &job_exit) {
            // Ignore the exit: the worker failed while this host was partitioned from the cluster,
            // and the job has continued elsewhere.
            Err(error) if matches!(error.kind(), ErrorKind::Team(_)) => Ok(()),
            finished => finished.map(drop),
        }
    }

    /// Releases this station's slots in a job. `stop_stale_workers` then kills their workers.
    fn exclude(
        &mut self,
        station: &mut Station,
        event: &WorkerExit,
        mut obstacle: Obstacle,
        mut reason: String,
    ) -> Result<()> {
        let number = event.number;
        let (progress, is_unmodified) = station.transaction(|tx| {
            let Some(at) = running_record(tx, number)? else {
                return Ok((0, false));
            };
            let progress = *tx.get(tx.get(at)?.progress)?;
            Ok((progress, UnmodifiedState::exists(tx, number)?))
        })?;
        // An unmodified job returns to an excluded host without progress only if no other can run
        // it.
        let previous = self.excluded.insert(number, (progress, Instant::now()));
        let is_repeated =
            previous.is_some_and(|(count, at)| count >= progress || at.elapsed() < RELAPSE_PERIOD);
        let is_last_host =
            is_unmodified && event.slot_index == 0 && (is_repeated || station.members() == 1);
        if is_last_host && obstacle != Obstacle::CheckpointUnavailable {
            obstacle = Obstacle::NoHost;
        }
        // Repeat the reports that can end a run, because its launcher may attach later.
        if previous.is_none() || obstacle != Obstacle::Excluded {
            self.obstacles.push((number, obstacle, reason.clone()));
        }
        let is_stuck = matches!(obstacle, Obstacle::NoHost | Obstacle::CheckpointUnavailable);
        slots::truncate(&mut reason);
        station.transaction(|tx| {
            if is_stuck && let Some(slot) = slots::slot(tx, number, event.slot_index)? {
                slots::set_note(tx, slot, Some(obstacle), &reason)?;
            }
            if let Some(at) = record(tx, number)? {
                tx.get_mut(at)?.release_claims(event.owner);
            }
            Ok(())
        })
    }

    /// Returns the jobs that this station has given up since the last call, with the reasons.
    pub fn take_obstacles(&mut self) -> Vec<(u64, Obstacle, String)> {
        std::mem::take(&mut self.obstacles)
    }

    /// Returns the maximum time until the next call of [`poll`](Self::poll). The thread that polls
    /// is also unparked when a worker has ended.
    #[must_use]
    pub fn poll_interval(&self) -> Duration {
        let is_failing = self.running.values().any(|worker| worker.is_failing());
        if is_failing || !self.understaffed_since.is_empty() {
            BUSY_PERIOD
        } else {
            IDLE_PERIOD
        }
    }

    /// Returns whether this station runs a worker process.
    #[must_use]
    pub fn has_workers(&self) -> bool {
        !self.running.is_empty()
    }

    /// This station's workers of a job, with their slots.
    fn workers(&self, number: u64) -> impl Iterator<Item = (usize, &Supervisor)> {
        let workers = self.running.range((number, 0)..(number + 1, 0));
        workers.map(|((_, slot_index), worker)| (*slot_index, &**worker))
    }

    /// Passes each worker's session and the job's progress to the worker's supervisor, and stores
    /// in the heap what the worker is waiting for.
    fn check_workers(&self, station: &mut Station, number: u64) -> Result<()> {
        for (slot_index, worker) in self.workers(number) {
            let found = station.transaction(|tx| {
                let slot = slots::slots(tx, number)?.get(slot_index);
                let Some((at, slot)) = record(tx, number)?.zip(slot) else {
                    return Ok(None);
                };
                let progress = *tx.get(tx.get(at)?.progress)?;
                let session = slots::session(tx, number, slot_index)?;
                Ok(Some((progress, session, slot.note(tx)?)))
            })?;
            let Some((progress, session, published)) = found else {
                continue;
            };
            let mut note = worker.check(progress, session).unwrap_or_default();
            slots::truncate(&mut note);
            if note != published {
                station.transaction(|tx| match slots::slot(tx, number, slot_index)? {
                    Some(slot) => slots::set_note(tx, slot, None, &note),
                    None => Ok(()),
                })?;
            }
        }
        Ok(())
    }

    /// Kills the workers of jobs that have ended, and of slots that this station no longer holds.
    fn stop_stale_workers(&mut self, station: &Station, running: &[Record]) {
        let incarnation = station.incarnation().0;
        self.running.retain(|(number, slot_index), supervisor| {
            let record = running.iter().find(|record| record.number == *number);
            let is_ours = record.is_some_and(|record| record.claims[*slot_index] == incarnation);
            if !is_ours {
                supervisor.stop();
            }
            is_ours
        });
        let is_known = |number: &u64| running.iter().any(|record| record.number == *number);
        self.files.retain(|number, _| is_known(number));
        self.excluded.retain(|number, _| is_known(number));
        self.understaffed_since.retain(|number, _| is_known(number));
    }

    /// Claims free slots of a job up to this station's quota, and starts their workers.
    fn claim_slots(&mut self, station: &mut Station, record: &Record) -> Result<()> {
        let number = record.number;
        let is_unmodified = station.transaction(|tx| UnmodifiedState::exists(tx, number))?;
        let free = station.transaction(|tx| Ok(record.free_slots(tx)))?;
        // An unmodified job needs only its first worker, and gains nothing from two on one station.
        let takes_only_first = is_unmodified && self.workers(number).next().is_some();
        let is_suitable = |slot_index: &usize| *slot_index == 0 || !takes_only_first;
        let Some(first) = free.first().filter(|it| is_suitable(it)) else {
            self.understaffed_since.remove(&number);
            return Ok(());
        };
        let delays = match record.claims[*first] {
            0 => START_DELAYS_MS,
            _ => TAKEOVER_DELAYS_MS,
        };
        let since = self.understaffed_since.entry(number);
        let since = *since.or_insert_with(Instant::now);
        if self.excluded.contains_key(&number) && since.elapsed() < EXCLUDED_DELAY {
            return Ok(());
        }
        if is_unmodified && *first == 0 {
            let defers = self.options.prefers_first_station && station.number() > 1;
            if defers && record.claims[0] == 0 && since.elapsed() < PREFERENCE_DELAY {
                return Ok(());
            }
            let rank = 2 * self.running.len() as u32 + u32::from(station.number() > 1);
            if station.members() > 1
                && since.elapsed() < UNMODIFIED_STAGGER * rank.min(UNMODIFIED_RANK_MAX)
            {
                return Ok(());
            }
        }
        let workers = record.workers as usize;
        let quota = quota(workers, station.members(), since.elapsed(), delays);
        let wanted = match is_unmodified {
            true => 1,
            false => quota.saturating_sub(self.workers(number).count()),
        };
        let claimed = station.transaction(|tx| {
            let Some(at) = crate::record::record(tx, number)? else {
                return Ok(Vec::new());
            };
            let mut claimed = Vec::new();
            let free = tx.get(at)?.free_slots(tx).into_iter();
            for slot_index in free.filter(is_suitable).take(wanted) {
                if takes_only_first {
                    let own = tx.incarnation();
                    tx.get_mut(at)?.release_claims(own);
                }
                if let Some(slot) = slots::slot(tx, number, slot_index)? {
                    tx.get_mut(slot)?.pid = 0;
                    job::State::set_session(tx, number, slot_index, job::Session::default())?;
                    tx.get_mut(at)?.claims[slot_index] = tx.incarnation().0;
                    claimed.push(slot_index);
                }
            }
            Ok(claimed)
        })?;
        for slot_index in claimed {
            self.spawn_worker(station, record, slot_index)?;
        }
        Ok(())
    }

    /// Starts a supervisor thread that keeps a worker process running for a slot.
    fn spawn_worker(
        &mut self,
        station: &mut Station,
        record: &Record,
        slot_index: usize,
    ) -> Result<()> {
        let number = record.number;
        let file = match self.files.get(&number) {
            Some(file) => Arc::clone(file),
            None => {
                let file = Arc::new(Executable::load(station, record)?);
                // Check that the job is still running. Otherwise the collector may have freed the
                // executable while it was being read.
                let running = station.transaction(|tx| running_record(tx, number))?;
                if running.is_none() {
                    return Ok(());
                }
                self.files.insert(number, Arc::clone(&file));
                file
            }
        };
        let supervisor = Arc::new(Supervisor::default());
        self.running
            .insert((number, slot_index), Arc::clone(&supervisor));
        let (options, events) = (self.options.clone(), self.events.clone());
        let (owner, poller) = (station.incarnation(), std::thread::current());
        let report = move |exit| WorkerExit {
            owner,
            number,
            slot_index,
            exit,
        };
        let supervise = move || {
            let start = || file.start(&options, (number, slot_index));
            if let Some(exit) = supervisor.run(start) {
                // The send only fails if the slot runner has been dropped.
                let _ = events.send(report(exit));
            }
            poller.unpark();
        };
        let thread = std::thread::Builder::new().name(format!("program-{number}"));
        if let Err(error) = thread.spawn(supervise) {
            let exit = Exit::failed(1, format!("cannot start a thread: {error}"));
            let _ = self.events.send(report(exit));
        }
        Ok(())
    }
}

impl Drop for SlotRunner {
    fn drop(&mut self) {
        self.running.values().for_each(|it| it.stop());
        // If the page server stopped first, a resumed job would wait for these sessions to time
        // out.
        let deadline = Instant::now() + EXIT_TIMEOUT;
        self.running.values().for_each(|it| it.await_exit(deadline));
    }
}

/// Returns how many of a job's `slots` one of `stations` may hold after a slot has been free for
/// `free_for`. After the last delay, one station may hold all slots, in case the other stations are
/// busy or run no jobs.
fn quota(slots: usize, stations: usize, free_for: Duration, delays_ms: [u128; 3]) -> usize {
    let stations = stations.max(1);
    let stages = [
        1,
        (slots / stations).max(1),
        slots.div_ceil(stations),
        slots,
    ];
    let passed = delays_ms.iter().filter(|ms| free_for.as_millis() >= **ms);
    stages[passed.count()]
}

/// Releases the worker slots that stations hold beyond an even share, so that stations with fewer
/// workers claim them. A job whose slots are released resumes from its latest checkpoint.
pub fn rebalance(station: &mut Station) -> Result<()> {
    let stations = station.members();
    station.transaction(|tx| {
        for number in catalog::active(tx)? {
            if let Some(at) = running_record(tx, number)? {
                let job = *tx.get(at)?;
                let claims = job.claims.get(..job.workers as usize).unwrap_or_default();
                for slot_index in surplus_slots(claims, stations) {
                    tx.get_mut(at)?.claims[slot_index] = 0;
                }
            }
        }
        Ok(())
    })
}

/// Returns the indices of the `claims` that exceed their owner's even share among `stations`.
fn surplus_slots(claims: &[u64], stations: usize) -> Vec<usize> {
    let mut owned = BTreeMap::<u64, Vec<usize>>::new();
    for (slot_index, owner) in claims.iter().enumerate().filter(|(_, it)| **it != 0) {
        owned.entry(*owner).or_default().push(slot_index);
    }
    let mut owned: Vec<_> = owned.into_values().collect();
    owned.sort_by_key(|slots| std::cmp::Reverse(slots.len()));
    let stations = stations.max(1);
    let share = |rank| claims.len() / stations + usize::from(rank < claims.len() % stations);
    let ranked = owned.into_iter().enumerate();
    let surplus = ranked.flat_map(|(rank, slots)| slots.into_iter().skip(share(rank)));
    surplus.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_slots_beyond_an_even_share_are_released() {
        assert_eq!(surplus_slots(&[7, 8, 7], 3), [2]);
        assert_eq!(surplus_slots(&[7, 8, 7, 8], 3), [3]);
        assert!(surplus_slots(&[7, 8, 7], 2).is_empty());
        assert!(surplus_slots(&[7, 0, 0], 5).is_empty());
    }

    #[test]
    fn survivors_take_over_equal_shares_before_any_takes_more() {
        let quotas = |slots, stations| {
            let times = [0, 150, 200, 300].map(Duration::from_millis);
            times.map(|time| quota(slots, stations, time, TAKEOVER_DELAYS_MS))
        };
        assert_eq!(quotas(64, 3), [1, 21, 22, 64]);
        assert_eq!(quotas(2, 3), [1, 1, 1, 2]);
        assert_eq!(quotas(8, 1), [1, 8, 8, 8]);
    }
}
