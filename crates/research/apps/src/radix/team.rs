//! The parallel radix sort program. Each digit takes two phases and moves the keys from one array
//! to the other.

use plurix::team::{Phase, Program, Region, Setup, Worker};
use plurix::{Result, plain};

use super::kernel::{Digit, starts};
use super::{Outcome, Radix};

/// Prefetch distance for the destination pages, in buckets.
const PREFETCH_BUCKETS: usize = 16;

/// The shared regions of the radix sort.
#[plain]
pub struct Arrays {
    keys: [Region<u32>; 2],
    /// One histogram of digit values per worker.
    counts: Region<u32>,
}

impl Program for Radix {
    type Data = Arrays;
    type Output = Outcome;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Arrays> {
        Ok(Arrays {
            keys: [setup.region(self.keys())?, setup.region(self.keys())?],
            counts: setup.region(setup.workers() * self.radix())?,
        })
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        arrays: &Arrays,
        phase: u64,
    ) -> Result<Phase<Outcome>> {
        let (own, radix) = (worker.chunk(self.keys()), self.radix());
        if phase == 0 {
            let mut keys = vec![0; own.len()];
            self.fill(own.start, &mut keys);
            worker.write_from(arrays.keys[0], own.start, &keys)?;
            return Ok(Phase::Continue);
        }
        let pass = (phase - 1) / 2;
        let [from, to] = [pass % 2, (pass + 1) % 2].map(|at| arrays.keys[at as usize]);
        if pass == u64::from(self.digits()) {
            let outcome = {
                // Also read the preceding key, to check the order across the partition boundary.
                let first = own.start.saturating_sub(1).min(own.end);
                let keys = worker.read(from, first..own.end)?;
                let (before, keys) = keys.split_at(own.start - first);
                self.outcome(own.start, before.first().copied().unwrap_or(0), keys)
            };
            return Ok(Phase::Done(worker.reduce(outcome, Outcome::merge)?));
        }
        let digit = Digit {
            shift: pass as u32 * radix.ilog2(),
            radix,
        };
        let keys = worker.read(from, own)?;
        let counts = digit.histogram(&keys);
        if phase % 2 == 1 {
            worker.write_from(arrays.counts, worker.index() * radix, &counts)?;
            return Ok(Phase::Continue);
        }
        let sorted = digit.sort(&keys, &counts);
        let all = 0..arrays.counts.len();
        let starts = starts(&worker.read(arrays.counts, all)?, radix, worker.index());
        let ranges = starts.into_iter().zip(counts);
        let ranges = ranges.map(|(start, count)| start..start + count as usize);
        let ranges: Vec<_> = ranges.filter(|range| !range.is_empty()).collect();
        let mut rest = &sorted[..];
        for (at, range) in ranges.iter().enumerate() {
            if let Some(next) = ranges.get(at + PREFETCH_BUCKETS) {
                worker.prefetch(to, next.clone())?;
            }
            let bucket;
            (bucket, rest) = rest.split_at(range.len());
            worker.write_from(to, range.start, bucket)?;
        }
        Ok(Phase::Continue)
    }
}
