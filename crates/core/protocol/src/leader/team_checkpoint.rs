//! The leader's side of team checkpoints. The shards that a team's stations upload are staged until
//! all are complete, and then replace their pages in the heap in a single commit.
//!
//! ```text
//!   begin, pages …, end shard ─► staged ──all shards complete──► logged ──► one commit ──► reply
//!                                  │ a member fails or withdraws, or a connection closes
//!                                  └──────► dropped ──► rejected
//! ```
//!
//! See [`team_checkpoint_wal`](super::team_checkpoint_wal) for how a checkpoint is logged, and for
//! what happens if the log is full.
//!
//! **Invariants**
//! 1. A checkpoint commits only while all stations that uploaded a shard are members. A team that
//!    recovers from the failure of one of them therefore finds its latest checkpoint unchanged.
//! 2. An incremental shard is applied only to the checkpoint on which it is based.
//! 3. Once a team has queried its latest checkpoint, no checkpoint from an earlier membership epoch
//!    commits, even if the incarnations are the same.
//! 4. A checkpoint never waits for a withdrawn shard, regardless of the order in which the messages
//!    arrive.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use plurix_wire::message::peer::{Pages, SERVED_PAGES_MAX, TEAM_SIZE_MAX};
use plurix_wire::message::team_checkpoint::{
    CheckpointBase, ShardHeader, TEAM_CHECKPOINT_STATE_BYTES_MAX, TeamCheckpoint,
    TeamCheckpointError, TeamCheckpointRequest, TeamCheckpointResponse,
};
use plurix_wire::message::{Delta, IncarnationTag, PageRange, ToStation};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::wal_record::Body;

use super::Leader;
use super::team_checkpoint_wal::WriteCursor;
use crate::{ConnectionId, Time};
use plurix_wire::{CommitNumber, Incarnation, PAGE_BYTES, PageBytes, PageNumber, TeamId, WriteSet};

/// Maximum number of teams whose checkpoint state and current epoch are retained. Removed teams do
/// not count.
pub(super) const TEAMS_MAX: usize = 1024;

/// Number of dirty pages (16 MiB) at which a team checkpoint triggers an unscheduled heap
/// checkpoint.
const HEAP_CHECKPOINT_THRESHOLD_PAGES: u64 = 4096;

/// The committed and pending checkpoints of all teams.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct TeamCheckpoints {
    newest: BTreeMap<TeamId, CommitNumber>,
    /// The coordinator's state for each team's latest checkpoint, up to `TEAMS_MAX` of them.
    states: BTreeMap<CommitNumber, Vec<u8>>,
    /// The checkpoints that are being uploaded or logged.
    pub(super) pending: BTreeMap<TeamId, PendingCheckpoint>,
    /// Number of membership epochs started in this term.
    epoch_counter: u32,
    /// The current membership epoch of each team.
    epochs: BTreeMap<TeamId, u64>,
    /// Epoch and ordinal of each team's latest abandoned checkpoint, so that late shards are
    /// rejected immediately.
    abandoned: BTreeMap<TeamId, (u64, u32)>,
    /// The commit of this leader's newest [discard](super::discard).
    pub(super) last_discard: CommitNumber,
}

/// A team checkpoint that is not committed yet.
#[derive(Debug, Clone, Hash)]
pub(super) struct PendingCheckpoint {
    epoch: u64,
    ordinal: u32,
    /// The base checkpoint of the first shard that arrived.
    base: CheckpointBase,
    /// The shards, indexed by rank.
    pub(super) shards: Vec<Option<Shard>>,
    pub(super) cursor: WriteCursor,
}

/// One station's share of a team checkpoint.
#[derive(Debug, Clone, Hash)]
pub(super) struct Shard {
    connection: ConnectionId,
    incarnation: Incarnation,
    /// The pages in order of arrival.
    pub(super) pages: Vec<(PageNumber, Arc<PageBytes>)>,
    /// The station's state. Set once the shard is complete.
    state: Option<Vec<u8>>,
}

impl TeamCheckpoints {
    /// Iterates over the latest checkpoint of each team. The state is empty if it was evicted.
    pub(super) fn newest(&self) -> impl ExactSizeIterator<Item = (TeamId, CommitNumber, &[u8])> {
        self.newest.iter().map(|(team, number)| {
            let state = self.states.get(number);
            (*team, *number, state.map_or(&[][..], Vec::as_slice))
        })
    }

    /// Records a team's latest checkpoint.
    ///
    /// Beyond `TEAMS_MAX` teams, the oldest state is evicted but its commit number is retained.
    /// That team then gets an error instead of "no checkpoint", which would be wrong because its
    /// pages are no longer zero.
    pub(super) fn insert(&mut self, team: TeamId, checkpoint: TeamCheckpoint) {
        if let Some(before) = self.newest.insert(team, checkpoint.number) {
            self.states.remove(&before);
        }
        if !checkpoint.state.is_empty() {
            self.states.insert(checkpoint.number, checkpoint.state);
        }
        if self.states.len() > TEAMS_MAX {
            self.states.pop_first();
        }
    }

    pub(super) fn remove(&mut self, team: TeamId) {
        if let Some(number) = self.newest.remove(&team) {
            self.states.remove(&number);
        }
    }

    /// Returns a team's latest checkpoint, if any. Fails if its state was evicted.
    fn find(&self, team: TeamId) -> Result<Option<TeamCheckpoint>, TeamCheckpointError> {
        let Some(number) = self.newest.get(&team).copied() else {
            return Ok(None);
        };
        let state = self.states.get(&number).cloned();
        let checkpoint = state.map(|state| TeamCheckpoint { number, state });
        checkpoint
            .map(Some)
            .ok_or(TeamCheckpointError::BaseMismatch(number))
    }

    /// Returns the commit number of the most recent checkpoint of any team.
    pub(super) fn last(&self) -> CommitNumber {
        self.newest.values().copied().max().unwrap_or_default()
    }

    pub(super) fn number(&self, team: TeamId) -> CommitNumber {
        self.newest.get(&team).copied().unwrap_or_default()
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

    /// Returns whether all shards of the team's pending checkpoint have arrived.
    pub(super) fn is_complete(&self, team: TeamId) -> bool {
        self.pending
            .get(&team)
            .is_some_and(PendingCheckpoint::is_complete)
    }

    /// Returns a team whose pending checkpoint has all of its shards.
    pub(super) fn next_complete(&self) -> Option<TeamId> {
        let mut teams = self.pending.iter();
        teams
            .find(|(_, pending)| pending.is_complete())
            .map(|(team, _)| *team)
    }

    fn remove_shard(&mut self, connection: ConnectionId) {
        let shards = self.pending.values_mut();
        for shard in shards.flat_map(|pending| pending.shards.iter_mut()) {
            shard.take_if(|shard| shard.connection == connection);
        }
    }

    pub(super) fn shard(&mut self, connection: ConnectionId) -> Option<&mut Shard> {
        let mut pending = self.pending.values_mut();
        pending.find_map(|pending| {
            let mut shards = pending.shards.iter_mut().flatten();
            shards.find(|shard| shard.connection == connection)
        })
    }

    fn team_of(&self, connection: ConnectionId) -> Option<TeamId> {
        let has_shard = |pending: &PendingCheckpoint| pending.shard(connection).is_some();
        let mut teams = self.pending.iter();
        teams
            .find(|(_, pending)| has_shard(pending))
            .map(|(team, _)| *team)
    }
}

impl PendingCheckpoint {
    fn shard(&self, connection: ConnectionId) -> Option<&Shard> {
        let mut shards = self.shards.iter().flatten();
        shards.find(|shard| shard.connection == connection)
    }

    fn matches_header(&self, header: &ShardHeader) -> bool {
        // Cumulative shards may name different base checkpoints. Each base is checked separately.
        let is_compatible = match (self.base, header.base) {
            (CheckpointBase::Cumulative(_), CheckpointBase::Cumulative(_)) => true,
            (one, other) => one == other,
        };
        let key = (self.epoch, self.ordinal, self.shards.len());
        is_compatible && key == (header.epoch, header.ordinal, usize::from(header.size))
    }

    fn is_complete(&self) -> bool {
        let mut shards = self.shards.iter();
        shards.all(|shard| shard.as_ref().is_some_and(|shard| shard.state.is_some()))
    }

    /// Returns the state uploaded by the coordinator, which has rank 0.
    pub(super) fn state(&self) -> &[u8] {
        let first = self.shards.first().and_then(Option::as_ref);
        let state = first.and_then(|shard| shard.state.as_deref());
        state.unwrap_or_default()
    }
}

pub(super) type RequestResult = Result<(), TeamCheckpointError>;

impl Leader {
    /// Handles a team member's request to upload, query, load or discard checkpoint data.
    pub(super) fn handle_team_checkpoint_request(
        &mut self,
        now: Time,
        connection: ConnectionId,
        sender: IncarnationTag,
        request: TeamCheckpointRequest,
    ) {
        let member = self.members.find_by_incarnation(sender.incarnation);
        match member.filter(|_| sender.generation == self.generation) {
            // A checkpoint upload can saturate the link and delay the session's heartbeats.
            Some(slot) => self.members.record_contact(slot, now),
            None if mutant::triggers(Mutant::ServeRemoved) => {}
            None => {
                return self.send_team_reply(
                    connection,
                    TeamCheckpointResponse::Fatal(TeamCheckpointError::NotAMember),
                );
            }
        }
        let result = match request {
            TeamCheckpointRequest::Ping => {
                return self.send_team_reply(connection, TeamCheckpointResponse::Pong);
            }
            TeamCheckpointRequest::GetLatest(team) => {
                return self.begin_epoch(connection, team);
            }
            TeamCheckpointRequest::Load {
                team,
                checkpoint,
                range,
            } => {
                return match self.serve_checkpoint_pages(connection, team, checkpoint, range) {
                    Ok(()) => {}
                    Err(refusal) => {
                        self.send_team_reply(connection, TeamCheckpointResponse::Fatal(refusal))
                    }
                };
            }
            TeamCheckpointRequest::Discard(request) => {
                let answer = self.discard(now, &request);
                return self.send_team_reply(connection, answer);
            }
            TeamCheckpointRequest::AbortShard(header) => {
                return self.withdraw_shard(&header);
            }
            TeamCheckpointRequest::BeginShard(header) => {
                let offered = self.begin_shard(connection, sender.incarnation, &header);
                if offered.is_err() {
                    self.withdraw_shard(&header);
                }
                offered
            }
            TeamCheckpointRequest::Pages(pages) => self.stage_pages(connection, &pages),
            TeamCheckpointRequest::Digests(digests) => self.handle_digests(connection, &digests),
            TeamCheckpointRequest::EndShard { state } => {
                self.complete_shard(now, connection, state)
            }
        };
        if let Err(refusal) = result {
            // The sender gets the specific error, and the other stations get "abandoned".
            if let Some(team) = self.team_checkpoints.team_of(connection) {
                self.team_checkpoints.remove_shard(connection);
                self.abandon_team_checkpoint(team);
            }
            self.send_team_reply(connection, TeamCheckpointResponse::Rejected(refusal));
        }
    }

    /// Starts a new membership epoch for `team` and returns it. Shards from earlier epochs can no
    /// longer commit.
    pub(super) fn fence_team(&mut self, team: TeamId) -> u64 {
        if !mutant::triggers(Mutant::AcceptOldEpoch) {
            self.abandon_team_checkpoint(team);
        }
        let checkpoints = &mut self.team_checkpoints;
        checkpoints.epoch_counter = checkpoints.epoch_counter.wrapping_add(1);
        let epoch = self.term.0 << 32 | u64::from(checkpoints.epoch_counter);
        insert_bounded(&mut checkpoints.epochs, team, epoch);
        checkpoints.abandoned.remove(&team);
        epoch
    }

    fn begin_epoch(&mut self, connection: ConnectionId, team: TeamId) {
        let epoch = self.fence_team(team);
        let answer = match self.team_checkpoints.find(team) {
            Ok(checkpoint) => TeamCheckpointResponse::Latest { epoch, checkpoint },
            Err(refusal) => TeamCheckpointResponse::Fatal(refusal),
        };
        self.send_team_reply(connection, answer);
    }

    /// Abandons the checkpoint that `header` belongs to, because this shard will never arrive.
    fn withdraw_shard(&mut self, header: &ShardHeader) {
        if !self.team_checkpoints.is_current(header) {
            return;
        }
        let pending = self.team_checkpoints.pending.get(&header.team);
        if pending.is_some_and(|pending| pending.matches_header(header)) {
            self.abandon_team_checkpoint(header.team);
        }
        self.team_checkpoints
            .mark_abandoned(header.team, (header.epoch, header.ordinal));
    }

    pub(super) fn send_team_reply(
        &mut self,
        connection: ConnectionId,
        reply: TeamCheckpointResponse,
    ) {
        self.send(connection, ToStation::TeamCheckpoint(reply));
    }

    /// Sends a range of pages of a team checkpoint. Later checkpoints of the same team do not
    /// modify pages that the team has not loaded yet.
    fn serve_checkpoint_pages(
        &mut self,
        connection: ConnectionId,
        team: TeamId,
        checkpoint: CommitNumber,
        range: PageRange,
    ) -> RequestResult {
        let newest = self.team_checkpoints.number(team);
        if newest < checkpoint {
            return Err(TeamCheckpointError::BaseMismatch(newest));
        }
        self.check_range(range)?;
        let frames: Vec<_> = range
            .pages()
            .map(|page| self.pages.contents(page))
            .collect();
        let mut first = range.first;
        for chunk in frames.chunk_by(|one, other| one.is_some() == other.is_some()) {
            let mut bytes = BytesMut::with_capacity(chunk.len() * PAGE_BYTES);
            let known = chunk.iter().flatten();
            known.for_each(|frame| bytes.extend_from_slice(&frame[..]));
            let pages = Pages {
                range: PageRange::new(first, chunk.len() as u32),
                bytes: bytes.freeze(),
            };
            first = PageNumber(first.0.wrapping_add(chunk.len() as u32));
            self.send_team_reply(connection, TeamCheckpointResponse::Pages(pages));
        }
        Ok(())
    }

    pub(super) fn check_range(&self, range: PageRange) -> RequestResult {
        let last =
            u64::from(range.first.0) + u64::from(range.count) - u64::from(range.count.min(1));
        let is_valid = (1..=SERVED_PAGES_MAX).contains(&range.count)
            && u32::try_from(last).is_ok_and(|last| self.pages.contains(PageNumber(last)));
        is_valid.then_some(()).ok_or(TeamCheckpointError::Malformed)
    }

    fn begin_shard(
        &mut self,
        connection: ConnectionId,
        incarnation: Incarnation,
        header: &ShardHeader,
    ) -> RequestResult {
        let is_valid = (1..=TEAM_SIZE_MAX).contains(&header.size) && header.rank.0 < header.size;
        if !is_valid || header.team == super::discard::DISCARDS {
            return Err(TeamCheckpointError::Malformed);
        }
        // A new shard on this connection means that the sender has abandoned its previous shard.
        if let Some(team) = self.team_checkpoints.team_of(connection) {
            self.abandon_team_checkpoint(team);
        }
        if !self.team_checkpoints.is_current(header) || self.team_checkpoints.is_abandoned(header) {
            return Err(TeamCheckpointError::Aborted);
        }
        let newest = self.team_checkpoints.number(header.team);
        let fits = match header.base {
            CheckpointBase::Incremental(checkpoint) => checkpoint == newest,
            CheckpointBase::Cumulative(checkpoint) => checkpoint <= newest,
        };
        if !fits {
            return Err(TeamCheckpointError::BaseMismatch(newest));
        }
        let pending = self.team_checkpoints.pending.get(&header.team);
        if pending.is_none_or(|pending| !pending.matches_header(header)) {
            if pending
                .is_some_and(|other| other.epoch == header.epoch && other.ordinal > header.ordinal)
            {
                return Err(TeamCheckpointError::Aborted);
            }
            self.abandon_team_checkpoint(header.team);
            let pending = PendingCheckpoint {
                epoch: header.epoch,
                ordinal: header.ordinal,
                base: header.base,
                shards: vec![None; usize::from(header.size)],
                cursor: WriteCursor::default(),
            };
            self.team_checkpoints.pending.insert(header.team, pending);
        }
        let pending = self.team_checkpoints.pending.get_mut(&header.team);
        let shard = pending.and_then(|pending| pending.shards.get_mut(usize::from(header.rank.0)));
        match shard {
            Some(shard) if shard.is_none() => {
                *shard = Some(Shard {
                    connection,
                    incarnation,
                    pages: Vec::new(),
                    state: None,
                });
                Ok(())
            }
            _ => Err(TeamCheckpointError::Malformed),
        }
    }

    fn stage_pages(&mut self, connection: ConnectionId, pages: &Pages) -> RequestResult {
        self.check_range(pages.range)?;
        let max_pages = self.settings.heap_bytes / PAGE_BYTES as u64;
        let Some(shard) = self.team_checkpoints.shard(connection) else {
            // The checkpoint was abandoned.
            return Ok(());
        };
        let count = shard.pages.len() as u64 + u64::from(pages.range.count);
        if shard.state.is_some() || count > max_pages {
            return Err(TeamCheckpointError::Malformed);
        }
        for (page, bytes) in pages.iter() {
            shard.pages.push((page, self.frame_pool.allocate(bytes)));
        }
        Ok(())
    }

    fn complete_shard(
        &mut self,
        now: Time,
        connection: ConnectionId,
        state: Vec<u8>,
    ) -> RequestResult {
        if state.len() > TEAM_CHECKPOINT_STATE_BYTES_MAX {
            return Err(TeamCheckpointError::Malformed);
        }
        let Some(shard) = self.team_checkpoints.shard(connection) else {
            return Ok(());
        };
        shard.state = Some(state);
        self.write_team_checkpoint(now);
        Ok(())
    }

    /// Commits a team checkpoint whose pages are all in the log.
    pub(super) fn commit_team_checkpoint(&mut self, now: Time, team: TeamId) {
        let Some(pending) = self.team_checkpoints.pending.remove(&team) else {
            return;
        };
        let number = self.last_commit.next();
        self.last_commit = number;
        if self.settings.reveals_on_append() {
            self.logged = number;
        }
        // Append the record before any reply reveals the checkpoint.
        let state = pending.state().to_vec();
        self.append(Body::TeamCheckpoint {
            team,
            chunks: pending.cursor.chunks,
            state: state.clone().into(),
        });
        for shard in pending.shards.into_iter().flatten() {
            for (page, frame) in shard.pages {
                self.send_page_to_holders(number, page, &frame);
                if let Some(replaced) = self.pages.replace(number, page, frame) {
                    self.frame_pool.recycle(replaced);
                }
            }
            self.send_team_reply(shard.connection, TeamCheckpointResponse::Committed(number));
        }
        self.versions.push(number, &WriteSet::default(), &[]);
        self.counters.commits += 1;
        self.team_checkpoints
            .insert(team, TeamCheckpoint { number, state });
        self.maybe_checkpoint_heap(now);
    }

    pub(super) fn maybe_checkpoint_heap(&mut self, now: Time) {
        // Replaying a few small team checkpoints is cheaper than taking a heap checkpoint after
        // each one. In invalidate mode, however, the log lacks the data of other commits and cannot
        // be replayed past the latest heap checkpoint.
        let is_long = self.pages.checkpoint.dirty_count() >= HEAP_CHECKPOINT_THRESHOLD_PAGES;
        if self.settings.checkpoint.is_some() && (is_long || self.is_invalidate_mode()) {
            self.request_checkpoint(now);
        }
    }

    /// Sends the new contents of `page` to its holders. Transactions do not read a team's weakly
    /// consistent pages, but may have prefetched them with neighboring pages.
    pub(super) fn send_page_to_holders(
        &mut self,
        number: CommitNumber,
        page: PageNumber,
        frame: &PageBytes,
    ) {
        let holders = self.pages.holders(page).to_vec();
        if holders.is_empty() {
            return;
        }
        let writes = WriteSet::single(page, 0, frame);
        for slot in holders {
            let delta = Delta::new(number, writes.clone());
            let backlog_max = self.settings.backlog_bytes_max;
            let state = self.members.get_mut(slot);
            state.stream.push_delta(delta, backlog_max);
            self.make_lazy(slot);
        }
    }

    /// Abandons every pending checkpoint that has a shard from `incarnation`.
    pub(super) fn abandon_shards_of_member(&mut self, incarnation: Incarnation) {
        let has_shard = |pending: &PendingCheckpoint| {
            let mut shards = pending.shards.iter().flatten();
            shards.any(|shard| shard.incarnation == incarnation)
        };
        let pending = self.team_checkpoints.pending.iter();
        let teams: Vec<TeamId> = pending
            .filter(|(_, pending)| has_shard(pending))
            .map(|(team, _)| *team)
            .collect();
        teams
            .into_iter()
            .for_each(|team| self.abandon_team_checkpoint(team));
    }

    /// Abandons the pending checkpoint that has a shard from `connection`, if any.
    pub(super) fn abandon_shard_of_connection(&mut self, connection: ConnectionId) {
        if let Some(team) = self.team_checkpoints.team_of(connection) {
            self.abandon_team_checkpoint(team);
        }
    }

    fn abandon_team_checkpoint(&mut self, team: TeamId) {
        self.reject_team_checkpoint(team, TeamCheckpointError::Aborted);
    }

    /// Drops the team's pending checkpoint, if any, and sends `reason` to the station of each
    /// shard.
    pub(super) fn reject_team_checkpoint(&mut self, team: TeamId, reason: TeamCheckpointError) {
        let pending = self.team_checkpoints.pending.remove(&team);
        if let Some(pending) = &pending {
            let key = (pending.epoch, pending.ordinal);
            self.team_checkpoints.mark_abandoned(team, key);
        }
        for shard in pending
            .into_iter()
            .flat_map(|pending| pending.shards)
            .flatten()
        {
            self.send_team_reply(shard.connection, TeamCheckpointResponse::Rejected(reason));
        }
    }
}

/// Inserts a team's entry into a map of at most `TEAMS_MAX` entries. On overflow, evicts the
/// smallest value, which is the oldest because epochs increase.
pub(super) fn insert_bounded<V: Copy + Ord>(map: &mut BTreeMap<TeamId, V>, team: TeamId, value: V) {
    map.insert(team, value);
    if map.len() > TEAMS_MAX {
        let oldest = map.iter().min_by_key(|(_, value)| **value);
        let oldest = oldest.map(|(team, _)| *team);
        oldest.and_then(|team| map.remove(&team));
    }
}

#[cfg(test)]
mod tests;
