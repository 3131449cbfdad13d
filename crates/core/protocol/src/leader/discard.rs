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
use plurix_wire::{CommitNumber, PAGE_BYTES, PageNumber, TeamId, WriteSet, WriteSetBuilder};

use super::Leader;
use crate::Time;

/// The team under which discards are logged. No real team may use this id.
pub(super) const DISCARDS: TeamId = TeamId(u64::MAX);
/// Maximum number of pages in one commit, so that other work continues in between.
const BATCH_PAGES: usize = 1024;

impl Leader {
    /// Discards the next batch of the requested pages.
    pub(super) fn discard(&mut self, now: Time, request: &Discard) -> TeamCheckpointResponse {
        let Discard {
            team, range: run, ..
        } = *request;
        let end = u64::from(run.first.0) + u64::from(run.count);
        if end > self.settings.heap_bytes / PAGE_BYTES as u64 || request.snapshot > self.last_commit
        {
            return TeamCheckpointResponse::Rejected(TeamCheckpointError::Malformed);
        }
        if let Some(team) = team {
            self.fence_team(team);
        }
        let team = team.filter(|team| self.team_checkpoints.number(*team) > CommitNumber(0));
        let pages: Vec<_> = self.pages.in_use(run).take(BATCH_PAGES).collect();
        let mut done = match pages.get(BATCH_PAGES - 1) {
            Some(last) => last.0 - run.first.0 + 1,
            None => run.count,
        };
        let is_newer = |page: &PageNumber| self.pages.version(*page) > request.snapshot;
        let has_work = team.is_some() || !pages.is_empty();
        // The log records of two team checkpoints must not be interleaved.
        let must_retry = has_work
            && (pages.iter().any(is_newer)
                || self.is_writing_team_checkpoint()
                || !self.commit_discard(now, team, &pages));
        if must_retry {
            done = 0;
        }
        TeamCheckpointResponse::Discarded {
            pages: done,
            is_logged: !must_retry && self.team_checkpoints.last_discard <= self.logged,
        }
    }

    /// Logs and applies a discard. Returns `false` if the log is full.
    fn commit_discard(&mut self, now: Time, team: Option<TeamId>, pages: &[PageNumber]) -> bool {
        let mut writes = WriteSetBuilder::new();
        for page in pages {
            // The log record omits the trailing zeros of a page.
            writes.push(*page, 0, &[0]);
        }
        let writes = writes.finish();
        let bytes = Record::commit_bytes(&writes) + 2 * HEADER_BYTES;
        let Some(room) = self.log_space.checked_sub(bytes as u64) else {
            return false;
        };
        self.log_space = room;
        if !pages.is_empty() {
            self.append(Body::TeamCheckpointChunk {
                team: DISCARDS,
                chunk: 0,
                writes,
            });
        }
        let number = self.last_commit.next();
        self.last_commit = number;
        if self.settings.reveals_on_append() {
            self.logged = number;
        }
        let state = team.map_or_else(Vec::new, |team| team.0.to_le_bytes().to_vec());
        self.append(Body::TeamCheckpoint {
            team: DISCARDS,
            chunks: u32::from(!pages.is_empty()),
            state: state.clone().into(),
        });
        for page in pages {
            self.send_page_to_holders(number, *page, &[0; PAGE_BYTES]);
            self.pages.discard(number, *page);
        }
        self.remove_discarded_team(&state);
        self.team_checkpoints.last_discard = number;
        self.versions.push(number, &WriteSet::default(), &[]);
        self.counters.commits += 1;
        self.maybe_checkpoint_heap(now);
        true
    }

    /// Deletes the checkpoint of the team that the `state` of a discard names, if any.
    pub(super) fn remove_discarded_team(&mut self, state: &[u8]) {
        if let Ok(team) = state.try_into() {
            self.team_checkpoints
                .remove(TeamId(u64::from_le_bytes(team)));
        }
    }

    /// Returns `true` each time that enough pages were discarded to make it worthwhile to return
    /// free memory to the operating system.
    pub fn should_trim_memory(&mut self) -> bool {
        const TRIM_PAGES: u64 = (16 << 20) / PAGE_BYTES as u64;
        let is_due = self.pages.discarded >= TRIM_PAGES;
        if is_due {
            self.pages.discarded = 0;
            *self.frame_pool = super::pages::FramePool::default();
        }
        is_due
    }
}
