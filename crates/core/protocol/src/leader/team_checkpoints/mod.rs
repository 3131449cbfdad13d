//! The leader's side of team checkpoints. The shards that a team's stations upload are staged until
//! all are complete, and then replace their pages in the heap in a single commit.
//!
//! ```text
//!   begin, pages …, end shard ─► staged ──all shards complete──► logged ──► one commit ──► reply
//!                                  │ a member fails or withdraws, or a connection closes
//!                                  └──────► dropped ──► rejected
//! ```
//!
//! See [`wal`] for how a checkpoint is logged, and for what happens if the log is full.
//!
//! **Invariants**
//! 1. A checkpoint commits only while all stations that uploaded a shard are members. A team that
//!    recovers from the failure of one of them therefore finds its latest checkpoint unchanged.
//! 2. An incremental shard is applied only to the checkpoint on which it is based.
//! 3. Once a team has queried its latest checkpoint, no checkpoint from an earlier membership epoch
//!    commits, even if the incarnations are the same.
//! 4. A checkpoint never waits for a withdrawn shard, regardless of the order in which the messages
//!    arrive.

mod catalog;
mod discard;
mod snooping;
mod uploads;
mod wal;

use std::sync::Arc;

use bytes::BytesMut;
use plurix_wire::message::peer::{Pages, SERVED_PAGES_MAX};
use plurix_wire::message::team_checkpoint::{
    PageDigests, TEAM_CHECKPOINT_STATE_BYTES_MAX, TeamCheckpoint, TeamCheckpointError,
    TeamCheckpointRequest, TeamCheckpointResponse,
};
use plurix_wire::message::{PageRange, ToStation};
use plurix_wire::team_checkpoint_pages::StagedTeamCheckpoint;
use plurix_wire::wal_record::Body;
use plurix_wire::{CommitNumber, Incarnation, PAGE_BYTES, PageNumber, TeamId, WriteSet};

use super::ReplayError;
use super::context::Context;
use super::pages::{FramePool, PageTable};
use super::update_streams::UpdateStreams;
use crate::state_hash::Unhashed;
use crate::{ConnectionId, Time};
pub(super) use catalog::Catalog;
use discard::DISCARDS;
use snooping::SnoopCache;
pub use snooping::SnoopedPage;
use uploads::Uploads;
use wal::WalWriter;

/// Maximum number of teams whose checkpoint state and current epoch are retained. Removed teams do
/// not count.
const TEAMS_MAX: usize = 1024;

type RequestResult = Result<(), TeamCheckpointError>;

/// The committed and pending checkpoints of all teams.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct TeamCheckpoints {
    catalog: Catalog,
    uploads: Uploads,
    wal: Unhashed<WalWriter>,
    /// During replay, the pages read so far of a team checkpoint that is not yet committed.
    replayed: Unhashed<StagedTeamCheckpoint>,
    snoop_cache: SnoopCache,
    frame_pool: Unhashed<FramePool>,
    /// The commit of this leader's newest [`discard`](mod@discard).
    last_discard: CommitNumber,
}

impl TeamCheckpoints {
    /// Handles a member's request to upload, query, load or discard checkpoint data. Returns the
    /// final reply, if the request has one.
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
            TeamCheckpointRequest::GetLatest(team) => {
                let epoch = self.uploads.fence(team, cx);
                return Some(match self.catalog.find(team) {
                    Ok(checkpoint) => TeamCheckpointResponse::Latest { epoch, checkpoint },
                    Err(error) => TeamCheckpointResponse::Fatal(error),
                });
            }
            TeamCheckpointRequest::Load {
                team,
                checkpoint,
                range,
            } => {
                let result = match self.catalog.number(team) {
                    newest if newest < checkpoint => Err(TeamCheckpointError::BaseMismatch(newest)),
                    _ => serve_pages(connection, range, cx),
                };
                return result.err().map(TeamCheckpointResponse::Fatal);
            }
            TeamCheckpointRequest::Discard(request) => {
                return Some(self.discard(&request, streams, cx));
            }
            TeamCheckpointRequest::AbortShard(header) => {
                self.uploads.withdraw_shard(&header, cx);
                Ok(())
            }
            TeamCheckpointRequest::BeginShard(header) => {
                let (uploads, newest) = (&mut self.uploads, self.catalog.number(header.team));
                let result = uploads.begin_shard(connection, sender, &header, newest, cx);
                result.inspect_err(|_| uploads.withdraw_shard(&header, cx))
            }
            TeamCheckpointRequest::Pages(pages) => self.stage_pages(connection, &pages, cx),
            TeamCheckpointRequest::Digests(digests) => self.stage_snooped(connection, &digests, cx),
            TeamCheckpointRequest::EndShard { state }
                if state.len() > TEAM_CHECKPOINT_STATE_BYTES_MAX =>
            {
                Err(TeamCheckpointError::Malformed)
            }
            TeamCheckpointRequest::EndShard { state } => {
                self.uploads.shard(connection)?.state = Some(state);
                self.write(now, streams, cx);
                Ok(())
            }
        };
        let error = result.err()?;
        // Abandon the checkpoint. The sender of this shard gets the specific error, and the other
        // stations are only notified that the checkpoint was aborted.
        self.uploads.drop_shard(connection, cx);
        Some(TeamCheckpointResponse::Rejected(error))
    }

    fn stage_pages(
        &mut self,
        connection: ConnectionId,
        pages: &Pages,
        cx: &Context,
    ) -> RequestResult {
        check_range(pages.range, cx)?;
        let max_pages = cx.settings.heap_bytes / PAGE_BYTES as u64;
        let Some(shard) = self.uploads.shard(connection) else {
            // Ignore the pages, because their checkpoint was abandoned.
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

    /// Handles the page digests of a shard: adds the snooped pages to the shard, and requests the
    /// others from the station.
    fn stage_snooped(
        &mut self,
        connection: ConnectionId,
        digests: &[PageDigests],
        cx: &mut Context,
    ) -> RequestResult {
        for pages in digests {
            check_range(pages.range, cx)?;
            if pages.digests.len() != pages.range.count as usize {
                return Err(TeamCheckpointError::Malformed);
            }
        }
        let mut missing = Vec::new();
        // If the checkpoint was abandoned, no pages are requested.
        if let Some(shard) = self.uploads.shard(connection) {
            for (page, digest) in digests.iter().flat_map(PageDigests::iter) {
                match self.snoop_cache.look_up(page, digest) {
                    Some(bytes) => shard.pages.push((page, bytes)),
                    None => missing.push(page),
                }
            }
        }
        let missing = PageRange::coalesce(missing);
        reply(connection, TeamCheckpointResponse::Missing(missing), cx);
        Ok(())
    }

    /// Writes the next batch of a complete checkpoint to the log, and commits the checkpoint after
    /// its last batch.
    pub(super) fn write(&mut self, now: Time, streams: &mut UpdateStreams, cx: &mut Context) {
        let Some(team) = self.wal.write(now, &mut self.uploads, &self.catalog, cx) else {
            return;
        };
        let pending = self.uploads.remove(team).expect("it was just written");
        let (number, state) = (next_commit(cx), pending.state().to_vec());
        // Log the commit record before any station is sent the checkpoint's pages or its result.
        cx.append(Body::TeamCheckpoint {
            team,
            chunks: pending.chunks(),
            state: state.clone().into(),
        });
        for shard in pending.into_shards() {
            for (page, frame) in shard.pages {
                streams.queue_page(page, &frame, cx);
                if let Some(replaced) = cx.pages.replace(number, page, frame) {
                    self.frame_pool.recycle(replaced);
                }
            }
            let response = TeamCheckpointResponse::Committed(number);
            reply(shard.connection, response, cx);
        }
        self.catalog.insert(team, TeamCheckpoint { number, state });
    }

    /// Returns when [`write`](Self::write) must next be called.
    pub(super) fn due(&self) -> Option<Time> {
        self.wal.due()
    }

    /// Returns whether a checkpoint is partly written to the log.
    pub(super) fn is_writing(&self) -> bool {
        self.wal.is_writing(&self.uploads)
    }

    /// Returns whether a partly written checkpoint is waiting for log space.
    pub(super) fn is_stalled(&self) -> bool {
        self.wal.is_waiting_for_space() && self.is_writing()
    }

    /// Returns whether the log ends in the middle of a team checkpoint, written or replayed.
    pub(super) fn blocks_heap_checkpoint(&self) -> bool {
        self.is_writing() || self.replayed.is_in_progress()
    }

    pub(super) fn set_paused(&mut self, is_paused: bool) {
        self.wal.set_paused(is_paused);
    }

    pub(super) fn on_closed(&mut self, connection: ConnectionId, cx: &mut Context) {
        self.uploads.abandon_by_connection(connection, cx);
    }

    pub(super) fn on_member_removed(&mut self, incarnation: Incarnation, cx: &mut Context) {
        self.uploads.abandon_by_member(incarnation, cx);
    }

    pub(super) fn on_snooped(&mut self, pages: Vec<SnoopedPage>, cx: &Context) {
        for page in pages {
            self.snoop_cache.insert(page, cx.settings.snooped_pages_max);
        }
    }

    /// Returns the hit rate of the snoop cache since the last call, if there were lookups.
    pub(super) fn take_snooped_percent(&mut self) -> Option<u8> {
        self.snoop_cache.take_hit_percent()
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
        } else {
            let state = state.to_vec();
            self.catalog.insert(team, TeamCheckpoint { number, state });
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

/// Sends a range of pages of the checkpoint that a team resumed from. The current heap contents can
/// be used, because the team's later checkpoints do not modify pages that it has not loaded yet.
fn serve_pages(connection: ConnectionId, range: PageRange, cx: &mut Context) -> RequestResult {
    check_range(range, cx)?;
    let frames: Vec<_> = range.pages().map(|page| cx.pages.contents(page)).collect();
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
        reply(connection, TeamCheckpointResponse::Pages(pages), cx);
    }
    Ok(())
}

fn check_range(range: PageRange, cx: &Context) -> RequestResult {
    let last = u64::from(range.first.0) + u64::from(range.count) - u64::from(range.count.min(1));
    let is_valid = (1..=SERVED_PAGES_MAX).contains(&range.count)
        && u32::try_from(last).is_ok_and(|last| cx.pages.contains(PageNumber(last)));
    is_valid.then_some(()).ok_or(TeamCheckpointError::Malformed)
}
