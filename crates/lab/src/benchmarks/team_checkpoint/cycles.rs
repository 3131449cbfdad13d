//! A team that changes a fifth of its memory between two recovery lines, and takes down when each of its
//! phases began and ended.
//!
//! ```text
//!   cut ─► first pass ─► second pass ─► empty phases … ─► one until a line is due ─► cut
//!          pages are closed, and copied                   the last phase of a cycle
//! ```

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use plurix::team::{Phase, Worker};

use super::WorkerPages;
use crate::timing::monotonic_ns;

/// Phases of a cycle.
pub(super) const PHASES: u64 = 64;
/// Of these, the first ones store to the pages that change.
pub(super) const PASSES: u64 = 2;
/// One page in so many changes.
const CHANGE_STRIDE: usize = 5;
/// Who waits for a time asks the clock for so long at its end: to be woken takes longer than a barrier.
const SPIN_TIME: Duration = Duration::from_millis(5);

/// See the module's text.
pub(super) struct Cycles {
    /// Neighbours that change together.
    extent_pages: usize,
    interval: Duration,
    /// How many are measured, besides the first one, which has all pages in its line.
    count: u64,
    /// When each phase began and ended.
    timestamps: Mutex<Vec<(u64, u64)>>,
}

impl Cycles {
    pub(super) fn new(extent_pages: usize, interval: Duration, count: u64) -> Self {
        // The last phase and one barrier more.
        let phases = (count + 1) * PHASES + 2;
        Self {
            extent_pages,
            interval,
            count,
            timestamps: Mutex::new(Vec::with_capacity(phases as usize)),
        }
    }

    /// Says what was taken down.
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
            // The last line shall be taken as well.
            sleep_until(begin + 3 * self.interval);
            return Ok(Phase::Done(()));
        }
        if at < PASSES {
            let is_changed = |page: usize| (page / self.extent_pages).is_multiple_of(CHANGE_STRIDE);
            own.touch(worker, phase as u8, is_changed)?;
        } else if at == PHASES - 1 {
            // The first line has five times the pages of any other, and must be on disk.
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
