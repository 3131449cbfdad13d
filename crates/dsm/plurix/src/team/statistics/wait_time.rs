//! Per-worker wait times that other threads can read at any moment.
//!
//! Each worker publishes a single atomic value, so reads are never torn. The value is the total
//! wait time while the worker computes, and the total compute time while it waits. Either one is
//! constant in that state and yields the other from the elapsed time, so a wait is visible while it
//! is still in progress.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Bit that is set in a worker's published value while the worker waits.
const WAITING: u64 = 1 << 63;

#[derive(Debug)]
pub(crate) struct WaitTimes {
    origin: Instant,
    cells: Vec<ClockCell>,
}

/// One worker's published value. It has its own cache line, because it is written at every barrier.
#[derive(Debug, Default)]
#[repr(align(64))]
struct ClockCell(AtomicU64);

/// The handle with which one worker records its waits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WaitClock<'t> {
    origin: Instant,
    cell: &'t AtomicU64,
}

impl WaitTimes {
    /// Creates the clocks for `workers` workers that start now.
    pub(crate) fn new(workers: usize) -> Self {
        Self {
            origin: Instant::now(),
            cells: (0..workers).map(|_| ClockCell::default()).collect(),
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.cells.len()
    }

    /// Returns the time since the workers started.
    pub(crate) fn elapsed(&self) -> Duration {
        self.origin.elapsed()
    }

    pub(crate) fn clocks(&self) -> impl Iterator<Item = WaitClock<'_>> {
        self.cells.iter().map(|cell| WaitClock {
            origin: self.origin,
            cell: &cell.0,
        })
    }

    /// Returns each worker's total wait time at `elapsed` after the start.
    pub(crate) fn at(&self, elapsed: Duration) -> impl Iterator<Item = Duration> {
        // A wait may have started after `elapsed` was read, so limit the result to `elapsed`.
        let waited = move |cell: &ClockCell| wait_time(&cell.0, || elapsed).min(elapsed);
        self.cells.iter().map(waited)
    }
}

impl WaitClock<'_> {
    /// Runs `wait`, and counts its duration as wait time.
    pub(in crate::team) fn time<R>(&self, wait: impl FnOnce() -> R) -> R {
        self.start();
        let result = wait();
        self.stop();
        result
    }

    pub(crate) fn start(&self) {
        let computed = self.origin.elapsed().saturating_sub(self.waited());
        self.cell.store(WAITING | ns(computed), Ordering::Relaxed);
    }

    pub(crate) fn stop(&self) {
        self.cell.store(ns(self.waited()), Ordering::Relaxed);
    }

    /// Returns the worker's total wait time so far.
    pub(crate) fn waited(&self) -> Duration {
        wait_time(self.cell, || self.origin.elapsed())
    }
}

/// Decodes a worker's published value into its total wait time. `elapsed` returns the time since
/// the workers started.
fn wait_time(cell: &AtomicU64, elapsed: impl FnOnce() -> Duration) -> Duration {
    let value = cell.load(Ordering::Relaxed);
    let time = Duration::from_nanos(value & !WAITING);
    match value & WAITING {
        0 => time,
        _ => elapsed().saturating_sub(time),
    }
}

/// Converts `time` to 63-bit nanoseconds, which cover 292 years.
pub(crate) fn ns(time: Duration) -> u64 {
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
        // Both workers started waiting almost immediately, so most of the hour is wait time.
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
