//! The time for which a program stands still after its host has failed silently.
//!
//! The three hosts are groups of processes on this machine, which a substitute for `ssh` marks with
//! an environment variable. A host fails by suspending all of its processes, so that no connection
//! is closed.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::{Workload, process_tree, time_of_day};
use crate::measurement::{Measurement, Target, format_number, median};
use crate::timing::{Plan, repeat};

const FAILURE_TIMEOUT: Duration = Duration::from_secs(2);
const HOSTS: [&str; 3] = ["a", "b", "c"];
const REMOTE_SHELL: &str = r#"#!/bin/sh
export BENCHMARK_HOST="$(dirname "$0")/$1"
shift
exec "$@"
"#;

/// The processes of a failed host. They are killed on drop.
struct FailedHost(Vec<Pid>);

impl FailedHost {
    /// Suspends the host that runs `workload`.
    fn suspend_host_of(workload: &Workload) -> Result<Self> {
        let is_workload = |pid: &u32| {
            fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|it| it == "workload\n")
        };
        let mut hosts = HOSTS.into_iter().map(|host| processes_on(workload, host));
        let processes = hosts.find(|processes| processes.iter().any(is_workload));
        let processes = processes.context("no host runs the workload")?.into_iter();
        let host = Self(Vec::from_iter(
            processes.filter_map(|it| Pid::from_raw(it as i32)),
        ));
        host.signal(Signal::STOP);
        Ok(host)
    }

    fn signal(&self, signal: Signal) {
        for pid in &self.0 {
            // The process may have exited.
            let _ = kill_process(*pid, signal);
        }
    }
}

impl Drop for FailedHost {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// Returns the processes that the remote shell has started for `host`, with their descendants.
fn processes_on(workload: &Workload, host: &str) -> Vec<u32> {
    let directory = workload.directory.path().display();
    let variable = format!("BENCHMARK_HOST={directory}/{host}");
    let is_marked = |pid: &u32| {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        let mut variables = environment.split(|byte| *byte == 0);
        variables.any(|it| it == variable.as_bytes())
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    all.filter(is_marked).flat_map(process_tree).collect()
}

/// Returns the milliseconds beyond the failure timeout until a workload of `mebibytes` computes
/// again, and until it has completed a pass over its memory. The first can be negative, because the
/// timeout starts with the host's last message.
fn lose_host(mebibytes: u32) -> Result<(f64, f64)> {
    let workload = Workload::compile()?;
    let shell = workload.directory.path().join("ssh");
    fs::write(&shell, REMOTE_SHELL)?;
    fs::set_permissions(&shell, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    let options = format!(
        "--dir job --checkpoint-interval 1h --hosts {} --ssh {} --failure-timeout {}s",
        HOSTS.join(","),
        shell.display(),
        FAILURE_TIMEOUT.as_secs()
    );
    let arguments = format!("{mebibytes} 5 1 {}", u32::MAX);
    let mut run = workload.start_ready(Some(&options), &arguments)?;
    let mut checkpoint = Command::new(&workload.plurix);
    checkpoint.args(["checkpoint", "job"]);
    let output = checkpoint.current_dir(&workload.directory).output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "no checkpoint: {errors}");

    let _host = FailedHost::suspend_host_of(&workload)?;
    let detectable_at = time_of_day()? + FAILURE_TIMEOUT.as_secs_f64();
    let mut until = |word| {
        let time = run.next(word).context("the workload was not restored")?[0];
        anyhow::Ok((time - detectable_at) * 1e3)
    };
    Ok((until("restored")?, until("pass")?))
}

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let mebibytes = plan.scale.choose(16, 2048, 2048);
    let rounds = repeat(plan.required_pairs, || lose_host(mebibytes))?;
    let description = format!(
        "from the silent loss of one of three hosts until its program of {mebibytes} MiB computes \
         again, beyond the failure timeout; a pass over all its memory completes after {} ms",
        format_number(median(rounds.iter().map(|it| it.1)))
    );
    let times = rounds.iter().map(|it| it.0).collect();
    Ok(vec![
        Measurement::new("executable-host-loss", description, "ms", times)
            .requirement(Target::ValueAtMost(1000.0))
            .goal(Target::ValueAtMost(250.0)),
    ])
}
