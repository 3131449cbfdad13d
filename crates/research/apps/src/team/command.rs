//! The list of the [`SyntheticProgram`]s, which can both run on a team and be recorded in a trace.

use plurix::{Plain, Station};
use plurix_trace::Recorded;

use super::app::{TeamApp, register};
use super::{Placement, SyntheticProgram, TeamArguments};
use crate::app::{App, AppError, Validate, Validated};
use crate::{barnes, fft, jacobi, lu, matmul, radix, sor, tsp, water};

/// A program as a subcommand, with its own options and the options `A` that all programs share.
#[derive(Debug, Clone, PartialEq, clap::Subcommand)]
pub enum SyntheticCommand<A: clap::Args> {
    /// Jacobi solver for the 2D heat equation; workers share boundary rows
    Jacobi(ProgramArgs<jacobi::JacobiOptions, A>),
    /// Red-black successive over-relaxation for the 2D heat equation
    Sor(ProgramArgs<sor::SorOptions, A>),
    /// Dense matrix multiplication; all workers read one operand
    Matmul(ProgramArgs<matmul::MatmulOptions, A>),
    /// Branch-and-bound traveling salesman search with a lock-protected work queue
    Tsp(ProgramArgs<tsp::TspOptions, A>),
    /// Blocked LU factorization of a dense matrix
    Lu(ProgramArgs<lu::LuOptions, A>),
    /// Six-step FFT with three all-to-all transposes
    Fft(ProgramArgs<fft::FftOptions, A>),
    /// Radix sort with scattered writes
    Radix(ProgramArgs<radix::RadixOptions, A>),
    /// Barnes-Hut N-body simulation with a shared octree
    Barnes(ProgramArgs<barnes::BarnesOptions, A>),
    /// Molecular dynamics of water; workers accumulate forces under locks
    Water(ProgramArgs<water::WaterOptions, A>),
}

/// Registers the tasks that let `station` run each of the programs.
pub(crate) fn register_synthetic(station: &mut Station) {
    register::<jacobi::Jacobi>(station);
    register::<sor::Sor>(station);
    register::<matmul::Matmul>(station);
    register::<tsp::Tsp>(station);
    register::<lu::Lu>(station);
    register::<fft::Fft>(station);
    register::<radix::Radix>(station);
    register::<barnes::Barnes>(station);
    register::<water::Water>(station);
}

/// The options of one program, and those that all programs share.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub struct ProgramArgs<O: clap::Args, A: clap::Args> {
    #[command(flatten)]
    program: O,
    #[command(flatten)]
    common: A,
}

/// The options for recording a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::Args)]
pub struct RecordArguments {
    /// Number of worker threads
    #[arg(long, value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u16).range(1..=4096))]
    workers: u16,
}

impl<A: clap::Args + Copy> SyntheticCommand<A> {
    fn parts(&self) -> (&dyn ProgramOptions, A) {
        match self {
            Self::Jacobi(it) => (&it.program, it.common),
            Self::Sor(it) => (&it.program, it.common),
            Self::Matmul(it) => (&it.program, it.common),
            Self::Tsp(it) => (&it.program, it.common),
            Self::Lu(it) => (&it.program, it.common),
            Self::Fft(it) => (&it.program, it.common),
            Self::Radix(it) => (&it.program, it.common),
            Self::Barnes(it) => (&it.program, it.common),
            Self::Water(it) => (&it.program, it.common),
        }
    }

    pub(crate) fn name(&self) -> &'static str {
        self.parts().0.name()
    }

    pub(crate) fn common(&self) -> A {
        self.parts().1
    }
}

impl SyntheticCommand<TeamArguments> {
    /// Validates the options and creates the application.
    pub(crate) fn to_app(&self, placement: Placement) -> Result<Box<dyn App>, AppError> {
        let (program, team) = self.parts();
        program.to_app(team, placement)
    }
}

impl SyntheticCommand<RecordArguments> {
    /// Validates the options, runs the program and records its trace.
    pub fn record(&self) -> Result<Recorded, AppError> {
        let (program, arguments) = self.parts();
        program.record(arguments.workers)
    }
}

/// The options of any [`SyntheticProgram`].
trait ProgramOptions {
    fn name(&self) -> &'static str;
    fn to_app(&self, team: TeamArguments, placement: Placement) -> Result<Box<dyn App>, AppError>;
    fn record(&self, workers: u16) -> Result<Recorded, AppError>;
}

impl<O: Validate + Plain> ProgramOptions for O
where
    Validated<O>: SyntheticProgram,
{
    fn name(&self) -> &'static str {
        Validated::<O>::NAME
    }

    fn to_app(&self, team: TeamArguments, placement: Placement) -> Result<Box<dyn App>, AppError> {
        let program = Validated::new(*self)?;
        Ok(Box::new(TeamApp::new(program, team, placement)?))
    }

    fn record(&self, workers: u16) -> Result<Recorded, AppError> {
        Ok(plurix_trace::record(workers, &Validated::new(*self)?)?)
    }
}
