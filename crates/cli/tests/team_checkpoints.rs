//! Tests of the schedule of team checkpoints, the copy-on-write buffer, and preemption.

use rustix::process::Signal;
use serde_json::Value;

use crate::common::{
    Member, Scratch, assert_resumed, json, json_or_null, plurix, text, verified, wait_for,
};

/// Waits until the checkpoint timing of the team at `address` satisfies `condition`.
pub(crate) fn wait_for_timing(address: &str, condition: impl Fn(&Value) -> bool) -> Value {
    wait_for("the checkpoint timing of a team", || {
        let status = json_or_null(plurix(&format!("cluster status --join {address} --json")));
        let stations = status["stations"].as_array()?.iter();
        let mut timings = stations.map(|it| &it["stats"]["team"]["checkpoints"]);
        timings.find(|it| it.is_object() && condition(it)).cloned()
    })
}

#[test]
#[ignore = "slow"]
fn slow_full_buffer_does_not_change_the_result() {
    // Each station modifies 8 MB between two checkpoints.
    let line = "demo jacobi --side 1000 --iterations 300 --json --timeout 3min \
                --checkpoint-interval 10ms --checkpoint-buffer 1MiB --kill 2@300ms";
    for options in ["", "--model sequential", "--message-logging"] {
        verified(&format!("{line} {options}"));
    }
}

#[test]
#[ignore = "slow"]
fn slow_sigterm_takes_a_final_checkpoint_from_which_the_job_resumes() {
    let dir = Scratch::new();
    let address = format!("unix:{}", dir.join("socket"));
    let line = "demo jacobi --side 128 --iterations 60000 --no-verify --json";
    let heap = dir.join("heap");
    // With a 60-minute interval, only the checkpoint that SIGTERM triggers can save any work.
    let persistent = format!("{line} --dir {heap} --listen {address} --checkpoint-interval 60min");
    let run = Member::start(&persistent);
    let timing = wait_for_timing(&address, |_| true);
    assert_eq!(timing["interval_ms"], 3_600_000);
    run.assert_stops(Signal::TERM, 85);
    let [resumed, expected] = [&persistent, line].map(|it| json(&format!("{it} --stations 1")));
    assert_eq!(resumed["facts"]["checksum"], expected["facts"]["checksum"]);
    assert_resumed(&resumed);
}

#[test]
fn preempted_run_fails_if_its_final_backup_fails() {
    let dir = Scratch::new();
    let run = Member::start(&format!(
        "demo jacobi --side 64 --iterations 100000000 --dir {dir}/heap --backup-to /dev/null/backup"
    ));
    wait_for_timing(&format!("unix:{dir}/heap/socket"), |_| true);
    run.signal(Signal::TERM);
    run.assert_fails(1, &["final backup failed"]);
}

#[test]
fn automatic_interval_follows_the_cost_and_is_shown() {
    let dir = Scratch::new();
    let address = format!("unix:{}", dir.join("socket"));
    let run = Member::start(&format!(
        "demo jacobi --side 2000 --iterations 100000000 --listen {address} --checkpoint-overhead 1%"
    ));
    let timing = wait_for_timing(&address, |it| it["cost_ms"].as_u64() > Some(10));
    let interval_ms = timing["interval_ms"].as_u64().unwrap();
    assert_eq!(interval_ms / 125, timing["cost_ms"]);
    for command in ["cluster status", "cluster top --once"] {
        let shown = text(&format!("{command} --join {address}"));
        assert!(shown.contains("a failure now would lose"), "{shown}");
    }
    // Without --dir there is nothing to resume, so SIGTERM takes no checkpoint.
    assert_eq!(run.stop_with(Signal::TERM).0, Some(130));
}
