//! Hardware description, background load, memory use and CPU pinning of the benchmark machine.

use std::fmt;
use std::fs::read_to_string;
use std::hint::black_box;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::Serialize;

use crate::threads::with_background;

/// Time over which the background CPU load is sampled before the benchmarks start.
const LOAD_SAMPLE_TIME: Duration = Duration::from_millis(500);
/// Time between two samples of the memory use.
const MEMORY_SAMPLE_PERIOD: Duration = Duration::from_millis(20);

/// Properties of the machine that are reported with the results.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Machine {
    pub(crate) processor: String,
    processors: usize,
    memory_gib: f64,
    kernel: String,
    /// CPU utilization before the benchmarks started, from 0 to 1.
    busy: f64,
}

impl Machine {
    pub(crate) fn detect() -> Result<Self> {
        let kernel = read_proc("/proc/sys/kernel/osrelease")?;
        let memory = read_proc_field("/proc/meminfo", "MemTotal")?;
        Ok(Self {
            processor: read_proc_field("/proc/cpuinfo", "model name")?,
            processors: std::thread::available_parallelism()?.get(),
            memory_gib: memory.trim_end_matches(" kB").parse::<f64>()? / f64::from(1 << 20),
            kernel: kernel.trim().to_owned(),
            busy: sample_cpu_load()?,
        })
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} × {}, {:.0} GiB, Linux {}; background CPU load {:.0}%",
            self.processors,
            self.processor,
            self.memory_gib,
            self.kernel,
            self.busy * 100.0
        )?;
        if self.busy > 0.05 {
            write!(f, " (results will be noisy)")?;
        }
        Ok(())
    }
}

/// Returns the total proportional set size (PSS) of `processes`, which counts the memory that they
/// share once. Skips processes that have exited.
pub(crate) fn pss_bytes(processes: &[u32]) -> u64 {
    let kibibytes = |id| {
        let size = read_proc_field(&format!("/proc/{id}/smaps_rollup"), "Pss:").ok()?;
        size.trim_end_matches(" kB").parse::<u64>().ok()
    };
    processes.iter().filter_map(kibibytes).sum::<u64>() << 10
}

/// Runs `work`, and returns the peak PSS of the current `processes` during that time, in MB.
pub(crate) fn peak_pss_mb<T>(
    processes: impl Fn() -> Vec<u32> + Sync,
    work: impl FnOnce() -> Result<T>,
) -> Result<f64> {
    let (_, peak) = with_background(work, |work| {
        let mut peak = 0;
        while work.is_running() {
            peak = peak.max(pss_bytes(&processes()));
            std::thread::sleep(MEMORY_SAMPLE_PERIOD);
        }
        Ok(peak)
    })?;
    Ok(peak as f64 / 1e6)
}

/// Returns the value of the first `name: value` line in the file at `path`.
fn read_proc_field(path: &str, name: &str) -> Result<String> {
    let text = read_proc(path)?;
    let line = text.lines().find(|line| line.starts_with(name));
    let value = line.and_then(|line| Some(line.split_once(':')?.1));
    Ok(value.unwrap_or("unknown").trim().to_owned())
}

fn read_proc(path: &str) -> Result<String> {
    read_to_string(path).with_context(|| format!("cannot read {path}"))
}

/// Sleeps for [`LOAD_SAMPLE_TIME`] and returns the CPU utilization during that time.
fn sample_cpu_load() -> Result<f64> {
    let (busy_before, before) = cpu_ticks()?;
    std::thread::sleep(LOAD_SAMPLE_TIME);
    let (busy, total) = cpu_ticks()?;
    Ok((busy - busy_before) as f64 / (total - before).max(1) as f64)
}

/// Returns the busy and total ticks, summed over all CPUs.
fn cpu_ticks() -> Result<(u64, u64)> {
    let text = read_proc("/proc/stat")?;
    let columns = text.lines().next().unwrap_or_default().split_whitespace();
    let ticks: Vec<u64> = columns.skip(1).flat_map(str::parse).collect();
    let total = ticks.iter().take(8).sum();
    // The `idle` and `iowait` columns.
    let idle: u64 = ticks.iter().skip(3).take(2).sum();
    Ok((total - idle, total))
}

/// Allocates, writes and frees `bytes` of memory, so that the benchmarks get memory that has been
/// used before. In a virtual machine, the first access to unused memory is ten times slower.
pub(crate) fn prefault_memory(bytes: usize) {
    black_box(vec![1u8; bytes]);
}

/// The CPUs in the initial affinity mask of this process.
static ALLOWED_CPUS: LazyLock<Vec<usize>> = LazyLock::new(|| {
    let all = sched_getaffinity(None).unwrap_or_default();
    (0..CpuSet::MAX_CPU)
        .filter(|cpu| all.is_set(*cpu))
        .collect()
});

/// Pins this thread, and the threads and processes that it spawns, to one CPU. Dropping the guard
/// restores this thread's affinity.
#[derive(Debug)]
pub(crate) struct PinGuard(CpuSet);

impl PinGuard {
    /// Pins this thread to the allowed CPU at `index`, modulo the number of allowed CPUs.
    pub(crate) fn new(index: usize) -> Result<Self> {
        let before = sched_getaffinity(None).context("cannot read the CPU affinity mask")?;
        let cpu = ALLOWED_CPUS[index % ALLOWED_CPUS.len()];
        let mut cpus = CpuSet::new();
        cpus.set(cpu);
        sched_setaffinity(None, &cpus).with_context(|| format!("cannot pin to CPU {cpu}"))?;
        Ok(Self(before))
    }
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        // Ignore errors: a thread that stays pinned only makes later results less accurate.
        let _ = sched_setaffinity(None, &self.0);
    }
}

/// Calls `start` on the second CPU, so that the processes that it spawns stay there.
pub(crate) fn on_second_cpu<T>(start: impl FnOnce() -> Result<T>) -> Result<T> {
    let _pinned = PinGuard::new(1)?;
    start()
}
