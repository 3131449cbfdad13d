//! A program for teams as an application: as many activities as stations, each of which is one station
//! of the team.
//!
//! ```text
//!   coordinator                         each station
//!     setup: record, activities   ──►   takes an activity, builds the program from the heap
//!     progress: phases run        ◄──   runs the team: phase after phase
//!     finish: judges what was found ◄─  leaves what it found with the end of the team; completes
//! ```
//!
//! A station that dies leaves its activity to a successor, with which the others go back to the newest
//! recovery line.

use std::marker::PhantomData;
use std::time::{Duration, Instant};

use plurix::activity::{Activity, Done, Work};
use plurix::team::{Program, TeamError, TeamOptions, run_by_threads};
use plurix::{ErrorKind, Plain, Result, Station, Transaction};
use zerocopy::IntoBytes;

use super::record::{self, Record, StationReport};
use super::{OnTeam, Places, TeamArguments};
use crate::app::{App, AppError, Checked, Possible, Progress, Report};
use crate::run;

/// The most stations of a team.
const STATIONS_MAX: u16 = 64;
/// A team waits so long for stations that are missing. Who starts stations replaces them much sooner,
/// or gives up by itself.
const PATIENCE: Duration = Duration::from_secs(600);

/// A station whose workers do not end after another one was lost ends itself, and is started again.
const END_AFTER: Duration = Duration::from_secs(10);

/// What a station keeps of its workers' stores, if it does.
const LOG_BYTES: u64 = 512 << 20;

/// What a program for teams must add to be an application. Every worker returns the same.
pub(crate) trait TeamProgram: Program<Output: Plain> + Send + Sized + 'static {
    /// The application's name, and that of its activities.
    const NAME: &'static str;
    /// What the heap holds, for stations to build the program from.
    type Settings: Plain;

    /// Tells this program from others of the same name.
    fn identity(&self) -> Vec<u8>;

    /// Leaves the settings in the heap.
    fn settings(&self, tx: &mut Transaction<'_>) -> Result<Self::Settings>;

    /// The program of these settings.
    fn load(tx: &Transaction<'_>, settings: &Self::Settings) -> Result<Self>;

    /// How many phases it has.
    fn phases(&self) -> u64;

    /// Makes ready what the stations find outside of the heap, before the run is in it.
    fn prepare(&self) -> std::result::Result<(), AppError> {
        Ok(())
    }

    /// Tells what was found, and whether that is right. `verifies` says whether it is worth a
    /// computation that may take longer than the team's.
    fn judge(&self, found: &Self::Output, verifies: bool) -> std::result::Result<Report, AppError>;
}

/// A program that its options alone make: with this, its phases are an application.
pub trait OptionProgram: Program<Output: Plain + PartialEq> + Send + Sized + 'static {
    /// The application's name.
    const NAME: &'static str;
    /// Whether the team verifies what it has found, so that nobody need compute it again.
    const VERIFIES_ITSELF: bool = false;

    /// How many phases it has.
    fn phases(&self) -> u64;

    /// The whole run by so many threads of this process, on plain memory: what any other way to run it is
    /// compared with.
    ///
    /// # Panics
    /// If `workers` is 0.
    fn by_threads(&self, workers: u16) -> Self::Output {
        let found = run_by_threads(workers, self).expect("it has no input that could be wrong");
        found.into_iter().next().expect("there is a worker")
    }

    /// The whole run by one thread.
    fn serial(&self) -> Self::Output {
        self.by_threads(1)
    }

    /// What is to be said of what was found, and whether that can be right.
    fn report(&self, found: &Self::Output) -> Report;
}

impl<O: Possible + Plain> TeamProgram for Checked<O>
where
    Self: OptionProgram,
{
    const NAME: &'static str = <Self as OptionProgram>::NAME;
    type Settings = O;

    fn identity(&self) -> Vec<u8> {
        self.options().as_bytes().to_vec()
    }

    fn settings(&self, _: &mut Transaction<'_>) -> Result<O> {
        Ok(*self.options())
    }

    fn load(tx: &Transaction<'_>, options: &O) -> Result<Self> {
        Self::new(*options).map_err(|error| tx.abort(error))
    }

    fn phases(&self) -> u64 {
        OptionProgram::phases(self)
    }

    fn judge(&self, found: &Self::Output, verifies: bool) -> std::result::Result<Report, AppError> {
        let mut report = self.report(found);
        if verifies && !Self::VERIFIES_ITSELF {
            let begin = Instant::now();
            let is_same = self.serial() == *found;
            report = report.with("serial seconds", seconds(record::ns(begin.elapsed())));
            report.verified = Some(is_same && report.verified != Some(false));
        }
        Ok(report)
    }
}

impl<O: Possible + Plain + clap::Args> OnTeam<O> {
    /// The application of these options.
    pub(crate) fn app(self, places: Places) -> std::result::Result<TeamApp<Checked<O>>, AppError>
    where
        Checked<O>: OptionProgram,
    {
        TeamApp::new(Checked::new(self.program)?, self.team, places)
    }
}

/// The application.
pub(crate) struct TeamApp<P> {
    program: P,
    stations: u16,
    places: Places,
    arguments: TeamArguments,
}

impl<P: TeamProgram> TeamApp<P> {
    /// The application of `program`, on a team of all stations.
    pub(crate) fn new(
        program: P,
        arguments: TeamArguments,
        places: Places,
    ) -> std::result::Result<Self, AppError> {
        let stations = u16::try_from(places.stations).unwrap_or(u16::MAX);
        if stations == 0 || stations > STATIONS_MAX {
            return Err(AppError::Input(format!(
                "{} runs on 1 to {STATIONS_MAX} stations at once, not on {}; change --stations",
                P::NAME,
                places.stations
            )));
        }
        Ok(Self {
            program,
            stations,
            places,
            arguments,
        })
    }

    fn fingerprint(&self) -> run::Fingerprint {
        let model = self.arguments.model as u16;
        let size = [self.stations, self.arguments.workers, model];
        let identity = self.program.identity();
        run::fingerprint([P::NAME.as_bytes(), size.as_bytes(), &identity])
    }
}

/// Enables a station to be one of a team.
pub(crate) fn register<P: TeamProgram>(station: &mut Station) {
    station.register::<Seat<P>>();
}

/// The activity of one station; its argument is which of them it is.
struct Seat<P>(PhantomData<fn() -> P>);

impl<P: TeamProgram> Activity for Seat<P> {
    const NAME: &'static str = P::NAME;
    type Argument = u64;
    type Output = ();
    // It lasts as long as the program, whoever is killed meanwhile.
    const DEATHS_MAX: u16 = 1000;

    fn run(mut work: Work<'_, Self>, number: u64) -> Result<Done<Self>> {
        let (program, team) = work.transaction(|tx| {
            let record = *tx.get(tx.root::<Record>(P::NAME)?)?;
            let settings = tx.root::<P::Settings>(&settings_name::<P>())?;
            let program = P::load(tx, tx.get(settings)?)?;
            let mut team = TeamOptions::new(P::NAME)
                .stations(record.stations as u16)
                .workers(record.workers as u16);
            team.progress = Some(record.progress);
            team.lines = record.lines();
            team.spread = record.spreads != 0;
            team.logging = (record.logs != 0).then_some(LOG_BYTES);
            team.consistency = Some(record.model());
            team.unit_bytes = record.unit_bytes();
            team.patience = PATIENCE;
            team.end_after = Some(END_AFTER);
            // The coordinator checks the run's fingerprint and announces a resume.
            team.fingerprint = Some(0);
            team.announce_resume = false;
            team.retain = true;
            Ok((program, team))
        })?;
        let ran = work.run_team_to(&team, &program, |tx, report| {
            record::report(tx, P::NAME, number, report)
        });
        match ran {
            Ok(_) => {}
            // Its predecessor died behind the last barrier, and another station has the result.
            Err(error) if is_over(&error) => {}
            Err(error) => return Err(error),
        }
        work.complete(|tx| record::complete(tx, P::NAME, number))
    }
}

fn is_over(error: &plurix::Error) -> bool {
    matches!(error.kind(), ErrorKind::Team(why) if matches!(**why, TeamError::Over))
}

fn settings_name<P: TeamProgram>() -> String {
    format!("{}/settings", P::NAME)
}

impl<P: TeamProgram> App for TeamApp<P> {
    fn root(&self) -> &'static str {
        P::NAME
    }

    fn setup(&mut self, station: &mut Station) -> std::result::Result<(), AppError> {
        station.latest()?;
        let is_begun = station.transaction(|tx| Ok(tx.find_root::<Record>(P::NAME)?.is_some()))?;
        if !is_begun {
            self.program.prepare()?;
        }
        let fingerprint = self.fingerprint();
        let found = |record: &Record| record.fingerprint;
        run::open_named(station, P::NAME, fingerprint, found, |tx| {
            let settings = self.program.settings(tx)?;
            let settings = tx.alloc(settings)?;
            tx.set_root(&settings_name::<P>(), settings)?;
            for number in 0..self.stations {
                tx.spawn::<Seat<P>>(number.into())?;
            }
            Record::new(tx, fingerprint, self.stations, self.arguments, self.places)
        })?;
        Ok(())
    }

    fn progress(&mut self, station: &mut Station) -> std::result::Result<Progress, AppError> {
        run::check_failures(station)?;
        let (phase, is_done) = station.transaction(|tx| {
            let record = tx.get(tx.root::<Record>(P::NAME)?)?;
            let reports = tx.get(record.reports)?;
            let is_done = reports.iter().all(|station| station.is_done != 0);
            Ok((*tx.get(record.progress)?, is_done))
        })?;
        let total = self.program.phases();
        let done = if is_done { total } else { phase.min(total - 1) };
        Ok(Progress {
            done,
            total,
            unit: "phases",
        })
    }

    fn finish(&mut self, station: &mut Station) -> std::result::Result<Report, AppError> {
        station.latest()?;
        let (record, reports) = station.transaction(|tx| {
            let record = *tx.get(tx.root::<Record>(P::NAME)?)?;
            Ok((record, tx.get(record.reports)?.to_vec()))
        })?;
        let found = record.found::<P::Output>();
        let found = found.ok_or(AppError::Unfinished { app: P::NAME })?;
        let mut report = self.program.judge(&found, !self.arguments.no_verify)?;
        if record.others != 0 {
            report.verified = Some(false);
        }
        Ok(with_stations(report, &record, &reports))
    }
}

/// Adds what the stations did.
fn with_stations(report: Report, record: &Record, reports: &[StationReport]) -> Report {
    let reported = || reports.iter().filter(|station| station.is_reported != 0);
    let sum = |count: fn(&StationReport) -> u64| reported().map(count).sum::<u64>();
    let most = |count: fn(&StationReport) -> u64| reported().map(count).max().unwrap_or(0);
    let workers = record.stations * record.workers;
    let (waited, busy) = (
        sum(|station| station.waited_ns),
        sum(|station| station.busy_ns),
    );
    let counted = sum(|station| station.workers);
    let mean = busy as f64 / counted.max(1) as f64;
    report
        .with("workers", workers)
        .with("phases", most(|station| station.phases))
        .with("first phase", most(|station| station.first_phase))
        .with("team restarts", most(|station| station.restarts))
        .with("team seconds", seconds(most(|station| station.elapsed_ns)))
        .with("waited", ratio(waited as f64, (waited + busy) as f64))
        .with(
            "imbalance",
            ratio(most(|station| station.busiest_ns) as f64, mean),
        )
        .with("faults", sum(|station| station.faults))
        .with("fetches", sum(|station| station.fetches))
        .with("changes", sum(|station| station.changes))
        .with("run again", sum(|station| station.again))
        .with("messages", sum(|station| station.messages))
        .with("bytes", sum(|station| station.bytes))
        .with("phases kept", sum(|station| station.kept_phases))
        .with("recovery lines", most(|station| station.lines))
        .with("pages in lines", sum(|station| station.line_pages))
        .with("snooped", sum(|station| station.overheard_pages))
}

/// To the microsecond.
fn seconds(ns: u64) -> f64 {
    (ns / 1000) as f64 / 1e6
}

/// Rounded to three places.
fn ratio(part: f64, whole: f64) -> f64 {
    if whole > 0.0 {
        (part / whole * 1e3).round() / 1e3
    } else {
        0.0
    }
}

#[cfg(test)]
pub(crate) mod tests {
    //! What every program that its options make has to stand.

    use std::fmt::Debug;

    use super::*;

    /// Any number of threads finds what one alone finds.
    pub(crate) fn check_threads<O: Possible + Debug>(options: O)
    where
        Checked<O>: OptionProgram<Output: Debug>,
    {
        let program = Checked::new(options).unwrap();
        let expected = program.serial();
        for workers in [1, 2, 3, 5, 8] {
            let found = program.by_threads(workers);
            assert_eq!(found, expected, "{options:?} by {workers}");
        }
    }

    /// These options are refused for the `value` of one of them, and the defaults are not.
    pub(crate) fn check_refusal<O: Possible + Default>(options: O, option: &str, value: u64) {
        let refused = options.check().unwrap_err();
        assert_eq!((refused.option, refused.found), (option, value.to_string()));
        assert!(O::default().check().is_ok());
    }
}
