//! How often and how long to measure, and the clock.

use std::time::{Duration, Instant};

use plurix_wire::PAGE_BYTES;

use crate::measurement::percentile;

/// A round of round trips ends by then, even on a machine that is busy with something else: a
/// server that is stopped meanwhile must not be taken for dead.
const MAX_ROUND_TIME: Duration = Duration::from_millis(500);

/// How much to do.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) scale: Scale,
    /// Rounds in which value and floor alternate.
    pub(crate) rounds: usize,
    /// Round trips of one round.
    pub(crate) round_trips: usize,
    /// Operations of one round that only compute.
    pub(crate) operations: u64,
    /// How long one round of a throughput benchmark takes.
    pub(crate) throughput_round: Duration,
    /// Rounds of a throughput benchmark.
    pub(crate) throughput_rounds: usize,
    /// Processes started to measure the start of one.
    pub(crate) process_starts: usize,
    /// Commits in the log that is replayed.
    pub(crate) log_commits: u64,
    /// Memory touched before anything is measured.
    pub(crate) prefault_bytes: usize,
    /// Pages of the heap whose checkpoints are measured.
    pub(crate) heap_pages: u64,
    /// Pairs of what is measured with checkpoints and what it is compared with.
    pub(crate) pairs: usize,
    /// The same, of whole programs.
    pub(crate) program_pairs: usize,
    /// How much the programs of teams have to do.
    pub(crate) programs: ProgramSizes,
}

/// See [`Plan::programs`].
#[derive(Debug, Clone)]
pub(crate) struct ProgramSizes {
    /// Points along a side of a plate.
    pub(crate) grid: u64,
    /// How often each point is computed.
    pub(crate) iterations: u64,
    /// Rows and columns of a matrix.
    pub(crate) matrix: u64,
    /// Numbers to sort.
    pub(crate) keys: u64,
    /// Numbers to transform: two to the power of this.
    pub(crate) log_points: u64,
    /// Stars and molecules to move, and how often.
    pub(crate) bodies: u64,
    pub(crate) molecules: u64,
    pub(crate) steps: u64,
}

/// How much of what takes long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scale {
    /// To see that it works.
    Quick,
    /// As one benchmark of many.
    Short,
    /// By its name.
    Full,
}

impl Scale {
    /// `quick` of what is quick, else `normal`.
    fn choose<T>(self, quick: T, normal: T) -> T {
        match self {
            Self::Quick => quick,
            Self::Short | Self::Full => normal,
        }
    }
}

impl Plan {
    pub(crate) fn new(scale: Scale) -> Self {
        let (heap_mib, pairs, program_pairs) = match scale {
            Scale::Quick => (16, 2, 1),
            Scale::Short => (128, 6, 3),
            Scale::Full => (1024, 21, 21),
        };
        Self {
            scale,
            rounds: scale.choose(3, 21),
            round_trips: scale.choose(300, 2_000),
            operations: scale.choose(1 << 16, 1 << 20),
            throughput_round: Duration::from_millis(scale.choose(200, 1000)),
            throughput_rounds: scale.choose(2, 7),
            process_starts: scale.choose(5, 101),
            log_commits: scale.choose(100_000, 2_000_000),
            prefault_bytes: scale.choose(64 << 20, 1 << 30),
            heap_pages: (heap_mib << 20) / PAGE_BYTES as u64,
            pairs,
            program_pairs,
            programs: ProgramSizes {
                grid: scale.choose(256, 2048),
                iterations: scale.choose(20, 200),
                matrix: scale.choose(256, 2048),
                keys: scale.choose(1 << 17, 16 << 20),
                log_points: scale.choose(12, 22),
                bodies: scale.choose(1000, 16_384),
                molecules: scale.choose(100, 1000),
                steps: scale.choose(2, 10),
            },
        }
    }

    /// The size of that heap, for a reader.
    pub(crate) fn heap_size_label(&self) -> String {
        format!("{} MiB", (self.heap_pages * PAGE_BYTES as u64) >> 20)
    }

    /// The first operations of a round, which are not counted.
    pub(crate) fn warm_up(&self) -> usize {
        self.round_trips / 10
    }
}

/// Processor time of this thread, for what only computes: other processes on a busy machine take
/// time from it, but are not counted.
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

/// Nanoseconds that one of `operations`, which only compute, took.
pub(crate) fn cpu_ns_per_op(operations: u64, run: impl FnOnce()) -> f64 {
    let started = CpuTimer::start();
    run();
    started.elapsed().as_nanos() as f64 / operations as f64
}

/// The same of operations that may fail.
pub(crate) fn try_cpu_ns_per_op<E>(
    operations: u64,
    run: impl FnOnce() -> Result<(), E>,
) -> Result<f64, E> {
    let mut result = Ok(());
    let elapsed = cpu_ns_per_op(operations, || result = run());
    result.map(|()| elapsed)
}

/// Latencies of one round, in microseconds.
#[derive(Debug, Default)]
pub(crate) struct Latencies(Vec<f64>);

impl Latencies {
    /// Takes the time of each of `count` operations, after `warm_up` that are not counted; of fewer
    /// if they take too long.
    pub(crate) fn measure<E>(
        warm_up: usize,
        count: usize,
        mut operation: impl FnMut() -> Result<(), E>,
    ) -> Result<Self, E> {
        let mut samples = Vec::with_capacity(warm_up + count);
        let started = Instant::now();
        let mut before = started;
        while samples.len() < warm_up + count && before.duration_since(started) < MAX_ROUND_TIME {
            operation()?;
            let after = Instant::now();
            samples.push(after.duration_since(before).as_nanos() as f64 / 1e3);
            before = after;
        }
        samples.drain(..warm_up.min(samples.len() / 2));
        samples.sort_by(f64::total_cmp);
        Ok(Self(samples))
    }

    pub(crate) fn p50(&self) -> f64 {
        percentile(&self.0, 50)
    }

    pub(crate) fn p99(&self) -> f64 {
        percentile(&self.0, 99)
    }
}

/// Nanoseconds of the clock that all processes of this machine share.
pub(crate) fn monotonic_ns() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Milliseconds between two times of that clock.
pub(crate) fn ms_between(from_ns: u64, to_ns: u64) -> f64 {
    to_ns.saturating_sub(from_ns) as f64 / 1e6
}
