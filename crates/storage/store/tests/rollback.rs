//! Rollback to an earlier checkpoint is atomic under any failure, and the abandoned history never
//! reappears without another rollback.

use plurix_store::simulated::{Granularity, Machine};
use plurix_store::{Checkpoint, Origin, RealDisk, Store, StoreError};
use plurix_wire::CheckpointStrategy::NonBlocking;
use plurix_wire::Durability::{self, Durable, Memory};
use plurix_wire::{CheckpointId, CommitNumber, Generation};

use crate::common::test_leader::{Heap, TestLeader, reopen, restore};
use crate::common::{assert_fails, clone_machine, crash, open_store, options};

/// Builds a store with four checkpoints and a few later commits. Returns the machine, each
/// checkpoint with its heap, and the final heap.
fn machine(durability: Durability) -> (Machine, Vec<(Checkpoint, Heap)>, Heap) {
    let machine = Machine::new();
    let mut leader = TestLeader::open(&machine, durability, 7);
    let taken = leader.take_checkpoints(4);
    leader.append_commits(3);
    leader.store.sync().unwrap();
    let newest = leader.kill(&machine);
    (machine, taken, newest)
}

/// Rolls the store on `machine` back to checkpoint `to`, and then kills the process.
fn roll_back(machine: &Machine, mode: Durability, to: u32) -> Result<Checkpoint, StoreError> {
    let result = open_store(machine, mode, 1).roll_back(Some(CheckpointId(to)));
    machine.kill();
    result
}

#[test]
fn rollback_restores_checkpoint_and_accepts_new_commits() {
    for durability in [Memory, Durable] {
        let (machine, taken, _) = machine(durability);
        let (second, heap) = &taken[1];
        let restored = roll_back(&machine, durability, 2).unwrap();
        assert_eq!(restored.id, CheckpointId(5));
        assert_eq!(restored.origin, Origin::Restored);
        assert_eq!(restored.stamp, second.stamp);
        assert_eq!(restored.pages, second.pages);
        machine.kill();
        let mut rolled_back = reopen(&machine, durability, 1).unwrap();
        assert!(rolled_back.heap == *heap);
        assert_eq!((rolled_back.last, rolled_back.records), (second.stamp, 0));
        assert_eq!(rolled_back.generation, Some(second.stamp.generation.next()));
        assert_eq!(rolled_back.state, second.stamp.number.0.to_le_bytes());
        // The abandoned WAL is removed completely.
        rolled_back.store.drain();
        let segments = machine.names().into_iter();
        let segments = segments.filter(|name| name.starts_with("log/"));
        assert_eq!(segments.count(), 1);
        let mut leader = TestLeader::start(rolled_back, 8).unwrap();
        leader.take_checkpoints(1);
        leader.append_commits(3);
        let newest = leader.kill(&machine);
        let recovered = reopen(&machine, durability, 1).unwrap();
        assert!(recovered.heap == newest);
        assert_eq!(recovered.generation, None);
    }
}

#[test]
fn abandoned_checkpoint_is_a_valid_rollback_target() {
    let (machine, taken, _) = machine(Memory);
    roll_back(&machine, Memory, 1).unwrap();
    let mut leader = TestLeader::open(&machine, Memory, 8);
    leader.append_commits(5);
    leader.kill(&machine);
    let (newest, heap) = taken.last().unwrap();
    roll_back(&machine, Memory, 4).unwrap();
    let rolled_back = reopen(&machine, Memory, 1).unwrap();
    assert!(rolled_back.heap == *heap);
    assert_eq!(rolled_back.last, newest.stamp);
    // The earlier rollback started generation 1, so this one must start generation 2.
    assert_eq!(rolled_back.generation, Some(Generation(2)));
}

#[test]
fn shrinking_keeps_the_latest_checkpoint_despite_a_power_failure_at_any_step() {
    for steps in 0.. {
        let (machine, taken, newest) = machine(Durable);
        let store = open_store(&machine, Durable, 1);
        machine.kill_after(steps);
        let is_done = store.shrink().is_ok();
        let files = machine.names().iter().filter(|it| it.contains('/')).count();
        let boot = crash(&machine, Some(Granularity::Block), steps);
        let heap = reopen(&machine, Durable, boot).unwrap().heap;
        let is_unchanged = heap == newest && !is_done;
        assert!(heap == taken[3].1 || is_unchanged, "{steps}");
        // One checkpoint file and one segment remain.
        if is_done && files == 2 {
            break;
        }
        assert!(steps < 1000, "{:?}", machine.names());
    }
}

#[test]
fn rollback_is_atomic_under_crash_at_any_step() {
    for power in [None, Some(Granularity::Word), Some(Granularity::Block)] {
        let (reference, ..) = machine(Durable);
        let before = reference.steps();
        roll_back(&reference, Durable, 2).unwrap();
        let (mut old, mut new) = (0, 0);
        for steps in 0..=reference.steps() - before {
            let (machine, taken, newest) = machine(Durable);
            let disk = machine.disk();
            machine.kill_after(steps);
            let Ok(mut store) = Store::create_or_open(disk, options(Durable, 1)) else {
                continue;
            };
            let result = store.roll_back(Some(CheckpointId(2)));
            drop(store);
            let boot = crash(&machine, power, steps);
            let context = format!("{power:?} after {steps} steps");
            let restored = reopen(&machine, Durable, boot).expect(&context);
            let was_rolled_back = restored.last.number == taken[1].0.stamp.number;
            assert!(was_rolled_back || result.is_err(), "{context}");
            if was_rolled_back {
                assert!(restored.heap == taken[1].1, "{context}");
                // Without a new generation, commit numbers would be reused.
                assert!(restored.generation.is_some(), "{context}");
                // Corrupting either manifest must not undo the rollback, because both record it by
                // the time the new WAL has started.
                for manifest in ["manifest.0", "manifest.1"] {
                    let damaged = clone_machine(&machine);
                    damaged.flip_bit(manifest, 999);
                    let recovered = reopen(&damaged, Durable, boot).expect(&context);
                    assert!(recovered.heap == taken[1].1, "{context}: {manifest}");
                }
                new += 1;
            } else {
                assert!(restored.heap == newest, "{context}");
                old += 1;
            }
            // The store accepts new commits in either state.
            let mut leader = TestLeader::start(restored, 3).expect(&context);
            leader.append_commits(5);
            leader.checkpoint(NonBlocking).expect(&context);
            leader.append_commits(2);
            let heap = leader.kill(&machine);
            let recovered = reopen(&machine, Durable, boot).expect(&context);
            assert!(recovered.heap == heap, "{context}");
        }
        assert!(old > 5 && new > 1, "{old} old, {new} new");
    }
}

#[test]
fn damage_never_revives_abandoned_history() {
    let (original, taken, _) = machine(Memory);
    roll_back(&original, Memory, 2).unwrap();
    // Remove the file that the rollback wrote, or an older file that the checkpoint depends on.
    for file in ["images/0000000005.image", "images/0000000001.image"] {
        for boot in [1, 2] {
            let machine = clone_machine(&original);
            machine.remove(file);
            let reason = format!("rolled back to cannot be used: simulated:/{file} is missing");
            assert_fails(reopen(&machine, Memory, boot), &reason);
        }
    }
    // Corrupting either manifest must not undo the rollback, because both record it.
    for manifest in ["manifest.0", "manifest.1"] {
        for boot in [1, 2] {
            let machine = clone_machine(&original);
            machine.flip_bit(manifest, 999);
            let restored = reopen(&machine, Memory, boot).unwrap();
            assert!(restored.heap == taken[1].1, "{manifest}");
        }
    }
    // If a newer checkpoint is corrupt, recovery falls back to the rollback checkpoint and its WAL.
    let machine = clone_machine(&original);
    let mut leader = TestLeader::open(&machine, Memory, 8);
    let newer = leader.take_checkpoints(1);
    leader.append_commits(3);
    let heap = leader.kill(&machine);
    machine.remove(&format!("images/{:010}.image", newer[0].0.id.0));
    let restored = reopen(&machine, Memory, 1).unwrap();
    assert_eq!(restored.skipped, 1);
    assert!(restored.heap == heap);
}

#[test]
fn can_roll_back_again_after_target_is_damaged() {
    let (machine, taken, _) = machine(Memory);
    roll_back(&machine, Memory, 2).unwrap();
    machine.remove("images/0000000005.image");
    assert!(reopen(&machine, Memory, 1).is_err());
    machine.kill();
    roll_back(&machine, Memory, 3).unwrap();
    assert!(reopen(&machine, Memory, 1).unwrap().heap == taken[2].1);
}

#[test]
fn failed_rollback_changes_nothing() {
    let (machine, _, newest) = machine(Memory);
    machine.flip_bit("images/0000000002.image", 8 * 5000);
    assert_fails(roll_back(&machine, Memory, 9), "1, 2, 3, 4");
    assert_fails(
        roll_back(&machine, Memory, 2),
        "checkpoint 2 cannot be used",
    );
    machine.set_free_bytes(Some(6000));
    assert_fails(roll_back(&machine, Memory, 1), "free some disk space");
    machine.set_free_bytes(None);
    machine.flip_bit("images/0000000002.image", 8 * 5000);
    let restored = reopen(&machine, Memory, 1).unwrap();
    assert!(restored.heap == newest);
    let mut empty = open_store(&Machine::new(), Memory, 1);
    assert_fails(empty.roll_back(None), "no checkpoint yet");
}

#[test]
fn rollback_works_on_real_directory() {
    let directory = tempfile::tempdir().unwrap();
    let disk = || RealDisk::new(directory.path().join("store"));
    let mut store_options = options(Memory, 1);
    store_options.segment_bytes = 64 << 10;
    let restored = restore(disk(), store_options.clone()).unwrap();
    let mut leader = TestLeader::start(restored, 5).unwrap();
    let taken = leader.take_checkpoints(3);
    drop(leader);
    let mut store = Store::create_or_open(disk(), store_options.clone()).unwrap();
    store.roll_back(Some(CheckpointId(2))).unwrap();
    drop(store);
    let rolled_back = restore(disk(), store_options).unwrap();
    assert_eq!(rolled_back.last.number, CommitNumber(20));
    assert!(rolled_back.heap == taken[1].1);
}
