//! The slot runner of a station. It claims free worker slots and keeps a process running for each.
//!
//! ```text
//!   poll ──► a slot is free ──► claimed ──► supervisor: runs and restarts the worker process
//!     ▲                                        │
//!     └── the job has ended: kill the worker ◄─┴──► it cannot be restarted: the job fails
//! ```

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use plurix::net::{Address, Credentials};
use plurix::team::job;
use plurix::{ErrorKind, Result, Station, Transaction};

use crate::claim_policy::{Candidate, PREFERENCE_DELAY, Vacancy, claimable_slots, surplus_slots};
use crate::garbage_collector::Collector;
use crate::record::{Record, record, running_record};
use crate::supervisor::{Exit, Supervisor};
use crate::unmodified::{UnmodifiedState, retry_submitted, suspension};
use crate::worker_command::WorkerCommand;
use crate::worker_exit::{Preserved, WorkerExit};
use crate::{EXIT_EXCLUDED, JobExit, Obstacle, Prestarted, catalog, finish, slots};

/// A host that is excluded twice within this time has not advanced the job. The checkpoints in
/// between prove nothing, because a program may be checkpointed just before it fails again.
const RELAPSE_PERIOD: Duration = Duration::from_secs(60);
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
    /// This station's workers, by the number of the job and the index of the slot.
    supervisors: BTreeMap<(u64, usize), Arc<Supervisor>>,
    /// For each job with a free slot, the time at which this station first saw one.
    understaffed_since: BTreeMap<u64, Instant>,
    /// The jobs from which this host was excluded.
    excluded: BTreeMap<u64, Exclusion>,
    /// The jobs that this station has given up, until the caller takes them.
    obstacles: Vec<(u64, Obstacle, String)>,
    /// How to start the workers of each job that this station has run.
    commands: BTreeMap<u64, Arc<WorkerCommand>>,
    prestarted: Option<Prestarted>,
    exit_sender: Sender<WorkerExit>,
    exits: Receiver<WorkerExit>,
    collector: Collector,
    has_polled: bool,
    /// When a poll has last found a worker on this station.
    had_workers_at: Option<Instant>,
}

/// The latest time that this host was excluded from a job.
#[derive(Debug, Clone, Copy)]
struct Exclusion {
    /// The job's progress counter at that time.
    progress: u64,
    at: Instant,
}

impl SlotRunner {
    /// Creates the part of a station that runs the worker processes of jobs. It starts none until
    /// [`poll`](Self::poll) is called. The first worker may be a
    /// [`prestarted`](crate::prestart_companion) one.
    #[must_use]
    pub fn new(options: SlotRunnerOptions, prestarted: Option<Prestarted>) -> Self {
        let (exit_sender, exits) = channel();
        Self {
            options,
            supervisors: BTreeMap::new(),
            understaffed_since: BTreeMap::new(),
            excluded: BTreeMap::new(),
            obstacles: Vec::new(),
            commands: BTreeMap::new(),
            prestarted,
            exit_sender,
            exits,
            collector: Collector::default(),
            has_polled: false,
            had_workers_at: None,
        }
    }

    /// Keeps this station's worker processes in line with the jobs in the heap: handles exits,
    /// kills workers that are no longer wanted, starts workers for free slots, and frees finished
    /// jobs. Returns a warning for the operator, if there is one.
    ///
    /// Call this at least once per [`poll_interval`](Self::poll_interval), with a station that
    /// receives updates in between.
    pub fn poll(&mut self, station: &mut Station) -> Result<Option<String>> {
        if !self.has_polled {
            self.has_polled = true;
            self.retry_suspended_jobs(station)?;
        }
        if self.has_workers() {
            self.had_workers_at = Some(Instant::now());
        }
        while let Ok(event) = self.exits.try_recv() {
            self.handle_exit(station, event)?;
        }
        let running = station.transaction(|tx| runnable_jobs(tx))?;
        self.stop_stale_workers(station, &running);
        for record in &running {
            self.claim_slots(station, record)?;
            self.monitor_workers(station, record.number)?;
        }
        if self.understaffed_since.is_empty() {
            self.prestarted = None;
        }
        self.collector.poll(station, &self.options)
    }

    /// Called when this station starts. Lets the jobs run again that were suspended after a failure
    /// in order to wait for a new station.
    fn retry_suspended_jobs(&mut self, station: &mut Station) -> Result<()> {
        for number in station.transaction(|tx| catalog::active(tx))? {
            // Stations take a free slot after a delay. Pretend that this one has already waited, so
            // that it gets the job before the stations on which the job has failed.
            if station.transaction(|tx| retry_submitted(tx, number))?
                && let Some(since) = Instant::now().checked_sub(PREFERENCE_DELAY)
            {
                self.understaffed_since.insert(number, since);
            }
        }
        Ok(())
    }

    /// Decides what becomes of a job after one of its workers has exited for good on this host. The
    /// job is suspended with its checkpoint, or is left to other hosts if the exit code names an
    /// *obstacle* to running it here. Otherwise, the worker's exit ends the job.
    fn handle_exit(&mut self, station: &mut Station, mut event: WorkerExit) -> Result<()> {
        match station.transaction(|tx| event.preserve_job(tx))? {
            Preserved::Suspended => return Ok(()),
            // Replace the code, so that the next step leaves the job to other hosts.
            Preserved::Moved => event.exit.code = EXIT_EXCLUDED,
            Preserved::No => {}
        }
        let exit = &event.exit;
        if let Some(obstacle) = Obstacle::of_exit(exit.code)
            && let Some(reason) = exit.failure.clone()
        {
            return self.exclude(station, &event, obstacle, reason);
        }
        let failure = event.failure();
        let job_exit = JobExit {
            observer: event.owner,
            exit_code: exit.code,
            failure: failure.as_deref(),
            output_tail: &exit.output_tail,
        };
        match finish(station, event.number, &job_exit) {
            // The exit was rejected, because the cluster has declared this station failed. The job
            // continues elsewhere, so there is nothing to record.
            Err(error) if matches!(error.kind(), ErrorKind::Team(_)) => Ok(()),
            finished => finished.map(drop),
        }
    }

    /// Gives up a job on this host, after one of its workers has reported an `obstacle` to running
    /// it here: releases all of this station's worker slots to other hosts, and records the
    /// `reason` for the user. The next `stop_stale_workers` kills the job's other workers on this
    /// station.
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
                // The job has ended, so these values no longer matter.
                return Ok((0, false));
            };
            let progress = *tx.get(tx.get(at)?.progress)?;
            Ok((progress, UnmodifiedState::exists(tx, number)?))
        })?;

        // An unmodified job returns to a host that has given it up only if no other host takes it.
        // So if its main worker (slot 0) fails here again soon, or without progress, or if this is
        // the only station, then no host can run the job.
        let at = Instant::now();
        let previous = self.excluded.insert(number, Exclusion { progress, at });
        let is_repeated = previous.is_some_and(|previous| {
            previous.progress >= progress || previous.at.elapsed() < RELAPSE_PERIOD
        });
        if is_unmodified && event.slot_index == 0 {
            let has_other_host = !is_repeated && station.members() > 1;
            obstacle = obstacle.of_unmodified_job(has_other_host);
        }

        // Report a plain exclusion once. The other obstacles can end a run, and are repeated,
        // because the run's launcher may not have been listening yet.
        if previous.is_none() || obstacle != Obstacle::Excluded {
            self.obstacles.push((number, obstacle, reason.clone()));
        }

        // If other hosts cannot help, store the reason, so that clients can show why the job waits.
        let is_stuck = !matches!(obstacle, Obstacle::Excluded | Obstacle::UnsuitableHost);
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
        let is_failing = self.supervisors.values().any(|worker| worker.is_failing());
        // A launcher stops its stations when the job ends, which they notice only between waits.
        let is_recent = |time: Instant| time.elapsed() < IDLE_PERIOD;
        let has_just_finished = !self.has_workers() && self.had_workers_at.is_some_and(is_recent);
        if is_failing || has_just_finished || !self.understaffed_since.is_empty() {
            BUSY_PERIOD
        } else {
            IDLE_PERIOD
        }
    }

    /// Returns whether this station runs a worker process.
    #[must_use]
    pub fn has_workers(&self) -> bool {
        !self.supervisors.is_empty()
    }

    /// This station's workers of a job, with their slots.
    fn workers(&self, number: u64) -> impl Iterator<Item = (usize, &Supervisor)> {
        let workers = self.supervisors.range((number, 0)..(number + 1, 0));
        workers.map(|((_, slot_index), worker)| (*slot_index, &**worker))
    }

    /// Checks the health of this station's workers of job `number`. Each worker's supervisor gets
    /// the job's progress and the state of the worker's session, and kills a worker that has
    /// failed. If a worker is stalled, the reason is stored in the heap as its slot's *note*, for
    /// clients to show.
    fn monitor_workers(&self, station: &mut Station, number: u64) -> Result<()> {
        for (slot_index, worker) in self.workers(number) {
            let found = station.transaction(|tx| {
                let slot = slots::slots(tx, number)?.get(slot_index);
                let (Some(at), Some(slot)) = (record(tx, number)?, slot) else {
                    return Ok(None);
                };
                let progress = *tx.get(tx.get(at)?.progress)?;
                let session = slots::session(tx, number, slot_index)?;
                Ok(Some((progress, session, slot.note(tx)?)))
            })?;
            let Some((progress, session, stored_note)) = found else {
                // The job has been freed meanwhile.
                continue;
            };
            let mut note = worker.monitor(progress, session).unwrap_or_default();
            slots::truncate(&mut note);
            if note != stored_note {
                station.transaction(|tx| match slots::slot(tx, number, slot_index)? {
                    Some(slot) => slots::set_note(tx, slot, None, &note),
                    None => Ok(()),
                })?;
            }
        }
        Ok(())
    }

    /// Kills this station's workers whose job is not among the `running` ones, or whose slot is no
    /// longer assigned to this station. Also forgets what it has cached about such jobs.
    fn stop_stale_workers(&mut self, station: &Station, running: &[Record]) {
        // A job's `claims` have, for each slot, the incarnation (session id) of its station.
        let incarnation = station.incarnation().0;
        // All workers share one grace period, or the delay would grow with their number.
        let now = Instant::now();
        self.supervisors.retain(|(number, slot_index), supervisor| {
            let record = running.iter().find(|record| record.number == *number);
            let is_ours = record.is_some_and(|record| record.claims[*slot_index] == incarnation);
            // The other workers follow the first one, which ends the job.
            if record.is_none() && *slot_index > 0 {
                supervisor.allow_exit(now);
            }
            if !is_ours {
                supervisor.stop();
            }
            is_ours
        });
        let is_running = |number: &u64| running.iter().any(|record| record.number == *number);
        self.commands.retain(|number, _| is_running(number));
        self.excluded.retain(|number, _| is_running(number));
        self.understaffed_since
            .retain(|number, _| is_running(number));
    }

    /// Assigns free worker slots of `job` to this station, and starts their workers. The
    /// [policy](crate::claim_policy) allows more slots the longer one has been free, so a later
    /// poll may take what this one leaves.
    fn claim_slots(&mut self, station: &mut Station, job: &Record) -> Result<()> {
        let number = job.number;
        let is_unmodified = station.transaction(|tx| UnmodifiedState::exists(tx, number))?;
        let free = station.transaction(|tx| Ok(job.free_slots(tx)))?;
        let job_workers = self.workers(number).count();
        // An unmodified job gains nothing from two workers on one station, but cannot run without
        // slot 0. A station that has a worker therefore takes only slot 0, in exchange for its own.
        let trades_for_first = is_unmodified && job_workers > 0;
        let slot_index = match free.first() {
            Some(&slot_index) if slot_index == 0 || !trades_for_first => slot_index,
            _ => {
                // There is no slot for this station, so reset the timer for how long one is free.
                self.understaffed_since.remove(&number);
                return Ok(());
            }
        };

        let since = self.understaffed_since.entry(number);
        let vacancy = Vacancy {
            slot_index,
            // A free slot that still names a station belonged to one that has failed.
            is_takeover: job.claims[slot_index] != 0,
            age: since.or_insert_with(Instant::now).elapsed(),
            is_unmodified,
            job_slots: job.workers as usize,
        };
        let candidate = Candidate {
            is_first_station: station.number() <= 1,
            prefers_first_station: self.options.prefers_first_station,
            was_excluded: self.excluded.contains_key(&number),
            all_workers: self.supervisors.len(),
            job_workers,
            stations: station.members(),
        };
        let claimed = match claimable_slots(vacancy, candidate) {
            0 => return Ok(()),
            _ if trades_for_first => station.transaction(|tx| trade_for_first_slot(tx, number))?,
            count => station.transaction(|tx| claim_free_slots(tx, number, count))?,
        };
        for slot_index in claimed {
            self.spawn_worker(station, job, slot_index)?;
        }
        Ok(())
    }

    /// Returns the command that starts the workers of `job`. The first call loads it, which may
    /// download the executable, and caches it. Returns `None` if the job has ended meanwhile.
    fn command(
        &mut self,
        station: &mut Station,
        job: &Record,
    ) -> Result<Option<Arc<WorkerCommand>>> {
        if let Some(command) = self.commands.get(&job.number) {
            return Ok(Some(Arc::clone(command)));
        }
        let mut command = WorkerCommand::load(station, job)?;
        command.prestarted = self.prestarted.take().into();
        let command = Arc::new(command);
        // If the job has ended during the download, its executable may have been freed, so the
        // downloaded bytes cannot be trusted.
        let running = station.transaction(|tx| running_record(tx, job.number))?;
        if running.is_none() {
            return Ok(None);
        }
        self.commands.insert(job.number, Arc::clone(&command));
        Ok(Some(command))
    }

    /// Starts a supervisor thread that runs the worker process for slot `slot_index` of a job, and
    /// restarts it after failures. When the process has exited for good, the thread reports that to
    /// `poll` through a channel. Does nothing if the job has already ended.
    fn spawn_worker(
        &mut self,
        station: &mut Station,
        record: &Record,
        slot_index: usize,
    ) -> Result<()> {
        let number = record.number;
        let Some(command) = self.command(station, record)? else {
            return Ok(());
        };
        let supervisor = Arc::new(Supervisor::default());
        self.supervisors
            .insert((number, slot_index), Arc::clone(&supervisor));

        let options = self.options.clone();
        let exit_sender = self.exit_sender.clone();
        let owner = station.incarnation();
        let poller = std::thread::current();
        let exit_event = move |exit| WorkerExit {
            owner,
            number,
            slot_index,
            exit,
        };
        let supervise = move || {
            let start = || command.start(&options, number, slot_index);
            if let Some(exit) = supervisor.run(start) {
                // The send only fails if the slot runner has been dropped.
                let _ = exit_sender.send(exit_event(exit));
            }
            // Wake the thread that calls `poll`, so that it handles the exit immediately.
            poller.unpark();
        };
        let thread = std::thread::Builder::new().name(format!("program-{number}"));
        if let Err(error) = thread.spawn(supervise) {
            let exit = Exit::failed(1, format!("cannot start a thread: {error}"));
            let _ = self.exit_sender.send(exit_event(exit));
        }
        Ok(())
    }
}

impl Drop for SlotRunner {
    /// Kills all worker processes of this station, and waits briefly until they have exited.
    fn drop(&mut self) {
        for supervisor in self.supervisors.values() {
            supervisor.stop();
        }
        // Wait, so that the page server sees the workers' sessions close before it is stopped.
        // Otherwise a resumed job would have to wait until those sessions time out.
        let deadline = Instant::now() + EXIT_TIMEOUT;
        for supervisor in self.supervisors.values() {
            supervisor.await_exit(deadline);
        }
    }
}

/// Returns the records of the jobs that need workers: those that have not ended, and are not
/// suspended after a failure.
fn runnable_jobs(tx: &Transaction<'_>) -> Result<Vec<Record>> {
    let mut jobs = Vec::new();
    for number in catalog::active(tx)? {
        if let Some(at) = running_record(tx, number)?
            && suspension(tx, number)?.is_none()
        {
            jobs.push(*tx.get(at)?);
        }
    }
    Ok(jobs)
}

/// Assigns up to `count` free worker slots of job `number` to this station, and returns their
/// indices. The caller must start a worker for each.
fn claim_free_slots(tx: &mut Transaction<'_>, number: u64, count: usize) -> Result<Vec<usize>> {
    let Some(at) = record(tx, number)? else {
        return Ok(Vec::new());
    };
    let mut claimed = Vec::new();
    for slot_index in tx.get(at)?.free_slots(tx).into_iter().take(count) {
        if let Some(slot) = slots::slot(tx, number, slot_index)? {
            // Forget the previous worker, so that it is not mistaken for the new one. An unmodified
            // job's worker is registered in the slot, and a Rust job's in `job::State`.
            tx.get_mut(slot)?.pid = 0;
            job::State::set_session(tx, number, slot_index, job::Session::default())?;
            tx.get_mut(at)?.claims[slot_index] = tx.incarnation().0;
            claimed.push(slot_index);
        }
    }
    Ok(claimed)
}

/// If slot 0 of the unmodified job `number` is still free, takes it in exchange for this station's
/// other worker slots. The job cannot run without slot 0, and needs at most one worker per station.
/// Returns `[0]`, or nothing if the slot is no longer free.
fn trade_for_first_slot(tx: &mut Transaction<'_>, number: u64) -> Result<Vec<usize>> {
    let Some(at) = record(tx, number)? else {
        return Ok(Vec::new());
    };
    if !tx.get(at)?.free_slots(tx).contains(&0) {
        return Ok(Vec::new());
    }
    let own = tx.incarnation();
    tx.get_mut(at)?.release_claims(own);
    // This takes the lowest free slot, which is slot 0.
    claim_free_slots(tx, number, 1)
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
                    // Zero marks the slot as free. Its station notices that, and kills the worker.
                    tx.get_mut(at)?.claims[slot_index] = 0;
                }
            }
        }
        Ok(())
    })
}
