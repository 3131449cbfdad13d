//! Helpers for running external commands.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{self, Pid, Signal, WaitOptions};

use crate::metadata;

/// User and group id that own no files.
pub(crate) const UNPRIVILEGED_ID: u32 = 65534;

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

/// Creates a C compiler command that runs in `root` and uses the C library in `sysroot`, whose
/// subdirectory `libraries` has the startup files.
pub(crate) fn cc_with_sysroot(root: &Path, sysroot: &Path, libraries: &str) -> Command {
    let mut cc = command("cc", root);
    cc.arg("--sysroot").arg(sysroot);
    // GCC searches next to its own directory before the sysroot, and would find the host's library.
    cc.arg("-B").arg(sysroot.join(libraries));
    cc
}

/// Returns whether a directory in `PATH` contains `program`.
pub(crate) fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).exists())
}

/// Installs a Debian package, which needs root, unless its `program` is present.
pub(crate) fn apt_install(program: &str, package: &str) -> Result<()> {
    if is_installed(program) {
        return Ok(());
    }
    let install = format!("apt-get -qq install --no-install-recommends {package}");
    let script = format!("{install} || {{ apt-get -qq update; {install}; }}");
    let mut shell = Command::new("sh");
    shell.args(["-c", &script]);
    shell.env("DEBIAN_FRONTEND", "noninteractive");
    run_checked(&mut shell, &format!("cannot install {package}"))
}

/// Creates a directory, or deletes its contents if it exists.
pub(crate) fn create_empty_dir(path: &Path) -> Result<()> {
    if path.exists() {
        fs::remove_dir_all(path)?;
    }
    Ok(fs::create_dir_all(path)?)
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

/// Kills and reaps the children of this process, and then the orphans that it inherits from them.
pub(crate) fn kill_descendants() -> Result<()> {
    loop {
        let children = fs::read_to_string("/proc/thread-self/children")?;
        if children.is_empty() {
            return Ok(());
        }
        for child in children.split_whitespace() {
            let child = Pid::from_raw(child.parse()?).context("a child has process id 0")?;
            process::kill_process(child, Signal::KILL)?;
            // Blocking could deadlock, because only its tracer can release a traced process.
            process::waitpid(Some(child), WaitOptions::NOHANG)?;
        }
        thread::sleep(Duration::from_millis(10));
    }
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
