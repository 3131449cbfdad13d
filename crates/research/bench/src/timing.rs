//! Round counts and problem sizes of the benchmarks, and timers.

use std::hint::black_box;
use std::time::{Duration, Instant};

use anyhow::Result;
use plurix_wire::PAGE_BYTES;
use serde::{Deserialize, Serialize};

use crate::measurement::median;

/// Time limit for one round of latency samples. The server that is not being measured is paused
/// during the round, and must be resumed before it is declared failed, even on a loaded machine.
const MAX_ROUND_TIME: Duration = Duration::from_millis(500);

/// Round counts and problem sizes for a benchmark run.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) scale: Scale,
    /// Number of rounds. Each round measures both the value and its baseline.
    pub(crate) rounds: usize,
    /// Round trips per round of a latency benchmark.
    pub(crate) round_trips: usize,
    /// Operations per round of a CPU-bound benchmark.
    pub(crate) operations: u64,
    /// Duration of one round of a throughput benchmark.
    pub(crate) throughput_round: Duration,
    /// Number of rounds of a throughput benchmark.
    pub(crate) throughput_rounds: usize,
    /// Number of processes to spawn when measuring startup time.
    pub(crate) process_starts: usize,
    /// Number of commits in the WAL of the replay benchmark.
    pub(crate) log_commits: u64,
    /// Amount of memory to prefault before the first benchmark.
    pub(crate) prefault_bytes: usize,
    /// Heap size in pages for checkpoint, recovery and scan benchmarks.
    pub(crate) heap_pages: u64,
    /// Number of paired rounds in checkpoint and recovery benchmarks.
    pub(crate) pairs: usize,
    /// Number of paired runs in whole-program benchmarks.
    pub(crate) program_pairs: usize,
    /// Number of paired runs for a figure that has a requirement.
    pub(crate) required_pairs: usize,
}

/// Preset for round counts and problem sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Scale {
    /// Minimal sizes for a smoke test. The results are not meaningful.
    Quick,
    /// Few rounds and a heap of 128 MiB. All benchmarks together take about five minutes.
    Short,
    /// Up to 21 rounds and a heap of 1 GiB. All benchmarks together take about an hour.
    Full,
}

impl Scale {
    /// Returns the value for this scale.
    pub(crate) fn choose<T>(self, quick: T, short: T, full: T) -> T {
        match self {
            Self::Quick => quick,
            Self::Short => short,
            Self::Full => full,
        }
    }
}

impl Plan {
    pub(crate) fn new(scale: Scale) -> Self {
        Self {
            scale,
            rounds: scale.choose(3, 5, 21),
            round_trips: scale.choose(300, 2_000, 2_000),
            operations: scale.choose(1 << 16, 1 << 18, 1 << 20),
            throughput_round: Duration::from_millis(scale.choose(200, 500, 1000)),
            throughput_rounds: scale.choose(2, 3, 7),
            process_starts: scale.choose(5, 31, 101),
            log_commits: scale.choose(100_000, 500_000, 2_000_000),
            prefault_bytes: scale.choose(64 << 20, 1 << 30, 1 << 30),
            heap_pages: (scale.choose(16, 128, 1024) << 20) / PAGE_BYTES as u64,
            pairs: scale.choose(2, 3, 21),
            program_pairs: scale.choose(1, 3, 21),
            required_pairs: scale.choose(1, 5, 9),
        }
    }

    /// Returns the number of paired runs for a figure that has a requirement, if a native run takes
    /// `seconds`. Short runs vary more, so they get up to three times the usual number.
    pub(crate) fn pairs_for(&self, seconds: f64) -> usize {
        const NATIVE_TOTAL_S: f64 = 240.0;
        let most = self.required_pairs * self.scale.choose(1, 3, 3);
        ((NATIVE_TOTAL_S / seconds) as usize).clamp(self.required_pairs, most)
    }

    /// Returns the heap size in bytes.
    pub(crate) fn heap_bytes(&self) -> u64 {
        self.heap_pages * PAGE_BYTES as u64
    }

    /// Formats the heap size for reports.
    pub(crate) fn heap_size_label(&self) -> String {
        format!("{} MiB", self.heap_bytes() >> 20)
    }
}

/// Calls `round` `count` times and returns its results.
pub(crate) fn repeat<T>(count: usize, mut round: impl FnMut() -> Result<T>) -> Result<Vec<T>> {
    (0..count).map(|_| round()).collect()
}

/// Returns the wall-clock time that `run` takes, in seconds.
pub(crate) fn seconds_of<T, E>(run: impl FnOnce() -> Result<T, E>) -> Result<f64, E> {
    let started = Instant::now();
    black_box(run()?);
    Ok(started.elapsed().as_secs_f64())
}

/// Measures the CPU time of this thread, so that other load on the machine does not affect
/// CPU-bound benchmarks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CpuTimer(Duration);

impl CpuTimer {
    pub(crate) fn start() -> Self {
        Self(Self::now())
    }

    pub(crate) fn elapsed(self) -> Duration {
        Self::now().saturating_sub(self.0)
    }

    fn now() -> Duration {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    }
}

/// Calls `run`, which performs `operations` operations, and returns the CPU time per operation in
/// nanoseconds.
pub(crate) fn cpu_ns_per_op(operations: u64, run: impl FnOnce()) -> f64 {
    let started = CpuTimer::start();
    run();
    started.elapsed().as_nanos() as f64 / operations as f64
}

/// Like [`cpu_ns_per_op`], for fallible operations.
pub(crate) fn try_cpu_ns_per_op<E>(
    operations: u64,
    run: impl FnOnce() -> Result<(), E>,
) -> Result<f64, E> {
    let mut result = Ok(());
    let elapsed = cpu_ns_per_op(operations, || result = run());
    result.map(|()| elapsed)
}

/// Returns the median latency of `count` calls of `operation` in microseconds, after a tenth as
/// many calls for warm-up. Stops early after [`MAX_ROUND_TIME`].
pub(crate) fn median_latency_us<E>(
    count: usize,
    mut operation: impl FnMut() -> Result<(), E>,
) -> Result<f64, E> {
    let warm_up = count / 10;
    let mut samples = Vec::with_capacity(warm_up + count);
    let started = Instant::now();
    let mut before = started;
    while samples.len() < warm_up + count && before.duration_since(started) < MAX_ROUND_TIME {
        operation()?;
        let after = Instant::now();
        samples.push(after.duration_since(before).as_nanos() as f64 / 1e3);
        before = after;
    }
    Ok(median(samples.split_off(warm_up.min(samples.len() / 2))))
}

/// Returns `CLOCK_MONOTONIC` in nanoseconds. Values are comparable between processes on one
/// machine.
pub(crate) fn monotonic_ns() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Returns the milliseconds between two values of [`monotonic_ns`].
pub(crate) fn ms_between(from_ns: u64, to_ns: u64) -> f64 {
    to_ns.saturating_sub(from_ns) as f64 / 1e6
}
