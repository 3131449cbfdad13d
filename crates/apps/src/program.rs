//! A program that brings its own executable, and is linked with Plurix: in C, most often. The heap holds it, stations run
//! it, and what it prints is printed here.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::PathBuf;

use plurix::team::{Consistency, LineOptions};
use plurix::{Station, Transaction, plain};
use plurix_programs::{
    MODELS, Output, ProgramError, State, Stream, Submission, WaitReporter, find, poll, submit_and,
};
use sha2::{Digest, Sha256};

use crate::app::{App, AppError, Progress, Report};
use crate::run::Fingerprint;
use crate::team::Places;

const NAME: &str = "program";
const EXAMPLES: &str = "\
Examples:
  plurix run ./fft -m20 -p4 --stations 4
      options of plurix run may stand anywhere; all others are the program's, and so is all behind --
  plurix run ./barnes --stations 2 --kill 2@1s < input
  plurix run ./ocean -n258 -p2 --model weak";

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
    /// What workers see of each other's stores to memory that is shared by its nature, that of G_MALLOC: tso, in order, as
    /// threads on x86 do; weak, from a barrier or a lock to the next, which is faster; sequential, at once, for programs with
    /// fences or locks of their own
    #[arg(long, value_name = "MODEL", default_value_t = MODELS[1], value_parser = parse_model)]
    pub model: Consistency,
    /// The same for variables, and for what malloc gives
    #[arg(long, value_name = "MODEL", default_value_t = MODELS[0], value_parser = parse_model)]
    pub variables: Consistency,
    /// Workers on one machine send each other what they store, as if each had a machine of its own; else they have the same
    /// memory there
    #[arg(long)]
    pub apart: bool,
    /// How many workers the program has, as processes [default: one for each station; more if it creates more]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub workers: Option<u16>,
    /// The most memory that the program has: so much from malloc, and so much from G_MALLOC
    #[arg(long, value_name = "SIZE", default_value = "2GiB", value_parser = parse_size)]
    pub memory: u64,
}

fn parse_model(text: &str) -> Result<Consistency, String> {
    match text.parse() {
        Ok(Consistency::Transactional) | Err(_) => Err("say tso, weak or sequential".to_owned()),
        Ok(model) => Ok(model),
    }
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
        let directory = std::env::current_dir().map_err(AppError::file("."))?;
        Ok(Submission {
            path: PathBuf::from(path),
            arguments: arguments.to_vec(),
            environment: std::env::vars_os().collect(),
            directory,
            input: crate::input::read_all().map_err(AppError::file("standard input"))?,
            workers: self.workers.unwrap_or(stations),
            memory_bytes: self.memory,
            models: [self.variables, self.model],
            is_apart: self.apart,
            lines,
        })
    }
}

/// The run, as the heap has it.
#[plain]
struct Record {
    fingerprint: Fingerprint,
    number: u64,
}

/// The application.
pub(crate) struct Guest {
    submission: Submission,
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
        plurix_programs::check_executable(&submission.path, &bytes).map_err(explain)?;
        Ok(Self {
            submission,
            number: 0,
            output: Output::of(0),
            waits: WaitReporter::default(),
            kept: options.keeps_output.then(String::new),
        })
    }

    fn fingerprint(&self) -> Fingerprint {
        let Submission {
            path,
            arguments,
            workers,
            ..
        } = &self.submission;
        let text = format!("{path:?} {arguments:?} {workers}");
        Sha256::digest(text.as_bytes()).into()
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
    fn setup(&mut self, station: &mut Station) -> Result<(), AppError> {
        station.latest()?;
        let found = station.transaction(|tx| {
            let found = tx.find_root::<Record>(NAME)?;
            found.map(|record| Ok(*tx.get(record)?)).transpose()
        })?;
        let fingerprint = self.fingerprint();
        self.number = match found {
            Some(record) if record.fingerprint != fingerprint => {
                return Err(AppError::OtherRun { app: NAME });
            }
            Some(record) => record.number,
            None => {
                let note = |tx: &mut Transaction<'_>, number| {
                    let record = tx.alloc(Record {
                        fingerprint,
                        number,
                    })?;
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
        if let Some(report) = self.waits.report(self.number, program.waiting.as_deref()) {
            let _ = writeln!(io::stderr().lock(), "{report}");
        }
        let (state, lines) = (program.state, program.lines);
        let done = lines + u64::from(state != State::Running);
        Ok(Progress {
            done,
            total: lines + 1,
            unit: "recovery lines and the end",
        })
    }

    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError> {
        station.latest()?;
        self.print(station)?;
        let program = find(station, self.number).map_err(explain)?;
        if let Some(failure) = &program.failure {
            let _ = writeln!(io::stderr().lock(), "{failure}");
        }
        let mut report = Report::new(true)
            .with("exit code", program.exit_code)
            .with("state", program.state.name())
            .with("workers", program.seats)
            .with("recovery lines", program.lines)
            .with("program seconds", program.lasted.as_secs_f64());
        report.exit_code = Some(program.exit_code);
        Ok(match self.kept.take() {
            Some(output) => report.with("output", output),
            None => report,
        })
    }
}
