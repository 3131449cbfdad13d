//! The parallel sample sort program. In the first phase, each worker reads its block of the file
//! and partitions it into shared memory. In the second, it gathers and sorts its buckets.

use std::ops::Range;

use plurix::team::{Phase, Program, Region, Setup, Worker};
use plurix::{Result, plain};

use super::digest::{Digest, Outcome, PartitionSummary};
use super::kernel::{self, SAMPLES};
use super::{Sort, file};
use crate::app::AppError;

const KEYS_PER_CACHE_LINE: usize = 8;

/// The shared regions of the sample sort.
#[plain]
pub struct Regions {
    /// The blocks after [`kernel::partition`], at the same offsets as in the file.
    partitioned: Region<u64>,
    /// One row per block, with the offset of each worker's bucket followed by the block's length.
    starts: Region<u64>,
    /// The digest of each input block.
    digests: Region<Digest>,
}

/// Keys sampled from one block of the input, used to choose the splitters.
#[plain]
struct Samples {
    keys: [u64; SAMPLES],
    count: u64,
}

impl Program for Sort {
    type Data = Regions;
    type Output = Outcome;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Regions> {
        Ok(Regions {
            partitioned: setup.region(self.keys)?,
            starts: setup.region(self.workers * (self.workers + 1))?,
            digests: setup.region(self.workers)?,
        })
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        regions: &Regions,
        phase: u64,
    ) -> Result<Phase<Outcome>> {
        if phase == 0 {
            self.partition(worker, regions)?;
            return Ok(Phase::Continue);
        }
        let keys = self.gather(worker, regions)?;
        let parts = worker.gather(PartitionSummary::of(&keys))?;
        let digests = worker.read(regions.digests, 0..regions.digests.len())?;
        let input = Digest::sum(digests.iter().copied());
        Ok(Phase::Done(Outcome::new(input, &parts)))
    }
}

impl Sort {
    /// Reads this worker's block, agrees on splitters with the other workers, and partitions the
    /// block into buckets.
    fn partition(&self, worker: &mut Worker<'_>, regions: &Regions) -> Result<()> {
        let range = self.block(worker);
        let mut block = vec![0; range.len()];
        let read = file::read(&self.file, range.start, &mut block);
        read.map_err(|error| worker.abort(AppError::file(&self.input)(error)))?;
        let mut keys = [0; SAMPLES];
        let count = kernel::sample(&block, &mut keys) as u64;
        let all = worker.gather(Samples { keys, count })?;
        let keys = all.iter().flat_map(|s| &s.keys[..s.count as usize]);
        let splitters =
            kernel::choose_splitters(&mut keys.copied().collect::<Vec<_>>(), worker.count());

        let mut starts = vec![0; self.workers + 1];
        let mut partitioned = worker.write(regions.partitioned, range)?;
        kernel::partition(&block, &splitters, &mut partitioned, &mut starts);
        worker.write_from(regions.starts, self.row(worker.index()).start, &starts)?;
        worker.write_from(regions.digests, worker.index(), &[Digest::of(&block)])
    }

    /// Returns this worker's range of the input. It is aligned to cache lines to avoid false
    /// sharing.
    fn block(&self, worker: &Worker<'_>) -> Range<usize> {
        let own = worker.chunk(self.keys);
        let align = |index: usize| index / KEYS_PER_CACHE_LINE * KEYS_PER_CACHE_LINE;
        let is_last = own.end == self.keys;
        let end = if is_last { own.end } else { align(own.end) };
        align(own.start)..end
    }

    /// Gathers and sorts this worker's buckets.
    fn gather(&self, worker: &Worker<'_>, regions: &Regions) -> Result<Vec<u64>> {
        let partitioned = worker.read(regions.partitioned, 0..regions.partitioned.len())?;
        let starts = worker.read(regions.starts, 0..regions.starts.len())?;
        let mut buckets = Vec::new();
        let mut begin = 0;
        for starts in (0..worker.count()).map(|block| &starts[self.row(block)]) {
            let bucket = kernel::bucket(starts, worker.index());
            buckets.push(&partitioned[begin + bucket.start..begin + bucket.end]);
            begin += starts[worker.count()] as usize;
        }
        let mut keys = vec![0; buckets.iter().map(|bucket| bucket.len()).sum()];
        kernel::gather(buckets, &mut keys);
        Ok(keys)
    }

    /// Returns the range of [`Regions::starts`] that belongs to `block`.
    fn row(&self, block: usize) -> Range<usize> {
        let width = self.workers + 1;
        block * width..(block + 1) * width
    }
}
