//! How long workers have waited, for whoever looks from outside while they wait or compute.
//!
//! What a worker shows is one number, so that it is never seen half changed: while it computes, how long
//! it has waited; while it waits, how long it has computed, which stands still then. Either gives the
//! other one at any moment, and a wait is seen as it grows, not only when it is over.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Set in what a worker shows while it waits.
const WAITING: u64 = 1 << 63;

/// What the workers of a station show.
#[derive(Debug)]
pub(super) struct WaitTimes {
    origin: Instant,
    cells: Vec<ClockCell>,
}

/// In a line of its own, as its worker writes it at each barrier.
#[derive(Debug, Default)]
#[repr(align(64))]
struct ClockCell(AtomicU64);

/// One worker's side. The worker alone has it, or copies of it.
#[derive(Debug, Clone, Copy)]
pub(super) struct WaitClock<'t> {
    origin: Instant,
    cell: &'t AtomicU64,
}

impl WaitTimes {
    /// Of so many workers, who begin now.
    pub(super) fn new(workers: usize) -> Self {
        Self {
            origin: Instant::now(),
            cells: (0..workers).map(|_| ClockCell::default()).collect(),
        }
    }

    /// How many workers there are.
    pub(super) fn count(&self) -> usize {
        self.cells.len()
    }

    /// Time since the workers began.
    pub(super) fn elapsed(&self) -> Duration {
        self.origin.elapsed()
    }

    /// The clocks, by worker.
    pub(super) fn clocks(&self) -> impl Iterator<Item = WaitClock<'_>> {
        self.cells.iter().map(|cell| WaitClock {
            origin: self.origin,
            cell: &cell.0,
        })
    }

    /// How long each worker has waited, when `elapsed` have passed since they began.
    pub(super) fn at(&self, elapsed: Duration) -> impl Iterator<Item = Duration> {
        self.cells.iter().map(move |cell| {
            let value = cell.0.load(Ordering::Relaxed);
            let time = Duration::from_nanos(value & !WAITING);
            let waited = match value & WAITING {
                0 => time,
                // It may have begun to wait after `elapsed` was read.
                _ => elapsed.saturating_sub(time),
            };
            waited.min(elapsed)
        })
    }
}

impl WaitClock<'_> {
    /// The worker waits from now on.
    pub(super) fn start(&self) {
        let computed = self.origin.elapsed().saturating_sub(self.waited());
        self.cell.store(WAITING | ns(computed), Ordering::Relaxed);
    }

    /// The worker waits no more.
    pub(super) fn stop(&self) {
        self.cell.store(ns(self.waited()), Ordering::Relaxed);
    }

    /// How long it has waited so far.
    pub(super) fn waited(&self) -> Duration {
        let value = self.cell.load(Ordering::Relaxed);
        let time = Duration::from_nanos(value & !WAITING);
        match value & WAITING {
            0 => time,
            _ => self.origin.elapsed().saturating_sub(time),
        }
    }
}

/// A time as the heap has it, which 292 years fit in.
pub(super) fn ns(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX) & !WAITING
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_time_is_visible_during_and_after_a_wait() {
        let waits = WaitTimes::new(2);
        let mut clocks = waits.clocks();
        let (first, second) = (clocks.next().unwrap(), clocks.next().unwrap());
        let at = |elapsed| waits.at(elapsed).collect::<Vec<_>>();
        let hour = Duration::from_secs(3600);
        assert_eq!(at(hour), [Duration::ZERO; 2]);

        first.start();
        second.start();
        let [early, late] = [at(hour), at(2 * hour)];
        // They computed for moments, and have waited since.
        assert!(early.iter().all(|waited| *waited > hour / 2), "{early:?}");
        let grown = late.iter().zip(&early).map(|(late, early)| *late - *early);
        assert_eq!(grown.collect::<Vec<_>>(), [hour; 2]);

        first.stop();
        assert_eq!(at(hour)[0], first.waited());
        assert_eq!(at(hour), [first.waited(), early[1]]);
    }

    #[test]
    fn wait_time_never_exceeds_elapsed_time() {
        let waits = WaitTimes::new(1);
        let clock = waits.clocks().next().unwrap();
        clock.start();
        clock.stop();
        assert_eq!(waits.at(Duration::ZERO).next(), Some(Duration::ZERO));
    }
}
