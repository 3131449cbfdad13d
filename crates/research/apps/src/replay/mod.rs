//! The `replay` application, which replays a [`Trace`] as a team program.

mod player;

use std::path::PathBuf;
use std::sync::OnceLock;

use plurix::{Ptr, Result, Transaction, plain};
use plurix_trace::Trace;

use crate::app::{AppError, Report};
use crate::team::app::{TeamApp, TeamProgram};
use crate::team::{Placement, TeamArguments};

/// Options of the `replay` application.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
#[command(
    after_help = "A trace contains the memory accesses and synchronization of a program's workers. Create one with
'plurix trace record'. Replay runs at full speed and skips the program's computation.

Examples:
  plurix trace record jacobi --workers 4 --out trace
  plurix trace replay trace --stations 4 --model sequential
  plurix trace replay trace --stations 2 --threads 2 --checkpoint blocking \\
      --checkpoint-interval 100ms --kill 1@300ms"
)]
pub struct Options {
    /// Trace file to replay
    #[arg(value_name = "FILE")]
    pub trace: PathBuf,
    /// The team's configuration.
    #[command(flatten)]
    pub team: TeamArguments,
}

/// The team program that replays a trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replay {
    /// The trace, adapted to the number of workers.
    trace: Trace,
    /// The trace as it was recorded. Only the coordinator has it.
    recorded: Option<Trace>,
    /// For each worker, the indices of the events that end its phases.
    phase_ends: OnceLock<Vec<Vec<usize>>>,
}

/// The heap record from which each station reconstructs the [`Replay`].
#[plain]
pub(crate) struct Settings {
    trace: Ptr<[u8]>,
}

pub(crate) fn new(options: &Options, placement: Placement) -> Result<TeamApp<Replay>, AppError> {
    let encoded = std::fs::read(&options.trace).map_err(AppError::file(&options.trace))?;
    let trace = Trace::decode(&encoded)
        .map_err(|error| AppError::Input(format!("{}: {error}", options.trace.display())))?;
    let workers = placement.stations as usize * usize::from(options.team.workers);
    // Clamp the worker count so that `for_workers` cannot panic. If the number of stations is
    // invalid, `TeamApp::new` reports the error.
    let replay = Replay {
        trace: trace.clone().for_workers(workers.clamp(1, u16::MAX.into())),
        recorded: Some(trace),
        phase_ends: OnceLock::new(),
    };
    TeamApp::new(replay, options.team, placement)
}

impl TeamProgram for Replay {
    const NAME: &'static str = "replay";
    type Settings = Settings;

    fn identity(&self) -> Vec<u8> {
        self.trace.encode()
    }

    fn set_workers(&mut self, workers: usize) {
        if let Some(recorded) = &self.recorded {
            self.trace = recorded.clone().for_workers(workers);
            self.phase_ends.take();
        }
    }

    fn settings(&self, tx: &mut Transaction<'_>) -> Result<Settings> {
        let trace = tx.alloc_slice_from(&self.trace.encode())?;
        Ok(Settings { trace })
    }

    fn load(tx: &Transaction<'_>, settings: &Settings) -> Result<Self> {
        let trace = Trace::decode(tx.get(settings.trace)?);
        let trace = trace.map_err(|error| tx.abort(error))?;
        Ok(Self {
            trace,
            recorded: None,
            phase_ends: OnceLock::new(),
        })
    }

    fn phases(&self) -> u64 {
        self.trace.phases() + 1
    }

    fn verify_and_report(&self, replayed: &u64, _: bool) -> Result<Report, AppError> {
        let is_complete = *replayed == self.trace.events();
        let report = Report {
            verified: Some(is_complete),
            ..Report::default()
        };
        Ok(report.with("events", *replayed))
    }
}
