//! Runs whole programs through the `plurix` command.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use plurix_wire::CheckpointStrategy;
use serde_json::Value;

/// Returns the path of the `plurix` executable in this executable's directory.
pub(crate) fn find_executable() -> Result<PathBuf> {
    let path = std::env::current_exe()?.with_file_name("plurix");
    ensure!(
        path.exists(),
        "the `plurix` command is missing: build it with the same profile"
    );
    Ok(path)
}

/// Times a program with each of two checkpoint strategies and without checkpoints, rotating the
/// order to avoid bias. Returns `(with, without)` pairs for each strategy.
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

/// Runs a program on `stations` stations and returns its run time in seconds, excluding process
/// startup.
pub(crate) fn run(plurix: &Path, arguments: &[String], stations: u32) -> Result<f64> {
    let output = Command::new(plurix)
        .args(["demo", "--json", "--stations"])
        .arg(stations.to_string())
        .args(arguments)
        .output()
        .context("cannot run plurix")?;
    if !output.status.success() {
        bail!("plurix failed: {}", String::from_utf8_lossy(&output.stderr));
    }
    let text = String::from_utf8(output.stdout)?;
    let summary: Value =
        serde_json::from_str(&text).context("the run summary is not valid JSON")?;
    let seconds = summary["work_s"].as_f64();
    seconds.context("the run summary has no `work_s` field")
}
