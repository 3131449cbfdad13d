//! Restart of a cluster from its shutdown checkpoint: time to the first commit, until the
//! page server has loaded the whole heap, and until a station has read it.

use std::fs;
use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Result, ensure};
use plurix::Station;
use plurix_wire::{CheckpointStrategy, Durability, PAGE_BYTES};

use crate::benchmarks::checkpoint;
use crate::benchmarks::heap_layout::{CHUNK_PAGES, increment, page_slice, word_at};
use crate::benchmarks::station_startup::{PROCESS_START_BASELINE, process_start_ms};
use crate::disk;
use crate::measurement::{Measurement, Target, format_median};
use crate::process::{CheckpointConfig, Server, ServerConfig};
use crate::timing::{Plan, monotonic_ns, ms_between};

/// Limit on the number of rounds, because each one is slow.
const MAX_ROUNDS: usize = 11;
/// Number of chunks in flight, including the one being read.
const PREFETCH_CHUNKS: u64 = 4;

const CHECKPOINT_CONFIG: CheckpointConfig =
    CheckpointConfig::on_shutdown(CheckpointStrategy::NonBlocking);

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    checkpoint::create_checkpointed_heap(directory.path(), plan, CHECKPOINT_CONFIG)?;
    let heap = directory.path().join("heap");
    let mut rounds = Rounds::default();
    for _ in 0..plan.pairs.min(MAX_ROUNDS) {
        rounds.round(directory.path(), &heap, plan)?;
    }
    Ok(rounds.measurements(plan))
}

/// `(value, baseline)` pairs of all rounds: `cold` and `warm` in milliseconds, the others in MB/s.
#[derive(Debug, Default)]
struct Rounds {
    cold: Vec<(f64, f64)>,
    warm: Vec<(f64, f64)>,
    loaded: Vec<(f64, f64)>,
    read: Vec<(f64, f64)>,
    store: Vec<(f64, f64)>,
    /// Stages of the cold start: process startup, index loading, remaining server startup, and the
    /// station's join and commit.
    breakdown: [Vec<f64>; 4],
}

impl Rounds {
    fn round(&mut self, directory: &Path, heap: &Path, plan: &Plan) -> Result<()> {
        let baseline = process_start_ms()?;
        let disk = measure_rate(|| disk::read_direct(&checkpoint_files(heap)?))?;
        let bytes = plan.heap_pages * PAGE_BYTES as u64;
        let rate = |elapsed_ns: u64| bytes as f64 * 1e3 / elapsed_ns as f64;
        evict_directory(heap)?;
        let mut booted = Booted::boot(directory, false)?;
        self.cold.push((booted.first_commit_ms(), baseline));
        for (stage, ms) in self.breakdown.iter_mut().zip(booted.breakdown()) {
            stage.push(ms);
        }
        scan(&mut booted.station, plan.heap_pages)?;
        let elapsed_ns = monotonic_ns() - booted.spawned_at_ns;
        self.read.push((rate(elapsed_ns), disk));
        let heap_bytes = booted.server.ready.heap_bytes;
        booted.kill()?;
        evict_directory(heap)?;
        let mut booted = Booted::boot(directory, true)?;
        let elapsed_ns = booted.server.wait_preloaded()? - booted.spawned_at_ns;
        self.loaded.push((rate(elapsed_ns), disk));
        booted.kill()?;
        evict_directory(heap)?;
        let store = measure_rate(|| read_by_store(heap, heap_bytes, plan.heap_pages))?;
        self.store.push((store, disk));
        for path in checkpoint_files(heap)? {
            black_box(fs::read(path)?);
        }
        let booted = Booted::boot(directory, false)?;
        self.warm.push((booted.first_commit_ms(), baseline));
        booted.kill()
    }

    fn measurements(self, plan: &Plan) -> Vec<Measurement> {
        let heap = plan.heap_size_label();
        let disk_description = "O_DIRECT reads of the checkpoint files, 1 MiB each";
        let [process_ms, index_ms, open_ms, station_ms] = self.breakdown.map(format_median);
        let boot = |name, cache_state, rounds: &[(f64, f64)]| {
            let description = format!(
                "from page server spawn to the first commit, {heap} checkpoint, {cache_state}"
            );
            let measurement =
                Measurement::with_baseline(name, description, "ms", PROCESS_START_BASELINE, rounds);
            measurement.target(Target::ValueAtMost(30.0))
        };
        let cold = "page cache dropped by posix_fadvise";
        let load = |name, description, rounds: &[(f64, f64)]| {
            let description = format!("{description}, {heap}, {cold}");
            Measurement::with_baseline(name, description, "MB/s", disk_description, rounds)
        };
        let note = format!(
            "process startup {process_ms} ms, index {index_ms} ms, remaining server startup \
             {open_ms} ms, join and commit {station_ms} ms"
        );
        let loaded = "from spawning the page server with --preload until all pages are in memory";
        let read = "from spawning the page server until a station has fetched all pages";
        let store = "store reads all pages directly";
        vec![
            boot("restart-cold", cold, &self.cold).note(note),
            boot("restart-warm", "warm page cache", &self.warm),
            load("restart-preload", loaded, &self.loaded).target(Target::RatioAtLeast(0.7)),
            load("restart-read", read, &self.read),
            load("restart-store", store, &self.store),
        ]
    }
}

/// A restarted page server and a station that has completed its first commit.
struct Booted {
    spawned_at_ns: u64,
    committed_at_ns: u64,
    server: Server,
    station: Station,
}

impl Booted {
    fn boot(directory: &Path, preload: bool) -> Result<Self> {
        let spawned_at_ns = monotonic_ns();
        let config = ServerConfig {
            checkpoints: Some(CHECKPOINT_CONFIG),
            preload,
            ..ServerConfig::default()
        };
        let server = Server::start(directory, config)?;
        let mut station = server.join()?;
        increment(&mut station, word_at(0, 0))?;
        Ok(Self {
            spawned_at_ns,
            committed_at_ns: monotonic_ns(),
            server,
            station,
        })
    }

    fn first_commit_ms(&self) -> f64 {
        ms_between(self.spawned_at_ns, self.committed_at_ns)
    }

    fn breakdown(&self) -> [f64; 4] {
        let ready = &self.server.ready;
        [
            ms_between(self.spawned_at_ns, ready.started_at_ns),
            ms_between(0, ready.load_ns),
            ms_between(ready.started_at_ns + ready.load_ns, ready.opened_at_ns),
            ms_between(ready.opened_at_ns, self.committed_at_ns),
        ]
    }

    /// Kills the server without a new checkpoint, so that every round starts from the same one.
    fn kill(self) -> Result<()> {
        drop(self.station);
        self.server.process.kill()
    }
}

/// Reads all pages with prefetching.
fn scan(station: &mut Station, pages: u64) -> Result<()> {
    for first in (0..pages).step_by(CHUNK_PAGES as usize) {
        let slice = |count: u64| page_slice(first, count.min(pages - first));
        station.transaction(|tx| {
            tx.prefetch(slice(PREFETCH_CHUNKS * CHUNK_PAGES));
            black_box(tx.get(slice(CHUNK_PAGES))?);
            Ok(())
        })?;
    }
    Ok(())
}

/// Reads all pages directly from the store and returns their total size in bytes.
fn read_by_store(heap: &Path, heap_bytes: u64, pages: u64) -> Result<u64> {
    let mut store = disk::open_store(heap, heap_bytes, Durability::Memory)?;
    store.base();
    let stored = store.stored_pages();
    let mut found = 0;
    for page in stored.pages() {
        found += u64::from(black_box(stored.read(page)?).is_some());
    }
    ensure!(found >= pages, "the checkpoint is missing pages");
    Ok(found * PAGE_BYTES as u64)
}

/// Times `read`, which returns a byte count, and returns its throughput in MB/s.
fn measure_rate(read: impl FnOnce() -> Result<u64>) -> Result<f64> {
    let started = Instant::now();
    let bytes = read()?;
    Ok(bytes as f64 / 1e6 / started.elapsed().as_secs_f64())
}

fn checkpoint_files(heap: &Path) -> Result<Vec<PathBuf>> {
    disk::list_files(&heap.join("images"))
}

/// Evicts all files in the heap's directory from the kernel's page cache.
fn evict_directory(heap: &Path) -> Result<()> {
    disk::drop_from_page_cache(&disk::list_files(heap)?)
}
