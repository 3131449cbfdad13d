//! The leader's side of team checkpoints. It places the stations' shards on shard stores, and
//! commits a checkpoint by logging its manifest. Only published pages pass through the leader.
//!
//! ```text
//!   begin shard ─► placed ─► end shard ──all shards stored──► logged ──► on disk ──► committed
//!                     │ a member fails or withdraws, a connection closes, or a store is gone
//!                     └──────► dropped ──► rejected
//! ```
//!
//! See [`stores`] for placement and re-replication, [`retention`] for deletion and compaction, and
//! [`wal`] for how a checkpoint is logged.
//!
//! **Invariants**
//! 1. A checkpoint commits only while all stations that uploaded a shard are members. A team that
//!    recovers from the failure of one of them therefore finds its latest checkpoint unchanged.
//! 2. An incremental shard is applied only to the checkpoint on which it is based.
//! 3. Once a team has queried its latest checkpoint, no checkpoint from an earlier membership epoch
//!    commits, even if the incarnations are the same.
//! 4. A checkpoint never waits for a withdrawn shard, regardless of the order in which the messages
//!    arrive.
//! 5. A team commits, or resumes from, only a checkpoint of which every shard has a holder.

mod catalog;
mod discard;
mod retention;
mod shards;
mod stores;
mod uploads;
mod wal;

use std::collections::VecDeque;
use std::sync::Arc;

use plurix_wire::message::peer::{Pages, SERVED_PAGES_MAX};
use plurix_wire::message::team_checkpoint::{
    ShardSummary, TEAM_CHECKPOINT_STATE_BYTES_MAX, TeamCheckpointError, TeamCheckpointRequest,
    TeamCheckpointResponse,
};
use plurix_wire::message::{PageRange, ToStation};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::team_checkpoint_pages::StagedTeamCheckpoint;
use plurix_wire::team_manifest::{ManifestUpdate, page_count, subtract};
use plurix_wire::wal_record::Body;
use plurix_wire::{CommitNumber, Incarnation, PAGE_BYTES, TeamId, WriteSet};

use super::ReplayError;
use super::context::Context;
use super::pages::{FramePool, PageTable};
use super::update_streams::UpdateStreams;
use crate::state_hash::Unhashed;
use crate::{ConnectionId, Time};
pub(super) use catalog::Catalog;
use discard::DISCARDS;
use retention::{Retention, pages_to_rewrite};
use stores::{Preference, Stores};
use uploads::{Shard, Uploads};
use wal::WalWriter;

/// Maximum number of teams whose current membership epoch is remembered.
const TEAMS_MAX: usize = 1024;

type RequestResult = Result<(), TeamCheckpointError>;

/// The committed and pending checkpoints of all teams.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct TeamCheckpoints {
    catalog: Catalog,
    uploads: Uploads,
    stores: Unhashed<Stores>,
    retention: Unhashed<Retention>,
    wal: Unhashed<WalWriter>,
    /// During replay, the pages read so far of a team checkpoint that is not yet committed.
    replayed: Unhashed<StagedTeamCheckpoint>,
    frame_pool: Unhashed<FramePool>,
    /// The commit of this leader's newest [`discard`](mod@discard).
    last_discard: CommitNumber,
    /// The commit that must become durable before checkpoints are acknowledged or shards deleted.
    awaited: CommitNumber,
    /// The acknowledgments that wait until their commits are durable, oldest first.
    acknowledgments: Vec<(CommitNumber, ConnectionId, TeamCheckpointResponse)>,
    /// Numbers of snooped pages and of all pages in shards since the last heap checkpoint.
    snooped: Unhashed<(u64, u64)>,
    /// Messages for the operator.
    warnings: Unhashed<VecDeque<String>>,
}

impl TeamCheckpoints {
    /// Handles a member's request to upload, query or discard checkpoint data. Returns the
    /// immediate reply, if the request has one.
    pub(super) fn handle(
        &mut self,
        now: Time,
        connection: ConnectionId,
        sender: Incarnation,
        request: TeamCheckpointRequest,
        streams: &mut UpdateStreams,
        cx: &mut Context,
    ) -> Option<TeamCheckpointResponse> {
        let result = match request {
            TeamCheckpointRequest::Ping => return Some(TeamCheckpointResponse::Pong),
            TeamCheckpointRequest::GetLatest(team) => return Some(self.get_latest(now, team, cx)),
            TeamCheckpointRequest::Locate { team, checkpoint } => {
                return Some(self.locate(now, team, checkpoint, cx));
            }
            TeamCheckpointRequest::Discard(request) => {
                return Some(self.discard(&request, streams, cx));
            }
            TeamCheckpointRequest::AbortShard(header) => {
                self.uploads.withdraw_shard(&header, cx);
                Ok(())
            }
            TeamCheckpointRequest::BeginShard {
                header,
                host,
                avoid,
            } => {
                let (host, rank, ordinal) = (Some(host), header.rank, header.ordinal);
                let preference = Preference { host, rank, avoid };
                let shard = Shard::new(connection, sender, &header, preference);
                let newest = self.catalog.number(header.team);
                if let Err(reason) = self.uploads.begin_shard(shard, &header, newest, cx) {
                    self.uploads.withdraw_shard(&header, cx);
                    return Some(TeamCheckpointResponse::Rejected { ordinal, reason });
                }
                self.retention.release_previous(header.team);
                Ok(())
            }
            TeamCheckpointRequest::Pages(pages) => self.stage_pages(connection, &pages, cx),
            TeamCheckpointRequest::EndShard(summary) => self.end_shard(connection, summary, cx),
        };
        if let Err(reason) = result {
            self.uploads.reject_shard(connection, reason, cx);
        }
        None
    }

    fn stage_pages(&mut self, from: ConnectionId, pages: &Pages, cx: &Context) -> RequestResult {
        let Some(shard) = self.uploads.shard(from) else {
            // Ignore the pages, because their checkpoint was abandoned.
            return Ok(());
        };
        let count = shard.pages.len() as u64 + u64::from(pages.range.count);
        let is_valid = is_in_heap(pages.range, cx) && pages.range.count <= SERVED_PAGES_MAX;
        if !is_valid || shard.summary.is_some() || count > heap_pages(cx) {
            return Err(TeamCheckpointError::Malformed);
        }
        for (page, bytes) in pages.iter() {
            shard.pages.push((page, self.frame_pool.allocate(bytes)));
        }
        Ok(())
    }

    fn end_shard(
        &mut self,
        connection: ConnectionId,
        summary: ShardSummary,
        cx: &Context,
    ) -> RequestResult {
        let Some(shard) = self.uploads.shard(connection) else {
            return Ok(());
        };
        let ranges = &summary.ranges;
        let are_valid = |ranges: &[PageRange]| {
            ranges.iter().all(|range| is_in_heap(*range, cx))
                && ranges.is_sorted_by(|one, next| one.end() <= u64::from(next.first.0))
        };
        let is_valid = summary.state.len() <= TEAM_CHECKPOINT_STATE_BYTES_MAX
            && are_valid(ranges)
            && are_valid(&summary.zeros)
            && subtract(&summary.zeros, ranges).is_empty();
        if !is_valid || shard.summary.is_some() || shard.stores.is_empty() {
            return Err(TeamCheckpointError::Malformed);
        }
        if let Some(snooped) = summary.snooped_pages {
            let ((hits, total), pages) = (*self.snooped, page_count(ranges));
            *self.snooped = (hits + snooped.min(pages), total + pages);
        }
        shard.summary = Some(summary);
        Ok(())
    }

    /// Places new shards, writes the next batch of a complete checkpoint to the log, and commits
    /// the checkpoint after its last batch.
    pub(super) fn advance(&mut self, now: Time, streams: &mut UpdateStreams, cx: &mut Context) {
        self.check_pending(now, cx);
        let Some(team) = self.wal.write(now, &mut self.uploads, &self.catalog, cx) else {
            return;
        };
        let pending = self.uploads.remove(team).expect("it was just written");
        // Log the commit record before any station is sent the checkpoint's pages or its result.
        let number = self.commit(team, pending.chunks(), pending.update(), cx);
        let rewrite = pages_to_rewrite(self.catalog.shards(team), pending.size());
        for shard in pending.into_shards() {
            if let Some((stored, _)) = shard.stored() {
                self.stores.on_stored(stored, &shard.stores);
            }
            for (page, frame) in shard.pages {
                streams.queue_page(page, &frame, cx);
                if let Some(replaced) = cx.pages.replace(number, page, frame) {
                    self.frame_pool.recycle(replaced);
                }
            }
            let committed = TeamCheckpointResponse::Committed {
                ordinal: shard.id.ordinal,
                number,
                rewrite: rewrite.clone(),
            };
            (self.acknowledgments).push((number, shard.connection, committed));
        }
    }

    /// Logs and applies `update`, for which log space must be reserved. Returns its commit number.
    fn commit(
        &mut self,
        team: TeamId,
        chunks: u32,
        update: ManifestUpdate,
        cx: &mut Context,
    ) -> CommitNumber {
        let (number, state) = (next_commit(cx), update.to_bytes().into());
        cx.append(Body::TeamCheckpoint {
            team,
            chunks,
            state,
        });
        let before = self.catalog.shards(team).to_vec();
        self.catalog.apply(team, number, update);
        (self.retention).on_commit(team, number, &before, self.catalog.shards(team));
        self.awaited = number;
        number
    }

    /// Acknowledges the checkpoints that have become durable.
    pub(super) fn acknowledge(&mut self, cx: &mut Context) {
        let is_stable = |(number, ..): &mut (CommitNumber, _, _)| {
            *number <= cx.stable() || mutant::triggers(Mutant::AckUnsyncedManifest)
        };
        let stable: Vec<_> = self.acknowledgments.extract_if(.., is_stable).collect();
        for (_, connection, committed) in stable {
            reply(connection, committed, cx);
        }
    }

    /// Returns whether a commit of a team is not durable yet.
    pub(super) fn awaits_durability(&self, cx: &Context) -> bool {
        self.awaited > cx.durable()
    }

    /// Returns when [`advance`](Self::advance) must next be called.
    pub(super) fn due(&self) -> Option<Time> {
        self.wal.due()
    }

    /// Returns whether a checkpoint is partly written to the log.
    pub(super) fn is_writing(&self) -> bool {
        self.wal.is_writing(&self.uploads)
    }

    /// Returns whether a partly written checkpoint is waiting for log space.
    pub(super) fn is_stalled(&self) -> bool {
        self.wal.stalled_since.is_some() && self.is_writing()
    }

    /// Returns whether the log ends in the middle of a team checkpoint, written or replayed.
    pub(super) fn blocks_heap_checkpoint(&self) -> bool {
        self.is_writing() || self.replayed.is_in_progress()
    }

    pub(super) fn set_paused(&mut self, is_paused: bool) {
        self.wal.is_paused = is_paused;
    }

    pub(super) fn on_closed(&mut self, now: Time, connection: ConnectionId, cx: &mut Context) {
        self.uploads.abandon_by_connection(connection, cx);
        self.acknowledgments.retain(|(_, to, _)| *to != connection);
        self.stores.on_closed(now, connection, &cx.settings);
        self.retention.pin(connection, &[]);
        self.retention.final_backups.remove(&connection);
    }

    pub(super) fn on_member_removed(&mut self, incarnation: Incarnation, cx: &mut Context) {
        self.uploads.abandon_by_member(incarnation, cx);
    }

    /// Returns the percentage of shard pages that stores have snooped since the last call, if any
    /// station has used snooping.
    pub(super) fn take_snooped_percent(&mut self) -> Option<u8> {
        let (snooped, pages) = std::mem::take(&mut *self.snooped);
        (pages > 0).then(|| (100 * snooped / pages) as u8)
    }

    /// Frees the pooled frames and returns `true` each time that 16 MiB of pages were discarded.
    pub(super) fn trim_memory(&mut self, pages: &mut PageTable) -> bool {
        let is_due = pages.discarded >= (16 << 20) / PAGE_BYTES as u64;
        if is_due {
            pages.discarded = 0;
            *self.frame_pool = FramePool::default();
        }
        is_due
    }

    pub(super) fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub(super) fn restore(&mut self, catalog: Catalog) {
        self.catalog = catalog;
    }

    /// Drops a partly logged checkpoint, which a new term never completes.
    pub(super) fn on_new_term(&mut self) {
        (self.wal, self.replayed) = Default::default();
    }

    /// Replays a page record.
    pub(super) fn replay_chunk(&mut self, team: TeamId, chunk: u32, writes: &WriteSet) {
        self.replayed.add(team, chunk, writes);
    }

    /// Replays the commit record of a checkpoint, which follows its page records.
    pub(super) fn replay_commit(
        &mut self,
        team: TeamId,
        chunks: u32,
        state: &[u8],
        cx: &mut Context,
    ) -> Result<(), ReplayError> {
        let found = cx.log.last_commit().next();
        let pages = self.replayed.take(team, chunks);
        for (page, bytes) in pages.ok_or(ReplayError::MissingTeamPages { found })?.iter() {
            if !cx.pages.contains(page) {
                return Err(ReplayError::BeyondHeap { found });
            }
            if team == DISCARDS {
                cx.pages.discard(found, page);
            } else {
                cx.pages.replace(found, page, Arc::new(bytes));
            }
        }
        let number = cx.log.next_commit(false);
        if team == DISCARDS {
            self.remove_discarded_team(state);
        } else if let Some(update) = ManifestUpdate::from_bytes(state) {
            self.catalog.apply(team, number, update);
        } else {
            return Err(ReplayError::MalformedManifest { found });
        }
        Ok(())
    }
}

/// Numbers a commit that replaces whole pages, and therefore stores no before-images.
fn next_commit(cx: &mut Context) -> CommitNumber {
    let number = cx.log.next_commit(cx.settings.reveals_on_append());
    cx.versions.push(number, &WriteSet::default(), &[]);
    cx.counters.commits += 1;
    number
}

/// Sends the response to a team checkpoint request.
pub(super) fn reply(connection: ConnectionId, response: TeamCheckpointResponse, cx: &mut Context) {
    cx.send(connection, ToStation::TeamCheckpoint(response));
}

fn heap_pages(cx: &Context) -> u64 {
    cx.settings.heap_bytes / PAGE_BYTES as u64
}

fn is_in_heap(range: PageRange, cx: &Context) -> bool {
    range.count > 0 && range.end() <= heap_pages(cx)
}
