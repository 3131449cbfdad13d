//! A job scheduler. The heap holds a queue of job numbers and a map with the state of each job.
//! Worker processes claim the jobs and run them.
//!
//! ```text
//!             +--- nonzero exit, attempts left ---+
//!             v                                   |
//! submit --> waiting --claim--> running --record--+--> done | failed
//!             ^                    |
//!             +--------------------+ worker failed (detected by an idle worker)
//! ```
//!
//! A command may run more than once if its worker fails before the result is committed, but the
//! result is recorded exactly once.

use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use plurix::collections::{HeapMap, HeapQueue, HeapStr};
use plurix::net::Address;
use plurix::{ErrorKind, Incarnation, Station, Transaction, plain};
use plurix_examples::Join;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde_json::Value;

/// Runs shell commands on several processes.
#[derive(Parser)]
#[command(after_help = "\
Examples:
  jobs                                           # demo: eight jobs, one of which kills its worker
  jobs --workers 4 'make -C a' 'make -C b'
  jobs --file commands.txt --json                # one command per line; - is standard input
  jobs --join unix:/tmp/plurix-XXXX/heap/socket  # add a worker to a running scheduler

Each command gets its job number in $JOB and its attempt number (from 1) in $ATTEMPT.

Exit codes: 0 all jobs succeeded, 1 a job or the scheduler failed, 2 usage error.")]
struct Arguments {
    /// Shell commands to run
    #[arg(value_name = "COMMAND", conflicts_with = "file")]
    commands: Vec<String>,
    /// Read the commands from a file, one per line
    #[arg(long)]
    file: Option<PathBuf>,
    /// Number of worker processes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    workers: u16,
    /// Maximum number of attempts per job
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    attempts: u64,
    /// Print the results as a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    join: Join,
}

/// Name of the heap root that signals the workers to exit.
const CLOSED: &str = "closed";
/// Limits on the output that is stored for each job.
const MAX_OUTPUT_LINES: usize = 5;
const MAX_OUTPUT_BYTES: u64 = 2048;
/// How often an idle worker checks for jobs of failed workers. Polling is necessary because a
/// station failure does not modify the heap.
const ORPHAN_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Placeholder exit code for a job whose command or worker was killed.
const KILLED: i64 = -1;

/// Values of `Job::state`.
const WAITING: u64 = 0;
const RUNNING: u64 = 1;
const DONE: u64 = 2;
const FAILED: u64 = 3;

/// The heap record of a submitted job.
#[plain]
struct Job {
    command: HeapStr,
    /// The first lines of output from the latest attempt.
    output: HeapStr,
    state: u64,
    /// Number of attempts started so far.
    attempts: u64,
    max_attempts: u64,
    /// Incarnation of the station that runs the job, or that ran it last.
    owner: u64,
    /// Process id of the owner.
    process: u64,
    code: i64,
    /// Number of final results recorded, which must end up as exactly 1.
    results: u64,
}

/// Handles to the scheduler's collections in the heap.
#[derive(Clone, Copy)]
struct Scheduler {
    waiting: HeapQueue<u64>,
    jobs: HeapMap<u64, Job>,
}

/// A job that a worker has claimed.
struct ClaimedJob {
    number: u64,
    attempt: u64,
    command: String,
}

enum Next {
    Run(ClaimedJob),
    CheckOrphans,
    Exit,
}

/// A finished job, copied out of the heap for printing.
struct JobReport {
    number: u64,
    job: Job,
    command: String,
    output: String,
}

fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    if arguments.join.join.is_some() {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        work(&mut arguments.join.open()?.station()?)?;
        return Ok(ExitCode::SUCCESS);
    }
    let commands = commands(&arguments)?;
    let heap = arguments.join.open()?;
    let mut station = heap.station()?;
    let scheduler = submit(&mut station, &commands, arguments.attempts)?;
    let supervisors = (0..arguments.workers).map(|_| {
        let (address, interrupt) = (heap.address.clone(), station.interrupt_handle());
        std::thread::spawn(move || supervise(&address).inspect_err(|_| interrupt.interrupt()))
    });
    let supervisors: Vec<_> = supervisors.collect();
    let reports = wait_for_results(&mut station, scheduler, commands.len());
    heap.station()?.transaction(|tx| {
        let closed = tx.alloc(1u64)?;
        tx.set_root(CLOSED, closed)
    })?;
    for supervisor in supervisors {
        supervisor.join().expect("a supervisor thread panicked")?;
    }
    print_reports(&reports?, arguments.json)
}

/// Runs a worker process until it exits, restarting it whenever it is killed.
fn supervise(address: &Address) -> Result<()> {
    loop {
        let status = Command::new(std::env::current_exe()?)
            .args(["--join", &address.to_string()])
            .status()
            .context("cannot start a worker process")?;
        match status.code() {
            Some(0) => return Ok(()),
            Some(_) => bail!("a worker failed: {status}"),
            None => eprintln!("a worker was killed; starting a replacement"),
        }
    }
}

fn commands(arguments: &Arguments) -> Result<Vec<String>> {
    let commands = match &arguments.file {
        Some(path) => {
            let text = match path == Path::new("-") {
                true => io::read_to_string(io::stdin()),
                false => std::fs::read_to_string(path),
            };
            let text = text.with_context(|| format!("cannot read {}", path.display()))?;
            let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
            lines.retain(|line| !line.trim().is_empty());
            lines
        }
        None if arguments.commands.is_empty() => demo_commands(),
        None => arguments.commands.clone(),
    };
    ensure!(!commands.is_empty(), "no commands to run");
    Ok(commands)
}

/// Returns the default jobs. The first one kills its worker, which is the shell's parent process.
fn demo_commands() -> Vec<String> {
    let mut commands = vec!["test $ATTEMPT -gt 1 || kill -9 $PPID; echo survived".to_owned()];
    commands.extend((2..=8).map(|i| format!("sleep 0.1; echo {i} squared is $(({i} * {i}))")));
    commands
}

impl Scheduler {
    fn open(tx: &mut Transaction<'_>) -> plurix::Result<Self> {
        Ok(Self {
            waiting: tx.named("waiting")?,
            jobs: tx.named("jobs")?,
        })
    }

    fn job<'t>(self, tx: &'t mut Transaction<'_>, number: u64) -> plurix::Result<&'t mut Job> {
        let job = self.jobs.get_mut(tx, number)?;
        Ok(job.expect("jobs are not removed"))
    }

    /// Claims the next job, waiting up to `ORPHAN_CHECK_INTERVAL` for one or for the signal to
    /// exit.
    fn claim(self, tx: &mut Transaction<'_>) -> plurix::Result<Next> {
        if tx.find_root::<u64>(CLOSED)?.is_some() {
            return Ok(Next::Exit);
        }
        let Some(number) = self.waiting.pop_wait_for(tx, ORPHAN_CHECK_INTERVAL)? else {
            return Ok(Next::CheckOrphans);
        };
        let incarnation = tx.incarnation().0;
        let job = self.job(tx, number)?;
        (job.state, job.owner, job.process) = (RUNNING, incarnation, std::process::id().into());
        job.attempts += 1;
        let (attempt, command) = (job.attempts, job.command);
        Ok(Next::Run(ClaimedJob {
            number,
            attempt,
            command: command.as_str(tx)?.to_owned(),
        }))
    }

    /// Ends the attempts of running jobs whose workers have failed.
    fn recover_orphans(self, tx: &mut Transaction<'_>) -> plurix::Result<()> {
        let mut orphans = Vec::new();
        for entry in self.jobs.iter(tx)? {
            let (number, job) = entry?;
            if job.state == RUNNING && !tx.is_alive(Incarnation(job.owner)) {
                orphans.push(*number);
            }
        }
        orphans
            .into_iter()
            .try_for_each(|number| self.end_attempt(tx, number, KILLED, "its worker was killed"))
    }

    /// Records the result of a claimed job. The result is discarded if this worker was declared
    /// failed in the meantime and no longer owns the job.
    fn record(
        self,
        tx: &mut Transaction<'_>,
        number: u64,
        result: &CommandResult,
    ) -> plurix::Result<()> {
        let incarnation = tx.incarnation().0;
        let job = self.job(tx, number)?;
        if (job.state, job.owner) == (RUNNING, incarnation) {
            self.end_attempt(tx, number, result.code, &result.output)?;
        }
        Ok(())
    }

    fn end_attempt(
        self,
        tx: &mut Transaction<'_>,
        number: u64,
        code: i64,
        output: &str,
    ) -> plurix::Result<()> {
        let output = HeapStr::new(tx, output)?;
        let job = self.job(tx, number)?;
        job.code = code;
        job.state = match code {
            0 => DONE,
            _ if job.attempts < job.max_attempts => WAITING,
            _ => FAILED,
        };
        job.results += u64::from(job.state != WAITING);
        let (state, old_output) = (job.state, std::mem::replace(&mut job.output, output));
        old_output.destroy(tx)?;
        match state {
            WAITING => self.waiting.push(tx, number),
            _ => Ok(()),
        }
    }
}

/// Submits all jobs atomically.
fn submit(
    station: &mut Station,
    commands: &[String],
    max_attempts: u64,
) -> plurix::Result<Scheduler> {
    station.transaction(|tx| {
        let scheduler = Scheduler::open(tx)?;
        for (number, command) in (1..).zip(commands) {
            let job = Job {
                command: HeapStr::new(tx, command)?,
                output: HeapStr::new(tx, "")?,
                state: WAITING,
                attempts: 0,
                max_attempts,
                owner: 0,
                process: 0,
                code: 0,
                results: 0,
            };
            scheduler.jobs.insert(tx, number, job)?;
            scheduler.waiting.push(tx, number)?;
        }
        Ok(scheduler)
    })
}

/// Claims and runs jobs until the scheduler is closed.
fn work(station: &mut Station) -> Result<()> {
    let scheduler = station.transaction(Scheduler::open)?;
    loop {
        let outcome = match station.transaction(|tx| scheduler.claim(tx)) {
            Ok(Next::Exit) => return Ok(()),
            Ok(Next::CheckOrphans) => station.transaction(|tx| scheduler.recover_orphans(tx)),
            Ok(Next::Run(claimed)) => {
                let result = run(&claimed)?;
                station.transaction(|tx| scheduler.record(tx, claimed.number, &result))
            }
            Err(error) => Err(error),
        };
        match outcome {
            // The station was declared failed and has rejoined with a new incarnation. Its job is
            // now an orphan and will be recovered.
            Err(error) if matches!(error.kind(), ErrorKind::OutcomeUnknown) => {}
            outcome => outcome?,
        }
    }
}

struct CommandResult {
    code: i64,
    output: String,
}

/// Runs a command and captures the first lines of its output.
fn run(claimed: &ClaimedJob) -> Result<CommandResult> {
    let (mut output, writer) = io::pipe()?;
    // Start a guard shell that kills its process group when its stdin closes, which happens if this
    // worker dies. The command joins that group, so none of its processes survive while another
    // worker retries the job.
    let mut guard = Command::new("sh")
        .args(["-c", "read never; kill -9 0"])
        .stdin(Stdio::piped())
        .process_group(0)
        .spawn()
        .context("cannot start a shell")?;
    let mut child = Command::new("sh")
        .args(["-c", &claimed.command])
        .env("JOB", claimed.number.to_string())
        .env("ATTEMPT", claimed.attempt.to_string())
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .process_group(guard.id().try_into()?)
        .spawn()
        .context("cannot start a shell")?;
    let mut captured = Vec::new();
    let mut head = output.by_ref().take(MAX_OUTPUT_BYTES);
    head.read_to_end(&mut captured)?;
    // Drain the remaining output, so that the command does not block or get SIGPIPE.
    io::copy(&mut output, &mut io::sink())?;
    let status = child.wait()?;
    guard.kill()?;
    guard.wait()?;
    let captured = String::from_utf8_lossy(&captured);
    let lines: Vec<&str> = captured.lines().take(MAX_OUTPUT_LINES).collect();
    Ok(CommandResult {
        code: status.code().map_or(KILLED, i64::from),
        output: lines.join("\n"),
    })
}

/// Blocks until every job has a final result.
fn wait_for_results(
    station: &mut Station,
    scheduler: Scheduler,
    count: usize,
) -> plurix::Result<Vec<JobReport>> {
    station.transaction(|tx| {
        let mut reports = Vec::with_capacity(count);
        for entry in scheduler.jobs.iter(tx)? {
            let (number, job) = entry?;
            if job.results == 0 {
                return Err(tx.wait_for_change());
            }
            reports.push(JobReport {
                number: *number,
                job: *job,
                command: job.command.as_str(tx)?.to_owned(),
                output: job.output.as_str(tx)?.to_owned(),
            });
        }
        reports.sort_by_key(|report| report.number);
        Ok(reports)
    })
}

fn print_reports(reports: &[JobReport], json: bool) -> Result<ExitCode> {
    match json {
        true => {
            let objects: Vec<String> = reports.iter().map(to_json).collect();
            println!("[\n{}\n]", objects.join(",\n"));
        }
        false => reports.iter().for_each(print_text),
    }
    let failed = reports.iter().filter(|it| it.job.state == FAILED).count();
    let retries: u64 = reports.iter().map(|report| report.job.attempts - 1).sum();
    let (jobs, done) = (reports.len(), reports.len() - failed);
    eprintln!("{jobs} jobs: {done} done, {failed} failed, {retries} retries");
    let once = reports.iter().all(|report| report.job.results == 1);
    ensure!(once, "a result was recorded more than once");
    Ok(ExitCode::from(u8::from(failed > 0)))
}

fn print_text(report: &JobReport) {
    let JobReport { number, job, .. } = report;
    let status = match job.code {
        KILLED => "killed".to_owned(),
        code => format!("exit {code}"),
    };
    let (attempts, process, command) = (job.attempts, job.process, &report.command);
    println!("job {number}: {status}, attempt {attempts}, process {process}: {command}");
    for line in report.output.lines() {
        println!("    {line}");
    }
}

fn to_json(report: &JobReport) -> String {
    let JobReport { number, job, .. } = report;
    let state = if job.state == DONE { "done" } else { "failed" };
    let code = match job.code {
        KILLED => "null".to_owned(),
        code => code.to_string(),
    };
    format!(
        "  {{\"job\": {number}, \"command\": {}, \"state\": \"{state}\", \"exit_code\": {code}, \
         \"attempts\": {}, \"results\": {}, \"output\": {}}}",
        Value::from(&*report.command),
        job.attempts,
        job.results,
        Value::from(&*report.output)
    )
}
