//! Child processes of a benchmark.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Prints `event` as a line of JSON, for the parent process's [`Process::read_event`].
pub(crate) fn print_event(event: &impl Serialize) {
    let line = serde_json::to_string(event).expect("events consist of numbers and strings");
    println!("{line}");
}

/// A child process with a line-based protocol on stdin and stdout. It is killed on drop.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Process {
    /// Spawns `command` with piped stdin and stdout.
    pub(crate) fn spawn(mut command: Command) -> Result<Self> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start {:?}", command.get_program()))?;
        let output = BufReader::new(child.stdout.take().expect("stdout is piped"));
        Ok(Self { child, output })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Reads the next line of the process's output.
    pub(crate) fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        let bytes = self.output.read_line(&mut line)?;
        ensure!(bytes > 0, "a helper exited early: see its error above");
        Ok(line.trim_end().to_owned())
    }

    /// Reads the next line of output and parses it as JSON.
    pub(crate) fn read_event<T: DeserializeOwned>(&mut self) -> Result<T> {
        let line = self.read_line()?;
        serde_json::from_str(&line).with_context(|| format!("invalid event from a helper: {line}"))
    }

    /// Writes a line to the process's stdin.
    pub(crate) fn send_line(&mut self, line: &str) -> Result<()> {
        let input = self.child.stdin.as_mut().expect("stdin is piped");
        writeln!(input, "{line}").context("cannot write to a helper process")
    }

    /// Sends `SIGSTOP`, so that a busy-polling server does not take CPU time from another
    /// measurement.
    pub(crate) fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Sends `SIGCONT`.
    pub(crate) fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Sends `SIGKILL` and waits for the process to exit.
    pub(crate) fn kill(&mut self) {
        // Ignore errors: the process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Closes stdin, which shuts a server down cleanly, and waits for the process to exit. Its
    /// remaining output can still be read.
    pub(crate) fn shutdown(&mut self) -> Result<()> {
        let status = self.child.wait().context("cannot wait for a process")?;
        ensure!(status.success(), "a helper failed: see its error above");
        Ok(())
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).context("cannot send a signal to a helper process")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
