//! Passes the contents of the stores' disks and the leader's decisions to the [shard
//! oracles](crate::team::oracle::shards).

use std::collections::BTreeSet;

use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::HostId;
use plurix_wire::message::peer::Pages;
use plurix_wire::message::shards::{ShardId, ShardRef, StoreOrders, group_into_reads};

use super::Store;
use crate::network::Endpoints;
use crate::oracle::{Result, Violation, require};
use crate::team::oracle::shards::ORACLE;
use crate::trace::Lane;
use crate::world::World;

/// Number of times per failure timeout that the stores are checked for convergence.
const CHECKS_PER_TIMEOUT: u64 = 4;

impl World {
    /// Reads back a shard that `store` has just completed, and checks it against its barrier.
    pub(super) fn check_stored_shard(&mut self, index: usize, shard: ShardRef) -> Result<()> {
        let (id, store) = (shard.id, &mut self.team.stores.hosts[index]);
        store.damaged.remove(&id);
        require!(store.has_copy(id), "store {index} has no file of {id}");
        let Some(shards) = store.process.as_ref().map(|process| &process.shards) else {
            return Ok(());
        };
        let contents = shards.ranges(shard).and_then(|ranges| {
            let reads = group_into_reads(ranges).into_iter();
            let results = reads.map(|ranges| shards.read(shard, &ranges));
            Ok(results.collect::<Result<Vec<_>, _>>()?.concat())
        });
        let contents = contents.map_err(|error| Violation::new(ORACLE, error))?;
        // Free the index, which stays cached for one more call, so that later reads load it.
        (0..2).for_each(|_| shards.release_indexes());
        let (model, context) = (&self.team.checkpoints.model, "stored shard");
        for page in contents.iter().flat_map(Pages::iter) {
            model.check_shard((id.epoch, id.ordinal), page, context)?;
        }
        let host = store.host;
        self.team.stores.model.on_stored(id, index, host, contents);
        Ok(())
    }

    /// Records on how many hosts shard `id` must be stored, when the leader has placed it.
    pub(in crate::team) fn on_shard_placed(&mut self, id: ShardId) {
        let stores = self.status().unwrap_or_default().shards.stores;
        let usable = stores.iter().filter(|store| !store.is_draining);
        let hosts: BTreeSet<_> = usable.map(|store| store.host).collect();
        let required = hosts.len().clamp(1, self.plan.leader.replicas.into());
        self.team.stores.model.on_placed(id, required);
    }

    /// Checks that the leader orders the deletion of no shard that the heap can return to.
    pub(crate) fn check_orders(&mut self, to: ConnectionId, orders: &StoreOrders) -> Result<()> {
        if orders.delete.is_empty() {
            return Ok(());
        }
        let needed = self.needed_shards();
        for id in &orders.delete {
            require!(
                !needed.contains(id),
                "shard {id} is deleted although the heap can return to a checkpoint that has it"
            );
            if let Some(Endpoints::StoreReports(store)) = self.network.endpoints(to) {
                self.team.stores.model.on_deleted(*id, store);
            }
        }
        Ok(())
    }

    /// Returns the shards of all team checkpoints that a power failure or a rollback to a heap
    /// checkpoint can make the latest.
    fn needed_shards(&self) -> BTreeSet<ShardId> {
        let Some(process) = &self.server.process else {
            return BTreeSet::new();
        };
        let checkpoints = process.core.store().checkpoints().iter();
        let positions = checkpoints.map(|checkpoint| checkpoint.stamp.number);
        let model = &self.team.checkpoints.model;
        model.shards_at(positions.collect(), process.core.store().synced())
    }

    /// Returns whether the stores of a team that finished at `finished` have converged, and no
    /// fault remains. Fails if they take too long.
    pub(in crate::team) fn have_stores_converged(&mut self, finished: Time) -> Result<bool> {
        let stores = &mut self.team.stores;
        if self.now < stores.next_check {
            return Ok(false);
        }
        stores.next_check =
            self.now + Span(self.plan.leader.failure_timeout.0 / CHECKS_PER_TIMEOUT);
        if let Err(problem) = self.check_copies().and_then(|()| self.check_garbage()) {
            (self.team.liveness).stores_converge(self.now, finished, &problem)?;
            return Ok(false);
        }
        if self.plan.team.stores.faults.is_empty() || self.team.stores.late_faults == 0 {
            return Ok(true);
        }
        self.team.stores.late_faults -= 1;
        self.trigger_store_fault(100);
        Ok(false)
    }

    /// Closes the connections over which vanished stations have uploaded, as TCP keepalive does.
    pub(in crate::team) fn close_station_sessions(&mut self) {
        let stores = (0..self.team.stores.hosts.len()).map(Lane::Store);
        for lane in stores.chain([Lane::Leader]) {
            for (connection, _) in self.network.open_ends(lane) {
                if let Some(Endpoints::Shards(Lane::Station(_), _) | Endpoints::TeamCheckpoint(_)) =
                    self.network.endpoints(connection)
                {
                    self.break_connection(connection);
                }
            }
        }
    }

    /// Describes a shard of the latest checkpoint that is on too few hosts, if there is one.
    fn check_copies(&self) -> Result<(), String> {
        let stores = self.team.stores.hosts.iter();
        let is_usable = |store: &&Store| {
            (store.process.as_ref()).is_some_and(|process| !process.shards.report().is_draining)
        };
        let usable: Vec<_> = stores.filter(is_usable).collect();
        let hosts = |has: &dyn Fn(&Store) -> bool| {
            let hosts = usable.iter().filter(|it| has(it)).map(|it| it.host);
            hosts.collect::<BTreeSet<HostId>>().len()
        };
        let required = hosts(&|_| true).min(self.plan.leader.replicas.into());
        let latest = self.team.checkpoints.model.latest_manifest();
        let shards = latest.iter().flat_map(|it| &it.shards);
        for id in shards.map(|it| it.shard.id) {
            let found = hosts(&|store| store.has_copy(id));
            if found < required && !self.team.stores.model.is_lost(id) {
                return Err(format!("shard {id} is on {found} of {required} hosts"));
            }
        }
        Ok(())
    }

    /// Describes a file that a store should have deleted, if there is one.
    fn check_garbage(&self) -> Result<(), String> {
        let process = self.server.process.as_ref().ok_or("the leader is down")?;
        let mut needed = self.needed_shards();
        needed.extend(self.team.checkpoints.model.previous_shards());
        // The leader does not know which shards the heap checkpoints of earlier terms refer to.
        let term = self.status().unwrap_or_default().term;
        let mut checkpoints = process.core.store().checkpoints().iter();
        let spares_old = checkpoints.any(|it| it.stamp.term.0 < term);
        for (index, store) in self.team.stores.hosts.iter().enumerate() {
            let files = store.files();
            let is_kept = |id: &ShardId| needed.contains(id) || spares_old && id.term().0 < term;
            if let Some(id) = files.iter().find(|id| !is_kept(id)) {
                return Err(format!("store {index} retains the unneeded shard {id}"));
            }
            if files.len() < store.machine.names().len() {
                return Err(format!("store {index} retains an unfinished file"));
            }
        }
        Ok(())
    }
}
