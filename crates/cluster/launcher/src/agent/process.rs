//! Spawns one member process, forwards its output to the supervisor, and signals and reaps it.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, PipeReader};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::Sender;
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process};

use super::event::{Event, ProcessEvent};
use super::kill_spec::MemberId;
use crate::threads::spawn;

/// A child process that has not been reaped yet.
#[derive(Debug)]
pub(super) struct Process {
    child: Child,
    pub(super) attempt: u32,
    pub(super) started: Instant,
}

impl Process {
    /// Starts `program` as process number `attempt` of `member`. Must be called on the main thread,
    /// because the parent-death signal fires when the spawning thread exits.
    pub(super) fn start(
        member: MemberId,
        attempt: u32,
        program: &Path,
        arguments: &[OsString],
        events: Sender<Event>,
    ) -> io::Result<Self> {
        // A single pipe for stdout and stderr preserves the order of their lines.
        let (reader, writer) = io::pipe()?;
        let child = Command::new(program)
            .args(arguments)
            .arg("--report-signals")
            .arg(format!("--supervisor={}", std::process::id()))
            .envs(super::lease::environment())
            .stdin(Stdio::null())
            .stdout(writer.try_clone()?)
            .stderr(writer)
            // Use a separate process group, so that Ctrl-C reaches only the supervisor, which then
            // shuts the members down gracefully.
            .process_group(0)
            .spawn()?;
        let started = Instant::now();
        spawn("plurix-lines", move || {
            forward_output(member, attempt, reader, &events)
        })?;
        Ok(Self {
            child,
            attempt,
            started,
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

    /// Whether a signal such as SIGSTOP has stopped the process. A debugger's stop does not count.
    pub(super) fn is_stopped(&self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid()));
        stat.is_ok_and(|stat| {
            let after_name = stat.rsplit_once(") ");
            after_name.is_some_and(|(_, fields)| fields.starts_with('T'))
        })
    }

    /// Sends a signal. The pid cannot have been reused, because the process has not been reaped.
    pub(super) fn signal(&self, signal: Signal) {
        // The process may already have exited.
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }

    /// Returns whether the process has exited, and reaps it if so.
    pub(super) fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Waits for the process to exit and reaps it. Called after it has closed its output.
    pub(super) fn wait(mut self) -> io::Result<ExitStatus> {
        self.child.wait()
    }
}

/// Sends an event for each line of a process's output, and a final one when the output closes.
fn forward_output(member: MemberId, attempt: u32, reader: PipeReader, events: &Sender<Event>) {
    let send = |event| {
        let at = Instant::now();
        // The supervisor may already have exited.
        let _ = events.send(Event::Process {
            member,
            attempt,
            at,
            event,
        });
    };
    for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
        let text = String::from_utf8_lossy(&line).trim_end().to_owned();
        send(ProcessEvent::Line(text));
    }
    send(ProcessEvent::Exited);
}

/// Describes an exit status for the user.
pub(super) fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(9)) => "killed, signal 9".to_owned(),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "unknown reason".to_owned(),
    }
}
