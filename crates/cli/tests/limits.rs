//! Tests of members in restricted environments: a limited address space, or a file system without
//! locks.
use std::process::{Command, Output};

use crate::common::{
    Member, PLURIX, Scratch, after_shell_setup, assert_fails, json_of, server_args, stderr_text,
};

/// Returns a `plurix` command whose address space is limited to 1.6 GB.
fn with_address_limit(arguments: &str) -> Command {
    after_shell_setup("ulimit -v 1600000", arguments)
}

#[test]
fn team_runs_with_limited_address_space() {
    let line = "demo jacobi --side 100 --iterations 50 --stations 2 --json --timeout 60s";
    let run = json_of(with_address_limit(line));
    assert_eq!(run["verified"], true, "{run}");
    assert_eq!(run["failures"].as_array().map(Vec::len), Some(0), "{run}");
}

#[test]
fn station_out_of_address_space_fails_without_restart() {
    let (_server, address) = Member::temporary_server("--heap-bytes 1TiB");
    let parts = ["ulimit -v", "--heap-bytes"];
    let station = with_address_limit(&format!("station --join {address}"));
    assert_fails(&{ station }.output().unwrap(), 3, &parts);

    let mut command = with_address_limit("demo bank --heap-bytes 1TiB --timeout 60s");
    let run = command.output().unwrap();
    assert_fails(&run, 1, &parts);
    assert!(!stderr_text(&run).contains(" failed ("), "{run:?}");
}

/// Runs `plurix` with every `flock` call failing. Returns `None` if `strace` is unavailable.
fn without_locks(arguments: &str) -> Option<Output> {
    let mut command = Command::new("strace");
    let options = "-f -o/dev/null -etrace=flock -einject=flock:error=ENOSYS";
    command.args(options.split(' ')).arg(PLURIX);
    let output = command.args(arguments.split(' ')).output().ok();
    let output = output.filter(|output| !stderr_text(output).starts_with("strace:"));
    if output.is_none() {
        plurix_skip::skip("strace", "strace is missing or not permitted to trace");
    }
    output
}

#[test]
fn file_system_without_flock_is_rejected() {
    let heap = Scratch::heap();
    let line = format!("page-server --dir {heap} --listen unix:s");
    if let Some(output) = without_locks(&line) {
        let parts = ["does not support file locks", "flock", " at /"];
        assert_fails(&output, 1, &parts);
    }
    // The failed start does not block a later start with working locks.
    drop(Member::start_ready(&server_args(&heap)));
}
