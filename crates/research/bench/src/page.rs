//! Generates docs/benchmarks.md. Each benchmark runs in its own process with a time limit, so that
//! one that fails or hangs is listed as such and does not affect the others.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde::Deserialize as _;

use crate::benchmarks::{Benchmark, select_benchmarks};
use crate::machine::{Machine, prefault_memory};
use crate::measurement::MARKDOWN_HEADER;
use crate::timing::{Plan, Scale};

/// Prefix of the line that a benchmark prints to stderr when it skips a measurement.
pub(crate) const SKIPPED: &str = "skipped: ";
/// The exit code of `timeout` when the time limit has expired.
const EXIT_TIMED_OUT: i32 = 124;

const INTRODUCTION: &str = "\
# Benchmarks

This page is generated from one run of `cargo xtask bench`. Add `--scale full` for more rounds and
a larger heap, or `--profile dev` to reuse the development build, which has assertions enabled and
is slower than the default `dist` profile.

Values and ratios are medians over the rounds, with the 10th and 90th percentiles in parentheses.
The baseline is a limit of the machine or a competing system, measured in alternating rounds. The
ratio is the value divided by the baseline, computed per round. All processes run on one machine.
";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Benchmarks to run, from the `list` subcommand [default: all].
    names: Vec<String>,
    /// Round counts and problem sizes.
    #[arg(long, value_enum, default_value = "short")]
    scale: Scale,
    /// The cargo profile that this executable was built with, to be stated on the page.
    #[arg(long)]
    profile: String,
    /// The page to write.
    #[arg(long, value_name = "FILE", default_value = "docs/benchmarks.md")]
    out: PathBuf,
}

/// Runs the benchmarks and writes the page. Fails at the end if any benchmark has failed.
pub(crate) fn generate(options: &Options) -> Result<()> {
    let selected = select_benchmarks(&options.names)?;
    let scale = String::deserialize(serde_json::to_value(options.scale)?)?;
    let (machine, profile) = (Machine::detect()?, &options.profile);
    let describe = ["describe", "--always", "--dirty"];
    let commit = Command::new("git").args(describe).output();
    let commit = String::from_utf8(commit.context("cannot run git")?.stdout)?;
    let mut page = format!(
        "{INTRODUCTION}\n| Machine | Commit | Profile | Scale |\n|---|---|---|---|\n\
         | {machine} | `{}` | `{profile}` | `{scale}` |\n",
        commit.trim()
    );
    prefault_memory(Plan::new(options.scale).prefault_bytes);
    let limit_s = options.scale.choose(60, 100, 1800);
    let (mut area, mut failed) = ("", Vec::new());
    for benchmark in selected {
        if area != benchmark.area {
            area = benchmark.area;
            page += &format!("\n## {area}\n\n{MARKDOWN_HEADER}\n");
        }
        let (name, started) = (benchmark.name, Instant::now());
        if !append_rows(&mut page, benchmark, &scale, limit_s)? {
            failed.push(name);
        }
        eprintln!("{name}: {:.0} s", started.elapsed().as_secs_f64());
        // Write after each benchmark, so that an interrupted run keeps its results.
        let written = fs::write(&options.out, &page);
        written.with_context(|| format!("cannot write {}", options.out.display()))?;
    }
    let names = failed.join(", ");
    ensure!(failed.is_empty(), "failed benchmarks: {names}");
    Ok(())
}

/// Runs `benchmark` and appends its table rows to `page`, including a row for each part that could
/// not run. Returns whether the benchmark succeeded.
fn append_rows(
    page: &mut String,
    benchmark: &Benchmark,
    scale: &str,
    limit_s: u32,
) -> Result<bool> {
    // Capture the output in files rather than pipes, because a leftover helper process could keep a
    // pipe open indefinitely.
    let directory = tempfile::tempdir()?;
    let [rows, errors] = ["rows", "errors"].map(|name| directory.path().join(name));
    // `timeout` kills the whole process group, including the helper processes.
    let status = Command::new("timeout")
        .arg(limit_s.to_string())
        .arg(std::env::current_exe()?)
        .args([benchmark.name, "--rows", "--scale", scale])
        .stdin(Stdio::null())
        .stdout(File::create(&rows)?)
        .stderr(File::create(&errors)?)
        .status()
        .context("cannot run `timeout`: install coreutils")?;
    *page += &fs::read_to_string(rows)?;
    let errors = fs::read_to_string(errors)?;
    eprint!("{errors}");
    let failure = match status.code() {
        Some(0) => None,
        Some(EXIT_TIMED_OUT) => Some(format!("timed out after {limit_s} s")),
        _ => {
            let error = errors.lines().find_map(|line| line.strip_prefix("Error: "));
            Some(error.map_or_else(|| status.to_string(), str::to_owned))
        }
    };
    let skipped = errors.lines().filter_map(|line| line.strip_prefix(SKIPPED));
    for reason in skipped.chain(failure.as_deref()) {
        let (name, reason) = (benchmark.name, reason.replace('|', "\\|"));
        *page += &format!("| `{name}`: {reason} | **not run** | | | |\n");
    }
    Ok(status.success())
}
