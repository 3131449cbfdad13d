//! Handles for page server and worker processes. They are killed when this program exits.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::worker::Directive;

/// A child process that is killed on drop.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) child: Child,
    /// The lines of standard output.
    output: Receiver<String>,
    last_line: Option<String>,
}

impl Process {
    /// Spawns `command` with standard error appended to `log`. Must be called on the main thread,
    /// because the kernel kills the child when the spawning thread exits.
    pub(crate) fn start(command: &mut Command, log: &Path) -> Result<Self> {
        let stderr = File::options().append(true).create(true).open(log)?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command
            .stderr(stderr)
            // Only the runner should receive Ctrl-C from the terminal.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {:?}", command.get_program()))?;
        let stdout = child.stdout.take().context("standard output is piped")?;
        let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
        let (sender, output) = mpsc::channel();
        thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
        Ok(Self {
            child,
            output,
            last_line: None,
        })
    }

    /// Sends `signal`, ignoring errors. A child that has just exited has not been reaped yet, so
    /// its PID cannot have been reused.
    pub(crate) fn signal(&self, signal: Signal) {
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }

    /// Waits for a page server's ready message, and returns its TCP address.
    pub(crate) fn wait_ready(&self) -> Option<SocketAddr> {
        let ready: Value = serde_json::from_str(&self.output.recv().ok()?).ok()?;
        let mut addresses = ready["addresses"].as_array()?.iter();
        addresses.find_map(|address| address.as_str()?.parse().ok())
    }

    /// Sends a directive to a worker. Ignores errors, because an exit is detected elsewhere.
    pub(crate) fn send(&mut self, directive: Directive) {
        if let Some(stdin) = &mut self.child.stdin {
            let _ = writeln!(stdin, "{directive:?}");
        }
    }

    /// Returns whether a worker's most recent output acknowledges `directive`.
    pub(crate) fn has_acked(&mut self, directive: Directive) -> bool {
        self.last_line = self.output.try_iter().last().or(self.last_line.take());
        self.last_line == Some(format!("{directive:?}"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
