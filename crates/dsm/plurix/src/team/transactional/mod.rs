//! Transactional teams, in which each phase of a worker is one heap transaction.
//!
//! ```text
//!   worker 0   phase ── commit ─────────────────────────────┐
//!   worker 1   phase ── conflict, retry ── commit ──────────┼─► barrier released ─► next phase
//!   worker 2   phase ── fails; replacement retries ── commit┘
//! ```
//!
//! A worker's progress is committed together with its writes, so a barrier only has to read the
//! progress of all workers. A station failure loses only the phases that were running on it: no
//! other station rolls back, and the team does not re-form. Stations connect only to the page
//! server, and each worker has its own session.
//!
//! - [`progress`]: the team's progress table in the heap.
//! - [`phase`]: a worker's view of a running phase.
//! - [`large_phase`]: phases whose writes exceed the commit size limit.
//! - [`side_session`]: synchronization within a phase.
//! - [`worker_sessions`]: the sessions in which workers run their transactions.
//! - [`local`]: state shared by the workers of one station.
//! - [`takeover`]: takes over the ranks of failed stations in a shrinking team.

mod large_phase;
mod local;
mod phase;
mod progress;
mod side_session;
mod takeover;
mod worker_sessions;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tracing::info;

use super::record::lifecycle::take_root;
use super::run::type_erasure::{ErasedProgram, OutputHandle};
use super::run::worker_threads::{self, WorkerResult};
use super::run::{Finish, data_name, set_up};
use super::statistics::recovery_timer::RecoveryTimer;
use super::statistics::reporter::{Reporter, Totals};
use super::statistics::wait_time::{WaitClock, WaitTimes};
use super::worker::Memory;
use super::{Phase, Report, TeamError, TeamOptions, Worker, record};
use crate::error::{ErrorKind, OrCorrupt as _, Result, is_station_error};
use crate::station::Station;
use crate::threading::MutexExt as _;
use crate::transaction::Transaction;
use local::LocalWorkers;
pub(super) use phase::PhaseTransaction;
use progress::ProgressTable;
use side_session::SideSession;
use takeover::run_with_takeover;
use worker_sessions::Reported;

/// Runs `program` as one station of a transactional team until all workers have finished.
pub(super) fn run(
    station: &mut Station,
    team: &TeamOptions,
    program: &dyn ErasedProgram,
    finish: &mut Finish<'_>,
) -> Result<Report<OutputHandle>> {
    let rank = record::acquire_rank(station, team)?;
    let finished = FinishedSessions::default();
    let mut reports = run_with_takeover(station, team, program, rank, &finished)?.into_iter();
    let mut report = reports.next().expect("this station has its own report");
    for other in reports {
        report.outputs.extend(other.outputs);
        report.waited.extend(other.waited);
        report.counts = report.counts.merge(&other.counts);
        report.costs.messages += other.costs.messages;
        report.costs.bytes += other.costs.bytes;
    }
    let sessions = std::mem::take(&mut *finished.lock_unpoisoned());
    let regions = station.transaction(|tx| {
        finish(tx, &report)?;
        record::mark_finished(tx, &team.name)?;
        record::regions(tx, &team.name)
    })?;
    // The last phase can run again, and needs the regions, until the page server knows that the
    // team has finished.
    station.shared.driver().write_back_all();
    if station.shared.driver().machine.needs_write_back() {
        return Ok(report);
    }
    for mut session in sessions {
        // A checkpoint that began earlier has recalled its pages by the time of the reply.
        if session.latest().is_ok() {
            let mut driver = session.shared.driver();
            (regions.iter().flatten()).for_each(|it| driver.machine.discard_dirty(it.range()));
        }
    }
    Ok(report)
}

/// The sessions of the workers that have finished. They stay open if closing them would write back
/// pages that the team is about to [discard](TeamOptions::discard_regions).
type FinishedSessions = Mutex<Vec<Station>>;

/// Runs the workers of one rank until the team has finished.
fn run_rank(
    station: &mut Station,
    team: &TeamOptions,
    program: &dyn ErasedProgram,
    rank: u16,
    finished: &FinishedSessions,
) -> Result<Report<OutputHandle>> {
    let (timer, formed) = (RecoveryTimer::new(station), Instant::now());
    let own = record::workers_of(rank, team.stations, team.total_workers());
    let local = claim_workers(station, team, program, rank, &own)?;
    info!(target: "plurix::team", team = team.name, rank, "joined the team");
    let first: Vec<u64> = station.transaction(|tx| {
        let phases = |worker| Ok(tx.get(local.table.slot(worker)?)?.phases);
        own.clone().map(phases).collect()
    })?;
    let first_phase = first.into_iter().min().unwrap_or(0);
    let (waits, phases) = (WaitTimes::new(own.len()), AtomicU64::new(first_phase));
    let totals = || {
        Some(Totals {
            counts: local.sessions.counts(),
            regions: local.sessions.regions().counts(&[]),
            ..Totals::default()
        })
    };
    let reporter = Reporter {
        team,
        rank,
        totals: &totals,
        waits: &waits,
        phases: &phases,
        first_phase,
    };
    let start = Instant::now();
    // Workers that resume lose only the phase that they were running.
    let frontier = if first_phase > 0 { first_phase + 1 } else { 0 };
    timer.start(formed, first_phase, frontier);
    let workers = own.len() as u32;
    let on_phase_end = |completed| {
        phases.fetch_max(completed, Ordering::Relaxed);
        timer.on_phase_end(completed, || local.sessions.regions().waited() / workers);
    };
    let work = |worker, waits: WaitClock<'_>| {
        let body = AssertUnwindSafe(|| {
            let mut session = local.sessions.join()?;
            let result = run_worker(&mut session, program, &local, worker, waits, &on_phase_end)?;
            if team.discard_regions && session.shared.driver().machine.retains_whole_pages() {
                finished.lock_unpoisoned().push(session);
            }
            Ok(result)
        });
        let result = catch_unwind(body);
        if !matches!(result, Ok(Ok(_))) {
            // Release the local workers that are waiting for this one.
            local.sessions.interrupt_all();
        }
        result.unwrap_or_else(|panic| resume_unwind(panic))
    };
    let result = worker_threads::run(station, own, &reporter, &mut &*local.sessions, &work)?;
    let elapsed = start.elapsed();
    let result = worker_threads::values_or_root_cause(result);
    if matches!(&result, Err(error) if !is_station_error(error.kind())) {
        station.transaction(|tx| tx.set(local.table.aborted_by, u64::from(rank) + 1))?;
    }
    let (outputs, waited) = result?.into_iter().unzip();
    Ok(Report {
        outputs,
        rank,
        phases: phases.into_inner(),
        first_phase,
        elapsed,
        waited,
        counts: local.sessions.counts(),
        costs: local.sessions.costs(),
        ..Report::default()
    })
}

fn progress_root(name: &str) -> String {
    format!("phase/{name}")
}

pub(super) fn remove(tx: &mut Transaction<'_>, name: &str) -> Result<()> {
    let table = take_root::<ProgressTable>(tx, &progress_root(name))?;
    table.map_or(Ok(()), |table| table.destroy(tx))
}

/// Forgets which rank has aborted the team, because that rank may not exist after a resize.
pub(super) fn clear_abort(tx: &mut Transaction<'_>, name: &str) -> Result<()> {
    if let Some(table) = tx.find_root::<ProgressTable>(&progress_root(name))? {
        tx.set(tx.get(table)?.aborted_by, 0)?;
    }
    Ok(())
}

/// Runs setup if necessary, and assigns the `workers` of `rank` to this station.
fn claim_workers(
    station: &mut Station,
    team: &TeamOptions,
    program: &dyn ErasedProgram,
    rank: u16,
    workers: &std::ops::Range<usize>,
) -> Result<Arc<LocalWorkers>> {
    let root = progress_root(&team.name);
    let count = team.total_workers();
    set_up(station, team, program, &|tx| {
        let table = ProgressTable::create(tx, count)?;
        let table = tx.alloc(table)?;
        tx.set_root(&root, table)
    })?;
    let incarnation = station.incarnation();
    let (regions, table) = station.transaction(|tx| {
        program.load_data(tx, &data_name(&team.name))?;
        let regions = record::regions(tx, &team.name)?.or_corrupt("team")?;
        let table = *tx.get(tx.root::<ProgressTable>(&root)?)?;
        if table.slots.len() != count {
            return Err(TeamError::WorkerCountMismatch(table.slots.len()).into());
        }
        table.assign(tx, workers.clone(), incarnation)?;
        if *tx.get(table.aborted_by)? == u64::from(rank) + 1 {
            tx.set(table.aborted_by, 0)?;
        }
        Ok((regions, table))
    })?;
    let local = LocalWorkers::new(station, team, table)?;
    for region in regions {
        local.sessions.regions().add(region.range());
    }
    Ok(Arc::new(local))
}

fn run_worker(
    station: &mut Station,
    program: &dyn ErasedProgram,
    local: &Arc<LocalWorkers>,
    worker: usize,
    waits: WaitClock<'_>,
    on_phase_end: &dyn Fn(u64),
) -> Result<WorkerResult> {
    let mut reported = Reported::of(station);
    let side = Mutex::new(SideSession::new(Arc::clone(local), worker));
    let slot = local.table.slot(worker)?;
    large_phase::apply_journal(station, local, worker)?;
    let mut is_large = false;
    let mut phase = station.transaction(|tx| Ok(tx.get(slot)?.phases))?;
    if let Some(before) = phase.checked_sub(1) {
        // Repeat the barrier of the last committed phase, because this station may replace one that
        // failed while waiting there.
        local.end_phase(station, before, false)?;
    }
    loop {
        let context = (&**local, worker, &side);
        let mut run = |is_large| run_phase(station, program, context, waits, (phase, is_large));
        let outcome = match run(is_large) {
            Err(error) if matches!(error.kind(), ErrorKind::TooLarge { .. }) && !is_large => {
                // The phase exceeded the commit size limit. Run it again with its writes journaled
                // in chunks, and check the size of all later phases before committing.
                is_large = true;
                run(is_large)?
            }
            result => result?,
        };
        if is_large {
            large_phase::apply_journal(station, local, worker)?;
        }
        local.end_phase(station, phase, matches!(outcome, Phase::Done(_)))?;
        waits.stop();
        local.sessions.add_statistics(station, &mut reported);
        phase += 1;
        on_phase_end(phase);
        if let Phase::Done(output) = outcome {
            side.lock_unpoisoned().add_statistics();
            return Ok((output, waits.waited()));
        }
    }
}

/// Runs a phase until it commits, and leaves the worker's wait clock running. The writes of a large
/// phase are only journaled, and must still be applied.
fn run_phase(
    station: &mut Station,
    program: &dyn ErasedProgram,
    (local, worker, side): (&LocalWorkers, usize, &Mutex<SideSession>),
    waits: WaitClock<'_>,
    (phase, is_large): (u64, bool),
) -> Result<Phase<OutputHandle>> {
    let slot = local.table.slot(worker)?;
    let mut output = None;
    station.transaction(|tx| {
        output = None;
        waits.stop();
        if tx.get(slot)?.incarnation != local.incarnation.0 {
            return Err(TeamError::Fenced.into());
        }
        side.lock_unpoisoned().begin(phase);
        let memory = PhaseTransaction {
            slices: tx.slices(),
            waits,
            side: Some(side),
        };
        let mut handle = Worker::new(worker, local.count, waits, Memory::Heap(memory));
        let outcome = program.phase(&mut handle, phase);
        let memory = handle.into_transaction();
        let has_written = memory.slices.has_writes();
        let accesses = memory.slices.end();
        tx.resume(&accesses);
        for (page, time) in accesses.misses {
            local.sessions.regions().record_load(page, time);
        }
        waits.start();
        let outcome = outcome?;
        let is_journaled = is_large && has_written && large_phase::is_large(&tx.pages.write_set());
        if is_journaled {
            let changes = tx.pages.take_writes();
            side.lock_unpoisoned().journal_changes(&changes)?;
        }
        let slot = tx.get_mut(slot)?;
        match outcome {
            Phase::Continue if is_journaled => slot.large_phase = phase + 1,
            Phase::Continue => slot.phases = phase + 1,
            // The last phase must not write: it runs again if the station fails before it stores
            // its results, and must then read the same data.
            Phase::Done(_) if has_written => return Err(TeamError::WriteInLastPhase.into()),
            Phase::Done(value) => {
                slot.last = phase + 1;
                output = Some(value);
            }
        }
        Ok(())
    })?;
    Ok(output.map_or(Phase::Continue, Phase::Done))
}
