//! Small transactions on a heap that is 16 times the cache size, where 90% of the accesses go to
//! 10% of the pages. The baseline is a station that caches the whole heap.

use std::time::Instant;

use anyhow::Result;
use plurix::Station;
use plurix_apps::bank::SplitMix64;
use plurix_wire::PAGE_BYTES;

use super::{CHUNK_PAGES, scan, start_filled_server};
use crate::benchmarks::heap_layout::word_at;
use crate::machine::PinGuard;
use crate::measurement::{Measurement, format_median};
use crate::process::Transport;
use crate::timing::Plan;

const HEAP_TO_CACHE_RATIO: u64 = 16;
/// Number of objects that a transaction reads. It also updates the last one.
const READS: u64 = 4;

pub(super) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let _pinned = PinGuard::new(0)?;
    let directory = tempfile::tempdir()?;
    let pages = plan.heap_pages;
    let server = start_filled_server(directory.path(), Transport::Shared, pages)?;
    let mut options = Transport::Shared.station_options();
    let mut full_cache = Station::join(&server.address, options.clone())?;
    options.cache_bytes = pages * PAGE_BYTES as u64 / HEAP_TO_CACHE_RATIO;
    let mut small_cache = Station::join(&server.address, options)?;
    scan(&mut full_cache, pages, CHUNK_PAGES)?;
    let mut random = SplitMix64::new(11);
    // Warm up the small cache.
    run_round(plan, &mut small_cache, pages, &mut random)?;
    let (mut rounds, mut misses) = (Vec::new(), Vec::new());
    for _ in 0..plan.throughput_rounds {
        let (full_rate, _) = run_round(plan, &mut full_cache, pages, &mut random)?;
        let (small_rate, missed) = run_round(plan, &mut small_cache, pages, &mut random)?;
        rounds.push((small_rate, full_rate));
        misses.push(missed);
    }
    let description = format!(
        "transactions with {READS} reads and 1 write, {} with 90/10 skew, 1/16 cached",
        plan.heap_size_label()
    );
    let baseline = "whole heap cached";
    let measurement =
        Measurement::with_baseline("skewed-access", description, "1/s", baseline, &rounds);
    let note = format!("{} misses per transaction", format_median(misses));
    Ok(vec![measurement.note(note)])
}

/// Runs one round. Returns the transactions per second and the misses per transaction.
fn run_round(
    plan: &Plan,
    station: &mut Station,
    pages: u64,
    random: &mut SplitMix64,
) -> Result<(f64, f64)> {
    let before = station.statistics();
    let started = Instant::now();
    while started.elapsed() < plan.throughput_round {
        let chosen: [u64; READS as usize] = std::array::from_fn(|_| choose_page(random, pages));
        let line = random.next_below(64);
        station.transaction(|tx| {
            for page in &chosen {
                tx.get(word_at(*page, line))?;
            }
            *tx.get_mut(word_at(chosen[READS as usize - 1], line))? += 1;
            Ok(())
        })?;
    }
    let elapsed = started.elapsed().as_secs_f64();
    let now = station.statistics();
    let commits = (now.commits - before.commits) as f64;
    let misses = (now.misses - before.misses) as f64;
    Ok((commits / elapsed, misses / commits))
}

/// Returns a random page. Nine of ten calls choose from the hot set, which is every tenth page.
fn choose_page(random: &mut SplitMix64, pages: u64) -> u64 {
    let hot = pages / 10;
    if random.next_below(10) < 9 {
        random.next_below(hot) * 10
    } else {
        random.next_below(pages)
    }
}
