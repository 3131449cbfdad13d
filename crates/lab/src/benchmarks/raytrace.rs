//! The ray tracer with two stations against one, through the command that users type. Needs the
//! `plurix` program beside this one: `cargo build --release`.

use std::path::Path;

use anyhow::Result;

use crate::measurement::{Measurement, Target};
use crate::plurix_cli;
use crate::timing::Plan;

/// Rounds are long, so a few will do.
const MAX_ROUNDS: usize = 5;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let Some(program) = plurix_cli::find_executable("raytrace")? else {
        return Ok(Vec::new());
    };
    let directory = tempfile::tempdir()?;
    let mut rounds = Vec::new();
    for _ in 0..plan.rounds.min(MAX_ROUNDS) {
        let one = render_seconds(&program, directory.path(), 1)?;
        let two = render_seconds(&program, directory.path(), 2)?;
        // As rates, so that the ratio is the speed-up.
        rounds.push((1.0 / two, 1.0 / one));
    }
    let (description, baseline) = ("the balls scene, 2 stations", "the same with 1 station");
    let measurement =
        Measurement::with_baseline("raytrace", description, "pictures/s", baseline, &rounds);
    Ok(vec![measurement.target(Target::RatioAtLeast(1.85))])
}

/// Seconds that rendering takes.
fn render_seconds(program: &Path, directory: &Path, stations: u32) -> Result<f64> {
    let picture = format!("--out={}", directory.join("balls.png").display());
    plurix_cli::run(program, &["raytrace".to_owned(), picture], stations)
}
