//! A program that brings its own executable, and is linked with Plurix, in C or in Rust. The heap holds it, stations run
//! it, and what it prints is printed here.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::PathBuf;

use plurix::team::{Consistency, LineOptions};
use plurix::{Ptr, Station, Transaction, plain};
use plurix_programs::{
    Language, MODELS, Output, ProgramError, State, Stream, Submission, WaitReporter,
    check_executable, find, poll, submit_and,
};

use crate::app::{App, AppError, Progress, Report};
use crate::job_inputs::Inputs;
use crate::team::Places;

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
    let wrong = || format!("'{text}' is no size; write it like 512MiB or 4GiB");
    let end = text.find(|c: char| !c.is_ascii_digit()).ok_or_else(wrong)?;
    let number: u64 = text[..end].parse().map_err(|_| wrong())?;
    let unit = match &text[end..] {
        "KiB" => 10,
        "MiB" => 20,
        "GiB" => 30,
        _ => return Err(wrong()),
    };
    number.checked_mul(1 << unit).ok_or_else(wrong)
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
        lines: Option<LineOptions>,
    ) -> Result<Submission, AppError> {
        let (path, arguments) = command
            .split_first()
            .ok_or_else(|| AppError::Input("name the program to run".to_owned()))?;
        let bytes = std::fs::read(path).map_err(AppError::file(path))?;
        let language = check_executable(path.as_ref(), &bytes).map_err(explain)?;
        self.check(language)?;
        let directory = std::env::current_dir().map_err(AppError::file("."))?;
        Ok(Submission {
            path: PathBuf::from(path),
            arguments: arguments.to_vec(),
            environment: std::env::vars_os().collect(),
            directory,
            input: crate::input::read_all().map_err(AppError::file("standard input"))?,
            workers: self.workers.unwrap_or(stations),
            memory_bytes: self.memory.unwrap_or(DEFAULT_MEMORY_BYTES),
            models: [
                self.variables.unwrap_or(MODELS[0]),
                self.model.unwrap_or(MODELS[1]),
            ],
            rust_model: self.model.filter(|_| language == Language::Rust),
            is_apart: self.apart,
            lines,
        })
    }
}

/// The run, as the heap has it.
#[plain]
struct Record {
    number: u64,
    /// Its [`Inputs`], in JSON.
    inputs: Ptr<[u8]>,
}

fn store(tx: &mut Transaction<'_>, inputs: &Inputs) -> plurix::Result<Ptr<[u8]>> {
    let json = serde_json::to_vec(inputs).map_err(|error| tx.abort(error))?;
    tx.alloc_slice_from(&json)
}

/// The application.
pub(crate) struct Guest {
    submission: Submission,
    /// The inputs of this command.
    inputs: Inputs,
    /// The inputs as the heap records them.
    stored: Inputs,
    number: u64,
    output: Output,
    waits: WaitReporter,
    /// What was printed, if it is to be kept.
    kept: Option<String>,
}

impl Guest {
    pub(crate) fn new(options: &Options, places: Places) -> Result<Self, AppError> {
        let stations = places.stations.min(64) as u16;
        let submission = options
            .start
            .submission(&options.command, stations, places.lines)?;
        let bytes = std::fs::read(&submission.path).map_err(AppError::file(&submission.path))?;
        let inputs = Inputs::of(&submission, &bytes);
        Ok(Self {
            stored: inputs.clone(),
            inputs,
            submission,
            number: 0,
            output: Output::of(0),
            waits: WaitReporter::default(),
            kept: options.keeps_output.then(String::new),
        })
    }

    fn print(&mut self, station: &mut Station) -> Result<(), AppError> {
        for entry in self.output.read(station)? {
            match &mut self.kept {
                Some(kept) => *kept += &String::from_utf8_lossy(&entry.bytes),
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
        Stream::Output => {
            let mut output = io::stdout().lock();
            output.write_all(bytes)?;
            output.flush()
        }
        Stream::Error => io::stderr().lock().write_all(bytes),
    }
}

fn explain(error: ProgramError) -> AppError {
    match error {
        ProgramError::Heap(error) => error.into(),
        error => AppError::Input(error.to_string()),
    }
}

impl App for Guest {
    fn root(&self) -> &'static str {
        NAME
    }

    fn setup(&mut self, station: &mut Station) -> Result<(), AppError> {
        station.latest()?;
        let found = station.transaction(|tx| {
            let Some(record) = tx.find_root::<Record>(NAME)? else {
                return Ok(None);
            };
            let record = tx.get(record)?;
            let inputs = serde_json::from_slice::<Inputs>(tx.get(record.inputs)?);
            Ok(Some((
                record.number,
                inputs.map_err(|error| tx.abort(error))?,
            )))
        })?;
        self.number = match found {
            Some((number, original)) => {
                let job = find(station, number).map_err(explain)?;
                let ended = (job.state != State::Running).then(|| job.submitted + job.lasted);
                if let Some(input) = self.inputs.difference(&original, ended) {
                    return Err(AppError::OtherJob(input));
                }
                self.stored = original;
                number
            }
            None => {
                self.stored = self.inputs.clone();
                let note = |tx: &mut Transaction<'_>, number| {
                    let inputs = store(tx, &self.stored)?;
                    let record = tx.alloc(Record { number, inputs })?;
                    tx.set_root(NAME, record)
                };
                submit_and(station, &self.submission, note).map_err(explain)?
            }
        };
        // A lost session has its predecessor's output behind it.
        if self.output.number() != self.number {
            self.output = Output::of(self.number);
        }
        Ok(())
    }

    fn progress(&mut self, station: &mut Station) -> Result<Progress, AppError> {
        self.print(station)?;
        let program = poll(station, self.number).map_err(explain)?;
        if self.inputs.forget_outputs(&mut self.stored) {
            station.transaction(|tx| {
                let (record, inputs) = (tx.root::<Record>(NAME)?, store(tx, &self.stored)?);
                let old = std::mem::replace(&mut tx.get_mut(record)?.inputs, inputs);
                tx.free(old)
            })?;
        }
        if let Some(report) = self.waits.report(self.number, program.waiting.as_deref()) {
            let _ = writeln!(io::stderr().lock(), "{report}");
        }
        let (state, lines) = (program.state, program.lines);
        let done = lines + u64::from(state != State::Running);
        Ok(Progress {
            done,
            total: lines + 1,
            unit: match program.language {
                Language::C => "recovery lines and the end",
                Language::Rust => "phases and the end",
            },
        })
    }

    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError> {
        station.latest()?;
        self.print(station)?;
        let program = find(station, self.number).map_err(explain)?;
        if let Some(failure) = &program.failure {
            let _ = writeln!(io::stderr().lock(), "{failure}");
        }
        let mut report = Report::default()
            .with("exit code", program.exit_code)
            .with("state", program.state.name())
            .with("workers", program.seats)
            .with("program seconds", program.lasted.as_secs_f64());
        // The progress of a Rust job is only a sample of its phases.
        if program.language == Language::C {
            report = report.with("recovery lines", program.lines);
        }
        report.exit_code = Some(program.exit_code);
        Ok(match self.kept.take() {
            Some(output) => report.with("output", output),
            None => report,
        })
    }
}
