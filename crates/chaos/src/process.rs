//! The processes of a run: the page server and the workers. Each is killed with this program.

use std::fs::OpenOptions;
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

/// A process that was started, and is killed when this is dropped.
#[derive(Debug)]
pub(crate) struct Process(Child);

impl Process {
    /// Starts `command` with its errors in the file `errors`; returns what it says, too. Must be called by the
    /// main thread: the kernel ends the process when the thread that started it ends.
    fn start(command: &mut Command, stderr_path: &Path) -> Result<(Self, BufReader<ChildStdout>)> {
        let stderr = OpenOptions::new()
            .append(true)
            .create(true)
            .open(stderr_path)?;
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr)
            // Ctrl-C on the terminal is the conductor's alone.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {:?}", command.get_program()))?;
        let output = child.stdout.take().context("standard output is piped")?;
        Ok((Self(child), BufReader::new(output)))
    }

    /// One that has ended just now needs no signal; it has not been waited for, so that the number
    /// is nobody else's.
    pub(crate) fn signal(&self, signal: Signal) {
        let _ = kill_process(Pid::from_child(&self.0), signal);
    }

    /// How it ended, if it did.
    pub(crate) fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.0.try_wait()?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A page server.
#[derive(Debug)]
pub(crate) struct ServerProcess {
    pub(crate) process: Process,
    output: BufReader<ChildStdout>,
}

impl ServerProcess {
    /// Starts it.
    pub(crate) fn start(command: &mut Command, stderr_path: &Path) -> Result<Self> {
        command.arg(format!("--supervisor={}", std::process::id()));
        command.arg("--json");
        let (process, output) = Process::start(command, stderr_path)?;
        Ok(Self { process, output })
    }

    /// Waits until it is ready; returns where it listens for TCP.
    pub(crate) fn wait_ready(&mut self) -> Result<SocketAddr> {
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        tcp_address(&line).with_context(|| format!("the page server did not get ready: '{line}'"))
    }
}

/// The TCP address among those that a page server says it listens on.
fn tcp_address(ready: &str) -> Option<SocketAddr> {
    let ready: Value = serde_json::from_str(ready).ok()?;
    let mut addresses = ready["addresses"].as_array()?.iter();
    addresses.find_map(|address| address.as_str()?.parse().ok())
}

/// A worker.
#[derive(Debug)]
pub(crate) struct WorkerProcess {
    pub(crate) process: Process,
    stdin: ChildStdin,
    last_line: Arc<Mutex<String>>,
}

impl WorkerProcess {
    /// Starts one.
    pub(crate) fn start(command: &mut Command, stderr_path: &Path) -> Result<Self> {
        let (mut process, output) = Process::start(command, stderr_path)?;
        let stdin = process.0.stdin.take().context("standard input is piped")?;
        let last_line = Arc::<Mutex<String>>::default();
        let shared = Arc::clone(&last_line);
        thread::Builder::new()
            .name("lines".to_owned())
            .spawn(move || {
                for line in output.lines().map_while(Result::ok) {
                    *shared.lock().unwrap_or_else(PoisonError::into_inner) = line;
                }
            })?;
        Ok(Self {
            process,
            stdin,
            last_line,
        })
    }

    /// Tells it what to do. One that has ended hears nothing, which is noticed elsewhere.
    pub(crate) fn send(&mut self, directive: Directive) {
        let _ = writeln!(self.stdin, "{}", directive.as_str());
    }

    /// Whether it has come to what it was told last.
    pub(crate) fn has_acked(&self, directive: Directive) -> bool {
        *self
            .last_line
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            == directive.as_str()
    }
}
