//! Tests of `plurix demo --chaos`: the job produces the correct result despite random kills, and
//! the report lists each kill and its recovery.
use serde_json::Value;

use crate::common::{concurrently, items, verified};

fn kills(summary: &Value) -> &Vec<Value> {
    summary["chaos"]["faults"].as_array().unwrap()
}

/// Asserts the properties of a reported kill that do not depend on timing.
fn assert_valid_kill(kill: &Value, stations: u64) {
    let station = |name: &str| {
        let number = name.strip_prefix("station ")?.parse().ok()?;
        (1..=stations).contains(&number).then_some(number)
    };
    let victim = kill["member"].as_str().unwrap();
    let is_server = victim == "page server";
    assert!(is_server || station(victim).is_some(), "{kill}");
    assert!(kill["pid"].as_u64().unwrap() > 1 && kill["at_s"].as_f64().unwrap() >= 0.0);
    let state = kill["state"].as_str().unwrap();
    let active = if is_server { "leading" } else { "working" };
    let states = ["starting", "recovering", active];
    assert!(states.contains(&state), "{kill}");
    let Some(recovery_ms) = kill["ready_after_ms"].as_f64() else {
        return; // The run ended before the recovery.
    };
    assert!(recovery_ms > 0.0);
    let [before, after] = ["term_before", "term_after"].map(|name| kill[name].as_u64().unwrap());
    if is_server {
        assert!(after > before, "{kill}");
        assert!(kill["records_replayed"].is_u64(), "{kill}");
        assert_eq!(kill["rolled_back"], false, "{kill}");
    }
    if let Some(own) = kill["own_commit_after_ms"].as_f64() {
        assert!(!is_server && own > 0.0, "{kill}");
    }
}

#[test]
#[ignore = "slow"]
fn slow_bank_preserves_total_under_chaos() {
    let mut kinds = std::collections::BTreeSet::new();
    let mut servers = 0;
    for seed in [3, 4] {
        let summary = verified(&format!(
            "demo bank --stations 2 --chaos 2s --chaos-interval 100ms --chaos-seed {seed} --json \
             --timeout 60s"
        ));
        assert_eq!(summary["facts"]["sum"], 1_000_000);
        let chaos = &summary["chaos"];
        assert_eq!(chaos["seed"], seed);
        assert_eq!(chaos["rollbacks"], 0);
        assert_eq!(chaos["ended_early"], false);
        // Expect fewer kills than intervals, because a fault is skipped if its victim is already
        // exiting.
        assert!(kills(&summary).len() >= 10, "{chaos}");
        for kill in kills(&summary) {
            assert_valid_kill(kill, 2);
            kinds.insert(kill["kind"].to_string());
            servers += u32::from(kill["member"] == "page server");
        }
        let by_kind = items(&chaos["by_kind"]);
        let counted: u64 = by_kind.map(|kind| kind["count"].as_u64().unwrap()).sum();
        assert_eq!(counted, kills(&summary).len() as u64);
    }
    assert!(kinds.len() >= 3 && servers > 0, "{kinds:?}, {servers}");
}

#[test]
fn stopped_process_is_resumed_or_replaced() {
    // Each case is a seed, the kind of its first fault, and whether that fault hits the page
    // server.
    let cases = [
        (68, "hang", false),
        (116, "hang", true),
        (40, "pause", false),
        (12, "pause", true),
        (4, "stall", false),
        (87, "stall", true),
    ];
    concurrently(cases, |(seed, kind, is_server)| {
        let summary = verified(&format!(
            "demo bank --stations 2 --chaos 100ms --chaos-interval 100ms --chaos-seed {seed} --json \
             --timeout 60s"
        ));
        let stop = &kills(&summary)[0];
        assert_eq!(stop["kind"], kind, "{stop}");
        assert_eq!(stop["member"] == "page server", is_server, "{stop}");
        let is_resumed = stop["resumed_after_ms"].is_f64();
        let is_replaced = summary["failures"][0]["member"] == stop["member"];
        // A stopped page server must be resumed or replaced. A stopped station need not be: if it
        // has no task, the run can finish without it.
        assert!(is_resumed || is_replaced || !is_server, "{summary}");
        assert!(!is_resumed || kind != "hang", "{summary}");
    });
}

#[test]
fn planned_kills_combine_with_chaos() {
    let summary = verified(
        "demo bank --stations 2 --chaos 400ms --chaos-interval 200ms --kill 1@0s --kill server@1ms \
         --json --timeout 60s",
    );
    let planned = kills(&summary).iter().filter(|k| k["kind"] == "planned");
    assert_eq!(planned.count(), 2, "{summary}");
    assert!(summary["chaos"]["seed"].is_u64());
}

#[test]
fn chaos_ends_early_when_job_finishes() {
    let summary = verified("demo bank --transfers 10 --chaos 59min --json --timeout 60s");
    assert_eq!(summary["chaos"]["ended_early"], true);
}
