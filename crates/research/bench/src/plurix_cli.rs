//! Runs whole programs through the `plurix` command.

use std::path::PathBuf;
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

/// Runs `plurix demo` with space-separated `arguments` in a temporary directory. Returns the run
/// time in seconds, excluding process startup.
pub(crate) fn demo_seconds(arguments: &str) -> Result<f64> {
    let directory = tempfile::tempdir()?;
    let output = Command::new(find_executable()?)
        .args(["demo", "--json"])
        .args(arguments.split(' '))
        .current_dir(&directory)
        .output()
        .context("cannot run plurix")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "plurix failed: {errors}");
    let summary: Value =
        serde_json::from_slice(&output.stdout).context("the run summary is not valid JSON")?;
    let seconds = summary["work_s"].as_f64();
    seconds.context("the run summary has no `work_s` field")
}
