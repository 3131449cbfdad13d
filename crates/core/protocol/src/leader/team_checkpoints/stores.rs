//! The shard stores that report to this leader: what they hold, where new shards are placed, and
//! which shards are re-replicated.
//!
//! All of this is soft state, which a new leader rebuilds from the stores' reports. The loss or
//! return of a store therefore needs no log record.
//!
//! **Invariants**
//! 1. The copies of a shard are on `replicas` different hosts if that many have a store, and
//!    otherwise in as many different stores as possible.
//! 2. A shard is not declared lost while one of its holders may be about to report.

use std::collections::{BTreeMap, BTreeSet};

use plurix_wire::message::shards::{
    CopyOrder, Holder, ShardId, ShardRef, StoreAddress, StoreReport,
};
use plurix_wire::message::{ShardStatus, StoreStatus};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::team_manifest::{LiveShard, page_count};
use plurix_wire::{HostId, Rank, TeamId};

use super::catalog::Catalog;
use crate::leader::Settings;
use crate::{ConnectionId, Span, Time};

/// Failure timeouts that the stores get to find a new leader.
const TIMEOUTS_UNTIL_REPORTED: u64 = 2;
/// Further failure timeouts after which a shard without a holder counts as lost. They allow for the
/// restart of a page server.
const TIMEOUTS_UNTIL_LOST: u64 = 3;
/// Number of times per failure timeout that the copy orders are recomputed.
const PLANS_PER_TIMEOUT: u64 = 8;
/// The expected time to restore one page, which amounts to about 500 MB/s.
const RESTORE_TIME_PER_PAGE: Span = Span(8_000);

/// The stores that have reported recently.
#[derive(Debug, Clone, Default)]
pub(super) struct Stores {
    known: BTreeMap<StoreAddress, Store>,
    /// When all running stores have had time to find this leader.
    reported_at: Time,
    /// When the stores that are missing now have had time to reconnect.
    settled_at: Time,
    /// The copy orders for each store, as of the last plan.
    orders: BTreeMap<StoreAddress, Vec<CopyOrder>>,
    next_plan: Time,
    /// Stores whose absence the operator has been warned of.
    missing: BTreeSet<StoreAddress>,
    /// Stores that have departed since `settled_at` last passed.
    departed: BTreeSet<StoreAddress>,
    /// The teams that are restoring a checkpoint, each with the time at which that should end.
    restores: BTreeMap<TeamId, Time>,
}

#[derive(Debug, Clone)]
struct Store {
    connection: ConnectionId,
    reported: Time,
    /// The latest report, without its list of shards.
    report: StoreReport,
    shards: BTreeSet<ShardRef>,
    /// Shards that the store has acknowledged to a station since its latest report. The next report
    /// may have been sent before it stored them, but the one after that was not.
    acknowledged: BTreeSet<ShardRef>,
}

/// The constraints on the placement of one shard.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Preference {
    /// The host of the station, which gets the first copy.
    pub(super) host: Option<HostId>,
    /// The rank of the station, which spreads the shards of a checkpoint over the stores.
    pub(super) rank: Rank,
    /// Stores to use only as a last resort.
    pub(super) avoid: Vec<StoreAddress>,
}

impl Stores {
    /// Restarts all timeouts, because no store could report before `now`.
    pub(super) fn restart_timeouts(&mut self, now: Time, settings: &Settings) {
        self.reported_at = now + timeouts(TIMEOUTS_UNTIL_REPORTED, settings);
        self.settled_at = self.reported_at;
        for store in self.known.values_mut() {
            store.reported = now;
        }
    }

    /// Returns whether the stores that are missing have had time to report.
    pub(super) fn is_settled(&self, now: Time) -> bool {
        now >= self.settled_at
    }

    /// Returns whether a shard that has no holder must be considered lost.
    pub(super) fn is_final(&self, now: Time, settings: &Settings) -> bool {
        now >= self.settled_at + timeouts(TIMEOUTS_UNTIL_LOST, settings)
    }

    /// Replaces the state of a store with its `report`.
    pub(super) fn on_report(&mut self, now: Time, from: ConnectionId, mut report: StoreReport) {
        let mut shards: BTreeSet<_> = report.shards.drain(..).collect();
        if let Some(before) = self.known.get_mut(&report.address) {
            shards.append(&mut before.acknowledged);
        }
        self.missing.remove(&report.address);
        self.departed.remove(&report.address);
        let store = Store {
            connection: from,
            reported: now,
            report,
            shards,
            acknowledged: BTreeSet::new(),
        };
        self.known.insert(store.report.address.clone(), store);
    }

    /// Records that the stores at `addresses` have acknowledged `shard`.
    pub(super) fn on_stored(&mut self, shard: ShardRef, addresses: &[StoreAddress]) {
        for address in addresses {
            if let Some(store) = self.known.get_mut(address) {
                store.shards.insert(shard);
                store.acknowledged.insert(shard);
            }
        }
    }

    /// Forgets the store on `connection`, if there is one.
    pub(super) fn on_closed(&mut self, now: Time, connection: ConnectionId, settings: &Settings) {
        self.remove(now, settings, |store| store.connection == connection);
    }

    /// Forgets the stores that have stopped reporting. Returns those that have now been missing for
    /// long enough to warn of.
    pub(super) fn expire(&mut self, now: Time, settings: &Settings) -> Vec<StoreAddress> {
        let is_silent = |store: &Store| now.since(store.reported) > settings.failure_timeout;
        self.remove(now, settings, is_silent);
        if !self.is_settled(now) {
            return Vec::new();
        }
        let mut departed = std::mem::take(&mut self.departed);
        departed.retain(|it| self.missing.insert(it.clone()));
        Vec::from_iter(departed)
    }

    fn remove(&mut self, now: Time, settings: &Settings, is_gone: impl Fn(&Store) -> bool) {
        for (address, store) in self.known.extract_if(.., |_, store| is_gone(store)) {
            self.settled_at = self.settled_at.max(now + settings.failure_timeout);
            if !store.report.is_draining {
                self.departed.insert(address);
            }
        }
    }

    /// Removes the shards for which `is_garbage` holds from the store at `address`, and returns
    /// them.
    pub(super) fn take_garbage(
        &mut self,
        address: &str,
        mut is_garbage: impl FnMut(ShardId) -> bool,
    ) -> Vec<ShardId> {
        let Some(store) = self.known.get_mut(address) else {
            return Vec::new();
        };
        let intact = store.shards.extract_if(.., |shard| is_garbage(shard.id));
        let mut garbage: Vec<_> = intact.map(|shard| shard.id).collect();
        garbage.extend(store.report.corrupt.iter().filter(|id| is_garbage(**id)));
        garbage
    }

    pub(super) fn contains(&self, address: &str) -> bool {
        self.known.contains_key(address)
    }

    /// Returns whether any store has an intact copy of `shard`.
    pub(super) fn holds(&self, shard: ShardRef) -> bool {
        self.known.values().any(|it| it.shards.contains(&shard))
    }

    /// Returns the first of `shards` that no store holds.
    pub(super) fn first_unavailable(&self, shards: &[LiveShard]) -> Option<ShardId> {
        let missing = shards.iter().find(|live| !self.holds(live.shard));
        missing.map(|live| live.shard.id)
    }

    pub(super) fn holders(&self, shard: ShardRef) -> Vec<Holder> {
        let holders = self.holding(shard).map(|store| Holder {
            address: store.report.address.clone(),
            host: store.report.host,
        });
        holders.collect()
    }

    fn holding(&self, shard: ShardRef) -> impl Iterator<Item = &Store> {
        let stores = self.known.values();
        stores.filter(move |store| store.shards.contains(&shard))
    }

    /// Chooses the stores for a new shard. The result is empty if there is no store, or if fewer
    /// than `expected` have reported to a new leader so far.
    pub(super) fn place(
        &self,
        now: Time,
        preference: &Preference,
        expected: usize,
        settings: &Settings,
    ) -> Vec<StoreAddress> {
        if now < self.reported_at && self.known.len() < expected.min(settings.replicas.into()) {
            return Vec::new();
        }
        let mut chosen = self.additional(Vec::new(), preference, settings);
        if chosen.is_empty() {
            // Every store is being drained. Using one is better than taking no checkpoints.
            chosen.extend(self.known.values().next());
        }
        let addresses = chosen.into_iter().map(|it| it.report.address.clone());
        addresses.collect()
    }

    /// Chooses the stores that must get a copy of a shard in addition to `copies`. Each further
    /// copy goes to the next suitable store in the order of addresses, which balances the load.
    fn additional<'s>(
        &'s self,
        mut copies: Vec<&'s Store>,
        preference: &Preference,
        settings: &Settings,
    ) -> Vec<&'s Store> {
        let (existing, replicas) = (copies.len(), usize::from(settings.replicas));
        let count = self.known.len();
        loop {
            let hosts: BTreeSet<_> = copies.iter().map(|store| store.report.host).collect();
            let ignores_hosts = mutant::triggers(Mutant::PlaceOnOneHost);
            if hosts.len() >= replicas || ignores_hosts && copies.len() >= replicas {
                break;
            }
            let is_first =
                |it: &Store| copies.first().is_some_and(|first| std::ptr::eq(*first, it));
            let start = self.known.values().position(is_first);
            let start = start.unwrap_or(usize::from(preference.rank.0) % count.max(1));
            let candidates = self.known.values().enumerate().filter(|(_, store)| {
                !store.report.is_draining && !copies.iter().any(|it| std::ptr::eq(*it, *store))
            });
            let best = candidates.min_by_key(|(index, Store { report, .. })| {
                let is_avoided = report.is_unwritable || preference.avoid.contains(&report.address);
                let is_remote = preference.host != Some(report.host);
                let distance = (index + count - start) % count;
                let shares_host = hosts.contains(&report.host) && !ignores_hosts;
                (shares_host, is_avoided, is_remote, distance)
            });
            match best {
                Some((_, it)) if copies.len() < replicas || !hosts.contains(&it.report.host) => {
                    copies.push(it);
                }
                _ => break,
            }
        }
        copies.split_off(existing)
    }

    /// Returns the stores that should copy `shard` from one of its holders.
    fn copy_targets(&self, shard: ShardRef, settings: &Settings) -> Vec<&Store> {
        let staying = self.holding(shard).filter(|it| !it.report.is_draining);
        let preference = Preference {
            rank: shard.id.rank,
            ..Preference::default()
        };
        match self.holds(shard) {
            true => self.additional(staying.collect(), &preference, settings),
            false => Vec::new(),
        }
    }

    /// Records that `team` starts to load `shards`. Copying them meanwhile would take the disks and
    /// the network from a program that is waiting, so that is postponed for the expected duration.
    pub(super) fn on_restore(&mut self, now: Time, team: TeamId, shards: &[LiveShard]) {
        let pages: u64 = shards.iter().map(|live| page_count(&live.ranges)).sum();
        self.restores.retain(|_, end| now < *end);
        let end = now + Span(RESTORE_TIME_PER_PAGE.0 * pages);
        // Further stations, and repeated requests, do not prolong the delay.
        self.restores.entry(team).or_insert(end);
    }

    /// Returns the shards that the store at `address` must copy. There are none while a missing
    /// store may still return, and none of a team that is restoring its checkpoint.
    pub(super) fn copy_orders(
        &mut self,
        now: Time,
        address: &str,
        catalog: &Catalog,
        settings: &Settings,
    ) -> Vec<CopyOrder> {
        if !self.is_settled(now) {
            return Vec::new();
        }
        if now >= self.next_plan {
            self.next_plan = now + Span(settings.failure_timeout.0 / PLANS_PER_TIMEOUT);
            let mut orders = BTreeMap::<_, Vec<_>>::new();
            for &LiveShard { shard, added, .. } in catalog.latest().flat_map(|it| &it.shards) {
                if mutant::triggers(Mutant::SkipReReplication) && added < catalog.last() {
                    continue;
                }
                for target in self.copy_targets(shard, settings) {
                    let sources = self.holding(shard).map(|it| it.report.address.clone());
                    let sources = sources.collect();
                    let order = CopyOrder { shard, sources };
                    let address = target.report.address.clone();
                    orders.entry(address).or_default().push(order);
                }
            }
            self.orders = orders;
        }
        // The plan may be older than the store's report and than the catalog.
        let is_due = |CopyOrder { shard, .. }: &&CopyOrder| {
            let store = self.known.get(address);
            store.is_some_and(|store| !store.shards.contains(shard))
                && self
                    .restores
                    .get(&shard.id.team)
                    .is_none_or(|end| now >= *end)
                && (catalog.shards(shard.id.team).iter()).any(|live| live.shard == *shard)
        };
        let orders = self.orders.get(address).into_iter().flatten();
        orders.filter(is_due).cloned().collect()
    }

    pub(super) fn status(&self, catalog: &Catalog, settings: &Settings) -> ShardStatus {
        let mut status = ShardStatus {
            replicas: settings.replicas,
            ..ShardStatus::default()
        };
        let mut needed = BTreeMap::<&str, u64>::new();
        for live in catalog.latest().flat_map(|it| &it.shards) {
            let holders: Vec<_> = self.holding(live.shard).map(|it| &it.report).collect();
            let copies = holders.len() as u64;
            let is_copying = !self.copy_targets(live.shard, settings).is_empty();
            status.count += 1;
            status.pages += page_count(&live.ranges);
            status.min_copies = Some(status.min_copies.map_or(copies, |min| min.min(copies)));
            status.copying += u64::from(is_copying);
            status.unavailable += u64::from(copies == 0);
            let is_safe = !is_copying && holders.iter().any(|it| !it.is_draining);
            for holder in holders.iter().filter(|it| !is_safe || !it.is_draining) {
                *needed.entry(&holder.address).or_default() += 1;
            }
        }
        let stores = self.known.iter().map(|(address, store)| StoreStatus {
            address: address.clone(),
            host: store.report.host.0,
            shards: store.shards.len() as u64,
            bytes: store.report.bytes,
            needed: needed.get(&**address).copied().unwrap_or(0),
            is_unwritable: store.report.is_unwritable,
            is_draining: store.report.is_draining,
        });
        status.stores = stores.collect();
        status
    }
}

fn timeouts(count: u64, settings: &Settings) -> Span {
    Span(settings.failure_timeout.0.saturating_mul(count))
}
