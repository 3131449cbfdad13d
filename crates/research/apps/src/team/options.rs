//! Command-line options common to all team applications.

use plurix::team::Consistency;

use crate::app::cli_defaults;

/// Options that configure a team and the verification of its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::Args)]
pub struct TeamArguments {
    /// Number of worker threads per station
    #[arg(long = "threads", value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u16).range(1..))]
    pub workers: u16,
    /// Consistency model: weak (writes become visible at synchronization), sequential, or
    /// transactional (writes commit at barriers, and a failure does not roll back other stations)
    #[arg(long, value_name = "MODEL", default_value_t)]
    pub model: Consistency,
    /// Amount of memory fetched per page fault: a power of two from 4KiB to 64KiB. Applies to weak
    /// and sequential regions [default: chosen by the program]
    #[arg(long = "block-size", value_name = "SIZE", value_parser = parse_block_size)]
    pub block_size_kib: Option<u8>,
    /// Enable sender-based message logging: after a station fails, only its replacement rolls back
    /// while the others wait. Applies to weak and sequential regions
    #[arg(long)]
    pub message_logging: bool,
    /// Skip verification steps that may take longer than the run itself
    #[arg(long)]
    pub no_verify: bool,
}

fn parse_block_size(text: &str) -> Result<u8, &'static str> {
    let is_valid = |kib: &u8| kib.is_power_of_two() && (4..=64).contains(kib);
    let kib = text.strip_suffix("KiB").and_then(|kib| kib.parse().ok());
    let kib = kib.filter(is_valid);
    kib.ok_or("expected 4KiB, 8KiB, 16KiB, 32KiB or 64KiB")
}

impl TeamArguments {
    /// Returns the default options with the consistency model `model`.
    #[must_use]
    pub fn with_model(model: Consistency) -> Self {
        Self {
            model,
            ..Self::default()
        }
    }
}

impl Default for TeamArguments {
    fn default() -> Self {
        cli_defaults()
    }
}
