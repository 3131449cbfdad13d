//! Runs one unit without privileges, in a new directory, and kills the processes that it leaves.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Context as _, Result};
use rustix::process;
use tempfile::TempDir;

use super::suites::{Outcomes, PYTHON, Unit};
use crate::shell::{UNPRIVILEGED_ID, kill_descendants};

/// Starts its arguments in a new session, without inherited descriptors. Safe Rust can do neither.
const LAUNCHER: &str =
    "import subprocess, sys; sys.exit(subprocess.call(sys.argv[1:], start_new_session=True))";

/// A finished run of one unit.
pub(super) struct Run {
    pub(super) outcomes: Outcomes,
    /// `None` after a timeout.
    pub(super) exit_code: Option<i32>,
    pub(super) elapsed: Duration,
    /// Standard output and standard error of Plurix and the program.
    pub(super) log: String,
    pub(super) dir: TempDir,
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let passed = self.outcomes.values().filter(|it| **it == "passed").count();
        write!(f, "{passed} of {} passed, ", self.outcomes.len())?;
        match self.exit_code {
            Some(code) => write!(f, "exit code {code} after {:.1?}", self.elapsed),
            None => write!(f, "timeout after {:.1?}", self.elapsed),
        }
    }
}

/// Holds a copy of `plurix` that an unprivileged user can execute.
pub(super) struct Sandbox(TempDir);

impl Sandbox {
    pub(super) fn new(plurix: &Path) -> Result<Self> {
        let dir = TempDir::with_prefix("plurix-conformance-")?;
        let copy = dir.path().join("plurix");
        fs::copy(plurix, &copy).with_context(|| format!("cannot copy {}", plurix.display()))?;
        for path in [dir.path(), &copy] {
            fs::set_permissions(path, Permissions::from_mode(0o755))?;
        }
        // Orphans become children of this process, so that `kill_descendants` finds them.
        process::set_child_subreaper(Some(process::getpid()))?;
        Ok(Self(dir))
    }

    pub(super) fn run_natively(&self, unit: Unit, timeout: Duration) -> Result<Run> {
        run(launcher(), unit, false, timeout)
    }

    /// Runs `unit` with frequent checkpoints. Plurix kills it after `kill_at`, and recovers it.
    pub(super) fn run_with_plurix(
        &self,
        unit: Unit,
        kill_at: Option<Duration>,
        timeout: Duration,
    ) -> Result<Run> {
        let mut command = launcher();
        command.arg(self.0.path().join("plurix"));
        command.args(["run", "--dir", "../job", "--checkpoint-interval", "200ms"]);
        command.args(kill_at.map(|time| format!("--kill=1@{}ms", time.as_millis())));
        run(command, unit, kill_at.is_some(), timeout)
    }
}

fn launcher() -> Command {
    // A background job of a shell ignores SIGINT, which tests of signals do not expect.
    let mut command = Command::new("env");
    command.args(["--default-signal", PYTHON, "-I", "-S", "-c", LAUNCHER]);
    command
}

fn run(mut command: Command, unit: Unit, is_killed: bool, timeout: Duration) -> Result<Run> {
    // The name is short because tests create Unix sockets below it.
    let dir = TempDir::with_prefix("conf-")?;
    let [work, tmp, log] = ["work", "tmp", "log"].map(|name| dir.path().join(name));
    let results = work.join("results");
    fs::create_dir(&work)?;
    fs::create_dir(&tmp)?;
    let log_file = File::options().append(true).create(true).open(&log)?;
    if process::geteuid().is_root() {
        for path in [dir.path(), &work, &tmp, &log] {
            chown(path, Some(UNPRIVILEGED_ID), Some(UNPRIVILEGED_ID))?;
        }
        command.uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID);
    }
    unit.append_arguments(&mut command, &results, is_killed);
    command.current_dir(&work).env_clear();
    command.envs([("PATH", "/usr/bin:/bin"), ("LANG", "C.UTF-8")]);
    command.envs([("HOME", &work), ("TMPDIR", &tmp)]);
    command.stdin(Stdio::null());
    command.stdout(log_file.try_clone()?).stderr(log_file);

    let start = Instant::now();
    let mut child = command.spawn().context("cannot start the launcher")?;
    while child.try_wait()?.is_none() && start.elapsed() < timeout {
        thread::sleep(Duration::from_millis(10));
    }
    let exit_code = child.try_wait()?.and_then(|status| status.code());
    let elapsed = start.elapsed();
    kill_descendants()?;
    // A run that crashed has no results, so all its tests count as missing.
    let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    Ok(Run {
        outcomes: unit.parse_results(&read(&results)),
        exit_code,
        elapsed,
        log: read(&log),
        dir,
    })
}
