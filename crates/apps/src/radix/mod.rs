//! Sorts numbers digit by digit, the lowest first: for each digit every worker sends its numbers to where they belong,
//! which is somewhere in everybody's memory.
//!
//! ```text
//!   each worker     counts its numbers by digit │ learns from all counts where its own begin, and writes them there
//!                                          barrier
//! ```
//!
//! Source: Blelloch et al., *A comparison of sorting algorithms for the Connection Machine CM-2*, SPAA 1991; it is the
//! radix sort of the SPLASH-2 programs. What it stresses is a permutation: runs of a few numbers, written all over.
//!
//! [`kernel`] is what one worker does with its numbers. The team's [`Program`](plurix::team::Program) is the whole run.

pub mod kernel;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated};
use crate::bank::SplitMix64;
use crate::team::{Checksum, SyntheticProgram};

/// What a run computes.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix run radix --stations 2
  plurix run radix --stations 2 --workers 2 --count 20000000 --kill 1@300ms

The defaults are the base size of SPLASH-2. If a station dies, the result is the same, bit for bit.")]
pub struct RadixOptions {
    /// How many numbers there are
    #[arg(long, value_name = "N", default_value_t = Self::default().count)]
    pub count: u64,
    /// They are below this
    #[arg(long, value_name = "N", default_value_t = Self::default().below)]
    pub below: u64,
    /// Values of a digit, a power of two
    #[arg(long, value_name = "N", default_value_t = Self::default().radix)]
    pub radix: u64,
    /// Chooses the numbers
    #[arg(long, value_name = "N", default_value_t = Self::default().seed)]
    pub seed: u64,
}

impl Default for RadixOptions {
    fn default() -> Self {
        Self {
            count: 1 << 18,
            below: 1 << 19,
            radix: 1 << 10,
            seed: 1,
        }
    }
}

/// A run that was found possible.
pub type Radix = Validated<RadixOptions>;

impl Validate for RadixOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--count", self.count, 1..=1 << 31)?;
        InvalidOption::check_range("--below", self.below, 1..=1 << 32)?;
        InvalidOption::check_range("--radix", self.radix, 16..=1 << 16)?;
        if !self.radix.is_power_of_two() {
            return Err(InvalidOption::new("--radix", self.radix, "a power of two"));
        }
        Ok(())
    }
}

/// What a run has found.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Of the sorted numbers.
    pub checksum: u64,
    /// How many places hold a smaller number than the one before.
    pub inversions: u64,
}

impl Radix {
    /// How many numbers there are.
    #[must_use]
    pub fn keys(&self) -> usize {
        self.options().count as usize
    }

    /// Values of a digit.
    #[must_use]
    pub fn radix(&self) -> usize {
        self.options().radix as usize
    }

    /// How many digits a number has.
    #[must_use]
    pub fn digits(&self) -> u32 {
        let bits = u64::BITS - (self.options().below - 1).leading_zeros();
        bits.div_ceil(self.options().radix.ilog2()).max(1)
    }

    /// Sets `keys` to the numbers from place `first` on.
    pub fn fill(&self, first: usize, keys: &mut [u32]) {
        let mut generator = SplitMix64::new(self.options().seed).skip(first as u64);
        keys.fill_with(|| generator.next_below(self.options().below) as u32);
    }

    /// What is to be said of sorted numbers from place `first` on; `before` is the one before them.
    #[must_use]
    pub fn outcome(&self, first: usize, before: u32, keys: &[u32]) -> Outcome {
        let (mut checksum, mut last, mut inversions) = (Checksum::default(), before, 0);
        for (index, &key) in (first..).zip(keys) {
            checksum.add(index, key.into());
            inversions += u64::from(key < last);
            last = key;
        }
        Outcome {
            checksum: checksum.finish(),
            inversions,
        }
    }
}

impl Outcome {
    /// That of these numbers and others.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            checksum: Checksum::sum(self.checksum, other.checksum),
            inversions: self.inversions + other.inversions,
        }
    }
}

impl SyntheticProgram for Radix {
    const NAME: &'static str = "radix";

    /// One to begin, two for each digit, and one to look at what was found.
    fn phases(&self) -> u64 {
        2 * u64::from(self.digits()) + 2
    }

    /// By another way to sort.
    fn serial(&self) -> Outcome {
        let mut keys = vec![0; self.keys()];
        self.fill(0, &mut keys);
        keys.sort_unstable();
        self.outcome(0, 0, &keys)
    }

    fn report(&self, outcome: &Outcome) -> Report {
        let mut report = Report::with_checksum(outcome.checksum).with("keys", self.options().count);
        report.verified = Some(outcome.inversions == 0);
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::team::app::tests::{check_rejected, check_threads};

    #[test]
    fn invalid_options_are_rejected() {
        let valid = RadixOptions::default();
        check_rejected(RadixOptions { count: 0, ..valid }, "--count", 0);
        check_rejected(RadixOptions { below: 0, ..valid }, "--below", 0);
        for radix in [0, 8, 17, 1000, 1 << 17] {
            check_rejected(RadixOptions { radix, ..valid }, "--radix", radix);
        }
    }

    #[test]
    fn result_is_independent_of_thread_count() {
        for (count, below, radix) in [
            (1, 1, 16),
            (7, 100, 16),
            (1000, 1 << 32, 256),
            (5000, 3, 1024),
            (20_000, 1 << 19, 1024),
        ] {
            let options = RadixOptions {
                count,
                below,
                radix,
                seed: 3,
            };
            check_threads(options);
            assert_eq!(Radix::new(options).unwrap().serial().inversions, 0);
        }
    }
}
