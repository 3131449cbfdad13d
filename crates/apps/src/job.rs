//! A program that brings its own executable, and is linked with Plurix, in C or in Rust. The heap holds it, stations run
//! it, and what it prints is printed here.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::PathBuf;

use plurix::team::{CheckpointPolicy, Consistency};
use plurix::{Ptr, Station, Transaction, plain};
use plurix_programs::{
    DEFAULT_MODELS, JobError, Language, OutputReader, State, Stream, Submission, WaitReporter,
    check_executable, find, poll, submit_with,
};

use crate::app::{App, AppError, Progress, Report};
use crate::job_inputs::Inputs;
use crate::team::Placement;

const NAME: &str = "program";
const DEFAULT_MEMORY_BYTES: u64 = 2 << 30;
const EXAMPLES: &str = "\
Examples:
  plurix run ./fft -m20 -p4 --stations 4
      options of plurix run may stand anywhere; all others are the program's, and so is all behind --
  plurix run ./barnes --stations 2 --kill 2@1s < input
  plurix run ./ocean -n258 -p2 --model weak
  plurix run target/release/life 1024 2000 --stations 3
      a Rust program that calls plurix::team::launch";

/// Which program, and what it needs.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Options {
    /// What is started where.
    #[command(flatten)]
    pub start: StartOptions,
    /// The executable, and its arguments
    #[arg(
        required = true,
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "PROGRAM"
    )]
    pub command: Vec<OsString>,
    /// What it prints is a fact of the report, rather than printed.
    #[arg(skip)]
    pub keeps_output: bool,
}

/// What a program needs beside its arguments.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub struct StartOptions {
    /// Consistency model: weak, tso, sequential, or for Rust also transactional. For a Rust
    /// program it applies to all regions [default: as the program chooses]. For a C program it
    /// applies to G_MALLOC memory: tso orders stores as x86 does, weak is faster, and sequential
    /// suits programs with their own fences or locks [default: tso]
    #[arg(long, value_name = "MODEL")]
    pub model: Option<Consistency>,
    /// C only: the consistency model of global variables and malloc memory [default: weak]
    #[arg(long, value_name = "MODEL")]
    pub variables: Option<Consistency>,
    /// Workers on one machine send each other what they store, as if each had a machine of its own; else they have the same
    /// memory there
    #[arg(long)]
    pub apart: bool,
    /// How many workers the program has, as processes [default: one for each station; more if it creates more]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub workers: Option<u16>,
    /// C only: maximum memory from malloc, and again from G_MALLOC [default: 2GiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub memory: Option<u64>,
}

fn parse_size(text: &str) -> Result<u64, String> {
    let invalid = || format!("'{text}' is no size; write it like 512MiB or 4GiB");
    let end = text
        .find(|c: char| !c.is_ascii_digit())
        .ok_or_else(invalid)?;
    let number: u64 = text[..end].parse().map_err(|_| invalid())?;
    let shift = match &text[end..] {
        "KiB" => 10,
        "MiB" => 20,
        "GiB" => 30,
        _ => return Err(invalid()),
    };
    number.checked_mul(1 << shift).ok_or_else(invalid)
}

impl StartOptions {
    /// Refuses options that a program in this language does not support.
    fn check(&self, language: Language) -> Result<(), AppError> {
        let is_transactional =
            [self.model, self.variables].contains(&Some(Consistency::Transactional));
        let text = match language {
            Language::C if is_transactional => {
                "a C program cannot use the transactional model; choose tso, weak or sequential"
            }
            Language::Rust if self.variables.is_some() || self.memory.is_some() => {
                "--variables and --memory are for C programs; a Rust program allocates its regions \
                 in setup"
            }
            _ => return Ok(()),
        };
        Err(AppError::Input(text.to_owned()))
    }

    /// The program of this command, as it would run here.
    pub fn submission(
        &self,
        command: &[OsString],
        stations: u16,
        checkpoints: Option<CheckpointPolicy>,
    ) -> Result<Submission, AppError> {
        let (path, arguments) = command
            .split_first()
            .ok_or_else(|| AppError::Input("name the program to run".to_owned()))?;
        let bytes = std::fs::read(path).map_err(AppError::file(path))?;
        let language = check_executable(path.as_ref(), &bytes).map_err(to_app_error)?;
        self.check(language)?;
        let directory = std::env::current_dir().map_err(AppError::file("."))?;
        Ok(Submission {
            path: PathBuf::from(path),
            arguments: arguments.to_vec(),
            environment: std::env::vars_os().collect(),
            directory,
            input: crate::stdin::read_all().map_err(AppError::file("standard input"))?,
            workers: self.workers.unwrap_or(stations),
            memory_bytes: self.memory.unwrap_or(DEFAULT_MEMORY_BYTES),
            models: [
                self.variables.unwrap_or(DEFAULT_MODELS[0]),
                self.model.unwrap_or(DEFAULT_MODELS[1]),
            ],
            rust_model: self.model.filter(|_| language == Language::Rust),
            no_shared_memory: self.apart,
            checkpoints,
        })
    }
}

/// The run, as the heap has it.
#[plain]
struct JobRecord {
    number: u64,
    /// Its [`Inputs`], in JSON.
    inputs: Ptr<[u8]>,
}

fn store_inputs(tx: &mut Transaction<'_>, inputs: &Inputs) -> plurix::Result<Ptr<[u8]>> {
    let json = serde_json::to_vec(inputs).map_err(|error| tx.abort(error))?;
    tx.alloc_slice_from(&json)
}

/// The application.
pub(crate) struct JobApp {
    submission: Submission,
    /// The inputs of this command.
    inputs: Inputs,
    /// The inputs as the heap records them.
    stored: Inputs,
    number: u64,
    output: OutputReader,
    waits: WaitReporter,
    /// What was printed, if it is to be kept.
    captured: Option<String>,
}

impl JobApp {
    pub(crate) fn new(options: &Options, placement: Placement) -> Result<Self, AppError> {
        let stations = placement.stations.min(64) as u16;
        let submission =
            options
                .start
                .submission(&options.command, stations, placement.checkpoints)?;
        let bytes = std::fs::read(&submission.path).map_err(AppError::file(&submission.path))?;
        let inputs = Inputs::collect(&submission, &bytes);
        Ok(Self {
            stored: inputs.clone(),
            inputs,
            submission,
            number: 0,
            output: OutputReader::new(0),
            waits: WaitReporter::default(),
            captured: options.keeps_output.then(String::new),
        })
    }

    fn print(&mut self, station: &mut Station) -> Result<(), AppError> {
        for entry in self.output.read(station)? {
            match &mut self.captured {
                Some(captured) => *captured += &String::from_utf8_lossy(&entry.bytes),
                None => {
                    print(entry.stream, &entry.bytes).map_err(AppError::file("standard output"))?
                }
            }
        }
        Ok(())
    }
}

/// Prints something where the program did.
pub fn print(stream: Stream, bytes: &[u8]) -> io::Result<()> {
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
            Ok(Some((
                record.number,
                inputs.map_err(|error| tx.abort(error))?,
            )))
        })?;
        self.number = match existing {
            Some((number, original)) => {
                let job = find(station, number).map_err(to_app_error)?;
                let ended = (job.state != State::Running).then(|| job.submitted + job.elapsed);
                if let Some(input) = self.inputs.difference(&original, ended) {
                    return Err(AppError::JobMismatch(input));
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
        // A lost session has its predecessor's output behind it.
        if self.output.number() != self.number {
            self.output = OutputReader::new(self.number);
        }
        Ok(())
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
                Language::C => "recovery lines and the end",
                Language::Rust => "phases and the end",
            },
        })
    }

    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError> {
        station.latest()?;
        self.print(station)?;
        let job = find(station, self.number).map_err(to_app_error)?;
        if let Some(failure) = &job.failure {
            let _ = writeln!(io::stderr().lock(), "{failure}");
        }
        let mut report = Report::default()
            .with("exit code", job.exit_code)
            .with("state", job.state.name())
            .with("workers", job.workers)
            .with("program seconds", job.elapsed.as_secs_f64());
        // The progress of a Rust job is only a sample of its phases.
        if job.language == Language::C {
            report = report.with("recovery lines", job.progress_count);
        }
        report.exit_code = Some(job.exit_code);
        Ok(match self.captured.take() {
            Some(output) => report.with("output", output),
            None => report,
        })
    }
}
