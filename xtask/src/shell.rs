//! Helpers for running external commands.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};

use anyhow::{Context as _, Result, ensure};

use crate::metadata;

/// Prefixes of the environment variables that `cargo run` sets for this package. Some build scripts
/// depend on them, so a nested cargo that inherited them would rebuild many dependencies.
const PACKAGE_ENV_PREFIXES: [&str; 2] = ["CARGO_PKG_", "CARGO_MANIFEST_"];

/// Creates a command that runs in `root`, without this package's cargo environment variables.
pub(crate) fn command(program: impl AsRef<OsStr>, root: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root);
    for (name, _) in std::env::vars_os() {
        let is_prefix = |prefix| name.to_string_lossy().starts_with(prefix);
        if PACKAGE_ENV_PREFIXES.into_iter().any(is_prefix) {
            command.env_remove(name);
        }
    }
    command
}

/// Creates a cargo command that runs in `root`. `arguments` are separated by spaces.
pub(crate) fn cargo(root: &Path, arguments: &str) -> Command {
    let mut cargo = command("cargo", root);
    cargo.args(arguments.split(' '));
    cargo
}

/// Builds `plurix` in the `dev` profile, and returns the path of the executable.
pub(crate) fn build_plurix(root: &Path) -> Result<PathBuf> {
    let mut build = cargo(root, "build --quiet --workspace --bin plurix");
    run_checked(&mut build, "plurix could not be built")?;
    Ok(metadata(root)?.target_directory.join("debug/plurix").into())
}

/// Creates a directory, or deletes its contents if it exists.
pub(crate) fn create_empty_dir(path: &Path) -> Result<()> {
    if path.exists() {
        std::fs::remove_dir_all(path)?;
    }
    Ok(std::fs::create_dir_all(path)?)
}

/// Returns the subdirectory of the target directory that holds the artifacts of a cargo profile.
pub(crate) fn profile_dir(profile: &str) -> &str {
    if profile == "dev" { "debug" } else { profile }
}

/// Runs `command` to completion, and fails with `error_message` if it exits unsuccessfully.
pub(crate) fn run_checked(command: &mut Command, error_message: &str) -> Result<()> {
    let program = command.get_program().display().to_string();
    let status = command.status();
    let status = status.with_context(|| format!("{program} could not be started"))?;
    ensure!(status.success(), "{error_message} ({status})");
    Ok(())
}

/// Returns the standard output and the standard error of a finished process as text.
pub(crate) fn text_of(output: &Output) -> [String; 2] {
    [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned())
}

/// A child process that is killed on drop.
pub(crate) struct KillOnDrop(pub(crate) Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
