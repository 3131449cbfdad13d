//! Writes and verifies a heap that is larger than the caches of all members, and checks that memory
//! usage stays within its limits. The station runs in this process, so this test needs its own
//! binary.

#![allow(
    clippy::unwrap_used,
    reason = "a panic is the right way to fail a test"
)]

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use plurix::net::Address;
use plurix::{Options, Ptr, Station};

use common::Member;

mod common;

const MIB: u64 = 1 << 20;
/// Number of bytes that each transaction writes or reads.
const CHUNK_BYTES: u64 = MIB;
/// Start of the test data, far above the addresses that a new heap uses.
const BASE: u64 = 1 << 34;

/// Samples the peak memory of a process. File-backed pages are excluded, because the kernel can
/// reclaim them.
struct MemoryMonitor {
    peak: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

impl MemoryMonitor {
    fn start(pid: u32) -> Self {
        let (peak, stop) = (
            Arc::new(AtomicU64::new(0)),
            Arc::new(AtomicBool::new(false)),
        );
        let monitor = Self {
            peak: peak.clone(),
            stop: stop.clone(),
        };
        thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                peak.fetch_max(memory_of(pid), Ordering::Relaxed);
                thread::sleep(Duration::from_millis(2));
            }
        });
        monitor
    }

    fn peak(&self) -> u64 {
        self.peak.load(Ordering::Relaxed)
    }
}

impl Drop for MemoryMonitor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Returns the resident anonymous and shared memory of a process, in bytes.
fn memory_of(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let lines = status
        .lines()
        .filter(|line| line.starts_with("RssAnon:") || line.starts_with("RssShmem:"));
    let kib = lines.filter_map(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok());
    kib.sum::<u64>() << 10
}

fn chunk(at: u64) -> Ptr<[u64]> {
    Ptr::slice_at(BASE + at, CHUNK_BYTES / 8)
}

/// Returns the value of word `index` in the chunk at offset `at`.
fn expected_word(at: u64, index: u64) -> u64 {
    (at + 8 * index).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Writes and verifies `heap` bytes with caches of `cache` bytes. Returns the peak memory growth of
/// the page server and of this process.
fn write_and_verify(heap: u64, cache: u64) -> (u64, u64) {
    let dir = tempfile::tempdir().unwrap();
    let settings = format!(
        "--cache-bytes {cache}B --checkpoint-interval {}B --version-store-bytes 1MiB --segment-bytes 32MiB",
        cache / 4
    );
    let (server, address) = Member::server(&dir.path().join("heap"), &settings);
    let address: Address = address.parse().unwrap();
    let server_pid = server.pid().as_raw_nonzero().get() as u32;
    let before = (memory_of(server_pid), memory_of(std::process::id()));
    let monitors = (
        MemoryMonitor::start(server_pid),
        MemoryMonitor::start(std::process::id()),
    );
    let mut options = Options::default();
    options.cache_bytes = cache;
    let mut words = vec![0; CHUNK_BYTES as usize / 8];
    let mut writer = Station::join(&address, options.clone()).unwrap();
    for at in (0..heap).step_by(CHUNK_BYTES as usize) {
        for (index, value) in words.iter_mut().enumerate() {
            *value = expected_word(at, index as u64);
        }
        writer
            .transaction(|tx| tx.set_slice(chunk(at), &words))
            .unwrap();
    }
    drop(writer);
    let mut reader = Station::join(&address, options).unwrap();
    for at in (0..heap).step_by(CHUNK_BYTES as usize) {
        let mismatches = reader.transaction(|tx| {
            let words = tx.get(chunk(at))?.iter().enumerate();
            Ok(words
                .filter(|(index, value)| **value != expected_word(at, *index as u64))
                .count())
        });
        assert_eq!(mismatches.unwrap(), 0, "chunk at {at}");
    }
    (
        monitors.0.peak().saturating_sub(before.0),
        monitors.1.peak().saturating_sub(before.1),
    )
}

/// The station's memory budget: its cache, the current chunk, prefetched pages (buffered twice
/// while in flight), and 17 bytes of metadata per heap page.
fn station_bytes_max(heap: u64, cache: u64) -> u64 {
    cache + cache / 5 + heap / 4096 * 17 + 16 * MIB
}

/// The page server's memory budget: its cache, 50% extra for a checkpoint, up to 160 bytes of page
/// and holder metadata per page, and its buffers. On a loaded host, the buffers fill with pages
/// that wait for the disk or for a station.
fn server_bytes_max(heap: u64, cache: u64) -> u64 {
    cache + cache / 2 + heap / 4096 * 160 + 64 * MIB
}

#[track_caller]
fn assert_memory_bounded(heap: u64, cache: u64) {
    let (server, station) = write_and_verify(heap, cache);
    let in_mib = |bytes: u64| bytes / MIB;
    println!(
        "heap {} MiB, caches {} MiB: page server {} MiB, station {} MiB",
        in_mib(heap),
        in_mib(cache),
        in_mib(server),
        in_mib(station)
    );
    assert!(
        station <= station_bytes_max(heap, cache),
        "the station used {} MiB, limit {} MiB",
        in_mib(station),
        in_mib(station_bytes_max(heap, cache))
    );
    assert!(
        server <= server_bytes_max(heap, cache),
        "the page server used {} MiB, limit {} MiB",
        in_mib(server),
        in_mib(server_bytes_max(heap, cache))
    );
}

#[test]
fn heap_16_times_cache_size_is_written_and_verified() {
    assert_memory_bounded(512 * MIB, 32 * MIB);
}

#[test]
#[ignore = "takes a minute and 5 GiB of disk space"]
fn heap_of_4_gib_is_written_and_verified_in_256_mib() {
    assert_memory_bounded(4096 * MIB, 256 * MIB);
}
