//! Writes and verifies a heap that is larger than the caches of all members, and checks that memory
//! usage stays within its limits. The station runs in this process, so this test needs its own
//! binary.

#![allow(
    clippy::unwrap_used,
    reason = "a panic is the right way to fail a test"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use plurix::net::Address;
use plurix::{Options, Ptr, Station};
use rustix::process::{Pid, getpid};

use common::{Member, Scratch, proc_status};

mod common;

const MIB: u64 = 1 << 20;
/// Number of bytes that each transaction writes or reads.
const CHUNK_BYTES: u64 = MIB;
/// Start of the test data, far above the addresses that a new heap uses.
const BASE: u64 = 1 << 34;

/// Samples the memory of a process until it is dropped.
struct MemoryMonitor {
    initial: u64,
    peak: Arc<AtomicU64>,
}

impl MemoryMonitor {
    fn start(pid: Pid) -> Self {
        let (initial, peak) = (memory_of(pid), Arc::new(AtomicU64::new(0)));
        let shared = Arc::downgrade(&peak);
        thread::spawn(move || {
            while let Some(peak) = shared.upgrade() {
                peak.fetch_max(memory_of(pid), Ordering::Relaxed);
                thread::sleep(Duration::from_millis(2));
            }
        });
        Self { initial, peak }
    }

    fn peak_growth(&self) -> u64 {
        let peak = self.peak.load(Ordering::Relaxed);
        peak.saturating_sub(self.initial)
    }
}

/// Returns the resident anonymous and shared memory of a process, in bytes. File-backed pages are
/// excluded, because the kernel can reclaim them.
fn memory_of(pid: Pid) -> u64 {
    let kib = |field| proc_status(pid, field).unwrap_or(0);
    (kib("RssAnon:") + kib("RssShmem:")) << 10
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
    let dir = Scratch::new();
    let settings = format!(
        "--cache-bytes {cache}B --checkpoint-interval {}B --version-store-bytes 1MiB --segment-bytes 32MiB",
        cache / 4
    );
    let (server, address) = Member::server(&dir.join("heap"), &settings);
    let address: Address = address.parse().unwrap();
    let monitors = [server.pid(), getpid()].map(MemoryMonitor::start);
    let mut options = Options::default();
    options.cache_bytes = cache;
    let mut words = vec![0; CHUNK_BYTES as usize / 8];
    let mut writer = Station::join(&address, options.clone()).unwrap();
    for at in (0..heap).step_by(CHUNK_BYTES as usize) {
        for (index, value) in words.iter_mut().enumerate() {
            *value = expected_word(at, index as u64);
        }
        let written = writer.transaction(|tx| tx.set_slice(chunk(at), &words));
        written.unwrap();
    }
    drop(writer);
    let mut reader = Station::join(&address, options).unwrap();
    for at in (0..heap).step_by(CHUNK_BYTES as usize) {
        let mismatches = reader.transaction(|tx| {
            let words = tx.get(chunk(at))?.iter().zip(0..);
            let wrong = words.filter(|(value, index)| **value != expected_word(at, *index));
            Ok(wrong.count())
        });
        assert_eq!(mismatches.unwrap(), 0, "chunk at {at}");
    }
    (monitors[0].peak_growth(), monitors[1].peak_growth())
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
    println!("heap {} MiB, caches {} MiB", heap / MIB, cache / MIB);
    for (member, used, limit) in [
        ("station", station, station_bytes_max(heap, cache)),
        ("page server", server, server_bytes_max(heap, cache)),
    ] {
        println!("{member}: {} MiB, limit {} MiB", used / MIB, limit / MIB);
        assert!(used <= limit, "the {member} exceeded its memory limit");
    }
}

#[test]
#[ignore = "slow"]
fn slow_heap_16_times_cache_size_is_written_and_verified() {
    assert_memory_bounded(512 * MIB, 32 * MIB);
}

#[test]
#[ignore = "takes a minute and 5 GiB of disk space"]
fn heap_of_4_gib_is_written_and_verified_in_256_mib() {
    assert_memory_bounded(4096 * MIB, 256 * MIB);
}
