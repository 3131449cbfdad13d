//! Injects kills and power failures at every operation. Afterwards the WAL must contain all durable
//! records in append order, and no record that was never appended.

use std::time::Duration;

use plurix_store::simulated::{Granularity, Machine};
use plurix_wire::Durability::{self, Durable, Memory};
use plurix_wire::Generation;
use plurix_wire::wal_record::{Body, Record};

use crate::common::{
    self, OpenStore, commit, control, fill, leader_store, left_record, lose_unsynced, mix,
    open_leader, open_store, options, try_open_leader,
};

/// Progress of a run up to the crash.
#[derive(Default)]
struct RunResult {
    /// Every record passed to the store. The last append may not have completed.
    records: Vec<Record>,
    /// Number of records whose append completed.
    appended: usize,
    /// Number of records known to be durable.
    durable: usize,
}

/// Opens a store, writes more than three segments with occasional syncs, and shuts down cleanly.
fn run(machine: &Machine, durability: Durability) -> RunResult {
    let mut result = RunResult::default();
    let Ok(OpenStore { mut store, .. }) = try_open_leader(machine.disk(), options(durability, 1))
    else {
        return result;
    };
    machine.set_sync_polls(2);
    let mut sync_covers = None;
    result.records.push(control(store.last(), Body::Term));
    result.appended = usize::from(!machine.is_killed());
    for round in 0..40_u8 {
        store.maintain(Duration::ZERO);
        let record = match round % 5 {
            0 => left_record(store.last()),
            _ => commit(store.last(), 100 + usize::from(round) * 16, round + 1),
        };
        result.records.push(record.clone());
        if store.control_capacity() < record.encoded_bytes() as u64 {
            assert!(machine.is_killed(), "the log is full without a kill");
            return result;
        }
        store.append(&record).unwrap();
        if machine.is_killed() {
            return result;
        }
        result.appended = result.records.len();
        if round % 5 == 3 {
            sync_covers = match store.start_sync() {
                Ok(()) => sync_covers.or(Some(result.appended)),
                Err(_) => return result,
            };
        }
        match store.poll_sync() {
            Some(Ok(_)) => result.durable = result.durable.max(sync_covers.take().unwrap()),
            Some(Err(_)) => return result,
            None => {}
        }
        if round % 13 == 12 {
            match store.sync() {
                Ok(_) => result.durable = result.records.len(),
                Err(_) => return result,
            }
        }
    }
    let shutdown = control(store.last(), Body::CleanShutdown);
    result.records.push(shutdown);
    if common::close_clean(store).is_ok() {
        (result.appended, result.durable) = (result.records.len(), result.records.len());
    }
    result
}

fn total_steps(durability: Durability) -> u64 {
    let machine = Machine::new();
    let result = run(&machine, durability);
    assert_eq!(result.durable, 42);
    assert!(machine.names().len() > 3, "the run spans several segments");
    machine.steps()
}

#[test]
fn kill_at_any_step_loses_no_records() {
    for durability in [Memory, Durable] {
        for step in 0..total_steps(durability) {
            let machine = Machine::new();
            machine.kill_after(step);
            let result = run(&machine, durability);
            machine.kill();
            let leader = open_leader(&machine, durability, 1);
            let (recovered, records) = (leader.recovered, leader.records);
            let (count, expected) = (records.len(), result.appended..=result.appended + 1);
            assert!(expected.contains(&count), "step {step}: {count}");
            // If the kill preceded the first record, the term record may or may not exist.
            if !result.records.is_empty() {
                assert_eq!(records, result.records[..count], "step {step}");
            }
            assert!(recovered.torn.is_none() && recovered.new_generation.is_none());
        }
    }
}

#[test]
fn power_failure_at_any_step_preserves_synced_records() {
    for (durability, granularity) in [
        (Memory, Granularity::Word),
        (Durable, Granularity::Word),
        (Durable, Granularity::Block),
    ] {
        let mut torn = 0;
        for step in 0..total_steps(durability) {
            let machine = Machine::new();
            machine.kill_after(step);
            let result = run(&machine, durability);
            machine.power_failure(granularity, |_, offset| mix(step, offset).is_multiple_of(2));
            let leader = open_leader(&machine, durability, 2);
            let (count, recovered) = (leader.records.len(), leader.recovered);
            assert!(count >= result.durable, "step {step}: {recovered:?}");
            if !result.records.is_empty() {
                assert!(result.records.starts_with(&leader.records), "step {step}");
            }
            let lost = count < result.appended;
            match durability {
                Memory if lost => assert!(recovered.new_generation.is_some(), "step {step}"),
                Memory => {}
                Durable => assert_eq!(recovered.new_generation, None, "step {step}"),
            }
            torn += usize::from(recovered.torn.is_some());
        }
        assert!(torn > 10, "only {torn} power failures left a torn tail");
    }
}

#[test]
fn lost_generation_is_not_reused() {
    let machine = Machine::new();
    fill(&mut leader_store(&machine, Memory, 1), 3, 10);
    lose_unsynced(&machine);
    // The second leader crashes between its term record and its generation record.
    let mut store = open_store(&machine, Memory, 2);
    let (recovered, _) = common::replay(&mut store).unwrap();
    assert_eq!(recovered.new_generation, Some(Generation(1)));
    common::start_term(&mut store, None).expect("the term starts");
    drop(store);
    machine.kill();
    let pending = |boot| open_leader(&machine, Memory, boot).recovered.new_generation;
    // Without a reboot, no further records are lost, so recovery proposes generation 1 again.
    assert_eq!(pending(2), Some(Generation(1)));
    lose_unsynced(&machine);
    // The previous call started generation 1, so it must not be reused after the power failure.
    assert_eq!(pending(3), Some(Generation(2)));
}

#[test]
fn clean_shutdown_record_does_not_cover_later_term() {
    let machine = Machine::new();
    let mut first = open_leader(&machine, Memory, 1);
    fill(&mut first.store, 3, 10);
    common::close_clean(first.store).unwrap();
    lose_unsynced(&machine);
    let second = open_leader(&machine, Memory, 2);
    assert!(second.recovered.ended_clean && second.recovered.new_generation.is_none());
    assert_eq!(second.records.len(), 5);
    drop(second);
    // All records of the second term are lost, so the WAL ends with the first term's clean-shutdown
    // record.
    lose_unsynced(&machine);
    let third = open_leader(&machine, Memory, 3);
    assert!(!third.recovered.ended_clean);
    assert_eq!(third.recovered.new_generation, Some(Generation(1)));
}
