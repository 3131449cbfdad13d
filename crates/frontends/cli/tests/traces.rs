//! Tests of `plurix trace`: recording a program's workers, and replaying, simulating and estimating
//! the trace on other teams.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::common::{assert_fails, json, output, stderr_text, text};

#[test]
fn trace_replays_on_every_model_and_survives_kill() {
    let dir = tempfile::tempdir().unwrap();
    let trace = dir.path().join("trace");
    let trace = trace.display();
    for program in [
        "water --molecules 100",
        "tsp --cities 10",
        "sor --side 100 --iterations 50",
    ] {
        let recorded = json(&format!(
            "trace record {program} --workers 4 --out {trace} --json"
        ));
        assert_eq!(recorded["workers"], 4, "{recorded}");
        assert!(recorded["events"].as_u64() > Some(20), "{recorded}");
        for team in [
            "--stations 1 --model weak",
            "--stations 2 --model sequential",
            "--stations 2 --workers 2 --model transactional --kill 1@20ms",
            "--stations 3 --model transactional",
            "--stations 5 --model sequential",
            "--stations 4 --model weak --checkpoint-interval 20ms --kill 2@60ms",
        ] {
            let result = json(&format!("trace replay {trace} {team} --json"));
            assert_eq!(result["verified"], true, "{program} {team}: {result}");
            if result["facts"]["workers"] == recorded["workers"] {
                assert_eq!(result["facts"]["events"], recorded["events"]);
            }
        }
    }
    fs::write(dir.path().join("none"), "something else\n").unwrap();
    let invalid = output(&format!("trace replay {}/none", dir.path().display()));
    assert_fails(&invalid, 1, &["invalid or truncated trace"]);
    assert!(text("trace record --help").contains("jacobi"));
}

#[test]
fn native_threaded_program_is_recorded_via_page_faults() {
    if !plurix_skip::require_program("cc", &["--version"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let compile = |source: &Path, program: &Path| {
        let compiled = Command::new("cc")
            .args([source, Path::new("-o"), program])
            .args(["-O2", "-pthread"])
            .status();
        assert!(compiled.unwrap().success());
    };
    let (program, trace) = (path("edges"), path("trace"));
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/edges.c");
    compile(&source, &program);
    let (program, trace) = (program.display(), trace.display());
    let record = format!("trace record --json --out {trace} --native {program}");
    let result = output(&format!("{record} --threads 4"));
    // The program's own output precedes the JSON summary.
    let (printed, recorded) = result
        .stdout
        .split_at(result.stdout.iter().position(|it| *it == b'\n').unwrap());
    assert_eq!(printed, b"12096, 6", "{}", stderr_text(&result));
    let recorded: Value = serde_json::from_slice(recorded).unwrap();
    assert_eq!(recorded["workers"], 4, "{recorded}");

    let found = json(&format!("trace simulate {trace} --json"));
    // In each of six iterations, each of the four threads reads a page of its neighbor.
    let weak = &found["speeds"][0];
    assert!(weak["pages"].as_u64() >= Some(24), "{found}");
    for team in ["--workers 2 --model weak", "--model transactional"] {
        let replayed = json(&format!("trace replay {trace} --stations 2 {team} --json"));
        assert_eq!(replayed["verified"], true, "{team}: {replayed}");
    }

    let single_threaded = path("alone.c");
    fs::write(&single_threaded, "int main() { return 0; }").unwrap();
    compile(&single_threaded, &path("alone"));
    let single_threaded = output(&format!(
        "trace record --native {}",
        path("alone").display()
    ));
    assert_fails(
        &single_threaded,
        1,
        &["no threads that share mapped memory"],
    );
    assert_fails(&output("trace record"), 2, &["what to record"]);
}

#[test]
fn trace_is_simulated_on_1000_stations() {
    let dir = tempfile::tempdir().unwrap();
    let trace = dir.path().join("trace");
    let trace = trace.display();
    json(&format!(
        "trace record jacobi --side 1002 --iterations 4 --workers 4 --out {trace} --json"
    ));
    let all = json(&format!("trace simulate {trace} --json"));
    let models = all["speeds"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| &it["model"]);
    assert!(
        models.eq(["weak", "sequential", "transactional", "invalidate"].iter()),
        "{all}"
    );

    let many = json(&format!(
        "trace simulate {trace} --stations 1000 --model sequential --checkpoint blocking \
         --checkpoint-interval 1ms --json"
    ));
    assert_eq!([&many["stations"], &many["recorded_workers"]], [1000, 4]);
    let speed = &many["speeds"][0];
    assert!(speed["messages"].as_u64() > Some(2 * 999 * 4), "{many}");
    assert!(speed["checkpoints"].as_u64() > Some(0), "{many}");

    assert!(text(&format!("trace simulate {trace} --stations 8")).contains("record with more"));
    let unknown = output(&format!(
        "trace simulate {trace} --model transactional --checkpoint blocking"
    ));
    assert_fails(&unknown, 2, &["are not simulated"]);
    for (wrong, expected) in [
        ("--round-trip 10s", "at most 1s"),
        ("--bandwidth 1KiB", "at least 1MiB"),
        ("--model weak --coherence update", "needs --model"),
    ] {
        assert_fails(
            &output(&format!("trace simulate {trace} {wrong}")),
            2,
            &[expected],
        );
    }
    assert_fails(
        &output(&format!("trace simulate {trace} --stations 30000")),
        1,
        &["use fewer"],
    );
}

#[test]
fn rollback_cost_is_estimated_for_100_stations() {
    let dir = tempfile::tempdir().unwrap();
    let trace = dir.path().join("trace");
    let trace = trace.display();
    json(&format!(
        "trace record sor --side 302 --iterations 100 --workers 100 --out {trace} --json"
    ));
    let found = json(&format!("trace estimate {trace} --json"));
    assert_eq!(found["stations"], 100);
    let estimate = |at: usize, field: &str| found["estimates"][at][field].as_f64().unwrap();
    let [coordinated, independent, induced, logged] = [0, 1, 2, 3];
    assert_eq!(
        estimate(coordinated, "stations_rolled_back"),
        100.0,
        "{found}"
    );
    // The extent of the cascading rollback depends on the recorded timing.
    assert!(estimate(independent, "work_lost") > 1.0, "{found}");
    assert_eq!(estimate(induced, "restart_fraction"), 0.0, "{found}");
    assert_eq!(estimate(logged, "stations_rolled_back"), 1.0, "{found}");
    assert!(text(&format!("trace estimate {trace}")).contains("100 stations"));

    let missing = output("trace estimate /nowhere/trace");
    assert_fails(&missing, 1, &["cannot read /nowhere/trace", "No such file"]);
    fs::write(dir.path().join("none"), "something else\n").unwrap();
    let invalid = output(&format!("trace estimate {}/none", dir.path().display()));
    assert_fails(&invalid, 1, &["invalid or truncated trace"]);
}
