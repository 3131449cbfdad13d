//! Runs of whole programs through the command that users type.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use plurix_wire::CheckpointStrategy;
use serde_json::Value;

/// The command `plurix`; if it was not built as this program was, says that `benchmark` needs it.
pub(crate) fn find_executable(benchmark: &str) -> Result<Option<PathBuf>> {
    let path = std::env::current_exe()?.with_file_name("plurix");
    let path = path.exists().then_some(path);
    if path.is_none() {
        println!("{benchmark}: not measured, build the command first: cargo build --release\n");
    }
    Ok(path)
}

/// What a program takes with each of two strategies, and without checkpoints, in turns: each comes as often
/// first as last.
pub(crate) fn compare_strategies(
    pairs: usize,
    [one, other]: [CheckpointStrategy; 2],
    mut measure: impl FnMut(Option<CheckpointStrategy>) -> Result<f64>,
) -> Result<[Vec<(f64, f64)>; 2]> {
    let mut rounds = [Vec::new(), Vec::new()];
    for pair in 0..pairs {
        let mut seconds = [0.0; 3];
        for index in (pair..pair + 3).map(|slot| slot % 3) {
            seconds[index] = measure([None, Some(one), Some(other)][index])?;
        }
        rounds[0].push((seconds[1], seconds[0]));
        rounds[1].push((seconds[2], seconds[0]));
    }
    Ok(rounds)
}

/// Seconds that a program's work took with so many stations, without starting the processes.
pub(crate) fn run(plurix: &Path, arguments: &[String], stations: u32) -> Result<f64> {
    run_with_summary(plurix, arguments, stations)?["work_s"]
        .as_f64()
        .context("the summary tells how many seconds the work took")
}

/// What the command says at the end of a program that has run with so many stations.
pub(crate) fn run_with_summary(
    plurix: &Path,
    arguments: &[String],
    stations: u32,
) -> Result<Value> {
    let output = Command::new(plurix)
        .args(["run", "--json", "--stations"])
        .arg(stations.to_string())
        .args(arguments)
        .output()
        .context("cannot run plurix")?;
    if !output.status.success() {
        bail!("plurix failed: {}", String::from_utf8_lossy(&output.stderr));
    }
    let text = String::from_utf8(output.stdout)?;
    serde_json::from_str(text.trim()).context("the summary is JSON")
}
