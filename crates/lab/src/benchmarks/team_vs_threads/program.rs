//! The programs that are measured, as threads and as stations of a team run them.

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

/// The programs.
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

/// A program and how much there is to do for it, as a process of the team is told.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Problem {
    program: Kind,
    /// Points or elements along a side, keys, bodies or molecules.
    side: u64,
    /// Iterations or steps.
    iterations: u64,
    /// Of a sort.
    keys: Option<PathBuf>,
}

/// What a run took, and all that it has found, bit for bit.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) time: Duration,
    pub(super) output: Vec<u8>,
}

/// A program that was found possible.
pub(super) trait Program {
    /// The whole run by threads of this process.
    fn run_threads(&self, workers: u16) -> Result<Run>;

    /// The whole run, as one of the stations of a team of `stations` with one worker each.
    fn run_station(&self, join: &Address, stations: u16) -> Result<Run>;
}

/// What is measured, each with the least speed that it shall have against threads. Makes the file `keys`.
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
                    keys.context("a sort has a file of keys")?,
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

    /// For a reader.
    pub(super) fn description(&self) -> String {
        let (side, iterations) = (self.side, self.iterations);
        match self.program {
            Kind::Jacobi => format!("Jacobi's method on {side}² points, {iterations} iterations"),
            Kind::Sor => format!("over-relaxation of {side}² points, {iterations} iterations"),
            Kind::Matmul => format!("a product of matrices of {side}²"),
            Kind::Sort => format!("a sort of {side} keys"),
            Kind::Lu => format!("factors of a matrix of {side}²"),
            Kind::Fft => format!("a Fourier transform of 2^{side} points"),
            Kind::Radix => format!("a radix sort of {side} keys"),
            Kind::Barnes => format!("{iterations} steps of {side} stars"),
            Kind::Water => format!("{iterations} steps of {side} molecules"),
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

/// A sort, whose input is a file.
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
        "workers have found different results: {output:x?}"
    );
    Ok(Run {
        time: elapsed,
        output: output
            .into_iter()
            .next()
            .context("a station has a worker")?,
    })
}
