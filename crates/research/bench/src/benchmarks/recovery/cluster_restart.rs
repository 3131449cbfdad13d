//! Restart of a cluster from its shutdown checkpoint: time to the first commit, and until the
//! page server has loaded the whole heap.

use std::fs;
use std::hint::black_box;
use std::path::Path;

use anyhow::Result;
use plurix_wire::CheckpointStrategy;

use super::station::{PROCESS_START, process_start_ms};
use crate::benchmarks::checkpoint::create_heap;
use crate::benchmarks::heap_layout::{increment, word_at};
use crate::disk;
use crate::measurement::{Measurement, Target};
use crate::server::{Server, ServerConfig};
use crate::timing::{Plan, monotonic_ns, ms_between};

/// Limit on the number of rounds, because each one is slow.
const MAX_ROUNDS: usize = 11;
const STRATEGY: CheckpointStrategy = CheckpointStrategy::NonBlocking;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let (directory, mut preloaded) = (directory.path(), Vec::new());
    create_heap(directory, plan, STRATEGY.into())?;
    let checkpoints = directory.join("heap/images");
    let (mut cold, mut warm) = (Vec::new(), Vec::new());
    for _ in 0..plan.pairs.min(MAX_ROUNDS) {
        let baseline = process_start_ms()?;
        let (bytes, seconds) = disk::time_direct_read(&checkpoints)?;
        disk::drop_from_page_cache(directory)?;
        cold.push((restart_ms(directory, false)?, baseline));
        disk::drop_from_page_cache(directory)?;
        let rate = plan.heap_bytes() as f64 / 1e3 / restart_ms(directory, true)?;
        preloaded.push((rate, bytes as f64 / 1e6 / seconds));
        for path in disk::list_files(&checkpoints)? {
            black_box(fs::read(path)?);
        }
        warm.push((restart_ms(directory, false)?, baseline));
    }

    let (heap, dropped) = (
        plan.heap_size_label(),
        "page cache dropped by posix_fadvise",
    );
    let first_commit = |name, cache_state, rounds: &[(f64, f64)]| {
        let description =
            format!("from page server spawn to the first commit, {heap} checkpoint, {cache_state}");
        Measurement::with_baseline(name, description, "ms", PROCESS_START, rounds)
            .goal(Target::ValueAtMost(30.0))
    };
    let loaded = "from spawning the page server with --preload until all pages are in memory";
    let description = format!("{loaded}, {heap}, {dropped}");
    let baseline = "O_DIRECT reads of the checkpoint files, 1 MiB each";
    Ok(vec![
        first_commit("restart-cold", dropped, &cold),
        first_commit("restart-warm", "warm page cache", &warm),
        Measurement::with_baseline("restart-preload", description, "MB/s", baseline, &preloaded)
            .goal(Target::RatioAtLeast(0.7)),
    ])
}

/// Starts a page server and commits once. Returns the milliseconds until the commit or, with
/// `preload`, until all pages are in memory. Then kills the server without a new checkpoint, so
/// that every round starts from the same one.
fn restart_ms(directory: &Path, preload: bool) -> Result<f64> {
    let mut config = ServerConfig::from(STRATEGY);
    config.preload = preload;
    let spawned_at_ns = monotonic_ns();
    let mut server = Server::start(directory, config)?;
    let mut station = server.join()?;
    increment(&mut station, word_at(0, 0))?;
    let mut done_at_ns = monotonic_ns();
    if preload {
        done_at_ns = server.process.read_event()?;
    }
    Ok(ms_between(spawned_at_ns, done_at_ns))
}
