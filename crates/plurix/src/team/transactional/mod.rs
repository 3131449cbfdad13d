//! A team on the heap itself, by transactions: what each worker does in a phase happens as a whole, or not yet.
//!
//! ```text
//!   worker 0   phase ── commit ─┐                     ┌─ next phase …
//!   worker 1   phase ─ conflict, phase again ─ commit ┤
//!   worker 2   phase ── dies ·· its successor: phase ── commit ─┘   all have: the barrier opens
//! ```
//!
//! How far each worker is, is in the heap with what it has done, so a barrier is no more than a look at that, and
//! the death of a station costs the phases that it was in: nobody else goes back, or forms a new team. Stations of
//! such a team have no connections but those to the page server. Each worker is a station of its own there.
//!
//! - [`desk`] is what the heap has of the team.
//! - [`phase`] is what a worker works on.
//! - [`long_phase`] is what becomes of one that changes more than a commit can hold.
//! - [`aside`] is how it meets others before the end of a phase.
//! - [`crew`] is what workers of one station share.
//! - [`stand_in`] takes the places of the dead, if a team spreads.

mod aside;
mod crew;
mod desk;
mod long_phase;
mod phase;
mod stand_in;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use tracing::info;

use super::lifecycle::take_root;
use super::region::RegionRecord;
use super::reporter::{Counted, Reporter};
use super::run::{Finish, data_name, set_up};
use super::untyped::{Kept, Untyped};
use super::waits::{WaitClock, Waits};
use super::worker::Memory;
use super::workers::{self, Ran};
use super::{Report, TeamError, TeamOptions, Turn, Worker, record};
use crate::error::{Error, ErrorKind, OrCorrupt as _, Result, is_of_station};
use crate::station::Station;
use crate::transaction::Transaction;
use aside::Aside;
use crew::Crew;
use desk::Desk;
pub(super) use phase::Phase;
use stand_in::live_for_others;

/// Runs the program as one station of such a team, until all are done.
pub(super) fn run(
    station: &mut Station,
    team: &TeamOptions,
    program: &dyn Untyped,
    finish: &mut Finish<'_>,
) -> Result<Report<Kept>> {
    let rank = record::take_place(station, team)?;
    let mut reports = live_for_others(station, team, program, rank)?.into_iter();
    let mut report = reports.next().expect("it has lived itself");
    for other in reports {
        report.outputs.extend(other.outputs);
        report.waited.extend(other.waited);
        report.counts = report.counts.and(&other.counts);
    }
    station.transaction(|tx| {
        finish(tx, &report)?;
        record::end(tx, &team.name)
    })?;
    Ok(report)
}

/// Lives in one place of the team until all are done.
fn live(
    station: &mut Station,
    team: &TeamOptions,
    program: &dyn Untyped,
    rank: u16,
) -> Result<Report<Kept>> {
    let crew = sit_down(station, team, program, rank)?;
    info!(target: "plurix::team", team = team.name, rank, "the station has its place in the team");
    let own = usize::from(rank) * usize::from(team.workers);
    let own = own..own + usize::from(team.workers);
    let first = station.transaction(|tx| {
        let phases = own
            .clone()
            .map(|worker| Ok(tx.get(crew.desk.seat(worker)?)?.phases));
        phases.collect::<Result<Vec<u64>>>()
    })?;
    let first_phase = first.into_iter().min().unwrap_or(0);
    let (waits, phases) = (Waits::new(own.len()), AtomicU64::new(first_phase));
    let counted = || {
        Some(Counted {
            counts: crew.stations.tally.counts(),
            lines: 0,
            line_pages: 0,
            overheard_pages: 0,
            regions: crew.stations.tally.regions(),
        })
    };
    let reporter = Reporter {
        counted: &counted,
        waits: &waits,
        phases: &phases,
        first_phase,
    };
    let begin = Instant::now();
    let work = |worker, waits: WaitClock<'_>| {
        let lives = AssertUnwindSafe(|| run_worker(program, (&crew, worker), waits, &phases));
        let ran = catch_unwind(lives);
        if !matches!(ran, Ok(Ok(_))) {
            // The others of this station wait for this worker.
            crew.stations.end();
        }
        ran.unwrap_or_else(|panic| resume_unwind(panic))
    };
    let place = (&mut *station, rank);
    let ran = workers::run(place, team, own, &reporter, &mut &*crew.stations, &work)?;
    let elapsed = begin.elapsed();
    let (fine, failed): (Vec<_>, Vec<_>) = ran.into_iter().partition(Result::is_ok);
    if let Some(error) = cause(failed) {
        if !is_of_station(error.kind()) {
            let given_up = crew.desk.given_up;
            station.transaction(|tx| tx.set(given_up, u64::from(rank) + 1))?;
        }
        return Err(error);
    }
    let (outputs, waited) = fine.into_iter().flatten().unzip();
    Ok(Report {
        outputs,
        rank,
        phases: phases.into_inner(),
        first_phase,
        elapsed,
        waited,
        counts: crew.stations.tally.counts(),
        mechanism: None,
        restarts: 0,
        lines: 0,
        line_pages: 0,
        overheard_pages: 0,
        kept_phases: 0,
    })
}

fn desk_root(name: &str) -> String {
    format!("desk/{name}")
}

/// Frees the progress table of a team, if it has one.
pub(super) fn remove(tx: &mut Transaction<'_>, name: &str) -> Result<()> {
    let desk = take_root::<Desk>(tx, &desk_root(name))?;
    desk.map_or(Ok(()), |desk| desk.destroy(tx))
}

/// Sets the team up, if nobody has, and has the workers of this station run here from now on.
fn sit_down(
    station: &mut Station,
    team: &TeamOptions,
    program: &dyn Untyped,
    rank: u16,
) -> Result<Arc<Crew>> {
    let root = desk_root(&team.name);
    let count = team.workers_in_all();
    set_up(station, team, program, &|tx| {
        let desk = Desk::create(tx, count)?;
        let desk = tx.alloc(desk)?;
        tx.set_root(&root, desk)
    })?;
    let life = station.incarnation();
    let first = usize::from(rank) * usize::from(team.workers);
    let workers = first..first + usize::from(team.workers);
    let (regions, desk) = station.transaction(|tx| {
        program.find_data(tx, &data_name(&team.name))?;
        let regions = record::regions(tx, &team.name)?.or_corrupt("team")?;
        let desk = *tx.get(tx.root::<Desk>(&root)?)?;
        if desk.seats.len() != count {
            return Err(TeamError::OtherWorkers(desk.seats.len()).into());
        }
        desk.sit(tx, workers.clone(), life)?;
        if *tx.get(desk.given_up)? == u64::from(rank) + 1 {
            tx.set(desk.given_up, 0)?;
        }
        Ok((regions, desk))
    })?;
    let regions = regions.iter().map(RegionRecord::run).collect();
    Ok(Arc::new(Crew::new(station, team, desk, regions)?))
}

/// One worker's life.
fn run_worker(
    program: &dyn Untyped,
    (crew, worker): (&Arc<Crew>, usize),
    waits: WaitClock<'_>,
    phases: &AtomicU64,
) -> Result<Ran> {
    let mut station = crew.stations.join()?;
    let mut done = station.statistics();
    let beside = Mutex::new(Aside::new(Arc::clone(crew), worker));
    let seat = crew.desk.seat(worker)?;
    long_phase::write_changes(&mut station, crew, worker)?;
    let mut is_long = false;
    let mut phase = station.transaction(|tx| Ok(tx.get(seat)?.phases))?;
    if let Some(before) = phase.checked_sub(1) {
        // Whoever had this place may have died while it waited there.
        crew.end_phase(&mut station, before, false)?;
    }
    loop {
        let place = (&**crew, worker, &beside);
        let mut run = |is_long| run_phase(&mut station, program, place, waits, (phase, is_long));
        let turn = match run(is_long) {
            Err(error) if matches!(error.kind(), ErrorKind::TooLarge { .. }) && !is_long => {
                // Those behind it may be as long, which is then seen before they are sent.
                is_long = true;
                run(is_long)?
            }
            ran => ran?,
        };
        if is_long {
            long_phase::write_changes(&mut station, crew, worker)?;
        }
        crew.end_phase(&mut station, phase, matches!(turn, Turn::Done(_)))?;
        waits.stop();
        crew.stations.tally.add(&mut done, station.statistics());
        phase += 1;
        phases.fetch_max(phase, Ordering::Relaxed);
        if let Turn::Done(output) = turn {
            return Ok((output, waits.waited()));
        }
    }
}

/// Runs a phase until it has happened. The worker waits from then on. What a long one changes is still to be written.
fn run_phase(
    station: &mut Station,
    program: &dyn Untyped,
    (crew, worker, beside): (&Crew, usize, &Mutex<Aside>),
    waits: WaitClock<'_>,
    (phase, is_long): (u64, bool),
) -> Result<Turn<Kept>> {
    let seat = crew.desk.seat(worker)?;
    let mut output = None;
    station.transaction(|tx| {
        output = None;
        waits.stop();
        if tx.get(seat)?.life != crew.life.0 {
            return Err(TeamError::Fenced.into());
        }
        beside
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .begin(phase);
        let mut place = Worker {
            index: worker,
            count: crew.count,
            waits,
            memory: Memory::Heap(Phase::new(tx.slices(), waits, beside)),
        };
        let turn = program.phase(&mut place, phase);
        let Memory::Heap(memory) = place.memory else {
            unreachable!("it was made of that")
        };
        let has_written = memory.slices.has_writes();
        let course = memory.slices.end();
        tx.resume(&course);
        crew.stations.tally.missed(&course.misses);
        waits.start();
        let turn = turn?;
        let is_kept = is_long && has_written && long_phase::is_long(&tx.pages.write_set());
        if is_kept {
            let changes = tx.pages.take_writes();
            beside
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .keep_changes(&changes)?;
        }
        let seat = tx.get_mut(seat)?;
        match turn {
            Turn::Next if is_kept => seat.long = phase + 1,
            Turn::Next => seat.phases = phase + 1,
            // It runs again if the station is lost before its results are in the heap: it must find the same.
            Turn::Done(_) if has_written => return Err(TeamError::WritesAtEnd.into()),
            Turn::Done(done) => {
                seat.last = phase + 1;
                output = Some(done);
            }
        }
        Ok(())
    })?;
    Ok(output.map_or(Turn::Next, Turn::Done))
}

/// Why workers failed, if some did: the others of the station were interrupted then.
fn cause<T>(failed: Vec<Result<T>>) -> Option<Error> {
    let mut errors: Vec<_> = failed.into_iter().filter_map(Result::err).collect();
    errors.sort_by_key(|error| matches!(error.kind(), ErrorKind::Interrupted));
    errors.into_iter().next()
}
