//! Discarding pages: the leader resets a range of the heap to zeros and releases its memory, at a
//! cost that depends on the pages in use and not on the size of the range.
//!
//! A discard is logged as a checkpoint of the reserved team [`DISCARDS`] whose pages are all zero,
//! so replay, replication and backups need no special handling. The checkpoint's state is either
//! empty or the id of a team whose own checkpoint is deleted by the discard.
//!
//! **Invariant**: a request never changes a page that was written after [`Discard::snapshot`]. A
//! delayed or repeated request therefore cannot damage the next owner of the memory.

use plurix_wire::message::team_checkpoint::{Discard, TeamCheckpointError, TeamCheckpointResponse};
use plurix_wire::wal_record::{Body, HEADER_BYTES, Record};
use plurix_wire::{CommitNumber, PAGE_BYTES, PageNumber, TeamId, WriteSetBuilder};

use super::{TeamCheckpoints, heap_pages, next_commit};
use crate::leader::context::Context;
use crate::leader::update_streams::UpdateStreams;

/// The team under which discards are logged. No real team may use this id.
pub(super) const DISCARDS: TeamId = TeamId(u64::MAX);
/// Maximum number of pages in one commit, so that other work continues in between.
const BATCH_PAGES: usize = 1024;

impl TeamCheckpoints {
    /// Discards the next batch of the requested pages.
    pub(super) fn discard(
        &mut self,
        request: &Discard,
        streams: &mut UpdateStreams,
        cx: &mut Context,
    ) -> TeamCheckpointResponse {
        let (team, range) = (request.team, request.range);
        if range.end() > heap_pages(cx) || request.snapshot > cx.log.last_commit() {
            return TeamCheckpointResponse::Fatal(TeamCheckpointError::Malformed);
        }
        if let Some(team) = team {
            self.uploads.fence(team, cx);
        }
        let team = team.filter(|team| self.catalog.number(*team) > CommitNumber(0));
        let pages: Vec<_> = cx.pages.in_use(range).take(BATCH_PAGES).collect();
        let done = match pages.get(BATCH_PAGES - 1) {
            Some(last) => last.0 - range.first.0 + 1,
            None => range.count,
        };
        let is_newer = |page: &PageNumber| cx.pages.version(*page) > request.snapshot;
        let has_work = team.is_some() || !pages.is_empty();
        // The log records of two team checkpoints must not be interleaved.
        let must_retry = has_work
            && (pages.iter().any(is_newer)
                || self.is_writing()
                || !self.commit_discard(team, &pages, streams, cx));
        TeamCheckpointResponse::Discarded {
            pages: if must_retry { 0 } else { done },
            is_logged: !must_retry && self.last_discard <= cx.log.logged(),
        }
    }

    /// Logs and applies a discard. Returns `false` if the log is full.
    fn commit_discard(
        &mut self,
        team: Option<TeamId>,
        pages: &[PageNumber],
        streams: &mut UpdateStreams,
        cx: &mut Context,
    ) -> bool {
        let mut writes = WriteSetBuilder::new();
        for page in pages {
            // One zero byte stands for an all-zero page, because the log record omits a page's
            // trailing zeros.
            writes.push(*page, 0, &[0]);
        }
        let writes = writes.finish();
        let bytes = Record::commit_bytes(&writes) + 2 * HEADER_BYTES;
        if !cx.log.reserve(bytes as u64) {
            return false;
        }
        if !pages.is_empty() {
            cx.append(Body::TeamCheckpointChunk {
                team: DISCARDS,
                chunk: 0,
                writes,
            });
        }
        let number = next_commit(cx);
        let state = team.map_or_else(Vec::new, |team| team.0.to_le_bytes().to_vec());
        cx.append(Body::TeamCheckpoint {
            team: DISCARDS,
            chunks: u32::from(!pages.is_empty()),
            state: state.clone().into(),
        });
        for page in pages {
            streams.queue_page(*page, &[0; PAGE_BYTES], cx);
            cx.pages.discard(number, *page);
        }
        if let Some(team) = team {
            (self.retention).on_commit(team, number, self.catalog.shards(team), &[]);
            self.awaited = number;
        }
        self.remove_discarded_team(&state);
        self.last_discard = number;
        true
    }

    /// Deletes the checkpoint of the team that the `state` of a discard names, if any.
    pub(super) fn remove_discarded_team(&mut self, state: &[u8]) {
        if let Ok(team) = state.try_into() {
            self.catalog.remove(TeamId(u64::from_le_bytes(team)));
        }
    }
}
