//! Runs a user-supplied C or Rust executable that is linked with Plurix.
//!
//! The executable is submitted to the heap as a job and run by the stations. Its output is
//! forwarded to this process.

mod inputs;
mod stdin;

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::PathBuf;

use bytesize::ByteSize;
use plurix::team::{CheckpointPolicy, Consistency};
use plurix::{ErrorKind, Ptr, Station, Transaction, plain};
use plurix_apps::team::Placement;
use plurix_apps::{App, AppError, Progress, Report};
use plurix_jobs::{
    DEFAULT_MODELS, JobError, Language, OutputReader, State, Stream, Submission, WaitReporter,
    check_executable, find, poll, set_checkpoint_policy, submit_with,
};

use inputs::Inputs;

pub(crate) const NAME: &str = "program";
/// The heap root of the [`OutputReader::position`] up to which `plurix run` has printed the output.
const PRINTED: &str = "program/printed";
const DEFAULT_MEMORY: ByteSize = ByteSize::gib(2);
const EXAMPLES: &str = "\
Examples:
  plurix run --stations 4 ./fft -m20 -p4
  plurix run --stations 2 --kill 2@1s ./barnes < input
  plurix run --model weak ./ocean -n258 -p2
  plurix run --stations 3 target/release/life 1024 2000
      (a Rust program that calls plurix::team::launch)

Plurix's options come before the program. All arguments after the program are passed to it.";

/// Options for running an executable.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
#[command(after_help = EXAMPLES)]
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
}

/// The configuration of a job, apart from its command line.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(crate) struct StartOptions {
    /// Consistency model: weak, tso, sequential, or for Rust also transactional. For a Rust
    /// program it applies to all regions [default: as the program chooses]. For a C program it
    /// applies to G_MALLOC memory: tso orders stores as x86 does, weak is faster, and sequential
    /// suits programs with their own fences or locks [default: tso]
    #[arg(long, value_name = "MODEL")]
    pub(crate) model: Option<Consistency>,
    /// C only: consistency model for global variables and malloc memory [default: weak]
    #[arg(long, value_name = "MODEL")]
    pub(crate) variables: Option<Consistency>,
    /// Disable host-shared memory: workers on the same host exchange pages as if each ran on a
    /// separate host. Implied by --model and --variables
    #[arg(long)]
    pub(crate) no_shared_memory: bool,
    /// Number of worker processes [default: one per station, or more if the program creates more]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) workers: Option<u16>,
    /// C only: maximum size of the malloc arena, and separately of the G_MALLOC arena [default:
    /// 2GiB]
    #[arg(long, value_name = "SIZE")]
    pub(crate) memory: Option<ByteSize>,
}

impl StartOptions {
    /// Rejects options that are not supported for programs in `language`.
    fn check(&self, language: Language) -> Result<(), AppError> {
        let is_transactional =
            [self.model, self.variables].contains(&Some(Consistency::Transactional));
        let text = match language {
            Language::C if is_transactional => {
                "--model and --variables of a C program must be tso, weak or sequential"
            }
            Language::Rust if self.variables.is_some() || self.memory.is_some() => {
                "--variables and --memory apply only to C programs; a Rust program allocates its \
                 regions in setup"
            }
            _ => return Ok(()),
        };
        Err(AppError::Usage(text))
    }

    /// Builds the job submission for `command`, capturing this process's environment, working
    /// directory and standard input.
    pub(crate) fn submission(
        &self,
        command: &[OsString],
        stations: u16,
        checkpoints: Option<CheckpointPolicy>,
    ) -> Result<Submission, AppError> {
        let (path, arguments) = command
            .split_first()
            .ok_or_else(|| AppError::Input("no program given; specify an executable".to_owned()))?;
        let bytes = std::fs::read(path).map_err(AppError::file(path))?;
        let language = check_executable(path.as_ref(), &bytes).map_err(to_app_error)?;
        self.check(language)?;
        let directory = std::env::current_dir().map_err(AppError::file("."))?;
        Ok(Submission {
            path: PathBuf::from(path),
            arguments: arguments.to_vec(),
            environment: std::env::vars_os().collect(),
            directory,
            input: stdin::read_all().map_err(AppError::file("standard input"))?,
            workers: self.workers.unwrap_or(stations),
            memory_bytes: self.memory.unwrap_or(DEFAULT_MEMORY).as_u64(),
            models: [
                self.variables.unwrap_or(DEFAULT_MODELS[0]),
                self.model.unwrap_or(DEFAULT_MODELS[1]),
            ],
            rust_model: self.model.filter(|_| language == Language::Rust),
            // An explicit consistency model disables intra-host shared memory, in which the CPU's
            // memory model would apply instead.
            no_shared_memory: self.no_shared_memory || self.model.or(self.variables).is_some(),
            checkpoints,
        })
    }
}

/// The heap record that identifies the job of this run.
#[plain]
struct JobRecord {
    number: u64,
    /// The job's [`Inputs`], encoded as JSON.
    inputs: Ptr<[u8]>,
}

fn store_inputs(tx: &mut Transaction<'_>, inputs: &Inputs) -> plurix::Result<Ptr<[u8]>> {
    let json = serde_json::to_vec(inputs).map_err(|error| tx.abort(error))?;
    tx.alloc_slice_from(&json)
}

/// Returns the output position that an earlier `plurix run` has stored, which may be empty.
fn load_position(tx: &mut Transaction<'_>) -> plurix::Result<Vec<u64>> {
    let position = tx.find_root::<[u64]>(PRINTED)?;
    position.map_or(Ok(Vec::new()), |position| Ok(tx.get(position)?.to_vec()))
}

/// Stores the position up to which the output has been printed, or removes it if it is empty.
fn store_position(station: &mut Station, position: &[u64]) -> plurix::Result<()> {
    let stored = station.transaction(|tx| {
        if let Some(old) = tx.find_root::<[u64]>(PRINTED)? {
            if old.len() == position.len() {
                return tx.set_slice(old, position);
            }
            tx.free(old)?;
            tx.remove_root(PRINTED)?;
        }
        if position.is_empty() {
            return Ok(());
        }
        let new = tx.alloc_slice_from(position)?;
        tx.set_root(PRINTED, new)
    });
    match stored {
        // A full disk must not stop the job. A later run then repeats some output.
        Err(error) if matches!(error.kind(), ErrorKind::LogFull) => Ok(()),
        stored => stored,
    }
}

/// The [`App`] that submits an executable as a job and monitors it.
pub(crate) struct JobApp {
    submission: Submission,
    /// The inputs of this command.
    inputs: Inputs,
    /// The inputs as the heap records them.
    stored: Inputs,
    /// The value of `--workers`, if it was given.
    workers: Option<u16>,
    number: u64,
    output: OutputReader,
    /// Whether output has been printed since the position was last stored.
    has_unrecorded_output: bool,
    waits: WaitReporter,
    /// The output so far, if it is captured.
    captured: Option<String>,
}

impl JobApp {
    pub(crate) fn new(options: &Options, placement: Placement) -> Result<Self, AppError> {
        let stations = placement.stations.min(64) as u16;
        let start = &options.start;
        let submission = start.submission(&options.command, stations, placement.checkpoints)?;
        let bytes = std::fs::read(&submission.path).map_err(AppError::file(&submission.path))?;
        let inputs = Inputs::collect(&submission, &bytes);
        Ok(Self {
            stored: inputs.clone(),
            inputs,
            submission,
            workers: start.workers,
            has_unrecorded_output: false,
            number: 0,
            output: OutputReader::new(0),
            waits: WaitReporter::default(),
            captured: options.keeps_output.then(String::new),
        })
    }

    fn print(&mut self, station: &mut Station) -> Result<(), AppError> {
        for entry in self.output.read(station)? {
            if let Some(captured) = &mut self.captured {
                *captured += &String::from_utf8_lossy(&entry.bytes);
            }
            if self.captured.is_none() || matches!(entry.stream, Stream::Stderr) {
                print(entry.stream, &entry.bytes).map_err(AppError::file("standard output"))?;
            }
            // Captured output reaches the user only in the final report.
            self.has_unrecorded_output = self.captured.is_none();
        }
        if self.has_unrecorded_output {
            store_position(station, &self.output.position())?;
            self.has_unrecorded_output = false;
        }
        Ok(())
    }
}

/// Writes job output to the corresponding standard stream of this process.
pub(crate) fn print(stream: Stream, bytes: &[u8]) -> io::Result<()> {
    match stream {
        Stream::Stdout => {
            let mut output = io::stdout().lock();
            output.write_all(bytes)?;
            output.flush()
        }
        Stream::Stderr => io::stderr().lock().write_all(bytes),
    }
}

fn to_app_error(error: JobError) -> AppError {
    match error {
        JobError::Heap(error) => error.into(),
        error => AppError::Input(error.to_string()),
    }
}

impl App for JobApp {
    fn root(&self) -> &'static str {
        NAME
    }

    fn setup(&mut self, station: &mut Station) -> Result<(), AppError> {
        station.latest()?;
        let existing = station.transaction(|tx| {
            let Some(record) = tx.find_root::<JobRecord>(NAME)? else {
                return Ok(None);
            };
            let record = tx.get(record)?;
            let inputs = serde_json::from_slice::<Inputs>(tx.get(record.inputs)?);
            let inputs = inputs.map_err(|error| tx.abort(error))?;
            Ok(Some((record.number, inputs)))
        })?;
        self.number = match existing {
            Some((number, original)) => {
                let job = find(station, number).map_err(to_app_error)?;
                let ended = (job.state != State::Running).then(|| job.submitted + job.elapsed);
                if self.workers.is_none_or(|it| usize::from(it) == job.workers) {
                    self.inputs.adopt_workers(&original);
                }
                if let Some(input) = self.inputs.difference(&original, ended) {
                    return Err(AppError::Input(format!(
                        "the heap holds a job that differs from this command in {input}; repeat \
                         the original command to resume it, or use a new --dir"
                    )));
                }
                self.stored = original;
                number
            }
            None => {
                self.stored = self.inputs.clone();
                let save_record = |tx: &mut Transaction<'_>, number| {
                    let inputs = store_inputs(tx, &self.stored)?;
                    let record = tx.alloc(JobRecord { number, inputs })?;
                    tx.set_root(NAME, record)
                };
                submit_with(station, &self.submission, save_record).map_err(to_app_error)?
            }
        };
        // When `setup` is repeated after a lost session, keep the read position, so that no output
        // is printed twice.
        if self.output.number() != self.number {
            // The final report always contains the whole output.
            let position = match self.captured {
                Some(_) => Vec::new(),
                None => station.transaction(load_position)?,
            };
            self.output = OutputReader::at(self.number, &position);
        }
        Ok(())
    }

    fn resume(&mut self, station: &mut Station, _: u32) -> Result<Option<u64>, AppError> {
        // The stations spread the job's workers among themselves.
        let is_running = set_checkpoint_policy(station, self.number, self.submission.checkpoints)?;
        let job = poll(station, self.number).map_err(to_app_error)?;
        Ok(is_running.then_some(job.workers as u64))
    }

    fn progress(&mut self, station: &mut Station) -> Result<Progress, AppError> {
        self.print(station)?;
        let job = poll(station, self.number).map_err(to_app_error)?;
        if self.inputs.forget_outputs(&mut self.stored) {
            station.transaction(|tx| {
                let (record, inputs) =
                    (tx.root::<JobRecord>(NAME)?, store_inputs(tx, &self.stored)?);
                let old = std::mem::replace(&mut tx.get_mut(record)?.inputs, inputs);
                tx.free(old)
            })?;
        }
        if let Some(report) = self.waits.report(self.number, job.waiting.as_deref()) {
            let _ = writeln!(io::stderr().lock(), "{report}");
        }
        let (state, checkpoints) = (job.state, job.progress_count);
        let done = checkpoints + u64::from(state != State::Running);
        Ok(Progress {
            done,
            total: checkpoints + 1,
            unit: match job.language {
                Language::C => "checkpoints plus exit",
                Language::Rust => "phases plus exit",
            },
        })
    }

    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError> {
        station.latest()?;
        self.print(station)?;
        // Repeating the command from now on prints the job's whole output as its stored result.
        store_position(station, &[])?;
        let job = find(station, self.number).map_err(to_app_error)?;
        if let Some(failure) = &job.failure {
            let _ = writeln!(io::stderr().lock(), "{failure}");
        }
        let mut report = Report::default()
            .with("exit_code", job.exit_code)
            .with("state", job.state.name())
            .with("workers", job.workers)
            .with("program_seconds", job.elapsed.as_secs_f64());
        // Report a checkpoint count only for C jobs. For a Rust job, `progress_count` is a phase
        // number.
        if job.language == Language::C {
            report = report.with("checkpoints", job.progress_count);
        }
        report.exit_code = Some(job.exit_code);
        Ok(match self.captured.take() {
            Some(output) => report.with("output", output),
            None => report,
        })
    }
}
