//! Injects kills and power failures at every operation and in random combinations. Afterwards the
//! WAL must contain all durable records in append order, and no record that was never appended.
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use plurix_store::simulated::{Granularity, Machine, SimulatedDisk};
use plurix_store::{AppendError, Store};
use plurix_wire::Durability::{self, Durable, Memory};
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{Generation, WriteSet};
use proptest::prelude::*;

use crate::common::{
    self, Error, OpenStore, assert_matches, commit, control, fill, left_record, mix, open_leader,
    options, try_open_leader,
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
            assert!(
                machine.is_killed(),
                "the log is full although the process was not killed"
            );
            return result;
        }
        store.append(&record).expect("append succeeds");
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
            Some(Ok(_)) => {
                result.durable = result
                    .durable
                    .max(sync_covers.take().expect("a sync was started"))
            }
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
    result
        .records
        .push(control(store.last(), Body::CleanShutdown));
    if common::close_clean(store).is_ok() {
        (result.appended, result.durable) = (result.records.len(), result.records.len());
    }
    result
}

fn total_steps(durability: Durability) -> u64 {
    let machine = Machine::new();
    let result = run(&machine, durability);
    assert_eq!(result.durable, 42);
    assert!(
        machine.names().len() > 3,
        "the run spans segments: {:?}",
        machine.names()
    );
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
            let OpenStore {
                recovered, records, ..
            } = open_leader(&machine, durability, 1);
            let count = records.len();
            assert!(
                (result.appended..=result.appended + 1).contains(&count),
                "step {step}: {count}"
            );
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
            machine.power_cut(granularity, |_, offset| mix(step, offset).is_multiple_of(2));
            let OpenStore {
                recovered, records, ..
            } = open_leader(&machine, durability, 2);
            assert!(
                records.len() >= result.durable,
                "step {step}: {recovered:?}"
            );
            if !result.records.is_empty() {
                assert!(
                    records.len() <= result.records.len(),
                    "step {step}: {recovered:?}"
                );
                assert_eq!(records, result.records[..records.len()], "step {step}");
            }
            let lost = records.len() < result.appended;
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

/// An operation on, or a failure of, a page server.
#[derive(Debug, Clone)]
enum Event {
    Commit(usize),
    Left,
    Sync,
    StartSync,
    PollSync,
    Maintain,
    /// A sync fails and the process exits.
    FailSync,
    Kill,
    CloseClean,
    /// A power failure. A second one interrupts recovery after `again_after` operations, if set.
    PowerCut {
        granularity: Granularity,
        seed: u64,
        again_after: Option<u64>,
        /// Whether syncs fail during the first recovery.
        fails: bool,
    },
}

fn event() -> impl Strategy<Value = Event> {
    let granularity = prop_oneof![Just(Granularity::Block), Just(Granularity::Word)];
    let again_after = proptest::option::of(0..12_u64);
    let power_cut = (granularity, any::<u64>(), again_after, any::<bool>()).prop_map(
        |(granularity, seed, again_after, fails)| Event::PowerCut {
            granularity,
            seed,
            again_after,
            fails,
        },
    );
    prop_oneof![
        12 => (1..1500_usize).prop_map(Event::Commit),
        2 => Just(Event::Left),
        4 => Just(Event::Sync),
        4 => Just(Event::StartSync),
        8 => Just(Event::PollSync),
        6 => Just(Event::Maintain),
        1 => Just(Event::FailSync),
        1 => Just(Event::Kill),
        1 => Just(Event::CloseClean),
        2 => power_cut,
    ]
}

/// Reference model of a store.
struct Model {
    machine: Machine,
    durability: Durability,
    boot: u8,
    store: Option<Store<SimulatedDisk>>,
    records: Vec<Record>,
    durable: usize,
    /// Number of records covered by the running background sync and by the queued one.
    syncing: VecDeque<usize>,
    /// The write set of every acknowledged commit, by generation and commit number.
    acknowledged: BTreeMap<(Generation, u64), WriteSet>,
}

impl Model {
    fn new(durability: Durability) -> Self {
        let mut model = Self {
            machine: Machine::new(),
            durability,
            boot: 1,
            store: None,
            records: Vec::new(),
            durable: 0,
            syncing: VecDeque::new(),
            acknowledged: BTreeMap::new(),
        };
        model.reopen(true);
        model
    }

    fn step(&mut self, event: &Event) {
        let store = self.store.as_mut().expect("reopened after each crash");
        match *event {
            Event::Commit(length) => {
                let record = commit(store.last(), length, self.records.len() as u8);
                if record.encoded_bytes() as u64 <= store.commit_capacity() {
                    self.append(record);
                }
            }
            Event::Left => {
                let record = left_record(store.last());
                self.append(record);
            }
            Event::Sync => {
                assert_eq!(store.sync().expect("sync succeeds"), store.last().number);
                self.durable = self.records.len();
                self.acknowledge_all();
            }
            Event::StartSync => {
                store.start_sync().expect("sync succeeds");
                self.syncing.truncate(1);
                self.syncing.push_back(self.records.len());
            }
            Event::PollSync => self.poll_sync(),
            Event::Maintain => drop(store.maintain(Duration::ZERO).clone()),
            Event::FailSync => {
                self.machine.fail_syncs(true);
                store.sync().expect_err("sync fails");
                self.machine.fail_syncs(false);
                self.kill();
            }
            Event::Kill => self.kill(),
            Event::CloseClean => {
                let stamp = store.last();
                let store = self.store.take().expect("the store is open");
                common::close_clean(store).expect("sync succeeds");
                self.records.push(control(stamp, Body::CleanShutdown));
                self.durable = self.records.len();
                self.acknowledge_all();
                self.boot += 1;
                self.reopen(true);
            }
            Event::PowerCut {
                granularity,
                seed,
                again_after,
                fails,
            } => {
                self.power_cut(granularity, seed);
                if fails {
                    self.machine.fail_syncs(true);
                    drop(self.open());
                    self.machine.fail_syncs(false);
                    self.machine.kill();
                }
                if let Some(steps) = again_after {
                    self.machine.kill_after(steps);
                    drop(self.open());
                    self.power_cut(granularity, !seed);
                }
                self.reopen(false);
            }
        }
    }

    fn poll_sync(&mut self) {
        let store = self.store.as_mut().expect("the store is open");
        if let Some(synced) = store.poll_sync() {
            assert_eq!(synced.expect("sync succeeds"), store.synced());
            let covered = self.syncing.pop_front().expect("a sync was started");
            self.durable = self.durable.max(covered);
            // The queued sync starts now, so it also covers the records appended in the meantime.
            let expect_all = self.records.len();
            self.syncing.iter_mut().for_each(|next| *next = expect_all);
            self.acknowledge_through(self.durable);
        }
    }

    fn kill(&mut self) {
        self.store = None;
        self.machine.kill();
        self.reopen(true);
    }

    fn append(&mut self, record: Record) {
        let store = self.store.as_mut().expect("the store is open");
        store.append(&record).expect("enough space is available");
        self.records.push(record);
        if self.durability == Memory {
            self.acknowledge_all();
        }
    }

    fn power_cut(&mut self, granularity: Granularity, seed: u64) {
        self.store = None;
        self.machine
            .power_cut(granularity, |_, offset| mix(seed, offset).is_multiple_of(3));
        self.boot += 1;
    }

    fn acknowledge_all(&mut self) {
        self.acknowledge_through(self.records.len());
    }

    /// Marks the commits among the first `count` records as acknowledged, and checks that no commit
    /// number is reused.
    fn acknowledge_through(&mut self, count: usize) {
        for record in &self.records[..count] {
            if let Body::Commit { writes, .. } = &record.body {
                let key = (record.stamp.generation, record.stamp.number.0);
                let before = self.acknowledged.insert(key, writes.clone());
                assert!(
                    before.is_none_or(|before| before == *writes),
                    "{key:?} was acknowledged with two different write sets"
                );
            }
        }
    }

    fn open(&self) -> Result<OpenStore<SimulatedDisk>, Error> {
        try_open_leader(self.machine.disk(), options(self.durability, self.boot))
    }

    /// Reopens the store and compares it with the model. If `expect_all` is set, no record may be
    /// lost.
    fn reopen(&mut self, expect_all: bool) {
        self.syncing.clear();
        let leader = self.open().unwrap_or_else(|error| panic!("{error:?}"));
        let durable = if expect_all {
            self.records.len()
        } else {
            self.durable
        };
        // An interrupted recovery may have appended its own term and generation records.
        let matching = leader
            .records
            .iter()
            .zip(&self.records)
            .take_while(|(a, b)| a == b)
            .count();
        assert!(
            matching >= durable,
            "{matching} of {durable}: {:?}",
            leader.recovered
        );
        assert!(
            leader.records[matching..]
                .iter()
                .all(|r| matches!(r.body, Body::Term | Body::Generation)),
            "replay returned a record that was never appended"
        );
        assert!(self.durability == Memory || leader.recovered.new_generation.is_none());
        assert!(!expect_all || leader.recovered.torn.is_none());
        self.records = leader.records;
        let generation = leader.recovered.last.generation;
        let term_stamp = plurix_wire::wal_record::Stamp {
            generation,
            ..leader.store.last()
        };
        self.records.push(control(term_stamp, Body::Term));
        if leader.recovered.new_generation.is_some() {
            self.records
                .push(control(leader.store.last(), Body::Generation));
        }
        self.durable = match (self.durability, leader.recovered.new_generation) {
            (Durable, _) => self.records.len() - 1,
            (Memory, Some(_)) => self.records.len(),
            (Memory, None) => self.durable,
        };
        self.store = Some(leader.store);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn durability_holds_for_random_event_sequences(
        is_durable: bool,
        sync_polls in 0..3_u32,
        events in proptest::collection::vec(event(), 1..60),
    ) {
        let mut model = Model::new(if is_durable { Durable } else { Memory });
        model.machine.set_sync_polls(sync_polls);
        for event in &events {
            model.step(event);
        }
    }
}

#[test]
fn lost_generation_is_not_reused() {
    let machine = Machine::new();
    fill(&mut open_leader(&machine, Memory, 1).store, 3, 10);
    machine.power_cut(Granularity::Word, |_, _| false);
    // The second leader crashes between its term record and its generation record.
    let mut store =
        Store::create_or_open(machine.disk(), options(Memory, 2)).expect("open succeeds");
    let (recovered, _) = common::replay(&mut store).expect("replay succeeds");
    assert_eq!(recovered.new_generation, Some(Generation(1)));
    common::start_term(&mut store, None).expect("the term starts");
    drop(store);
    machine.kill();
    let pending_generation = |leader: OpenStore<SimulatedDisk>| leader.recovered.new_generation;
    // Generation 1 is still pending on the same boot.
    assert_eq!(
        pending_generation(open_leader(&machine, Memory, 2)),
        Some(Generation(1))
    );
    machine.power_cut(Granularity::Word, |_, _| false);
    // Generation 1 was started, so it must not be reused.
    assert_eq!(
        pending_generation(open_leader(&machine, Memory, 3)),
        Some(Generation(2))
    );
}

#[test]
fn clean_shutdown_record_does_not_cover_later_term() {
    let machine = Machine::new();
    let mut first = open_leader(&machine, Memory, 1);
    fill(&mut first.store, 3, 10);
    common::close_clean(first.store).expect("close succeeds");
    machine.power_cut(Granularity::Word, |_, _| false);
    let second = open_leader(&machine, Memory, 2);
    assert!(second.recovered.ended_clean && second.recovered.new_generation.is_none());
    assert_eq!(second.records.len(), 5);
    drop(second);
    // All records of the second term are lost, so the WAL ends with the first term's clean-shutdown
    // record.
    machine.power_cut(Granularity::Word, |_, _| false);
    let third = open_leader(&machine, Memory, 3);
    assert!(!third.recovered.ended_clean);
    assert_eq!(third.recovered.new_generation, Some(Generation(1)));
}

#[test]
fn failed_sync_fails_store_until_restart() {
    let machine = Machine::new();
    let OpenStore { mut store, .. } = open_leader(&machine, Durable, 1);
    let records = fill(&mut store, 2, 10);
    machine.fail_syncs(true);
    assert!(matches!(store.sync(), Err(AppendError::Failed(_))));
    machine.fail_syncs(false);
    assert!(
        matches!(store.sync(), Err(AppendError::Failed(_))),
        "the failure is permanent"
    );
    let record = commit(store.last(), 1, 1);
    assert!(matches!(store.append(&record), Err(AppendError::Failed(_))));
    assert_eq!(store.last(), records[1].stamp);
    drop(store);
    assert_eq!(
        open_leader(&machine, Durable, 1).records.len(),
        3,
        "the store works again after a restart"
    );
}

#[test]
fn restart_rewrites_data_left_cached_by_failed_sync() {
    for (durability, in_background) in [(Durable, false), (Memory, false), (Memory, true)] {
        let machine = Machine::new();
        let OpenStore { mut store, .. } = open_leader(&machine, durability, 1);
        let before = fill(&mut store, 30, 500).len();
        machine.fail_syncs(true);
        assert!(matches!(store.sync(), Err(AppendError::Failed(_))));
        machine.fail_syncs(false);
        drop(store);

        let mut store = open_leader(&machine, durability, 1).store;
        if in_background {
            store.start_sync().expect("sync succeeds");
            let synced = store.poll_sync().expect("the sync has completed");
            assert_eq!(synced.expect("sync succeeds").0, before as u64);
        } else if durability == Memory {
            store.sync().expect("sync succeeds");
        }
        drop(store);
        machine.power_cut(Granularity::Word, |_, _| false);
        let found = open_leader(&machine, durability, 2).records;
        assert!(found.len() > before, "{} of {before}", found.len());
    }
}

#[test]
fn background_sync_covers_records_appended_before_it() {
    let machine = Machine::new();
    machine.set_sync_polls(2);
    let OpenStore { mut store, .. } = open_leader(&machine, Memory, 1);
    let before = fill(&mut store, 20, 500).len();
    store.start_sync().expect("sync succeeds");
    fill(&mut store, 3, 500);
    assert!(store.poll_sync().is_none() && store.poll_sync().is_none());
    assert_eq!(store.synced().0, 0);
    let synced = store.poll_sync().expect("the sync has completed");
    assert_eq!(synced.expect("sync succeeds").0, before as u64);
    assert!(
        store.poll_sync().is_none(),
        "the result is returned only once"
    );
    drop(store);
    machine.power_cut(Granularity::Word, |_, _| false);
    let records = open_leader(&machine, Memory, 2).records;
    assert_eq!(
        records.len(),
        before + 1,
        "the synced commits plus the term record"
    );
}

#[test]
fn sync_requested_during_another_is_queued() {
    let machine = Machine::new();
    machine.set_sync_polls(1);
    let OpenStore { mut store, .. } = open_leader(&machine, Memory, 1);
    for _ in 0..3 {
        fill(&mut store, 1, 10);
        store.start_sync().expect("sync succeeds");
    }
    let outcomes: Vec<u64> = (0..10)
        .filter_map(|_| store.poll_sync())
        .map(|synced| synced.expect("sync succeeds").0)
        .collect();
    assert_eq!(outcomes, [1, 3]);
}

#[test]
fn failed_background_sync_fails_store() {
    let machine = Machine::new();
    machine.set_sync_polls(1);
    let OpenStore { mut store, .. } = open_leader(&machine, Memory, 1);
    fill(&mut store, 2, 10);
    machine.fail_syncs(true);
    store.start_sync().expect("starting a sync succeeds");
    assert!(store.poll_sync().is_none());
    assert_matches!(store.poll_sync(), Some(Err(AppendError::Failed(_))));
    machine.fail_syncs(false);
    assert!(matches!(store.sync(), Err(AppendError::Failed(_))));
    assert!(matches!(store.start_sync(), Err(AppendError::Failed(_))));
    assert_eq!(store.synced().0, 0);
}

#[test]
fn sync_waits_for_background_sync_and_shares_its_result() {
    let machine = Machine::new();
    machine.set_sync_polls(1000);
    let OpenStore { mut store, .. } = open_leader(&machine, Memory, 1);
    fill(&mut store, 2, 10);
    store.start_sync().expect("starting a sync succeeds");
    fill(&mut store, 2, 10);
    assert_eq!(store.sync().expect("sync succeeds").0, 4);
    let ended = store
        .poll_sync()
        .expect("sync() waited for the background sync");
    assert_eq!(
        ended.expect("sync succeeds").0,
        4,
        "the synced commit never decreases"
    );
    store.start_sync().expect("starting a sync succeeds");
    machine.fail_syncs(true);
    assert!(matches!(store.sync(), Err(AppendError::Failed(_))));
    assert_matches!(store.poll_sync(), Some(Err(AppendError::Failed(_))));
}

#[test]
fn durable_mode_syncs_records_cached_by_memory_mode() {
    let machine = Machine::new();
    let before = fill(&mut open_leader(&machine, Memory, 1).store, 30, 500);
    machine.kill();
    let mut second = open_leader(&machine, Durable, 1);
    assert_eq!(second.records.len(), before.len() + 1);
    drop(second.store.sync());
    machine.power_cut(Granularity::Word, |_, _| false);
    assert_eq!(
        open_leader(&machine, Durable, 2).records.len(),
        before.len() + 2
    );
}

#[test]
fn killed_process_gets_errors() {
    let machine = Machine::new();
    let OpenStore { mut store, .. } = open_leader(&machine, Durable, 1);
    machine.kill();
    assert!(matches!(store.sync(), Err(AppendError::Failed(_))));
    machine.kill_after(0);
    let error = try_open_leader(machine.disk(), options(Durable, 1)).err();
    assert!(matches!(error, Some(Error::Open(_))));
}
