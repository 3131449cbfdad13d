//! Small transactions on a heap of 16 times the cache, of which a tenth gets nine of ten accesses, against
//! the same ones by a station that has all of the heap.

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

/// The heap, in caches.
const HEAP_TO_CACHE_RATIO: u64 = 16;
/// Objects that a transaction reads; it changes the last of them.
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
    // Until the small cache holds what it will.
    run_round(plan, &mut small_cache, pages, &mut random)?;
    let (mut rounds, mut misses) = (Vec::new(), Vec::new());
    for _ in 0..plan.throughput_rounds {
        let (full_rate, _) = run_round(plan, &mut full_cache, pages, &mut random)?;
        let (small_rate, missed) = run_round(plan, &mut small_cache, pages, &mut random)?;
        rounds.push((small_rate, full_rate));
        misses.push(missed);
    }
    let description = format!(
        "transactions that read {READS} objects and change one, {} at 90/10, a cache of a 16th",
        plan.heap_size_label()
    );
    let baseline = "the same with all of the heap here";
    let measurement = Measurement::with_baseline("heap-16x", description, "1/s", baseline, &rounds);
    Ok(vec![measurement.note(format!(
        "{} misses a transaction",
        format_median(misses)
    ))])
}

/// Works for a round; returns transactions a second, and misses of each.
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
    Ok((
        commits / elapsed,
        (now.misses - before.misses) as f64 / commits,
    ))
}

/// A page: one of the tenth that is used most, nine times of ten, and these lie apart.
fn choose_page(random: &mut SplitMix64, pages: u64) -> u64 {
    let hot = pages / 10;
    if random.next_below(10) < 9 {
        random.next_below(hot) * 10
    } else {
        random.next_below(pages)
    }
}
