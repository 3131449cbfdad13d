//! A station's life in a team: it meets the others, lets its workers run phase after phase, and begins anew with a new team when a
//! station is lost, unless its workers can [stay](super::membership).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plurix_memory::{Access, Faults, Mechanism, with_fault_stack};
use plurix_net::Address;
use plurix_protocol::team::Consistency;
use plurix_protocol::team::log::Log;
use plurix_wire::message::peer::TEAM_MAX;
use plurix_wire::{PageNumber, Rank, TeamId};
use tracing::warn;

use super::engine::{Counts, Engine};
use super::fingerprint::Fingerprint;
use super::lifecycle;
use super::logging::Recorder;
use super::membership::{Membership, is_loss};
use super::recovery_line::LineOptions;
use super::reporter::{Counted, Reporter};
use super::steps::Stepper;
use super::untyped::{Kept, Typed, Untyped};
use super::waits::{WaitClock, Waits, ns};
use super::watchdog::Warnings;
use super::worker::{Memory, OnPages};
use super::workers::{self, Ran};
use super::{
    Program, Setup, TeamError, TeamOptions, Turn, Worker, form, record, statistics, transactional,
};
use crate::error::{Error, ErrorKind, OrCorrupt as _, Result};
use crate::session::Options;
use crate::station::Station;
use crate::transaction::Transaction;

/// A team that fails within this time and without a checkpoint has made no progress.
const QUICK_RESTART: Duration = Duration::from_secs(2);
/// Number of consecutive restarts without progress before the back-off begins.
const IMMEDIATE_RESTARTS: u32 = 20;
/// Each further restart waits this much longer.
const BACK_OFF_STEP: Duration = Duration::from_millis(50);
/// Number of consecutive restarts without progress after which the team gives up.
const QUICK_RESTARTS_MAX: u32 = 60;

/// What became of a team, as one station sees it.
#[derive(Debug)]
#[non_exhaustive]
pub struct Report<T> {
    /// What each worker of this station returned.
    pub outputs: Vec<T>,
    /// This station's place.
    pub rank: u16,
    /// Phases of the program, those included that an earlier formation of the team has run.
    pub phases: u64,
    /// The phase that the team went on with when this station's workers last began; zero if it began with them.
    pub first_phase: u64,
    /// From the first phase to the last barrier.
    pub elapsed: Duration,
    /// What each worker waited at barriers and for locks.
    pub waited: Vec<Duration>,
    /// What the station did for that.
    pub counts: Counts,
    /// How page faults were noticed, if the team's pages have some.
    pub mechanism: Option<Mechanism>,
    /// How often the team has formed anew, because a station was lost.
    pub restarts: u32,
    /// Recovery lines that were taken since then.
    pub lines: u64,
    /// Pages of this station in them,
    pub line_pages: u64,
    /// and those of these that the page server had heard pass between stations, so that they were not sent to it.
    pub overheard_pages: u64,
    /// Phases of its workers that were over when another station was lost, and did not run again; see [`TeamOptions::logging`].
    pub kept_phases: u64,
}

impl<T> Report<T> {
    /// The same with other outputs.
    pub(super) fn with<U>(&self, outputs: Vec<U>) -> Report<U> {
        Report {
            outputs,
            rank: self.rank,
            phases: self.phases,
            first_phase: self.first_phase,
            elapsed: self.elapsed,
            waited: self.waited.clone(),
            counts: self.counts,
            mechanism: self.mechanism,
            restarts: self.restarts,
            lines: self.lines,
            line_pages: self.line_pages,
            overheard_pages: self.overheard_pages,
            kept_phases: self.kept_phases,
        }
    }
}

/// What writes a team's results into the heap, with the end of the team.
pub(super) type Finish<'f> = dyn FnMut(&mut Transaction<'_>, &Report<Kept>) -> Result<()> + 'f;

/// Joins the cluster at `address` and runs the program as one station of a team, until all are done.
pub fn run<P: Program>(
    address: &Address,
    options: Options,
    team: &TeamOptions,
    program: &P,
) -> Result<Report<P::Output>> {
    Station::join(address, options)?.run_team(team, program)
}

impl Station {
    /// Runs the program as one station of a team, until all are done. If another station of the team is
    /// lost, all go back to the newest recovery line, or begin again if there is none, as soon as another
    /// one has taken its place; at once, if they are to [spread](TeamOptions::spread).
    ///
    /// If the heap holds an unfinished run of the team with the same
    /// [fingerprint](TeamOptions::fingerprint), the station resumes it and prints a notice. If all
    /// ranks are taken, it waits for up to [`TeamOptions::patience`] for one to become free.
    ///
    /// # Errors
    /// [`ErrorKind::Team`] if the team cannot begin or go on; the first error that a worker of this
    /// station answers; as [`transaction`](Self::transaction).
    pub fn run_team<P: Program>(
        &mut self,
        team: &TeamOptions,
        program: &P,
    ) -> Result<Report<P::Output>> {
        self.run_team_to(team, program, |_, _| Ok(()))
    }

    /// As [`run_team`](Self::run_team), and leaves in the heap what `finish` writes there: in one
    /// transaction with the end of the team, before any station goes away. So whoever takes the place
    /// of a station that died behind the last barrier, and is told [`TeamError::Over`], knows that
    /// some station has left its results; and if none has, all run the program again. That needs
    /// [`TeamOptions::retain`]: otherwise a station that arrives after the end starts a new run.
    pub fn run_team_to<P: Program>(
        &mut self,
        team: &TeamOptions,
        program: &P,
        mut finish: impl FnMut(&mut Transaction<'_>, &Report<P::Output>) -> Result<()>,
    ) -> Result<Report<P::Output>> {
        if team.stations == 0 || team.stations > TEAM_MAX || team.workers == 0 {
            return Err(TeamError::Size.into());
        }
        let fingerprint = Fingerprint::of::<P>(self, team)?;
        let run = lifecycle::enter(self, team, fingerprint)?;
        let program = Typed::new(program);
        let mut finish = |tx: &mut Transaction<'_>, report: &Report<Kept>| {
            program.show(report, |report| finish(tx, report))
        };
        let outcome = self.run_untyped(team, run, &program, &mut finish);
        lifecycle::leave(self, team, &outcome);
        let report = outcome?;
        Ok(report.with(program.take(&report.outputs)))
    }

    fn run_untyped(
        &mut self,
        team: &TeamOptions,
        run: TeamId,
        program: &dyn Untyped,
        finish: &mut Finish<'_>,
    ) -> Result<Report<Kept>> {
        if team.consistency == Some(Consistency::Transactional) {
            return transactional::run(self, team, program, finish);
        }
        loop {
            let answer = self.run_incarnation(team, program, finish);
            match answer.as_ref().map_err(Error::kind) {
                // A task's claim ended with the incarnation. Otherwise the new one may take a free rank.
                Err(ErrorKind::Team(why))
                    if matches!(**why, TeamError::Fenced) && self.activities.claim.is_none() =>
                {
                    warn!(target: "plurix::team", team = team.name, "{why}");
                    self.latest()?;
                    // The run may have finished meanwhile, and another one may have its name.
                    if self.transaction(|tx| lifecycle::id(tx, &team.name))? != Some(run) {
                        return Err(TeamError::Over.into());
                    }
                }
                // The end of the membership is what tells the other stations to continue.
                Err(ErrorKind::Team(why)) if matches!(**why, TeamError::Excluded { .. }) => {
                    self.departure().leave();
                    return answer;
                }
                _ => return answer,
            }
        }
    }

    /// Takes part in the team for as long as this station's current incarnation lasts.
    fn run_incarnation(
        &mut self,
        team: &TeamOptions,
        program: &dyn Untyped,
        finish: &mut Finish<'_>,
    ) -> Result<Report<Kept>> {
        let mut door = form::Door::open(self, team)?;
        let (mut restarts, mut quick_restarts, mut giving_back) = (0, 0, None);
        let mut log = team.logging.map(Log::new);
        loop {
            let (engine, formation) = form::gather(self, team, &mut door, giving_back.take())?;
            let (engine, formed) = (Arc::new(engine), Instant::now());
            if let Some(log) = log.take() {
                engine.with(|core| core.peer.keep_log(log));
            }
            let mut member = Membership::new(
                (team, program),
                &mut door,
                &engine,
                formation,
                &mut restarts,
            );
            let answer = live(self, &mut member, finish);
            member.end(answer.as_ref().err());
            let error = match answer {
                Err(error) if is_loss(&error) => error,
                answer => return answer,
            };
            warn!(target: "plurix::team", team = team.name, %error, "the team forms anew");
            restarts += 1;
            let has_checkpoint = engine.with(|core| core.lines.taken > 0);
            let has_progressed = has_checkpoint || formed.elapsed() > QUICK_RESTART;
            quick_restarts = if has_progressed {
                0
            } else {
                quick_restarts + 1
            };
            log = engine.with(|core| core.peer.take_log());
            giving_back = Some(give_back(engine)?);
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

/// Has a thread give the memory of a formation back, for which the kernel takes as long as for hundreds of
/// messages: meanwhile the next one is formed.
fn give_back(engine: Arc<Engine>) -> Result<JoinHandle<()>> {
    let thread = std::thread::Builder::new().name("plurix-memory".to_owned());
    let spawned = thread.spawn(move || drop(engine));
    spawned.map_err(|error| ErrorKind::system(error).into())
}

/// Sets the team up, if nobody has, runs the workers of this station, and leaves their results.
fn live(
    station: &mut Station,
    member: &mut Membership<'_>,
    finish: &mut Finish<'_>,
) -> Result<Report<Kept>> {
    let (team, engine) = (member.team, member.engine);
    let handler = Arc::new(Handler(Arc::downgrade(engine)));
    let noticed = engine.with(|core| core.peer.view_mut().on_fault(handler));
    noticed.map_err(ErrorKind::system)?;
    let first = member.begin(station)?;
    let begin = Instant::now();
    let phases = AtomicU64::new(first);
    let ran = run_workers(station, member, (first, &phases))?;
    let elapsed = begin.elapsed();
    let (fine, failed): (Vec<_>, Vec<_>) = ran.into_iter().partition(Result::is_ok);
    if let Some(error) = cause(failed, engine) {
        return Err(error);
    }
    let fine = fine.into_iter().flatten();
    let (outputs, waited): (Vec<_>, Vec<_>) = fine.unzip();
    let stepped = member
        .steps
        .as_ref()
        .map(|steps| steps.stations.tally.counts());
    let report = engine.with(|core| Report {
        outputs,
        rank: member.formation.rank,
        phases: phases.into_inner(),
        first_phase: first,
        elapsed,
        waited,
        counts: core.counts().and(&stepped.unwrap_or_default()),
        mechanism: Some(core.peer.view().mechanism()),
        restarts: *member.restarts,
        lines: core.lines.taken,
        line_pages: core.lines.pages,
        overheard_pages: core.lines.overheard,
        kept_phases: core.peer.log().map_or(0, Log::kept),
    });
    station.transaction(|tx| {
        record::fence(tx, member.incarnation())?;
        finish(tx, &report)?;
        record::end(tx, &team.name)
    })?;
    // Nothing of this station's is missing if others are lost now.
    let _ = leave(engine, member.formation.size());
    Ok(report)
}

/// Runs the workers of this station to their ends. Meanwhile the station tells how far they are.
fn run_workers(
    station: &mut Station,
    member: &mut Membership<'_>,
    (first_phase, phases): (u64, &AtomicU64),
) -> Result<Vec<Result<Ran>>> {
    let (team, program, engine) = (member.team, member.program, &**member.engine);
    let (count, crew) = (team.workers_in_all(), member.crew());
    let (steps, bench) = (member.steps.clone(), member.bench.clone());
    let steps = steps.as_deref();
    let handle = engine.with(|core| core.peer.view().handle());
    let waits = Waits::new(crew.len());
    let counted = || {
        let counted = engine.with(|core| {
            core.failure().is_none().then(|| Counted {
                counts: core.counts(),
                lines: core.lines.taken,
                line_pages: core.lines.pages,
                overheard_pages: core.lines.overheard,
                regions: core.region_counts(),
            })
        });
        counted.map(|counted| match steps {
            Some(steps) => counted.and(&steps.stations.tally),
            None => counted,
        })
    };
    let reporter = Reporter {
        counted: &counted,
        waits: &waits,
        phases,
        first_phase,
    };
    let work = |index, waits: WaitClock<'_>| {
        let pages = OnPages {
            engine,
            view: handle.clone(),
            place: index - crew.start,
            crew: crew.len(),
            waits,
            holds_up: team.lines.is_some_and(LineOptions::is_blocking),
            stepper: steps.map(Stepper::new),
            within: None,
            recorder: bench
                .as_deref()
                .map(|bench| Recorder::new(engine, bench, index)),
        };
        let worker = Worker {
            index,
            count,
            waits,
            memory: Memory::Pages(pages),
        };
        run_phases(program, worker, engine, (first_phase, phases))
    };
    let place = (station, member.formation.rank);
    workers::run(place, team, crew.clone(), &reporter, member, &work)
}

/// Why workers failed, if some did: all that follows from the end of the team has that for its cause.
fn cause<T>(failed: Vec<Result<T>>, engine: &Engine) -> Option<Error> {
    let is_consequence = |error: &Error| matches!(error.kind(), ErrorKind::Team(why) if matches!(**why, TeamError::WorkerFailed));
    let mut errors: Vec<_> = failed.into_iter().filter_map(Result::err).collect();
    match engine.with(|core| core.failure().cloned()) {
        Some(why) if !matches!(why, TeamError::WorkerFailed) => Some(why.into()),
        _ => {
            errors.sort_by_key(is_consequence);
            errors.into_iter().next()
        }
    }
}

/// Waits until nobody needs anything of this station any more.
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

/// One worker's life.
fn run_phases(
    program: &dyn Untyped,
    mut worker: Worker<'_>,
    engine: &Engine,
    (first, phases): (u64, &AtomicU64),
) -> Result<Ran> {
    let lives = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        with_fault_stack(|| {
            for phase in worker.first_phase(first)?.. {
                let turn = program.phase(&mut worker, phase)?;
                let is_done = matches!(turn, Turn::Done(_));
                if !worker.end_phase(phase, is_done)? {
                    return Err(TeamError::Disagreement.into());
                }
                // All workers have run as many.
                phases.store(phase + 1, Ordering::Relaxed);
                if let Turn::Done(output) = turn {
                    return Ok((output, worker.waited()));
                }
            }
            unreachable!("there is always a next phase")
        })
    }));
    let answer = match lives {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => Err(ErrorKind::system(error).into()),
        // Who runs on with rubbish after a station was lost may come to anything.
        Err(_) if engine.with(|core| core.failure().is_some()) => {
            Err(TeamError::WorkerFailed.into())
        }
        Err(panic) => {
            engine.give_up(TeamError::WorkerFailed);
            std::panic::resume_unwind(panic);
        }
    };
    if answer.is_err() {
        // The others wait for this worker.
        engine.give_up(TeamError::WorkerFailed);
    }
    answer
}

/// Lays the program's data out, and `more`, unless somebody has.
pub(super) fn set_up(
    station: &mut Station,
    team: &TeamOptions,
    program: &dyn Untyped,
    more: &dyn Fn(&mut Transaction<'_>) -> Result<()>,
) -> Result<()> {
    let name = &team.name;
    station.transaction(|tx| {
        if record::regions(tx, name)?.is_some() {
            return Ok(());
        }
        let mut setup = Setup::new(tx, team);
        program.set_up(&mut setup, &data_name(name))?;
        let (regions, data, adopted) = (setup.regions, setup.data, setup.adopted);
        lifecycle::set_up(tx, name, data.or_corrupt("team")?, adopted)?;
        more(tx)?;
        statistics::set_up(tx, name, team.stations, regions.len())?;
        record::set_up(tx, name, &regions)
    })
}

/// Where the program's data is in the heap.
pub(super) fn data_name(name: &str) -> String {
    format!("data/{name}")
}

/// Brings page faults of workers to the engine.
struct Handler(Weak<Engine>);

impl Faults for Handler {
    fn fault(&self, page: PageNumber, wants: Access) {
        if let Some(engine) = self.0.upgrade() {
            let (begin, mut is_new) = (Instant::now(), true);
            // If the team cannot go on, the memory is open, and the worker finds out later.
            let _ = engine.wait_for_worker(|core| {
                let is_first = std::mem::take(&mut is_new);
                if is_first {
                    core.counts.faults += 1;
                    core.regions.miss(page, wants);
                }
                let ready = core.peer.access(page, wants)?;
                if ready {
                    core.regions.wait(page, ns(begin.elapsed()));
                } else if is_first {
                    core.expected = Some(page);
                }
                Ok(ready.then_some(()))
            });
        }
    }
}
