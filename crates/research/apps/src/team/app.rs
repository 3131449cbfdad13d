//! Adapts a team program to the [`App`] interface. One task is spawned per station, and each task
//! joins the team.
//!
//! ```text
//!   coordinator                            each station
//!     setup: create record and tasks ──►   claims a task, loads the program from the heap
//!     progress: read phase counter   ◄──   runs the team's phases
//!     finish: verify the output      ◄──   stores its output and statistics, completes the task
//! ```
//!
//! If a station fails, its replacement claims the task, and the team rolls back to its latest
//! checkpoint.

use std::marker::PhantomData;
use std::time::{Duration, Instant};

use plurix::task::{Done, Task, TaskContext};
use plurix::team::{Program, TeamError, TeamOptions, run_on_threads};
use plurix::{ErrorKind, Plain, Result, Station, Transaction};
use zerocopy::IntoBytes;

use super::record::{self, StationReport, TeamRecord};
use super::{Placement, TeamArguments};
use crate::app::{App, AppError, Progress, Report, Validate, Validated};
use crate::run_record;

/// How long a team waits for missing stations. Deliberately long: the supervisor replaces failed
/// stations much sooner or aborts the run.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);

/// If a station's workers have not stopped this long after a peer's failure, the station exits and
/// is restarted.
const EXIT_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// Capacity of each station's message log, if message logging is enabled.
const MESSAGE_LOG_BYTES: u64 = 512 << 20;

/// A team program that can run as an application. All workers must return the same output.
pub(crate) trait TeamProgram: Program<Output: Plain> + Send + Sized + 'static {
    /// The name of the application and of its task type.
    const NAME: &'static str;
    /// The heap record from which each station reconstructs the program.
    type Settings: Plain;

    /// Returns bytes that identify the program's input, for the run's fingerprint.
    fn identity(&self) -> Vec<u8>;

    /// Sets the total number of workers to that of the run that is resumed. Needed only if the
    /// program's identity or report depends on that number.
    fn set_workers(&mut self, _workers: usize) {}

    /// Builds the program's settings, allocating any referenced data in the heap.
    fn settings(&self, tx: &mut Transaction<'_>) -> Result<Self::Settings>;

    /// Reconstructs the program from its settings.
    fn load(tx: &Transaction<'_>, settings: &Self::Settings) -> Result<Self>;

    /// Returns the total number of phases.
    fn phases(&self) -> u64;

    /// Checks `output` and builds the report. `verify` enables checks that may take longer than the
    /// run itself.
    fn verify_and_report(&self, output: &Self::Output, verify: bool) -> Result<Report, AppError>;
}

/// A team program whose input is generated entirely from its options. Implementing this trait makes
/// the program available as an application.
pub trait SyntheticProgram: Program<Output: Plain + PartialEq> + Send + Sized + 'static {
    /// The application's name.
    const NAME: &'static str;
    /// Whether the program verifies its own output, which makes the serial reference run
    /// unnecessary.
    const SELF_VERIFYING: bool = false;

    /// Returns the total number of phases.
    fn phases(&self) -> u64;

    /// Computes the reference output on one thread of this process, in ordinary memory.
    fn serial(&self) -> Self::Output {
        run_on_threads(1, self).expect("validated options cannot fail")[0]
    }

    /// Builds the report for `output`, including the result of any cheap validity check.
    fn report(&self, output: &Self::Output) -> Report;
}

impl<O: Validate + Plain> TeamProgram for Validated<O>
where
    Self: SyntheticProgram,
{
    const NAME: &'static str = <Self as SyntheticProgram>::NAME;
    type Settings = O;

    fn identity(&self) -> Vec<u8> {
        O::as_bytes(self).to_vec()
    }

    fn settings(&self, _: &mut Transaction<'_>) -> Result<O> {
        Ok(**self)
    }

    fn load(tx: &Transaction<'_>, options: &O) -> Result<Self> {
        Self::new(*options).map_err(|error| tx.abort(error))
    }

    fn phases(&self) -> u64 {
        SyntheticProgram::phases(self)
    }

    fn verify_and_report(&self, output: &Self::Output, verify: bool) -> Result<Report, AppError> {
        let mut report = self.report(output);
        if verify && !Self::SELF_VERIFYING {
            let begin = Instant::now();
            let is_same = self.serial() == *output;
            report = report.with("serial_seconds", seconds(record::ns(begin.elapsed())));
            report.verified = Some(is_same && report.verified != Some(false));
        }
        Ok(report)
    }
}

/// The [`App`] that runs a [`TeamProgram`].
pub(crate) struct TeamApp<P> {
    program: P,
    stations: u16,
    placement: Placement,
    arguments: TeamArguments,
}

impl<P: TeamProgram> TeamApp<P> {
    /// Creates an application that runs `program` on a team of all stations.
    pub(crate) fn new(
        program: P,
        arguments: TeamArguments,
        placement: Placement,
    ) -> Result<Self, AppError> {
        let stations = u16::try_from(placement.stations).unwrap_or(u16::MAX);
        let size = TeamOptions::new(P::NAME).stations(stations);
        size.validate().map_err(plurix::Error::from)?;
        Ok(Self {
            program,
            stations,
            placement,
            arguments,
        })
    }

    /// Returns the fingerprint of a run that starts on `stations` stations with `workers` each.
    fn fingerprint(&self, stations: u16, workers: u16) -> run_record::Fingerprint {
        let size = [stations, workers, self.arguments.model as u16];
        let identity = self.program.identity();
        run_record::fingerprint([P::NAME.as_bytes(), size.as_bytes(), &identity])
    }

    /// Adopts the workers of the existing run `record`, and returns the fingerprint that this
    /// command has with them.
    fn adopt_workers(&mut self, record: &TeamRecord) -> Result<run_record::Fingerprint, AppError> {
        let (workers, total) = (u64::from(self.arguments.workers), record.total_workers());
        if workers != record.workers && workers * u64::from(self.stations) != total {
            return Err(AppError::Input(format!(
                "--threads {workers} contradicts the run in the heap, which has {total} workers; \
                 resume it with --threads {}, or use a new directory",
                record.workers
            )));
        }
        self.program.set_workers(total as usize);
        Ok(self.fingerprint(record.stations as u16, record.workers as u16))
    }
}

/// Registers the task that lets `station` join a team running `P`.
pub(crate) fn register<P: TeamProgram>(station: &mut Station) {
    station.register::<StationTask<P>>();
}

/// The task that runs one station of the team. Its argument is the station's index in the run
/// record.
struct StationTask<P>(PhantomData<fn() -> P>);

impl<P: TeamProgram> Task for StationTask<P> {
    const NAME: &'static str = P::NAME;
    type Argument = u64;
    type Output = ();
    // The task lasts for the whole run, so it must tolerate many station failures.
    const STATION_FAILURES_MAX: u16 = 1000;

    fn run(mut work: TaskContext<'_, Self>, number: u64) -> Result<Done<Self>> {
        let (program, team) = work.transaction(|tx| {
            let record = run_record::find::<TeamRecord>(tx, P::NAME)?;
            let settings = tx.root::<P::Settings>(&settings_name::<P>())?;
            let program = P::load(tx, tx.get(settings)?)?;
            let mut team = TeamOptions::new(P::NAME)
                .stations(record::team_size(tx, P::NAME)? as u16)
                .workers(record.workers as u16);
            team.total_workers = Some(record.total_workers() as usize);
            team.progress = Some(record.progress);
            team.checkpoints = record.checkpoint_policy();
            team.shrink_on_failure = record.shrink_on_failure != 0;
            team.message_logging = (record.message_logging != 0).then_some(MESSAGE_LOG_BYTES);
            team.consistency = Some(record.model());
            team.block_size = record.block_bytes();
            team.join_timeout = JOIN_TIMEOUT;
            team.exit_after_failure = Some(EXIT_AFTER_FAILURE);
            // The coordinator already checks the run's fingerprint and announces a resumed run, so
            // the team does neither.
            team.fingerprint = Some(0);
            team.announce_resume = false;
            (team.retain, team.discard_regions) = (true, true);
            Ok((program, team))
        })?;
        if number >= u64::from(team.stations) {
            return work.complete(|tx| record::mark_done(tx, P::NAME, number));
        }
        let result = work.run_team_to(&team, &program, |tx, report| {
            record::store_report(tx, P::NAME, number, report)
        });
        match result {
            Err(error) if !is_team_finished(&error) => Err(error),
            // If the team has already finished, the previous attempt at this task failed after the
            // last barrier, and another station has stored the output.
            _ => work.complete(|tx| record::mark_done(tx, P::NAME, number)),
        }
    }
}

fn is_team_finished(error: &plurix::Error) -> bool {
    matches!(error.kind(), ErrorKind::Team(cause) if matches!(**cause, TeamError::Finished))
}

fn settings_name<P: TeamProgram>() -> String {
    format!("{}/settings", P::NAME)
}

impl<P: TeamProgram> App for TeamApp<P> {
    fn root(&self) -> &'static str {
        P::NAME
    }

    fn setup(&mut self, station: &mut Station) -> Result<(), AppError> {
        station.latest()?;
        let existing = station.transaction(|tx| {
            let record = tx.find_root::<TeamRecord>(P::NAME)?;
            record.map(|record| tx.get(record).copied()).transpose()
        })?;
        let fingerprint = match existing {
            Some(record) => self.adopt_workers(&record)?,
            None => self.fingerprint(self.stations, self.arguments.workers),
        };
        let fingerprint_of = |record: &TeamRecord| record.fingerprint;
        run_record::open(station, P::NAME, fingerprint, fingerprint_of, |tx| {
            let settings = self.program.settings(tx)?;
            let settings = tx.alloc(settings)?;
            tx.set_root(&settings_name::<P>(), settings)?;
            for number in 0..self.stations {
                tx.spawn::<StationTask<P>>(number.into())?;
            }
            TeamRecord::new(tx, fingerprint, self.arguments, self.placement)
        })?;
        Ok(())
    }

    fn resume(&mut self, station: &mut Station, stations: u32) -> Result<Option<u64>, AppError> {
        let placement = Placement {
            stations,
            ..self.placement
        };
        Ok(station.transaction(|tx| {
            let record = run_record::find::<TeamRecord>(tx, P::NAME)?;
            if record.has_output != 0 {
                return Ok(None);
            }
            for number in record::reconfigure(tx, P::NAME, self.arguments, placement)? {
                tx.spawn::<StationTask<P>>(number)?;
            }
            Ok(Some(record.total_workers()))
        })?)
    }

    fn progress(&mut self, station: &mut Station) -> Result<Progress, AppError> {
        run_record::check_failures(station)?;
        let (phase, is_done) = station.transaction(|tx| {
            let record = tx.get(tx.root::<TeamRecord>(P::NAME)?)?;
            let reports = tx.get(record.reports)?;
            let is_done = reports.iter().all(|station| station.is_done != 0);
            Ok((*tx.get(record.progress)?, is_done))
        })?;
        let total = self.program.phases();
        let done = if is_done { total } else { phase.min(total - 1) };
        Ok(Progress::new(done, total, "phases"))
    }

    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError> {
        station.latest()?;
        let (record, reports) = station.transaction(|tx| {
            let record = run_record::find::<TeamRecord>(tx, P::NAME)?;
            Ok((record, tx.get(record.reports)?.to_vec()))
        })?;
        let output = record.output::<P::Output>();
        let output = output.ok_or(AppError::Unfinished(P::NAME))?;
        let verify = !self.arguments.no_verify;
        let mut report = self.program.verify_and_report(&output, verify)?;
        if record.mismatches != 0 {
            report.verified = Some(false);
        }
        Ok(add_station_stats(report, &record, &reports))
    }
}

/// Appends the stations' aggregated statistics to `report`.
fn add_station_stats(report: Report, record: &TeamRecord, reports: &[StationReport]) -> Report {
    let reported = || reports.iter().filter(|station| station.is_reported != 0);
    let sum = |count: fn(&StationReport) -> u64| reported().map(count).sum::<u64>();
    let max = |count: fn(&StationReport) -> u64| reported().map(count).max().unwrap_or(0);
    let workers = record.total_workers();
    let waited = sum(|station| station.waited_ns);
    let busy = sum(|station| station.busy_ns);
    let mean_busy = busy as f64 / sum(|station| station.workers).max(1) as f64;
    let imbalance = ratio(max(|station| station.busiest_ns) as f64, mean_busy);
    let wait_fraction = ratio(waited as f64, (waited + busy) as f64);
    report
        .with("workers", workers)
        .with("phases", max(|station| station.phases))
        .with("first_phase", max(|station| station.first_phase))
        .with("team_restarts", max(|station| station.restarts))
        .with("team_seconds", seconds(max(|station| station.elapsed_ns)))
        .with("wait_fraction", wait_fraction)
        .with("imbalance", imbalance)
        .with("faults", sum(|station| station.faults))
        .with("fetches", sum(|station| station.fetches))
        .with("diffs", sum(|station| station.diffs))
        .with("retries", sum(|station| station.retries))
        .with("messages", sum(|station| station.messages))
        .with("bytes", sum(|station| station.bytes))
        .with("wire_messages", sum(|station| station.wire_messages))
        .with("wire_bytes", sum(|station| station.wire_bytes))
        .with("phases_not_repeated", sum(|it| it.preserved_phases))
        .with("checkpoints", max(|station| station.checkpoints))
        .with("checkpoint_pages", sum(|station| station.checkpoint_pages))
        .with("snooped_pages", sum(|station| station.snooped_pages))
        // The stations wait for each other, so the one that loses the most time delays the team.
        .with("checkpoint_seconds", seconds(max(|it| it.checkpointing_ns)))
        .with("logging_seconds", seconds(max(|it| it.logging_ns)))
}

/// Converts nanoseconds to seconds, truncated to microseconds.
fn seconds(ns: u64) -> f64 {
    (ns / 1000) as f64 / 1e6
}

/// Returns `part / whole` rounded to three decimal places, or 0 if `whole` is 0.
fn ratio(part: f64, whole: f64) -> f64 {
    if whole > 0.0 {
        (part / whole * 1e3).round() / 1e3
    } else {
        0.0
    }
}
