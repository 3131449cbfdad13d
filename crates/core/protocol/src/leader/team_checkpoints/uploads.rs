//! Tracks the shards that a team's stations upload, and rejects those of superseded membership
//! epochs and abandoned checkpoints.

use std::collections::BTreeMap;
use std::sync::Arc;

use plurix_wire::message::peer::TEAM_SIZE_MAX;
use plurix_wire::message::shards::{ShardId, ShardRef, StoreAddress};
use plurix_wire::message::team_checkpoint::{
    CheckpointBase, ShardHeader, ShardSummary, TeamCheckpointError, TeamCheckpointResponse,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::team_manifest::{ManifestUpdate, subtract};
use plurix_wire::{CommitNumber, Incarnation, PageBytes, PageNumber, TeamId};

use super::discard::DISCARDS;
use super::stores::Preference;
use super::{RequestResult, TEAMS_MAX, reply};
use crate::ConnectionId;
use crate::leader::context::Context;

/// The uncommitted checkpoints of all teams.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Uploads {
    /// The checkpoints that are being uploaded or logged.
    pending: BTreeMap<TeamId, PendingCheckpoint>,
    /// Number of membership epochs started in this term.
    epoch_counter: u32,
    /// The current membership epoch of each team.
    epochs: BTreeMap<TeamId, u64>,
    /// Epoch and ordinal of each team's latest abandoned checkpoint, so that late shards are
    /// rejected immediately.
    abandoned: BTreeMap<TeamId, (u64, u32)>,
}

/// A team checkpoint that is not committed yet.
#[derive(Debug, Clone, Hash)]
pub(super) struct PendingCheckpoint {
    epoch: u64,
    ordinal: u32,
    /// The base checkpoint of the first shard that arrived.
    base: CheckpointBase,
    /// The shards, indexed by rank.
    shards: Vec<Option<Shard>>,
    /// Set once all shards are stored and every shard that the checkpoint needs has a holder.
    pub(super) is_approved: bool,
    cursor: WriteCursor,
}

/// One station's share of a team checkpoint.
#[derive(Debug, Clone, Hash)]
pub(super) struct Shard {
    pub(super) connection: ConnectionId,
    incarnation: Incarnation,
    pub(super) id: ShardId,
    pub(super) preference: Preference,
    /// The stores that the station uploads to. Empty until the shard is placed.
    pub(super) stores: Vec<StoreAddress>,
    /// The published pages in order of arrival.
    pub(super) pages: Vec<(PageNumber, Arc<PageBytes>)>,
    /// Set once the shard is on the disks of its stores.
    pub(super) summary: Option<ShardSummary>,
}

impl Shard {
    pub(super) fn new(
        connection: ConnectionId,
        incarnation: Incarnation,
        header: &ShardHeader,
        preference: Preference,
    ) -> Self {
        Self {
            connection,
            incarnation,
            id: header.id(),
            preference,
            stores: Vec::new(),
            pages: Vec::new(),
            summary: None,
        }
    }

    /// Returns the shard and its summary, unless it is empty or not stored yet.
    pub(super) fn stored(&self) -> Option<(ShardRef, &ShardSummary)> {
        let summary = self.summary.as_ref().filter(|it| !it.ranges.is_empty())?;
        let (id, checksum) = (self.id, summary.checksum);
        Some((ShardRef { id, checksum }, summary))
    }
}

/// Progress of writing a team checkpoint to the log.
#[derive(Debug, Clone, Copy, Default, Hash)]
struct WriteCursor {
    /// Index of the shard that contains the next page.
    shard: usize,
    /// Index of the next page within its shard.
    page: usize,
    chunks: u32,
}

impl Uploads {
    /// Starts a new membership epoch for `team` and returns it. Shards from earlier epochs can no
    /// longer commit.
    pub(super) fn fence(&mut self, team: TeamId, cx: &mut Context) -> u64 {
        if !mutant::triggers(Mutant::AcceptOldEpoch) {
            self.abandon(team, cx);
        }
        self.epoch_counter = self.epoch_counter.wrapping_add(1);
        let epoch = cx.log.stamp().term.0 << 32 | u64::from(self.epoch_counter);
        insert_bounded(&mut self.epochs, team, epoch);
        self.abandoned.remove(&team);
        epoch
    }

    /// Adds a shard for a team whose latest checkpoint is commit `newest`.
    pub(super) fn begin_shard(
        &mut self,
        shard: Shard,
        header: &ShardHeader,
        newest: CommitNumber,
        cx: &mut Context,
    ) -> RequestResult {
        let is_valid = (1..=TEAM_SIZE_MAX).contains(&header.size) && header.rank.0 < header.size;
        if !is_valid || header.team == DISCARDS {
            return Err(TeamCheckpointError::Malformed);
        }
        // A new shard on this connection means that the sender has abandoned its previous shard.
        self.abandon_by_connection(shard.connection, cx);
        if !self.is_current(header) || self.is_abandoned(header) {
            return Err(TeamCheckpointError::Aborted);
        }
        let fits = match header.base {
            CheckpointBase::Incremental(checkpoint) => checkpoint == newest,
            CheckpointBase::Cumulative(checkpoint) => checkpoint <= newest,
        };
        if !fits {
            return Err(TeamCheckpointError::BaseMismatch(newest));
        }
        let pending = self.pending.get(&header.team);
        if pending.is_none_or(|pending| !pending.matches_header(header)) {
            if pending.is_some_and(|it| it.epoch == header.epoch && it.ordinal > header.ordinal) {
                return Err(TeamCheckpointError::Aborted);
            }
            self.abandon(header.team, cx);
            let pending = PendingCheckpoint {
                epoch: header.epoch,
                ordinal: header.ordinal,
                base: header.base,
                shards: vec![None; usize::from(header.size)],
                is_approved: false,
                cursor: WriteCursor::default(),
            };
            self.pending.insert(header.team, pending);
        }
        let pending = self.pending.get_mut(&header.team);
        match pending.and_then(|pending| pending.shards.get_mut(usize::from(header.rank.0))) {
            Some(slot @ None) => {
                *slot = Some(shard);
                Ok(())
            }
            _ => Err(TeamCheckpointError::Malformed),
        }
    }

    /// Abandons the checkpoint that `header` belongs to, because this shard will never arrive.
    pub(super) fn withdraw_shard(&mut self, header: &ShardHeader, cx: &mut Context) {
        if !self.is_current(header) {
            return;
        }
        let pending = self.pending.get(&header.team);
        if pending.is_some_and(|pending| pending.matches_header(header)) {
            self.abandon(header.team, cx);
        }
        self.mark_abandoned(header.team, (header.epoch, header.ordinal));
    }

    /// Rejects the checkpoint that has a shard from `connection`, if any.
    pub(super) fn reject_shard(
        &mut self,
        connection: ConnectionId,
        reason: TeamCheckpointError,
        cx: &mut Context,
    ) {
        if let Some(team) = self.team_with(|shard| shard.connection == connection) {
            self.reject(team, reason, cx);
        }
    }

    /// Abandons the checkpoint that has a shard from `connection`, if any.
    pub(super) fn abandon_by_connection(&mut self, connection: ConnectionId, cx: &mut Context) {
        self.reject_shard(connection, TeamCheckpointError::Aborted, cx);
    }

    /// Abandons every checkpoint that has a shard from `incarnation`.
    pub(super) fn abandon_by_member(&mut self, incarnation: Incarnation, cx: &mut Context) {
        while let Some(team) = self.team_with(|shard| shard.incarnation == incarnation) {
            self.abandon(team, cx);
        }
    }

    fn abandon(&mut self, team: TeamId, cx: &mut Context) {
        self.reject(team, TeamCheckpointError::Aborted, cx);
    }

    /// Drops the team's pending checkpoint, if any, and sends `reason` to the station of each
    /// shard.
    pub(super) fn reject(&mut self, team: TeamId, reason: TeamCheckpointError, cx: &mut Context) {
        if let Some(pending) = self.remove(team) {
            self.mark_abandoned(team, (pending.epoch, pending.ordinal));
            let ordinal = pending.ordinal;
            let response = TeamCheckpointResponse::Rejected { ordinal, reason };
            for shard in pending.into_shards() {
                reply(shard.connection, response.clone(), cx);
            }
        }
    }

    /// Returns the teams that have a pending checkpoint.
    pub(super) fn teams(&self) -> Vec<TeamId> {
        self.pending.keys().copied().collect()
    }

    /// Returns whether `shard` belongs to a pending checkpoint.
    pub(super) fn contains(&self, shard: ShardId) -> bool {
        let pending = self.get(shard.team);
        pending.is_some_and(|it| (it.epoch, it.ordinal) == (shard.epoch, shard.ordinal))
    }

    pub(super) fn get(&self, team: TeamId) -> Option<&PendingCheckpoint> {
        self.pending.get(&team)
    }

    pub(super) fn get_mut(&mut self, team: TeamId) -> Option<&mut PendingCheckpoint> {
        self.pending.get_mut(&team)
    }

    pub(super) fn remove(&mut self, team: TeamId) -> Option<PendingCheckpoint> {
        self.pending.remove(&team)
    }

    /// Returns a team whose checkpoint is ready to be logged, preferably `current`.
    pub(super) fn next_complete(&self, current: Option<TeamId>) -> Option<TeamId> {
        let mut teams = current.into_iter().chain(self.pending.keys().copied());
        teams.find(|team| self.get(*team).is_some_and(|it| it.is_approved))
    }

    /// Returns the shard that is being uploaded on `connection`, unless it was abandoned.
    pub(super) fn shard(&mut self, connection: ConnectionId) -> Option<&mut Shard> {
        let shards = self.pending.values_mut().flat_map(|it| &mut it.shards);
        shards.flatten().find(|it| it.connection == connection)
    }

    fn team_with(&self, matches: impl Fn(&Shard) -> bool) -> Option<TeamId> {
        let mut teams = self.pending.iter();
        let found = teams.find(|(_, pending)| pending.shards.iter().flatten().any(&matches));
        found.map(|(team, _)| *team)
    }

    /// Returns `false` if `header` is known to be from a superseded membership epoch.
    fn is_current(&self, header: &ShardHeader) -> bool {
        let epoch = self.epochs.get(&header.team);
        let epoch = epoch.filter(|_| !mutant::triggers(Mutant::AcceptOldEpoch));
        epoch.is_none_or(|epoch| *epoch == header.epoch)
    }

    fn is_abandoned(&self, header: &ShardHeader) -> bool {
        let abandoned = self.abandoned.get(&header.team);
        let covers =
            |abandoned: &(u64, u32)| abandoned.0 == header.epoch && header.ordinal <= abandoned.1;
        abandoned.is_some_and(covers) && !mutant::triggers(Mutant::ForgetAbortedCheckpoint)
    }

    fn mark_abandoned(&mut self, team: TeamId, (epoch, ordinal): (u64, u32)) {
        let known = self.abandoned.get(&team);
        let later = known.filter(|known| known.0 == epoch && known.1 > ordinal);
        let newest = later.copied().unwrap_or((epoch, ordinal));
        insert_bounded(&mut self.abandoned, team, newest);
    }
}

impl PendingCheckpoint {
    fn matches_header(&self, header: &ShardHeader) -> bool {
        // Cumulative shards may name different base checkpoints. Each base is checked separately.
        let is_compatible = match (self.base, header.base) {
            (CheckpointBase::Cumulative(_), CheckpointBase::Cumulative(_)) => true,
            (one, other) => one == other,
        };
        let key = (self.epoch, self.ordinal, self.shards.len());
        is_compatible && key == (header.epoch, header.ordinal, usize::from(header.size))
    }

    /// Returns whether all stations have stored their shards.
    pub(super) fn is_stored(&self) -> bool {
        let mut shards = self.shards.iter();
        shards.all(|shard| shard.as_ref().is_some_and(|shard| shard.summary.is_some()))
    }

    /// Returns the number of stations in the team.
    pub(super) fn size(&self) -> usize {
        self.shards.len()
    }

    /// Returns the update that commits the checkpoint, with the state of the coordinator (rank 0).
    pub(super) fn update(&self) -> ManifestUpdate {
        let shards = || self.shards.iter().flatten();
        let summary = shards().next().and_then(|shard| shard.summary.as_ref());
        let copies = shards().map(|shard| shard.stores.len()).min();
        let (mut stored, mut zeros) = (Vec::new(), Vec::new());
        for shard in shards() {
            if let Some((reference, summary)) = shard.stored() {
                stored.push((reference, subtract(&summary.ranges, &summary.zeros)));
                zeros.extend(subtract(&summary.zeros, &zeros));
                zeros.sort_by_key(|range| range.first);
            }
        }
        ManifestUpdate::Commit {
            state: summary.map(|it| it.state.clone()).unwrap_or_default(),
            copies: u8::try_from(copies.unwrap_or(0)).unwrap_or(u8::MAX),
            shards: stored,
            zeros,
        }
    }

    pub(super) fn shards_mut(&mut self) -> impl Iterator<Item = &mut Shard> {
        self.shards.iter_mut().flatten()
    }

    pub(super) fn into_shards(self) -> impl Iterator<Item = Shard> {
        self.shards.into_iter().flatten()
    }

    /// Returns the number of page records that were written to the log.
    pub(super) fn chunks(&self) -> u32 {
        self.cursor.chunks
    }

    /// Records that the next `pages` pages were written to the log as one record.
    pub(super) fn on_chunk_written(&mut self, pages: usize) {
        self.cursor.page += pages;
        self.cursor.chunks += 1;
    }

    /// Returns up to `limit` unwritten pages in ascending order, or `None` if all pages are
    /// written.
    pub(super) fn next_unwritten(
        &mut self,
        limit: usize,
    ) -> Option<&[(PageNumber, Arc<PageBytes>)]> {
        let WriteCursor { shard, page, .. } = &mut self.cursor;
        while self.shards.get(*shard)?.as_ref()?.pages.len() == *page {
            (*shard, *page) = (*shard + 1, 0);
        }
        let rest = &self.shards[*shard].as_ref()?.pages[*page..];
        let batch = &rest[..limit.min(rest.len())];
        let ascending = batch.windows(2).take_while(|pair| pair[0].0 < pair[1].0);
        let count = ascending.count() + 1;
        Some(&batch[..count.min(batch.len())])
    }
}

/// Inserts a team's entry into a map of at most `TEAMS_MAX` entries. On overflow, evicts the
/// smallest value, which is the oldest because epochs increase.
fn insert_bounded<V: Copy + Ord>(map: &mut BTreeMap<TeamId, V>, team: TeamId, value: V) {
    map.insert(team, value);
    if map.len() > TEAMS_MAX {
        let oldest = map.iter().min_by_key(|(_, value)| **value);
        let oldest = oldest.map(|(team, _)| *team);
        oldest.and_then(|team| map.remove(&team));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounded_map_evicts_oldest_entry() {
        let mut map = BTreeMap::new();
        let teams = TEAMS_MAX as u64;
        (0..=teams).for_each(|team| insert_bounded(&mut map, TeamId(teams - team), team));
        assert_eq!(map.len(), TEAMS_MAX);
        assert!(!map.contains_key(&TeamId(teams)));
    }
}
