//! Whole programs on the transactional heap, run through `plurix demo`.

use anyhow::Result;

use crate::measurement::{Measurement, Target};
use crate::plurix_cli::demo_seconds;
use crate::timing::{Plan, repeat, seconds_of};

/// The name, description and arguments of programs that run for a few seconds.
const WORKLOADS: [(&str, &str, &str); 2] = [
    (
        "raytrace",
        "balls scene, 640 × 640, 2 stations",
        "--width=640 --height=640 --out=balls.png",
    ),
    (
        "bank",
        "bank, 400 000 transfers, 100 000 accounts, 2 stations",
        "--accounts=100000 --transfers=50000",
    ),
];

/// Checkpoint strategies with their maximum run time, relative to that of the first.
const STRATEGIES: [(&str, f64); 3] = [("none", 1.0), ("nonblocking", 1.03), ("log", 1.1)];

/// Measures the speedup of the ray tracer on two stations over one.
pub(crate) fn raytrace(plan: &Plan) -> Result<Vec<Measurement>> {
    let render = "raytrace --width=400 --height=400 --out=balls.png";
    let rounds = repeat(plan.program_pairs.min(5), || {
        let one = demo_seconds(&format!("{render} --stations=1"))?;
        let two = demo_seconds(&format!("{render} --stations=2"))?;
        // Record images per second rather than times, so that value / baseline is the speedup.
        Ok((1.0 / two, 1.0 / one))
    })?;
    let (description, baseline) = ("balls scene, 400 × 400, 2 stations", "1 station");
    let result = Measurement::with_baseline("raytrace", description, "images/s", baseline, &rounds);
    Ok(vec![result.goal(Target::RatioAtLeast(1.85))])
}

/// Measures the cost of transactions for a program that does little more than copy its data.
pub(crate) fn jacobi(plan: &Plan) -> Result<Vec<Measurement>> {
    let iterations = plan.scale.choose(20, 600, 600);
    let weak =
        format!("jacobi --dir job --stations 2 --side 1000 --iterations {iterations} --no-verify");
    let transactional = format!(
        "{weak} --model transactional --coherence invalidate --station-checkpoints independent"
    );
    let time = |arguments| seconds_of(|| demo_seconds(arguments));
    // The runs are short, so their times vary more than those of other programs.
    let rounds = repeat(3 * plan.required_pairs, || {
        Ok((time(&transactional)?, time(&weak)?))
    })?;
    let description = format!(
        "the whole command, 1000² points, {iterations} iterations, 2 stations, invalidate mode with \
         independent checkpoints"
    );
    let (name, baseline) = ("transactional-jacobi", "weak consistency");
    Ok(vec![
        Measurement::with_baseline(name, description, "s", baseline, &rounds)
            .requirement(Target::RatioAtMost(3.0))
            .goal(Target::RatioAtMost(1.5)),
    ])
}

/// Measures the slowdown by non-blocking checkpoints, and by checkpoints built from the WAL.
pub(crate) fn checkpoint_overhead(plan: &Plan) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::new();
    for (program, workload, arguments) in WORKLOADS {
        let mut seconds = vec![[0.0; STRATEGIES.len()]; plan.program_pairs];
        for (round, seconds) in seconds.iter_mut().enumerate() {
            // Rotate the order of the strategies to avoid bias.
            for index in (0..STRATEGIES.len()).map(|it| (round + it) % STRATEGIES.len()) {
                let options = format!("--stations=2 --checkpoint={}", STRATEGIES[index].0);
                seconds[index] = demo_seconds(&format!("{program} {arguments} {options}"))?;
            }
        }
        for (index, (strategy, max_ratio)) in STRATEGIES.into_iter().enumerate().skip(1) {
            let rounds: Vec<_> = seconds.iter().map(|it| (it[index], it[0])).collect();
            let name = format!("checkpoint-overhead-{program}-{strategy}");
            let description = format!("{workload}, one {strategy} checkpoint per second");
            let baseline = "no checkpoints";
            let result = Measurement::with_baseline(name, description, "s", baseline, &rounds);
            measurements.push(result.goal(Target::RatioAtMost(max_ratio)));
        }
    }
    Ok(measurements)
}
