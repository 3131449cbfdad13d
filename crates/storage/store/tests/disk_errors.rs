//! Tests with full disks, concurrent opens and directories that do not contain a store.
use std::time::Duration;

use plurix_store::simulated::Machine;
use plurix_store::{AppendError, LogSpace, Options};
use plurix_wire::Durability::{Durable, Memory};

use crate::common::{
    self, assert_fails, assert_matches, commit, fill, leader_store, left_record, open_leader,
    open_store, options, replay, try_open_leader,
};

#[test]
fn full_disk_accepts_only_control_records_until_space_is_freed() {
    let machine = Machine::new();
    machine.set_free_bytes(Some(10_000));
    let mut store = leader_store(&machine, Durable, 1);
    let mut appended = 1;
    let rejected = loop {
        store.maintain(Duration::ZERO);
        let record = commit(store.last(), 300, 1);
        if record.encoded_bytes() as u64 > store.commit_capacity() {
            break record;
        }
        store.append(&record).unwrap();
        appended += 1;
    };
    assert_matches!(store.maintain(Duration::ZERO), LogSpace::DiskFull(_));
    for _ in 0..5 {
        // Control records fit into the reserve.
        store.append(&left_record(store.last())).unwrap();
        appended += 1;
    }
    store.sync().expect("accepted records can be synced");

    machine.set_free_bytes(Some(100_000));
    store.maintain(Duration::from_millis(999));
    store.maintain(Duration::from_millis(999));
    // Allocation is retried only after a second.
    assert_matches!(store.space(), LogSpace::DiskFull(_));
    store.maintain(Duration::from_secs(1));
    assert_matches!(store.maintain(Duration::from_secs(1)), LogSpace::Available);
    assert!(rejected.encoded_bytes() as u64 <= store.commit_capacity());
    store.append(&rejected).unwrap();
    drop(store);
    machine.kill();
    let records = open_leader(&machine, Durable, 1).records;
    assert_eq!(records.len(), appended + 1);
}

#[test]
fn log_stays_readable_after_restart_on_full_disk() {
    let machine = Machine::new();
    machine.set_free_bytes(Some(10_000));
    let mut store = leader_store(&machine, Memory, 1);
    while store.control_capacity() >= 56 {
        store.append(&left_record(store.last())).unwrap();
    }
    let closed = common::close_clean(store);
    assert_matches!(closed, Err(AppendError::NoSpace { .. }) | Ok(()));
    machine.kill();
    let mut store = open_store(&machine, Memory, 1);
    let (_, before) = replay(&mut store).expect("the log stays readable");
    let started = common::start_term(&mut store, None);
    assert_matches!(started, Err(AppendError::NoSpace { .. }));
    drop(store);
    machine.set_free_bytes(None);
    assert_eq!(open_leader(&machine, Memory, 1).records, before);
}

#[test]
fn failed_identity_write_leaves_term_unchanged() {
    let machine = Machine::new();
    let first = leader_store(&machine, Memory, 1).last().term;
    machine.kill();
    let mut store = open_store(&machine, Memory, 1);
    replay(&mut store).unwrap();
    machine.fail_writes(true);
    let started = common::start_term(&mut store, None);
    assert_matches!(started, Err(AppendError::Identity(_)));
    machine.fail_writes(false);
    common::start_term(&mut store, None).expect("a retry succeeds");
    assert_eq!(store.last().term, first.next());
}

#[test]
fn slow_segment_creation_does_not_block() {
    let machine = Machine::new();
    machine.set_create_polls(1000);
    let mut store = leader_store(&machine, Durable, 1);
    while store.commit_capacity() >= 400 {
        store.append(&commit(store.last(), 300, 1)).unwrap();
        store.maintain(Duration::ZERO);
    }
    assert_matches!(store.space(), LogSpace::Preparing);
    (0..1000).for_each(|_| drop(store.maintain(Duration::ZERO).clone()));
    assert_matches!(store.space(), LogSpace::Available);
    fill(&mut store, 1, 2000);
}

#[test]
fn open_fails_without_space_for_first_segment() {
    let machine = Machine::new();
    machine.set_free_bytes(Some(4000));
    let opened = try_open_leader(machine.disk(), options(Memory, 1));
    assert_fails(opened, "not enough space for the 8192 bytes");
    machine.set_free_bytes(None);
    assert_eq!(open_leader(&machine, Memory, 1).records, []);
}

#[test]
fn second_open_fails_while_locked() {
    let machine = Machine::new();
    let first = open_leader(&machine, Memory, 1);
    let opened = try_open_leader(machine.disk(), options(Memory, 1));
    assert_fails(opened, "in use by process 0");
    drop(first);
    open_leader(&machine, Memory, 1);
}

#[test]
fn unrelated_directory_is_not_modified() {
    let machine = Machine::new();
    machine.put("holiday.jpg", vec![1]);
    let opened = try_open_leader(machine.disk(), options(Memory, 1));
    assert_fails(opened, "which Plurix has not written");
    assert_eq!(machine.names(), ["holiday.jpg"]);
}

#[test]
fn incomplete_copy_is_named_and_not_modified() {
    for name in ["manifest.1", "plurix-control"] {
        let machine = Machine::new();
        machine.put(name, vec![1]);
        let opened = try_open_leader(machine.disk(), options(Memory, 1));
        assert_fails(opened, "incomplete copy of a job's directory");
        assert_eq!(machine.names(), [name]);
    }
}

#[test]
fn heap_size_and_cluster_id_are_fixed_at_creation() {
    let machine = Machine::new();
    let cluster = leader_store(&machine, Memory, 1).cluster();
    machine.kill();
    let mut other = options(Memory, 1);
    other.heap_bytes *= 2;
    let opened = try_open_leader(machine.disk(), other.clone());
    assert_fails(opened, "set the heap size to 1048576");
    other.heap_bytes /= 2;
    other.cluster = plurix_wire::ClusterId([9; 16]);
    let reopened = try_open_leader(machine.disk(), other).unwrap();
    assert_eq!(reopened.store.cluster(), cluster);
}

#[test]
fn segments_must_hold_the_largest_commit() {
    for segment_bytes in [0, 4096, 8191, 1 << 31] {
        let options = Options {
            segment_bytes,
            commit_bytes_max: 4096,
            ..options(Memory, 1)
        };
        let opened = try_open_leader(Machine::new().disk(), options);
        assert_fails(opened, "invalid segment_bytes");
    }
}

#[test]
fn apply_error_reports_record_offset() {
    let machine = Machine::new();
    drop(open_leader(&machine, Memory, 1));
    let mut store = open_store(&machine, Memory, 1);
    let replayed = store.replay(|_| Err("page beyond the heap"));
    assert_fails(replayed, "at byte 128 cannot be applied: page beyond");
}

#[test]
#[should_panic(expected = "must check the log capacity")]
fn append_beyond_capacity_panics() {
    let mut store = leader_store(&Machine::new(), Memory, 1);
    for _ in 0..100 {
        store.append(&commit(store.last(), 500, 1)).unwrap();
    }
}

#[test]
#[should_panic(expected = "the commit number is not consecutive")]
fn gap_in_commit_numbers_panics() {
    let mut store = leader_store(&Machine::new(), Memory, 1);
    let mut record = commit(store.last(), 5, 1);
    record.stamp.number.0 += 1;
    drop(store.append(&record));
}
