//! Tests of the report on synthetic runs with known results.

use plurix_estimate::{Estimate, Model, Speed, Strategy};
use serde_json::json;

use super::*;
use crate::configuration::{Configuration, Faults};

const PLAN: &str = r#"
title = "Synthetic"
repetitions = 6

[[study]]
name = "designs"
programs = [{ name = "jacobi" }]
models = ["weak", "sequential"]
networks = ["1gbit"]
stations = [1, 2, 4]

[[study]]
name = "checkpoints"
programs = [{ name = "jacobi" }]
models = ["weak", "sequential"]
stations = [2]
checkpoints = ["nonblocking", "blocking", "logging", "snooping"]
intervals = ["50ms", "450ms"]

[[study]]
name = "failures"
programs = [{ name = "jacobi" }]
models = ["weak"]
stations = [2]
checkpoints = ["nonblocking", "logging"]
intervals = ["300ms"]
single_failure = true

[[study]]
name = "interval"
programs = [{ name = "jacobi" }]
models = ["weak"]
stations = [2]
checkpoints = ["blocking"]
intervals = ["100ms", "200ms", "400ms", "800ms"]
failure_period_s = 1.0
"#;

/// Fabricates a run in which a non-blocking checkpoint costs 20 ms and any other 80 ms, a failure
/// loses half an interval, and every model except weak takes twice as long.
fn synthetic_outcome(round: u32, configuration: &Configuration) -> Outcome {
    let (cost_s, interval_s) = configuration.checkpoints.as_ref().map_or((0.0, 0.0), |it| {
        let ms: f64 = it.interval.trim_end_matches("ms").parse().unwrap();
        let cost_s = match it.strategy.as_str() {
            "nonblocking" => 0.02,
            _ => 0.08,
        };
        (cost_s, ms / 1e3)
    });
    let is_weak = configuration.model == "weak";
    let slowdown = if is_weak { 1.0 } else { 2.0 };
    let baseline_s = slowdown * 36.0 / f64::from(configuration.stations);
    let taken = match configuration.checkpoints {
        Some(_) => (18.0 / interval_s).round(),
        None => 0.0,
    };
    let failures = match configuration.faults {
        Faults::None => 0,
        Faults::Single => 1,
        Faults::Periodic(seconds) => (baseline_s / seconds) as usize,
    };
    let recovery = json!({
        "detection_ms": 1.0,
        "restart_ms": 4.0,
        "restore_ms": 10.0,
        "recomputation_ms": 1e3 * interval_s / 2.0,
    });
    let result = json!({
        "verified": true,
        "work_s": baseline_s + taken * cost_s + failures as f64 * interval_s / 2.0,
        "facts": {
            "checkpoints": taken as u64,
            "checkpoint_seconds": taken * cost_s,
            "team_seconds": baseline_s,
            "wire_bytes": 10_000_000,
            "wire_messages": 14,
            "checksum": "right",
        },
        "failures": vec![recovery; failures],
    });
    let mut outcome = Outcome::new(round, (configuration, &configuration.program), interval_s);
    outcome.is_oversubscribed = configuration.is_oversubscribed(2);
    outcome.with_result(Ok(result), Some("right"))
}

fn simulation(stations: u16) -> Simulation {
    let estimate = |strategy, work_lost, restart_fraction| Estimate {
        strategy,
        checkpoints: 20.0,
        forced: 0.0,
        saved_bytes: 3_000_000,
        logged_bytes: 0,
        stations_rolled_back: 64.0,
        work_lost,
        checkpoints_lost: 0.0,
        restart_fraction,
    };
    Simulation {
        study: "designs".to_owned(),
        program: "jacobi".to_owned(),
        stations,
        network: (stations == 2).then(|| "1gbit".to_owned()),
        speeds: vec![Speed {
            model: Model::Weak,
            checkpoints: 0,
            retries: 0,
            // As in real traces, the total work (`seconds * speed_up`) grows with the number of
            // workers.
            seconds: 2.0 / f64::from(stations).sqrt(),
            speed_up: 0.75 * f64::from(stations),
            pages: 7,
            messages: 14,
            bytes: 5_000_000,
        }],
        estimates: vec![
            estimate(Strategy::Coordinated, 0.5, 0.0),
            estimate(Strategy::Independent, 14.0, 0.9),
        ],
    }
}

#[test]
fn report_states_findings_and_lists_failed_runs() {
    let plan: Plan = PLAN.parse().unwrap();
    let mut outcomes = Vec::new();
    for round in 0..plan.repetitions {
        for configuration in plan.due(round, &[]) {
            outcomes.push(synthetic_outcome(round, &configuration));
        }
    }
    let configuration = &plan.round(0)[0];
    let run = || Outcome::new(9, (configuration, &configuration.program), 0.0);
    outcomes.push(run().with_result(Err("a <strange> end".to_owned()), None));
    let wrong = json!({ "verified": true, "facts": { "checksum": "wrong" } });
    outcomes.push(run().with_result(Ok(wrong), Some("right")));
    let machine = Machine {
        hardware: "a small one".to_owned(),
        processors: 2,
        version: "0.1.0".to_owned(),
        date: "today".to_owned(),
    };
    let page = render_report(&plan, &outcomes, &[2, 64].map(simulation), Some(&machine));
    let page = page.replace('\u{a0}', " ");
    for expected in [
        "At an interval of 50ms, nonblocking checkpoints on sequential memory are the cheapest, \
         with an overhead of +20 % (+20 % to +20 %).",
        "On weak memory, nonblocking checkpoints cost +40 %; blocking (+160 %), logging (+160 %) \
         and snooping (+160 %) cost significantly more.",
        "weak memory is fastest for all; sequential memory takes up to 2.0 times as long as \
         the best",
        "fastest with a checkpoint every 400 ms, at an overhead of +40 % (+40 % to +40 %); \
         Young's formula predicts 400 ms",
        "up to 28.0 times as much work (jacobi, 64 stations)",
        "0 are within 10 % of the real bytes and 1 within 10 % of the real messages",
        "<td>-50 % ‡</td><td>+0.0 %</td><td>-92 % ‡</td>",
        "ranges from 165 ms (165 ms to 165 ms)",
        "<td>oversubscribed</td>",
        "<td>does not pay</td>",
        "When message logging pays",
        "<td>8.49 ‡<small>5.00 MB</small></td>",
        "<td>reproduced</td>",
        "<td>not reproduced</td>",
        "Machine: a small one.",
        "2 runs failed",
        "a &lt;strange&gt; end",
        "<svg",
    ] {
        assert!(page.contains(expected), "{expected}: {}", &page[..5000]);
    }
    let empty_report = render_report(&plan, &[], &[], None);
    assert!(empty_report.contains("measurements is unknown"));
    assert!(empty_report.contains("Too few runs have succeeded"));
}
