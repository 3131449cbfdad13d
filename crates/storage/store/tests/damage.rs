//! Tests with bit flips, garbage, and truncated, missing, foreign or newer files. Corruption is
//! reported with its location, or truncated if it affects only unsynced records. It is never loaded
//! and never causes a panic.

use std::path::{Path, PathBuf};

use plurix_store::simulated::{Granularity, Machine};
use plurix_store::{FORMAT_VERSION, Recovered, Store, StoreError};
use plurix_wire::Durability::{Durable, Memory};
use plurix_wire::wal_record::Record;
use proptest::prelude::*;

use crate::common::{
    FIRST_SEGMENT, assert_fails, assert_matches, clone_machine, fill, leader_store, left_record,
    mix, options, replay, try_open_leader,
};

const SECOND: &str = "log/0000000000000002.log";

/// Returns a machine with a two-segment WAL, and its records. If `durable` is set, all but the last
/// few records are synced.
fn small_log(durable: bool) -> (Machine, Vec<Record>) {
    let machine = Machine::new();
    let mut store = leader_store(&machine, if durable { Durable } else { Memory }, 1);
    fill(&mut store, 10, 700);
    if durable {
        store.sync().unwrap();
    }
    store.append(&left_record(store.last())).unwrap();
    fill(&mut store, 4, 50);
    drop(store);
    machine.kill();
    let (_, records) = read(&machine, 1).expect("the log is undamaged");
    assert_eq!(records.len(), 16);
    (machine, records)
}

fn read(machine: &Machine, boot: u8) -> Result<(Recovered, Vec<Record>), StoreError> {
    replay(&mut Store::create_or_open(
        machine.disk(),
        options(Memory, boot),
    )?)
}

/// Flips `bit` of `file` in a copy of `machine`, and replays the copy. Returns `None` if that
/// fails, after asserting that the error names the file and an offset at or before the bit.
fn read_flipped(
    machine: &Machine,
    file: &str,
    bit: u64,
    boot: u8,
) -> Option<(Machine, Recovered, Vec<Record>)> {
    let machine = clone_machine(machine);
    machine.flip_bit(file, bit);
    match read(&machine, boot) {
        Ok((recovered, records)) => Some((machine, recovered, records)),
        Err(StoreError::Damaged {
            file: named,
            offset,
            ..
        }) if named == path(file) && offset <= bit / 8 => None,
        Err(error) => panic!("{file} bit {bit}: {error:?}"),
    }
}

fn path(file: &str) -> PathBuf {
    Path::new("simulated:").join(file)
}

/// Replaces the contents of `file` with the result of `change`.
fn modify(machine: &Machine, file: &str, change: impl FnOnce(&mut [u8])) {
    let mut bytes = machine.bytes(file).unwrap();
    change(&mut bytes);
    machine.put(file, bytes);
}

/// Returns the length of `file` without trailing zeros. Every bit in that prefix is significant.
fn used_bytes(machine: &Machine, file: &str) -> u64 {
    let bytes = machine.bytes(file).unwrap();
    let last = bytes.iter().rposition(|&byte| byte != 0);
    last.map_or(0, |last| last as u64 + 1)
}

/// A format version that this build does not support.
const NEWER: u32 = FORMAT_VERSION + 1;

#[test]
fn same_boot_bit_flip_is_reported_with_location() {
    let (machine, _) = small_log(false);
    for file in ["cluster", FIRST_SEGMENT, SECOND] {
        // Even the unused bytes of the segment header must be checked.
        for bit in 0..used_bytes(&machine, file) * 8 {
            let loaded = read_flipped(&machine, file, bit, 1);
            assert!(loaded.is_none(), "{file} bit {bit} was not detected");
        }
    }
}

#[test]
fn bit_flip_after_reboot_is_reported_or_truncates_unsynced_tail() {
    let (machine, records) = small_log(true);
    let durable = 11;
    let mut truncated = 0;
    for file in [FIRST_SEGMENT, SECOND] {
        for bit in (0..used_bytes(&machine, file) * 8).step_by(3) {
            if let Some((_, recovered, read)) = read_flipped(&machine, file, bit, 2) {
                let torn = recovered.torn.expect("the bit flip is detected");
                assert_eq!(torn.file, path(file));
                assert!(read.len() >= durable, "{file} bit {bit}: {}", read.len());
                assert_eq!(read, records[..read.len()]);
                truncated += 1;
            }
        }
    }
    assert!(truncated > 100, "{truncated}");
}

#[test]
fn bit_flip_past_end_of_log_is_harmless_or_reported() {
    let (machine, records) = small_log(false);
    let end = used_bytes(&machine, SECOND).next_multiple_of(8) * 8;
    for bit in end..end + 1024 {
        if let Some((machine, _, found)) = read_flipped(&machine, SECOND, bit, 1) {
            assert_eq!(found, records);
            // Recovery clears the flipped bit, so new records can be appended over it.
            let more = fill(&mut leader_store(&machine, Memory, 1), 2, 5);
            let (_, read) = read(&machine, 1).expect("the flipped bit was cleared");
            assert_eq!(read[records.len() + 1..], more);
        }
    }
}

#[test]
fn bit_flip_in_preallocated_segment_is_harmless_or_reported() {
    let machine = Machine::new();
    let mut store = leader_store(&machine, Memory, 1);
    while machine.bytes(SECOND).is_none() {
        fill(&mut store, 1, 50);
    }
    drop(store);
    machine.kill();
    let (_, records) = read(&clone_machine(&machine), 1).expect("the log is undamaged");
    for boot in [1, 2] {
        for bit in 0..256 * 8 {
            let loaded = read_flipped(&machine, SECOND, bit, boot);
            let is_intact_or_refused = loaded.is_none_or(|(_, _, read)| read == records);
            assert!(is_intact_or_refused, "bit {bit}");
        }
    }
}

#[test]
fn lost_synced_block_is_reported_on_every_boot() {
    let (machine, _) = small_log(true);
    modify(&machine, FIRST_SEGMENT, |bytes| bytes[4096..].fill(0));
    for boot in [1, 2] {
        let result = read(&clone_machine(&machine), boot);
        assert_matches!(result, Err(StoreError::Damaged { .. }));
    }
}

#[test]
fn started_segment_after_unsealed_segment_is_reported() {
    let (machine, _) = small_log(false);
    modify(&machine, FIRST_SEGMENT, |bytes| bytes[120..128].fill(0));
    modify(&machine, SECOND, |bytes| bytes[128..].fill(0));
    assert_matches!(read(&machine, 1), Err(StoreError::Damaged { .. }));
}

#[test]
fn every_truncation_is_reported() {
    let (machine, _) = small_log(true);
    for boot in [1, 2] {
        for file in [FIRST_SEGMENT, SECOND, "cluster"] {
            let intact = machine.bytes(file).unwrap();
            for length in (0..intact.len()).step_by(if file == "cluster" { 1 } else { 61 }) {
                let machine = clone_machine(&machine);
                machine.put(file, intact[..length].to_vec());
                assert_matches!(read(&machine, boot), Err(StoreError::Damaged { .. }));
            }
        }
    }
}

#[test]
fn missing_file_is_reported() {
    let (machine, _) = small_log(true);
    for boot in [1, 2] {
        // A missing last segment is detected too, because its predecessor is sealed.
        for file in [FIRST_SEGMENT, SECOND] {
            let machine = clone_machine(&machine);
            machine.remove(file);
            assert_fails(read(&machine, boot), &format!("{file} is missing"));
        }
    }
    let no_segments = clone_machine(&machine);
    no_segments.remove(FIRST_SEGMENT);
    no_segments.remove(SECOND);
    assert_matches!(read(&no_segments, 1), Err(StoreError::Missing(_)));
    machine.remove("cluster");
    assert_fails(read(&machine, 1), "cluster is missing");
}

#[test]
fn misplaced_segment_is_reported() {
    let (machine, _) = small_log(true);
    let second = machine.bytes(SECOND).unwrap();
    let duplicated = clone_machine(&machine);
    duplicated.put(FIRST_SEGMENT, second.clone());
    assert_fails(read(&duplicated, 1), "it is segment 2 of cluster 01");

    let foreign = Machine::new();
    let mut other = options(Memory, 1);
    other.cluster = plurix_wire::ClusterId([2; 16]);
    drop(try_open_leader(foreign.disk(), other));
    foreign.put(SECOND, second);
    // Segment 1 is not marked as full, so replay ends there. The scan for records past the end of
    // the WAL must still detect the other cluster's segment.
    assert_fails(read(&foreign, 1), "it is segment 2 of cluster 01");
}

#[test]
fn newer_version_is_distinguished_from_damage() {
    let (machine, _) = small_log(true);
    for (file, header_bytes) in [(SECOND, 64), ("cluster", usize::MAX)] {
        let machine = clone_machine(&machine);
        modify(&machine, file, |bytes| {
            bytes[8] = NEWER as u8;
            let crc = crc32fast::hash(
                &[&bytes[..12], &bytes[16..header_bytes.min(bytes.len())]].concat(),
            );
            bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        });
        let result = read(&machine, 1);
        assert_matches!(
            result,
            Err(StoreError::UnsupportedVersion { found: NEWER, .. })
        );
    }
}

#[test]
fn power_failure_during_repair_does_not_change_result() {
    for seed in 0..100 {
        let machine = Machine::new();
        let mut store = leader_store(&machine, Durable, 1);
        fill(&mut store, 8, 700);
        store.sync().unwrap();
        fill(&mut store, 25, 700);
        drop(store);
        machine.power_failure(Granularity::Word, |_, offset| {
            !mix(seed, offset).is_multiple_of(100)
        });
        let reference = clone_machine(&machine);
        let (_, intact) = read(&reference, 2).expect("a torn tail is recoverable");
        // Interrupt recovery at different points. Its last few disk operations remove segments, and
        // the earlier ones zero the torn tail.
        for steps_early in (0..8).chain([100, 500, 900]) {
            let machine = clone_machine(&machine);
            machine.kill_after(reference.steps().saturating_sub(steps_early));
            drop(read(&machine, 2));
            machine.power_failure(Granularity::Word, |_, offset| {
                mix(!seed, offset).is_multiple_of(2)
            });
            let context = format!("seed {seed}, {steps_early} steps early");
            let (_, after_crash) = read(&machine, 3).expect(&context);
            assert_eq!(intact, after_crash, "{context}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn file_replaced_by_garbage_never_panics(
        which in 0..3_usize,
        garbage in proptest::collection::vec(any::<u8>(), 0..20_000),
        same_boot: bool,
    ) {
        let (machine, _) = small_log(true);
        machine.put(["cluster", FIRST_SEGMENT, SECOND][which], garbage);
        let loaded = read(&machine, 2 - u8::from(same_boot)).is_ok();
        prop_assert!(!loaded);
    }

    #[test]
    fn garbage_in_log_is_reported_or_truncated(
        second: bool,
        offset in 0..8100_usize,
        garbage in proptest::collection::vec(any::<u8>(), 1..3000),
        same_boot: bool,
    ) {
        let (machine, records) = small_log(true);
        let file = if second { SECOND } else { FIRST_SEGMENT };
        let mut bytes = machine.bytes(file).unwrap();
        let end = (offset + garbage.len()).min(bytes.len());
        bytes[offset..end].copy_from_slice(&garbage[..end - offset]);
        machine.put(file, bytes);
        if let Ok((_, read)) = read(&machine, 2 - u8::from(same_boot)) {
            prop_assert!(read.len() >= 11);
            prop_assert_eq!(&read[..], &records[..read.len()]);
        }
    }
}
