//! Benchmarks C programs on two stations against the same source on two pthreads. The two variants
//! alternate, so that background load affects both equally. The table shows median times and the
//! per-pair speed ratio.

use std::fmt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{HOST_SHARED, Harness, Options, WEAK_AND_TSO, model_flags};

/// One benchmark configuration.
struct Case {
    program: &'static str,
    arguments: &'static str,
    models: &'static [&'static str],
    /// Number of stations, each with one worker.
    stations: u32,
    /// Target speed relative to the pthreads build.
    target: f64,
}

const fn case(
    program: &'static str,
    arguments: &'static str,
    models: &'static [&'static str],
    target: f64,
) -> Case {
    Case {
        program,
        arguments,
        models,
        stations: 2,
        target,
    }
}

const CASES: [Case; 14] = [
    Case {
        stations: 1,
        ..case("blocks", "-p1 -n1536", &["weak"], 0.97)
    },
    case("grid", "-p2 -n1000 -s2000", WEAK_AND_TSO, 0.8),
    case("grid", "-p2 -n3000 -s300", WEAK_AND_TSO, 0.8),
    case("blocks", "-p2 -n2048", WEAK_AND_TSO, 0.8),
    case("blocks", "-p2 -n4096", WEAK_AND_TSO, 0.8),
    case("bodies", "2 20000 20", &["tso"], 0.8),
    case("bodies", "2 100000 10", &["tso"], 0.8),
    case("stars", "2 16384 20", &["tso"], 0.8),
    case("stars", "2 131072 5", &["tso"], 0.8),
    case("tree", "2 64000 24", &["tso"], 0.8),
    case("exchange", "2 1024 60", WEAK_AND_TSO, 0.5),
    case("exchange", "2 4096 5", WEAK_AND_TSO, 0.5),
    case("radix", "2 4194304", WEAK_AND_TSO, 0.5),
    case("radix", "2 33554432", WEAK_AND_TSO, 0.5),
];

/// Maximum acceptable slowdown factor with a checkpoint at every barrier.
const MAX_CHECKPOINT_SLOWDOWN: f64 = 1.05;
/// Arguments of `checkpoints.C` for iterations of about 25, 100 and 250 ms. The program shares
/// 100 MB and modifies 1% of the pages per iteration.
const CHECKPOINT_WORKLOADS: [&str; 3] = ["2 25600 120 15", "2 25600 45 70", "2 25600 21 200"];
/// A checkpoint interval short enough to trigger a checkpoint at every barrier.
const CHECKPOINT_EVERY_BARRIER: &str = "--team-checkpoint-interval=10ms";
/// Target time from a worker's failure until all workers have resumed, in milliseconds.
const MAX_RECOVERY_MS: f64 = 100.0;

/// Runs the benchmarks and prints the results as Markdown tables.
pub(super) fn measure(harness: &Harness, options: &Options) -> Result<()> {
    println!(
        "| program | arguments | model | threads | stations | speed vs. threads (min–max) | target | met |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    for case in CASES.iter().filter(|case| options.selects(case.program)) {
        harness.build(case.program)?;
        for model in models(case, options) {
            let pairs = repeat_after_warmup(options.rounds, || {
                let threads = time_on_threads(harness, case)?;
                let stations = time_on_stations(harness, case, model, "--checkpoint=none", None)?;
                Ok((threads, stations))
            })?;
            let speed = Summary::of(pairs.iter().map(|(threads, stations)| threads / stations));
            let note = match case.stations {
                1 => ", one worker",
                _ => "",
            };
            println!(
                "| `{}`{note} | `{}` | {model} | {:.2} s | {:.2} s | {speed:.2} | ≥ {} | {} |",
                case.program,
                case.arguments,
                Summary::of(pairs.iter().map(|pair| pair.0)).median,
                Summary::of(pairs.iter().map(|pair| pair.1)).median,
                case.target,
                format_verdict(speed.median >= case.target)
            );
        }
    }
    if options.selects("checkpoints") {
        harness.build("checkpoints")?;
        println!();
        measure_checkpoints(harness, options)?;
    }
    Ok(())
}

/// Returns the models to measure for `case`.
fn models<'c>(case: &Case, options: &Options) -> &'c [&'static str] {
    match options.no_shared_memory {
        true => case.models,
        false => &[HOST_SHARED],
    }
}

/// Measures the checkpoint overhead and the recovery time.
fn measure_checkpoints(harness: &Harness, options: &Options) -> Result<()> {
    let workload = |arguments| case("checkpoints", arguments, WEAK_AND_TSO, 0.0);
    let shortest = workload(CHECKPOINT_WORKLOADS[0]);
    println!(
        "| model | iteration | checkpoint at every barrier | checkpoint cost | target | met |"
    );
    println!("|---|---|---|---|---|---|");
    for model in models(&shortest, options) {
        for arguments in CHECKPOINT_WORKLOADS {
            let run = |flag| time_on_stations(harness, &workload(arguments), model, flag, None);
            let pairs = repeat_after_warmup(options.rounds, || {
                Ok((run("--checkpoint=none")?, run(CHECKPOINT_EVERY_BARRIER)?))
            })?;
            let round = Summary::of(pairs.iter().map(|(without, _)| 1e3 * without));
            let slowdown = Summary::of(pairs.iter().map(|(without, with)| with / without));
            let cost = Summary::of(pairs.iter().map(|(without, with)| 1e3 * (with - without)));
            println!(
                "| {model} | {:.0} ms | {slowdown:.3} times as long | {cost:.1} ms | ≤ {MAX_CHECKPOINT_SLOWDOWN} | {} |",
                round.median,
                format_verdict(slowdown.median <= MAX_CHECKPOINT_SLOWDOWN)
            );
        }
    }
    println!();
    let marker_file = harness.work_dir.join("death");
    for model in models(&shortest, options) {
        let times = repeat_after_warmup(options.rounds, || {
            // Remove the previous run's marker file. Ignore errors, because the first run has none.
            let _ = std::fs::remove_file(&marker_file);
            let marker = Some(marker_file.as_path());
            time_on_stations(harness, &shortest, model, CHECKPOINT_EVERY_BARRIER, marker)
        })?;
        let time = Summary::of(times.iter().map(|seconds| 1e3 * seconds));
        println!(
            "- Recovery from a killed worker, {model}: {time:.0} ms, target {MAX_RECOVERY_MS}: {}",
            format_verdict(time.median <= MAX_RECOVERY_MS)
        );
    }
    Ok(())
}

/// Runs `round` once to warm up, then returns the results of `rounds` more runs.
fn repeat_after_warmup<T>(rounds: u32, mut round: impl FnMut() -> Result<T>) -> Result<Vec<T>> {
    round()?;
    (0..rounds.max(1)).map(|_| round()).collect()
}

/// Returns the run time of the pthreads build, in seconds.
fn time_on_threads(harness: &Harness, case: &Case) -> Result<f64> {
    let started = Instant::now();
    let status = Command::new(harness.work_dir.join(format!("{}.threads", case.program)))
        .args(case.arguments.split(' '))
        .stdout(Stdio::null())
        .status()?;
    ensure!(status.success(), "{} on threads: {status}", case.program);
    Ok(started.elapsed().as_secs_f64())
}

/// Returns the run time on stations in seconds: the time that the program prints, or else the
/// duration of `main`. `file` is appended to the program's arguments.
fn time_on_stations(
    harness: &Harness,
    case: &Case,
    model: &str,
    checkpoint_flag: &str,
    file: Option<&Path>,
) -> Result<f64> {
    let run = Command::new(&harness.plurix)
        .args(["run", "--json", "--quiet", "--timeout=5min"])
        .arg(format!("--stations={}", case.stations))
        .args(model_flags(model))
        .arg(checkpoint_flag)
        .arg(harness.work_dir.join(format!("{}.stations", case.program)))
        .args(case.arguments.split(' '))
        .args(file)
        .stdin(Stdio::null())
        .output()?;
    let stderr = String::from_utf8_lossy(&run.stderr);
    let program = case.program;
    ensure!(run.status.success(), "{program} on stations: {stderr}");
    let summary: Value = serde_json::from_slice(&run.stdout)?;
    let facts = &summary["facts"];
    let printed = facts["output"].as_str().unwrap_or_default();
    if let Some((_, seconds)) = printed.split_once("seconds ") {
        return Ok(seconds.trim().parse()?);
    }
    let seconds = facts["program_seconds"].as_f64();
    seconds.context("the summary has no time")
}

fn format_verdict(is_met: bool) -> &'static str {
    if is_met { "yes" } else { "**no**" }
}

struct Summary {
    median: f64,
    min: f64,
    max: f64,
}

impl Summary {
    /// Computes the median and range of `values`, which must not be empty.
    fn of(values: impl Iterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let last = values.len() - 1;
        Self {
            median: f64::midpoint(values[last / 2], values[values.len() / 2]),
            min: values[0],
            max: values[last],
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = f.precision().unwrap_or(2);
        let Self { median, min, max } = self;
        write!(f, "{median:.digits$} ({min:.digits$}–{max:.digits$})")
    }
}
