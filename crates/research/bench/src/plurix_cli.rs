//! Runs whole programs through the `plurix` command.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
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

/// Runs a program on `stations` stations and returns its run time in seconds, excluding process
/// startup.
pub(crate) fn run(plurix: &Path, arguments: &[String], stations: u32) -> Result<f64> {
    let output = Command::new(plurix)
        .args(["demo", "--json", "--stations"])
        .arg(stations.to_string())
        .args(arguments)
        .output()
        .context("cannot run plurix")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "plurix failed: {errors}");
    let text = String::from_utf8(output.stdout)?;
    let summary: Value =
        serde_json::from_str(&text).context("the run summary is not valid JSON")?;
    let seconds = summary["work_s"].as_f64();
    seconds.context("the run summary has no `work_s` field")
}
