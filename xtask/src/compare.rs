//! Runs every team application under every consistency model, both failure-free and with a station
//! killed mid-run, and checks that all results are equal. Prints a table of the run times.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::shell::{build_plurix, command, text_of};

/// Options of `cargo xtask compare`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Options {
    /// Use small inputs and one repetition, to check correctness only.
    #[arg(long)]
    short: bool,
    /// Number of repetitions; the median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Applications to run (default: all).
    programs: Vec<String>,
}

/// Values for `--model`, with additional flags.
const MODELS: [&str; 5] = [
    "weak",
    "weak --message-logging",
    "sequential",
    "sequential --message-logging",
    "transactional",
];

/// Each application with its full-size arguments and its arguments for `--short`.
const PROGRAMS: [[&str; 3]; 10] = [
    [
        "jacobi",
        "--side 1000 --iterations 500",
        "--side 200 --iterations 60",
    ],
    [
        "sor",
        "--side 1000 --iterations 300",
        "--side 200 --iterations 40",
    ],
    ["matmul", "--side 1500", "--side 300"],
    ["tsp", "--cities 17", "--cities 12"],
    ["lu", "--side 1024 --block 32", "--side 256"],
    ["fft", "--log-points 20", "--log-points 12"],
    ["radix", "--count 4000000", "--count 50000"],
    ["barnes", "--steps 10", "--bodies 1000 --steps 3"],
    ["water", "--molecules 1000 --steps 10", "--molecules 100"],
    [
        "raytrace",
        "--size 3 --samples 2 --out IMAGE",
        "--size 1 --width 100 --height 100 --out IMAGE",
    ],
];

/// The measurements of one run.
struct Run {
    time: Duration,
    checksum: String,
    bytes: u64,
    /// Number of times that the team rolled back to a checkpoint.
    rollbacks: u64,
    /// Number of retried phases and atomic sections.
    restarts: u64,
    failures: usize,
}

/// Runs the comparison, and returns an error if any results differ.
pub(crate) fn compare(root: &Path, options: &Options) -> Result<()> {
    let plurix = build_plurix(root)?;
    let directory = tempfile::TempDir::with_prefix("plurix-compare-")?;
    print_table(options, &plurix, directory.path())
}

fn print_table(options: &Options, plurix: &Path, directory: &Path) -> Result<()> {
    println!(
        "| program | model | s | MiB sent | retries | with a kill, s | MiB sent | rollbacks | retries |"
    );
    println!("|---|---|---|---|---|---|---|---|---|");
    let path = |name| directory.join(name).display().to_string();
    let is_chosen = |name: &str| {
        options.programs.is_empty() || options.programs.iter().any(|chosen| chosen == name)
    };
    for [program, size, short] in PROGRAMS.into_iter().filter(|[name, ..]| is_chosen(name)) {
        let size = if options.short { short } else { size };
        let mut first_checksum = None;
        let is_supported = |model: &&str| !program.starts_with("raytrace") || !model.contains(' ');
        for model in MODELS.into_iter().filter(is_supported) {
            let command_line =
                format!("demo {program} {size} --model {model} --stations 2 --timeout 2min --json");
            let command_line = command_line.replace("IMAGE", &path("image.png"));
            let rounds = if options.short { 1 } else { options.rounds };
            let (mut failure_free, mut killed) = (Vec::new(), Vec::new());
            for _ in 0..rounds {
                let baseline = run(plurix, &command_line)?;
                let ms = (baseline.time.as_millis() * 2 / 5).max(1);
                failure_free.push(baseline);
                killed.push(run(plurix, &format!("{command_line} --kill 1@{ms}ms"))?);
            }
            for run in failure_free.iter().chain(&killed) {
                let expected = first_checksum.get_or_insert_with(|| run.checksum.clone());
                ensure!(
                    run.checksum == *expected,
                    "{program}: checksum {} under {model} differs from the earlier {expected}",
                    run.checksum
                );
            }
            let (failure_free, killed) = (median(failure_free), median(killed));
            let time_with_kill = match killed.failures {
                0 => "finished before the kill".to_owned(),
                _ => format!("{:.2}", killed.time.as_secs_f64()),
            };
            println!(
                "| `{program} {size}` | {model} | {:.2} | {} | {} | {time_with_kill} | {} | {} | {} |",
                failure_free.time.as_secs_f64(),
                mib(failure_free.bytes),
                failure_free.restarts,
                mib(killed.bytes),
                killed.rollbacks,
                killed.restarts,
            );
        }
    }
    println!("\nall results are equal");
    Ok(())
}

fn run(plurix: &Path, command_line: &str) -> Result<Run> {
    let mut plurix = command(plurix, Path::new("."));
    let output = plurix.args(command_line.split_whitespace()).output()?;
    let ([stdout, stderr], succeeded) = (text_of(&output), output.status.success());
    ensure!(succeeded, "plurix {command_line} failed: {stderr}");
    let run: Value = serde_json::from_str(&stdout)?;
    let is_correct = run["verified"] != false;
    ensure!(is_correct, "plurix {command_line}: the result is wrong");
    let fact = |name: &str| run["facts"][name].as_u64().unwrap_or(0);
    Ok(Run {
        time: Duration::from_secs_f64(run["work_s"].as_f64().context("work_s is missing")?),
        checksum: run["facts"]["checksum"].to_string(),
        bytes: fact("bytes"),
        rollbacks: fact("team_restarts"),
        restarts: fact("retries"),
        failures: run["failures"].as_array().map_or(0, Vec::len),
    })
}

/// Returns the run with the median time.
fn median(mut runs: Vec<Run>) -> Run {
    runs.sort_by_key(|run| run.time);
    runs.swap_remove(runs.len() / 2)
}

fn mib(bytes: u64) -> u64 {
    (bytes + (1 << 19)) >> 20
}
