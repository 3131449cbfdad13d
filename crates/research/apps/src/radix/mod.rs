//! Parallel least-significant-digit radix sort. For each digit, every worker scatters its keys
//! across the whole output array.
//!
//! ```text
//!   each worker   builds a histogram │ computes offsets from all histograms, scatters its keys
//!                                 barrier
//! ```
//!
//! See Blelloch et al., *A comparison of sorting algorithms for the Connection Machine CM-2*,
//! SPAA 1991. Modeled on Radix from SPLASH-2. The permutation stresses the memory system with many
//! short, scattered writes.
//!
//! `kernel` contains the counting sort for one digit.

mod kernel;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated, checksum_report};
use crate::bank::SplitMix64;
use crate::team::{SyntheticProgram, checksum};

/// Options of the `radix` application.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix demo radix --stations 2
  plurix demo radix --stations 2 --threads 2 --count 20000000 --kill 1@300ms

The defaults are the SPLASH-2 base problem size. Station failures do not change the result.")]
pub struct RadixOptions {
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 1 << 18)]
    pub count: u64,
    /// Exclusive upper bound of the keys
    #[arg(long, value_name = "N", default_value_t = 1 << 19)]
    pub below: u64,
    /// Number of values per digit; must be a power of two
    #[arg(long, value_name = "N", default_value_t = 1 << 10)]
    pub radix: u64,
    /// Random seed for the keys
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}

/// The radix sort program with validated options.
pub type Radix = Validated<RadixOptions>;

impl Validate for RadixOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--count", self.count, 1..=1 << 31)?;
        InvalidOption::check_range("--below", self.below, 1..=1 << 32)?;
        InvalidOption::check_range("--radix", self.radix, 16..=1 << 16)?;
        let is_valid = self.radix.is_power_of_two();
        InvalidOption::check(is_valid, "--radix", self.radix, "a power of two")
    }
}

/// The result of a run, or one worker's contribution to it.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Checksum of the sorted keys.
    pub checksum: u64,
    /// Number of keys that are smaller than their predecessor.
    pub inversions: u64,
}

impl Radix {
    /// Returns the number of keys.
    fn keys(&self) -> usize {
        self.count as usize
    }

    /// Returns the number of values per digit.
    fn radix(&self) -> usize {
        self.radix as usize
    }

    /// Returns the number of digits per key.
    fn digits(&self) -> u32 {
        let bits = u64::BITS - (self.below - 1).leading_zeros();
        bits.div_ceil(self.radix.ilog2()).max(1)
    }

    /// Fills `keys` with the input keys, starting at index `first`.
    fn fill(&self, first: usize, keys: &mut [u32]) {
        let mut generator = SplitMix64::new(self.seed).skip(first as u64);
        keys.fill_with(|| generator.next_below(self.below) as u32);
    }

    /// Returns the contribution of the sorted `keys`, which start at index `first`, to the result.
    /// `before` is the preceding key.
    fn outcome(&self, first: usize, before: u32, keys: &[u32]) -> Outcome {
        let pairs = keys.iter().zip(std::iter::once(&before).chain(keys));
        let inversions = pairs.filter(|(key, predecessor)| key < predecessor);
        Outcome {
            checksum: checksum::of_words((first..).zip(keys.iter().map(|&key| key.into()))),
            inversions: inversions.count() as u64,
        }
    }
}

impl Outcome {
    /// Combines the results for two disjoint ranges of keys.
    fn merge(self, other: Self) -> Self {
        Self {
            checksum: self.checksum.wrapping_add(other.checksum),
            inversions: self.inversions + other.inversions,
        }
    }
}

impl SyntheticProgram for Radix {
    const NAME: &'static str = "radix";

    /// One phase for initialization, two per digit, and one to compute the result.
    fn phases(&self) -> u64 {
        2 * u64::from(self.digits()) + 2
    }

    /// Computes the reference result with the standard library's sort.
    fn serial(&self) -> Outcome {
        let mut keys = vec![0; self.keys()];
        self.fill(0, &mut keys);
        keys.sort_unstable();
        self.outcome(0, 0, &keys)
    }

    fn report(&self, outcome: &Outcome) -> Report {
        let mut report = checksum_report(outcome.checksum).with("keys", self.count);
        report.verified = Some(outcome.inversions == 0);
        report
    }
}
