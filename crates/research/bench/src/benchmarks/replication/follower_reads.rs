//! Throughput of uncached reads from three page servers, against one.
//!
//! Each server has its own bandwidth-limited link. Without the limit, the CPUs of this machine
//! would be the bottleneck, and more servers would not help.

use std::path::Path;
use std::thread;
use std::time::Instant;

use anyhow::Result;
use plurix::net::Address;
use plurix::{Options, Station};
use plurix_apps::bank::SplitMix64;
use plurix_wire::PAGE_BYTES;

use super::{Cluster, SERVERS};
use crate::benchmarks::heap_layout::{CHUNK_PAGES, fill, page_slice};
use crate::link_emulator::LinkConfig;
use crate::measurement::{Measurement, Target};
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
        let mut station = Station::join(&cluster.address()?, Options::default())?;
        fill(&mut station, PAGES, || random.next_u64())?;
    }
    let mut rounds = Vec::new();
    for _ in 0..plan.rounds.min(MAX_ROUNDS) {
        rounds.push((
            read_rate(&replicated.address()?)?,
            read_rate(&standalone.address()?)?,
        ));
    }
    let description =
        "three stations read 16 MiB uncached from three page servers with 40 MB/s each";
    let baseline = "one page server".to_owned();
    let measurement =
        Measurement::with_baseline("replicated-reads", description, "MB/s", baseline, &rounds);
    Ok(measurement.target(Target::RatioAtLeast(1.5)))
}

/// Reads the pages on newly joined stations and returns their total throughput in MB/s.
fn read_rate(address: &Address) -> Result<f64> {
    let join = |_| Station::join(address, Options::default());
    let mut stations: Vec<_> = (0..STATIONS).map(join).collect::<plurix::Result<_>>()?;
    let started = Instant::now();
    thread::scope(|scope| {
        let readers = stations
            .iter_mut()
            .map(|station| scope.spawn(|| read(station)));
        let readers: Vec<_> = readers.collect();
        let results = readers
            .into_iter()
            .map(|reader| reader.join().expect("reader thread panicked"));
        results.collect::<plurix::Result<()>>()
    })?;
    let bytes = STATIONS as u64 * PAGES * PAGE_BYTES as u64;
    Ok(bytes as f64 / 1e6 / started.elapsed().as_secs_f64())
}

fn read(station: &mut Station) -> plurix::Result<()> {
    for first in (0..PAGES).step_by(CHUNK_PAGES as usize) {
        station.transaction(|tx| tx.get(page_slice(first, CHUNK_PAGES)).map(drop))?;
    }
    Ok(())
}
