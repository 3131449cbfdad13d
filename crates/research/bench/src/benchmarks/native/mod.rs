//! Unmodified executables under `plurix run`, against the same executables run natively.

pub(crate) mod large;
pub(crate) mod threads;
pub(crate) mod trees;
pub(crate) mod writes;

use std::fs;
use std::io::{BufRead as _, BufReader, Lines};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::measurement::{Measurement, Target, format_median};
use crate::plurix_cli::find_executable;
use crate::timing::Plan;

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
        let directory = tempfile::tempdir()?;
        fs::write(directory.path().join("workload.c"), source)?;
        let mut compiler = Command::new("cc");
        compiler.args(["-O2", "-pthread", flag, "-o", "workload", "workload.c"]);
        let status = compiler.current_dir(&directory).status();
        ensure!(status.context("cannot run cc")?.success(), "cc failed");
        let plurix = find_executable()?;
        Ok(Self { directory, plurix })
    }

    /// Starts the workload with `arguments`, under `plurix run` if it has `options`.
    fn start(&self, options: Option<&str>, arguments: &str) -> Result<Run> {
        let program = self.directory.path().join("workload");
        let mut command = Command::new(options.map_or(&program, |_| &self.plurix));
        if let Some(options) = options {
            command
                .arg("run")
                .args(options.split_whitespace())
                .arg(program);
        }
        command
            .args(arguments.split(' '))
            .current_dir(&self.directory);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let mut child = command.stderr(Stdio::piped()).spawn()?;
        let messages = BufReader::new(child.stderr.take().context("no pipe")?).lines();
        Ok(Run { child, messages })
    }

    /// Returns the duration of a whole run in seconds.
    fn time(&self, options: Option<&str>, arguments: &str) -> Result<f64> {
        let start = Instant::now();
        self.start(options, arguments)?.finish()?;
        Ok(start.elapsed().as_secs_f64())
    }

    /// Appends the number of passes with which `arguments` run natively for about `seconds`.
    fn lasting(&self, arguments: &str, seconds: f64) -> Result<String> {
        let mut passes = 8_u64;
        loop {
            // The time to fill the memory varies too much to be subtracted.
            let mut run = self.start(None, &format!("{arguments} {passes}"))?;
            run.next("ready").context("the workload failed")?;
            let start = Instant::now();
            run.finish()?;
            let work = start.elapsed().as_secs_f64();
            if work > seconds / 10.0 {
                return Ok(format!(
                    "{arguments} {}",
                    (passes as f64 * seconds / work).ceil()
                ));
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
    /// Returns the numbers of the next message that starts with `word`.
    fn next(&mut self, word: &str) -> Option<Vec<f64>> {
        let line = self
            .messages
            .find_map(|it| it.ok().filter(|it| it.starts_with(word)))?;
        Some(line.split(' ').filter_map(|it| it.parse().ok()).collect())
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
            let _ = kill_process(Pid::from_child(&self.child), Signal::INT);
            let _ = self.child.wait();
        }
    }
}

/// Returns the total size of the files at or below `path`.
fn disk_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|it| disk_bytes(&it.path())).sum(),
        Err(_) => path.metadata().map_or(0, |it| it.len()),
    }
}

/// Returns `pid` and its descendants, each with its command line.
fn process_tree(pid: u32) -> Vec<(u32, String)> {
    let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
    let mut tree = vec![(pid, read(format!("/proc/{pid}/cmdline").into()))];
    for thread in fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten()
    {
        let children = read(thread.path().join("children"));
        tree.extend(
            children
                .split(' ')
                .filter_map(|it| it.parse().ok())
                .flat_map(process_tree),
        );
    }
    tree
}

/// Measures the time that `plurix run` adds to a program that exits immediately.
pub(crate) fn startup(plan: &Plan) -> Result<Vec<Measurement>> {
    let workload = Workload::compile()?;
    let time = |options| Ok::<_, anyhow::Error>(workload.time(options, "1 100 1 0")? * 1e3);
    let rounds: Result<Vec<_>> = (0..plan.rounds)
        .map(|_| Ok((time(Some(""))?, time(None)?)))
        .collect();
    let description = "start and exit of a small program";
    let result =
        Measurement::with_baseline("native-startup", description, "ms", "native", &rounds?);
    Ok(vec![result.target(Target::ExcessAtMost(100.0))])
}

/// Measures the speed with default checkpoints, between two native runs.
pub(crate) fn speed(plan: &Plan) -> Result<Vec<Measurement>> {
    let (workload, threads) = (Workload::compile()?, std::thread::available_parallelism()?);
    let (mebibytes, seconds) = plan.scale.choose((8, 0.5), (256, 60.0), (256, 120.0));
    let arguments = workload.lasting(&format!("{mebibytes} 100 {threads}"), seconds)?;
    let (mut before, mut rounds) = (workload.time(None, &arguments)?, Vec::new());
    for _ in 0..plan.scale.choose(1, 1, 3) {
        let (time, after) = (
            workload.time(Some(""), &arguments)?,
            workload.time(None, &arguments)?,
        );
        rounds.push((time, (before + after) / 2.0));
        before = after;
    }
    let description = format!(
        "run time with default checkpoints, {mebibytes} MiB, {threads} threads, all pages changing"
    );
    let baseline = "native runs, before and after";
    let result = Measurement::with_baseline("native-speed", description, "s", baseline, &rounds);
    Ok(vec![result.target(Target::RatioAtMost(1.03))])
}

/// Measures the longest standstill and the peak memory with frequent checkpoints.
pub(crate) fn checkpoints(plan: &Plan) -> Result<Vec<Measurement>> {
    let workload = Workload::compile()?;
    let (mebibytes, seconds) = plan.scale.choose((16, 0.3), (1024, 8.0), (1024, 20.0));
    let arguments = workload.lasting(&format!("{mebibytes} 5 1"), seconds)?;
    let options = Some("--checkpoint-interval 2s");
    let pause = |options| workload.start(options, &arguments)?.finish();
    let rounds =
        (0..plan.scale.choose(1, 3, 5)).map(|_| Ok((pause(options)?, pause(None)?.max(2.0))));
    let rounds: Result<Vec<_>> = rounds.collect();
    let setup = format!("{mebibytes} MiB, 5% changing, a checkpoint every 2 s");
    let description = format!("longest standstill that the program observes, {setup}");
    let pause = Measurement::with_baseline(
        "native-checkpoints-pause",
        description,
        "ms",
        "native, at least 2 ms",
        &rounds?,
    );

    // Sampling delays the program, so memory is measured in a separate run.
    let own = f64::from(mebibytes << 20) / 1e6;
    let peak = peak_megabytes(&mut workload.start(options, &arguments)?)?;
    let description = format!("peak PSS of all processes, {setup}");
    let memory = Measurement::with_baseline(
        "native-checkpoints-memory",
        description,
        "MB",
        "the program's data",
        &[(peak, own)],
    );
    Ok(vec![
        pause.target(Target::ValueAtMost(20.0)),
        memory.target(Target::ExcessAtMost(0.15 * own + 100.0)),
    ])
}

fn pss_kibibytes((pid, _): (u32, String)) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
    text.split_once("Pss:")?
        .1
        .split_whitespace()
        .next()?
        .parse::<u64>()
        .ok()
}

fn peak_megabytes(run: &mut Run) -> Result<f64> {
    let (pid, is_done) = (run.child.id(), AtomicBool::new(false));
    let mut peak = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                peak = peak.max(
                    process_tree(pid)
                        .into_iter()
                        .filter_map(pss_kibibytes)
                        .sum(),
                );
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        let result = run.finish();
        is_done.store(true, Ordering::Relaxed);
        result
    })?;
    Ok((peak << 10) as f64 / 1e6)
}

/// Measures the time from killing the station until the program computes again.
pub(crate) fn recovery(plan: &Plan) -> Result<Vec<Measurement>> {
    let workload = Workload::compile()?;
    let (mebibytes, settle) = plan.scale.choose((16, 1), (1024, 6), (1024, 6));
    let (mut rounds, mut passes) = (Vec::new(), Vec::new());
    for _ in 0..plan.scale.choose(1, 3, 7) {
        let arguments = format!("{mebibytes} 5 1 {}", u32::MAX);
        let mut run = workload.start(Some("--checkpoint-interval 200ms"), &arguments)?;
        run.next("ready").context("the workload did not start")?;
        std::thread::sleep(Duration::from_secs(settle));
        let tree = process_tree(run.child.id());
        let station = tree.iter().find(|it| it.1.contains("\0station\0"));
        let station = station
            .and_then(|it| Pid::from_raw(it.0 as i32))
            .context("no station")?;
        let killed = UNIX_EPOCH.elapsed()?.as_secs_f64();
        kill_process(station, Signal::KILL)?;
        let mut since_kill = |word| {
            let time = run.next(word).context("the workload was not restored")?[0];
            Ok::<_, anyhow::Error>((time - killed) * 1e3)
        };
        let resumed = since_kill("restored")?;
        passes.push(since_kill("pass")?);
        drop(run);
        rounds.push((
            resumed,
            workload.time(None, &format!("{mebibytes} 5 1 0"))? * 1e3,
        ));
    }
    let description = format!(
        "from killing the station until the program computes again, {mebibytes} MiB; a pass over \
         all its memory completes after {} ms",
        format_median(passes)
    );
    let baseline = "a native run that only fills the memory";
    let result =
        Measurement::with_baseline("native-recovery", description, "ms", baseline, &rounds);
    Ok(vec![result.target(Target::ValueAtMost(250.0))])
}
