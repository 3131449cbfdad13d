//! Tests that `plurix compare` executes real runs, resumes after an interruption and writes a
//! report.

use std::fs;

use rustix::process::Signal;

use crate::common::namespace::{Kind, Namespace};
use crate::common::{
    Member, Scratch, assert_fails, fails, json, output, text, verified, wait_until,
};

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
#[ignore = "slow"]
fn slow_interrupted_comparison_resumes_and_writes_report() {
    let dir = Scratch::new();
    let (plan, out) = (dir.join("plan.toml"), dir.join("report"));
    fs::write(&plan, PLAN).unwrap();
    let line = format!("compare {plan} --out {out}");
    let runs = || fs::read_to_string(out.join("runs.jsonl")).map_or(0, |text| text.lines().count());
    let first = Member::start(&line);
    wait_until("two runs", || runs() >= 2);
    assert_eq!(first.stop_with(Signal::TERM).0, Some(130));
    let before = runs();
    assert!((2..12).contains(&before), "{before} runs");

    let result = json(&format!("{line} --json"));
    assert_eq!(result["runs"].as_u64(), Some(12));
    assert_eq!(result["is_complete"], true);
    let page = fs::read_to_string(out.join("report.html")).unwrap();
    for part in ["A small plan", "Machine: ", "<svg", "inconclusive"] {
        assert!(page.contains(part), "{part}: {page}");
    }
    let read = |name: &str| -> serde_json::Value {
        serde_json::from_slice(&fs::read(out.join(name)).unwrap()).unwrap()
    };
    assert_eq!(read("results.json")["validations"][0]["stations"], 2);
    assert!(read("estimates.json")[1]["estimates"][0]["work_lost"].is_f64());
    let table = fs::read_to_string(out.join("runs.csv")).unwrap();
    assert_eq!(table.lines().count(), 13);
    // Only one run computes the reference result, which the others must match.
    assert_eq!(table.matches("--no-verify").count(), 11);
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

#[test]
fn any_command_is_compared_with_a_check_of_its_output() {
    let dir = Scratch::new();
    let compare = |name: &str, script: &str, check: &str| {
        let plan = format!(
            r#"title = "A pipeline"
            repetitions = 1
            models = ["adaptive"]
            stations = [1]
            [[programs]]
            name = "sum"
            path = "sh"
            arguments = "-c 'echo 4 >&2; {script}'"
            {check}"#
        );
        let path = dir.join(format!("{name}.toml"));
        fs::write(&path, plan).unwrap();
        format!("compare {path} --out {dir}/{name} --json")
    };
    let varying = |name, check| compare(name, "date +%N; seq 3 | tail -1", check);
    assert_eq!(json(&varying("right", "check = 'grep -x 3'"))["runs"], 1);
    fails(&varying("wrong", "check = 'grep -x 4'"), 1, &["grep -x 4"]);
    fails(&varying("exact", ""), 1, &["wrong result"]);
    // A plan that has measured nothing can be corrected.
    fails(&compare("binary", "exit 3", ""), 1, &["exit status: 3"]);
    json(&compare("binary", "seq 9 | gzip", "check = 'gzip -t'"));
    json(&compare("same", "seq 9 | gzip", ""));
    let invalid_utf8 = r#"date +%N | tr 0-9 \"\\200-\\211\""#;
    fails(&compare("bytes", invalid_utf8, ""), 1, &["wrong result"]);
}

#[test]
fn failed_runs_are_reported_and_retried() {
    let dir = Scratch::new();
    let (plan, out) = (dir.join("plan.toml"), dir.join("report"));
    let text = PLAN.split("checkpoints").next().unwrap();
    fs::write(&plan, text.replace("--side", "--width")).unwrap();
    let line = format!("compare {plan} --out {out}");
    for runs in [4, 8] {
        fails(&line, 1, &["has failed", "unexpected argument '--width'"]);
        let journal = fs::read_to_string(out.join("runs.jsonl")).unwrap();
        assert_eq!(journal.lines().count(), runs);
    }
    let journal = fs::File::open(out.join("runs.jsonl")).unwrap();
    journal.lock().unwrap();
    fails(&line, 1, &["another comparison"]);
}

#[test]
#[ignore = "slow"]
fn slow_recovery_on_an_emulated_network_is_measured_in_stages() {
    let line = "demo jacobi --side 1000 --iterations 300 --model sequential --json --timeout 60s --emulate-network";
    let replicated = format!("{line} 1gbit --page-servers 3");
    fails(&replicated, 2, &["--page-servers"]);
    if Namespace::new(Kind::Network).is_none() {
        return;
    }
    // The link's rate makes the run outlast the kill on any machine.
    for options in [
        "100mbit",
        "100mbit-shared --shard-servers 1 --message-logging",
    ] {
        let command = format!("{line} {options} --checkpoint-interval 50ms --kill 1@300ms");
        let run = verified(&command);
        for stage in ["detection", "restart", "restore", "recomputation"] {
            let ms = run["failures"][0][format!("{stage}_ms")].as_f64();
            assert!(ms > Some(0.0), "{stage}: {run}");
        }
        // The boundary rows alone need more.
        assert!(run["facts"]["wire_bytes"].as_u64() > Some(1 << 20), "{run}");
    }
}
