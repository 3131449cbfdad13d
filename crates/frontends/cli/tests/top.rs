//! Tests of `plurix top` against real processes, with a running team, a finished team and no team.
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{Member, assert_fails, json, output, plurix, text, wait_for};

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
    let dir = tempfile::tempdir().unwrap();
    let heap = dir.path().join("heap");
    let heap = heap.display();
    // This job runs until the test ends.
    let line = format!(
        "run jacobi --side 300 --iterations 100000000 --stations 2 --workers 2 --no-verify --dir {heap}"
    );
    let run = Member::start(&line);
    let poll = || {
        let output = output(&format!("top unix:{heap}/socket --once --json"));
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
    for field in [
        "phases",
        "faults",
        "fetches",
        "pages",
        "write_notices",
        "messages",
        "bytes",
    ] {
        wait_for(field, || {
            let (later, _) = poll()?;
            (sum(&later, field) > sum(&first, field)).then_some(())
        });
    }
    let table = text(&format!("top unix:{heap}/socket --once"));
    assert!(table.contains("jacobi: running"), "{table}");
    let teams = text(&format!("top unix:{heap}/socket --once --view teams"));
    // A title, and tables of two stations and two regions with their headers.
    assert_eq!(teams.lines().count(), 8, "{teams}");
    drop(run);
}

#[test]
fn station_local_statistics_are_shown() {
    let dir = tempfile::tempdir().unwrap();
    let (_server, address) = Member::server(&dir.path().join("heap"), "");
    let (_station, _) = Member::start_ready(&format!("station --join {address}"));
    let overview = wait_for("station statistics", || {
        let overview = json(&format!("top {address} --once --json"));
        let has_reported = |station: &Value| station["attempts"].as_u64() > Some(0);
        let stations = overview["stations"].as_array()?;
        stations
            .iter()
            .any(has_reported)
            .then_some(overview.clone())
    });
    let stations = overview["stations"].as_array().unwrap();
    let station = stations.iter().find(|s| s["observer"] == false).unwrap();
    assert_eq!(station["transport"], "ring", "{overview}");
    for field in ["cache_bytes", "restarts", "misses", "waited_us"] {
        assert!(station[field].is_u64(), "{field} in {overview}");
    }
    assert!(
        station["miss_latency"]["p99_us"].as_f64() > Some(0.0),
        "{overview}"
    );
    assert!(overview["heap"]["term"].as_u64() > Some(0), "{overview}");
    assert_eq!(overview["teams"], serde_json::json!([]));
    let table = text(&format!("top {address} --once --view stations"));
    assert!(table.starts_with("heap: 1 stations"), "{table}");
    assert!(table.contains("running"), "{table}");
    let status = json(&format!("status --join {address} --json"));
    let stats = &status["stations"][0]["stats"];
    assert!(stats["miss_latency"]["p50_us"].is_f64(), "{status}");
}

#[test]
fn finished_team_is_shown_as_finished() {
    let dir = tempfile::tempdir().unwrap();
    let heap = dir.path().join("heap");
    let line = format!(
        "run jacobi --side 100 --iterations 20 --stations 2 --json --dir {}",
        heap.display()
    );
    assert_eq!(json(&line)["verified"], true);
    let (_server, address) = Member::server(&heap, "");
    let overview = json(&format!("top {address} --once --json"));
    let team = &overview["teams"][0];
    assert_eq!(
        (&team["state"], &team["phases"]),
        (&"finished".into(), &22.into()),
        "{overview}"
    );
    assert_eq!(team["stations"][1]["state"], "done", "{overview}");
    assert!(
        team["recent"]["faults_per_s"].as_f64().unwrap() > 0.0,
        "{overview}"
    );
}

#[test]
fn top_without_teams_runs_until_page_server_exits() {
    let dir = tempfile::tempdir().unwrap();
    let (_server, address) = Member::server(&dir.path().join("heap"), "");
    let printed = text(&format!("top --join {address} --once"));
    assert!(printed.contains("no team"), "{printed}");

    let watch = format!("top {address} --interval 250ms");
    let (interrupted, first) = Member::start_ready(&watch);
    assert_eq!(first["teams"].as_array().map(Vec::len), Some(0), "{first}");
    assert_eq!(interrupted.stop_with(Signal::INT).0, Some(130));

    let (watching, _) = Member::start_ready(&watch);
    assert!(
        output(&format!("shutdown --join {address}"))
            .status
            .success()
    );
    let (code, errors) = watching.wait();
    assert_eq!(code, Some(0), "{errors}");
    assert_fails(
        &output(&format!("top {address}")),
        1,
        &["page server", &address],
    );
}

#[test]
fn top_exits_when_stdout_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let (_server, address) = Member::server(&dir.path().join("heap"), "");
    let mut command = plurix(&format!("top {address} --interval 250ms"));
    let mut child = command
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let status = wait_for("top to exit", || child.try_wait().unwrap());
    assert!(status.success());
}
