//! Sequential scans of a cached heap against `memcpy`, and of an uncached heap against a raw stream
//! over the same transport.

use std::hint::black_box;
use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use plurix::Station;
use plurix_apps::bank::SplitMix64;
use plurix_sys::Rings;

use super::heap_layout::{CHUNK_PAGES, fill, page_slice};
use crate::echo::Echo;
use crate::machine::{PinGuard, on_second_cpu};
use crate::measurement::{Measurement, Target};
use crate::message_sizes::MessageSizes;
use crate::server::Server;
use crate::threads::with_background;
use crate::timing::{Plan, repeat, seconds_of};
use crate::transport::{Transport, WaitMode};

/// Size of the request for one frame of a raw stream.
const REQUEST_BYTES: usize = 40;
/// Size of a frame, which is about the size of a page server's batch.
const FRAME_BYTES: usize = 64 << 10;
/// Number of outstanding frame requests.
const FRAMES_IN_FLIGHT: u64 = 8;

const TARGET: Target = Target::RatioAtLeast(0.6);

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let _pinned = PinGuard::new(0)?;
    let mut measurements = cached(plan)?;
    for transport in [Transport::Shared, Transport::Unix, Transport::Tcp] {
        measurements.push(cold(plan, transport)?);
    }
    Ok(measurements)
}

fn cached(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let server = start_filled_server(directory.path(), Transport::Shared, plan)?;
    let mut station = server.join()?;
    scan_rate(&mut station, plan, CHUNK_PAGES)?;
    server.process.pause()?;
    let bytes = plan.heap_bytes() as usize;
    let (from, mut to) = (vec![1u8; bytes], vec![2u8; bytes]);
    let (mut per_mib, mut per_page) = (Vec::new(), Vec::new());
    for _ in 0..plan.throughput_rounds {
        let started = Instant::now();
        to.copy_from_slice(black_box(&from));
        black_box(&to);
        let copied = gb_per_second(plan, started.elapsed().as_secs_f64());
        per_mib.push((scan_rate(&mut station, plan, CHUNK_PAGES)?, copied));
        per_page.push((scan_rate(&mut station, plan, 1)?, copied));
    }
    server.process.resume()?;
    let measurement = |name, access, rounds: &[(f64, f64)]| {
        let description = format!("{} cached, one tx.get per {access}", plan.heap_size_label());
        Measurement::with_baseline(name, description, "GB/s", "memcpy, same size", rounds)
    };
    Ok(vec![
        measurement("scan-cached-large", "MiB", &per_mib).goal(TARGET),
        measurement("scan-cached-pages", "page", &per_page).goal(TARGET),
    ])
}

/// Unlike the raw stream, a cold scan also pays for the kernel to allocate and zero each page.
fn cold(plan: &Plan, transport: Transport) -> Result<Measurement> {
    let directory = tempfile::tempdir()?;
    let server = start_filled_server(directory.path(), transport, plan)?;
    // A round is short, and both rates vary by a factor of two in a virtual machine.
    let rounds = repeat(plan.scale.choose(2, 21, 21), || {
        server.process.pause()?;
        let baseline = gb_per_second(plan, stream_seconds(transport, plan.heap_bytes())?);
        server.process.resume()?;
        let mut station = Station::join(&server.address, transport.station_options())?;
        Ok((scan_rate(&mut station, plan, 1)?, baseline))
    })?;
    let name = format!("scan-cold-{}", transport.name());
    let (heap, transport) = (plan.heap_size_label(), transport.description());
    let description = format!("sequential read of {heap} uncached, {transport}");
    let baseline = format!("raw stream of 64 KiB frames, {transport}");
    Ok(Measurement::with_baseline(name, description, "GB/s", baseline, &rounds).goal(TARGET))
}

/// Starts a page server on the second CPU and fills its heap with random data.
fn start_filled_server(directory: &Path, transport: Transport, plan: &Plan) -> Result<Server> {
    let server = on_second_cpu(|| Server::start(directory, transport))?;
    let mut random = SplitMix64::new(7);
    fill(&mut server.join()?, plan.heap_pages, || random.next_u64())?;
    Ok(server)
}

/// Sums the whole heap in one transaction, and returns the throughput in GB/s.
fn scan_rate(station: &mut Station, plan: &Plan, pages_per_access: u64) -> Result<f64> {
    let pages = plan.heap_pages;
    let seconds = seconds_of(|| {
        station.transaction(|tx| {
            let mut sum = 0u64;
            for first in (0..pages).step_by(pages_per_access as usize) {
                let words = tx.get(page_slice(first, pages_per_access.min(pages - first)))?;
                sum = words.iter().fold(sum, |sum, word| sum.wrapping_add(*word));
            }
            Ok(sum)
        })
    })?;
    Ok(gb_per_second(plan, seconds))
}

/// Returns the throughput of processing the whole heap in `seconds`.
fn gb_per_second(plan: &Plan, seconds: f64) -> f64 {
    plan.heap_bytes() as f64 / seconds / 1e9
}

/// Returns the time to copy `bytes` into a single buffer from a sender on the second CPU.
fn stream_seconds(transport: Transport, bytes: u64) -> Result<f64> {
    if transport == Transport::Shared {
        return shared_memory_seconds(bytes);
    }
    let sizes = MessageSizes {
        request: REQUEST_BYTES,
        reply: FRAME_BYTES,
    };
    let echo = on_second_cpu(|| Echo::start(transport, WaitMode::Blocking, sizes))?;
    echo.stream_seconds(bytes.div_ceil(FRAME_BYTES as u64), FRAMES_IN_FLIGHT)
}

fn shared_memory_seconds(bytes: u64) -> Result<f64> {
    let (mut sender, descriptor) = Rings::create()?;
    let mut receiver = Rings::open(&descriptor)?;
    let mut buffer = vec![0; FRAME_BYTES];
    let mut received = 0;
    let receive = || {
        while received < bytes {
            received += receiver.pull(&mut buffer)? as u64;
        }
        Ok(())
    };
    let (seconds, ()) = with_background(
        || seconds_of(receive),
        |receiving| {
            let _pinned = PinGuard::new(1)?;
            let frame = vec![7; FRAME_BYTES];
            let mut sent = 0;
            while receiving.is_running() {
                sent = (sent + sender.push([&frame[sent..]])?) % FRAME_BYTES;
            }
            Ok(())
        },
    )?;
    Ok(seconds)
}
