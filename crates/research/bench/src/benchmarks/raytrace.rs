//! Speedup of the ray tracer on two stations over one, run through the `plurix` command.

use std::path::Path;

use anyhow::Result;

use crate::measurement::{Measurement, Target};
use crate::plurix_cli;
use crate::timing::Plan;

/// Limit on the number of rounds, because each one is slow.
const MAX_ROUNDS: usize = 5;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let program = plurix_cli::find_executable()?;
    let directory = tempfile::tempdir()?;
    let mut rounds = Vec::new();
    for _ in 0..plan.program_pairs.min(MAX_ROUNDS) {
        let one = render_seconds(&program, directory.path(), 1)?;
        let two = render_seconds(&program, directory.path(), 2)?;
        // Record images per second rather than times, so that value / baseline is the speedup.
        rounds.push((1.0 / two, 1.0 / one));
    }
    let (description, baseline) = ("balls scene, 400 × 400, 2 stations", "1 station");
    let measurement =
        Measurement::with_baseline("raytrace", description, "images/s", baseline, &rounds);
    Ok(vec![measurement.target(Target::RatioAtLeast(1.85))])
}

/// Renders the scene and returns the time in seconds.
fn render_seconds(program: &Path, directory: &Path, stations: u32) -> Result<f64> {
    let picture = format!("--out={}", directory.join("balls.png").display());
    let arguments = ["raytrace", "--width=400", "--height=400", &picture];
    plurix_cli::run(program, &arguments.map(str::to_owned), stations)
}
