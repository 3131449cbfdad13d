//! Tests of `--timeline` output as a JSON trace, SVG and HTML, including for runs that end early.
use std::fs;
use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;

use crate::common::{Member, Scratch, assert_contains, fails, text, verified, wait_for_members};

/// Reads the events of a trace, and asserts that each has the fields that its type requires.
fn events(file: &Path) -> Vec<Value> {
    let trace: Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
    let events = trace["traceEvents"].as_array().unwrap().clone();
    for event in &events {
        assert!(event["name"].is_string() && event["pid"].is_u64() && event["tid"].is_u64());
        match event["ph"].as_str().unwrap() {
            "M" => assert!(event["args"].is_object()),
            "X" => assert!(event["dur"].as_f64() >= Some(0.0) && event["ts"].as_f64() >= Some(0.0)),
            "i" | "C" => assert!(event["ts"].as_f64() >= Some(0.0), "{event}"),
            _ => panic!("{event}"),
        }
    }
    events
}

/// Counts the events of type `phase` whose name or category is `name`.
fn count(events: &[Value], phase: &str, name: &str) -> usize {
    let named = |event: &&Value| event["name"] == name || event["cat"] == name;
    let events = events.iter().filter(|event| event["ph"] == phase);
    events.filter(named).count()
}

#[test]
fn trace_shows_incarnations_failures_terms_and_replays() {
    let dir = Scratch::new();
    let file = dir.join("run.json");
    verified(&format!(
        "demo bank --stations 2 --seconds 1 --kill 1@200ms --kill server@400ms --json \
         --timeout 60s --timeline {file}"
    ));
    let events = events(&file);
    for (phase, name, expected) in [
        ("M", "process_name", 4),
        ("X", "setup", 1),
        ("X", "work", 1),
        ("X", "finish", 1),
        ("X", "term 1", 1),
        ("X", "term 2", 1),
        ("X", "replay", 2),
        ("X", "recovery", 2),
        ("X", "start", 3),
        ("i", "kill", 2),
    ] {
        assert_eq!(count(&events, phase, name), expected, "{name}: {events:?}");
    }
    assert!(count(&events, "C", "commits/s") > 5);
}

#[test]
fn svg_and_html_timelines_are_complete() {
    let dir = Scratch::new();
    for (name, end) in [("run.svg", "</svg>\n"), ("run.html", "</html>\n")] {
        let file = dir.join(name);
        let line = format!("demo bank --seconds 0.3 --kill 1@100ms --timeline {file}");
        text(&line);
        let chart = fs::read_to_string(&file).unwrap();
        assert!(chart.ends_with(end), "{chart}");
        assert_contains(&chart, "station 1: kill -9");
    }
    assert_eq!(fs::read_dir(&*dir).unwrap().count(), 2);
}

#[test]
fn failed_or_interrupted_run_writes_timeline() {
    let dir = Scratch::new();
    let file = dir.join("failed.json");
    let line = format!("demo bank --transfers 1000000000 --timeout 700ms --timeline {file}");
    fails(&line, 1, &["700.0 ms"]);
    assert_eq!(count(&events(&file), "X", "term 1"), 1);

    let file = dir.join("interrupted.json");
    let command = format!("demo bank --chaos 59min --chaos-interval 100ms --timeline {file}");
    let run = Member::start(&command);
    wait_for_members(run.pid(), 3);
    std::thread::sleep(std::time::Duration::from_millis(500));
    let errors = run.assert_stops(Signal::INT, 130);
    assert_contains(&errors, "one injection every 100.0 ms");
    assert!(count(&events(&file), "i", "kill") > 0);
}

#[test]
fn page_server_and_station_write_own_timelines() {
    let dir = Scratch::new();
    let file = |name: &str| dir.join(name);
    let (server, station) = (file("server.json"), file("station.json"));
    let options = format!("--timeline {server}");
    let (page_server, address) = Member::server(&file("heap"), &options);
    let line = format!("station --join {address} --timeline {station}");
    let (member, _) = Member::start_ready(&line);
    member.terminate();
    page_server.terminate();
    assert_eq!(count(&events(&server), "X", "term 1"), 1);
    assert_eq!(count(&events(&server), "X", "replay"), 1);
    assert_eq!(count(&events(&station), "X", "running"), 1);
}
