//! Throughput of a full heap checkpoint on an idle cluster. The baseline writes the same number of
//! bytes to the same directory with direct I/O.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use plurix_wire::CheckpointStrategy;

use crate::benchmarks::bank_workload;
use crate::disk;
use crate::measurement::{Measurement, Target};
use crate::server::{Server, ServerConfig};
use crate::timing::{Plan, ms_between};

/// Limit on the number of rounds, because each one is slow.
const MAX_ROUNDS: usize = 7;
/// Time for the server to delete obsolete checkpoint files.
const CLEANUP_DELAY: Duration = Duration::from_millis(500);

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let config = ServerConfig {
        // Sync the WAL at each commit, so that the checkpoint's time does not include syncing it.
        durable: true,
        changed_pages: Some(plan.heap_pages),
        ..CheckpointStrategy::Blocking.into()
    };
    let mut server = Server::start(directory.path(), config)?;
    let mut station = server.join()?;
    let mut rounds = Vec::new();
    for round in 0..plan.pairs.min(MAX_ROUNDS) {
        bank_workload::fill(&mut station, plan.heap_pages, round as u64)?;
        let checkpoint = server.next_checkpoint()?;
        let rate = |seconds: f64| checkpoint.bytes as f64 / 1e6 / seconds;
        sleep(CLEANUP_DELAY);
        let raw = disk::time_direct_write(directory.path(), checkpoint.bytes)?;
        let ms = ms_between(checkpoint.started_at_ns, checkpoint.completed_at_ns);
        rounds.push((rate(ms / 1e3), rate(raw)));
    }
    let (name, heap) = ("checkpoint-throughput", plan.heap_size_label());
    let description = format!("full checkpoint of {heap}, idle cluster");
    let baseline = disk::DIRECT_WRITE;
    let measurement = Measurement::with_baseline(name, description, "MB/s", baseline, &rounds);
    Ok(vec![measurement.goal(Target::RatioAtLeast(0.7))])
}
