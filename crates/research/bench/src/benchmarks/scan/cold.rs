//! Scan of uncached pages, against a raw stream of the same size over the same transport. Unlike
//! the stream, the scan also pays for the kernel to allocate and zero each page.

use std::hint::black_box;
use std::time::Instant;

use anyhow::Result;
use plurix::Station;
use plurix_memory::HeapMemory;
use plurix_wire::message::PageRange;
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::raw_stream::stream_rate;
use super::{CHUNK_PAGES, gb_per_second, scan, start_filled_server};
use crate::machine::PinGuard;
use crate::measurement::{Measurement, Target, format_median};
use crate::process::Transport;
use crate::timing::Plan;

pub(super) fn run(plan: &Plan, transport: Transport) -> Result<Measurement> {
    let _pinned = PinGuard::new(0)?;
    let directory = tempfile::tempdir()?;
    let pages = plan.heap_pages;
    let bytes = pages * PAGE_BYTES as u64;
    let server = start_filled_server(directory.path(), transport, pages)?;
    let (mut rounds, mut misses, mut adjusted_ratios) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..plan.throughput_rounds {
        server.process.pause()?;
        let baseline = stream_rate(directory.path(), transport, bytes)?;
        let installed = install_rate(pages)?;
        server.process.resume()?;
        let mut station = Station::join(&server.address, transport.station_options())?;
        let started = Instant::now();
        black_box(scan(&mut station, pages, 1)?);
        let scanned = gb_per_second(bytes, started.elapsed());
        rounds.push((scanned, baseline));
        adjusted_ratios.push(scanned * (1.0 / baseline + 1.0 / installed));
        misses.push(station.statistics().misses as f64 / pages as f64 * 100.0);
    }
    let name = format!("scan-cold-{}", transport.name());
    let (heap, transport_name) = (plan.heap_size_label(), transport.description());
    let description = format!("sequential read of {heap} uncached, {transport_name}");
    let baseline = format!("raw stream of 64 KiB frames, {transport_name}");
    let note = format!(
        "{} × the rate of a stream that also installs its pages; {}% of the pages missed, the \
         rest were prefetched",
        format_median(adjusted_ratios),
        format_median(misses)
    );
    let measurement = Measurement::with_baseline(name, description, "GB/s", baseline, &rounds);
    Ok(measurement.target(Target::RatioAtLeast(0.6)).note(note))
}

/// Installs `pages` pages into newly reserved heap memory and returns the throughput in GB/s.
fn install_rate(pages: u64) -> Result<f64> {
    let bytes = pages * PAGE_BYTES as u64;
    let heap = HeapMemory::reserve(bytes)?;
    let page = [7; PAGE_BYTES];
    let started = Instant::now();
    for first in (0..pages).step_by(CHUNK_PAGES as usize) {
        let count = CHUNK_PAGES.min(pages - first) as u32;
        let range = PageRange::new(PageNumber(first as u32), count);
        heap.prefault(range);
        range.pages().for_each(|number| heap.install(number, &page));
    }
    Ok(gb_per_second(bytes, started.elapsed()))
}
