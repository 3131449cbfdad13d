//! A workload that changes a fifth of the team's memory between checkpoints and records the start
//! and end time of each phase.
//!
//! ```text
//!   checkpoint ─► first pass ─► second pass ─► empty phases … ─► wait phase ─► checkpoint
//!                 (copy-on-write faults)                         (until a checkpoint is due)
//! ```

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use plurix::team::{Phase, Worker};

use super::WorkerPages;
use crate::timing::monotonic_ns;

/// Number of phases between two checkpoints.
pub(super) const PHASES: u64 = 64;
/// Number of phases at the start of a cycle that write to the changed pages.
pub(super) const PASSES: u64 = 2;
/// One in this many extents of pages is written between two checkpoints.
const CHANGE_STRIDE: usize = 5;
/// Time spent spinning at the end of a sleep. The latency of waking a thread exceeds that of a
/// barrier and would distort the measurement.
const SPIN_TIME: Duration = Duration::from_millis(5);

/// The state of the cyclic workload on one station.
pub(super) struct Cycles {
    /// Number of adjacent pages that change together.
    extent_pages: usize,
    interval: Duration,
    /// Number of measured cycles, excluding the first, which follows the full checkpoint.
    count: u64,
    /// Start and end time of each phase.
    timestamps: Mutex<Vec<(u64, u64)>>,
}

impl Cycles {
    pub(super) fn new(extent_pages: usize, interval: Duration, count: u64) -> Self {
        // The run has `count` measured cycles, one unmeasured cycle, and an initial and a final
        // phase.
        let phases = (count + 1) * PHASES + 2;
        Self {
            extent_pages,
            interval,
            count,
            timestamps: Mutex::new(Vec::with_capacity(phases as usize)),
        }
    }

    /// Prints the recorded timestamps, one phase per line.
    pub(super) fn print_timestamps(&self) {
        let timestamps = self
            .timestamps
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        for (begin, end) in timestamps.iter() {
            println!("phase {begin} {end}");
        }
    }

    pub(super) fn phase(
        &self,
        worker: &Worker<'_>,
        own: &WorkerPages,
        phase: u64,
    ) -> plurix::Result<Phase<()>> {
        let begin = monotonic_ns();
        let result = self.run_phase(worker, own, phase);
        let mut timestamps = self
            .timestamps
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        timestamps.push((begin, monotonic_ns()));
        result
    }

    fn run_phase(
        &self,
        worker: &Worker<'_>,
        own: &WorkerPages,
        phase: u64,
    ) -> plurix::Result<Phase<()>> {
        let begin = Instant::now();
        if phase == 0 {
            own.fill(worker)?;
            sleep_until(begin + self.interval);
            return Ok(Phase::Continue);
        }
        let (cycle, at) = ((phase - 1) / PHASES, (phase - 1) % PHASES);
        if cycle > self.count {
            // Let the last checkpoint complete.
            sleep_until(begin + 3 * self.interval);
            return Ok(Phase::Done(()));
        }
        if at < PASSES {
            let is_changed = |page: usize| (page / self.extent_pages).is_multiple_of(CHANGE_STRIDE);
            own.touch(worker, phase as u8, is_changed)?;
        } else if at == PHASES - 1 {
            // Wait five intervals in the first cycle. The first checkpoint is five times larger
            // than the others, and must reach the disk before the next one starts.
            let intervals = if cycle == 0 { 5 } else { 1 };
            sleep_until(begin + intervals * self.interval);
        }
        Ok(Phase::Continue)
    }
}

fn sleep_until(end: Instant) {
    let remaining = end.saturating_duration_since(Instant::now());
    std::thread::sleep(remaining.saturating_sub(SPIN_TIME));
    while Instant::now() < end {
        std::hint::spin_loop();
    }
}
