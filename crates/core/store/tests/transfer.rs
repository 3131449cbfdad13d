//! Tests of checkpoint inspection, export, import and pruning. An import reproduces the
//! checkpoint's heap byte for byte, and a corrupt file is rejected entirely.
use std::path::{Path, PathBuf};

use plurix_store::FileState::{Damaged, Intact, Removed};
use plurix_store::simulated::Machine;
use plurix_store::{
    Checkpoint, Disk, ExportOptions, FileRange, FileState, ImportError, ImportOptions, Imported,
    InspectError, Inspector, OpenError, Origin, ShardSource, import, prune,
};
use plurix_wire::Durability::Memory;
use plurix_wire::message::shards::ShardRef;
use plurix_wire::{CheckpointId, ClusterId, Compression, Generation, PAGE_BYTES};
use tempfile::TempDir;

use crate::common::test_leader::{Heap, Restored, TestLeader, reopen};
use crate::common::{assert_matches, mix, open_store};

/// The shard source of a heap without teams.
struct NoShards;

impl ShardSource for NoShards {
    fn required(&self, _: &[u8]) -> Result<Vec<ShardRef>, String> {
        Ok(Vec::new())
    }

    fn pin(&mut self, _: &[ShardRef]) -> Result<(), InspectError> {
        Ok(())
    }

    fn open(&mut self, _: ShardRef) -> Result<FileRange, InspectError> {
        unreachable!("no shard is required")
    }
}

/// Becomes leader of the restored store and takes `checkpoints` checkpoints.
fn take_checkpoints<D: Disk>(restored: Restored<D>, checkpoints: usize) -> Vec<(Checkpoint, Heap)> {
    let mut leader = TestLeader::start(restored, 7).unwrap();
    leader.take_checkpoints(checkpoints)
}

/// Returns a machine whose store has `checkpoints` checkpoints, and each checkpoint with its heap.
fn machine(checkpoints: usize) -> (Machine, Vec<(Checkpoint, Heap)>) {
    let machine = Machine::new();
    let restored = reopen(&machine, Memory, 1).unwrap();
    let taken = take_checkpoints(restored, checkpoints);
    machine.kill();
    (machine, taken)
}

fn exported(machine: &Machine, id: u32, compression: Compression) -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("heap.plurix");
    let inspector = Inspector::open(&machine.disk()).unwrap();
    let options = ExportOptions {
        compression,
        overwrite: false,
    };
    let written = inspector.export(
        Some(CheckpointId(id)),
        &file,
        options,
        &mut NoShards,
        &mut |_, _| {},
    );
    assert_eq!(written.unwrap().bytes, file.metadata().unwrap().len());
    (directory, file)
}

fn imported(file: &Path, machine: &Machine) -> Result<Imported, ImportError> {
    let options = ImportOptions {
        cluster: None,
        segment_bytes: 64 << 20,
    };
    import(file, &mut machine.disk(), options, &mut |_, _| {})
}

#[test]
fn import_reproduces_checkpoint_heap() {
    let (original, taken) = machine(3);
    for compression in [Compression::None, Compression::Lz4, Compression::Zstd] {
        let (_directory, file) = exported(&original, 2, compression);
        let copy = Machine::new();
        let result = imported(&file, &copy).unwrap();
        let (second, heap) = &taken[1];
        assert_eq!(result.source_id, second.id);
        assert_eq!(result.checkpoint.stamp, second.stamp);
        assert_eq!(result.checkpoint.origin, Origin::Imported);
        assert_eq!(result.cluster, ClusterId([1; 16]));
        copy.kill();
        let restored = reopen(&copy, Memory, 1).unwrap();
        assert!(restored.heap == *heap);
        assert_eq!((restored.last, restored.records), (second.stamp, 0));
        assert_eq!(restored.generation, Some(Generation(1)));
        assert_eq!(restored.state, second.stamp.number.0.to_le_bytes());
        // The imported store accepts new commits and recovers them together with the imported
        // pages.
        let newer = take_checkpoints(restored, 2);
        copy.kill();
        let second_run = reopen(&copy, Memory, 1).unwrap();
        assert!(second_run.heap == newer[1].1);
    }
}

#[test]
fn import_skips_generations_used_by_source() {
    let (original, _) = machine(3);
    let mut store = open_store(&original, Memory, 1);
    store.roll_back(Some(CheckpointId(1))).unwrap();
    drop(store);
    original.kill();
    let (_directory, file) = exported(&original, 2, Compression::None);
    let copy = Machine::new();
    imported(&file, &copy).unwrap();
    copy.kill();
    let restored = reopen(&copy, Memory, 1).unwrap();
    // The rollback reserved generation 1 in the source store, so the imported store must skip it.
    assert_eq!(restored.generation, Some(Generation(2)));
}

#[test]
fn imported_store_has_no_lost_commits_before_first_term() {
    let (original, _) = machine(1);
    let (_directory, file) = exported(&original, 1, Compression::None);
    let copy = Machine::new();
    imported(&file, &copy).unwrap();
    copy.kill();
    let on_boot = |boot| reopen(&copy, Memory, boot).unwrap();
    for boot in [1, 2] {
        let restored = on_boot(boot);
        assert_eq!(restored.generation, Some(Generation(1)));
        assert!(!restored.store.had_leader());
        drop(restored);
        copy.kill();
    }
    take_checkpoints(on_boot(2), 0);
    copy.kill();
    let restored = on_boot(3);
    assert_eq!(restored.generation, Some(Generation(2)));
    assert!(restored.store.had_leader());
}

#[test]
fn import_rejects_corrupt_or_truncated_file() {
    let (original, _) = machine(2);
    let (directory, file) = exported(&original, 2, Compression::Lz4);
    let intact = std::fs::read(&file).unwrap();
    let damaged = directory.path().join("damaged");
    // Corrupt every byte near both ends, and a sample of bytes in each block.
    let ends = (0..256).chain(intact.len() - 4096..intact.len());
    let middle = (0..intact.len()).step_by(97);
    for offset in ends.chain(middle) {
        let mut bytes = intact.clone();
        bytes[offset] ^= 1 << (mix(3, offset as u64) % 8);
        std::fs::write(&damaged, &bytes).unwrap();
        let copy = Machine::new();
        let rejected = imported(&damaged, &copy);
        let Err(ImportError::File(error)) = rejected else {
            panic!("corruption of byte {offset} was not detected: {rejected:?}");
        };
        assert!(error.to_string().contains("damaged"), "{error}");
        assert_eq!(copy.names(), [""; 0], "byte {offset}");
    }
    for length in (0..intact.len()).step_by(1009) {
        std::fs::write(&damaged, &intact[..length]).unwrap();
        let rejected = imported(&damaged, &Machine::new());
        assert!(matches!(rejected, Err(ImportError::File(_))), "{length}");
    }
}

#[test]
fn import_is_atomic_under_kill() {
    let (original, taken) = machine(2);
    let (_directory, file) = exported(&original, 2, Compression::None);
    let intact = Machine::new();
    imported(&file, &intact).unwrap();
    let (mut none, mut all) = (0, 0);
    for steps in 0..=intact.steps() {
        let machine = Machine::new();
        machine.kill_after(steps);
        let reported = imported(&file, &machine);
        machine.kill();
        match reopen(&machine, Memory, 1) {
            Ok(restored) if restored.heap == taken[1].1 => all += 1,
            // The import had written nothing yet, so the directory opens as a new store.
            Ok(restored) => {
                assert!(reported.is_err(), "after {steps} steps");
                assert!(restored.heap.is_empty(), "after {steps} steps");
                assert_eq!(restored.last.number.0, 0, "after {steps} steps");
                none += 1;
            }
            Err(error) => {
                assert!(reported.is_err(), "after {steps} steps: {error:?}");
                none += 1;
            }
        }
    }
    assert!(none > 5 && all > 0, "{none} none, {all} all");
}

#[test]
fn failed_import_leaves_no_files() {
    let (original, _) = machine(2);
    let (_directory, file) = exported(&original, 2, Compression::None);
    for free in [1 << 20, (64 << 20) + 5000] {
        let machine = Machine::new();
        machine.set_free_bytes(Some(free));
        let full = imported(&file, &machine).unwrap_err();
        assert!(full.to_string().contains("free some disk space"), "{full}");
        assert_eq!(machine.names(), [""; 0]);
    }
    let (taken, _) = machine(1);
    let rejected = imported(&file, &taken).unwrap_err();
    assert_matches!(rejected, ImportError::NotEmpty { .. });
}

#[test]
fn export_is_atomic_and_overwrites_only_on_request() {
    let (original, _) = machine(2);
    let (directory, file) = exported(&original, 1, Compression::None);
    let before = std::fs::read(&file).unwrap();
    let inspector = Inspector::open(&original.disk()).unwrap();
    let export = |overwrite| {
        let options = ExportOptions {
            overwrite,
            ..ExportOptions::default()
        };
        inspector.export(None, &file, options, &mut NoShards, &mut |_, _| {})
    };
    assert_matches!(export(false), Err(InspectError::Exists { .. }));
    // An unreadable page aborts the export partway through.
    original.flip_bit("images/0000000002.image", 8 * 5000);
    assert_matches!(export(true), Err(InspectError::Unusable { .. }));
    assert!(std::fs::read(&file).unwrap() == before);
    original.flip_bit("images/0000000002.image", 8 * 5000);
    export(true).unwrap();
    assert!(std::fs::read(&file).unwrap() != before);
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[test]
fn diff_reports_changed_bytes_and_cache_lines() {
    let (machine, taken) = machine(3);
    let inspector = Inspector::open(&machine.disk()).unwrap();
    let ids = [taken[0].0.id, taken[2].0.id];
    let diff = inspector.diff(ids[0], ids[1], &mut |_, _| {}).unwrap();
    let page = |heap: &Heap, page: u32| heap.get(&page).copied().unwrap_or([0; PAGE_BYTES]);
    let mut bytes = 0;
    for number in 0..64 {
        let (a, b) = (page(&taken[0].1, number), page(&taken[2].1, number));
        let differing: Vec<usize> = (0..PAGE_BYTES).filter(|&at| a[at] != b[at]).collect();
        let reported = diff.changed.iter().find(|it| it.page.0 == number);
        assert_eq!(reported.map_or(0, |it| it.bytes as usize), differing.len());
        let cache_lines = differing.iter().fold(0, |mask, at| mask | 1 << (at / 64));
        assert_eq!(reported.map_or(0, |it| it.cache_lines.0), cache_lines);
        bytes += differing.len();
    }
    assert!(bytes > 0);
    let same = inspector.diff(ids[0], ids[0], &mut |_, _| {}).unwrap();
    assert_eq!(same.changed, []);
}

#[test]
fn verify_distinguishes_damaged_from_removed_files() {
    let (machine, taken) = machine(3);
    let inspector = Inspector::open(&machine.disk()).unwrap();
    let all: Vec<&Checkpoint> = inspector.checkpoints().iter().collect();
    let states = || -> Vec<FileState> {
        let results = inspector.verify(&all, &mut |_, _| {});
        results.into_iter().map(|result| result.state).collect()
    };
    assert_matches!(states()[..], [Intact, Intact, Intact]);
    machine.flip_bit("images/0000000002.image", 8 * 5000);
    assert_matches!(states()[..], [Intact, Damaged(_), Intact]);
    machine.flip_bit("images/0000000002.image", 8 * 5000);
    // Simulate a page server that keeps running while `inspector` is open. Its new checkpoints
    // remove files that `inspector` has listed.
    let restored = reopen(&machine, Memory, 1).unwrap();
    let first = taken[0].0.id;
    take_checkpoints(restored, 40);
    machine.kill();
    let current = Inspector::open(&machine.disk()).unwrap();
    assert!(current.checkpoint(Some(first)).is_err());
    assert!(states().iter().any(|state| matches!(state, Removed)));
    assert!(!states().iter().any(|state| matches!(state, Damaged(_))));
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");
    let result = inspector.export(
        Some(first),
        &file,
        ExportOptions::default(),
        &mut NoShards,
        &mut |_, _| {},
    );
    assert_matches!(result, Err(InspectError::Removed { .. }));
    assert!(!file.exists());
}

#[test]
fn prune_retains_newest_checkpoints_and_heap() {
    let (machine, taken) = machine(4);
    let store = open_store(&machine, Memory, 1);
    let rejected = prune(&mut machine.disk(), 2).unwrap_err();
    assert_matches!(rejected, InspectError::Open(OpenError::Locked { .. }));
    drop(store);
    let pruned = prune(&mut machine.disk(), 2).unwrap();
    let ids = |all: &[Checkpoint]| all.iter().map(|one| one.id.0).collect::<Vec<_>>();
    assert_eq!(ids(&pruned.removed), [1, 2]);
    assert_eq!(ids(&pruned.remaining), [3, 4]);
    let restored = reopen(&machine, Memory, 1).unwrap();
    assert!(restored.heap == taken[3].1);
    drop(restored);
    // A second prune has nothing to remove.
    let second_run = prune(&mut machine.disk(), 2).unwrap();
    assert_eq!((second_run.removed.len(), second_run.freed_bytes), (0, 0));
    let none = prune(&mut Machine::new().disk(), 2).unwrap_err();
    assert!(matches!(none, InspectError::NoStore { .. }), "{none}");
}
