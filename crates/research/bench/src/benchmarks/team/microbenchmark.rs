//! The team program for the microbenchmarks. One station's worker measures, and the other station
//! responds.

use std::hint::black_box;
use std::time::{Duration, Instant};

use plurix::Result;
use plurix::team::{Consistency, Phase, Program, Region, RegionOptions, Setup, Worker};
use plurix_wire::PAGE_BYTES;
use serde::{Deserialize, Serialize};

/// Distance between accessed pages. Together with the access order, it defeats prefetching.
const STRIDE: usize = 7;

/// The operation to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Kind {
    /// First load from a remote page, while its home waits at a barrier.
    ReadFault,
    /// First load from a remote page, while its home is computing.
    ReadFaultBusy,
    /// First load from a sequential page that the other station owns.
    SequentialLoad,
    /// First store to a sequential page of which the other station has a cached copy.
    SequentialStore,
    /// A barrier without preceding writes.
    Barrier,
    /// A barrier after both workers have changed one byte of each page.
    SparseDiff,
    /// A barrier after the workers have changed alternating bytes of each page.
    DenseDiff,
    /// Acquire and release a lock that this station held last.
    LocalLock,
    /// Acquire and release a lock that the other station held last.
    RemoteLock,
}

/// A team program that times one kind of operation.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Microbenchmark {
    pub(crate) kind: Kind,
    /// Number of repetitions.
    pub(crate) count: usize,
    /// Set on the station that records the times.
    pub(crate) is_measuring: bool,
}

impl Microbenchmark {
    fn pages(&self) -> usize {
        match self.kind {
            Kind::ReadFault
            | Kind::ReadFaultBusy
            | Kind::SequentialLoad
            | Kind::SequentialStore => self.count * STRIDE,
            Kind::SparseDiff => 1024,
            Kind::DenseDiff => 256,
            Kind::Barrier | Kind::LocalLock | Kind::RemoteLock => 1,
        }
    }
}

/// Latency of each operation in microseconds. Empty on the responding station.
type Times = Vec<f64>;

impl Program for Microbenchmark {
    type Data = Region<u8>;
    type Output = Times;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u8>> {
        let model = match self.kind {
            Kind::SequentialLoad | Kind::SequentialStore => Consistency::Sequential,
            _ => Consistency::Weak,
        };
        let options = RegionOptions::default().consistency(model);
        setup.region_with(self.pages() * PAGE_BYTES, &options)
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        region: &Region<u8>,
        phase: u64,
    ) -> Result<Phase<Times>> {
        // The first three phases touch the memory on both stations, so that kernel page allocation
        // is not measured. Afterwards, one station owns all pages. The other station caches none of
        // them, except for `SequentialStore`, where the measured stores must invalidate its copies.
        if phase < 3 {
            let all = 0..self.pages() * PAGE_BYTES;
            let leaves_copies = self.kind == Kind::SequentialStore;
            let writes = self.is_measuring == leaves_copies;
            if writes && (phase == 0 || phase == 2 && !leaves_copies) {
                worker.write(*region, all)?.fill(phase as u8 + 1);
            } else if !writes && phase == 1 {
                let bytes = worker.read(*region, all)?;
                let first_bytes = bytes.iter().step_by(PAGE_BYTES);
                black_box(first_bytes.fold(0, |sum, byte| sum ^ byte));
            }
            return Ok(Phase::Continue);
        }
        let mut times = match self.kind {
            Kind::ReadFault | Kind::ReadFaultBusy | Kind::SequentialLoad => {
                self.fault(worker, *region)?
            }
            Kind::SequentialStore => self.store(worker, *region)?,
            Kind::Barrier => self.time_each(|| worker.barrier())?,
            Kind::SparseDiff | Kind::DenseDiff => self.barrier_after_writes(worker, *region)?,
            Kind::LocalLock => self.lock_local(worker)?,
            Kind::RemoteLock => self.lock_remote(worker, *region)?,
        };
        worker.barrier()?;
        if !self.is_measuring {
            times.clear();
        }
        Ok(Phase::Done(times))
    }
}

impl Microbenchmark {
    fn time_each(&self, mut operation: impl FnMut() -> Result<()>) -> Result<Times> {
        let time = |_| {
            let begin = Instant::now();
            operation()?;
            Ok(micros(begin.elapsed()))
        };
        (0..self.count).map(time).collect()
    }

    fn fault(&self, worker: &Worker<'_>, region: Region<u8>) -> Result<Times> {
        if !self.is_measuring {
            if self.kind == Kind::ReadFaultBusy {
                // Compute until the measuring station has finished its page faults, allowing 100 µs
                // for each.
                let end = Instant::now() + Duration::from_micros(100) * self.count as u32;
                let mut value = 1_u64;
                while Instant::now() < end {
                    for _ in 0..1000 {
                        value = black_box(value.wrapping_mul(3));
                    }
                }
            }
            return Ok(Times::new());
        }
        let words = worker.read(region, 0..self.pages() * PAGE_BYTES)?;
        let mut offsets = self.page_offsets();
        self.time_each(|| {
            black_box(words[offsets.next().unwrap_or(0)]);
            Ok(())
        })
    }

    fn store(&self, worker: &Worker<'_>, region: Region<u8>) -> Result<Times> {
        if !self.is_measuring {
            return Ok(Times::new());
        }
        let mut words = worker.write(region, 0..self.pages() * PAGE_BYTES)?;
        let mut offsets = self.page_offsets();
        self.time_each(|| {
            *black_box(&mut words[offsets.next().unwrap_or(0)]) = 9;
            Ok(())
        })
    }

    /// Returns byte offsets of pages, alternating between both ends of the region so that no access
    /// is sequential.
    fn page_offsets(&self) -> impl Iterator<Item = usize> + use<> {
        let count = self.count;
        let pages = (0..count).map(move |page| match page % 2 {
            0 => page,
            _ => count - page,
        });
        pages.map(move |page| page.min(count - 1) * STRIDE * PAGE_BYTES)
    }

    fn barrier_after_writes(&self, worker: &mut Worker<'_>, region: Region<u8>) -> Result<Times> {
        let mut times = Times::new();
        let shift = usize::from(!self.is_measuring);
        for round in 0..self.count {
            for page in 0..self.pages() {
                let at = page * PAGE_BYTES;
                let mut bytes = worker.write(region, at..at + PAGE_BYTES)?;
                if self.kind == Kind::DenseDiff {
                    let alternating = bytes[shift..].iter_mut().step_by(2);
                    alternating.for_each(|byte| *byte = round as u8);
                } else {
                    bytes[64 + shift] = round as u8;
                }
            }
            let begin = Instant::now();
            worker.barrier()?;
            // Use the shortest wait as the barrier's cost. It belongs to the last worker to arrive,
            // so it includes no time spent waiting for the other worker.
            let waits = worker.gather(micros(begin.elapsed()))?;
            let min_wait = waits.into_iter().fold(f64::INFINITY, f64::min);
            times.push(min_wait / self.pages() as f64);
        }
        Ok(times)
    }

    fn lock_local(&self, worker: &mut Worker<'_>) -> Result<Times> {
        const BATCH: u32 = 1000;
        if !self.is_measuring {
            return Ok(Times::new());
        }
        drop(worker.lock(1)?);
        let times = self.time_each(|| (0..BATCH).try_for_each(|_| worker.lock(1).map(drop)))?;
        Ok(times.iter().map(|time| time / f64::from(BATCH)).collect())
    }

    fn lock_remote(&self, worker: &mut Worker<'_>, region: Region<u8>) -> Result<Times> {
        let mut times = Times::new();
        for round in 0..self.count {
            if !self.is_measuring {
                let locked = worker.lock(1)?;
                locked.write(region, 0..1)?[0] = round as u8;
            }
            worker.barrier()?;
            if self.is_measuring {
                let begin = Instant::now();
                drop(worker.lock(1)?);
                times.push(micros(begin.elapsed()));
            }
            worker.barrier()?;
        }
        Ok(times)
    }
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}
