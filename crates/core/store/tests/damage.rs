//! Tests with bit flips, garbage, and truncated, missing, foreign or newer files. Damage is
//! reported with its location, or truncated if it affects only unsynced records. It is never loaded
//! and never causes a panic.

use plurix_store::simulated::{Granularity, Machine};
use plurix_store::{FORMAT_VERSION, NewerVersion, OpenError, ReplayError, Store};
use plurix_wire::Durability::{Durable, Memory};
use plurix_wire::wal_record::Record;
use proptest::prelude::*;

use crate::common::{
    Error, FIRST_SEGMENT, OpenStore, assert_matches, clone_machine, fill, left_record, mix,
    open_leader, options, replay, try_open_leader,
};

const SECOND: &str = "log/0000000000000002.log";

/// Returns a machine with a two-segment WAL, and its records. If `durable` is set, all but the last
/// few records are synced.
fn small_log(durable: bool) -> (Machine, Vec<Record>) {
    let machine = Machine::new();
    let OpenStore { mut store, .. } =
        open_leader(&machine, if durable { Durable } else { Memory }, 1);
    fill(&mut store, 10, 700);
    if durable {
        store.sync().expect("sync succeeds");
    }
    store
        .append(&left_record(store.last()))
        .expect("enough space is available");
    fill(&mut store, 4, 50);
    drop(store);
    machine.kill();
    let (_, records) = read(&machine, 1).expect("the log is undamaged");
    assert_eq!(records.len(), 16);
    (machine, records)
}

fn read(machine: &Machine, boot: u8) -> Result<(plurix_store::Recovered, Vec<Record>), Error> {
    let mut store =
        Store::create_or_open(machine.disk(), options(Memory, boot)).map_err(Error::Open)?;
    replay(&mut store).map_err(Error::Replay)
}

/// Returns whether `error` names `file` and, for a segment, an offset at or before `bit`.
fn locates_damage(error: &Error, file: &str, bit: u64) -> bool {
    let path = std::path::Path::new("simulated:").join(file);
    match error {
        Error::Replay(ReplayError::Damaged { file, offset, .. }) => {
            *file == path && *offset <= bit / 8
        }
        Error::Open(OpenError::IdentityDamaged { file, .. }) => *file == path,
        _ => false,
    }
}

/// Returns the length of `file` without trailing zeros. Every bit in that prefix is significant.
fn used_bytes(machine: &Machine, file: &str) -> u64 {
    let bytes = machine.bytes(file).expect("the file exists");
    bytes
        .iter()
        .rposition(|&byte| byte != 0)
        .map_or(0, |last| last as u64 + 1)
}

/// A format version that this build does not support.
const NEWER: u32 = FORMAT_VERSION + 1;

#[test]
fn same_boot_bit_flip_is_reported_with_location() {
    let (machine, records) = small_log(false);
    for file in ["cluster", FIRST_SEGMENT, SECOND] {
        let used = used_bytes(&machine, file);
        for bit in 0..used * 8 {
            let machine = clone_machine(&machine);
            machine.flip_bit(file, bit);
            match read(&machine, 1) {
                Err(error) => assert!(
                    locates_damage(&error, file, bit),
                    "{file} bit {bit}: {error:?}"
                ),
                // Even the unused bytes of the segment header must be checked.
                Ok((_, read)) => panic!("{file} bit {bit} was not detected: {}", read == records),
            }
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
            let machine = clone_machine(&machine);
            machine.flip_bit(file, bit);
            match read(&machine, 2) {
                Err(error) => assert!(
                    locates_damage(&error, file, bit),
                    "{file} bit {bit}: {error:?}"
                ),
                Ok((recovered, read)) => {
                    let torn = recovered.torn.expect("the bit flip is detected");
                    assert_eq!(torn.file, std::path::Path::new("simulated:").join(file));
                    assert!(read.len() >= durable, "{file} bit {bit}: {}", read.len());
                    assert_eq!(read, records[..read.len()]);
                    truncated += 1;
                }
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
        let machine = clone_machine(&machine);
        machine.flip_bit(SECOND, bit);
        match read(&machine, 1) {
            Err(error) => assert!(locates_damage(&error, SECOND, bit), "bit {bit}: {error:?}"),
            Ok((_, read)) => assert_eq!(read, records),
        }
        // Recovery clears the flipped bit, so new records can be appended over it.
        if let Ok(OpenStore { mut store, .. }) = try_open_leader(machine.disk(), options(Memory, 1))
        {
            let more = fill(&mut store, 2, 5);
            drop(store);
            let (_, read) = read(&machine, 1).expect("the flipped bit was cleared");
            assert_eq!(read[records.len() + 1..], more);
        }
    }
}

#[test]
fn lost_synced_block_is_reported_on_every_boot() {
    let (machine, _) = small_log(true);
    let mut bytes = machine.bytes(FIRST_SEGMENT).expect("the file exists");
    bytes[4096..].fill(0);
    machine.put(FIRST_SEGMENT, bytes);
    for boot in [1, 2] {
        let error = read(&clone_machine(&machine), boot).err();
        assert!(
            matches!(&error, Some(Error::Replay(ReplayError::Damaged { .. }))),
            "boot {boot}: {error:?}"
        );
    }
}

#[test]
fn started_segment_after_unsealed_segment_is_reported() {
    let (machine, _) = small_log(false);
    let mut first = machine.bytes(FIRST_SEGMENT).expect("the file exists");
    first[120..128].fill(0);
    machine.put(FIRST_SEGMENT, first);
    let mut second = machine.bytes(SECOND).expect("the file exists");
    second[128..].fill(0);
    machine.put(SECOND, second);
    let error = read(&machine, 1).err();
    assert_matches!(error, Some(Error::Replay(ReplayError::Damaged { .. })));
}

#[test]
fn every_truncation_is_reported() {
    let (machine, _) = small_log(true);
    for boot in [1, 2] {
        for file in [FIRST_SEGMENT, SECOND, "cluster"] {
            let intact = machine.bytes(file).expect("the file exists");
            for length in (0..intact.len()).step_by(if file == "cluster" { 1 } else { 61 }) {
                let machine = clone_machine(&machine);
                machine.put(file, intact[..length].to_vec());
                let error = read(&machine, boot).err();
                let reported = matches!(
                    error,
                    Some(
                        Error::Replay(ReplayError::Length { .. })
                            | Error::Open(OpenError::IdentityDamaged { .. })
                    )
                );
                assert!(reported, "{file} of {length} bytes: {error:?}");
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
            let Err(Error::Replay(ReplayError::Missing { file: named, .. })) = read(&machine, boot)
            else {
                panic!("the absence of {file} was not detected");
            };
            assert_eq!(named, std::path::Path::new("simulated:").join(file));
        }
    }
    let no_segments = clone_machine(&machine);
    no_segments.remove(FIRST_SEGMENT);
    no_segments.remove(SECOND);
    let error = read(&no_segments, 1).err();
    assert_matches!(error, Some(Error::Replay(ReplayError::Missing { .. })));
    machine.remove("cluster");
    let error = read(&machine, 1).err();
    assert_matches!(error, Some(Error::Open(OpenError::IdentityMissing { .. })));
}

#[test]
fn misplaced_segment_is_reported() {
    let (machine, _) = small_log(true);
    let second = machine.bytes(SECOND).expect("the file exists");
    let duplicated = clone_machine(&machine);
    duplicated.put(FIRST_SEGMENT, second.clone());
    assert_matches!(
        read(&duplicated, 1).err(),
        Some(Error::Replay(ReplayError::Foreign { .. }))
    );

    let foreign = Machine::new();
    let mut other = options(Memory, 1);
    other.cluster = plurix_wire::ClusterId([2; 16]);
    drop(try_open_leader(foreign.disk(), other));
    foreign.put(SECOND, second);
    let error = read(&foreign, 1).err();
    // Segment 1 is unsealed, so the foreign segment is found by the scan past the end of the WAL.
    assert_matches!(error, Some(Error::Replay(ReplayError::Foreign { .. })));
}

#[test]
fn newer_version_is_distinguished_from_damage() {
    let (machine, _) = small_log(true);
    let newer = clone_machine(&machine);
    let mut bytes = newer.bytes(SECOND).expect("the file exists");
    bytes[8] = NEWER as u8;
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..12]);
    hasher.update(&bytes[16..64]);
    let crc = hasher.finalize().to_le_bytes();
    bytes[12..16].copy_from_slice(&crc);
    newer.put(SECOND, bytes);
    let error = read(&newer, 1).err();
    assert_matches!(
        error,
        Some(Error::Replay(ReplayError::NewerVersion(NewerVersion {
            found: NEWER,
            ..
        })))
    );
    let mut bytes = machine.bytes("cluster").expect("the file exists");
    bytes[8] = NEWER as u8;
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..12]);
    hasher.update(&bytes[16..]);
    let crc = hasher.finalize().to_le_bytes();
    bytes[12..16].copy_from_slice(&crc);
    machine.put("cluster", bytes);
    let error = read(&machine, 1).err();
    assert_matches!(
        error,
        Some(Error::Open(OpenError::NewerVersion(NewerVersion {
            found: NEWER,
            ..
        })))
    );
}

#[test]
fn power_failure_during_repair_does_not_change_result() {
    for seed in 0..100 {
        let machine = Machine::new();
        let OpenStore { mut store, .. } = open_leader(&machine, Durable, 1);
        fill(&mut store, 8, 700);
        store.sync().expect("sync succeeds");
        fill(&mut store, 25, 700);
        drop(store);
        machine.power_cut(Granularity::Word, |_, offset| {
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
            machine.power_cut(Granularity::Word, |_, offset| {
                mix(!seed, offset).is_multiple_of(2)
            });
            let (_, after_crash) = read(&machine, 3).unwrap_or_else(|error| {
                panic!("seed {seed}, {steps_early} steps early: {error:?}")
            });
            assert_eq!(
                intact, after_crash,
                "seed {seed}, {steps_early} steps early"
            );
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
        let mut bytes = machine.bytes(file).expect("the file exists");
        let end = (offset + garbage.len()).min(bytes.len());
        bytes[offset..end].copy_from_slice(&garbage[..end - offset]);
        machine.put(file, bytes);
        if let Ok((_, read)) = read(&machine, 2 - u8::from(same_boot)) {
            prop_assert!(read.len() >= 11);
            prop_assert_eq!(&read[..], &records[..read.len()]);
        }
    }
}
