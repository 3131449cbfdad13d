//! Replay of a WAL with small commits into a flat buffer, and into a starting leader.

use std::convert::Infallible;
use std::fs;
use std::hint::black_box;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use plurix_apps::bank::SplitMix64;
use plurix_protocol::leader::{Leader, Settings};
use plurix_store::{Options, RealDisk, Store, boot_id};
use plurix_wire::message::Member;
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{
    ClusterId, CommitId, CommitSequence, Durability, Incarnation, PAGE_BYTES, PageNumber,
    StationId, Term, WriteSet, WriteSetBuilder,
};

use crate::machine::PinGuard;
use crate::measurement::{Measurement, Target};
use crate::timing::{CpuTimer, Plan};

/// Number of pages that the commits modify.
const PAGES: u64 = 4096;
/// Number of distinct write sets. The WAL repeats them cyclically.
const DISTINCT_COMMITS: u64 = 8192;
const HEAP_BYTES: u64 = PAGES * PAGE_BYTES as u64;
/// Limit on the number of rounds, because each one is slow.
const MAX_ROUNDS: usize = 7;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let _pinned = PinGuard::new(0)?;
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("heap");
    let record_bytes = write_wal(&path, plan.log_commits)?;
    let rate = |elapsed: Duration| plan.log_commits as f64 / elapsed.as_secs_f64();
    let (mut store_rounds, mut leader_rounds) = (Vec::new(), Vec::new());
    for _ in 0..plan.rounds.min(MAX_ROUNDS) {
        let baseline = checksum_rate(&path)? / record_bytes as f64;
        store_rounds.push((rate(replay_into_buffer(&path, plan.log_commits)?), baseline));
        leader_rounds.push((rate(replay_into_leader(&path, plan.log_commits)?), baseline));
    }
    let measurement = |name, description, rounds: &[(f64, f64)]| {
        let baseline = "read the WAL files and compute their CRC-32";
        Measurement::with_baseline(name, description, "commits/s", baseline, rounds)
            .goal(Target::ValueAtLeast(1.5e6))
    };
    let by_store = "replay by the store into a flat buffer";
    let by_leader = "replay by the store and the leader";
    Ok(vec![
        measurement("wal-replay-store", by_store, &store_rounds),
        measurement("wal-replay-leader", by_leader, &leader_rounds),
    ])
}

/// Opens the store at `path`, and creates it if necessary.
fn open_store(path: &Path) -> Result<Store<RealDisk>> {
    let mut options = Options::new(HEAP_BYTES, ClusterId([1; 16]), boot_id()?);
    options.durability = Durability::Memory;
    Ok(Store::create_or_open(RealDisk::new(path), options)?)
}

/// Creates a WAL with `commits` commits of one station. Returns the encoded size of a commit.
fn write_wal(path: &Path, commits: u64) -> Result<u64> {
    let mut store = open_store(path)?;
    store.replay(|_| Ok::<_, Infallible>(()))?;
    let term = store.next_term();
    store.append(&Record::term_start(term, store.last()))?;
    let (incarnation, writes) = (Incarnation::of(term, 1), write_sets());
    let member = Member {
        station: StationId(1),
        incarnation,
        observer: false,
    };
    append(&mut store, Body::Joined(member))?;
    (1..=commits).try_fold(0, |_, sequence| {
        let commit = Body::Commit {
            id: CommitId::new(incarnation, CommitSequence(sequence)),
            acknowledged: CommitSequence(sequence - 1),
            writes: writes[(sequence % DISTINCT_COMMITS) as usize].clone(),
        };
        append(&mut store, commit)
    })
}

/// Appends a record and returns its encoded size.
fn append(store: &mut Store<RealDisk>, body: Body) -> Result<u64> {
    let mut stamp = store.last();
    if matches!(body, Body::Commit { .. }) {
        stamp.number = stamp.number.next();
    }
    let record = Record { stamp, body };
    let bytes = record.encoded_bytes() as u64;
    store.maintain(Duration::ZERO);
    while store.commit_capacity() < bytes {
        store.maintain(Duration::ZERO);
    }
    store.append(&record)?;
    Ok(bytes)
}

fn write_sets() -> Vec<WriteSet> {
    let mut random = SplitMix64::new(11);
    let mut builder = WriteSetBuilder::new();
    let write_set = |_| {
        let page = PageNumber(random.next_below(PAGES) as u32);
        let at = random.next_below(PAGE_BYTES as u64 / 16) as usize * 8;
        builder.push(page, at, &random.next_u64().to_le_bytes());
        builder.push(page, at + PAGE_BYTES / 2, &random.next_u64().to_le_bytes());
        builder.finish()
    };
    (0..DISTINCT_COMMITS).map(write_set).collect()
}

/// Returns the rate at which the WAL files can be read and checksummed, in bytes per second.
fn checksum_rate(path: &Path) -> Result<f64> {
    let started = CpuTimer::start();
    let mut bytes = 0;
    for entry in fs::read_dir(path.join("log"))? {
        let segment = fs::read(entry?.path())?;
        black_box(crc32fast::hash(&segment));
        bytes += segment.len();
    }
    Ok(bytes as f64 / started.elapsed().as_secs_f64())
}

fn replay_into_buffer(path: &Path, count: u64) -> Result<Duration> {
    let mut heap = vec![1u8; HEAP_BYTES as usize];
    let mut store = open_store(path)?;
    let started = CpuTimer::start();
    let recovered = store.replay(|record| {
        let Body::Commit { writes, .. } = &record.body else {
            return Ok(());
        };
        for section in writes.sections() {
            let page = section.page().offset() as usize;
            for extent in section.extents() {
                let at = page + usize::from(extent.offset);
                let target = heap.get_mut(at..at + extent.bytes.len());
                let target = target.ok_or("write outside the heap")?;
                target.copy_from_slice(extent.bytes);
            }
        }
        Ok::<_, &str>(())
    })?;
    let elapsed = started.elapsed();
    black_box(&heap);
    let is_complete = recovered.last.number.0 == count;
    ensure!(is_complete, "replay ended before the last commit");
    Ok(elapsed)
}

fn replay_into_leader(path: &Path, count: u64) -> Result<Duration> {
    let mut leader = Leader::new(Settings::new(HEAP_BYTES, Durability::Memory));
    let mut store = open_store(path)?;
    let started = CpuTimer::start();
    store.replay(|record| leader.replay(record))?;
    let elapsed = started.elapsed();
    let is_complete = leader.last_commit().0 == count;
    ensure!(is_complete, "replay ended before the last commit");
    ensure!(leader.term() >= Term(1), "replay did not restore the term");
    Ok(elapsed)
}
