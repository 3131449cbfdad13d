//! Finds the longest Collatz sequence that starts below a limit. For example, 27 goes to 82, 41,
//! 124, 62, ... and reaches 1 after 111 steps.
//!
//! The team uses two consistency models. Each worker writes sequence lengths to its own chunk of a
//! weak region. The current maximum, which any worker may update at any time, is in a transactional
//! region.
//!
//! If a station is killed, both regions roll back to the last checkpoint, and the result is the
//! same.

use clap::Parser;
use plurix::plain;
use plurix::team::{self, Consistency, Phase, Program, Region, RegionOptions, Setup, Worker};

/// Finds the number with the longest Collatz sequence.
#[derive(Debug, Parser)]
#[command(after_help = "\
Examples:
  collatz
  plurix run --stations 2 --kill 1@2s ./collatz --below 100000000")]
struct Collatz {
    /// Exclusive upper bound for the starting numbers
    #[arg(long, default_value_t = 3_000_000)]
    below: usize,
}

const NUMBERS_PER_PHASE: usize = 500_000;

#[plain]
struct Regions {
    /// Sequence length, indexed by starting number.
    steps: Region<u16>,
    /// The maximum length so far, and its starting number.
    longest: Region<u64>,
}

impl Program for Collatz {
    type Data = Regions;
    type Output = [u64; 2];

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<Regions> {
        let transactional = RegionOptions::default().consistency(Consistency::Transactional);
        Ok(Regions {
            steps: setup.region(self.below)?,
            longest: setup.region_with(2, &transactional)?,
        })
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        regions: &Regions,
        phase: u64,
    ) -> plurix::Result<Phase<[u64; 2]>> {
        let first = phase as usize * NUMBERS_PER_PHASE;
        if first >= self.below {
            let longest = regions.longest;
            let found = worker.atomically(0, |worker| {
                let longest = worker.read(longest, 0..2)?;
                Ok([longest[0], longest[1]])
            })?;
            return Ok(Phase::Done(found));
        }
        let chunk = worker.chunk(NUMBERS_PER_PHASE.min(self.below - first));
        let chunk = first + chunk.start..first + chunk.end;
        let mut best = [0, 0];
        let mut steps = worker.write(regions.steps, chunk.clone())?;
        for (slot, number) in steps.iter_mut().zip(chunk) {
            *slot = steps_from(number as u64);
            if u64::from(*slot) > best[0] {
                best = [u64::from(*slot), number as u64];
            }
        }
        drop(steps);
        worker.atomically(0, |worker| {
            let mut longest = worker.write(regions.longest, 0..2)?;
            // Break ties by the lower starting number, so that the result is deterministic.
            if best[0] > longest[0] || best[0] == longest[0] && best[1] < longest[1] {
                longest.copy_from_slice(&best);
            }
            Ok(())
        })?;
        Ok(Phase::Continue)
    }
}

fn steps_from(mut number: u64) -> u16 {
    let mut steps = 0;
    while number > 1 {
        number = match number % 2 {
            0 => number / 2,
            _ => 3 * number + 1,
        };
        steps += 1;
    }
    steps
}

fn main() -> plurix::Result<()> {
    let done = team::launch(Collatz::parse())?;
    let ([steps, number], below) = (done.output, done.program.below);
    println!("{number} takes {steps} steps, the most below {below}");
    Ok(())
}
