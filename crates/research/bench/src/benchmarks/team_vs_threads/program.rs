//! The measured programs, with adapters that run them on threads or on a team.

use std::time::{Duration, Instant};

use anyhow::Result;
use plurix::net::Address;
use plurix::team::{TeamOptions, run_on_threads};
use plurix::{Options, Plain};
use plurix_apps::app::cli_defaults;
use plurix_apps::barnes::{Barnes, BarnesOptions};
use plurix_apps::fft::{Fft, FftOptions};
use plurix_apps::jacobi::{Jacobi, JacobiOptions};
use plurix_apps::lu::{Lu, LuOptions};
use plurix_apps::matmul::{Matmul, MatmulOptions};
use plurix_apps::radix::{Radix, RadixOptions};
use plurix_apps::sor::{Sor, SorOptions};
use plurix_apps::water::{Water, WaterOptions};

use super::WORKERS;
use crate::timing::Scale;

/// A program with its problem size.
pub(super) struct Problem {
    pub(super) name: &'static str,
    pub(super) description: String,
    /// Target for the speed of the team, relative to threads.
    pub(super) min_speed: f64,
    pub(super) program: Box<dyn Program>,
}

/// Run time and raw result bytes of one run.
pub(super) struct Run {
    pub(super) time: Duration,
    pub(super) output: Vec<u8>,
}

/// A team program of any type.
pub(super) trait Program {
    /// Runs the program on threads of this process.
    fn run_threads(&self) -> Result<Run>;

    /// Runs the program as one station of a team that has one worker per station.
    fn run_station(&self, join: &Address) -> Result<Run>;
}

/// Returns all problems at `scale`.
pub(super) fn problems(scale: Scale) -> Result<Vec<Problem>> {
    let size = |quick, normal| scale.choose(quick, normal, normal);
    let (side, iterations, steps) = (size(256, 2048), size(20, 200), size(2, 10));
    let (bodies, molecules) = (size(1000, 16_384), size(100, 1000));
    let (log_points, seed) = (size(12, 22), 1);
    let count = scale.choose(1 << 17, 16 << 20, 16 << 20);
    let mut problems = Vec::new();
    let mut add = |name, description, min_speed, program: Box<dyn Program>| {
        problems.push(Problem {
            name,
            description,
            min_speed,
            program,
        });
    };

    let jacobi = Jacobi::new(JacobiOptions { side, iterations })?;
    let grid = format!("{side}² points, {iterations} iterations");
    add("jacobi", format!("Jacobi, {grid}"), 0.85, Box::new(jacobi));

    let sor = Sor::new(SorOptions {
        side,
        iterations,
        ..cli_defaults()
    })?;
    add("sor", format!("SOR, {grid}"), 0.8, Box::new(sor));

    let matmul = Matmul::new(MatmulOptions { side, seed })?;
    let description = format!("matrix multiplication, {side}² elements");
    add("matmul", description, 0.9, Box::new(matmul));

    let block = 32;
    let lu = Lu::new(LuOptions { side, block, seed })?;
    let description = format!("LU factorization, {side}² elements");
    add("lu", description, 0.8, Box::new(lu));

    let fft = Fft::new(FftOptions { log_points, seed })?;
    let description = format!("FFT, 2^{log_points} points");
    add("fft", description, 0.5, Box::new(fft));

    let radix = Radix::new(RadixOptions {
        count,
        ..cli_defaults()
    })?;
    let description = format!("radix sort, {count} keys");
    add("radix", description, 0.5, Box::new(radix));

    let barnes = Barnes::new(BarnesOptions {
        bodies,
        steps,
        seed,
    })?;
    let description = format!("Barnes-Hut, {bodies} bodies, {steps} steps");
    add("barnes", description, 0.8, Box::new(barnes));

    let water = Water::new(WaterOptions {
        molecules,
        steps,
        seed,
    })?;
    let description = format!("Water, {molecules} molecules, {steps} steps");
    add("water", description, 0.8, Box::new(water));
    Ok(problems)
}

impl<P: plurix::team::Program<Output: Plain>> Program for P {
    fn run_threads(&self) -> Result<Run> {
        let begin = Instant::now();
        let outputs = run_on_threads(WORKERS, self)?;
        Ok(Run::new(begin.elapsed(), &outputs[0]))
    }

    fn run_station(&self, join: &Address) -> Result<Run> {
        let team = TeamOptions::new("program").stations(WORKERS);
        let report = plurix::team::run(join, Options::default(), &team, self)?;
        Ok(Run::new(report.elapsed, &report.outputs[0]))
    }
}

impl Run {
    fn new(time: Duration, output: &impl Plain) -> Self {
        let output = output.as_bytes().to_vec();
        Self { time, output }
    }
}
