//! A heap that is larger than the memory of all who work on it: all of it is written and verified, and
//! nobody takes more memory than was allowed. The station is this process, so no other test may run in it.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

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
/// What a transaction writes or reads.
const CHUNK_BYTES: u64 = MIB;
/// Far behind what a new heap uses.
const BASE: u64 = 1 << 34;

/// The most memory of its own that a process has had, files aside: those are the system's to take back.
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

/// Bytes of anonymous and shared memory of a process.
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

/// What stands in word `index` of the piece at `at`.
fn expected_word(at: u64, index: u64) -> u64 {
    (at + 8 * index).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Writes a heap of `heap` bytes and reads it again, where everybody may have `cache` bytes; returns
/// the most memory that the page server and the process of the stations had, less what they had before.
fn write_and_verify(heap: u64, cache: u64) -> (u64, u64) {
    let dir = tempfile::tempdir().unwrap();
    let settings = format!(
        "--cache-bytes {cache}B --every {}B --history-bytes 1MiB --segment-bytes 32MiB",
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
        assert_eq!(mismatches.unwrap(), 0, "piece at {at}");
    }
    (
        monitors.0.peak().saturating_sub(before.0),
        monitors.1.peak().saturating_sub(before.1),
    )
}

/// What the station may have: its cache, the piece that a transaction touches, what is asked for ahead
/// and is under way twice, and its tables of 17 bytes a page of the heap.
fn station_bytes_max(heap: u64, cache: u64) -> u64 {
    cache + cache / 5 + heap / 4096 * 17 + 16 * MIB
}

/// What the page server may have: its cache and half as much again for a checkpoint, tables of at most
/// 160 bytes a page, of the heap and of who holds it, and its buffers: on a busy machine these are full, of pages
/// that wait for the disk and of what stations have not taken yet.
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
        "the station had {} MiB of {}",
        in_mib(station),
        in_mib(station_bytes_max(heap, cache))
    );
    assert!(
        server <= server_bytes_max(heap, cache),
        "the page server had {} MiB of {}",
        in_mib(server),
        in_mib(server_bytes_max(heap, cache))
    );
}

#[test]
fn heap_16_times_cache_size_is_written_and_verified() {
    assert_memory_bounded(512 * MIB, 32 * MIB);
}

#[test]
#[ignore = "takes a minute, and 5 GiB of disk"]
fn heap_of_4_gib_is_written_and_verified_in_256_mib() {
    assert_memory_bounded(4096 * MIB, 256 * MIB);
}
