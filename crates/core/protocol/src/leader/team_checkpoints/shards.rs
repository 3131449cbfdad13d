//! The operations on team checkpoints that depend on which stores hold their shards.

use plurix_wire::message::shards::{Holder, ShardRef, StoreOrders, StoreReport};
use plurix_wire::message::team_checkpoint::{
    LocatedShard, TeamCheckpoint, TeamCheckpointError, TeamCheckpointResponse,
};
use plurix_wire::message::{ShardStatus, ToStation};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::team_manifest::{LiveShard, ManifestUpdate};
use plurix_wire::wal_record::Stamp;
use plurix_wire::{CommitNumber, TeamId};

use super::uploads::PendingCheckpoint;
use super::wal::commit_record_bytes;
use super::{TeamCheckpoints, reply};
use crate::leader::context::Context;
use crate::{ConnectionId, Time};

/// Maximum number of warnings that wait for the driver.
const WARNINGS_MAX: usize = 16;

impl TeamCheckpoints {
    /// Starts a new membership epoch, and finds the recovery line: the team's newest checkpoint of
    /// which every shard has a surviving copy.
    pub(super) fn get_latest(
        &mut self,
        now: Time,
        team: TeamId,
        cx: &mut Context,
    ) -> TeamCheckpointResponse {
        let epoch = self.uploads.fence(team, cx);
        let manifests = self.catalog.get(team);
        let Some(lost) = self.stores.first_unavailable(self.catalog.shards(team)) else {
            let checkpoint = manifests.map(|it| TeamCheckpoint {
                number: it.latest.number,
                state: it.latest.state.clone(),
            });
            return TeamCheckpointResponse::Latest { epoch, checkpoint };
        };
        if !self.stores.is_final(now, &cx.settings) {
            return TeamCheckpointResponse::Retry;
        }
        let previous = manifests.and_then(|it| it.previous.as_ref());
        if previous.is_none_or(|it| self.stores.first_unavailable(&it.shards).is_some()) {
            return TeamCheckpointResponse::Fatal(TeamCheckpointError::ShardLost(lost));
        }
        let update = ManifestUpdate::FallBack;
        if !self.is_writing() && cx.log.reserve(commit_record_bytes(&update)) {
            self.commit(team, 0, update, cx);
            self.warn(format!(
                "no running page server has an intact copy of shard {lost}, so its team rolls back \
                 to the checkpoint before the latest"
            ));
        }
        TeamCheckpointResponse::Retry
    }

    /// Lists the shards from which a team that resumed from `checkpoint` loads its pages.
    pub(super) fn locate(
        &mut self,
        now: Time,
        team: TeamId,
        checkpoint: CommitNumber,
        cx: &Context,
    ) -> TeamCheckpointResponse {
        let newest = self.catalog.number(team);
        if newest < checkpoint {
            return TeamCheckpointResponse::Fatal(TeamCheckpointError::BaseMismatch(newest));
        }
        self.stores.on_restore(now, team, self.catalog.shards(team));
        let locate = |live: &LiveShard| LocatedShard {
            shard: live.shard,
            ranges: live.ranges.clone(),
            holders: self.stores.holders(live.shard),
        };
        TeamCheckpointResponse::Located {
            shards: self.catalog.shards(team).iter().map(locate).collect(),
            is_final: self.stores.is_final(now, &cx.settings),
        }
    }

    /// Places the shards that have no stores yet, and approves the complete checkpoints whose
    /// shards are all available. Rejects a checkpoint that waits for a store that does not return.
    pub(super) fn check_pending(&mut self, now: Time, cx: &mut Context) {
        for team in self.uploads.teams() {
            let result = self.place(now, team, cx).and_then(|()| self.approve(team));
            if let Err(reason) = result
                && self.stores.is_settled(now)
            {
                self.uploads.reject(team, reason, cx);
            }
        }
    }

    fn place(&mut self, now: Time, team: TeamId, cx: &mut Context) -> super::RequestResult {
        let copies = self.catalog.get(team).map_or(0, |it| it.latest.copies);
        let expected = cx.log.servers.all.len().max(copies.into());
        let pending = self.uploads.get_mut(team).into_iter();
        let shards = pending.flat_map(PendingCheckpoint::shards_mut);
        for shard in shards.filter(|shard| shard.stores.is_empty()) {
            shard.stores = (self.stores).place(now, &shard.preference, expected, &cx.settings);
            if shard.stores.is_empty() {
                return Err(TeamCheckpointError::NoStore);
            }
            let (ordinal, stores) = (shard.id.ordinal, shard.stores.clone());
            let placed = TeamCheckpointResponse::Placed { ordinal, stores };
            reply(shard.connection, placed, cx);
        }
        Ok(())
    }

    fn approve(&mut self, team: TeamId) -> super::RequestResult {
        let pending = self.uploads.get_mut(team);
        let Some(pending) = pending.filter(|it| it.is_stored() && !it.is_approved) else {
            return Ok(());
        };
        for shard in pending.shards_mut().filter(|it| it.stored().is_some()) {
            if !shard.stores.iter().all(|it| self.stores.contains(it)) {
                return Err(TeamCheckpointError::ShardLost(shard.id));
            }
        }
        // If an old shard is lost, the rejection makes the next checkpoint a cumulative one, which
        // no longer needs that shard once its pages are in memory.
        if let Some(manifests) = self.catalog.get(team)
            && (self.stores.first_unavailable(&manifests.latest.shards)).is_some()
        {
            let (mut manifests, new) = (manifests.clone(), CommitNumber(u64::MAX));
            manifests.apply(new, pending.update());
            manifests.latest.shards.retain(|live| live.added < new);
            if let Some(lost) = self.stores.first_unavailable(&manifests.latest.shards) {
                return Err(TeamCheckpointError::ShardLost(lost));
            }
        }
        pending.is_approved = true;
        Ok(())
    }

    /// Sets the positions of the heap checkpoints, or `None` if no shard may be deleted.
    pub(in crate::leader) fn set_heap_checkpoints(&mut self, positions: Option<Vec<Stamp>>) {
        self.retention.heap_checkpoints = positions;
    }

    /// Records the report of a store, and replies with the shards that it must delete and copy.
    pub(in crate::leader) fn on_report(
        &mut self,
        now: Time,
        connection: ConnectionId,
        report: StoreReport,
        cx: &mut Context,
    ) {
        let address = report.address.clone();
        if !report.shards.is_empty() {
            // Shards that an earlier leader retired are deleted once its commits are durable.
            self.awaited = self.awaited.max(cx.log.term_start.unwrap_or_default());
        }
        self.stores.on_report(now, connection, report);
        self.retention.prune(|shard| self.stores.holds(shard), cx);
        let is_garbage = self.retention.garbage(&self.catalog, cx);
        let spares_pending = !mutant::triggers(Mutant::DeletePendingShard);
        let is_garbage = |id| is_garbage(id) && !(spares_pending && self.uploads.contains(id));
        let settings = &cx.settings;
        let orders = StoreOrders {
            delete: self.stores.take_garbage(&address, is_garbage),
            copy: (self.stores).copy_orders(now, &address, &self.catalog, settings),
            failure_timeout_ms: u32::try_from(settings.failure_timeout.as_millis())
                .unwrap_or(u32::MAX),
        };
        cx.send(connection, ToStation::StoreOrders(orders));
    }

    /// Protects `shards` from deletion on behalf of `connection`, and returns their holders.
    pub(in crate::leader) fn pin(
        &mut self,
        connection: ConnectionId,
        shards: &[ShardRef],
    ) -> Vec<Vec<Holder>> {
        self.retention.pin(connection, shards);
        shards.iter().map(|it| self.stores.holders(*it)).collect()
    }

    /// Records that a page server writes its final backup until `connection` is closed.
    pub(in crate::leader) fn on_final_backup(&mut self, connection: ConnectionId) {
        self.retention.final_backups.insert(connection);
    }

    /// Restarts the timeouts of the stores, because they could not report before `now`.
    pub(in crate::leader) fn restart_timeouts(&mut self, now: Time, cx: &Context) {
        self.stores.restart_timeouts(now, &cx.settings);
    }

    /// Forgets the stores that have stopped reporting.
    pub(in crate::leader) fn expire_stores(&mut self, now: Time, cx: &Context) {
        for address in self.stores.expire(now, &cx.settings) {
            let status = self.shard_status(cx);
            let copying = status.copying;
            let unavailable = status.unavailable;
            if copying + unavailable > 0 {
                self.warn(format!(
                    "the page server at {address} is unreachable: {copying} checkpoint shards are \
                     being re-replicated, and {unavailable} have no other copy"
                ));
            }
        }
    }

    pub(in crate::leader) fn shard_status(&self, cx: &Context) -> ShardStatus {
        ShardStatus {
            final_backups: self.retention.final_backups.len() as u64,
            ..self.stores.status(&self.catalog, &cx.settings)
        }
    }

    pub(in crate::leader) fn take_warning(&mut self) -> Option<String> {
        self.warnings.pop_front()
    }

    fn warn(&mut self, warning: String) {
        if self.warnings.len() < WARNINGS_MAX {
            self.warnings.push_back(warning);
        }
    }
}
