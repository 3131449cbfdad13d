//! Tests of `plurix trace`: recording a program's workers, and replaying, simulating and estimating
//! the trace on other teams.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::common::{
    Scratch, assert_contains, assert_fails, assert_succeeds, fails, items, json, output,
    stderr_text, text, verified, write_file,
};

#[test]
#[ignore = "slow"]
fn slow_trace_replays_on_every_model_and_survives_kill() {
    let dir = Scratch::new();
    let trace = dir.join("trace");
    for program in [
        "water --molecules 100",
        "tsp --cities 10",
        "sor --side 100 --iterations 50",
    ] {
        let line = format!("trace record {program} --workers 4 --out {trace} --json");
        let recorded = json(&line);
        assert_eq!(recorded["workers"], 4, "{recorded}");
        assert!(recorded["events"].as_u64() > Some(20), "{recorded}");
        for team in [
            "--stations 1 --model weak",
            "--stations 2 --model sequential",
            "--stations 2 --threads 2 --model transactional --kill 1@20ms",
            "--stations 3 --model transactional",
            "--stations 5 --model sequential",
            "--stations 4 --model weak --checkpoint-interval 20ms --kill 2@60ms",
        ] {
            let result = verified(&format!("trace replay {trace} {team} --json"));
            if result["facts"]["workers"] == recorded["workers"] {
                assert_eq!(result["facts"]["events"], recorded["events"]);
            }
        }
    }
    fs::write(dir.join("none"), "something else\n").unwrap();
    let invalid = output(&format!("trace replay {dir}/none"));
    assert_fails(&invalid, 1, &["invalid or truncated trace"]);
    assert!(text("trace record --help").contains("jacobi"));
}

fn compile_native(source: &Path, program: &Path) {
    let flags = ["-O2", "-pthread", "-o"];
    assert_succeeds(Command::new("cc").args(flags).args([program, source]));
}

#[test]
fn ordinary_threaded_program_is_recorded_and_replayed() {
    let dir = Scratch::new();
    let path = |name: &str| dir.join(name);
    let (program, trace) = (path("edges"), path("trace"));
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/edges.c");
    compile_native(&source, &program);
    let record = format!("trace record --json --out {trace} --workers 5 --executable {program}");
    let result = output(&format!("{record} --threads 4"));
    assert_contains(&stderr_text(&result), "12096, 6");
    let recorded: Value = serde_json::from_slice(&result.stdout).unwrap();
    // The main thread is a worker too.
    assert_eq!(recorded["workers"], 5, "{recorded}");
    assert!(recorded["phases"].as_u64() >= Some(7), "{recorded}");
    assert_eq!(recorded["complete"], true);

    let found = json(&format!("trace simulate {trace} --json"));
    // In each of six iterations, each of the four threads reads a page of its neighbor.
    let weak = &found["speeds"][0];
    assert!(weak["pages"].as_u64() >= Some(24), "{found}");
    for team in [
        "--threads 2 --model weak",
        "--model sequential",
        "--model transactional",
    ] {
        verified(&format!("trace replay {trace} --stations 2 {team} --json"));
    }

    let forked = json(&format!("{record} --threads 4 true"));
    assert_eq!(forked["complete"], false);

    let source = write_file(&dir, "serial.c", b"int main() { return 0; }");
    compile_native(&source, &path("serial"));
    let line = format!("trace record --executable {dir}/serial");
    fails(&line, 1, &["has not run several threads"]);
    let line = format!("trace record --out {dir}/missing/trace --executable false");
    fails(&line, 1, &["cannot write"]);
    fails("trace record", 2, &["what to record"]);
}

#[test]
#[ignore = "slow"]
fn slow_trace_is_simulated_on_1000_stations() {
    let dir = Scratch::new();
    let trace = dir.join("trace");
    json(&format!(
        "trace record jacobi --side 1002 --iterations 4 --workers 4 --out {trace} --json"
    ));
    let all = json(&format!("trace simulate {trace} --json"));
    let models: Vec<_> = items(&all["speeds"]).map(|it| &it["model"]).collect();
    let expected = ["weak", "sequential", "transactional", "invalidate"];
    assert_eq!(models, expected, "{all}");

    let many = json(&format!(
        "trace simulate {trace} --stations 1000 --model sequential --checkpoint blocking \
         --checkpoint-interval 1ms --json"
    ));
    assert_eq!([&many["stations"], &many["recorded_workers"]], [1000, 4]);
    let speed = &many["speeds"][0];
    assert!(speed["messages"].as_u64() > Some(2 * 999 * 4), "{many}");
    assert!(speed["checkpoints"].as_u64() > Some(0), "{many}");

    assert!(text(&format!("trace simulate {trace} --stations 8")).contains("record with more"));
    let line = format!("trace simulate {trace} --model transactional --checkpoint blocking");
    fails(&line, 2, &["are not simulated"]);
    for (wrong, expected) in [
        ("--round-trip 10s", "at most 1s"),
        ("--bandwidth 1KiB", "at least 1MiB"),
        ("--model weak --coherence update", "needs --model"),
    ] {
        fails(&format!("trace simulate {trace} {wrong}"), 2, &[expected]);
    }
    let refused = output(&format!("trace simulate {trace} --stations 30000"));
    assert_fails(&refused, 1, &["use fewer"]);
}

#[test]
#[ignore = "slow"]
fn slow_rollback_cost_is_estimated_for_100_stations() {
    let dir = Scratch::new();
    let trace = dir.join("trace");
    json(&format!(
        "trace record sor --side 302 --iterations 100 --workers 100 --out {trace} --json"
    ));
    let found = json(&format!("trace estimate {trace} --json"));
    assert_eq!(found["stations"], 100);
    let estimate = |at: usize, field: &str| found["estimates"][at][field].as_f64().unwrap();
    let [coordinated, independent, induced, logged] = [0, 1, 2, 3];
    let rolled_back = estimate(coordinated, "stations_rolled_back");
    assert_eq!(rolled_back, 100.0, "{found}");
    // Check only a lower bound, because the extent of the cascading rollback under independent
    // checkpoints depends on the recorded timing.
    assert!(estimate(independent, "work_lost") > 1.0, "{found}");
    assert_eq!(estimate(induced, "restart_fraction"), 0.0, "{found}");
    assert_eq!(estimate(logged, "stations_rolled_back"), 1.0, "{found}");
    assert!(text(&format!("trace estimate {trace}")).contains("100 stations"));

    let missing = output("trace estimate /nowhere/trace");
    assert_fails(&missing, 1, &["cannot read /nowhere/trace", "No such file"]);
    fs::write(dir.join("none"), "something else\n").unwrap();
    let invalid = output(&format!("trace estimate {dir}/none"));
    assert_fails(&invalid, 1, &["invalid or truncated trace"]);
}
