//! Runs the subprocesses of a comparison or a recording, and stops them at a signal.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::signals;

/// Time between SIGTERM and SIGKILL for a subprocess that must stop.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The command was stopped by SIGINT or SIGTERM.
#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
pub(super) struct Interrupted;

/// Runs subprocesses one at a time, until SIGINT or SIGTERM.
pub(super) struct Runner {
    plurix: PathBuf,
    is_stopped: Arc<AtomicBool>,
    /// Process id of the current subprocess, or 0.
    child_pid: Arc<AtomicI32>,
}

impl Runner {
    /// Installs a handler that passes SIGINT and SIGTERM on to the current subprocess.
    pub(super) fn start() -> anyhow::Result<Self> {
        let is_stopped = Arc::<AtomicBool>::default();
        let child_pid = Arc::<AtomicI32>::default();
        let stop = Arc::clone(&is_stopped);
        let pid = Arc::clone(&child_pid);
        signals::on_stop(move || {
            stop.store(true, Ordering::SeqCst);
            signal_child(&pid, Signal::TERM);
            std::thread::sleep(GRACE_PERIOD);
            signal_child(&pid, Signal::KILL);
        })?;
        Ok(Self {
            plurix: std::env::current_exe()?,
            is_stopped,
            child_pid,
        })
    }

    pub(super) fn plurix(&self) -> Command {
        let mut command = Command::new(&self.plurix);
        // Hide any Slurm allocation, so that `plurix demo` uses only the hosts that it is given.
        command.env_remove("SLURM_JOB_ID");
        command
    }

    /// Like [`run`](Self::run), for a command that prints JSON.
    pub(super) fn json(&self, command: &mut Command) -> anyhow::Result<Result<Value, String>> {
        let parse = |text: Vec<u8>| serde_json::from_slice(&text).map_err(|it| it.to_string());
        Ok(self.run(command)?.and_then(parse))
    }

    /// Runs `command` with the standard streams that it has been given.
    ///
    /// # Errors
    /// [`Interrupted`] after a signal, or if the command cannot be started.
    pub(super) fn wait(&self, command: &mut Command) -> anyhow::Result<Output> {
        let child = command.spawn();
        let child =
            child.with_context(|| format!("cannot execute {}", command.get_program().display()))?;
        self.child_pid.store(child.id() as i32, Ordering::SeqCst);
        if self.is_stopped.load(Ordering::SeqCst) {
            // The signal handler may have run before the process id was stored.
            signal_child(&self.child_pid, Signal::TERM);
        }
        let finished = child.wait_with_output();
        self.child_pid.store(0, Ordering::Release);
        let finished = finished.context("cannot wait for a run")?;
        if self.is_stopped.load(Ordering::SeqCst) {
            return Err(Interrupted.into());
        }
        Ok(finished)
    }

    /// Runs `command` without input. Returns its output, or its error message if it failed.
    pub(super) fn run(&self, command: &mut Command) -> anyhow::Result<Result<Vec<u8>, String>> {
        command.stdin(Stdio::null());
        let finished = self.wait(command.stdout(Stdio::piped()).stderr(Stdio::piped()))?;
        let stderr = String::from_utf8_lossy(&finished.stderr);
        let summary: Value = serde_json::from_slice(&finished.stdout).unwrap_or_default();
        if !finished.status.success() {
            // The last line of a usage error is only a hint.
            let error = stderr.lines().rfind(|line| line.starts_with("error: "));
            let last_line = stderr.lines().last().unwrap_or("no error message");
            let fallback = || format!("{last_line} ({})", finished.status);
            return Ok(Err(error.map_or_else(fallback, str::to_owned)));
        }
        Ok(match summary.get("excluded_hosts") {
            // A job survives the loss of a host, but its times are not those of the planned hosts.
            Some(hosts) => Err(format!("the run started without the hosts {hosts}")),
            None => Ok(finished.stdout),
        })
    }
}

/// Returns an executable's standard output from the JSON `summary` of its run.
pub(super) fn program_output(summary: &Value) -> anyhow::Result<Vec<u8>> {
    let fact = |name| summary["facts"][name].as_str();
    match fact("output_base64") {
        Some(encoded) => Ok(BASE64_STANDARD.decode(encoded)?),
        None => Ok(fact("output").unwrap_or_default().into()),
    }
}

/// Sends `signal` to the current subprocess, if any.
fn signal_child(child_pid: &AtomicI32, signal: Signal) {
    if let Some(process) = Pid::from_raw(child_pid.load(Ordering::SeqCst)) {
        // The process may already have exited.
        let _ = kill_process(process, signal);
    }
}
