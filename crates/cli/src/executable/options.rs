//! The options for running an executable, and the job submission that results from them.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use plurix::team::{CheckpointPolicy, Consistency};
use plurix_jobs::app::AppError;
use plurix_jobs::{Language, Submission, check_executable};
use rustix::fs::{Access, access};

use super::unmodified::Unmodified;
use super::{stdin, to_app_error};
use crate::control_directory::OutputTail;

/// Options for running an executable.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Options {
    /// The job's configuration.
    #[command(flatten)]
    pub(crate) start: StartOptions,
    /// The executable and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "PROGRAM")]
    pub(crate) command: Vec<OsString>,
    /// Captures the job's output in the report, and prints only its standard error.
    #[arg(skip)]
    pub(crate) keeps_output: bool,
    /// Omits the reports of recoveries from the job's output.
    #[arg(skip)]
    pub(crate) is_quiet: bool,
    #[arg(skip)]
    pub(crate) intent: Intent,
    /// Set if the result of a finished job has not reached the caller of the previous run.
    #[arg(skip)]
    pub(crate) accepts_stored_result: bool,
    /// Receives a copy of the output, if the job has a directory.
    #[arg(skip)]
    pub(crate) tail: Option<OutputTail>,
}

/// What a command does with the job in its directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Intent {
    /// Start it, or resume it if the command and its environment are the same.
    #[default]
    Run,
    /// Resume it, in any environment.
    Resume,
    /// Cancel it, and delete the backups of its files.
    Discard,
}

/// Whether the command that submits a job prints its output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attachment {
    Attached,
    Detached,
}

/// The configuration of a job, apart from its command line.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(crate) struct StartOptions {
    /// Consistency model: weak, sequential or transactional. It applies to all regions of a
    /// Rust program [default: as the program chooses]
    #[arg(long, value_name = "MODEL")]
    pub(crate) model: Option<Consistency>,
    /// Unmodified executables only: when a station stops reading a page that another one writes.
    /// Implies --always-distribute [default: chosen for each page]
    #[arg(long, value_name = "POLICY")]
    pub(crate) invalidation: Option<InvalidationPolicy>,
    /// Number of worker processes [default: one per station]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=plurix_jobs::SLOTS_MAX as i64))]
    pub(crate) workers: Option<u16>,
    /// Print output only once a checkpoint contains it. This makes the output exact for a program
    /// that prints something else when it repeats work after a failure
    #[arg(long)]
    pub(crate) hold_output: bool,
    /// Fail instead of warning if checkpoints are impossible, for example because the program uses
    /// a GPU
    #[arg(long)]
    pub(crate) require_checkpoints: bool,
    /// Hide the CPU's extensions above this level, so that the job can continue on any host of that
    /// level [default: the job needs all extensions of its first host]
    #[arg(long, value_name = "LEVEL", value_parser = ["x86-64", "x86-64-v2", "x86-64-v3", "x86-64-v4"])]
    pub(crate) cpu: Option<String>,
    /// When the program exits, report where its threads have spent their time on each station, and
    /// which data has moved between the stations
    #[arg(long)]
    pub(crate) profile: bool,
    /// Leave the threads on all stations, even while they communicate so much that one station
    /// would be faster. Implied by --profile
    #[arg(long)]
    pub(crate) always_distribute: bool,
    /// Never roll back this file or directory, because other jobs change it too. After a failure,
    /// the program may repeat its changes there. May be repeated
    #[arg(long, value_name = "PATH")]
    pub(crate) shared: Vec<PathBuf>,
    /// What a rollback does with a file that another process has changed, or has open [default:
    /// stop]
    #[arg(long, value_name = "ACTION")]
    pub(crate) on_conflict: Option<ConflictAction>,
    /// The value of `--dir`.
    #[arg(skip)]
    pub(crate) job_directory: Option<PathBuf>,
    /// The value of `--stations`, if it was given.
    #[arg(skip)]
    pub(crate) stations: Option<u16>,
    /// Whether the heap is deleted after the run, so that the job cannot be resumed.
    #[arg(skip)]
    pub(crate) is_temporary: bool,
    /// Whether the job runs only on this host.
    #[arg(skip)]
    pub(crate) is_local: bool,
    /// Whether the job's only host is the Slurm node on which this process runs.
    #[arg(skip)]
    pub(crate) is_own_node: bool,
    /// Whether the job is the work of a batch job, and ends with its program.
    #[arg(skip)]
    pub(crate) is_batch_script: bool,
    /// Whether the heap has several page servers.
    #[arg(skip)]
    pub(crate) is_replicated: bool,
    /// Whether the heap has backups, which must contain the job's streams.
    #[arg(skip)]
    pub(crate) has_backups: bool,
    /// Whether the heap may already hold the job.
    #[arg(skip)]
    pub(crate) may_resume: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum InvalidationPolicy {
    Delayed,
    Immediate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ConflictAction {
    /// Change nothing, and leave the job resumable
    Stop,
    /// Leave the file as it is, and let the program repeat its changes
    Keep,
    /// Preserve the file as NAME.conflict-ID, and roll it back
    RollBack,
}

impl StartOptions {
    /// Rejects options that are not supported for programs in `language`.
    fn check(&self, language: Language) -> Result<(), AppError> {
        let text = match language {
            Language::Unmodified if self.model.is_some() => {
                "--model applies only to programs that are linked with Plurix; for an unmodified \
                 executable, see --invalidation"
            }
            Language::Rust if self.invalidation.is_some() => {
                "--invalidation applies only to executables that are not linked with Plurix"
            }
            Language::Rust if self.profile => {
                "--profile applies only to executables that are not linked with Plurix; use \
                 'plurix cluster top' for a Rust job"
            }
            Language::Rust if self.always_distribute => {
                "--always-distribute applies only to executables that are not linked with Plurix"
            }
            Language::Rust if self.cpu.is_some() => {
                "--cpu applies only to executables that are not linked with Plurix"
            }
            _ if self.cpu.is_some() && self.workers.or(self.stations) > Some(1) => {
                "--cpu applies only to a program that runs on one station; omit --stations"
            }
            Language::Rust if self.hold_output => {
                "--hold-output applies only to executables that are not linked with Plurix"
            }
            Language::Rust if self.require_checkpoints => {
                "--require-checkpoints applies only to executables that are not linked with Plurix"
            }
            Language::Rust if !self.shared.is_empty() || self.on_conflict.is_some() => {
                "--shared and --on-conflict apply only to executables that are not linked with Plurix"
            }
            _ => return Ok(()),
        };
        Err(AppError::Usage(text))
    }

    /// Builds the job submission for `command`, capturing this process's environment, working
    /// directory and standard input. The result can be submitted only for [`Intent::Run`].
    pub(crate) fn submission(
        &self,
        command: &[OsString],
        stations: u16,
        checkpoints: Option<CheckpointPolicy>,
        attachment: Attachment,
        intent: Intent,
    ) -> Result<(Submission, Option<Unmodified>), AppError> {
        let (name, arguments) = command
            .split_first()
            .ok_or_else(|| AppError::Input("no program given; specify an executable".to_owned()))?;
        let path = find_program(name);
        let bytes = std::fs::read(&path).map_err(AppError::file(&path));
        // A job that is resumed has its own copy of the executable.
        let (bytes, language) = match bytes {
            Err(_) if self.may_resume && !path.exists() => (None, Language::Unmodified),
            bytes => {
                let bytes = bytes?;
                let language = check_executable(&path, &bytes).map_err(to_app_error)?;
                (Some(bytes), language)
            }
        };
        self.check(language)?;
        if self.require_checkpoints && checkpoints.is_none() {
            return Err(AppError::Usage(
                "--require-checkpoints conflicts with --checkpoint none",
            ));
        }
        let directory = std::env::current_dir().map_err(AppError::file("."))?;
        let mut submission = Submission {
            path,
            name: name.clone(),
            bundle: None,
            arguments: arguments.to_vec(),
            environment: std::env::vars_os().collect(),
            directory,
            input: Vec::new(),
            workers: self.workers.unwrap_or(stations),
            model: self.model,
            checkpoints,
        };
        if language != Language::Unmodified {
            submission.input = stdin::read_all().map_err(AppError::file("standard input"))?;
            return Ok((submission, None));
        }
        // A job that is in the heap already has its libraries.
        let bytes = bytes.filter(|_| intent == Intent::Run);
        let unmodified = Unmodified::prepare(&mut submission, bytes, attachment, self)?;
        Ok((submission, Some(unmodified)))
    }
}

/// Looks for the program `name` in `PATH`, as `execvp(3)` does. Returns `name` if it is not there.
pub(crate) fn find_program(name: &OsStr) -> PathBuf {
    if name.as_encoded_bytes().contains(&b'/') {
        return name.into();
    }
    let directories = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    let mut candidates = std::env::split_paths(&directories).map(|it| it.join(name));
    let found = candidates.find(|it| it.is_file() && access(it, Access::EXEC_OK).is_ok());
    found.unwrap_or_else(|| name.into())
}

impl Options {
    /// Returns whether the program is not linked with Plurix. Only such a job can be resumed
    /// after its executable was deleted, so a missing file counts if the run has a `dir`.
    pub(crate) fn is_unmodified(&self, dir: Option<&Path>) -> bool {
        let path = find_program(&self.command[0]);
        let is_unmodified =
            |bytes: Vec<u8>| matches!(check_executable(&path, &bytes), Ok(Language::Unmodified));
        std::fs::read(&path).map_or(dir.is_some(), is_unmodified)
    }
}
