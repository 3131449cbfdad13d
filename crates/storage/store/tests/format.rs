//! Detects a change of the on-disk format that lacks a new version number.
//!
//! `fixtures/version-N.zst` holds the files of a store, and `fixtures/version-N.txt` describes its
//! expected contents. The ignored test in this file generates both. Replace them only when the
//! format version changes.
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use plurix_store::simulated::Machine;
use plurix_store::{Disk, FORMAT_VERSION, Options, RealDisk};
use plurix_wire::{CheckpointStrategy, Compression, Durability};

use crate::common::options;
use crate::common::test_leader::{Restored, TestLeader, restore};

/// Checkpoints per run. The total is high enough to trigger compaction.
const CHECKPOINTS: usize = 13;
const STRATEGIES: [CheckpointStrategy; 3] = [
    CheckpointStrategy::NonBlocking,
    CheckpointStrategy::Blocking,
    CheckpointStrategy::Log,
];

fn fixture(extension: &str) -> PathBuf {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
    directory.join(format!("version-{FORMAT_VERSION}.{extension}"))
}

fn fixture_options(compression: Compression) -> Options {
    Options {
        compression,
        ..options(Durability::Memory, 1)
    }
}

/// Describes a restored store as text, for comparison with the fixture.
fn describe<D: Disk>(restored: &Restored<D>) -> String {
    let (last, state, records) = (restored.last, &restored.state, restored.records);
    let (generation, term, number) = (last.generation.0, last.term.0, last.number.0);
    let mut text = format!("last: generation {generation}, term {term}, commit {number}\n");
    text += &format!("state {state:?}, and {records} records behind it\n");
    let mut line = |entry: String| writeln!(text, "{entry}").unwrap();
    for checkpoint in restored.store.checkpoints() {
        line(format!(
            "checkpoint {} of commit {}, {}: {} pages, {} changed, {} carried, images {:?}",
            checkpoint.id.0,
            checkpoint.stamp.number.0,
            checkpoint.origin.name(),
            checkpoint.pages,
            checkpoint.changed,
            checkpoint.compacted,
            checkpoint.files.iter().map(|id| id.0).collect::<Vec<_>>()
        ));
    }
    for (page, bytes) in &restored.heap {
        line(format!("page {page} {:08x}", crc32fast::hash(bytes)));
    }
    text
}

/// Unpacks the fixture into a temporary directory.
fn copy() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let packed = fs::read(fixture("zst")).unwrap();
    let packed = zstd::decode_all(&packed[..]).unwrap();
    for (name, bytes) in postcard::from_bytes::<Vec<(String, Vec<u8>)>>(&packed).unwrap() {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    directory
}

fn open(directory: &tempfile::TempDir) -> Restored<RealDisk> {
    let disk = RealDisk::new(directory.path());
    restore(disk, fixture_options(Compression::None)).unwrap()
}

#[test]
fn reads_fixture_of_current_format_version() {
    let directory = copy();
    let restored = open(&directory);
    assert_eq!(restored.skipped, 0);
    let expected = fs::read_to_string(fixture("txt")).unwrap();
    assert_eq!(describe(&restored), expected);
    // The store accepts new commits and checkpoints, and can be reopened.
    let mut leader = TestLeader::start(restored, 5).unwrap();
    for strategy in STRATEGIES {
        leader.append_commits(1);
        leader.checkpoint(strategy).unwrap();
    }
    let heap = leader.nonzero_pages();
    drop(leader);
    assert!(open(&directory).heap == heap);
}

/// Simulates one page server run per compression, and leaves WAL records after the last checkpoint.
fn build_fixture() -> Machine {
    let machine = Machine::new();
    for (seed, compression) in (1..).zip(Compression::ALL) {
        let restored = restore(machine.disk(), fixture_options(*compression)).unwrap();
        let mut leader = TestLeader::start(restored, seed).unwrap();
        leader.pages = 200;
        for round in 0..CHECKPOINTS {
            leader.append_commits(4);
            leader.append_team_checkpoint(round as u8 + 1);
            leader.checkpoint(STRATEGIES[round % 3]).unwrap();
        }
        if seed == Compression::ALL.len() as u64 {
            leader.append_team_checkpoint(99);
            leader.append_commits(40);
        }
        drop(leader);
        machine.kill();
    }
    machine
}

#[test]
#[ignore = "regenerates the fixture of the current format version"]
fn not_a_test_write_the_fixture() {
    let machine = build_fixture();
    let names = machine.names().into_iter();
    let file = |name: String| (name.clone(), machine.bytes(&name).unwrap());
    let files: Vec<_> = names.map(file).collect();
    let restored = restore(machine.disk(), fixture_options(Compression::None)).unwrap();
    let newest = restored.store.checkpoints().last().unwrap();
    assert!(newest.files.len() > 20, "{newest:?}");
    assert!(newest.compacted > 0, "{newest:?}");
    let packed = postcard::to_vec(&files).unwrap();
    fs::write(fixture("zst"), zstd::encode_all(&packed[..], 19).unwrap()).unwrap();
    fs::write(fixture("txt"), describe(&restored)).unwrap();
}
