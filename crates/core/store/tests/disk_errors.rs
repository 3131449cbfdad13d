//! Tests with full disks, concurrent opens and directories that do not contain a store.
use std::time::Duration;

use plurix_store::simulated::Machine;
use plurix_store::{AppendError, LogSpace, OpenError, Store};
use plurix_wire::Durability::{Durable, Memory};

use crate::common::{
    self, Error, OpenStore, assert_matches, commit, fill, left_record, open_leader, options,
    replay, try_open_leader,
};

#[test]
fn full_disk_accepts_only_control_records_until_space_is_freed() {
    let machine = Machine::new();
    machine.set_free_bytes(Some(10_000));
    let OpenStore { mut store, .. } = open_leader(&machine, Durable, 1);
    let mut appended = 1;
    let rejected = loop {
        store.maintain(Duration::ZERO);
        let record = commit(store.last(), 300, 1);
        if record.encoded_bytes() as u64 > store.commit_capacity() {
            break record;
        }
        store.append(&record).expect("enough space is available");
        appended += 1;
    };
    assert!(matches!(
        store.maintain(Duration::ZERO),
        LogSpace::DiskFull(_)
    ));
    for _ in 0..5 {
        store
            .append(&left_record(store.last()))
            .expect("control records fit into the reserve");
        appended += 1;
    }
    store.sync().expect("accepted records can be synced");

    machine.set_free_bytes(Some(100_000));
    store.maintain(Duration::from_millis(999));
    store.maintain(Duration::from_millis(999));
    assert!(
        matches!(store.space(), LogSpace::DiskFull(_)),
        "allocation is retried only after a second"
    );
    store.maintain(Duration::from_secs(1));
    assert_matches!(store.maintain(Duration::from_secs(1)), LogSpace::Available);
    assert!(rejected.encoded_bytes() as u64 <= store.commit_capacity());
    store.append(&rejected).expect("enough space is available");
    drop(store);
    machine.kill();
    assert_eq!(
        open_leader(&machine, Durable, 1).records.len(),
        appended + 1
    );
}

#[test]
fn log_stays_readable_after_restart_on_full_disk() {
    let machine = Machine::new();
    machine.set_free_bytes(Some(10_000));
    let OpenStore { mut store, .. } = open_leader(&machine, Memory, 1);
    while store.control_capacity() >= 56 {
        store
            .append(&left_record(store.last()))
            .expect("enough space is available");
    }
    assert_matches!(
        common::close_clean(store),
        Err(AppendError::NoSpace { .. }) | Ok(())
    );
    machine.kill();
    let mut store =
        Store::create_or_open(machine.disk(), options(Memory, 1)).expect("open succeeds");
    let (_, before) = replay(&mut store).expect("the log stays readable");
    assert_matches!(
        common::start_term(&mut store, None),
        Err(AppendError::NoSpace { .. })
    );
    drop(store);
    machine.set_free_bytes(None);
    assert_eq!(open_leader(&machine, Memory, 1).records, before);
}

#[test]
fn failed_identity_write_leaves_term_unchanged() {
    let machine = Machine::new();
    let first = open_leader(&machine, Memory, 1).store.last().term;
    machine.kill();
    let mut store =
        Store::create_or_open(machine.disk(), options(Memory, 1)).expect("open succeeds");
    replay(&mut store).expect("replay succeeds");
    machine.fail_writes(true);
    assert_matches!(
        common::start_term(&mut store, None),
        Err(AppendError::Identity(_))
    );
    machine.fail_writes(false);
    common::start_term(&mut store, None).expect("a retry succeeds");
    assert_eq!(store.last().term, first.next());
}

#[test]
fn slow_segment_creation_does_not_block() {
    let machine = Machine::new();
    machine.set_create_polls(1000);
    let OpenStore { mut store, .. } = open_leader(&machine, Durable, 1);
    while store.commit_capacity() >= 400 {
        store
            .append(&commit(store.last(), 300, 1))
            .expect("enough space is available");
        store.maintain(Duration::ZERO);
    }
    assert!(matches!(store.space(), LogSpace::Preparing));
    (0..1000).for_each(|_| drop(store.maintain(Duration::ZERO).clone()));
    assert!(matches!(store.space(), LogSpace::Available));
    fill(&mut store, 1, 2000);
}

#[test]
fn open_fails_without_space_for_first_segment() {
    let machine = Machine::new();
    machine.set_free_bytes(Some(4000));
    let error = try_open_leader(machine.disk(), options(Memory, 1)).err();
    assert_matches!(error, Some(Error::Open(OpenError::NoSpace { .. })));
    machine.set_free_bytes(None);
    assert!(
        open_leader(&machine, Memory, 1).records.is_empty(),
        "a retry succeeds"
    );
}

#[test]
fn second_open_fails_while_locked() {
    let machine = Machine::new();
    let first = open_leader(&machine, Memory, 1);
    let second = try_open_leader(machine.disk(), options(Memory, 1)).err();
    assert_matches!(
        second,
        Some(Error::Open(OpenError::Locked { pid: Some(0), .. }))
    );
    drop(first);
    open_leader(&machine, Memory, 1);
}

#[test]
fn unrelated_directory_is_not_modified() {
    let machine = Machine::new();
    machine.put("holiday.jpg", vec![1]);
    let error = try_open_leader(machine.disk(), options(Memory, 1)).err();
    assert_matches!(error, Some(Error::Open(OpenError::Foreign { .. })));
    assert_eq!(machine.names(), ["holiday.jpg"]);
}

#[test]
fn heap_size_and_cluster_id_are_fixed_at_creation() {
    let machine = Machine::new();
    let cluster = open_leader(&machine, Memory, 1).store.cluster();
    machine.kill();
    let mut other = options(Memory, 1);
    other.heap_bytes *= 2;
    let error = try_open_leader(machine.disk(), other.clone()).err();
    assert_matches!(error, Some(Error::Open(OpenError::HeapSizeMismatch { .. })));
    other.heap_bytes /= 2;
    other.cluster = plurix_wire::ClusterId([9; 16]);
    assert_eq!(
        try_open_leader(machine.disk(), other)
            .expect("open succeeds")
            .store
            .cluster(),
        cluster
    );
}

#[test]
fn segments_must_hold_the_largest_commit() {
    for segment_bytes in [0, 4096, 8191, 1 << 31] {
        let options = plurix_store::Options {
            segment_bytes,
            commit_bytes_max: 4096,
            ..options(Memory, 1)
        };
        let error = try_open_leader(Machine::new().disk(), options).err();
        assert!(
            matches!(
                error,
                Some(Error::Open(OpenError::InvalidSegmentSize { .. }))
            ),
            "{segment_bytes}: {error:?}"
        );
    }
}

#[test]
fn apply_error_reports_record_offset() {
    let machine = Machine::new();
    drop(open_leader(&machine, Memory, 1));
    let mut store =
        Store::create_or_open(machine.disk(), options(Memory, 1)).expect("open succeeds");
    let error = store.replay(|_| Err("page beyond the heap")).err();
    assert_matches!(
        error,
        Some(plurix_store::ReplayError::Apply { offset: 128, .. })
    );
}

#[test]
#[should_panic(expected = "must check the log capacity")]
fn append_beyond_capacity_panics() {
    let OpenStore { mut store, .. } = open_leader(&Machine::new(), Memory, 1);
    (0..100).for_each(|_| {
        store
            .append(&commit(store.last(), 500, 1))
            .expect("the log has not failed")
    });
}

#[test]
#[should_panic(expected = "the commit number is not consecutive")]
fn gap_in_commit_numbers_panics() {
    let OpenStore { mut store, .. } = open_leader(&Machine::new(), Memory, 1);
    let mut record = commit(store.last(), 5, 1);
    record.stamp.number.0 += 1;
    drop(store.append(&record));
}
