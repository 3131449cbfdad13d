//! Tests of resuming a job with another number of stations and other checkpoint options.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;

use rustix::process::{Pid, Signal};
use serde_json::Value;

use crate::common::job::{stencil, stencil_output};
use crate::common::signals::{process_tree, signal_all};
use crate::common::{
    KillOnDrop, Member, Scratch, assert_contains, assert_resumed, assert_succeeds, concurrently,
    fails, json, members_of, output, plurix, stderr_text, succeeds, wait_for, wait_until,
    write_file,
};
use crate::team_checkpoints::wait_for_timing;

const JACOBI: &str = "demo jacobi --side 100 --no-verify --json --timeout 3min --iterations";

/// Returns the number of phases that the team at `address` has completed, or `None` if it is not
/// running on exactly `size` stations. The job may finish, and its page server exit, at any moment.
fn phases(address: &str, size: usize) -> Option<u64> {
    let mut options = plurix::Options::default();
    options.observer = true;
    let mut station = plurix::Station::join(&address.parse().unwrap(), options).ok()?;
    let team = station.transaction(|tx| plurix::team::statistics(tx, "jacobi"));
    let stations = team.ok()??.stations;
    let samples = stations.iter().map(|it| it.sample.filter(|_| it.is_alive));
    let phases = samples.map(|sample| sample.map_or(0, |it| it.phases - it.first_phase));
    phases.min().filter(|_| stations.len() == size)
}

/// Runs Jacobi on 3, 1, 2 and then 4 stations. Returns `None` if it finished before the last run.
fn run_in_stages(line: &str) -> Option<Value> {
    let dir = Scratch::new();
    let address = format!("unix:{}", dir.join("socket"));
    let line = format!("{line} --dir {} --listen {address}", dir.join("heap"));
    for (stations, signal) in [(3, Signal::TERM), (1, Signal::KILL), (2, Signal::TERM)] {
        let mut run = Member::start(&format!("{line} --stations {stations}"));
        wait_until("progress on all stations", || {
            let is_up = || succeeds(&format!("cluster status --join {address}"));
            run.has_exited() || (is_up() && phases(&address, stations).is_some_and(|it| it > 0))
        });
        let members = members_of(run.pid());
        if !run.has_exited() {
            run.signal(signal);
        }
        let (code, errors) = run.wait();
        assert_ne!(code, Some(1), "{errors}");
        if code == Some(0) {
            return None;
        }
        wait_for_exit(&members);
    }
    let last = output(&format!("{line} --stations 4"));
    let errors = stderr_text(&last);
    assert!(last.status.success(), "{errors}");
    if errors.contains("already finished") {
        return None;
    }
    assert_contains(&errors, "with 3 workers on 3 stations");
    fails(&format!("{line} --threads 2"), 1, &["--threads", "has 3"]);
    Some(serde_json::from_slice(&last.stdout).unwrap())
}

/// Waits until the members of a killed run have exited and released the data directory.
fn wait_for_exit(members: &[(Pid, String)]) {
    let is_running = |pid: Pid| Path::new(&format!("/proc/{}/exe", pid.as_raw_nonzero())).exists();
    wait_until("the members to exit", || {
        members.iter().all(|(pid, _)| !is_running(*pid))
    });
}

#[test]
#[ignore = "slow"]
fn slow_a_team_resumes_on_any_number_of_stations() {
    let cases = [
        "--message-logging",
        "--model sequential --on-failure shrink",
        "--model transactional",
    ];
    concurrently(cases, |options| {
        // Start over with more iterations if this machine finishes the job too early.
        let mut lengths = std::iter::successors(Some(2000), |it| Some(it * 3));
        let run = |length| run_in_stages(&format!("{JACOBI} {length} {options}"));
        let (length, resumed) = lengths.find_map(|it| Some((it, run(it)?))).unwrap();
        let expected = json(&format!("{JACOBI} {length} --stations 1"));
        assert_eq!(resumed["facts"]["checksum"], expected["facts"]["checksum"]);
        assert_eq!(resumed["facts"]["workers"], 3);
        assert_resumed(&resumed);
    });
}

#[test]
fn a_resumed_team_uses_the_new_checkpoint_options() {
    let dir = Scratch::new();
    let address = format!("unix:{}", dir.join("socket"));
    let heap = dir.join("heap");
    for minutes in [60, 7] {
        let run = Member::start(&format!(
            "{JACOBI} 100000000 --dir {heap} --listen {address} --checkpoint-interval {minutes}min"
        ));
        let timing = wait_for_timing(&address, |_| true);
        assert_eq!(timing["interval_ms"], minutes * 60_000);
        run.stop_with(Signal::INT);
    }
}

#[test]
#[ignore = "slow"]
fn slow_a_preempted_executable_resumes_on_other_stations_and_prints_each_line_once() {
    let dir = Scratch::new();
    let (program, expected) = (stencil(&dir, 1500, 50), stencil_output(1500));
    let printed = write_file(&dir, "printed", b"");
    let line = |options: &str| format!("run --dir {dir}/heap --timeout 3min {options} {program}");
    let command = |options: &str| {
        let mut command = plurix(&line(options));
        command.stdout(File::options().append(true).open(&*printed).unwrap());
        command
    };
    let length = || fs::metadata(&*printed).unwrap().len();
    let preempt = |options: &str, is_ready: &dyn Fn()| {
        let mut run = KillOnDrop(command(options).stderr(Stdio::null()).spawn().unwrap());
        is_ready();
        signal_all(&process_tree(Pid::from_child(&run.0)), Signal::TERM);
        let status = wait_for("the final checkpoint", || run.0.try_wait().unwrap());
        assert_eq!(status.code(), Some(85));
    };
    let slow = write_file(&dir, "slow", b"");
    preempt("--stations 3 --checkpoint-interval 100ms", &|| {
        wait_until("output", || length() > 0);
    });
    write_file(&dir, "checkpointed", b"");
    fails(&line("--workers 2"), 1, &["workers"]);
    let address = format!("unix:{}", dir.join("socket"));
    let options =
        format!("--stations 4 --checkpoint-interval 7min --server-option listen={address}");
    preempt(&options, &|| {
        let timing = wait_for_timing(&address, |_| true);
        assert_eq!(timing["interval_ms"], 420_000);
    });
    fs::remove_file(&*slow).unwrap();
    let last = assert_succeeds(&mut command("--stations 2"));
    assert_contains(&stderr_text(&last), "with 3 workers on 2 stations");
    assert_eq!(fs::read_to_string(&*printed).unwrap(), expected);
    let again = output(&line("--stations 1"));
    assert_eq!(String::from_utf8(again.stdout).unwrap(), expected);
}
