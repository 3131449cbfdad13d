//! Compares a store with a reference model under random sequences of appends, syncs and failures.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use plurix_store::Store;
use plurix_store::simulated::{Granularity, Machine, SimulatedDisk};
use plurix_wire::Durability::{self, Durable, Memory};
use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{Generation, WriteSet};
use proptest::prelude::*;

use crate::common::{
    self, Error, OpenStore, assert_matches, commit, control, left_record, mix, options,
    try_open_leader,
};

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
    PowerFailure {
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
    let power_failure = (granularity, any::<u64>(), again_after, any::<bool>()).prop_map(
        |(granularity, seed, again_after, fails)| Event::PowerFailure {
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
        2 => power_failure,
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
                assert_eq!(store.sync().unwrap(), store.last().number);
                self.durable = self.records.len();
                self.acknowledge_through(self.records.len());
            }
            Event::StartSync => {
                store.start_sync().unwrap();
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
                let store = self.store.take().unwrap();
                common::close_clean(store).unwrap();
                self.records.push(control(stamp, Body::CleanShutdown));
                self.durable = self.records.len();
                self.acknowledge_through(self.records.len());
                self.boot += 1;
                self.reopen(true);
            }
            Event::PowerFailure {
                granularity,
                seed,
                again_after,
                fails,
            } => {
                self.power_failure(granularity, seed);
                if fails {
                    self.machine.fail_syncs(true);
                    drop(self.open());
                    self.machine.fail_syncs(false);
                    self.machine.kill();
                }
                if let Some(steps) = again_after {
                    self.machine.kill_after(steps);
                    drop(self.open());
                    self.power_failure(granularity, !seed);
                }
                self.reopen(false);
            }
        }
    }

    fn poll_sync(&mut self) {
        let store = self.store.as_mut().unwrap();
        if let Some(synced) = store.poll_sync() {
            assert_eq!(synced.unwrap(), store.synced());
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
        let store = self.store.as_mut().unwrap();
        store.append(&record).unwrap();
        self.records.push(record);
        if self.durability == Memory {
            self.acknowledge_through(self.records.len());
        }
    }

    fn power_failure(&mut self, granularity: Granularity, seed: u64) {
        self.store = None;
        self.machine
            .power_failure(granularity, |_, offset| mix(seed, offset).is_multiple_of(3));
        self.boot += 1;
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
        let leader = self.open().unwrap();
        let durable = if expect_all {
            self.records.len()
        } else {
            self.durable
        };
        // The replayed records must match the model, except for trailing term and generation
        // records that an interrupted recovery may have appended.
        let pairs = leader.records.iter().zip(&self.records);
        let matching = pairs.take_while(|(a, b)| a == b).count();
        let recovered = &leader.recovered;
        assert!(matching >= durable, "{matching}/{durable}: {recovered:?}");
        for record in &leader.records[matching..] {
            assert_matches!(record.body, Body::Term | Body::Generation);
        }
        assert!(self.durability == Memory || leader.recovered.new_generation.is_none());
        assert!(!expect_all || leader.recovered.torn.is_none());
        self.records = leader.records;
        let (last, generation) = (leader.store.last(), recovered.last.generation);
        let term_stamp = Stamp { generation, ..last };
        self.records.push(control(term_stamp, Body::Term));
        if recovered.new_generation.is_some() {
            self.records.push(control(last, Body::Generation));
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
