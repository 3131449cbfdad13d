//! Programs started as from a developer's shell.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// The variables that `cargo run` gives to this program say which package it belongs to. Some build
/// scripts read them, so that a cargo which inherits them builds half the dependencies anew.
const PACKAGE_ENV_PREFIXES: [&str; 2] = ["CARGO_PKG_", "CARGO_MANIFEST_"];

/// `program`, at the root of the repository.
pub(crate) fn command(program: impl AsRef<OsStr>, root: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if PACKAGE_ENV_PREFIXES
            .iter()
            .any(|prefix| text.starts_with(prefix))
        {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command to its end; `error_message` says what it means if that is no success.
pub(crate) fn run_checked(command: &mut Command, error_message: &str) -> Result<()> {
    let program = command.get_program().display().to_string();
    let status = command.status();
    let status = status.with_context(|| format!("{program} could not be started"))?;
    ensure!(status.success(), "{error_message} ({status})");
    Ok(())
}
