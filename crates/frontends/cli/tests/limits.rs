//! Tests of members in restricted environments: a limited address space, or a file system without
//! locks.
use std::process::{Command, Output};

use crate::common::{Member, PLURIX, assert_fails, json_of, server_args, stderr_text};

/// Returns a `plurix` command whose address space is limited to `kib` KiB.
fn with_address_limit(kib: u64, arguments: &str) -> Command {
    let mut command = Command::new("sh");
    let line = format!("ulimit -v {kib} && exec {PLURIX} {arguments}");
    command.args(["-c", &line]);
    command
}

#[test]
fn team_runs_with_limited_address_space() {
    let line = "run jacobi --side 100 --iterations 50 --stations 2 --json --timeout 60s";
    let run = json_of(with_address_limit(1_600_000, line));
    assert_eq!(run["verified"], true, "{run}");
    assert_eq!(run["failures"].as_array().map(Vec::len), Some(0), "{run}");
}

#[test]
fn station_out_of_address_space_fails_without_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (_server, address) = Member::server(&dir.path().join("heap"), "--heap-bytes 1TiB");
    let parts = ["ulimit -v", "--heap-bytes"];
    let station = with_address_limit(1_600_000, &format!("station --join {address}"));
    assert_fails(&{ station }.output().unwrap(), 3, &parts);

    let run = with_address_limit(1_600_000, "run bank --heap-bytes 1TiB --timeout 60s");
    let run = { run }.output().unwrap();
    assert_fails(&run, 1, &parts);
    assert!(
        !stderr_text(&run).contains(" failed ("),
        "{}",
        stderr_text(&run)
    );
}

/// Runs `plurix` with every `flock` call failing. Returns `None` if `strace` is unavailable.
fn without_locks(arguments: &str) -> Option<Output> {
    let mut command = Command::new("strace");
    command.args([
        "-f",
        "-o/dev/null",
        "-etrace=flock",
        "-einject=flock:error=ENOSYS",
    ]);
    let output = command.arg(PLURIX).args(arguments.split(' ')).output();
    let output = output
        .ok()
        .filter(|output| !stderr_text(output).starts_with("strace:"));
    if output.is_none() {
        plurix_skip::skip("strace", "strace is missing or not permitted to trace");
    }
    output
}

#[test]
fn file_system_without_flock_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let heap = dir.path().join("heap");
    let line = format!("page-server --dir {} --listen unix:s", heap.display());
    if let Some(output) = without_locks(&line) {
        assert_fails(
            &output,
            1,
            &["does not support file locks", "flock", " at /"],
        );
    }
    // The failed start does not block a later start with working locks.
    drop(Member::start_ready(&server_args(&heap)));
}
