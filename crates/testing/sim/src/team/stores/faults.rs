//! Faults of the shard stores.
//!
//! A fault destroys the last copy of a shard that a team may need only if the plan allows that. The
//! oracles check the number of copies directly, so this restriction hides no missing copy.

use std::collections::BTreeSet;

use plurix_protocol::{ConnectionId, Span, Time};
use plurix_server::shards::Session;
use plurix_store::simulated::{Granularity, Machine};
use plurix_wire::message::shards::{ShardId, StoreRequest};

use super::{Store, file_name};
use crate::event_queue::Event;
use crate::nemesis::Fault;
use crate::network::Side;
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::world::World;

/// Delay between a trigger and its fault, in microseconds.
const TRIGGER_DELAY_US: std::ops::Range<u64> = 1..2_000;

impl World {
    /// Schedules the plan's next store fault with a probability of `percent` percent.
    pub(in crate::team) fn trigger_store_fault(&mut self, percent: u64) {
        let random = &mut self.team.stores.random;
        let faults = &mut self.plan.team.stores.faults;
        if let Some(fault) = faults.pop_if(|_| random.chance(percent)) {
            let delay = Span::from_micros(random.log_uniform(TRIGGER_DELAY_US));
            self.schedule_after(delay, Event::Fault(fault));
        }
    }

    /// Injects one of [`Fault::STORE`]. None of them justifies the recovery of the team.
    pub(crate) fn inject_store_fault(&mut self, fault: Fault) {
        let index = self.rng.index(self.team.stores.hosts.len());
        // The leader considers a store lost after four failure timeouts, so an outage lasts for at
        // most two, and the next one starts only after the store has reported again.
        let timeout = self.plan.leader.failure_timeout;
        let mean = match self.has_silent_faults() {
            true => self.rng.pick(&[Span(timeout.0 / 64), timeout, timeout]),
            false => Span::from_micros(self.rng.pick(&[500, 20_000])),
        };
        let outage = self.rng.around(mean);
        let mut until = self.now + outage;
        let store = &mut self.team.stores.hosts[index];
        match fault {
            Fault::BreakStoreLink => {
                let ends = self.network.open_ends(Lane::Store(index));
                self.break_one_of(ends.into_iter().map(|(id, _)| id).collect());
            }
            Fault::StallStore => {
                until = self.now + Span(4 * outage.0);
                store.stalled_until = store.stalled_until.max(until);
            }
            Fault::FillStore => {
                let free = self.rng.pick(&[0, 6_000, 30_000]);
                store.machine.set_free_bytes(Some(free));
                self.queue.push(until, Event::RepairStore(index));
            }
            Fault::FailStoreSync => {
                store.machine.fail_syncs(true);
                self.queue.push(until, Event::RepairStore(index));
            }
            Fault::CorruptShard => self.corrupt_shard(index, until),
            Fault::LoseShard => self.lose_shard(),
            Fault::LoseStoreHost => self.lose_store_host(index, until),
            Fault::DrainStore => {
                if let Some(it) = &store.process {
                    let mut session = Session::new(it.shards.clone(), it.snooped.clone());
                    session.handle(StoreRequest::Drain);
                }
            }
            _ if !is_registered(store) => {}
            Fault::PauseStore => {
                store.cpu.frozen_until = until;
                store.process.as_mut().expect("registered").is_registered = false;
            }
            _ => {
                let is_silent = self.has_silent_faults() && self.rng.chance(50);
                self.end_store(index, is_silent, Some(until));
            }
        }
        self.note_at(Lane::Store(index), format_args!("faulty until {until:?}"));
        // The leader may place shards on a silent store for one more failure timeout.
        self.team.liveness.delay(self.now, until + timeout);
    }

    /// Ends the store that runs in the leader's process, if there is one.
    pub(crate) fn end_leader_store(&mut self) {
        if self.plan.team.stores.shares_leader_process && is_registered(&self.team.stores.hosts[0])
        {
            let restart = self.now + self.team.stores.random.around(self.plan.restart_delay);
            self.end_store(0, false, Some(restart));
        }
    }

    /// Kills a store's process. If `is_silent`, its host loses power and closes no connection.
    fn end_store(&mut self, index: usize, is_silent: bool, restart: Option<Time>) {
        let store = &mut self.team.stores.hosts[index];
        match is_silent {
            true => (store.machine).power_failure(Granularity::Block, |_, _| false),
            false => store.machine.kill(),
        }
        (store.process, store.is_silent, store.cpu.frozen_until) = (None, is_silent, Time(0));
        store.cpu.process_id += 1;
        self.note_at(Lane::Store(index), "ends");
        for (connection, side) in self.network.open_ends(Lane::Store(index)) {
            self.drop_store_connection(index, connection, side);
        }
        if let Some(restart) = restart {
            self.queue.push(restart, Event::StartStore(index));
        }
    }

    /// Closes the end of a connection at a store that is down.
    pub(super) fn drop_store_connection(&mut self, index: usize, id: ConnectionId, side: Side) {
        let stores = &mut self.team.stores;
        if stores.hosts[index].is_silent {
            self.network.black_hole(id, side.other());
            stores.hosts[index].half_open.push((id, side.other()));
        }
        let is_lossy = stores.random.chance(50);
        self.close(id, side, is_lossy);
    }

    /// Destroys the host of store `index` with its disks. It may return empty at `until`.
    fn lose_store_host(&mut self, index: usize, until: Time) {
        let stores = &self.team.stores.hosts;
        let (victims, others): (Vec<_>, Vec<_>) =
            (0..stores.len()).partition(|it| stores[*it].host == stores[index].host);
        let has_survivor = others.iter().any(|it| stores[*it].process.is_some());
        let shards = victims.iter().flat_map(|it| stores[*it].files()).collect();
        let are_running = victims.iter().all(|it| is_registered(&stores[*it]));
        if !are_running || !self.may_destroy(&victims, shards) {
            return;
        }
        self.stats.cover(CoveragePoint::StoreHostLost);
        let is_silent = self.has_silent_faults();
        let is_permanent = is_silent && has_survivor && self.rng.chance(60);
        for victim in victims {
            self.end_store(victim, is_silent, (!is_permanent).then_some(until));
            let store = &mut self.team.stores.hosts[victim];
            (store.machine, store.damaged) = (Machine::new(), BTreeSet::new());
        }
    }

    /// Flips a bit in one of a store's shards. The store scrubs its shards at `until`.
    fn corrupt_shard(&mut self, index: usize, until: Time) {
        let mut files = self.team.stores.hosts[index].files();
        files.retain(|id| self.team.stores.hosts[index].has_copy(*id));
        let id = self.rng.pick_any(&files);
        let Some(id) = id.filter(|id| self.may_destroy(&[index], vec![*id])) else {
            return;
        };
        let (store, name) = (&mut self.team.stores.hosts[index], file_name(id));
        let bytes = store.machine.bytes(&name).map_or(0, |bytes| bytes.len());
        (store.machine).flip_bit(&name, self.rng.below(8 * bytes as u64));
        store.damaged.insert(id);
        self.note_at(Lane::Store(index), format_args!("{id} is damaged"));
        self.queue.push(until, Event::ScrubStore(index));
    }

    /// Removes all copies of the newest shard, and crashes a station so that the team needs it.
    fn lose_shard(&mut self) {
        let latest = self.team.checkpoints.model.latest_manifest();
        let newest = latest.and_then(|manifest| manifest.shards.last());
        if let Some(id) = newest.map(|live| live.shard.id) {
            self.note(format_args!("all copies of {id} are lost"));
            self.team.stores.model.on_lost(id);
            for store in &self.team.stores.hosts {
                store.machine.remove(&file_name(id));
            }
            self.schedule_after(Span(0), Event::Fault(Fault::CrashStation));
        }
    }

    /// Returns whether a fault may destroy the copies of `shards` in the stores `victims`. If so,
    /// records which shards lose their last copy.
    fn may_destroy(&mut self, victims: &[usize], mut shards: Vec<ShardId>) -> bool {
        let stores = &mut self.team.stores;
        for (index, store) in stores.hosts.iter().enumerate() {
            shards.retain(|id| victims.contains(&index) || !store.has_copy(*id));
        }
        let model = &self.team.checkpoints.model;
        if !self.plan.team.stores.may_lose_shards && shards.iter().any(|id| model.may_need(*id)) {
            return false;
        }
        shards.into_iter().for_each(|id| stores.model.on_lost(id));
        true
    }

    /// Verifies all shards of a store, as the page server's scrubber thread does.
    pub(crate) fn scrub_store(&mut self, index: usize) {
        let store = &mut self.team.stores.hosts[index];
        let Some(process) = &store.process else {
            return;
        };
        for shard in process.shards.report().shards {
            match process.shards.verify(shard, &mut || true) {
                // The flipped bit, if any, is in padding.
                Ok(()) => _ = store.damaged.remove(&shard.id),
                Err(_) => self.stats.cover(CoveragePoint::ShardCorrupt),
            }
        }
    }

    /// Ends the faults of a store's disk.
    pub(crate) fn repair_store(&mut self, index: usize) {
        let machine = &self.team.stores.hosts[index].machine;
        machine.set_free_bytes(None);
        machine.fail_syncs(false);
    }
}

/// Returns whether the store has received orders since its last outage.
fn is_registered(store: &Store) -> bool {
    (store.process.as_ref()).is_some_and(|process| process.is_registered)
}
