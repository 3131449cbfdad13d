//! How fast a checkpoint of the whole heap is on disk while nobody works, against the same bytes
//! written to the same directory past the kernel's cache.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use plurix::{Options, Station};
use plurix_wire::CheckpointStrategy;

use crate::benchmarks::bank_workload;
use crate::disk;
use crate::measurement::{Measurement, Target};
use crate::process::{CheckpointConfig, Server, ServerConfig};
use crate::timing::Plan;

/// Rounds are long, so a few will do.
const MAX_ROUNDS: usize = 7;
/// Images that nobody needs any more are removed meanwhile.
const CLEANUP_DELAY: Duration = Duration::from_millis(500);

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let config = ServerConfig {
        // So that a checkpoint finds the log on disk.
        durable: true,
        checkpoints: Some(CheckpointConfig {
            changed_pages: Some(plan.heap_pages),
            ..CheckpointConfig::on_shutdown(CheckpointStrategy::Blocking)
        }),
        ..ServerConfig::default()
    };
    let mut server = Server::start(directory.path(), config)?;
    let mut station = Station::join(&server.address, Options::default())?;
    let mut rounds = Vec::new();
    for round in 0..plan.pairs.min(MAX_ROUNDS) {
        bank_workload::fill(&mut station, plan.heap_pages, round as u64)?;
        let checkpoint = server.next_checkpoint()?;
        let rate = |seconds: f64| checkpoint.bytes as f64 / 1e6 / seconds;
        sleep(CLEANUP_DELAY);
        let raw = disk::time_direct_write(directory.path(), checkpoint.bytes)?;
        rounds.push((rate(checkpoint.seconds()), rate(raw)));
    }
    let description = format!(
        "a checkpoint of all of {}, nobody works",
        plan.heap_size_label()
    );
    let baseline = "the same bytes with O_DIRECT in pieces of 1 MiB, fdatasync";
    let measurement =
        Measurement::with_baseline("checkpoint-speed", description, "MB/s", baseline, &rounds);
    Ok(vec![measurement.target(Target::RatioAtLeast(0.7))])
}
