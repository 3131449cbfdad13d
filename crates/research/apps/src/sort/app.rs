//! The `sort` application: options, heap settings and verification.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use plurix::{ErrorKind, Ptr, Result, Transaction, plain};

use super::output::Output;
use super::{Outcome, Sort, generate};
use crate::app::{AppError, Report, checksum_report};
use crate::team::app::{TeamApp, TeamProgram};
use crate::team::{Placement, TeamArguments};

/// Options of the `sort` application.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
#[command(
    after_help = "The file contains unsigned little-endian 64-bit integers. Stations access the files directly, so
a run on several machines needs a shared file system.

Examples:
  plurix demo sort keys --generate 10000000 --out sorted --stations 2
  plurix demo sort keys --stations 2 --threads 2 --kill 1@300ms

The result is verified by checking the order of the keys and their digest. With --out, the output
file is also read back, unless --no-verify is given. If a station fails, the team rolls back to its
latest checkpoint."
)]
pub struct Options {
    /// Input file of keys
    #[arg(value_name = "FILE")]
    pub input: PathBuf,
    /// Output file for the sorted keys [default: no output]
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Create the input file with N random keys if it does not exist
    #[arg(long, value_name = "N")]
    pub generate: Option<u64>,
    /// Random seed for --generate
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
    /// The team's configuration.
    #[command(flatten)]
    pub team: TeamArguments,
}

impl Options {
    /// Returns the default options with `input` as the input file.
    #[must_use]
    pub fn new(input: impl Into<PathBuf>) -> Self {
        Self {
            input: input.into(),
            out: None,
            generate: None,
            seed: 1,
            team: TeamArguments::default(),
        }
    }
}

/// The team program that sorts a file.
#[derive(Debug)]
pub struct TeamSort {
    pub(super) sort: Sort,
    /// Total number of workers in the team.
    pub(super) workers: usize,
    pub(super) output: Option<Output>,
}

/// The heap record from which each station reconstructs the [`TeamSort`].
#[plain]
pub(crate) struct Settings {
    /// The input path, a NUL byte and the output path, which is empty if there is no output.
    paths: Ptr<[u8]>,
    keys: u64,
    workers: u64,
}

pub(crate) fn new(options: Options, placement: Placement) -> Result<TeamApp<TeamSort>, AppError> {
    let output = options.out.as_deref().map(Output::new).transpose()?;
    output.as_ref().map(Output::check).transpose()?;
    if let Some(keys) = options.generate
        && !options.input.exists()
    {
        generate(&options.input, keys, options.seed)?;
    }
    let workers = placement.stations as usize * usize::from(options.team.workers);
    let sort = TeamSort::open(&options.input, output, workers)?;
    TeamApp::new(sort, options.team, placement)
}

impl TeamSort {
    /// Creates a program that sorts `input` with `workers` workers and writes no output file.
    pub fn new(input: &Path, workers: usize) -> Result<Self, AppError> {
        Self::open(input, None, workers)
    }

    fn open(input: &Path, output: Option<Output>, workers: usize) -> Result<Self, AppError> {
        let input = std::path::absolute(input).map_err(AppError::file(input))?;
        Ok(Self {
            sort: Sort::new(&input)?,
            workers,
            output,
        })
    }

    /// Returns an error if the input file no longer contains exactly `keys` keys.
    pub(super) fn check_key_count(&self, keys: u64) -> Result<(), AppError> {
        if self.sort.keys() as u64 == keys {
            return Ok(());
        }
        let path = self.sort.input.display();
        let message = format!("{path} changed size: expected {keys} keys");
        Err(AppError::Input(message))
    }

    fn paths(&self) -> Vec<u8> {
        let input = self.sort.input.as_os_str().as_bytes();
        let output = self.output.as_ref();
        let output = output.map_or(&[][..], |it| it.path.as_os_str().as_bytes());
        [input, &[0], output].concat()
    }
}

impl TeamProgram for TeamSort {
    const NAME: &'static str = "sort";
    type Settings = Settings;

    fn identity(&self) -> Vec<u8> {
        let keys = self.sort.keys() as u64;
        // The input may be too large to checksum, so use its modification time, unless an in-place
        // sort will change it.
        let input = &self.sort.input;
        let is_input = |out: &Output| out.path.canonicalize().ok() == input.canonicalize().ok();
        let is_in_place = self.output.as_ref().is_some_and(is_input);
        let modified = input.metadata().and_then(|metadata| metadata.modified());
        let modified = format!("{:?}", modified.ok().filter(|_| !is_in_place));
        [&self.paths()[..], &keys.to_le_bytes(), modified.as_bytes()].concat()
    }

    fn settings(&self, tx: &mut Transaction<'_>) -> Result<Settings> {
        Ok(Settings {
            paths: tx.alloc_slice_from(&self.paths())?,
            keys: self.sort.keys() as u64,
            workers: self.workers as u64,
        })
    }

    fn load(tx: &Transaction<'_>, settings: &Settings) -> Result<Self> {
        let paths = tx.get(settings.paths)?;
        let mut paths = paths.splitn(2, |byte| *byte == 0).map(OsStr::from_bytes);
        let (Some(input), Some(output)) = (paths.next(), paths.next()) else {
            return Err(ErrorKind::Corrupt { what: "sort" }.into());
        };
        let output = Some(Path::new(output)).filter(|path| !path.as_os_str().is_empty());
        let output = output.map(Output::new).transpose();
        let sort = output
            .and_then(|output| Self::open(Path::new(input), output, settings.workers as usize));
        let sort = sort.map_err(|error| tx.abort(error))?;
        let checked = sort.check_key_count(settings.keys);
        checked.map_err(|error| tx.abort(error))?;
        Ok(sort)
    }

    fn phases(&self) -> u64 {
        2
    }

    fn prepare(&self) -> Result<(), AppError> {
        let output = self.output.as_ref();
        let prepared = output.map(|output| output.prepare(self.sort.keys()));
        prepared.unwrap_or(Ok(()))
    }

    fn verify_and_report(&self, outcome: &Outcome, verify: bool) -> Result<Report, AppError> {
        let mut report = checksum_report(outcome.checksum()).with("keys", outcome.output.keys);
        let mut is_correct = outcome.is_correct();
        if is_correct && let Some(output) = &self.output {
            is_correct = output.finish(&outcome.input, verify)?;
        }
        report.verified = Some(is_correct);
        Ok(report)
    }
}
