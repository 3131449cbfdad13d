//! Tests of `plurix run` with team apps: real processes under weak consistency, with stations
//! killed mid-run.
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use crate::common::{
    Logged, Scratch, assert_fails, find_member, items, json, output, plurix, verified,
};

/// Runs `app` once with each of the `options`, and compares its result with that on one station.
/// Returns the summaries.
fn assert_unchanged<const N: usize>(app: &str, options: [&str; N]) -> [Value; N] {
    let run = |options: &str| verified(&format!("demo {app} --json --timeout 60s {options}"));
    let expected = run("--stations 1");
    options.map(|options| {
        let run = run(options);
        assert_eq!(run["facts"]["checksum"], expected["facts"]["checksum"]);
        run
    })
}

#[test]
#[ignore = "slow"]
fn slow_results_are_unchanged_by_station_failures() {
    let kills = [
        "--stations 2 --kill 1@100ms",
        "--stations 2 --kill 2@100ms --kill server@50ms",
        "--stations 2 --threads 2 --kill 1@80ms --kill 2@160ms",
        "--stations 3 --kill 2@50ms --kill 3@100ms",
    ];
    let runs = assert_unchanged("jacobi --side 400 --iterations 3000", kills);
    assert!(runs.iter().all(|it| items(&it["failures"]).count() > 0));
    let has_restarted = |run: &Value| run["facts"]["team_restarts"].as_u64() > Some(0);
    assert!(runs.iter().any(has_restarted), "no kill hit a running team");

    let kills = [
        "--stations 2",
        "--stations 2 --kill 1@20ms --kill 2@60ms",
        "--stations 2 --threads 2 --kill 2@40ms",
    ];
    assert_unchanged("sor --side 300 --iterations 800", kills);
    assert_unchanged("matmul --side 700", kills);
    assert_unchanged("tsp --cities 14", kills);
}

#[test]
fn a_station_runs_more_than_64_workers() {
    let run = verified("demo jacobi --side 200 --iterations 3 --stations 2 --threads 70 --json");
    assert_eq!(run["facts"]["workers"], 140);
}

#[test]
#[ignore = "slow"]
fn slow_team_of_128_stations_resumes_from_a_checkpoint() {
    let mut run = Logged::spawn(plurix(
        "demo jacobi --stations 128 --side 512 --iterations 300 --checkpoint-interval 1s --json \
         --log plurix::team=debug",
    ));
    // Only a checkpoint that has ended successfully is logged with a commit number.
    run.wait_for_log(" commit=");
    let station = find_member(run.pid(), "--station=77");
    kill_process(station.unwrap(), Signal::KILL).unwrap();
    let facts = &run.summary()["facts"];
    assert!(facts["first_phase"].as_u64() > Some(0), "{facts}");
}

#[test]
#[ignore = "slow"]
fn slow_jacobi_resumes_from_last_checkpoint() {
    let line = "demo jacobi --side 400 --iterations 1500 --json --timeout 3min";
    let expected = json(&format!("{line} --stations 1 --checkpoint none"));
    assert_eq!(expected["facts"]["checkpoints"], 0);
    let resumes = |extra_args: &str| {
        let command = format!("{line} --team-checkpoint-interval 20ms {extra_args}");
        let run = verified(&command);
        let found = &run["facts"]["checksum"];
        assert_eq!(found, &expected["facts"]["checksum"], "{extra_args}: {run}");
        let failures = run["failures"].as_array().unwrap();
        let shrinks = extra_args.ends_with("--on-failure shrink");
        let is_replaced = |it: &Value| !it["ready_after_ms"].is_null();
        // A station is replaced if it fails before the team has formed.
        let is_resumed = run["facts"]["first_phase"].as_u64() > Some(0);
        let has_shrunk = !failures.last().is_some_and(is_replaced);
        assert!(!shrinks || !is_resumed || has_shrunk, "{extra_args}: {run}");
        is_resumed
    };
    for extra_args in [
        "--stations 2 --kill 1@200ms",
        "--stations 2 --kill 2@200ms --kill server@100ms --checkpoint-interval 20ms",
        "--stations 3 --kill 1@150ms --kill 3@250ms --on-failure shrink",
        "--stations 2 --threads 2 --kill 2@200ms --on-failure shrink",
        "--stations 2 --kill 2@0ms --on-failure shrink",
    ] {
        resumes(extra_args);
    }
    // A run with blocking checkpoints outlasts several of them on any disk, so one of these kills
    // comes after the first checkpoint and before the end.
    let blocking = |ms| format!("--stations 2 --kill 2@{ms}ms --checkpoint blocking");
    let kills = [150, 75, 300, 600, 1200, 2400, 4800, 9600].map(blocking);
    let is_resumed = kills.iter().any(|it| resumes(it));
    assert!(is_resumed, "no team lost a station after a checkpoint");
}

#[test]
#[ignore = "slow"]
fn slow_timed_out_run_resumes_from_last_checkpoint() {
    let dir = Scratch::new();
    // Retry with a longer run if a run finishes, or takes no checkpoint, before its timeout.
    for (iterations, ms) in [
        (8_000, 700),
        (16_000, 1_500),
        (48_000, 4_000),
        (200_000, 12_000),
    ] {
        let line = format!("demo jacobi --side 400 --iterations {iterations} --no-verify --json");
        let heap = dir.join(iterations.to_string());
        let persistent = format!("{line} --checkpoint-interval 20ms --dir {heap}");
        let first = output(&format!("{persistent} --timeout {ms}ms"));
        if first.status.success() {
            continue;
        }
        let (run, expected) = (json(&persistent), json(&format!("{line} --stations 1")));
        assert_eq!(run["facts"]["checksum"], expected["facts"]["checksum"]);
        if run["facts"]["first_phase"].as_u64() > Some(0) {
            return;
        }
    }
    panic!("no run resumed from a checkpoint");
}

#[test]
fn rerun_of_finished_job_reports_stored_result() {
    let heap = Scratch::heap();
    let line = format!("demo radix --count 10000 --no-verify --dir {heap} --stations 2 --json");
    let (first, again) = (json(&line), json(&line));
    assert_eq!(first["verified"], true);
    assert_eq!(first["facts"], again["facts"]);
    let larger = json(&line.replace("--stations 2", "--stations 3"));
    assert_eq!(first["facts"], larger["facts"]);
    let other = output(&format!("{line} --model sequential"));
    assert_fails(&other, 1, &["radix", "different"]);
}
