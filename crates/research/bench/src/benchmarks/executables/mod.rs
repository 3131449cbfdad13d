//! Unmodified executables under `plurix run`, against the same executables run natively.

pub(crate) mod dmtcp;
pub(crate) mod host_loss;
pub(crate) mod large;
pub(crate) mod resume;
pub(crate) mod threads;
pub(crate) mod trees;
mod usage;
pub(crate) mod writes;

use std::fs;
use std::io::{BufRead as _, BufReader, Lines};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use self::usage::Usage;
use crate::machine::peak_pss_mb;
use crate::measurement::{Measurement, Target, format_number, median};
use crate::plurix_cli::find_executable;
use crate::timing::{Plan, Scale, repeat, seconds_of};

/// Description of the baseline that [`Workload::pauses`] measures.
const NATIVE_PAUSE: &str = "native, at least 2 ms";
/// Description of the baseline for memory and disk use.
const DATA: &str = "the program's data";

/// The exit code with which `plurix run` reports that it has taken a final checkpoint.
const EXIT_STOPPED: i32 = 85;

/// A compiled C program, usually `workload.c`, which documents its arguments and its messages.
struct Workload {
    directory: TempDir,
    plurix: PathBuf,
}

impl Workload {
    fn compile() -> Result<Self> {
        Self::compile_source(include_str!("workload.c"), "-Wall")
    }

    fn compile_source(source: &str, flag: &str) -> Result<Self> {
        let workload = Self {
            directory: tempfile::tempdir()?,
            plurix: fs::canonicalize(find_executable()?)?,
        };
        workload.compile_as("workload", source, flag)?;
        Ok(workload)
    }

    /// Compiles `source` to the program `name` in the workload's directory.
    fn compile_as(&self, name: &str, source: &str, flag: &str) -> Result<()> {
        fs::write(self.directory.path().join("source.c"), source)?;
        let mut compiler = Command::new("cc");
        compiler.args(["-O2", "-pthread", flag, "-o", name, "source.c"]);
        let status = compiler.current_dir(&self.directory).status();
        ensure!(status.context("cannot run cc")?.success(), "cc failed");
        Ok(())
    }

    /// Returns the command for the workload with `arguments`, under `plurix run` if it has
    /// `options`.
    fn command(&self, options: Option<&str>, arguments: &str) -> Command {
        let program = self.directory.path().join("workload");
        let mut command = Command::new(options.map_or(&program, |_| &self.plurix));
        if let Some(options) = options {
            command.arg("run").args(options.split_whitespace());
            command.arg(program);
        }
        command.args(arguments.split(' '));
        command.current_dir(&self.directory);
        command
    }

    fn start(&self, options: Option<&str>, arguments: &str) -> Result<Run> {
        Run::start(&mut self.command(options, arguments))
    }

    /// Like [`start`](Self::start), but waits until the workload has filled its memory.
    fn start_ready(&self, options: Option<&str>, arguments: &str) -> Result<Run> {
        let mut run = self.start(options, arguments)?;
        run.next("ready").context("the workload did not start")?;
        Ok(run)
    }

    /// Returns the longest standstill under `plurix run` and natively, in milliseconds.
    fn pauses(&self, options: &str, arguments: &str) -> Result<(f64, f64)> {
        let pause = |options| self.start(options, arguments)?.finish();
        Ok((pause(Some(options))?, pause(None)?.max(2.0)))
    }

    /// Returns the duration of a whole run in seconds.
    fn time(&self, options: Option<&str>, arguments: &str) -> Result<f64> {
        seconds_of(|| self.start(options, arguments)?.finish())
    }

    /// Appends the number of passes with which `arguments` run natively for about `seconds`.
    fn lasting(&self, arguments: &str, seconds: f64) -> Result<String> {
        let mut passes = 8_u64;
        loop {
            // The time to fill the memory varies too much to be subtracted.
            let mut run = self.start_ready(None, &format!("{arguments} {passes}"))?;
            let work = seconds_of(|| run.finish())?;
            if work > seconds / 10.0 {
                let passes = (passes as f64 * seconds / work).ceil();
                return Ok(format!("{arguments} {passes}"));
            }
            passes *= 4;
        }
    }
}

struct Run {
    child: Child,
    messages: Lines<BufReader<ChildStderr>>,
}

impl Run {
    fn start(command: &mut Command) -> Result<Self> {
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let mut child = command.stderr(Stdio::piped()).spawn()?;
        let messages = BufReader::new(child.stderr.take().context("no pipe")?).lines();
        Ok(Self { child, messages })
    }

    /// Returns the numbers of the next message that starts with `word`.
    fn next(&mut self, word: &str) -> Option<Vec<f64>> {
        let matching = |line: std::io::Result<String>| line.ok().filter(|it| it.starts_with(word));
        let line = self.messages.find_map(matching)?;
        Some(line.split(' ').filter_map(|it| it.parse().ok()).collect())
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Waits for the exit with which `plurix run` reports that it has taken a final checkpoint.
    fn wait_for_final_checkpoint(&mut self) -> Result<()> {
        ensure!(
            self.child.wait()?.code() == Some(EXIT_STOPPED),
            "no final checkpoint"
        );
        Ok(())
    }

    /// Waits for the end. Returns the longest standstill of the workload in milliseconds.
    fn finish(&mut self) -> Result<f64> {
        let gaps = std::iter::from_fn(|| self.next("gap"));
        let longest = gaps.fold(0.0, |longest, it| f64::max(longest, it[0] * 1e3));
        ensure!(self.child.wait()?.success(), "the workload failed");
        Ok(longest)
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        // The process may have exited.
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = self.signal(Signal::INT);
            let _ = self.child.wait();
        }
    }
}

/// Returns the time of day in seconds, as the workloads print it.
fn time_of_day() -> Result<f64> {
    Ok(UNIX_EPOCH.elapsed()?.as_secs_f64())
}

/// Returns the total size of the files at or below `path`.
fn disk_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|it| disk_bytes(&it.path())).sum(),
        Err(_) => path.metadata().map_or(0, |it| it.len()),
    }
}

/// Returns `pid` and its descendants.
fn process_tree(pid: u32) -> Vec<u32> {
    let mut tree = vec![pid];
    let threads = fs::read_dir(format!("/proc/{pid}/task"));
    for thread in threads.into_iter().flatten().flatten() {
        let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        let children = children.split(' ').filter_map(|it| it.parse().ok());
        tree.extend(children.flat_map(process_tree));
    }
    tree
}

/// Returns whether the process `pid` is a station.
fn is_station(pid: &u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains("\0station\0"))
}

/// Measures the time that `plurix run` adds to a program that exits immediately.
pub(crate) fn startup(plan: &Plan) -> Result<Vec<Measurement>> {
    let workload = Workload::compile()?;
    let time = |options| Ok::<_, anyhow::Error>(workload.time(options, "1 100 1 0")? * 1e3);
    let rounds = repeat(plan.rounds, || Ok((time(Some(""))?, time(None)?)))?;
    let description = "start and exit of a small program";
    let result =
        Measurement::with_baseline("executable-startup", description, "ms", "native", &rounds);
    Ok(vec![result.goal(Target::ExcessAtMost(100.0))])
}

/// Measures the speed with default checkpoints, between two native runs.
pub(crate) fn speed(plan: &Plan) -> Result<Vec<Measurement>> {
    let (workload, threads) = (Workload::compile()?, std::thread::available_parallelism()?);
    let (mebibytes, seconds) = plan.scale.choose((8, 0.5), (256, 60.0), (256, 120.0));
    let arguments = workload.lasting(&format!("{mebibytes} 100 {threads}"), seconds)?;
    let (mut before, mut rounds) = (workload.time(None, &arguments)?, Vec::new());
    let mut usages = Vec::new();
    for round in 0..plan.required_pairs {
        let options = format!("--dir job-{round}");
        let (usage, _) = Usage::measure(&mut workload.command(Some(&options), &arguments))?;
        ensure!(
            usage.checkpoints > 0 || plan.scale == Scale::Quick,
            "the job has ended after {:.0} s, before its first checkpoint",
            usage.wall
        );
        let after = workload.time(None, &arguments)?;
        rounds.push((usage.wall, (before + after) / 2.0));
        usages.push(usage);
        before = after;
    }
    let description = format!(
        "run time with `--dir` and default checkpoints, {mebibytes} MiB, {threads} threads, all \
         pages changing; {}",
        Usage::describe(&usages)
    );
    let baseline = "native runs, before and after";
    Ok(vec![
        Measurement::with_baseline("executable-speed", description, "s", baseline, &rounds)
            .requirement(Target::RatioAtMost(1.03))
            .goal(Target::RatioAtMost(1.01)),
    ])
}

/// Measures the longest standstill and the peak memory with frequent checkpoints.
pub(crate) fn checkpoints(plan: &Plan) -> Result<Vec<Measurement>> {
    let workload = Workload::compile()?;
    let (mebibytes, seconds) = plan.scale.choose((16, 0.3), (1024, 8.0), (1024, 20.0));
    let arguments = workload.lasting(&format!("{mebibytes} 5 1"), seconds)?;
    let options = "--checkpoint-interval 2s";
    let count = plan.scale.choose(1, 3, 5);
    let rounds = repeat(count, || workload.pauses(options, &arguments))?;
    let setup = format!("{mebibytes} MiB, 5% changing, a checkpoint every 2 s");
    let description = format!("longest standstill that the program observes, {setup}");
    let name = "executable-checkpoints-pause";
    let pause = Measurement::with_baseline(name, description, "ms", NATIVE_PAUSE, &rounds);

    // Sampling delays the program, so memory is measured in a separate run.
    let own = f64::from(mebibytes << 20) / 1e6;
    let mut run = workload.start(Some(options), &arguments)?;
    let pid = run.child.id();
    let peak = peak_pss_mb(|| process_tree(pid), || run.finish())?;
    let description = format!("peak PSS of all processes, {setup}");
    let name = "executable-checkpoints-memory";
    let memory = Measurement::with_baseline(name, description, "MB", DATA, &[(peak, own)]);
    Ok(vec![
        pause.goal(Target::ValueAtMost(20.0)),
        memory.goal(Target::ExcessAtMost(0.15 * own + 100.0)),
    ])
}

/// Measures the time from killing the station until the program computes again.
pub(crate) fn recovery(plan: &Plan) -> Result<Vec<Measurement>> {
    let workload = Workload::compile()?;
    let (mebibytes, settle) = plan.scale.choose((16, 1), (1024, 6), (1024, 6));
    let (mut rounds, mut passes) = (Vec::new(), Vec::new());
    for _ in 0..plan.scale.choose(1, 3, 7) {
        let arguments = format!("{mebibytes} 5 1 {}", u32::MAX);
        let mut run = workload.start_ready(Some("--checkpoint-interval 200ms"), &arguments)?;
        std::thread::sleep(Duration::from_secs(settle));
        let station = process_tree(run.child.id()).into_iter().find(is_station);
        let station = station.and_then(|pid| Pid::from_raw(pid as i32));
        let station = station.context("no station")?;
        let killed = time_of_day()?;
        kill_process(station, Signal::KILL)?;
        let mut since_kill = |word| {
            let time = run.next(word).context("the workload was not restored")?[0];
            Ok::<_, anyhow::Error>((time - killed) * 1e3)
        };
        let resumed = since_kill("restored")?;
        passes.push(since_kill("pass")?);
        drop(run);
        let native_s = workload.time(None, &format!("{mebibytes} 5 1 0"))?;
        rounds.push((resumed, native_s * 1e3));
    }
    let description = format!(
        "from killing the station until the program computes again, {mebibytes} MiB; a pass over \
         all its memory completes after {} ms",
        format_number(median(passes))
    );
    let baseline = "a native run that only fills the memory";
    let result =
        Measurement::with_baseline("executable-recovery", description, "ms", baseline, &rounds);
    Ok(vec![result.goal(Target::ValueAtMost(250.0))])
}
