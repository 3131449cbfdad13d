//! `plurix run` on several hosts: with a stand-in remote shell, a real `sshd`, and a real Slurm.

mod bootstrap;
mod crashes;
mod disk_loss;
#[cfg(target_arch = "x86_64")]
mod doctor;
#[cfg(target_arch = "x86_64")]
mod lease;
mod load;
mod resize;
mod shell;
mod slurm;
pub(crate) mod sshd;

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::NamedTempFile;

use crate::common::{
    KillOnDrop, TestPath, all_processes, proc_file, set_mode, wait_for, wait_until, write_file,
};

/// Arguments for a Jacobi run that is small enough for a busy machine. Append the iteration count.
const JACOBI: &str = "jacobi --side 64 --json --iterations";
/// Deadline for a run, including recovery from faults.
const RUN_TIMEOUT: Duration = Duration::from_secs(180);

/// A launcher process whose output can be read while it runs.
struct Launcher {
    child: KillOnDrop,
    output: NamedTempFile,
    log: NamedTempFile,
}

impl Launcher {
    fn spawn(mut command: Command) -> Self {
        let [output, log] = [(); 2].map(|()| NamedTempFile::new().unwrap());
        let append = |file: &NamedTempFile| File::options().append(true).open(file).unwrap();
        command.stdout(append(&output)).stderr(append(&log));
        let child = KillOnDrop(command.spawn().unwrap());
        Self { child, output, log }
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    fn has_exited(&mut self) -> bool {
        self.child.0.try_wait().unwrap().is_some()
    }

    #[track_caller]
    fn wait_for_log(&mut self, text: &str) {
        wait_until(text, || {
            let has_exited = self.has_exited();
            let log = self.log();
            assert!(log.contains(text) || !has_exited, "no '{text}' in: {log}");
            log.contains(text)
        });
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child.0), signal).unwrap();
    }

    /// Waits for the exit code, which is `None` after a signal.
    #[track_caller]
    fn wait(&mut self) -> Option<i32> {
        let deadline = Instant::now() + RUN_TIMEOUT;
        loop {
            if let Some(status) = self.child.0.try_wait().unwrap() {
                return status.code();
            }
            assert!(Instant::now() < deadline, "timed out: {}", self.log());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Waits for the exit `code`, and returns the log.
    #[track_caller]
    fn assert_exits(&mut self, code: i32) -> String {
        assert_eq!(self.wait(), Some(code), "{}", self.log());
        self.log()
    }

    /// Sends `signal`, and waits for the exit `code`.
    #[track_caller]
    fn assert_stops(&mut self, signal: Signal, code: i32) {
        self.signal(signal);
        self.assert_exits(code);
    }

    /// Waits for a verified result, and returns the summary.
    #[track_caller]
    fn summary(&mut self) -> Value {
        self.assert_exits(0);
        let summary: Value = serde_json::from_slice(&fs::read(&self.output).unwrap()).unwrap();
        assert_eq!(summary["verified"], true, "{summary}");
        summary
    }
}

/// The number of iterations that take about `time`, judging by the summary of a `sample` run.
fn iterations_for(time: Duration, sample: &Value) -> u64 {
    let fact = |name: &str| sample["facts"][name].as_f64().unwrap();
    (fact("phases") * time.as_secs_f64() / fact("team_seconds")) as u64 + 1
}

/// Starts a job that is still in its first third on return, and returns its launcher and arguments.
/// The job is rerun with more iterations until it is long enough for this build and machine load.
fn start_long_job(start: impl Fn(&str) -> Launcher) -> (Launcher, String) {
    let mut iterations = 400;
    loop {
        let arguments = format!("--dir job{iterations} {JACOBI} {iterations}");
        let mut run = start(&arguments);
        let done = wait_for("progress", || {
            if run.has_exited() {
                return Some(iterations);
            }
            let log = run.log();
            let (before, _) = log.rsplit_once(" phases,")?;
            let (done, _) = before.rsplit_once(' ')?.1.split_once('/')?;
            done.parse().ok().filter(|done| *done > 0)
        });
        if 3 * done < iterations {
            return (run, arguments);
        }
        iterations = iterations_for(Duration::from_secs(4), &run.summary()).max(2 * iterations);
    }
}

/// Creates an executable shell script.
pub(crate) fn script(dir: &Path, name: &str, body: &str) -> TestPath {
    let path = write_file(dir, name, format!("#!/bin/sh\n{body}\n").as_bytes());
    set_mode(&path, 0o755);
    path
}

/// `PATH`, preceded by `dir`.
fn path_with(dir: &Path) -> String {
    format!("{}:{}", dir.display(), std::env::var("PATH").unwrap())
}

/// Reads a file in `/proc/PID` that holds NUL-separated words.
fn words_of(pid: Pid, name: &str) -> Vec<String> {
    let text = proc_file(pid, name);
    text.split('\0').map(str::to_owned).collect()
}

/// The `plurix` processes whose `TMPDIR` is `dir`, with their command lines.
fn processes_using(dir: &Path) -> Vec<(Pid, Vec<String>)> {
    let variable = format!("TMPDIR={}", dir.display());
    let ours = all_processes().filter(|pid| proc_file(*pid, "comm") == "plurix\n");
    let ours = ours.filter(|pid| words_of(*pid, "environ").contains(&variable));
    ours.map(|pid| (pid, words_of(pid, "cmdline"))).collect()
}

/// Waits until no process uses the temporary directory `dir`, which must then be empty.
#[track_caller]
fn assert_clean(dir: &Path) {
    wait_until("all processes to exit", || processes_using(dir).is_empty());
    let files: Vec<_> = fs::read_dir(dir).unwrap().collect();
    assert!(files.is_empty(), "{files:?}");
}
