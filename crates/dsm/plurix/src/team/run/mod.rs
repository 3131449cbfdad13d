//! Runs a station in a team: joins its peers, and runs its workers phase by phase. When a station
//! fails, the team re-forms and the workers restart, unless message logging lets them be
//! [suspended](super::membership).

pub(super) mod type_erasure;
pub(super) mod worker_threads;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use plurix_memory::{Access, FaultHandler, Mechanism, with_fault_stack};
use plurix_net::Address;
use plurix_protocol::team::Consistency;
use plurix_protocol::team::message_log::MessageLog;
use plurix_wire::{PageNumber, Rank, TeamId};
use tracing::warn;

use super::engine::{AccessTimer, Core, Counts, Engine};
use super::membership::watchdog::Warnings;
use super::membership::{Membership, is_recoverable, join};
use super::record::fingerprint::Fingerprint;
use super::record::lifecycle;
use super::statistics::costs::Costs;
use super::statistics::recovery_timer::RecoveryTimer;
use super::statistics::reporter::{Reporter, Totals};
use super::statistics::wait_time::{WaitClock, WaitTimes, ns};
use super::worker::{CurrentSection, Memory, PageBackend, select_synchronizer};
use super::{Program, Setup, TeamError, TeamOptions, Worker, record, statistics, transactional};
use crate::checkpoint::CheckpointPolicy;
use crate::error::{Error, ErrorKind, OrCorrupt as _, Result};
use crate::session::Options;
use crate::station::Station;
use crate::transaction::Transaction;
use type_erasure::{ErasedProgram, OutputHandle, TypedProgram};
use worker_threads::{WorkerResult, run_phases, values_or_root_cause};

/// A team that fails within this time and without a checkpoint has made no progress.
const QUICK_RESTART: Duration = Duration::from_secs(2);
/// Number of consecutive restarts without progress before the back-off begins.
const IMMEDIATE_RESTARTS: u32 = 20;
/// Each further restart waits this much longer.
const BACK_OFF_STEP: Duration = Duration::from_millis(50);
/// Number of consecutive restarts without progress after which the team gives up.
const QUICK_RESTARTS_MAX: u32 = 60;

/// The results and statistics of one station's run in a team.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Report<T> {
    /// The output of each worker of this station.
    pub outputs: Vec<T>,
    /// The rank of this station, or `u16::MAX` if it was a spare and has run no worker.
    pub rank: u16,
    /// Number of completed phases, including those of earlier membership epochs.
    pub phases: u64,
    /// The phase at which this station's workers last started. Zero unless they resumed an earlier
    /// run.
    pub first_phase: u64,
    /// Time from the first phase to the last barrier.
    pub elapsed: Duration,
    /// Time that each worker waited at barriers and for locks.
    pub waited: Vec<Duration>,
    /// The protocol counters of this station.
    pub counts: Counts,
    /// The traffic of this station, and the time that fault tolerance took from its workers.
    pub costs: Costs,
    /// The mechanism that intercepted page faults, or `None` for a transactional team.
    pub mechanism: Option<Mechanism>,
    /// Number of times that the team re-formed after a station failure.
    pub restarts: u32,
    /// Number of checkpoints committed since this station's workers last started.
    pub checkpoints: u64,
    /// Pages that this station contributed to checkpoints.
    pub checkpoint_pages: u64,
    /// Number of checkpoint pages that were not uploaded, because the page server had snooped them.
    pub snooped_pages: u64,
    /// Number of pages that this station did not have to read from the checkpoint after the last
    /// failure, because it had not changed them.
    pub retained_pages: u64,
    /// Completed phases that this station's workers did not have to repeat after a failure, because
    /// of [`TeamOptions::message_logging`].
    pub preserved_phases: u64,
}

impl<T> Report<T> {
    pub(super) fn with_outputs<U>(&self, outputs: Vec<U>) -> Report<U> {
        Report {
            outputs,
            rank: self.rank,
            phases: self.phases,
            first_phase: self.first_phase,
            elapsed: self.elapsed,
            waited: self.waited.clone(),
            counts: self.counts,
            costs: self.costs,
            mechanism: self.mechanism,
            restarts: self.restarts,
            checkpoints: self.checkpoints,
            checkpoint_pages: self.checkpoint_pages,
            snooped_pages: self.snooped_pages,
            retained_pages: self.retained_pages,
            preserved_phases: self.preserved_phases,
        }
    }
}

/// A callback that stores a team's results, in the transaction that marks the team as finished.
pub(super) type Finish<'f> =
    dyn FnMut(&mut Transaction<'_>, &Report<OutputHandle>) -> Result<()> + 'f;

/// Joins the cluster at `address`, and runs `program` as one station of a team until all workers
/// have finished.
pub fn run<P: Program>(
    address: &Address,
    options: Options,
    team: &TeamOptions,
    program: &P,
) -> Result<Report<P::Output>> {
    Station::join(address, options)?.run_team(team, program)
}

impl Station {
    /// Runs `program` as one station of a team until all workers have finished.
    ///
    /// If another station fails, the team rolls back to its latest checkpoint, or to the beginning
    /// if it has none. It resumes when a replacement station has joined, or immediately with
    /// [`TeamOptions::shrink_on_failure`].
    ///
    /// If the heap holds an unfinished run of the team with the same
    /// [fingerprint](TeamOptions::fingerprint), the station resumes it and prints a notice. If all
    /// ranks are taken, it waits for up to [`TeamOptions::join_timeout`] for one to become free.
    ///
    /// A run can be resumed with another number of [stations](TeamOptions::stations), and keeps its
    /// number of workers. Stations in excess of that number are spares: each waits until it can
    /// replace a failed station, or returns a report without outputs when the run has finished.
    ///
    /// # Errors
    /// [`ErrorKind::Team`] if the team cannot start or continue; the first error that a local
    /// worker returns; otherwise as [`transaction`](Self::transaction).
    pub fn run_team<P: Program>(
        &mut self,
        team: &TeamOptions,
        program: &P,
    ) -> Result<Report<P::Output>> {
        self.run_team_and_finish(team, program, |_, _| Ok(()))
    }

    /// Like [`run_team`](Self::run_team), but also calls `finish` to store results in the heap.
    ///
    /// `finish` runs in the transaction that marks the team as finished, before any station leaves.
    /// If a station fails after the last barrier and its replacement gets [`TeamError::Finished`],
    /// some station has therefore stored its results. If none has, the team runs the program again.
    /// This requires [`TeamOptions::retain`]: otherwise a station that arrives after the end starts
    /// a new run.
    pub fn run_team_and_finish<P: Program>(
        &mut self,
        team: &TeamOptions,
        program: &P,
        mut finish: impl FnMut(&mut Transaction<'_>, &Report<P::Output>) -> Result<()>,
    ) -> Result<Report<P::Output>> {
        team.validate()?;
        let fingerprint = Fingerprint::of::<P>(self, team)?;
        let Some((run, team)) = lifecycle::enter(self, team, fingerprint)? else {
            let spare = Report::<()> {
                rank: u16::MAX,
                ..Report::default()
            };
            return Ok(spare.with_outputs(Vec::new()));
        };
        let team = &team;
        let program = TypedProgram::new(program);
        let mut finish = |tx: &mut Transaction<'_>, report: &Report<OutputHandle>| {
            program.with_typed_report(report, |report| finish(tx, report))
        };
        let outcome = self.run_erased(team, run, &program, &mut finish);
        lifecycle::leave(self, team, &outcome);
        let report = outcome?;
        Ok(report.with_outputs(program.take(&report.outputs)))
    }

    fn run_erased(
        &mut self,
        team: &TeamOptions,
        run: TeamId,
        program: &dyn ErasedProgram,
        finish: &mut Finish<'_>,
    ) -> Result<Report<OutputHandle>> {
        if team.consistency == Some(Consistency::Transactional) {
            return transactional::run(self, team, program, finish);
        }
        loop {
            let result = self.run_incarnation(team, program, finish);
            match result.as_ref().err().and_then(Error::team) {
                // This station was declared failed, so rejoin the team as a new incarnation. That
                // is not allowed within a task, because the old incarnation owned the task.
                Some(reason @ TeamError::Fenced) if self.tasks.claim.is_none() => {
                    warn!(target: "plurix::team", team = team.name, "{reason}");
                    self.latest()?;
                    // Do not rejoin if the run has finished meanwhile: the team name may now belong
                    // to a different run.
                    if self.transaction(|tx| lifecycle::id(tx, &team.name))? != Some(run) {
                        return Err(TeamError::Finished.into());
                    }
                }
                // Leave the cluster, so that the other stations continue without this one.
                Some(TeamError::Excluded { .. }) => {
                    self.leave_handle().leave();
                    return result;
                }
                _ => return result,
            }
        }
    }

    /// Takes part in the team for as long as this station's current incarnation lasts.
    fn run_incarnation(
        &mut self,
        team: &TeamOptions,
        program: &dyn ErasedProgram,
        finish: &mut Finish<'_>,
    ) -> Result<Report<OutputHandle>> {
        let mut endpoint = join::Endpoint::open(self, team)?;
        let (mut restarts, mut quick_restarts, mut previous) = (0, 0, None);
        let mut log = team.message_logging.map(MessageLog::new);
        let timer = RecoveryTimer::new(self);
        loop {
            let (engine, epoch) = join::create_engine(self, team, &mut endpoint, previous.take())?;
            let (engine, formed) = (Arc::new(engine), Instant::now());
            if let Some(log) = log.take() {
                engine.with(|core| core.peer.enable_message_log(log));
            }
            let job = (team, program, &timer);
            let mut member = Membership::new(job, &mut endpoint, &engine, epoch, &mut restarts);
            let result = run_member(self, &mut member, finish);
            member.finish(result.as_ref().err());
            let error = match result {
                Err(error) if is_recoverable(&error) => error,
                result => return result,
            };
            warn!(target: "plurix::team", team = team.name, %error, "re-forming the team");
            restarts += 1;
            let has_checkpoint = engine.with(|core| core.checkpoints.taken > 0);
            quick_restarts += 1;
            // A device that always fails at the same point may take long to get there.
            let is_lost = matches!(error.team(), Some(TeamError::ExternalStateLost(_)));
            if has_checkpoint || (formed.elapsed() > QUICK_RESTART && !is_lost) {
                quick_restarts = 0;
            }
            log = engine.with(|core| core.peer.take_message_log());
            previous = engine.with(Core::take_memory);
            drop(engine);
            self.back_off(team, quick_restarts, &error)?;
        }
    }

    /// Pauses after the team has failed `restarts` times in a row without progress, or gives up.
    fn back_off(&self, team: &TeamOptions, restarts: u32, error: &Error) -> Result<()> {
        if restarts >= QUICK_RESTARTS_MAX {
            let last = error.to_string().into();
            return Err(TeamError::RestartLimit { restarts, last }.into());
        }
        if let Some(excess @ 1..) = restarts.checked_sub(IMMEDIATE_RESTARTS) {
            let mut warnings = Warnings::new(self.watch_session(), &team.name);
            warnings.set(Some(format!("restarting repeatedly: {error}")), None);
            std::thread::sleep(BACK_OFF_STEP * excess);
        }
        Ok(())
    }
}

/// Runs setup if necessary, runs this station's workers, and commits their results.
fn run_member(
    station: &mut Station,
    member: &mut Membership<'_>,
    finish: &mut Finish<'_>,
) -> Result<Report<OutputHandle>> {
    let (team, engine) = (member.team, member.engine);
    let handler = Arc::new(EngineFaultHandler(Arc::downgrade(engine)));
    let installed = engine.with(|core| core.peer.view_mut().set_fault_handler(handler));
    installed.map_err(ErrorKind::system)?;
    let first = member.start(station)?;
    let start = Instant::now();
    let phases = AtomicU64::new(first);
    let results = run_workers(station, member, (first, &phases))?;
    let elapsed = start.elapsed();
    // A team failure takes precedence over the errors that it caused.
    let failure = engine.with(|core| core.failure.clone());
    if let Some(reason) = failure.filter(|reason| !matches!(reason, TeamError::WorkerFailed)) {
        return Err(reason.into());
    }
    let (outputs, waited) = values_or_root_cause(results)?.into_iter().unzip();
    let report = engine.with(|core| Report {
        outputs,
        rank: member.epoch.rank,
        phases: phases.into_inner(),
        first_phase: first,
        elapsed,
        waited,
        counts: core.counts(),
        costs: core.costs(member.local_workers().len()),
        mechanism: Some(core.peer.view().mechanism()),
        restarts: *member.restarts,
        checkpoints: core.checkpoints.taken,
        checkpoint_pages: core.checkpoints.pages,
        snooped_pages: core.checkpoints.snooped,
        retained_pages: core.checkpoints.loads.retained_pages,
        preserved_phases: (core.peer.message_log()).map_or(0, MessageLog::phases_preserved),
    });
    station.transaction(|tx| {
        record::fence(tx, member.endpoint.incarnation)?;
        finish(tx, &report)?;
        record::mark_finished(tx, &team.name)
    })?;
    // This station's results are committed, so a peer failure no longer matters.
    let _ = leave(engine, member.epoch.size());
    Ok(report)
}

/// Runs this station's workers to completion, and reports their progress meanwhile.
fn run_workers(
    station: &mut Station,
    member: &mut Membership<'_>,
    (first_phase, phases): (u64, &AtomicU64),
) -> Result<Vec<Result<WorkerResult>>> {
    let (team, program, engine) = (member.team, member.program, member.engine);
    let (count, local_workers) = (team.total_workers(), member.local_workers());
    let (is_mixed, parked) = (member.is_mixed, member.parked.clone());
    let parked = parked.as_deref();
    let handle = engine.with(|core| core.peer.view().handle());
    let waits = WaitTimes::new(local_workers.len());
    let totals = || {
        engine.with(|core| {
            core.failure.is_none().then(|| Totals {
                counts: core.counts(),
                checkpoints: core.checkpoints.taken,
                checkpoint_pages: core.checkpoints.pages,
                snooped_pages: core.checkpoints.snooped,
                regions: core.region_counts(),
            })
        })
    };
    let reporter = Reporter {
        team,
        rank: member.epoch.rank,
        totals: &totals,
        waits: &waits,
        phases,
        first_phase,
    };
    let timer = member.timer;
    let on_phase_end = |completed| {
        // Concurrent stores are harmless: after the barrier, all workers store the same count.
        phases.store(completed, Ordering::Relaxed);
        let loading = || engine.with(|core| core.checkpoints.lost.loading);
        timer.on_phase_end(completed, || loading() / local_workers.len() as u32);
    };
    let work = |index, waits: WaitClock<'_>| {
        let sync = select_synchronizer(engine, parked, index, &local_workers, waits);
        let pages = PageBackend {
            engine,
            view: handle.clone(),
            sync: &*sync,
            waits,
            waits_for_checkpoints: team.checkpoints.is_some_and(CheckpointPolicy::is_blocking),
            section: is_mixed.then(CurrentSection::default),
        };
        let worker = Worker::new(index, count, waits, Memory::Pages(pages));
        run_worker(program, worker, engine, (first_phase, &on_phase_end))
    };
    worker_threads::run(station, local_workers.clone(), &reporter, member, &work)
}

/// Announces that this station has finished, and keeps serving its peers until they have too.
fn leave(engine: &Engine, size: u16) -> Result<()> {
    let mut has_left = false;
    engine.wait(|core| {
        if !std::mem::replace(&mut has_left, true) {
            core.peer.leave();
        }
        let own = core.peer.rank();
        let mut others = (0..size).map(Rank).filter(|rank| *rank != own);
        Ok(others.all(|rank| core.peer.has_left(rank)).then_some(()))
    })?;
    Ok(())
}

/// Runs one worker, and aborts the team if the worker fails.
fn run_worker(
    program: &dyn ErasedProgram,
    mut worker: Worker<'_>,
    engine: &Engine,
    (first, on_phase_end): (u64, &dyn Fn(u64)),
) -> Result<WorkerResult> {
    let caught = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        with_fault_stack(|| run_phases(program, &mut worker, first, on_phase_end))
    }));
    let result = match caught {
        Ok(Ok(result)) => result.map(|output| (output, worker.waited())),
        Ok(Err(error)) => Err(ErrorKind::system(error).into()),
        // After a team failure the worker computes on invalid memory, so a panic is expected.
        Err(_) if engine.with(|core| core.failure.is_some()) => Err(TeamError::WorkerFailed.into()),
        Err(panic) => {
            engine.abort(TeamError::WorkerFailed);
            std::panic::resume_unwind(panic);
        }
    };
    match result.as_ref().map_err(Error::team) {
        Ok(_) => {}
        Err(Some(lost @ TeamError::ExternalStateLost(_))) => engine.report_failure(lost.clone()),
        // Release the workers that are waiting for this one.
        Err(_) => engine.abort(TeamError::WorkerFailed),
    }
    result
}

/// Runs the program's setup and `extra_setup` in one transaction, unless the team is already set
/// up.
pub(super) fn set_up(
    station: &mut Station,
    team: &TeamOptions,
    program: &dyn ErasedProgram,
    extra_setup: &dyn Fn(&mut Transaction<'_>) -> Result<()>,
) -> Result<()> {
    let name = &team.name;
    station.transaction(|tx| {
        if record::regions(tx, name)?.is_some() {
            return Ok(());
        }
        let mut setup = Setup::new(tx, team);
        program.set_up(&mut setup, &data_name(name))?;
        let (regions, data) = (setup.regions, setup.data);
        lifecycle::set_up(tx, name, data.or_corrupt("team")?)?;
        extra_setup(tx)?;
        statistics::set_up(tx, name, team.stations, regions.len())?;
        record::set_up(tx, name, &regions)
    })
}

pub(super) fn data_name(name: &str) -> String {
    format!("data/{name}")
}

/// Forwards the workers' page faults to the engine.
struct EngineFaultHandler(Weak<Engine>);

impl FaultHandler for EngineFaultHandler {
    fn fault(&self, page: PageNumber, access: Access) {
        if let Some(engine) = self.0.upgrade() {
            let mut timer = AccessTimer::start();
            let resolved = engine.wait_for_worker(|core| {
                let is_first = timer.is_new();
                if is_first {
                    core.counts.faults += 1;
                    core.regions.record_fault(page, access);
                }
                let waited = timer.attempt(core, access, |core| core.peer.access(page, access))?;
                if let Some(waited) = waited {
                    core.regions.record_wait(page, ns(waited));
                } else if is_first {
                    core.pending_fault = Some(page);
                }
                Ok(waited)
            });
            if resolved.is_err() {
                // The team has failed. The worker continues, and gets the error later.
                engine.with(|core| core.peer.view_mut().unprotect_around(page));
            }
        }
    }
}
