//! Sequential scans of a cached and an uncached heap, and skewed access to a heap that is larger
//! than the cache.

mod cached;
mod cold;
mod raw_stream;
mod skew;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use plurix::Station;
use plurix_apps::bank::SplitMix64;

use super::heap_layout::{CHUNK_PAGES, fill, page_slice};
use crate::measurement::Measurement;
use crate::process::{Affinity, Server, ServerConfig, Transport};
use crate::timing::Plan;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let mut measurements = cached::run(plan)?;
    for transport in Transport::ALL {
        measurements.push(cold::run(plan, transport)?);
    }
    measurements.extend(skew::run(plan)?);
    Ok(measurements)
}

/// Starts a page server on the second CPU and fills `pages` pages with random data.
fn start_filled_server(directory: &Path, transport: Transport, pages: u64) -> Result<Server> {
    let config = ServerConfig {
        transport,
        affinity: Affinity::Cpu(1),
        ..ServerConfig::default()
    };
    let server = Server::start(directory, config)?;
    let mut random = SplitMix64::new(7);
    fill(&mut server.join()?, pages, || random.next_u64())?;
    Ok(server)
}

/// Sums the first `pages` pages in one transaction.
fn scan(station: &mut Station, pages: u64, pages_per_access: u64) -> plurix::Result<u64> {
    station.transaction(|tx| {
        let mut sum = 0u64;
        for first in (0..pages).step_by(pages_per_access as usize) {
            let words = tx.get(page_slice(first, pages_per_access.min(pages - first)))?;
            sum = words.iter().fold(sum, |sum, word| sum.wrapping_add(*word));
        }
        Ok(sum)
    })
}

/// Returns the throughput in GB/s.
fn gb_per_second(bytes: u64, time: Duration) -> f64 {
    bytes as f64 / time.as_secs_f64() / 1e9
}
