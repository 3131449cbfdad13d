//! Spawns one member process, forwards its output to the agent, and signals and reaps it.
//!
//! The *agent* supervises a job's *members* on one host: its stations (compute processes) and page
//! servers. The *launcher* is the user's command, such as `plurix run`.

use std::io::{self, BufRead, BufReader, PipeReader};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, Stdio};

use plurix_jobs::{OomWatch, Prestarted};
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::SIGKILL;

use super::Input;
use crate::error::{Context, Result};
use crate::member::{ExitCause, Fault, MemberId};
use crate::signals::stop_signals;
use crate::threads::{Sink, spawn};

/// A child process that has not been reaped yet.
#[derive(Debug)]
pub(super) struct Process {
    child: Child,
    oom: OomWatch,
    /// The injected fault that has killed the process.
    pub(super) fault: Option<Fault>,
    /// The last message of the process, which usually explains its exit.
    pub(super) last_line: String,
}

impl Process {
    /// Starts `command` as the process of `member` (a station or page server). A thread passes each
    /// line of its output to `inputs`, and finally `Input::Closed`, by which the agent learns that
    /// the process has exited. A `prestarted` process is used if it runs the same command.
    pub(super) fn start(
        member: MemberId,
        mut command: Command,
        prestarted: Option<Prestarted>,
        inputs: Sink<Input>,
    ) -> Result<Self> {
        add_supervision(&mut command);
        // This later distinguishes the OOM killer from other senders of SIGKILL.
        let oom = OomWatch::start();
        let (child, reader) = match prestarted.and_then(|it| it.release_if_same(&command)) {
            Some(released) => released,
            None => spawn_with_output(&mut command)
                .with_context(|| format!("cannot start {}", command.get_program().display()))?,
        };
        spawn("plurix-lines", move || {
            for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
                let text = String::from_utf8_lossy(&line).trim_end().to_owned();
                inputs(Input::Line(member, text));
            }
            inputs(Input::Closed(member));
        })?;
        Ok(Self {
            child,
            oom,
            fault: None,
            last_line: String::new(),
        })
    }

    pub(super) fn pid(&self) -> i32 {
        Pid::from_child(&self.child).as_raw_nonzero().get()
    }

    /// Returns the peak resident memory in bytes, or `None` if the process has exited.
    pub(super) fn peak_bytes(&self) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).ok()?;
        let line = status.lines().find_map(|it| it.strip_prefix("VmHWM:"))?;
        Some(line.trim_end_matches("kB").trim().parse::<u64>().ok()? << 10)
    }

    pub(super) fn is_suspended(&self) -> bool {
        plurix_jobs::is_suspended(Pid::from_child(&self.child))
    }

    /// Sends a signal. The pid cannot have been reused, because the process has not been reaped.
    pub(super) fn signal(&self, signal: Signal) {
        // The process may already have exited.
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }

    /// Sends the signal for `fault`. A kill is remembered, so that the exit is attributed to it.
    pub(super) fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Suspend => self.signal(Signal::STOP),
            Fault::Resume => self.signal(Signal::CONT),
            Fault::Kill | Fault::LoseDisk => {
                self.fault = Some(fault);
                self.signal(Signal::KILL);
            }
        }
    }

    /// Reaps the process, which has closed its output, and returns why it has ended. A SIGKILL is
    /// attributed to an injected fault, to the OOM killer, or else to an unknown sender.
    pub(super) fn wait(&mut self) -> ExitCause {
        let Ok(status) = self.child.wait() else {
            return ExitCause::Unknown;
        };
        match status.signal() {
            None => ExitCause::Code(status.code().unwrap_or_default()),
            Some(SIGKILL) if self.fault.is_some() => ExitCause::Injected,
            Some(SIGKILL) => self
                .oom
                .cause()
                .map_or(ExitCause::Killed, ExitCause::OutOfMemory),
            Some(signal) if stop_signals().any(|it| it == signal) => ExitCause::StopSignal(signal),
            Some(signal) => ExitCause::Signal(signal),
        }
    }
}

/// Starts `command` ahead of the call of [`Process::start`].
pub(super) fn prestart(mut command: Command) -> io::Result<Prestarted> {
    add_supervision(&mut command);
    Prestarted::spawn(command)
}

/// Makes the member that `command` starts depend on this process.
fn add_supervision(command: &mut Command) {
    command
        // The member only reports SIGTERM, so that the job can take a final checkpoint.
        .arg("--report-signals")
        // The member exits when this process does.
        .arg(format!("--supervisor={}", std::process::id()))
        // Name the file that reserves the data directory for this run. Page servers renew it.
        .envs(crate::directory_lease::environment())
        // Ctrl-C must reach only the launcher, which then shuts the members down gracefully.
        .process_group(0);
}

/// Starts `command`. A single pipe for stdout and stderr preserves the order of their lines.
fn spawn_with_output(command: &mut Command) -> io::Result<(Child, PipeReader)> {
    let (reader, writer) = io::pipe()?;
    command.stdin(Stdio::null()).stdout(writer.try_clone()?);
    Ok((command.stderr(writer).spawn()?, reader))
}
