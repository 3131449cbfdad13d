//! Subcommands for the built-in programs that can be traced, which are those that only access
//! shared memory.

use plurix::Plain;
use plurix_trace::{Recorded, record};

use crate::app::{AppError, Validate, Validated};
use crate::team::SyntheticProgram;
use crate::{barnes, fft, jacobi, lu, matmul, radix, sor, tsp, water};

/// The options for recording a built-in program.
#[derive(Debug, Clone, PartialEq, clap::Args)]
pub struct RecordArgs<O: clap::Args> {
    /// The program's own options.
    #[command(flatten)]
    pub program: O,
    /// Number of worker threads
    #[arg(long, value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub workers: u16,
}

impl<O: Validate + Plain + clap::Args> RecordArgs<O> {
    fn record(self) -> Result<Recorded, AppError>
    where
        Validated<O>: SyntheticProgram,
    {
        Ok(record(self.workers, &Validated::new(self.program)?)?)
    }
}

/// A built-in program to record, with its options, as a subcommand.
#[derive(Debug, Clone, PartialEq, clap::Subcommand)]
pub enum RecordCommand {
    /// Jacobi solver for the 2D heat equation; workers share boundary rows
    Jacobi(RecordArgs<jacobi::JacobiOptions>),
    /// Red-black successive over-relaxation for the 2D heat equation
    Sor(RecordArgs<sor::SorOptions>),
    /// Dense matrix multiplication; all workers read one operand
    Matmul(RecordArgs<matmul::MatmulOptions>),
    /// Branch-and-bound traveling salesman search with a lock-protected work queue
    Tsp(RecordArgs<tsp::TspOptions>),
    /// Blocked LU factorization of a dense matrix
    Lu(RecordArgs<lu::LuOptions>),
    /// Six-step FFT with three all-to-all transposes
    Fft(RecordArgs<fft::FftOptions>),
    /// Radix sort with scattered writes
    Radix(RecordArgs<radix::RadixOptions>),
    /// Barnes-Hut N-body simulation with a shared octree
    Barnes(RecordArgs<barnes::BarnesOptions>),
    /// Molecular dynamics of water; workers accumulate forces under locks
    Water(RecordArgs<water::WaterOptions>),
}

impl RecordCommand {
    /// Runs the program and records its trace.
    ///
    /// # Errors
    /// [`AppError`] if the program's options are invalid.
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
