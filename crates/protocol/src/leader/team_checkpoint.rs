//! Recovery lines of teams, as the leader sees them: what members hand over is put aside until the parts
//! of all have come, and replaces their pages in the heap then, as one commit.
//!
//! ```text
//!   Offer, Pages … Complete ──► put aside ──all parts complete──► into the log ──► one commit ──► Taken
//!                                  │ a member is lost or withdraws, a connection ends
//!                                  └──────► dropped ──► Refused
//! ```
//!
//! How a line gets into the log, and when there is no room for it, is told in [`team_checkpoint_wal`](super::team_checkpoint_wal).
//!
//! **Invariants**
//! 1. A line is taken only while all who handed over parts of it are members: so a team that was formed
//!    because one of them was lost finds the line it asks for unchanged.
//! 2. Pages that changed since a line are added to that line alone.
//! 3. Once a team has asked for the newest line, no line of an earlier formation is taken, although its
//!    lives may be the same.
//! 4. No line waits for a part that its member has withdrawn, whoever comes first.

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

/// Of so many teams it is known how they go on from their newest lines, and which formation is the newest.
/// A team that is removed does not count.
pub(super) const TEAMS_MAX: usize = 1024;

/// Once lines have changed so many pages, 16 MiB, a checkpoint is taken behind the next one, though none is due.
const HEAP_CHECKPOINT_THRESHOLD_PAGES: u64 = 4096;

/// The lines of all teams.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct TeamCheckpoints {
    newest: BTreeMap<TeamId, CommitNumber>,
    /// What their coordinators said of them, of the last ones.
    states: BTreeMap<CommitNumber, Vec<u8>>,
    /// What is being handed over.
    pub(super) pending: BTreeMap<TeamId, PendingCheckpoint>,
    /// How often a team has begun in this term,
    epoch_counter: u32,
    /// and which formation of each is the newest.
    epochs: BTreeMap<TeamId, u64>,
    /// The newest line of each that will not be complete: who offers a part of it later hears that at once.
    abandoned: BTreeMap<TeamId, (u64, u32)>,
    /// The commit of this leader's newest [discard](super::discard).
    pub(super) last_discard: CommitNumber,
}

/// A line of which not all parts have come.
#[derive(Debug, Clone, Hash)]
pub(super) struct PendingCheckpoint {
    epoch: u64,
    ordinal: u32,
    /// Of the first part that was offered.
    base: CheckpointBase,
    /// By rank.
    pub(super) shards: Vec<Option<Shard>>,
    pub(super) cursor: WriteCursor,
}

/// What one member hands over.
#[derive(Debug, Clone, Hash)]
pub(super) struct Shard {
    connection: ConnectionId,
    incarnation: Incarnation,
    /// In the order in which they came.
    pub(super) pages: Vec<(PageNumber, Arc<PageBytes>)>,
    /// Once it is complete.
    state: Option<Vec<u8>>,
}

impl TeamCheckpoints {
    /// The newest line of each team. Of one that was forgotten the number alone is left.
    pub(super) fn newest(&self) -> impl ExactSizeIterator<Item = (TeamId, CommitNumber, &[u8])> {
        self.newest.iter().map(|(team, number)| {
            let state = self.states.get(number);
            (*team, *number, state.map_or(&[][..], Vec::as_slice))
        })
    }

    /// Takes the newest line of a team. The oldest of very many are forgotten: their teams can be told that
    /// they cannot go back to them, and not that there was none, as their pages are no longer zeros.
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

    /// The newest line of a team, if there is one.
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

    /// The commit that took the newest line of any team.
    pub(super) fn last(&self) -> CommitNumber {
        self.newest.values().copied().max().unwrap_or_default()
    }

    pub(super) fn number(&self, team: TeamId) -> CommitNumber {
        self.newest.get(&team).copied().unwrap_or_default()
    }

    /// Whether an offer is not of a formation that has ended, as far as is known.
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

    /// Whether all parts of the line that a team hands over have come.
    pub(super) fn is_complete(&self, team: TeamId) -> bool {
        self.pending
            .get(&team)
            .is_some_and(PendingCheckpoint::is_complete)
    }

    /// A team of which that is so.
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
        // Of several parts that hold all, each says on its own what it needs to be there.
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

    /// What the coordinator says of the line; it is the first.
    pub(super) fn state(&self) -> &[u8] {
        let first = self.shards.first().and_then(Option::as_ref);
        let state = first.and_then(|shard| shard.state.as_deref());
        state.unwrap_or_default()
    }
}

pub(super) type RequestResult = Result<(), TeamCheckpointError>;

impl Leader {
    /// Takes what a member of a team says of recovery lines.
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
            // The others hear that it is abandoned, and this one why.
            if let Some(team) = self.team_checkpoints.team_of(connection) {
                self.team_checkpoints.remove_shard(connection);
                self.abandon_team_checkpoint(team);
            }
            self.send_team_reply(connection, TeamCheckpointResponse::Rejected(refusal));
        }
    }

    /// Starts and returns a new formation. Nothing that was handed over before is taken any more.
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

    /// A line that a part is missing of, and will be.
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

    /// Answers with pages of a line. Later lines of the same team have not changed what it has not
    /// loaded.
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
        // Who offers a part of a later line knows that the one before has come to nothing.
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
            // Of a line that was given up.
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

    /// All parts are there, and their pages in the log: they become a commit.
    pub(super) fn commit_team_checkpoint(&mut self, now: Time, team: TeamId) {
        let Some(pending) = self.team_checkpoints.pending.remove(&team) else {
            return;
        };
        let number = self.last_commit.next();
        self.last_commit = number;
        if self.settings.reveals_on_append() {
            self.logged = number;
        }
        // Whoever hears of the line finds it in the log.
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
        // Most of the log are lines now. To read short ones again takes less than to make a checkpoint of each. But where
        // the log lacks bytes of other commits, it is of no use behind the newest checkpoint.
        let is_long = self.pages.checkpoint.dirty_count() >= HEAP_CHECKPOINT_THRESHOLD_PAGES;
        if self.settings.checkpoint.is_some() && (is_long || self.is_invalidate_mode()) {
            self.request_checkpoint(now);
        }
    }

    /// Transactions do not read weak pages, but may have fetched them with their neighbours.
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

    /// A member's life has ended: no line is taken that it has a part in.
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

    /// A connection has ended: whoever handed over a part on it does so no more.
    pub(super) fn abandon_shard_of_connection(&mut self, connection: ConnectionId) {
        if let Some(team) = self.team_checkpoints.team_of(connection) {
            self.abandon_team_checkpoint(team);
        }
    }

    fn abandon_team_checkpoint(&mut self, team: TeamId) {
        self.reject_team_checkpoint(team, TeamCheckpointError::Aborted);
    }

    /// Drops all parts of the line that a team hands over, if there is one.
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

/// Notes something of a team; of very many, the one with the least is forgotten, which is the oldest, as
/// formations ascend.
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
