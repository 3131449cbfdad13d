//! Throughput of uncached reads from three page servers, against one.
//!
//! Each server has its own bandwidth-limited link. Without the limit, the CPUs of this machine
//! would be the bottleneck, and more servers would not help.

use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use plurix::Station;
use plurix_apps::bank::SplitMix64;
use plurix_wire::PAGE_BYTES;

use super::{Cluster, SERVERS};
use crate::benchmarks::heap_layout::{CHUNK_PAGES, fill, page_slice};
use crate::link_emulator::LinkConfig;
use crate::measurement::{Measurement, Target};
use crate::threads::on_each_station;
use crate::timing::Plan;

/// Bandwidth of each server's link, low enough that two CPUs can saturate three links.
const BYTES_PER_SECOND: f64 = 40e6;
const STATIONS: usize = 3;
/// Number of pages that each station reads.
const PAGES: u64 = 4096;
const MAX_ROUNDS: usize = 7;

pub(super) fn run(plan: &Plan, directory: &Path) -> Result<Measurement> {
    let link = LinkConfig {
        bytes_per_second: Some(BYTES_PER_SECOND),
        ..LinkConfig::default()
    };
    let standalone = Cluster::start(&directory.join("reads-one"), 1, Some(link))?;
    let replicated = Cluster::start(&directory.join("reads-several"), SERVERS, Some(link))?;
    let mut random = SplitMix64::new(3);
    for cluster in [&standalone, &replicated] {
        fill(&mut cluster.join()?, PAGES, || random.next_u64())?;
    }
    let mut rounds = Vec::new();
    for _ in 0..plan.rounds.min(MAX_ROUNDS) {
        rounds.push((read_rate(&replicated)?, read_rate(&standalone)?));
    }
    let description =
        "three stations read 16 MiB uncached from three page servers with 40 MB/s each";
    let baseline = "one page server";
    let measurement =
        Measurement::with_baseline("replicated-reads", description, "MB/s", baseline, &rounds);
    Ok(measurement.target(Target::RatioAtLeast(1.5)))
}

/// Reads the pages on newly joined stations and returns their total throughput in MB/s.
fn read_rate(cluster: &Cluster) -> Result<f64> {
    let stations = (0..STATIONS).map(|_| cluster.join());
    let mut stations: Vec<_> = stations.collect::<Result<_>>()?;
    let started = Instant::now();
    on_each_station(&mut stations, |station, _| read(station))?;
    let bytes = STATIONS as u64 * PAGES * PAGE_BYTES as u64;
    Ok(bytes as f64 / 1e6 / started.elapsed().as_secs_f64())
}

fn read(station: &mut Station) -> plurix::Result<()> {
    for first in (0..PAGES).step_by(CHUNK_PAGES as usize) {
        station.transaction(|tx| tx.get(page_slice(first, CHUNK_PAGES)).map(drop))?;
    }
    Ok(())
}
