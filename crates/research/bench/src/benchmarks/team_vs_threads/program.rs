//! The measured programs, with adapters that run them on threads or on a team.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plurix::Options;
use plurix::net::Address;
use plurix::team::{Report, TeamOptions};
use plurix::zerocopy::IntoBytes;
use plurix_apps::barnes::{Barnes, BarnesOptions};
use plurix_apps::fft::{Fft, FftOptions};
use plurix_apps::jacobi::{Jacobi, JacobiOptions};
use plurix_apps::lu::{Lu, LuOptions};
use plurix_apps::matmul::{Matmul, MatmulOptions};
use plurix_apps::radix::{Radix, RadixOptions};
use plurix_apps::sor::{Sor, SorOptions};
use plurix_apps::sort::{self, Sort, TeamSort};
use plurix_apps::team::SyntheticProgram;
use plurix_apps::water::{Water, WaterOptions};
use serde::{Deserialize, Serialize};

use crate::timing::ProgramSizes;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Jacobi,
    Sor,
    Matmul,
    Sort,
    Lu,
    Fft,
    Radix,
    Barnes,
    Water,
}

/// A program and its problem size, as passed to the helper process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Problem {
    program: Kind,
    /// Side length, or number of keys, bodies or molecules. For the FFT, the base-2 logarithm of
    /// the number of points.
    side: u64,
    /// Number of iterations or time steps.
    iterations: u64,
    /// Input file, for `Sort` only.
    keys: Option<PathBuf>,
}

/// Run time and raw result bytes of one run.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) time: Duration,
    pub(super) output: Vec<u8>,
}

/// A program with validated options.
pub(super) trait Program {
    /// Runs the program on `workers` threads of this process.
    fn run_threads(&self, workers: u16) -> Result<Run>;

    /// Runs the program as one of `stations` stations, each with one worker.
    fn run_station(&self, join: &Address, stations: u16) -> Result<Run>;
}

/// Returns each problem with its minimum speed relative to threads. Generates the sort input at
/// `keys`.
pub(super) fn sizes(sizes: &ProgramSizes, keys: &Path) -> Result<[(Problem, f64); 9]> {
    sort::generate(keys, sizes.keys, 1)?;
    let size = |program, side, iterations| Problem {
        program,
        side,
        iterations,
        keys: None,
    };
    let to_sort = Problem {
        keys: Some(keys.to_owned()),
        ..size(Kind::Sort, sizes.keys, 0)
    };
    Ok([
        (size(Kind::Jacobi, sizes.grid, sizes.iterations), 0.85),
        (size(Kind::Sor, sizes.grid, sizes.iterations), 0.8),
        (size(Kind::Matmul, sizes.matrix, 0), 0.9),
        (to_sort, 0.6),
        (size(Kind::Lu, sizes.matrix, 0), 0.8),
        (size(Kind::Fft, sizes.log_points, 0), 0.5),
        (size(Kind::Radix, sizes.keys, 0), 0.5),
        (size(Kind::Barnes, sizes.bodies, sizes.steps), 0.8),
        (size(Kind::Water, sizes.molecules, sizes.steps), 0.8),
    ])
}

impl Problem {
    pub(super) fn program(&self) -> Result<Box<dyn Program>> {
        let Problem {
            side, iterations, ..
        } = *self;
        Ok(match self.program {
            Kind::Jacobi => Box::new(Jacobi::new(JacobiOptions { side, iterations })?),
            Kind::Sor => Box::new(Sor::new(SorOptions {
                side,
                iterations,
                ..SorOptions::default()
            })?),
            Kind::Matmul => Box::new(Matmul::new(MatmulOptions {
                side,
                ..MatmulOptions::default()
            })?),
            Kind::Sort => {
                let keys = self.keys.as_deref();
                Box::new(FileSort(Sort::new(
                    keys.context("the sort benchmark needs a key file")?,
                )?))
            }
            Kind::Lu => Box::new(Lu::new(LuOptions {
                side,
                block: 32,
                ..LuOptions::default()
            })?),
            Kind::Fft => Box::new(Fft::new(FftOptions {
                log_points: side,
                ..FftOptions::default()
            })?),
            Kind::Radix => Box::new(Radix::new(RadixOptions {
                count: side,
                ..RadixOptions::default()
            })?),
            Kind::Barnes => Box::new(Barnes::new(BarnesOptions {
                bodies: side,
                steps: iterations,
                ..BarnesOptions::default()
            })?),
            Kind::Water => Box::new(Water::new(WaterOptions {
                molecules: side,
                steps: iterations,
                ..WaterOptions::default()
            })?),
        })
    }

    pub(super) fn name(&self) -> String {
        format!("{:?}", self.program).to_lowercase()
    }

    /// Describes the problem for reports.
    pub(super) fn description(&self) -> String {
        let (side, iterations) = (self.side, self.iterations);
        match self.program {
            Kind::Jacobi => format!("Jacobi, {side}² points, {iterations} iterations"),
            Kind::Sor => format!("SOR, {side}² points, {iterations} iterations"),
            Kind::Matmul => format!("matrix multiplication, {side}² elements"),
            Kind::Sort => format!("sort, {side} keys"),
            Kind::Lu => format!("LU factorization, {side}² elements"),
            Kind::Fft => format!("FFT, 2^{side} points"),
            Kind::Radix => format!("radix sort, {side} keys"),
            Kind::Barnes => format!("Barnes-Hut, {side} bodies, {iterations} steps"),
            Kind::Water => format!("Water, {side} molecules, {iterations} steps"),
        }
    }
}

impl<P: SyntheticProgram> Program for P {
    fn run_threads(&self, workers: u16) -> Result<Run> {
        let begin = Instant::now();
        let output = SyntheticProgram::run_on_threads(self, workers);
        Ok(Run {
            time: begin.elapsed(),
            output: output.as_bytes().to_vec(),
        })
    }

    fn run_station(&self, join: &Address, stations: u16) -> Result<Run> {
        join_and_run(join, stations, self)
    }
}

/// The sort program, which reads its input from a file.
struct FileSort(Sort);

impl Program for FileSort {
    fn run_threads(&self, workers: u16) -> Result<Run> {
        let begin = Instant::now();
        let output = self.0.run_on_threads(workers)?;
        Ok(Run {
            time: begin.elapsed(),
            output: output.as_bytes().to_vec(),
        })
    }

    fn run_station(&self, join: &Address, stations: u16) -> Result<Run> {
        join_and_run(
            join,
            stations,
            &TeamSort::new(self.0.input(), stations.into())?,
        )
    }
}

fn join_and_run<P>(join: &Address, stations: u16, program: &P) -> Result<Run>
where
    P: plurix::team::Program<Output: IntoBytes + plurix::zerocopy::Immutable>,
{
    let team = TeamOptions::new("program").stations(stations);
    let Report {
        outputs, elapsed, ..
    } = plurix::team::run(join, Options::default(), &team, program)?;
    let output: Vec<_> = outputs
        .iter()
        .map(|output| output.as_bytes().to_vec())
        .collect();
    ensure!(
        output.windows(2).all(|pair| pair[0] == pair[1]),
        "workers returned different results: {output:x?}"
    );
    Ok(Run {
        time: elapsed,
        output: output
            .into_iter()
            .next()
            .context("the station has no workers")?,
    })
}
