//! Handles for page server and worker processes. They are killed when this program exits.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::worker::Directive;

/// A child process that is killed on drop.
#[derive(Debug)]
pub(crate) struct Process(Child);

impl Process {
    /// Spawns `command` with standard error appended to `log`, and returns the process and its
    /// standard output. Must be called on the main thread, because the kernel kills the child when
    /// the spawning thread exits.
    fn start(command: &mut Command, log: &Path) -> Result<(Self, BufReader<ChildStdout>)> {
        let stderr = File::options().append(true).create(true).open(log)?;
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr)
            // Only the runner should receive Ctrl-C from the terminal.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {:?}", command.get_program()))?;
        let output = child.stdout.take().context("standard output is piped")?;
        Ok((Self(child), BufReader::new(output)))
    }

    /// Sends `signal`, ignoring errors. A child that has just exited has not been reaped yet, so
    /// its PID cannot have been reused.
    pub(crate) fn signal(&self, signal: Signal) {
        let _ = kill_process(Pid::from_child(&self.0), signal);
    }

    /// Returns the exit status if the process has exited.
    pub(crate) fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.0.try_wait()?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A page server process.
#[derive(Debug)]
pub(crate) struct ServerProcess {
    pub(crate) process: Process,
    output: BufReader<ChildStdout>,
}

impl ServerProcess {
    pub(crate) fn start(command: &mut Command, log: &Path) -> Result<Self> {
        command.arg(format!("--supervisor={}", std::process::id()));
        command.arg("--json");
        let (process, output) = Process::start(command, log)?;
        Ok(Self { process, output })
    }

    /// Waits for the server's ready message and returns its TCP address.
    pub(crate) fn wait_ready(&mut self) -> Result<SocketAddr> {
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        tcp_address(&line)
            .with_context(|| format!("the page server did not become ready: '{line}'"))
    }
}

/// Extracts the TCP listen address from a page server's ready message.
fn tcp_address(ready: &str) -> Option<SocketAddr> {
    let ready: Value = serde_json::from_str(ready).ok()?;
    let mut addresses = ready["addresses"].as_array()?.iter();
    addresses.find_map(|address| address.as_str()?.parse().ok())
}

/// A worker process, controlled through its standard input and output.
#[derive(Debug)]
pub(crate) struct WorkerProcess {
    pub(crate) process: Process,
    stdin: ChildStdin,
    last_line: Arc<Mutex<String>>,
}

impl WorkerProcess {
    pub(crate) fn start(command: &mut Command, log: &Path) -> Result<Self> {
        let (mut process, output) = Process::start(command, log)?;
        let stdin = process.0.stdin.take().context("standard input is piped")?;
        let last_line = Arc::<Mutex<String>>::default();
        let shared = Arc::clone(&last_line);
        thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                *shared.lock().unwrap_or_else(PoisonError::into_inner) = line;
            }
        });
        Ok(Self {
            process,
            stdin,
            last_line,
        })
    }

    /// Sends a directive. Write errors are ignored, because an exited worker is detected elsewhere.
    pub(crate) fn send(&mut self, directive: Directive) {
        let _ = writeln!(self.stdin, "{}", directive.as_str());
    }

    /// Returns whether the worker's most recent output acknowledges `directive`.
    pub(crate) fn has_acked(&self, directive: Directive) -> bool {
        let line = self.last_line.lock();
        *line.unwrap_or_else(PoisonError::into_inner) == directive.as_str()
    }
}
