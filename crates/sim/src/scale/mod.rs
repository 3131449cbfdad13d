//! What a commit costs as stations become more: messages, bytes, deltas, and the leader's own work,
//! with the real leader and the real stations in virtual time, without faults.
//!
//! Each station has pages of its own, which nobody else holds; one page in a hundred is shared, and
//! every station holds it. A transaction reads and writes a few lines; each access goes to a shared
//! page with the shared pages' part of the heap, one in a hundred. So what one commit sets in motion
//! grows with the number of holders of what it wrote, which is where a single sequencer ends.
//!
//! The leader's work is measured alone, without the log behind it: what that costs does not depend on the
//! number of stations, and the laboratory measures it.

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

/// Pages that a station has for itself.
const PRIVATE_PAGES: u32 = 100;
/// One page in so many is shared.
const SHARED_ONE_IN: u32 = 100;
/// Lines that a transaction reads, and how many of them it writes.
const READS: usize = 4;
const WRITES: usize = 2;
/// Mean pause of a program between two transactions, in microseconds.
pub(crate) const PAUSE_US: u64 = 10_000;
/// Time that a frame travels.
pub(crate) const DELAY_US: u64 = 50;
/// Nothing but pauses, and which lines are touched, is left to chance.
const SEED: u64 = 1;

/// Reads the processor time of this thread, which only the caller may ask for.
pub type Clock<'a> = &'a dyn Fn() -> Duration;

/// What was counted.
#[derive(Debug, Clone, Default, Serialize)]
pub struct ScaleMetrics {
    /// Stations.
    pub stations: usize,
    /// Pages of the heap.
    pub pages: u64,
    /// Commits measured.
    pub commits: u64,
    /// Transactions refused for a conflict in the same time.
    pub conflicts: u64,
    /// Virtual time that they took, in nanoseconds.
    pub virtual_ns: u64,
    /// Messages from stations to the leader, and their bytes.
    pub to_leader: Traffic,
    /// Messages from the leader to stations, and their bytes.
    pub to_stations: Traffic,
    /// Batches among them.
    pub batches: u64,
    /// Changes told to a holder, one for each commit and holder.
    pub deltas: u64,
    /// Processor time inside of the leader's state machine, in nanoseconds.
    pub leader_ns: u64,
    /// Processor time that the leader's side took to decode and encode frames, in nanoseconds.
    pub codec_ns: u64,
}

/// Messages one way.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Traffic {
    /// How many.
    pub messages: u64,
    /// Their bytes, headers included.
    pub bytes: u64,
}

impl ScaleMetrics {
    /// A count for each commit.
    #[must_use]
    pub fn per_commit(&self, count: u64) -> f64 {
        count as f64 / self.commits.max(1) as f64
    }
}

/// Counts what `commits` commits of so many stations cost, once all hold their pages.
///
/// # Panics
/// If an oracle objects to what happens.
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
        "a leader repeats itself"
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
        world.advance_time().expect("nothing breaks");
    }
}

/// Who has which pages: first the shared ones, then those of each station.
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

    /// What a station does in a transaction. In its first one it reads all pages that it will ever need.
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
        // Of two lines written, each is shared once in a hundred times, and then has 19 holders.
        let expected = 19.0 * 2.0 / 100.0;
        let deltas = metrics.per_commit(metrics.deltas);
        assert!((deltas - expected).abs() < expected / 2.0, "{deltas}");
        assert!(metrics.per_commit(metrics.to_leader.messages) >= 1.0);
        assert!(metrics.leader_ns > 0 && metrics.codec_ns > 0);
    }
}
