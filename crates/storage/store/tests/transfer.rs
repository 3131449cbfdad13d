//! Tests of checkpoint inspection and transfer. An import reproduces the checkpoint's heap
//! byte for byte, and a corrupt file is rejected entirely.
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::{fs, io};

use plurix_store::FileState::{Damaged, Intact, Removed};
use plurix_store::simulated::Machine;
use plurix_store::{
    Checkpoint, CheckpointDescriptor, Disk, FileState, Inspector, Origin, Part, RealDisk,
    StoreError,
};
use plurix_wire::Durability::Memory;
use plurix_wire::{CheckpointId, ClusterId, Generation};
use tempfile::{TempDir, tempdir};

use crate::common::test_leader::{Heap, Restored, TestLeader, reopen, restore};
use crate::common::{assert_fails, assert_matches, mix, open_store, options};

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

fn describe(source: &Machine, id: u32) -> CheckpointDescriptor {
    let inspector = Inspector::open(&source.disk()).unwrap();
    inspector.describe(Some(CheckpointId(id))).unwrap()
}

/// Imports checkpoint `id` of `source` into `copy`. `write` stores the contents of each file.
fn import(
    source: &Machine,
    id: u32,
    copy: &TempDir,
    mut write: impl FnMut(&Path, Vec<u8>) -> io::Result<()>,
) -> Result<(), StoreError> {
    let fetch = |part, to: &Path| match part {
        Part::File(file) => write(
            to,
            source
                .bytes(&format!("images/{:010}.image", file.id.0))
                .unwrap(),
        ),
        Part::Shard(_) => unreachable!("the heap has no shards"),
    };
    describe(source, id).import(copy.path(), 20 << 20, false, fetch, &mut |_, _| {})
}

fn imported(source: &Machine, id: u32) -> TempDir {
    let copy = tempdir().unwrap();
    import(source, id, &copy, |to, bytes| fs::write(to, bytes)).unwrap();
    copy
}

fn open(copy: &TempDir, boot: u8) -> Restored<RealDisk> {
    restore(RealDisk::new(copy.path()), options(Memory, boot)).unwrap()
}

/// Asserts that `copy` contains only the lock file and empty directories.
#[track_caller]
fn assert_empty(copy: &TempDir) {
    for entry in fs::read_dir(copy).unwrap() {
        let path = entry.unwrap().path();
        let is_empty = fs::read_dir(&path).is_ok_and(|it| it.count() == 0);
        assert!(is_empty || path.ends_with("lock"), "{path:?}");
    }
}

#[test]
fn import_reproduces_checkpoint_heap() {
    let (original, taken) = machine(3);
    let copy = imported(&original, 2);
    let (second, heap) = &taken[1];
    let restored = open(&copy, 1);
    let found = &restored.store.checkpoints()[0];
    assert_eq!((found.id, found.stamp), (second.id, second.stamp));
    assert_eq!(found.origin, Origin::Imported);
    assert_eq!(restored.store.cluster(), ClusterId([1; 16]));
    assert!(restored.heap == *heap);
    assert_eq!((restored.last, restored.records), (second.stamp, 0));
    assert_eq!(restored.generation, Some(Generation(1)));
    assert_eq!(restored.state, second.stamp.number.0.to_le_bytes());
    // The imported store accepts new commits and recovers them together with the imported pages.
    let newer = take_checkpoints(restored, 2);
    assert!(open(&copy, 1).heap == newer[1].1);
}

#[test]
fn import_skips_generations_used_by_source() {
    let (original, _) = machine(3);
    let mut store = open_store(&original, Memory, 1);
    store.roll_back(Some(CheckpointId(1))).unwrap();
    drop(store);
    original.kill();
    let copy = imported(&original, 2);
    let restored = open(&copy, 1);
    // The rollback reserved generation 1 in the source store, so the imported store must skip it.
    assert_eq!(restored.generation, Some(Generation(2)));
}

#[test]
fn imported_store_has_no_lost_commits_before_first_term() {
    let (original, _) = machine(1);
    let copy = imported(&original, 1);
    let on_boot = |boot| open(&copy, boot);
    for boot in [1, 2] {
        let restored = on_boot(boot);
        assert_eq!(restored.generation, Some(Generation(1)));
        assert!(!restored.store.had_leader());
    }
    take_checkpoints(on_boot(2), 0);
    let restored = on_boot(3);
    assert_eq!(restored.generation, Some(Generation(2)));
    assert!(restored.store.had_leader());
}

#[test]
fn verification_detects_corruption_anywhere_in_a_file() {
    let ((original, _), scratch) = (machine(1), tempdir().unwrap());
    let descriptor = describe(&original, 1);
    let file = descriptor.files().next().unwrap();
    let is_intact = |bytes: &[u8]| {
        let verified = descriptor.verify_file(&file, scratch.path(), |to| fs::write(to, bytes));
        verified.unwrap().is_ok()
    };
    let intact = original.bytes("images/0000000001.image").unwrap();
    assert!(is_intact(&intact));
    // Corrupt every byte near both ends, and a sample of bytes in each block.
    let ends = (0..256).chain(intact.len() - 4096..intact.len());
    for offset in ends.chain((0..intact.len()).step_by(97)) {
        let mut bytes = intact.clone();
        bytes[offset] ^= 1 << (mix(3, offset as u64) % 8);
        assert!(!is_intact(&bytes), "byte {offset}");
    }
    for length in (0..intact.len()).step_by(1009) {
        assert!(!is_intact(&intact[..length]), "length {length}");
    }
}

#[test]
fn interrupted_import_leaves_no_store() {
    let (original, _) = machine(2);
    for files in 0..describe(&original, 2).files().count() {
        let (copy, mut remaining) = (tempdir().unwrap(), 0..files);
        // Like a kill, a panic skips the cleanup.
        let write = |to: &Path, bytes| {
            remaining.next().expect("injected crash");
            fs::write(to, bytes)
        };
        catch_unwind(AssertUnwindSafe(|| import(&original, 2, &copy, write))).unwrap_err();
        assert!(!copy.path().join("cluster").exists());
        if let Ok(restored) = restore(RealDisk::new(copy.path()), options(Memory, 1)) {
            assert!(restored.heap.is_empty(), "after {files} files");
        }
    }
}

#[test]
fn failed_import_leaves_no_files() {
    let ((original, _), copy) = (machine(2), tempdir().unwrap());
    let full = import(&original, 2, &copy, |to, bytes| {
        fs::write(to, &bytes[..5000])?;
        Err(io::ErrorKind::StorageFull.into())
    });
    assert_fails(full, "free some disk space");
    assert_empty(&copy);
    let corrupt = import(&original, 2, &copy, |to, mut bytes| {
        bytes[5000] ^= 1;
        fs::write(to, bytes)
    });
    assert_matches!(corrupt, Err(StoreError::Damaged { .. }));
    assert_empty(&copy);
    let occupied = imported(&original, 1);
    let rejected = import(&original, 2, &occupied, |_, _| Ok(()));
    assert_fails(rejected, "already contains");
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
    let mut states = all.iter().map(|it| inspector.state(it.id));
    assert!(states.any(|it| matches!(it, Err(StoreError::Removed(_)))));
}
