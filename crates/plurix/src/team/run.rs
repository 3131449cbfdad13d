//! A station's life in a team: it meets the others, lays the program's data out, lets its workers run
//! phase after phase, and begins anew with a new team when a station is lost.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plurix_memory::{Access, Faults, Mechanism, with_fault_stack};
use plurix_net::Address;
use plurix_protocol::team::Consistency;
use plurix_wire::message::peer::TEAM_MAX;
use plurix_wire::message::recovery_line::{LineRefusal, RecoveryLine};
use plurix_wire::{PageNumber, Rank};
use tracing::{info, warn};

use super::engine::{Core, Counts, Engine};
use super::keeper::{self, LineClient};
use super::log::{Log, Recorder};
use super::record::Formation;
use super::recovery_line::LineOptions;
use super::region::RegionRecord;
use super::reporter::{Counted, Reporter};
use super::steps::{self, Stepper, Steps};
use super::untyped::{Kept, Typed, Untyped};
use super::waits::{WaitClock, Waits, ns};
use super::worker::{Memory, OnPages};
use super::workers::{self, Ran};
use super::{
    Program, Setup, TeamError, TeamOptions, Turn, Worker, common, form, record, statistics,
    transactional,
};
use crate::error::{ErrorKind, OrCorrupt as _, Result, is_of_station};
use crate::session::Options;
use crate::station::Station;
use crate::transaction::Transaction;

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
    /// The phase that the team went on with when it was last formed; zero if it began.
    pub first_phase: u64,
    /// From the first phase to the last barrier.
    pub elapsed: Duration,
    /// What each worker waited at barriers and for locks.
    pub waited: Vec<Duration>,
    /// What the station did for that.
    pub counts: Counts,
    /// How page faults were noticed, if the team's pages have some.
    pub mechanism: Option<Mechanism>,
    /// How often the team has begun again, or gone back to a recovery line, because a station was lost.
    pub restarts: u32,
    /// Recovery lines that were taken since the last time.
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
    /// some station has left its results; and if none has, all run the program again.
    pub fn run_team_to<P: Program>(
        &mut self,
        team: &TeamOptions,
        program: &P,
        mut finish: impl FnMut(&mut Transaction<'_>, &Report<P::Output>) -> Result<()>,
    ) -> Result<Report<P::Output>> {
        let program = Typed::new(program);
        let mut finish = |tx: &mut Transaction<'_>, report: &Report<Kept>| {
            program.show(report, |report| finish(tx, report))
        };
        let report = self.run_untyped(team, &program, &mut finish)?;
        Ok(report.with(program.take(&report.outputs)))
    }

    fn run_untyped(
        &mut self,
        team: &TeamOptions,
        program: &dyn Untyped,
        finish: &mut Finish<'_>,
    ) -> Result<Report<Kept>> {
        if team.stations == 0 || team.stations > TEAM_MAX || team.workers == 0 {
            return Err(TeamError::Size.into());
        }
        if team.consistency == Some(Consistency::Transactional) {
            return transactional::run(self, team, program, finish);
        }
        let mut door = form::Door::open(self, team)?;
        let mut restarts = 0;
        let log = team.logging.map(Log::new);
        let mut giving_back = None;
        loop {
            let (engine, formation) = form::gather(self, team, &mut door, giving_back.take())?;
            info!(
                target: "plurix::team",
                team = team.name,
                rank = formation.rank,
                size = formation.size(),
                "the team has formed"
            );
            let engine = Arc::new(engine);
            let mut end = |station: &mut Self, report: &mut Report<Kept>| {
                report.restarts = restarts;
                station.transaction(|tx| {
                    finish(tx, report)?;
                    record::end(tx, &team.name)
                })
            };
            let place = (&engine, &formation, log.as_ref());
            match live(self, place, team, program, &mut end) {
                Ok(report) => return Ok(report),
                Err(error) if is_loss(&error) => {
                    warn!(target: "plurix::team", team = team.name, %error, "the team forms anew");
                    restarts += 1;
                    giving_back = Some(give_back(engine)?);
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Whether a station was lost, or something else that the next formation can do without.
fn is_loss(error: &crate::Error) -> bool {
    use TeamError::{Diverged, LineLost, Lost};
    matches!(error.kind(), ErrorKind::Team(why) if matches!(**why, Lost { .. } | LineLost(_) | Diverged(_)))
}

/// Has a thread give the memory of a formation back, for which the kernel takes as long as for hundreds of
/// messages: meanwhile the next one is formed.
fn give_back(engine: Arc<Engine>) -> Result<JoinHandle<()>> {
    let thread = std::thread::Builder::new().name("plurix-memory".to_owned());
    let spawned = thread.spawn(move || drop(engine));
    spawned.map_err(|error| ErrorKind::system(error).into())
}

/// What a station does when all of its workers have ended.
type End<'e> = dyn FnMut(&mut Station, &mut Report<Kept>) -> Result<()> + 'e;

/// Lives in one formation of the team, while a thread looks after its connections.
fn live(
    station: &mut Station,
    (engine, formation, log): (&Arc<Engine>, &Formation, Option<&Log>),
    team: &TeamOptions,
    program: &dyn Untyped,
    end: &mut End<'_>,
) -> Result<Report<Kept>> {
    let handler = Arc::new(Handler(Arc::downgrade(engine)));
    let noticed = engine.with(|core| core.peer.view_mut().on_fault(handler));
    noticed.map_err(ErrorKind::system)?;
    let client = form::line_client(station, formation, team);
    let mut threads = vec![spawn("plurix-team", engine, |engine| engine.serve())?];
    if let Some(client) = client.clone() {
        let keep = move |engine: &Engine| keeper::Driver::new(engine, &client).run();
        threads.push(spawn("plurix-lines", engine, keep)?);
    }
    let place = (&**engine, client.as_ref(), formation, log);
    let answer = work(station, place, team, program, end);
    if let Err(error) = &answer {
        match error.kind() {
            // Others find this one lost, and form another team with it.
            kind if is_of_station(kind) || is_loss(error) => engine.abandon(),
            ErrorKind::Team(why) => engine.give_up((**why).clone()),
            _ => engine.give_up(TeamError::WorkerFailed),
        }
    }
    engine.end();
    for thread in threads {
        // A panic there has been printed; there is nothing to add.
        let _ = thread.join();
    }
    answer
}

fn spawn(
    name: &str,
    engine: &Arc<Engine>,
    run: impl FnOnce(&Engine) + Send + 'static,
) -> Result<JoinHandle<()>> {
    let engine = Arc::clone(engine);
    let thread = std::thread::Builder::new().name(name.to_owned());
    let spawned = thread.spawn(move || run(&engine));
    Ok(spawned.map_err(ErrorKind::system)?)
}

/// Sets the team up, if nobody has, runs the workers of this station, and leaves their results.
fn work(
    station: &mut Station,
    (engine, client, formation, log): (&Engine, Option<&LineClient>, &Formation, Option<&Log>),
    team: &TeamOptions,
    program: &dyn Untyped,
    end: &mut End<'_>,
) -> Result<Report<Kept>> {
    let (first, steps) = lay_out(station, (engine, client, formation, log), team, program)?;
    let begin = Instant::now();
    let phases = AtomicU64::new(first);
    let start = (first, &phases);
    // Transactions cannot be stored again.
    let log = log.filter(|_| steps.is_none());
    let place = (engine, formation, steps.as_ref(), log);
    let ran = run_workers(station, place, team, program, start)?;
    let elapsed = begin.elapsed();
    let (fine, failed): (Vec<_>, Vec<_>) = ran.into_iter().partition(Result::is_ok);
    if let Some(error) = cause(failed, engine) {
        return Err(error);
    }
    let fine = fine.into_iter().flatten();
    let (outputs, waited): (Vec<_>, Vec<_>) = fine.unzip();
    let stepped = steps.as_ref().map(|steps| steps.stations.tally.counts());
    let mut report = engine.with(|core| Report {
        outputs,
        rank: formation.rank,
        phases: phases.into_inner(),
        first_phase: first,
        elapsed,
        waited,
        counts: core.counts().and(&stepped.unwrap_or_default()),
        mechanism: Some(core.peer.view().mechanism()),
        restarts: 0,
        lines: core.lines.taken,
        line_pages: core.lines.pages,
        overheard_pages: core.lines.overheard,
        kept_phases: log.map_or(0, Log::kept),
    });
    end(station, &mut report)?;
    // Nothing of this station's is missing if others are lost now.
    let _ = leave(engine, formation.size());
    Ok(report)
}

/// Runs the workers of this station to their ends. Meanwhile the station tells how far they are.
fn run_workers(
    station: &mut Station,
    (engine, formation, steps, log): (&Engine, &Formation, Option<&Steps>, Option<&Log>),
    team: &TeamOptions,
    program: &dyn Untyped,
    (first_phase, phases): (u64, &AtomicU64),
) -> Result<Vec<Result<Ran>>> {
    let count = usize::from(team.stations) * usize::from(team.workers);
    let crew = formation.workers(count);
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
            recorder: log.map(|log| Box::new(Recorder::new(log, engine, handle.clone(), index))),
        };
        let worker = Worker {
            index,
            count,
            waits,
            memory: Memory::Pages(pages),
        };
        run_phases(program, worker, engine, (first_phase, phases))
    };
    let place = (station, formation.rank);
    let mut give_up = || {
        engine.abandon();
        steps.iter().for_each(|steps| steps.stations.end());
    };
    workers::run(place, team, crew.clone(), &reporter, &mut give_up, &work)
}

/// Why workers failed, if some did: all that follows from the end of the team has that for its cause.
fn cause<T>(failed: Vec<Result<T>>, engine: &Engine) -> Option<crate::Error> {
    let is_consequence = |error: &crate::Error| matches!(error.kind(), ErrorKind::Team(why) if matches!(**why, TeamError::WorkerFailed));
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
            for phase in first.. {
                let turn = worker.run_phase(phase, |worker| program.phase(worker, phase))?;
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

/// Lays the program's data out, unless that was done, and tells the protocol of its regions, and of the
/// recovery line that they begin as. Returns the first phase.
fn lay_out(
    station: &mut Station,
    (engine, client, formation, log): (&Engine, Option<&LineClient>, &Formation, Option<&Log>),
    team: &TeamOptions,
    program: &dyn Untyped,
) -> Result<(u64, Option<Steps>)> {
    let name = &team.name;
    let mut line = None;
    if engine.with(|core| core.peer.rank()) == Rank(0) {
        // All go on from the line that the first one is told of, whatever becomes of the page server.
        if let Some((formation, found)) = client.map(ask).transpose()? {
            let mut bytes = formation.to_le_bytes().to_vec();
            if let Some(found) = found {
                bytes.extend_from_slice(&found.number.0.to_le_bytes());
                bytes.extend_from_slice(&found.state);
            }
            line = Some(bytes);
        }
        set_up(station, team, program, &|_| Ok(()))?;
    }
    engine.meet(line)?;
    station.latest()?;
    let regions = station.transaction(|tx| {
        let regions = record::regions(tx, name)?;
        program.find_data(tx, &data_name(name))?;
        regions.or_corrupt("team")
    })?;
    let phase = engine.with(Core::go_on_from_line)?;
    common::agree(engine, formation, team, &regions)?;
    engine.with(|core| {
        let apart = regions.iter().all(|region| {
            core.regions.add(region.run());
            let region = region.protocol();
            region.is_none_or(|region| core.peer.add_region(region))
        });
        match apart {
            true => Ok(()),
            false => Err(crate::Error::from(ErrorKind::Corrupt { what: "team" })),
        }
    })?;
    let has_steps = |region: &RegionRecord| region.consistency() == Consistency::Transactional;
    let has_steps = regions.iter().any(has_steps);
    if has_steps && formation.rank == 0 {
        steps::go_back(station, team, formation, phase)?;
    }
    let brought = engine.meet(log.and_then(|log| log.brings(phase, formation.size())))?;
    if let Some(log) = log {
        log.resume(phase, &brought, engine.common.get().is_some());
    }
    if !has_steps {
        return Ok((phase, None));
    }
    station.latest()?;
    let steps = Steps::new(station, team, formation, &regions)?;
    Ok((phase, Some(steps)))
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
        let regions = setup.regions;
        more(tx)?;
        statistics::set_up(tx, name, team.stations, regions.len())?;
        record::set_up(tx, name, &regions)
    })
}

/// Where the program's data is in the heap.
pub(super) fn data_name(name: &str) -> String {
    format!("data/{name}")
}

/// What the page server calls the team that begins, and the line that it goes on from. To meet again would
/// not bring back one that was forgotten.
fn ask(client: &LineClient) -> std::result::Result<(u64, Option<RecoveryLine>), TeamError> {
    client.ask().map_err(|error| match error {
        TeamError::LineLost(LineRefusal::OtherLine(line)) => TeamError::LineForgotten(line),
        error => error,
    })
}

/// Brings page faults of workers to the engine.
struct Handler(Weak<Engine>);

impl Faults for Handler {
    fn fault(&self, page: PageNumber, wants: Access) {
        if let Some(engine) = self.0.upgrade() {
            let (begin, mut is_new) = (Instant::now(), true);
            // If the team cannot go on, the memory is open, and the worker finds out later.
            let _ = engine.wait(|core| {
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
