//! The checks of `plurix doctor` that run on each host.
//!
//! A *station* is a compute process of a job, and a *team* is a group of stations that share pages.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};

use super::{Check, Status, test_jobs};
use crate::hosts::addresses::{Endpoint, round_trips};
use crate::hosts::ssh::OWN_EXECUTABLE;
use crate::job::mixed_cpus::{self, Cpu};

/// Recommended hard limit of open files. Plurix raises its soft limit automatically.
const OPEN_FILES_MIN: u64 = 4096;

/// What a host has found out about itself.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Findings {
    pub(super) checks: Vec<Check>,
    pub(super) cpu: Cpu,
    /// The kernel release and the CPU model.
    pub(super) platform: String,
    /// A checkpoint of the test program, if this host has taken and restored one.
    pub(super) checkpoint: Option<Vec<u8>>,
    /// The round-trip time to each endpoint that it has reached.
    pub(super) round_trips: Vec<Option<Duration>>,
    /// The host's time at the start and the end of the examination.
    pub(super) times: [SystemTime; 2],
}

/// Runs the checks of `plurix doctor` on this host: probes the kernel's features and the resource
/// limits, runs small test jobs, and measures the connections to the other hosts' `endpoints`.
pub(crate) fn examine(endpoints: &[Endpoint]) -> std::io::Result<Findings> {
    let start = SystemTime::now();
    let mut checks = probe_in_child_process()?;
    checks.extend(limits());
    checks.push(Check::of("team", &test_jobs::team()));

    let mut checkpoint = None;
    // Only x86-64 can checkpoint unmodified executables.
    if cfg!(target_arch = "x86_64") {
        let verified = take_and_verify_checkpoint();
        checks.push(Check::of("checkpoint and restore", &verified));
        checkpoint = verified.ok();
        // Running threads on two stations depends on the checks above, so it would only repeat
        // their failure.
        if checks.iter().all(|it| it.status != Status::Failed) {
            checks.push(Check::of("distributed threads", &test_jobs::distribute()));
        }
    }
    Ok(Findings {
        checks,
        cpu: mixed_cpus::of_host(),
        platform: platform(),
        checkpoint,
        round_trips: round_trips(endpoints)?,
        times: [start, SystemTime::now()],
    })
}

/// Runs [`probe`] in a process of its own, because it enters namespaces and installs filters.
fn probe_in_child_process() -> std::io::Result<Vec<Check>> {
    let mut command = Command::new(OWN_EXECUTABLE);
    command.arg0("plurix").args(["doctor", "--probe"]);
    let output = command.stdin(Stdio::null()).output()?;
    Ok(serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
        let text = format!(
            "the test process has failed ({}); run 'plurix doctor --probe' there to see why",
            output.status
        );
        vec![Check::new("kernel", Status::Failed, text)]
    }))
}

/// Returns a checkpoint of the test program, if this host can resume from it. The launcher later
/// has other hosts resume from it too.
fn take_and_verify_checkpoint() -> crate::Result<Vec<u8>> {
    let checkpoint = test_jobs::checkpoint()?;
    test_jobs::resume(&checkpoint)?;
    Ok(checkpoint)
}

/// Checks that this host can resume from a `checkpoint` of the host `origin`.
pub(crate) fn check_resume(origin: &str, checkpoint: &[u8]) -> Check {
    Check::of(
        &format!("resume from {origin}"),
        &test_jobs::resume(checkpoint),
    )
}

fn platform() -> String {
    let [release, cpus] = ["/proc/sys/kernel/osrelease", "/proc/cpuinfo"]
        .map(|it| std::fs::read_to_string(it).unwrap_or_default());
    let mut lines = cpus.lines();
    let model = lines.find_map(|it| it.strip_prefix("model name\t: "));
    let model = model.unwrap_or("unknown CPU");
    format!("Linux {}, {model}", release.trim())
}

/// Tries the kernel's features in this process, which must exit afterwards.
#[cfg(target_arch = "x86_64")]
pub fn probe() -> Vec<Check> {
    let probes = plurix_companion::probe_host().into_iter();
    Vec::from_iter(probes.map(|it| match it.problem {
        None => Check::new(it.name, Status::Ok, ""),
        Some(problem) if it.is_required => Check::new(it.name, Status::Failed, problem),
        Some(problem) => Check::new(it.name, Status::Warning, problem),
    }))
}

/// Reports that this architecture cannot run unmodified executables.
#[cfg(not(target_arch = "x86_64"))]
pub fn probe() -> Vec<Check> {
    let text = "unmodified executables run only on x86-64; only Rust jobs can use this host";
    vec![Check::new("architecture", Status::Warning, text)]
}

/// Checks the resource limits that a large or distributed job can exceed.
fn limits() -> [Check; 3] {
    // Fails if `resource` has any soft limit. `option` is the flag of `ulimit` that lifts it.
    let require_unlimited = |name, resource, option| match getrlimit(resource).current {
        None => Check::new(name, Status::Ok, "unlimited"),
        Some(bytes) => {
            let text = format!(
                "limited to {bytes} bytes, so a program's threads cannot run on several stations; \
                 use 'ulimit {option} unlimited'"
            );
            Check::new(name, Status::Failed, text)
        }
    };

    // Only the hard limit of open files matters, because Plurix raises its soft limit itself.
    let files_max = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    let open_files = if files_max < OPEN_FILES_MIN {
        let text = format!(
            "limited to {files_max}, which a large job can exceed; raise 'ulimit -Hn' to \
             {OPEN_FILES_MIN} or more (nofile in /etc/security/limits.conf)"
        );
        Check::new("open files", Status::Warning, text)
    } else {
        Check::new("open files", Status::Ok, files_max.to_string())
    };
    [
        open_files,
        require_unlimited("address space", Resource::As, "-v"),
        require_unlimited("file size", Resource::Fsize, "-f"),
    ]
}
