//! A background process whose output can be read while it runs.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{KillOnDrop, wait_until};

/// Deadline for a run, including recovery from faults.
const RUN_TIMEOUT: Duration = Duration::from_secs(180);

/// A process that writes to files, and is killed on drop. The files have no names, so a job's
/// output passes through the heap, whichever user runs the tests.
pub(crate) struct Logged {
    child: KillOnDrop,
    output: File,
    log: File,
}

fn path_of(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

impl Logged {
    pub(crate) fn spawn(mut command: Command) -> Self {
        let [output, log] = [(); 2].map(|()| tempfile::tempfile().unwrap());
        let append = |file| File::options().append(true).open(path_of(file)).unwrap();
        command.stdout(append(&output)).stderr(append(&log));
        let child = KillOnDrop(command.spawn().unwrap());
        Self { child, output, log }
    }

    /// Returns the standard output so far.
    pub(crate) fn output(&self) -> Vec<u8> {
        fs::read(path_of(&self.output)).unwrap()
    }

    /// Returns the size of the standard output, which shows whether the process makes progress.
    pub(crate) fn printed(&self) -> u64 {
        self.output.metadata().unwrap().len()
    }

    /// Returns the standard error so far.
    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(path_of(&self.log)).unwrap()).into_owned()
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(&self.child.0)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.child.0.try_wait().unwrap().is_some()
    }

    /// Waits for `text` on standard error. New output restarts the timeout.
    #[track_caller]
    pub(crate) fn wait_for_log(&mut self, text: &str) {
        while !self.log().contains(text) {
            let before = self.printed();
            wait_until(text, || {
                let (has_exited, log) = (self.has_exited(), self.log());
                assert!(log.contains(text) || !has_exited, "no '{text}' in: {log}");
                log.contains(text) || self.printed() > before
            });
        }
    }

    /// Waits for the exit code, which is `None` after a signal. New output restarts the timeout,
    /// because a traced program that makes many system calls is slow on an overloaded machine.
    #[track_caller]
    pub(crate) fn wait(&mut self) -> Option<i32> {
        let (mut printed, mut printed_at) = (0, Instant::now());
        while !self.has_exited() {
            if self.printed() > printed {
                (printed, printed_at) = (self.printed(), Instant::now());
            }
            assert!(printed_at.elapsed() < RUN_TIMEOUT, "timed out");
            std::thread::sleep(Duration::from_millis(5));
        }
        self.child.0.wait().unwrap().code()
    }

    /// Waits for the exit `code`, and returns the log.
    #[track_caller]
    pub(crate) fn assert_exits(&mut self, code: i32) -> String {
        assert_eq!(self.wait(), Some(code));
        self.log()
    }

    /// Sends `signal`, and waits for the exit `code`.
    #[track_caller]
    pub(crate) fn assert_stops(&mut self, signal: Signal, code: i32) {
        self.signal(signal);
        self.assert_exits(code);
    }

    /// Waits for a verified result, and returns the summary.
    #[track_caller]
    pub(crate) fn summary(&mut self) -> Value {
        self.assert_exits(0);
        let summary: Value = serde_json::from_slice(&self.output()).unwrap();
        assert_eq!(summary["verified"], true, "{summary}");
        summary
    }
}

impl Drop for Logged {
    /// Prints the log of a failed test, since a timeout does not show its cause.
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("standard error of process {}:\n{}", self.pid(), self.log());
        }
    }
}
