//! The longest Collatz sequence below a number: 27 goes to 82, 41, 124, 62 … and takes 111 steps to 1. A team works on
//! memory of two kinds. How long each sequence is, its workers write into a weak region, each into its own part. Who
//! has the longest one so far, all of them change at any time, in a transactional region.
//!
//! Kill a station: the team goes back to its last recovery line, with both regions, and finds the same.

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
    /// Examine the numbers below this one
    #[arg(long, default_value_t = 3_000_000)]
    below: usize,
}

/// The team looks at so many numbers between two barriers.
const NUMBERS_PER_PHASE: usize = 500_000;

#[plain]
struct Regions {
    /// By number.
    steps: Region<u16>,
    /// Most steps, and the number that takes them.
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
            // Of two that are as long, the lower number is the record, whoever came first.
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
