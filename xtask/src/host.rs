//! Runs the scripts of a [`Job`](crate::job::Job) on this machine, without privileges.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use rustix::process;
use tempfile::TempDir;

use crate::job::Shell;
use crate::shell::{UNPRIVILEGED_ID, command, kill_descendants, text_of};

/// A temporary directory with a copy of `plurix`. It is the scripts' working directory, and is in
/// their `PATH`.
pub(crate) struct Host(PathBuf);

impl Host {
    /// Calls `test` with a new directory. Afterwards, it kills all descendants of this thread, and
    /// deletes the directory unless `test` has failed.
    pub(crate) fn with<T>(plurix: &Path, test: impl FnOnce(&Self) -> Result<T>) -> Result<T> {
        // A guest must be able to create the same path, regardless of `TMPDIR`.
        let dir = TempDir::with_prefix_in("plurix-host-", "/tmp")?;
        let copy = dir.path().join("plurix");
        fs::copy(plurix, &copy).with_context(|| format!("cannot copy {}", plurix.display()))?;
        fs::set_permissions(copy, Permissions::from_mode(0o755))?;
        if process::geteuid().is_root() {
            chown(&dir, Some(UNPRIVILEGED_ID), Some(UNPRIVILEGED_ID))?;
        }
        process::set_child_subreaper(Some(process::getpid()))?;
        let result = test(&Self(dir.path().to_owned()));
        kill_descendants()?;
        result.with_context(|| format!("see {}", dir.keep().display()))
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.0
    }
}

impl Shell for Host {
    fn plurix_run(&self) -> &'static str {
        "plurix run"
    }

    fn run(&self, script: &str) -> Result<String> {
        let mut bash = command("bash", &self.0);
        bash.args(["-ec", script]).stdin(Stdio::null());
        bash.env_clear().env("HOME", &self.0);
        bash.env("PATH", format!("{}:/usr/bin:/bin", self.0.display()));
        if process::geteuid().is_root() {
            bash.uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID);
        }
        let output = bash.output().context("cannot start bash")?;
        let (status, [stdout, stderr]) = (output.status, text_of(&output));
        ensure!(
            status.success(),
            "`{script}` failed ({status}):\n{stdout}{stderr}"
        );
        Ok(stdout.trim_end().to_owned())
    }
}
