//! Tests of `plurix cluster top` against real processes, with a running team, a finished team and
//! no team.
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{
    Member, Scratch, assert_contains, fails, json, output, plurix, status_json, text, verified,
    wait_for, wait_until,
};

/// Returns the totals of each station of the first team, once all stations have reported.
fn totals(overview: &Value) -> Option<Vec<Value>> {
    let stations = overview["teams"][0]["stations"].as_array()?.iter();
    let totals = stations.map(|station| station["total"].clone());
    let totals: Vec<_> = totals.collect();
    let all_reported = !totals.is_empty() && totals.iter().all(Value::is_object);
    all_reported.then_some(totals)
}

#[test]
fn running_team_counters_increase() {
    let heap = Scratch::heap();
    // This job runs until the test ends.
    let line = format!(
        "demo jacobi --side 300 --iterations 100000000 --stations 2 --threads 2 --no-verify --dir {heap}"
    );
    let run = Member::start(&line);
    let poll = || {
        let output = output(&format!("cluster top unix:{heap}/socket --once --json"));
        // The page server may not be listening yet.
        let overview: Value = serde_json::from_slice(&output.stdout).ok()?;
        Some((totals(&overview)?, overview))
    };
    let (first, overview) = wait_for("station statistics", poll);
    let team = &overview["teams"][0];
    assert_eq!(team["name"], "jacobi", "{overview}");
    assert_eq!(team["state"], "running", "{overview}");
    assert_eq!(team["workers"], 4, "{overview}");
    let share = team["recent"]["wait_fraction"].as_f64().unwrap();
    assert!((0.0..=1.0).contains(&share), "{overview}");
    let share = team["imbalance"].as_f64().unwrap();
    assert!((0.0..=1.0).contains(&share), "{overview}");
    assert_eq!(first.len(), 2);
    // Compare sums, because a single station may fetch nothing.
    let sum = |totals: &[Value], field: &str| {
        let counts = totals.iter().map(|total| total[field].as_u64().unwrap());
        counts.sum::<u64>()
    };
    for field in "phases faults fetches pages write_notices messages bytes".split(' ') {
        wait_until(field, || {
            poll().is_some_and(|(later, _)| sum(&later, field) > sum(&first, field))
        });
    }
    let table = text(&format!("cluster top unix:{heap}/socket --once"));
    assert_contains(&table, "jacobi: running");
    let command = format!("cluster top unix:{heap}/socket --once --view teams");
    let teams = text(&command);
    // A title, and tables of two stations and two regions with their headers.
    assert_eq!(teams.lines().count(), 8, "{teams}");
    drop(run);
}

#[test]
fn station_local_statistics_are_shown() {
    let (_server, address) = Member::temporary_server("");
    let _station = Member::station(&address);
    let overview = wait_for("station statistics", || {
        let overview = json(&format!("cluster top {address} --once --json"));
        let has_reported = |station: &Value| station["stats"]["attempts"].as_u64() > Some(0);
        let is_ready = overview["stations"].as_array()?.iter().any(has_reported);
        is_ready.then_some(overview)
    });
    let stations = overview["stations"].as_array().unwrap();
    let station = stations.iter().find(|s| s["observer"] == false).unwrap();
    assert_eq!(station["transport"], "ring", "{overview}");
    for field in ["cache_bytes", "restarts", "misses", "waited_us"] {
        assert!(station["stats"][field].is_u64(), "{field} in {overview}");
    }
    let latency = station["miss_latency"]["p99_us"].as_f64();
    assert!(latency > Some(0.0), "{overview}");
    assert!(overview["heap"]["term"].as_u64() > Some(0), "{overview}");
    assert_eq!(overview["teams"], serde_json::json!([]));
    let table = text(&format!("cluster top {address} --once --view stations"));
    assert!(table.starts_with("heap: 1 stations"), "{table}");
    assert_contains(&table, "running");
    let status = status_json(&address);
    let stats = &status["stations"][0]["stats"];
    assert!(stats["miss_latency"]["p50_us"].is_f64(), "{status}");
}

#[test]
fn finished_team_is_shown_as_finished() {
    let heap = Scratch::heap();
    let line = format!("demo jacobi --side 100 --iterations 20 --stations 2 --json --dir {heap}");
    verified(&line);
    let (_server, address) = Member::server(&heap, "");
    let overview = json(&format!("cluster top {address} --once --json"));
    let team = &overview["teams"][0];
    assert_eq!(team["state"], "finished", "{overview}");
    assert_eq!(team["phases"], 22, "{overview}");
    assert_eq!(team["stations"][1]["state"], "done", "{overview}");
    let faults = team["recent"]["faults_per_s"].as_f64();
    assert!(faults > Some(0.0), "{overview}");
}

#[test]
fn top_without_teams_runs_until_page_server_exits() {
    let (_server, address) = Member::temporary_server("");
    let printed = text(&format!("cluster top --join {address} --once"));
    assert_contains(&printed, "no team");

    let watch = format!("cluster top {address} --interval 250ms");
    let (interrupted, first) = Member::start_ready(&watch);
    assert_eq!(first["teams"].as_array().map(Vec::len), Some(0), "{first}");
    assert_eq!(interrupted.stop_with(Signal::INT).0, Some(130));

    let (watching, _) = Member::start_ready(&watch);
    text(&format!("cluster shutdown --join {address}"));
    watching.assert_exits(0);
    let top = format!("cluster top {address}");
    fails(&top, 1, &["page server", &address]);
}

#[test]
fn top_exits_when_stdout_is_closed() {
    let (_server, address) = Member::temporary_server("");
    let mut command = plurix(&format!("cluster top {address} --interval 250ms"));
    command.stdout(std::process::Stdio::piped());
    let mut child = command.spawn().unwrap();
    drop(child.stdout.take());
    let status = wait_for("top to exit", || child.try_wait().unwrap());
    assert!(status.success());
}
