//! Slowdown of a whole program by team checkpoints. A fixed workload runs without checkpoints, with
//! non-blocking checkpoints and with blocking checkpoints.

use std::collections::HashMap;
use std::path::Path;

use anyhow::{Context, Result};
use plurix_wire::CheckpointStrategy;

use crate::measurement::{Measurement, Target};
use crate::plurix_cli;
use crate::timing::{Plan, Scale};

/// Each strategy with its target run time, relative to a run without checkpoints.
const STRATEGIES: [(CheckpointStrategy, Target); 2] = [
    (CheckpointStrategy::NonBlocking, Target::RatioAtMost(1.05)),
    (CheckpointStrategy::Blocking, Target::None),
];

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let program = plurix_cli::find_executable()?;
    let workload = Workload::for_plan(plan);
    let mut checkpoints = HashMap::new();
    let strategies = STRATEGIES.map(|(strategy, _)| strategy);
    let rounds = plurix_cli::compare_strategies(plan.program_pairs, strategies, |strategy| {
        let [seconds, count] = workload.run(&program, strategy)?;
        checkpoints.insert(strategy, count);
        Ok(seconds)
    })?;
    let measurements = STRATEGIES.into_iter().zip(rounds);
    let measurements = measurements.map(|((strategy, target), rounds)| {
        let name = format!("team-checkpoint-overhead-{strategy}");
        let description = format!(
            "{}, {strategy} checkpoint every {} s",
            workload.description(),
            workload.interval_s
        );
        let baseline = "no checkpoints";
        let checkpoints = checkpoints[&Some(strategy)];
        let measurement = Measurement::with_baseline(name, description, "s", baseline, &rounds);
        measurement
            .target(target)
            .note(format!("{checkpoints} checkpoints in the last run"))
    });
    Ok(measurements.collect())
}

/// Jacobi iteration on two stations.
struct Workload {
    side: u32,
    iterations: u32,
    interval_s: f64,
}

impl Workload {
    fn for_plan(plan: &Plan) -> Self {
        let (side, iterations, interval_s) = match plan.scale {
            Scale::Quick => (512, 1000, 0.1),
            Scale::Short => (2048, 1200, 1.0),
            // Run longer, because the first two checkpoints allocate memory that later ones reuse.
            Scale::Full => (2048, 4000, 1.0),
        };
        Self {
            side,
            iterations,
            interval_s,
        }
    }

    fn description(&self) -> String {
        let Self {
            side, iterations, ..
        } = self;
        format!("Jacobi, {side} × {side}, {iterations} iterations, 2 stations")
    }

    /// Runs the workload. Returns its run time in seconds and the number of checkpoints.
    fn run(&self, program: &Path, strategy: Option<CheckpointStrategy>) -> Result<[f64; 2]> {
        let interval =
            strategy.map(|_| format!("--checkpoint-interval={:.0}us", self.interval_s * 1e6));
        let strategy = strategy.map_or("none", CheckpointStrategy::name);
        let mut arguments = vec![
            "jacobi".to_owned(),
            format!("--side={}", self.side),
            format!("--iterations={}", self.iterations),
            "--no-verify".to_owned(),
            format!("--checkpoint={strategy}"),
        ];
        arguments.extend(interval);
        let summary = plurix_cli::run_with_summary(program, &arguments, 2)?;
        let fact = |name: &str| {
            summary["facts"][name]
                .as_f64()
                .with_context(|| format!("the run summary has no '{name}'"))
        };
        Ok([fact("team_seconds")?, fact("checkpoints")?])
    }
}
