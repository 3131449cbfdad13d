//! Keeps one worker process of a job running, and records why it had to be restarted.
//!
//! | the process | then |
//! |---|---|
//! | exits with code 0 | nothing: it has recorded the end of the job |
//! | exits with [`EXIT_RESTART`], is killed, or is declared failed | it is restarted immediately |
//! | exits with [`EXIT_RETRY`], or runs out of memory | it is restarted after a back-off |
//! | reports an [`Obstacle`] | the station gives up all its slots of the job |
//! | exits with another code, or crashes | the job fails |
//!
//! A Rust process does not record the end of its job. Unless it asks for a restart, its exit ends
//! the job, with its exit code and its remaining output.
//!
//! The job also fails when restarts reach a [limit](crate::restart_policy). An unmodified job that
//! can be resumed is [suspended](crate::unmodified::UnmodifiedState::suspend) instead of failing.

use std::io::{self, PipeReader, Read};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ExitStatus};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use tracing::debug;

use crate::restart_policy::{Cause, Restarts};
use crate::rust_job::Capture;
use crate::slots::Session;
use crate::{EXIT_RESTART, EXIT_RETRY, Obstacle, OomWatch};

/// Maximum number of bytes of a worker process's diagnostic messages that are kept. The oldest
/// bytes are dropped.
const MESSAGES_BYTES_MAX: usize = 16 << 10;
/// A process that a signal terminated is reported with this exit code plus the signal number.
const SIGNAL_EXIT_BASE: i32 = 128;
/// The exit code for a process that cannot be started, as in a shell.
const EXIT_CANNOT_RUN: i32 = 127;
/// The signals that come from outside a process, and therefore do not mean that it has crashed.
const EXTERNAL_SIGNALS: [Signal; 5] = [
    Signal::KILL,
    Signal::TERM,
    Signal::INT,
    Signal::HUP,
    Signal::QUIT,
];
/// Time allowed for a process to exit on its own after it has left the cluster, or its job has
/// ended.
const EXIT_GRACE: Duration = Duration::from_millis(100);
/// Time after which a worker process that has not joined the cluster is reported as slow to start.
const SLOW_START: Duration = Duration::from_secs(2);
/// How long a worker process must run before its slot stops being reported as restarting
/// repeatedly.
const STABLE: Duration = Duration::from_secs(30);

/// How a worker process communicates with its supervisor.
#[derive(Debug)]
pub(crate) enum Channel {
    /// The worker of an unmodified job sends its messages through a pipe.
    Pipe(PipeReader),
    /// A Rust process writes to files, which are read after it has exited.
    Files(Capture),
}

/// An exit of a worker process that ends the job.
#[derive(Debug, Default)]
pub(crate) struct Exit {
    pub(crate) code: i32,
    /// Why the job has failed, unless the program chose the exit code.
    pub(crate) failure: Option<String>,
    /// See [`JobExit::output_tail`](crate::JobExit::output_tail).
    pub(crate) output_tail: Vec<u8>,
    /// Whether the process has reached a restart limit, so that another host may succeed.
    pub(crate) is_restart_limit: bool,
}

impl Exit {
    pub(crate) fn failed(code: i32, failure: String) -> Self {
        Self {
            code,
            failure: Some(failure),
            ..Self::default()
        }
    }
}

/// The supervisor of one worker slot, shared by the slot's thread and its station.
#[derive(Debug, Default)]
pub(crate) struct Supervisor {
    state: Mutex<State>,
    stopped: Condvar,
}

#[derive(Debug, Default)]
struct State {
    is_stopped: bool,
    /// Set once the process has exited for good, without a result for the job.
    has_exited: bool,
    process: Option<Process>,
    restarts: Restarts,
    last_failure: String,
}

#[derive(Debug)]
struct Process {
    pid: Pid,
    started: Instant,
    /// The latest messages of a companion, or why a Rust process has asked for a restart.
    messages: Vec<u8>,
    /// The remaining output of a Rust process that has ended without asking for a restart.
    output_tail: Option<Vec<u8>>,
    /// When the station first saw that the process's session had ended.
    session_ended_at: Option<Instant>,
    is_declared_failed: bool,
}

impl Supervisor {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Kills the worker process and prevents further restarts.
    pub(crate) fn stop(&self) {
        let mut state = self.state();
        state.is_stopped = true;
        if let Some(process) = &state.process {
            process.kill();
        }
        self.stopped.notify_all();
    }

    /// Prevents further restarts, and gives the worker process a moment to exit by itself after its
    /// job has `ended_at` that time. The session of a killed process on another host than the
    /// leader only ends after a timeout.
    pub(crate) fn allow_exit(&self, ended_at: Instant) {
        self.state().is_stopped = true;
        self.await_exit(ended_at + EXIT_GRACE);
    }

    /// Waits until the process has exited after [`stop`](Self::stop), or until `deadline`.
    pub(crate) fn await_exit(&self, deadline: Instant) {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let is_alive = |state: &mut State| state.process.is_some();
        drop(
            self.stopped
                .wait_timeout_while(self.state(), timeout, is_alive),
        );
    }

    /// Checks the worker process's health, and kills it if it has lost its `session` with the
    /// cluster or hangs before joining. The supervisor's thread then restarts it. New `progress` of
    /// the job resets the count of failures.
    ///
    /// Returns a status for the user, phrased to follow "the worker", if it is stalled or keeps
    /// failing.
    pub(crate) fn monitor(&self, progress: u64, session: Session) -> Option<String> {
        let state = &mut *self.state();
        state.restarts.observe(progress);
        if state.has_exited {
            return Some("has exited, but the job has not ended".to_owned());
        }
        let mut is_recovered = false;
        if let Some(process) = &mut state.process {
            // The slot's session may still be that of an earlier process.
            let has_joined = session.pid == process.pid.as_raw_nonzero().get() as u64;
            let age = process.started.elapsed();
            let has_failed = if has_joined {
                // A process that has left the cluster gets a moment to exit with its own code.
                !session.is_alive && process.time_since_session_ended() >= EXIT_GRACE
            } else {
                // The cluster cannot detect the failure of a process that has not joined, so check
                // locally whether a signal has stopped it.
                age >= SLOW_START && is_suspended(process.pid)
            };
            if has_failed {
                process.is_declared_failed = true;
                process.kill();
            } else if !has_joined && age >= SLOW_START {
                return Some(match process.last_message() {
                    Some(message) => format!("has not joined the cluster: {message}"),
                    None => "has not joined the cluster".to_owned(),
                });
            }
            is_recovered = age >= STABLE;
        }
        if is_recovered || !state.restarts.is_looping() {
            return None;
        }
        let count = state.restarts.count();
        let cause = &state.last_failure;
        Some(format!(
            "is restarting (failures without progress: {count}): {cause}"
        ))
    }

    /// Whether [`monitor`](Self::monitor) is about to kill the process.
    pub(crate) fn is_failing(&self) -> bool {
        let state = self.state();
        let process = state.process.as_ref();
        process.is_some_and(|process| {
            process.session_ended_at.is_some() && !process.is_declared_failed
        })
    }

    /// Starts the worker process with `start`, and restarts it after each failure that a restart
    /// may fix, with a back-off. Returns the exit for the station to handle once the process is not
    /// restarted. Returns `None` if the supervisor was stopped, or if the process has recorded the
    /// job's end itself.
    pub(crate) fn run(&self, start: impl Fn() -> io::Result<(Child, Channel)>) -> Option<Exit> {
        loop {
            let oom = OomWatch::start();
            let (status, mut process) = match self.run_once(&start) {
                Ok(Some(ended)) => ended,
                Ok(None) => return None,
                Err(error) => return Some(Exit::failed(EXIT_CANNOT_RUN, error.to_string())),
            };
            let mut state = self.state();
            // `output_tail` is set only for a Rust program that has not asked for a restart. Its
            // exit code is the job's result.
            if let Some(code) = status.code()
                && let Some(output_tail) = process.output_tail.take()
            {
                return Some(Exit {
                    code,
                    output_tail,
                    ..Exit::default()
                });
            }
            // An unmodified job's worker records the job's end itself before it exits with 0.
            if status.success() || state.is_stopped {
                state.has_exited = true;
                return None;
            }

            let Diagnosis { cause, text } = process.diagnose(status, oom);
            let code = job_exit_code(status);
            // `cause` is set only for the failures that a restart on this host may fix.
            let Some(cause) = cause else {
                let output_tail = process.output_tail.unwrap_or_default();
                return Some(Exit {
                    output_tail,
                    ..Exit::failed(code, text)
                });
            };
            let Some(delay) = state.restarts.fail(cause, process.started.elapsed()) else {
                let count = state.restarts.count();
                let text = format!("giving up after {count} failures without progress: {text}");
                return Some(Exit {
                    is_restart_limit: true,
                    ..Exit::failed(code, text)
                });
            };
            state.last_failure = text;

            // Sleep for the back-off, unless `stop` interrupts it.
            let is_wanted = |state: &mut State| !state.is_stopped;
            drop(self.stopped.wait_timeout_while(state, delay, is_wanted));
        }
    }

    /// Starts one worker process and waits for its exit. Returns its status and what it has
    /// reported, or `None` if the supervisor was stopped before the start.
    fn run_once(
        &self,
        start: impl Fn() -> io::Result<(Child, Channel)>,
    ) -> io::Result<Option<(ExitStatus, Process)>> {
        // The lock is held so that `stop` either finds the process or prevents its start.
        let mut state = self.state();
        if state.is_stopped {
            return Ok(None);
        }
        let (mut child, mut channel) = start()?;
        state.process = Some(Process {
            pid: Pid::from_child(&child),
            started: Instant::now(),
            messages: Vec::new(),
            output_tail: None,
            session_ended_at: None,
            is_declared_failed: false,
        });
        drop(state);

        // The worker of an unmodified job reports through a pipe, which closes when it exits.
        if let Channel::Pipe(pipe) = &mut channel {
            self.collect_messages(pipe);
        }
        let status = child.wait();
        let mut process = self.state().process.take();
        // Wake `await_exit`.
        self.stopped.notify_all();

        // A Rust process reports through files. If it has given no reason for a restart, it has
        // ended for good, and its remaining output belongs to the job.
        if let (Channel::Files(capture), Some(process)) = (&channel, &mut process) {
            process.messages = capture.reason()?;
            if process.messages.is_empty() {
                process.output_tail = Some(capture.output_tail()?);
            }
        }
        let status = status?;
        Ok(process.map(|process| (status, process)))
    }

    /// Reads the worker process's diagnostics from `pipe` until it closes or fails. Logs them, and
    /// keeps the last `MESSAGES_BYTES_MAX` bytes, with which a failure is explained to the user.
    fn collect_messages(&self, pipe: &mut PipeReader) {
        let mut buffer = [0; 4096];
        while let Ok(count @ 1..) = pipe.read(&mut buffer) {
            let text = String::from_utf8_lossy(&buffer[..count]);
            debug!(target: "plurix::jobs", "{}", text.trim_end());
            if let Some(Process { messages, .. }) = &mut self.state().process {
                messages.extend_from_slice(&buffer[..count]);
                messages.drain(..messages.len().saturating_sub(MESSAGES_BYTES_MAX));
            }
        }
    }
}

/// Returns the exit code of a job that fails because its worker has ended with `status`.
fn job_exit_code(status: ExitStatus) -> i32 {
    match status.code() {
        Some(EXIT_RESTART | EXIT_RETRY) => 1,
        Some(code) => code,
        None => SIGNAL_EXIT_BASE + status.signal().unwrap_or(0),
    }
}

/// Whether a signal such as SIGSTOP has stopped a process. A debugger's stop does not count.
#[must_use]
pub fn is_suspended(pid: Pid) -> bool {
    let stat = std::fs::read(format!("/proc/{}/stat", pid.as_raw_nonzero()));
    let stat = stat.unwrap_or_default();
    // The state follows the process's name, which is in parentheses.
    let mut fields = stat.rsplit(|byte| *byte == b')');
    fields.next().is_some_and(|rest| rest.starts_with(b" T"))
}

/// Why a worker process has failed.
struct Diagnosis {
    /// `None` if a restart on this host cannot help.
    cause: Option<Cause>,
    /// The description for the user.
    text: String,
}

impl Process {
    /// Returns for how long the process's session is known to have ended. The first call starts
    /// that time.
    fn time_since_session_ended(&mut self) -> Duration {
        self.session_ended_at
            .get_or_insert_with(Instant::now)
            .elapsed()
    }

    fn kill(&self) {
        // The process may have exited already, or may not have started its group yet.
        let _ = kill_process(self.pid, Signal::KILL);
        let _ = kill_process_group(self.pid, Signal::KILL);
    }

    fn messages(&self) -> String {
        String::from_utf8_lossy(&self.messages).trim().to_owned()
    }

    fn last_message(&self) -> Option<String> {
        self.messages().lines().last().map(str::to_owned)
    }

    /// Explains why the worker process has ended with `status`, and whether to restart it: a
    /// `cause` of `None` means that a restart on this host cannot help. `oom` has watched for
    /// out-of-memory kills since the process started.
    fn diagnose(&self, status: ExitStatus, oom: OomWatch) -> Diagnosis {
        let Some(code) = status.code() else {
            return self.diagnose_signal(status.signal().unwrap_or(0), oom);
        };
        let (cause, default_text) = match code {
            EXIT_RESTART => (Some(Cause::Interrupted), "another worker was lost"),
            EXIT_RETRY => (Some(Cause::Error), "it reported no cause"),
            _ if Obstacle::of_exit(code).is_some() => (None, "this host was excluded from the job"),
            _ => return self.diagnose_crash(format!("exit code {code}")),
        };
        // The process prints the precise reason as its last line.
        let text = self
            .last_message()
            .unwrap_or_else(|| default_text.to_owned());
        Diagnosis { cause, text }
    }

    /// Explains why `signal` has ended the worker process. It is restarted after a kill from
    /// outside, including by the OOM killer, but not after a crash such as `SIGSEGV`, which would
    /// recur.
    fn diagnose_signal(&self, signal: i32, oom: OomWatch) -> Diagnosis {
        if signal == Signal::KILL.as_raw()
            && let Some(shortage) = oom.cause()
        {
            return Diagnosis {
                cause: Some(Cause::OutOfMemory),
                text: format!("{shortage}; give the job more memory or more hosts"),
            };
        }
        let is_external = EXTERNAL_SIGNALS
            .iter()
            .any(|external| external.as_raw() == signal);
        if !is_external {
            return self.diagnose_crash(format!("ended by signal {signal}"));
        }
        let text = if self.is_declared_failed {
            // This station has killed the process itself, after its health check failed.
            "it stopped responding".to_owned()
        } else {
            format!("killed by signal {signal}")
        };
        let cause = Some(Cause::Interrupted);
        Diagnosis { cause, text }
    }

    /// Describes a crash by all messages of the process, or by `default_text` if it has left none.
    fn diagnose_crash(&self, default_text: String) -> Diagnosis {
        let messages = self.messages();
        let text = if messages.is_empty() {
            default_text
        } else {
            messages
        };
        Diagnosis { cause: None, text }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use super::*;

    fn shell(script: &str) -> io::Result<(Child, Channel)> {
        let (reader, writer) = io::pipe()?;
        let mut command = Command::new("sh");
        command.args(["-c", script]).stdout(writer).process_group(0);
        Ok((command.spawn()?, Channel::Pipe(reader)))
    }

    #[test]
    fn a_repeated_error_fails_the_job_with_its_cause() {
        let starts = Cell::new(0);
        let failure = Supervisor::default().run(|| {
            starts.set(starts.get() + 1);
            shell(&format!("echo no address space; exit {EXIT_RETRY}"))
        });
        let Exit { code, failure, .. } = failure.unwrap();
        let text = failure.unwrap();
        assert_eq!((code, starts.get()), (1, 5));
        assert!(text.ends_with("no address space"), "{text}");
    }

    #[test]
    fn a_process_whose_session_has_ended_is_killed_and_restarted() {
        let supervisor = Supervisor::default();
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                let is_first = Cell::new(true);
                let (first, later) = ("kill -STOP $$", "exit 9");
                supervisor.run(|| shell(if is_first.take() { first } else { later }))
            });
            let pid = loop {
                if let Some(process) = &supervisor.state().process {
                    break process.pid.as_raw_nonzero().get() as u64;
                }
                std::thread::yield_now();
            };
            while !thread.is_finished() {
                let is_alive = false;
                supervisor.monitor(0, Session { pid, is_alive });
                std::thread::sleep(Duration::from_millis(10));
            }
            assert_eq!(thread.join().unwrap().unwrap().code, 9);
        });
    }
}
