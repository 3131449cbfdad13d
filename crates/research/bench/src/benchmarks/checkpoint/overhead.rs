//! Slowdown of whole programs by heap checkpoints. A fixed workload runs without checkpoints, with
//! non-blocking checkpoints, and with checkpoints built from the WAL.

use std::path::Path;

use anyhow::Result;
use plurix_wire::CheckpointStrategy;

use crate::measurement::{Measurement, Rounds, Target};
use crate::plurix_cli;
use crate::timing::Plan;

/// A program with arguments that make it run for a few seconds.
struct Workload {
    name: &'static str,
    description: &'static str,
    arguments: &'static [&'static str],
}

const WORKLOADS: [Workload; 2] = [
    Workload {
        name: "raytrace",
        description: "balls scene, 640 × 640, 2 stations",
        arguments: &["raytrace", "--width=640", "--height=640"],
    },
    Workload {
        name: "bank",
        description: "bank, 400 000 transfers, 100 000 accounts, 2 stations",
        arguments: &["bank", "--accounts=100000", "--transfers=50000"],
    },
];

/// Each strategy with its maximum run time, relative to a run without checkpoints.
const STRATEGIES: [(CheckpointStrategy, f64); 2] = [
    (CheckpointStrategy::NonBlocking, 1.03),
    (CheckpointStrategy::Log, 1.1),
];

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let program = plurix_cli::find_executable()?;
    let mut measurements = Vec::new();
    for workload in WORKLOADS {
        let rounds = compare_strategies(plan, &program, &workload)?;
        for ((strategy, target), rounds) in STRATEGIES.into_iter().zip(rounds) {
            let name = format!("checkpoint-overhead-{}-{strategy}", workload.name);
            let program = workload.description;
            let description = format!("{program}, one {strategy} checkpoint per second");
            let baseline = "no checkpoints";
            let measurement = Measurement::with_baseline(name, description, "s", baseline, &rounds);
            measurements.push(measurement.target(Target::RatioAtMost(target)));
        }
    }
    Ok(measurements)
}

/// Times `workload` with each of the [`STRATEGIES`] and without checkpoints, rotating the order to
/// avoid bias. Returns `(with, without)` pairs for each strategy.
fn compare_strategies(plan: &Plan, program: &Path, workload: &Workload) -> Result<[Rounds; 2]> {
    let [one, other] = STRATEGIES.map(|(strategy, _)| Some(strategy));
    let mut rounds = [Vec::new(), Vec::new()];
    for pair in 0..plan.program_pairs {
        let mut seconds = [0.0; 3];
        for index in (pair..pair + 3).map(|slot| slot % 3) {
            seconds[index] = run_seconds(program, workload, [None, one, other][index])?;
        }
        rounds[0].push((seconds[1], seconds[0]));
        rounds[1].push((seconds[2], seconds[0]));
    }
    Ok(rounds)
}

/// Runs the workload and returns its run time in seconds.
fn run_seconds(
    program: &Path,
    workload: &Workload,
    strategy: Option<CheckpointStrategy>,
) -> Result<f64> {
    let directory = tempfile::tempdir()?;
    let mut arguments: Vec<String> = workload.arguments.iter().map(ToString::to_string).collect();
    if workload.name == "raytrace" {
        let picture = directory.path().join("out.png");
        arguments.push(format!("--out={}", picture.display()));
    }
    let strategy = strategy.map_or("none", CheckpointStrategy::name);
    arguments.push(format!("--checkpoint={strategy}"));
    plurix_cli::run(program, &arguments, 2)
}
