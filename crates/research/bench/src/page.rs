//! Generates docs/benchmarks.md. Each benchmark runs in its own process with a time limit, so that
//! one that fails or hangs is listed as such and does not affect the others.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde::Deserialize as _;

use crate::EXIT_REQUIREMENT_MISSED;
use crate::benchmarks::{Benchmark, select_benchmarks};
use crate::machine::{Machine, prefault_memory};
use crate::measurement::MARKDOWN_HEADER;
use crate::timing::{Plan, Scale};

/// Prefix of the line that a benchmark prints to stderr when it skips a measurement.
pub(crate) const SKIPPED: &str = "skipped: ";
/// The value in the row of a measurement that was skipped or has failed.
const NOT_RUN: &str = "**not run**";
/// The exit code of `timeout` when the time limit has expired.
const EXIT_TIMED_OUT: i32 = 124;

const INTRODUCTION: &str = "\
# Benchmarks

![Ten results, as ratios to native runs and to peers](guide/images/benchmarks.svg)

The tables below have all measurements. A *required* figure is one that the project has committed
to, and the benchmark command fails if it is missed. A *goal* is only an aim. The guide summarizes
the [comparison with DMTCP](guide/reference/dmtcp.md).

## Method

This page is generated from one run of `cargo xtask bench`. Add `--scale full` for more rounds and
a larger heap, or `--profile dev` to reuse the development build, which has assertions enabled and
is slower than the default `dist` profile. `cargo xtask bench NAME...` updates only the rows of the
named benchmarks or groups, such as `dmtcp`, which then state their own commit and processor.
`plurix-bench list` shows which benchmarks take minutes, and run only if named. Afterward, rebuild
the charts from [their source](guide/images/benchmarks.typ).

Values and ratios are medians over the rounds, with the 10th and 90th percentiles in parentheses.
The baseline is a limit of the machine or a competing system, measured in alternating rounds. The
ratio is the value divided by the baseline, computed per round. All processes run on one machine.
";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Benchmarks to run, from the `list` subcommand. Only their rows of an existing page are
    /// updated [default: all but the long ones, on a new page].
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

/// Runs the benchmarks and writes the page. Fails at the end if any benchmark has failed, or has
/// missed a requirement.
pub(crate) fn generate(options: &Options) -> Result<()> {
    let selected = select_benchmarks(&options.names)?;
    let scale = String::deserialize(serde_json::to_value(options.scale)?)?;
    let (machine, profile) = (Machine::detect()?, &options.profile);
    let describe = ["describe", "--always", "--dirty"];
    let commit = Command::new("git").args(describe).output();
    let commit = String::from_utf8(commit.context("cannot run git")?.stdout)?;
    let commit = commit.trim();
    let (mut page, origin) = match fs::read_to_string(&options.out) {
        Ok(page) if !options.names.is_empty() => {
            let processor = &machine.processor;
            (
                page,
                format!(" (`{commit}`, `{profile}`, `{scale}`, {processor})"),
            )
        }
        _ => {
            let page = format!(
                "{INTRODUCTION}\n| Machine | Commit | Profile | Scale |\n|---|---|---|---|\n\
                 | {machine} | `{commit}` | `{profile}` | `{scale}` |\n"
            );
            (page, String::new())
        }
    };
    prefault_memory(Plan::new(options.scale).prefault_bytes);
    let mut failed = Vec::new();
    for benchmark in selected {
        // The limits only stop a benchmark that hangs, so they leave room for slow machines.
        let limit_s = match benchmark.is_long() {
            true => 3600,
            false => options.scale.choose(180, 300, 1800),
        };
        let (name, started, mut rows) = (benchmark.name, Instant::now(), String::new());
        if !append_rows(&mut rows, benchmark, &scale, limit_s)? {
            failed.push(name);
        }
        let with_origin = |row: &str| row.replacen(" | ", &format!("{origin} | "), 1);
        page = merge_rows(&page, benchmark, rows.lines().map(with_origin).collect());
        eprintln!("{name}: {:.0} s", started.elapsed().as_secs_f64());
        // Write after each benchmark, so that an interrupted run keeps its results.
        let written = fs::write(&options.out, &page);
        written.with_context(|| format!("cannot write {}", options.out.display()))?;
    }
    let names = failed.join(", ");
    ensure!(
        failed.is_empty(),
        "benchmarks that have failed or missed a requirement: {names}"
    );
    Ok(())
}

/// Returns `page` with `rows` in the table of the benchmark's area. They replace the rows with the
/// same names, and any row which states that the benchmark did not run.
fn merge_rows(page: &str, benchmark: &Benchmark, rows: Vec<String>) -> String {
    let heading = format!("\n## {}\n\n{MARKDOWN_HEADER}\n", benchmark.area);
    let (before, after) = page.split_once(&heading).unwrap_or((page, ""));
    let mut lines: Vec<_> = after.lines().map(str::to_owned).collect();
    let is_replaced = |line: &String| {
        let name = line.split('`').nth(1);
        (name == Some(benchmark.name) && line.contains(NOT_RUN))
            || rows.iter().any(|row| row.split('`').nth(1) == name)
    };
    let table_end = lines.iter().take_while(|line| !line.is_empty()).count();
    let index = lines.iter().position(is_replaced).unwrap_or(table_end);
    lines.retain(|line| !is_replaced(line));
    lines.splice(index..index, rows);
    let text = format!("{before}{heading}");
    lines.iter().fold(text, |text, line| text + line + "\n")
}

/// Runs `benchmark` and appends its table rows to `page`, including a row for each part that could
/// not run. Returns whether the benchmark has succeeded and met its requirements.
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
        Some(code) if code == i32::from(EXIT_REQUIREMENT_MISSED) => None,
        Some(EXIT_TIMED_OUT) => Some(format!("timed out after {limit_s} s")),
        _ => {
            let error = errors.lines().find_map(|line| line.strip_prefix("Error: "));
            Some(error.map_or_else(|| status.to_string(), str::to_owned))
        }
    };
    let skipped = errors.lines().filter_map(|line| line.strip_prefix(SKIPPED));
    for reason in skipped.chain(failure.as_deref()) {
        let (name, reason) = (benchmark.name, reason.replace('|', "\\|"));
        *page += &format!("| `{name}`: {reason} | {NOT_RUN} | | | |\n");
    }
    Ok(status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_replaces_only_the_rows_of_the_benchmark() {
        let merge = |page: &str, name: &str, row: &str| {
            let benchmark = select_benchmarks(&[name.to_owned()]).unwrap()[0];
            merge_rows(page, benchmark, vec![row.to_owned()])
        };
        let page = merge("", "commit", "| `commit`: failed | **not run** |");
        let page = merge(&page, "wal", "| `wal-sync`: old |");
        let page = merge(&page, "scan", "| `scan-cold`: kept |");
        let page = merge(&page, "commit", "| `commit-tcp`: new |");
        let page = merge(&page, "wal", "| `wal-sync`: new |");
        let expected = format!(
            "\n## Transactions\n\n{MARKDOWN_HEADER}\n| `commit-tcp`: new |\n| `scan-cold`: kept |\n\
             \n## Write-ahead log and heap checkpoints\n\n{MARKDOWN_HEADER}\n| `wal-sync`: new |\n"
        );
        assert_eq!(page, expected);
    }
}
