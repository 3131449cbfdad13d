//! Tests of which records a WAL sync covers, and of the store's behavior after a failed sync.

use plurix_store::AppendError;
use plurix_store::simulated::Machine;
use plurix_wire::Durability::{Durable, Memory};

use crate::common::{
    assert_fails, assert_matches, commit, fill, leader_store, lose_unsynced, open_leader, options,
    try_open_leader,
};

#[test]
fn failed_sync_fails_store_until_restart() {
    let machine = Machine::new();
    let mut store = leader_store(&machine, Durable, 1);
    let records = fill(&mut store, 2, 10);
    machine.fail_syncs(true);
    assert_matches!(store.sync(), Err(AppendError::Failed(_)));
    machine.fail_syncs(false);
    // The failure is permanent.
    assert_matches!(store.sync(), Err(AppendError::Failed(_)));
    let record = commit(store.last(), 1, 1);
    assert_matches!(store.append(&record), Err(AppendError::Failed(_)));
    assert_eq!(store.last(), records[1].stamp);
    drop(store);
    // The store works again after a restart.
    assert_eq!(open_leader(&machine, Durable, 1).records.len(), 3);
}

#[test]
fn restart_rewrites_data_left_cached_by_failed_sync() {
    for (durability, in_background) in [(Durable, false), (Memory, false), (Memory, true)] {
        let machine = Machine::new();
        let mut store = leader_store(&machine, durability, 1);
        let before = fill(&mut store, 30, 500).len();
        machine.fail_syncs(true);
        assert_matches!(store.sync(), Err(AppendError::Failed(_)));
        machine.fail_syncs(false);
        drop(store);

        let mut store = leader_store(&machine, durability, 1);
        if in_background {
            store.start_sync().unwrap();
            let synced = store.poll_sync().expect("the sync has completed");
            assert_eq!(synced.unwrap().0, before as u64);
        } else if durability == Memory {
            store.sync().unwrap();
        }
        drop(store);
        lose_unsynced(&machine);
        let found = open_leader(&machine, durability, 2).records;
        assert!(found.len() > before, "{} of {before}", found.len());
    }
}

#[test]
fn background_sync_covers_records_appended_before_it() {
    let machine = Machine::new();
    machine.set_sync_polls(2);
    let mut store = leader_store(&machine, Memory, 1);
    let before = fill(&mut store, 20, 500).len();
    store.start_sync().unwrap();
    fill(&mut store, 3, 500);
    assert!(store.poll_sync().is_none() && store.poll_sync().is_none());
    assert_eq!(store.synced().0, 0);
    let synced = store.poll_sync().expect("the sync has completed");
    assert_eq!(synced.unwrap().0, before as u64);
    assert!(store.poll_sync().is_none(), "the result is returned once");
    drop(store);
    lose_unsynced(&machine);
    let records = open_leader(&machine, Memory, 2).records;
    assert_eq!(records.len(), before + 1, "commits and a term record");
}

#[test]
fn sync_requested_during_another_is_queued() {
    let machine = Machine::new();
    machine.set_sync_polls(1);
    let mut store = leader_store(&machine, Memory, 1);
    for _ in 0..3 {
        fill(&mut store, 1, 10);
        store.start_sync().unwrap();
    }
    let outcomes = (0..10).filter_map(|_| store.poll_sync());
    let outcomes: Vec<_> = outcomes.map(|synced| synced.unwrap().0).collect();
    assert_eq!(outcomes, [1, 3]);
}

#[test]
fn failed_background_sync_fails_store() {
    let machine = Machine::new();
    machine.set_sync_polls(1);
    let mut store = leader_store(&machine, Memory, 1);
    fill(&mut store, 2, 10);
    machine.fail_syncs(true);
    store.start_sync().unwrap();
    assert!(store.poll_sync().is_none());
    assert_matches!(store.poll_sync(), Some(Err(AppendError::Failed(_))));
    machine.fail_syncs(false);
    assert_matches!(store.sync(), Err(AppendError::Failed(_)));
    assert_matches!(store.start_sync(), Err(AppendError::Failed(_)));
    assert_eq!(store.synced().0, 0);
}

#[test]
fn sync_waits_for_background_sync_and_shares_its_result() {
    let machine = Machine::new();
    machine.set_sync_polls(1000);
    let mut store = leader_store(&machine, Memory, 1);
    fill(&mut store, 2, 10);
    store.start_sync().unwrap();
    fill(&mut store, 2, 10);
    assert_eq!(store.sync().unwrap().0, 4);
    let ended = store.poll_sync().expect("sync() waited for this sync");
    assert_eq!(ended.unwrap().0, 4, "the synced commit never decreases");
    store.start_sync().unwrap();
    machine.fail_syncs(true);
    assert_matches!(store.sync(), Err(AppendError::Failed(_)));
    assert_matches!(store.poll_sync(), Some(Err(AppendError::Failed(_))));
}

#[test]
fn durable_mode_syncs_records_cached_by_memory_mode() {
    let machine = Machine::new();
    let before = fill(&mut leader_store(&machine, Memory, 1), 30, 500);
    machine.kill();
    let mut second = open_leader(&machine, Durable, 1);
    assert_eq!(second.records.len(), before.len() + 1);
    drop(second.store.sync());
    lose_unsynced(&machine);
    let records = open_leader(&machine, Durable, 2).records;
    assert_eq!(records.len(), before.len() + 2);
}

#[test]
fn killed_process_gets_errors() {
    let machine = Machine::new();
    let mut store = leader_store(&machine, Durable, 1);
    machine.kill();
    assert_matches!(store.sync(), Err(AppendError::Failed(_)));
    machine.kill_after(0);
    let opened = try_open_leader(machine.disk(), options(Durable, 1));
    assert_fails(opened, "cannot lock");
}
