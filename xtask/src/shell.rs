//! Helpers for running external commands.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Prefixes of the environment variables that `cargo run` sets for this package. Some build scripts
/// depend on them, so a nested cargo that inherited them would rebuild many dependencies.
const PACKAGE_ENV_PREFIXES: [&str; 2] = ["CARGO_PKG_", "CARGO_MANIFEST_"];

/// Creates a command that runs in `root`, without this package's cargo environment variables.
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

/// Runs `command` to completion, and fails with `error_message` if it exits unsuccessfully.
pub(crate) fn run_checked(command: &mut Command, error_message: &str) -> Result<()> {
    let program = command.get_program().display().to_string();
    let status = command.status();
    let status = status.with_context(|| format!("{program} could not be started"))?;
    ensure!(status.success(), "{error_message} ({status})");
    Ok(())
}
