//! Jacobi's method as a Rust team of two stations, under each consistency model.

use std::time::Duration;

use plurix::team::CheckpointPolicy;
use plurix_apps::Report;
use plurix_apps::team::Placement;
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use super::cluster::{Cluster, Outage};
use crate::common::workload::{Workload, parse_app};
use crate::common::{
    Member, Scratch, concurrently, find_member, json_or_null, plurix, wait_for, wait_until,
};

/// The options for each consistency model, and for message logging.
const MODELS: [&str; 4] = [
    "--model weak",
    "--model sequential",
    "--model transactional",
    "--model weak --message-logging",
];

/// Iteration counts to try, until a run is still in progress when the fault is injected.
const ITERATIONS: [u64; 5] = [200, 1_000, 5_000, 25_000, 125_000];

/// Runs a team, starts `fault` in the middle of it, and then calls `recover`. The result is
/// compared with that of a serial run.
fn run_team(
    options: &str,
    fault: impl Fn(&mut Cluster),
    recover: impl Fn(&mut Cluster),
) -> Option<Report> {
    for iterations in ITERATIONS {
        let mut cluster = Cluster::start(1)?;
        let placement = Placement {
            checkpoints: Some(CheckpointPolicy::every(Duration::from_millis(20))),
            ..Placement::new(2)
        };
        let line = format!("jacobi --side 64 --iterations {iterations} {options}");
        let app = parse_app(&line, placement);
        let secret = cluster.network.dir().join("authority/secret");
        let mut program = Workload::start(app, &cluster.unix_address(), Some(&secret));
        wait_until("the first phases", || program.progress().done > 0);
        let mut is_running = || {
            let progress = program.progress();
            progress.done + 1 < progress.total
        };
        if !is_running() {
            continue;
        }
        fault(&mut cluster);
        if is_running() {
            recover(&mut cluster);
            return Some(program.finish());
        }
    }
    panic!("every run ended before the fault");
}

fn restarts(report: &Report) -> u64 {
    report.fact("team_restarts").as_u64().unwrap()
}

fn host_returns_after(outage: Outage) {
    concurrently(MODELS, |model| {
        let victim = |cluster: &Cluster| cluster.workers()[1];
        let fault = |cluster: &mut Cluster| {
            cluster.begin_outage(outage, victim(cluster));
            cluster.wait_for_removal(victim(cluster));
        };
        // End the outage just as the replacement starts, so that the removed station resumes with
        // its stale connections while the team computes.
        run_team(model, fault, |cluster| {
            cluster.start_spare();
            cluster.end_outage(outage, victim(cluster));
        });
    });
}

#[test]
#[ignore = "slow"]
fn slow_a_paused_host_that_returns_is_fenced_from_a_team() {
    host_returns_after(Outage::Pause);
}

#[test]
#[ignore = "slow"]
fn slow_a_partitioned_host_that_returns_is_fenced_from_a_team() {
    host_returns_after(Outage::Partition);
}

#[test]
fn a_team_continues_on_a_spare_after_a_host_crashes() {
    concurrently(MODELS, |model| {
        let fault = |cluster: &mut Cluster| cluster.network.crash(cluster.workers()[0]);
        run_team(model, fault, Cluster::start_spare);
    });
}

#[test]
fn a_suspended_team_continues_without_recovery() {
    let report = run_team(MODELS[0], |cluster| cluster.suspend(), |_| {});
    assert_eq!(report.as_ref().map_or(0, restarts), 0, "{report:?}");
}

/// Runs `plurix demo jacobi` and stops one station permanently. Returns whether the run was still
/// in progress at that time.
fn run_with_a_stopped_station(side: u64, iterations: u64) -> bool {
    let dir = Scratch::new();
    let mut run = Member::start(&format!(
        "demo jacobi --side {side} --iterations {iterations} --stations 2 --dir {dir} --json"
    ));
    let is_running = wait_for("the first phases", || {
        let top = plurix(&format!("cluster top unix:{dir}/socket --json --once"));
        let is_running = json_or_null(top)["teams"][0]["state"] == "running";
        (is_running || run.has_exited()).then_some(is_running)
    });
    let Some(pid) = find_member(run.pid(), "--station=2").filter(|_| is_running) else {
        return false;
    };
    let _ = kill_process(pid, Signal::STOP);
    let summary: Value = serde_json::from_str(&run.wait_with_output().0).unwrap();
    assert_eq!(summary["verified"], true, "{summary}");
    let is_replaced = summary["failures"][0]["member"] == "station 2";
    is_replaced && summary["facts"]["team_restarts"].as_u64() > Some(0)
}

#[test]
fn plurix_run_replaces_a_stopped_station() {
    let mut iterations = ITERATIONS.into_iter();
    assert!(iterations.any(|iterations| run_with_a_stopped_station(200, iterations)));
}

#[test]
#[ignore = "takes half a minute"]
fn plurix_run_replaces_a_stopped_station_in_a_large_run() {
    assert!(run_with_a_stopped_station(1_500, 5_000));
}
