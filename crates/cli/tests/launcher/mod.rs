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

use std::fs;
use std::path::Path;
use std::time::Duration;

use rustix::process::Pid;
use serde_json::Value;

use crate::common::{
    Logged, TestPath, all_processes, proc_file, set_mode, wait_for, wait_until, write_file,
};

/// Arguments for a Jacobi run that is small enough for a busy machine. Append the iteration count.
const JACOBI: &str = "jacobi --side 64 --json --iterations";

/// The number of iterations that take about `time`, judging by the summary of a `sample` run.
fn iterations_for(time: Duration, sample: &Value) -> u64 {
    let fact = |name: &str| sample["facts"][name].as_f64().unwrap();
    (fact("phases") * time.as_secs_f64() / fact("team_seconds")) as u64 + 1
}

/// Starts a job that is still in its first third on return, and returns its launcher and arguments.
/// The job is rerun with more iterations until it is long enough for this build and machine load.
fn start_long_job(start: impl Fn(&str) -> Logged) -> (Logged, String) {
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
