//! The worker process of a Rust job: its sessions, and how it reacts to failures.
//!
//! | event | reaction |
//! |---|---|
//! | a peer or the session fails | exit with [`EXIT_RESTART`]; the station restarts the process |
//! | this host cannot take part | exit with `EXIT_RETRY`; the job fails if that recurs |
//! | the program has lost its external state | the same |
//! | a host or a shard is unreachable | exit with the cause's code; another host takes the slot |
//! | the program returns an error or panics | pass it to `main`, whose exit code ends the job |
//! | a peer fails after the last phase | restart only if the result is still needed |
//!
//! The process exits rather than rolling back in place, so that the program never computes or
//! prints with the invalid memory of a failed team.

use std::env::{var, var_os};
use std::error::Error as StdError;
use std::fmt::Display;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use rustix::process::{Signal, getppid, set_parent_process_death_signal};

use super::job_output::Console;
use crate::error::{Error, ErrorKind, Result, SessionRejection};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::session::Options;
use crate::station::Station;
use crate::team::job::{
    EXIT_RESTART, Session, Settings, State, WorkerEnvironment, environment, restart_code,
};
use crate::team::{Consistency, TeamError, TeamOptions};
use crate::threading::MutexExt as _;

/// Worker processes use station numbers from here on, one for each job and slot.
const FIRST_STATION: u32 = 1 << 30;
/// Maximum wait until the previous process of this slot has released its station number.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum wait for the job's other workers to join the team. The user is warned about missing
/// workers much earlier.
const TEAM_TIMEOUT: Duration = Duration::from_secs(600);
/// Upper bound of the interval at which a waiting process checks its condition again.
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// The writer index for output that is the same in all processes: before `launch`, and in setup.
/// The indices of the workers follow.
const STARTUP: usize = 0;

/// Set if this process is a worker of a job.
static PROCESS: OnceLock<Process> = OnceLock::new();
/// The cause of the team's failure. Once it is set, the team's memory is invalid.
static FAILURE: OnceLock<TeamError> = OnceLock::new();
/// Set after the last phase. From then on, a team failure restarts this process only if it still
/// needs the team's memory.
static TOLERATES_FAILURES: AtomicBool = AtomicBool::new(false);

pub(super) struct Process {
    job: u64,
    slot: usize,
    incarnation: u64,
    settings: Settings,
    console: Console,
    /// The session that runs the team.
    station: Mutex<Station>,
    /// A second session, for the transactions that are needed while the team runs.
    side: Mutex<Station>,
}

/// Reads the configuration that the station passes to a Rust job in environment variables.
fn read_environment() -> Result<(WorkerEnvironment, Settings), Box<dyn StdError>> {
    Ok((WorkerEnvironment::read()?, var(environment::TEAM)?.parse()?))
}

impl WorkerEnvironment {
    /// Joins the cluster. Retries while the previous process of this slot holds station `number`.
    fn join(&self, number: Option<u32>) -> Result<Station> {
        let options = Options {
            station: number,
            observer: true,
            credentials: self.credentials.clone(),
            ..Options::default()
        };
        let start = Instant::now();
        loop {
            let joined = Station::join(&self.address, options.clone());
            let is_taken = matches!(
                joined.as_ref().map_err(Error::kind),
                Err(ErrorKind::Refused(SessionRejection::StationTaken(_)))
            );
            if !is_taken || start.elapsed() > JOIN_TIMEOUT {
                return joined;
            }
            std::thread::sleep((start.elapsed() / 8).min(POLL_PERIOD));
        }
    }
}

impl Process {
    /// Joins the job that this process was started for. Returns `None` if it was started directly.
    pub(super) fn start() -> Result<Option<&'static Self>> {
        let refused = |reason: &str| Err(TeamError::Launch(reason.to_owned()).into());
        if var_os(environment::TEAM).is_none() {
            return Ok(None);
        }
        if PROCESS.get().is_some() {
            return refused("a job can call launch only once; combine the programs into one");
        }
        let (worker, settings) = match read_environment() {
            Ok(config) => config,
            Err(error) => return refused(&format!("invalid PLURIX_* environment: {error}")),
        };
        set_parent_process_death_signal(Some(Signal::KILL)).map_err(ErrorKind::system)?;
        if getppid().map(|parent| parent.as_raw_nonzero().get()) != Some(worker.parent) {
            return refused("this process was not started by the station that runs its job");
        }
        plurix_sys::report_stop_signals();
        // Set the process name from `argv[0]`. The station executed the program through a file
        // descriptor, so the kernel named the process after that descriptor.
        let name = std::env::args_os().next().unwrap_or_default();
        let name = Path::new(&name).file_name().unwrap_or_default();
        let _ = std::fs::write("/proc/self/comm", name.as_encoded_bytes());
        let process = restart_on_failure(Self::join(&worker, settings))?;
        Ok(Some(PROCESS.get_or_init(|| process)))
    }

    fn join(worker: &WorkerEnvironment, settings: Settings) -> Result<Self> {
        let job = worker.job;
        let slot = worker.slot;
        let number = FIRST_STATION + (job as u32 % (1 << 23)) * 64 + slot as u32;
        let mut station = worker.join(Some(number))?;
        let mut side = worker.join(None)?;
        let session = Session {
            pid: std::process::id().into(),
            incarnation: station.incarnation().0,
        };
        station.latest()?;
        if !station.transaction(|tx| State::set_session(tx, job, slot, session))? {
            restart(EXIT_RESTART, "the job has ended");
        }
        let console = Console::new(job, station.incarnation())?;
        side.latest()?;
        console.publish(&mut side, STARTUP, 0)?;
        Ok(Self {
            job,
            slot,
            incarnation: session.incarnation,
            settings,
            console,
            station: Mutex::new(station),
            side: Mutex::new(side),
        })
    }

    pub(super) fn team_options(&self) -> TeamOptions {
        let settings = &self.settings;
        TeamOptions {
            stations: settings.stations,
            consistency: settings.consistency,
            checkpoints: settings.checkpoints,
            progress: Some(settings.progress),
            join_timeout: TEAM_TIMEOUT,
            on_failure: Some(on_team_failure),
            // The launcher already tells the user when a job resumes.
            announce_resume: false,
            // The team is removed together with its job, not when its last station leaves.
            retain: true,
            ..TeamOptions::new(&settings.name)
        }
    }

    pub(super) fn is_transactional(&self) -> bool {
        self.settings.consistency == Some(Consistency::Transactional)
    }

    /// This process's slot and incarnation.
    pub(super) fn identity(&self) -> (u64, u64) {
        (self.slot as u64, self.incarnation)
    }

    pub(super) fn station(&self) -> MutexGuard<'_, Station> {
        self.station.lock_unpoisoned()
    }

    fn side(&self) -> MutexGuard<'_, Station> {
        self.side.lock_unpoisoned()
    }

    /// Returns `result` unless the process must restart. It restarts after an error that a restart
    /// may fix, and if `result` may have been computed from the invalid memory of a failed team.
    pub(super) fn check<T>(&self, result: Result<T>) -> Result<T> {
        let has_finished = TOLERATES_FAILURES.load(Ordering::SeqCst);
        match FAILURE.get() {
            Some(reason) if result.is_ok() || has_finished || restart_code(reason).is_some() => {
                let code = restart_code(reason).unwrap_or(EXIT_RESTART);
                restart(code, &reason.to_string())
            }
            _ => restart_on_failure(result),
        }
    }

    /// Publishes the output of the program's setup, which returned `result`.
    pub(super) fn end_setup<T>(&self, result: Result<T>) -> Result<T> {
        self.end_phase(STARTUP, 1, result)
    }

    /// Publishes the output of a phase that returned `result`. The output of a failed phase is left
    /// for the station, which stores it with the exit code.
    pub(super) fn end_phase<T>(&self, writer: usize, phase: u64, result: Result<T>) -> Result<T> {
        if matches!(&result, Err(error) if matches!(error.kind(), ErrorKind::Restart)) {
            self.check(self.console.discard())?;
            return result;
        }
        let value = self.check(result)?;
        self.check(self.console.publish(&mut self.side(), writer, phase))?;
        Ok(value)
    }

    /// Reads `count` values of a transactional region.
    pub(super) fn read_heap<T: Plain>(&self, offset: u64, count: usize) -> Result<Vec<T>> {
        let mut station = self.side();
        station.latest()?;
        let mut values = Vec::with_capacity(count);
        for part in station.read_chunks(Ptr::<[T]>::slice_at(offset, count as u64)) {
            values.extend(part?);
        }
        Ok(values)
    }

    /// From now on, a failure of the team alone does not restart this process.
    pub(super) fn tolerate_failures(&self) {
        TOLERATES_FAILURES.store(true, Ordering::SeqCst);
    }

    /// Waits until the process in `slot` no longer has `incarnation`, and then restarts the current
    /// process. Normally the watched process ends the job first, which kills the current process.
    pub(super) fn restart_with(&self, slot: usize, incarnation: u64) -> ! {
        let mut station = self.side();
        loop {
            let session = station.transaction(|tx| State::session(tx, self.job, slot));
            match session {
                Ok(Some(session)) if session.incarnation == incarnation => {}
                Ok(_) => restart(EXIT_RESTART, "the process that held the result has failed"),
                Err(error) => restart(EXIT_RESTART, &error.to_string()),
            }
            std::thread::sleep(POLL_PERIOD);
            if let Err(error) = station.latest() {
                restart(EXIT_RESTART, &error.to_string());
            }
        }
    }
}

/// Prints `warning: {message}` to standard error.
///
/// A job drops the ordinary output of a phase that runs again after a rollback. This function
/// prints immediately and every time, so it suits messages about the recovery itself.
pub fn warn(message: impl Display) {
    let text = format!("warning: {message}\n");
    let publish = |process: &Process| process.console.warn(&mut process.side(), &text).is_ok();
    if !PROCESS.get().is_some_and(publish) {
        eprint!("{text}");
    }
}

/// Called when the team fails, before the worker can continue on invalid memory. Records the cause,
/// and restarts the process if necessary.
fn on_team_failure(reason: &TeamError) {
    FAILURE.get_or_init(|| reason.clone());
    if let Some(code) = restart_code(reason)
        && !TOLERATES_FAILURES.load(Ordering::SeqCst)
    {
        restart(code, &reason.to_string());
    }
}

fn restart_on_failure<T>(result: Result<T>) -> Result<T> {
    let Err(error) = &result else { return result };
    match WorkerEnvironment::restart_code(error) {
        Some(code) => restart(code, &error.to_string()),
        None => result,
    }
}

/// Exits, and asks the station for a restart. The station discards all unpublished output.
fn restart(code: i32, reason: &str) -> ! {
    // Several threads can notice the same failure. Only the first may write the file: a second one
    // would truncate it, and the process could exit before the file is filled again.
    static EXITING: Mutex<()> = Mutex::new(());
    let _held_until_exit = EXITING.lock();
    // The station treats the exit code as a restart request only if this file is written, because
    // the program itself may exit with the same code.
    let written = var_os(environment::REASON).map(|path| std::fs::write(path, reason));
    if !matches!(written, Some(Ok(()))) {
        eprintln!("error: {reason}");
    }
    // The worker may be running in a library, such as a GPU driver, whose exit handlers would
    // destroy data that is in use.
    plurix_sys::exit_immediately(code)
}
