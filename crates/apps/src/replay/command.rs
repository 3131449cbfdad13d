//! The programs that can be recorded: all they do is work on memory that they share.

use plurix::Plain;

use super::{Recorded, record};
use crate::app::{AppError, Validate, Validated};
use crate::team::SyntheticProgram;
use crate::{barnes, fft, jacobi, lu, matmul, radix, sor, tsp, water};

/// What is recorded of a program.
#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct RecordArgs<O: clap::Args> {
    /// What the program computes.
    #[command(flatten)]
    pub program: O,
    /// Threads that run it, each of them a worker
    #[arg(long, value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub workers: u16,
}

impl<O: Validate + Plain + clap::Args> RecordArgs<O> {
    fn record(self) -> Result<Recorded, AppError>
    where
        Validated<O>: SyntheticProgram,
    {
        record(self.workers, &Validated::new(self.program)?)
    }
}

/// A program to be recorded with its options, as a subcommand.
#[derive(Debug, Clone, PartialEq, clap::Subcommand)]
pub enum RecordCommand {
    /// Jacobi's method: workers share the edges of their rows
    Jacobi(RecordArgs<jacobi::JacobiOptions>),
    /// Red-black over-relaxation
    Sor(RecordArgs<sor::SorOptions>),
    /// A product of matrices: all workers read one of the factors
    Matmul(RecordArgs<matmul::MatmulOptions>),
    /// The shortest round trip: workers take their work from under a lock
    Tsp(RecordArgs<tsp::TspOptions>),
    /// A matrix, factored by blocks
    Lu(RecordArgs<lu::LuOptions>),
    /// Fourier's transform: everybody sends a part to everybody
    Fft(RecordArgs<fft::FftOptions>),
    /// Numbers, sorted digit by digit: they are written all over the memory
    Radix(RecordArgs<radix::RadixOptions>),
    /// Stars and their gravity: workers read a common tree
    Barnes(RecordArgs<barnes::BarnesOptions>),
    /// Molecules of water: workers add up forces under locks
    Water(RecordArgs<water::WaterOptions>),
}

impl RecordCommand {
    /// Records what the program's workers do.
    ///
    /// # Errors
    /// [`AppError`] if its options make no sense.
    pub fn record(self) -> Result<Recorded, AppError> {
        match self {
            Self::Jacobi(options) => options.record(),
            Self::Sor(options) => options.record(),
            Self::Matmul(options) => options.record(),
            Self::Tsp(options) => options.record(),
            Self::Lu(options) => options.record(),
            Self::Fft(options) => options.record(),
            Self::Radix(options) => options.record(),
            Self::Barnes(options) => options.record(),
            Self::Water(options) => options.record(),
        }
    }
}
