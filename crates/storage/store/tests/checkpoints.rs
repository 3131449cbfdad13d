//! Recovery from checkpoint files and the WAL reproduces the heap at the latest commit byte for
//! byte, despite process crashes, power failures and corrupt files.

use plurix_store::simulated::{Granularity, Machine};
use plurix_store::{Origin, RealDisk, StoreError};
use plurix_wire::Durability::{self, Durable, Memory};
use plurix_wire::team_checkpoint_pages::StagedTeamCheckpoint;
use plurix_wire::{CheckpointStrategy, CommitNumber, Compression};

use crate::common::test_leader::{Heap, TestLeader, reopen, restore};
use crate::common::{self, assert_matches, clone_machine, crash, mix, options};

/// The expected heap after each commit, and the numbers of completed appends and checkpoints.
#[derive(Default)]
struct RunResult {
    heaps: Vec<Heap>,
    appended: usize,
    checkpoints: usize,
}

/// Appends `commits` commits with concurrent checkpoints. Stops early if the process is killed.
fn run_workload(
    machine: &Machine,
    durability: Durability,
    strategy: CheckpointStrategy,
    commits: usize,
) -> RunResult {
    let mut run = RunResult::default();
    machine.set_job_polls(1);
    machine.set_sync_polls(1);
    let Ok(restored) = reopen(machine, durability, 1) else {
        return run;
    };
    run.heaps.push(restored.heap.clone());
    let Some(mut leader) = TestLeader::start(restored, 7) else {
        return run;
    };
    for round in 0..commits {
        let record = leader.next_commit();
        // The commit may be in the WAL even if the process was killed during the append.
        let mut next = leader.nonzero_pages();
        common::test_leader::apply(&mut next, &mut StagedTeamCheckpoint::default(), &record);
        next.retain(|_, bytes| bytes.iter().any(|byte| *byte != 0));
        run.heaps.push(next);
        if !leader.append(&record) || machine.is_killed() {
            return run;
        }
        run.appended = run.heaps.len() - 1;
        if round % 9 == 4 && !leader.store.is_checkpointing() {
            leader.begin_checkpoint(strategy);
        }
        match leader.poll() {
            Some(Ok(_)) => run.checkpoints += 1,
            Some(Err(_)) => assert!(machine.is_killed(), "a checkpoint failed without a kill"),
            None => {}
        }
        if machine.is_killed() {
            return run;
        }
    }
    run
}

#[test]
fn restores_heap_from_checkpoint_files_and_wal() {
    for &strategy in CheckpointStrategy::ALL {
        let machine = Machine::new();
        let run = run_workload(&machine, Memory, strategy, 120);
        assert!(run.checkpoints > 5, "{} checkpoints", run.checkpoints);
        machine.kill();
        let restored = reopen(&machine, Memory, 1).unwrap();
        assert_eq!(restored.last.number, CommitNumber(120));
        assert_eq!(restored.skipped, 0);
        assert!(restored.records < 40, "{} records", restored.records);
        let position = u64::from_le_bytes(restored.state.try_into().unwrap());
        assert!(position > 80, "checkpoint at commit {position}");
        assert!(restored.heap == run.heaps[120], "{strategy:?}");
    }
}

#[test]
fn disk_usage_stays_bounded() {
    let machine = Machine::new();
    let mut max_bytes = 0;
    for _ in 0..6 {
        run_workload(&machine, Memory, CheckpointStrategy::NonBlocking, 150);
        machine.kill();
        let names = machine.names();
        let lengths = names.iter().map(|name| machine.bytes(name).unwrap().len());
        max_bytes = max_bytes.max(lengths.sum::<usize>());
        let files = names.iter().filter(|it| it.starts_with("images/")).count();
        assert!(files <= 40, "{files} checkpoint files");
    }
    assert!(max_bytes < 4 << 20, "{max_bytes} bytes for a 120 KiB heap");
}

/// Injects a kill or power failure at every `stride`-th operation of a run and checks recovery.
fn check_crash_recovery(
    durability: Durability,
    strategy: CheckpointStrategy,
    power: Option<Granularity>,
    stride: u64,
) {
    let commits = 40;
    let reference = Machine::new();
    run_workload(&reference, durability, strategy, commits);
    for steps in (0..reference.steps()).step_by(stride as usize) {
        let machine = Machine::new();
        machine.kill_after(steps);
        let run = run_workload(&machine, durability, strategy, commits);
        let context = format!("{durability:?} {strategy:?} {power:?} after {steps} steps");
        let boot = crash(&machine, power, steps);
        let restored = reopen(&machine, durability, boot).expect(&context);
        assert_eq!(restored.skipped, 0, "{context}");
        let number = restored.last.number.0 as usize;
        assert!(number < run.heaps.len().max(1), "{context}: {number}");
        if power.is_none() {
            assert!(number >= run.appended, "{context}: {number}");
        }
        if let Some(heap) = run.heaps.get(number) {
            assert!(restored.heap == *heap, "{context}: commit {number}");
        }
        drop(restored);
        // The recovered store accepts new commits and checkpoints.
        machine.kill();
        let restored = reopen(&machine, durability, boot).expect(&context);
        let mut leader = TestLeader::start(restored, 3).expect("the process was not killed");
        leader.append_commits(5);
        leader.checkpoint(strategy).expect(&context);
        let heap = leader.kill(&machine);
        let restored = reopen(&machine, durability, boot).expect(&context);
        assert!(restored.heap == heap, "{context}");
    }
}

#[test]
fn kill_loses_no_commits() {
    for &strategy in CheckpointStrategy::ALL {
        check_crash_recovery(Memory, strategy, None, 37);
        check_crash_recovery(Durable, strategy, None, 211);
    }
}

#[test]
fn power_failure_leaves_a_consistent_heap() {
    for &strategy in CheckpointStrategy::ALL {
        check_crash_recovery(Memory, strategy, Some(Granularity::Word), 101);
        check_crash_recovery(Memory, strategy, Some(Granularity::Block), 307);
        check_crash_recovery(Durable, strategy, Some(Granularity::Word), 409);
    }
}

#[test]
fn disk_error_fails_only_the_running_checkpoint() {
    let machine = Machine::new();
    let mut leader = TestLeader::open(&machine, Memory, 11);
    for round in 0..6 {
        let record = leader.next_commit();
        assert!(leader.append(&record));
        match round % 3 {
            0 => drop(leader.checkpoint(CheckpointStrategy::NonBlocking).unwrap()),
            1 => {
                machine.set_free_bytes(Some(5000 + 1000 * round));
                let failed = leader.checkpoint(CheckpointStrategy::NonBlocking);
                assert_matches!(failed, Err(StoreError::NoSpace(_)));
                machine.set_free_bytes(None);
            }
            _ => {
                machine.fail_writes(true);
                let failed = leader.checkpoint(CheckpointStrategy::NonBlocking);
                assert!(matches!(failed, Err(StoreError::Io(_))), "{failed:?}");
                machine.fail_writes(false);
            }
        }
    }
    let has_temp_file = machine.names().iter().any(|name| name.ends_with(".new"));
    assert!(!has_temp_file, "a temporary file was left");
    let heap = leader.kill(&machine);
    assert!(reopen(&machine, Memory, 1).unwrap().heap == heap);
}

#[test]
fn bit_flip_causes_fallback_or_error() {
    let machine = Machine::new();
    let run = run_workload(&machine, Memory, CheckpointStrategy::NonBlocking, 100);
    machine.kill();
    let expected = &run.heaps[100];
    let (mut skipped, mut rejected) = (0, 0);
    let mut files = machine.names();
    files.retain(|name| !name.starts_with("log/") && name != "cluster");
    for file in &files {
        let bits = 8 * machine.bytes(file).unwrap().len() as u64;
        for draw in 0..60 {
            let bit = mix(bits, draw) % bits;
            let copy = clone_machine(&machine);
            copy.flip_bit(file, bit);
            match reopen(&copy, Memory, 1) {
                Ok(restored) => {
                    skipped += usize::from(restored.skipped > 0);
                    assert!(restored.heap == *expected, "bit {bit} of {file}");
                }
                Err(_) => rejected += 1,
            }
        }
    }
    assert!(skipped > 20, "only {skipped} bit flips caused a fallback");
    assert!(rejected > 20, "only {rejected} bit flips caused an error");
}

#[test]
fn damaged_manifest_or_newest_checkpoint_file_is_skipped() {
    let machine = Machine::new();
    let run = run_workload(&machine, Memory, CheckpointStrategy::NonBlocking, 100);
    machine.kill();
    let store = reopen(&machine, Memory, 1).unwrap().store;
    let newest = store.checkpoints().last().unwrap().id.0;
    let newest = format!("images/{newest:010}.image");
    let damages: [&dyn Fn(&Machine); 5] = [
        &|copy| copy.remove(&newest),
        &|copy| copy.put(&newest, machine.bytes(&newest).unwrap()[..4096].to_vec()),
        &|copy| {
            copy.flip_bit(
                &newest,
                8 * machine.bytes(&newest).unwrap().len() as u64 - 560,
            )
        },
        &|copy| copy.flip_bit("manifest.0", 999),
        &|copy| copy.flip_bit("manifest.1", 999),
    ];
    for damage in damages {
        let copy = clone_machine(&machine);
        damage(&copy);
        let restored = reopen(&copy, Memory, 1).unwrap();
        assert_eq!(restored.skipped, 1);
        assert!(restored.heap == run.heaps[100]);
    }
}

#[test]
fn restores_heap_from_real_directory() {
    for (&strategy, &compression) in CheckpointStrategy::ALL.iter().zip(Compression::ALL) {
        let directory = tempfile::tempdir().unwrap();
        let open = || {
            let mut store_options = options(Memory, 1);
            store_options.compression = compression;
            store_options.segment_bytes = 64 << 10;
            restore(RealDisk::new(directory.path().join("store")), store_options).unwrap()
        };
        let mut leader = TestLeader::start(open(), 5).unwrap();
        leader.pages = 200;
        for _ in 0..8 {
            leader.append_commits(50);
            let taken = leader.checkpoint(strategy).unwrap();
            let expected = (Origin::Taken(strategy), leader.store.last().number);
            assert_eq!((taken.origin, taken.stamp.number), expected);
        }
        let heap = leader.nonzero_pages();
        drop(leader);
        let restored = open();
        assert!(restored.heap == heap);
        assert_eq!(restored.store.checkpoints().len(), 4);
    }
}
