//! Scan of cached pages, against a `memcpy` of the same size.

use std::hint::black_box;
use std::time::Instant;

use anyhow::Result;
use plurix_wire::PAGE_BYTES;

use super::{CHUNK_PAGES, gb_per_second, scan, start_filled_server};
use crate::machine::PinGuard;
use crate::measurement::{Measurement, Target};
use crate::process::Transport;
use crate::timing::Plan;

pub(super) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let _pinned = PinGuard::new(0)?;
    let directory = tempfile::tempdir()?;
    let pages = plan.heap_pages;
    let bytes = pages * PAGE_BYTES as u64;
    let server = start_filled_server(directory.path(), Transport::Shared, pages)?;
    let mut station = server.join()?;
    scan(&mut station, pages, CHUNK_PAGES)?;
    server.process.pause()?;
    let (from, mut to) = (vec![1u8; bytes as usize], vec![2u8; bytes as usize]);
    let mut rounds = [Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..plan.throughput_rounds {
        let started = Instant::now();
        to.copy_from_slice(black_box(&from));
        black_box(&to);
        let copied = gb_per_second(bytes, started.elapsed());
        for (pages_per_access, rounds) in [CHUNK_PAGES, 1].into_iter().zip(&mut rounds) {
            let started = Instant::now();
            black_box(scan(&mut station, pages, pages_per_access)?);
            rounds.push((gb_per_second(bytes, started.elapsed()), copied));
        }
        let started = Instant::now();
        let words = from.chunks_exact(8);
        let words = words.map(|word| u64::from_ne_bytes(word.try_into().expect("eight bytes")));
        black_box(words.fold(0u64, u64::wrapping_add));
        rounds[2].push((gb_per_second(bytes, started.elapsed()), copied));
    }
    server.process.resume()?;
    let heap = plan.heap_size_label();
    let target = Target::RatioAtLeast(0.6);
    let measurement = |name: &str, description: &str, rounds: &[(f64, f64)]| {
        let description = format!("{heap} {description}");
        Measurement::with_baseline(name, description, "GB/s", "memcpy, same size", rounds)
    };
    let [large, pages, vector] = &rounds;
    let per_page = "cached, one tx.get per page";
    Ok(vec![
        measurement("scan-cached-large", "cached, one tx.get per MiB", large).target(target),
        measurement("scan-cached-pages", per_page, pages).target(target),
        measurement("scan-vector", "in a Vec, same loop", vector),
    ])
}
