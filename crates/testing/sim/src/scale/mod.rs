//! Scalability experiment. Measures the messages, bytes, deltas and leader CPU time per commit as
//! the number of stations grows. It runs the real leader and stations in virtual time, without
//! faults.
//!
//! Each station has private pages. One percent of the heap is shared and cached by every station. A
//! transaction reads and writes a few cache lines, and one percent of the accesses go to a shared
//! page. The work per commit therefore grows with the number of holders of the written pages, which
//! is what limits a single sequencer.
//!
//! The leader's CPU time excludes the write-ahead log. Its cost does not depend on the number of
//! stations, and `plurix-bench` measures it.

mod meter;
mod replay;

use std::time::Duration;

use plurix_wire::{CACHE_LINE_BYTES, CACHE_LINES_PER_PAGE, PAGE_BYTES, PageNumber};
use serde::Serialize;

use crate::plan::Plan;
use crate::random::Random;
use crate::stats::RunStats;
use crate::trace::TraceOptions;
use crate::workload::{Author, REGISTER_BYTES, Step};
use crate::world::World;
use crate::{Options, Target};
pub(crate) use meter::Meter;
pub(crate) use replay::Input;
use replay::replay;

/// Number of private pages per station.
const PRIVATE_PAGES: u32 = 100;
/// Ratio of all pages to shared pages.
const SHARED_ONE_IN: u32 = 100;
/// Number of cache lines that a transaction reads. It also writes `WRITES` of them.
const READS: usize = 4;
const WRITES: usize = 2;
/// Mean pause of a program between two transactions, in microseconds.
pub(crate) const PAUSE_US: u64 = 10_000;
/// One-way network latency, in microseconds.
pub(crate) const DELAY_US: u64 = 50;
/// The seed affects only the pauses and the choice of cache lines.
const SEED: u64 = 1;

/// Returns the CPU time of this thread. The caller supplies it, because the simulator itself must
/// not read real clocks.
pub type Clock<'a> = &'a dyn Fn() -> Duration;

/// The results of one scalability measurement.
#[derive(Debug, Clone, Default, Serialize)]
pub struct ScaleMetrics {
    /// Number of stations.
    pub stations: usize,
    /// Heap size in pages.
    pub pages: u64,
    /// Number of commits measured.
    pub commits: u64,
    /// Number of transactions rejected because of a conflict during the measurement.
    pub conflicts: u64,
    /// Duration of the measurement in virtual nanoseconds.
    pub virtual_ns: u64,
    /// Messages from stations to the leader, and their bytes.
    pub to_leader: Traffic,
    /// Messages from the leader to stations, and their bytes.
    pub to_stations: Traffic,
    /// Number of batches among the messages to stations.
    pub batches: u64,
    /// Number of deltas sent, which is one per commit and holder.
    pub deltas: u64,
    /// CPU time of the leader's state machine, in nanoseconds.
    pub leader_ns: u64,
    /// CPU time that the leader spent decoding and encoding frames, in nanoseconds.
    pub codec_ns: u64,
}

/// Network traffic in one direction.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Traffic {
    /// Number of messages.
    pub messages: u64,
    /// Number of bytes, including headers.
    pub bytes: u64,
}

impl ScaleMetrics {
    /// Divides `count` by the number of commits.
    #[must_use]
    pub fn per_commit(&self, count: u64) -> f64 {
        count as f64 / self.commits.max(1) as f64
    }
}

/// Measures the cost of `commits` commits with `stations` stations, after all caches are warm.
///
/// # Panics
/// If an oracle reports a violation.
#[must_use]
pub fn measure_scale(stations: usize, commits: u64, clock: Clock<'_>) -> ScaleMetrics {
    let heap = PartitionedHeap::new(stations);
    let plan = Plan::from_seed(SEED, Target::Cluster).for_scale(heap);
    let settings = plan.leader.clone();
    let mut world = World::from_plan(plan, SEED, &Options::default(), TraceOptions::default());
    world.meter = Some(Meter::default());
    world.start_cluster();
    // The first transaction of each station reads all of its pages.
    run_until(&mut world, |stats| stats.read_only >= stations as u64);
    let (begun, before) = (world.now, world.stats.clone());
    let meter = world.meter.get_or_insert_default();
    meter.metrics = ScaleMetrics::default();
    let skip = meter.inputs.len();
    run_until(&mut world, |stats| {
        stats.acknowledged >= before.acknowledged + commits
    });
    let Meter { metrics, inputs } = world.meter.take().unwrap_or_default();
    let cost = replay(settings, &inputs, skip, clock);
    assert_eq!(
        cost.messages, metrics.to_stations.messages,
        "the leader must be deterministic"
    );
    ScaleMetrics {
        stations,
        pages: heap.pages(),
        commits,
        conflicts: world.stats.conflicts - before.conflicts,
        virtual_ns: world.now.since(begun).0,
        leader_ns: cost.leader.as_nanos() as u64,
        codec_ns: cost.codec.as_nanos() as u64,
        ..metrics
    }
}

fn run_until(world: &mut World, is_done: impl Fn(&RunStats) -> bool) {
    while !is_done(&world.stats) {
        world
            .advance_time()
            .expect("a run without faults has no violations");
    }
}

/// The heap layout: the shared pages, followed by the private pages of each station.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PartitionedHeap {
    stations: u32,
    shared: u32,
}

impl PartitionedHeap {
    fn new(stations: usize) -> Self {
        let stations = u32::try_from(stations).expect("fewer stations than pages");
        let private = stations * PRIVATE_PAGES;
        Self {
            stations,
            shared: private.div_ceil(SHARED_ONE_IN - 1),
        }
    }

    pub(crate) fn stations(self) -> usize {
        self.stations as usize
    }

    fn pages(self) -> u64 {
        u64::from(self.shared) + u64::from(self.stations) * u64::from(PRIVATE_PAGES)
    }

    pub(crate) fn bytes(self) -> u64 {
        self.pages() * PAGE_BYTES as u64
    }

    /// Returns the steps of one transaction. A station's first transaction reads all pages that it
    /// will use.
    pub(crate) fn steps(self, author: Author, random: &mut Random) -> Vec<Step> {
        let own = self.shared + author.index as u32 * PRIVATE_PAGES;
        let read = |at| Step::Read(at..at + REGISTER_BYTES);
        if author.is_first {
            let ranges = [(0, self.shared), (own, PRIVATE_PAGES)];
            let prefetches = ranges.map(|(first, count)| Step::Prefetch(PageNumber(first), count));
            let pages = ranges
                .iter()
                .flat_map(|(first, count)| *first..first + count);
            let reads = pages.map(|page| read(PageNumber(page).offset()));
            return prefetches.into_iter().chain(reads).collect();
        }
        let step = |number| {
            let page = match random.below(u64::from(SHARED_ONE_IN)) {
                0 => random.below(u64::from(self.shared)) as u32,
                _ => own + random.below(u64::from(PRIVATE_PAGES)) as u32,
            };
            let line = random.below(CACHE_LINES_PER_PAGE as u64) * CACHE_LINE_BYTES as u64;
            let at = PageNumber(page).offset() + line;
            if number < WRITES {
                Step::Modify(at)
            } else {
                read(at)
            }
        };
        (0..READS).map(step).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn write_to_shared_page_reaches_every_other_station() {
        let ticks = Cell::new(0);
        let clock = || {
            ticks.set(ticks.get() + 1);
            Duration::from_nanos(ticks.get() * ticks.get())
        };
        let metrics = measure_scale(20, 2000, &clock);
        assert_eq!(metrics.stations, 20);
        assert_eq!(metrics.pages, 2000 + 21);
        assert!(metrics.commits >= 2000);
        // Each of the two written cache lines is shared 1% of the time, and then has 19 other
        // holders.
        let expected = 19.0 * 2.0 / 100.0;
        let deltas = metrics.per_commit(metrics.deltas);
        assert!((deltas - expected).abs() < expected / 2.0, "{deltas}");
        assert!(metrics.per_commit(metrics.to_leader.messages) >= 1.0);
        assert!(metrics.leader_ns > 0 && metrics.codec_ns > 0);
    }
}
