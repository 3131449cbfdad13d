//! Tests that `plurix compare` executes real runs, resumes after an interruption and writes a
//! report.

use std::fs;

use rustix::process::Signal;

use crate::common::{Member, Scratch, assert_fails, json, output, text, wait_until};

const PLAN: &str = r#"
title = "A small plan"
repetitions = 2
programs = [{ name = "jacobi", arguments = "--side 100 --iterations 200" }]
models = ["weak", "transactional"]
stations = [2]
checkpoints = ["nonblocking"]
intervals = ["20ms"]
single_failure = true
simulated_stations = [8]
"#;

#[test]
fn interrupted_comparison_resumes_and_writes_report() {
    let dir = Scratch::new();
    let (plan, out) = (dir.join("plan.toml"), dir.join("report"));
    fs::write(&plan, PLAN).unwrap();
    let line = format!("compare {plan} --out {out}");
    let runs = || fs::read_to_string(out.join("runs.jsonl")).map_or(0, |text| text.lines().count());
    let first = Member::start(&line);
    wait_until("two runs", || runs() >= 2);
    assert_eq!(first.stop_with(Signal::TERM).0, Some(130));
    let before = runs();
    assert!((2..16).contains(&before), "{before} runs");

    let result = json(&format!("{line} --json"));
    assert_eq!(result["runs"].as_u64(), Some(16));
    assert_eq!(result["is_complete"], true);
    let page = fs::read_to_string(out.join("report.html")).unwrap();
    for part in [
        "A small plan",
        "Machine: ",
        "<svg",
        "Cost of a station failure",
        "Alternative checkpoint strategies",
    ] {
        assert!(page.contains(part), "{part}: {page}");
    }
    let table = fs::read_to_string(out.join("runs.csv")).unwrap();
    assert_eq!(table.lines().count(), 17);
    // Only one run computes the reference result, which the others must match.
    assert_eq!(table.matches("--no-verify").count(), 15);
    for line in fs::read_to_string(out.join("runs.jsonl")).unwrap().lines() {
        let run: serde_json::Value = serde_json::from_str(line).unwrap();
        let memory = run["station_memory_bytes"].as_u64();
        assert!(memory > Some(1 << 20), "{run}");
    }

    // Rendering old measurements again must not attribute them to the current machine.
    fs::remove_file(out.join("machine.json")).unwrap();
    json(&format!("{line} --json"));
    let page = fs::read_to_string(out.join("report.html")).unwrap();
    assert!(page.contains("measurements is unknown"), "{page}");

    let other = output(&format!("compare quick --out {out}"));
    assert_fails(&other, 1, &["a different plan"]);
    let none = output(&format!("compare nothing --out {out}"));
    assert_fails(&none, 1, &["quick or paper"]);
    assert!(text("compare paper --show").contains("repetitions"));
}
