//! Writes team checkpoints to the write-ahead log. Once all shards have arrived, the pages are
//! appended in small batches so that transactions can commit in between. A final record commits the
//! checkpoint.
//!
//! ```text
//!   all shards ──► page record ──► … ──► commit record
//!                      │ a member fails      ▲ waits while the log is full, and is
//!                      ▼                     └ rejected after a timeout
//!                   abandoned: page records without a commit record have no effect
//! ```
//!
//! **Invariants**
//! 1. Only one team checkpoint is written at a time, so a log reader buffers the pages of at most
//!    one.
//! 2. No heap checkpoint starts in the middle of a team checkpoint, because a replay from that
//!    position would miss the earlier page records.

use std::sync::Arc;

use plurix_wire::message::team_checkpoint::TeamCheckpointError;
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::team_checkpoint_pages::{self, StagedTeamCheckpoint};
use plurix_wire::wal_record::{Body, HEADER_BYTES, Record};
use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber, TeamId};

use super::Leader;
use super::team_checkpoint::PendingCheckpoint;
use crate::{Span, Time};

/// Number of pages written per batch, which takes about 20 µs.
const BATCH_PAGES: usize = 16;
/// Maximum log space for one page in bytes, including record headers.
const PAGE_RECORD_BYTES: u64 = (PAGE_BYTES + 2 * HEADER_BYTES) as u64;
/// Size of a team checkpoint's commit record in bytes, excluding the team's state.
const COMMIT_RECORD_BYTES: u64 = HEADER_BYTES as u64 + 24;
/// Polling interval while waiting for log space or for replication.
const POLL_INTERVAL: Span = Span::from_millis(1);
/// Time after which a team checkpoint that is waiting for log space is rejected. The store retries
/// a full disk once per second.
const LOG_FULL_TIMEOUT: Span = Span::from_millis(3_000);

/// Maximum pause after a replication backlog has drained. It lets a heartbeat renew the leader's
/// lease, without which no commit is answered.
const LEASE_PAUSE_MAX: Span = Span::from_millis(300);

/// State of the team checkpoint that is being written to the log.
#[derive(Debug, Clone, Default)]
pub(super) struct TeamWalWriter {
    team: Option<TeamId>,
    /// When the next batch is due.
    due: Time,
    /// When the writer started to wait for log space.
    stalled_since: Option<Time>,
    /// Since when a checkpoint has waited for the previous one to be replicated.
    backlog_since: Option<Time>,
    /// End of the pause that follows a wait for replication.
    resume_at: Time,
    /// Set while no new team checkpoint may start, so that heap checkpoints can run.
    is_paused: bool,
    /// During replay, the pages read so far of a team checkpoint that is not yet committed.
    pub(super) staged: StagedTeamCheckpoint,
}

impl TeamWalWriter {
    pub(super) fn due(&self) -> Option<Time> {
        self.team.map(|_| self.due)
    }
}

/// Progress of writing a team checkpoint to the log.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(super) struct WriteCursor {
    /// Index of the shard that contains the next page.
    shard: usize,
    /// Index of the next page within its shard.
    page: usize,
    pub(super) chunks: u32,
}

impl PendingCheckpoint {
    /// Returns up to `limit` unwritten pages in ascending order, or `None` if all pages are
    /// written.
    fn next_unwritten(&mut self, limit: usize) -> Option<&[(PageNumber, Arc<PageBytes>)]> {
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

impl Leader {
    /// Writes the next batch of the current team checkpoint, or starts on another whose shards are
    /// complete.
    pub(super) fn write_team_checkpoint(&mut self, now: Time) {
        let checkpoints = &self.team_checkpoints;
        let current = self
            .team_wal
            .team
            .filter(|team| checkpoints.is_complete(*team));
        let team = current.or_else(|| checkpoints.next_complete());
        if team != self.team_wal.team {
            (self.team_wal.team, self.team_wal.stalled_since) = (team, None);
        }
        let Some(team) = team else { return };
        if self.must_wait_for_replicas(now) {
            self.team_wal.due = now + POLL_INTERVAL;
            return;
        }
        let mut left = BATCH_PAGES;
        while left > 0 {
            let Some(written) = self.write_batch(now, team, left) else {
                return self.wait_for_log_space(now, team);
            };
            left -= written;
        }
        (self.team_wal.due, self.team_wal.stalled_since) = (now, None);
    }

    /// Applies backpressure: a team checkpoint is not written until a quorum has the previous one.
    /// Otherwise the replication backlog on a slow link grows without bound, and every commit and
    /// membership change is delayed by it.
    fn must_wait_for_replicas(&mut self, now: Time) -> bool {
        if !self.settings.is_replicated || self.is_writing_team_checkpoint() {
            return false;
        }
        let log = &mut *self.team_wal;
        if self.team_checkpoints.last() > self.logged {
            let waited = now.since(*log.backlog_since.get_or_insert(now));
            log.resume_at = now + waited.min(LEASE_PAUSE_MAX);
            return true;
        }
        log.backlog_since = None;
        now < log.resume_at
    }

    /// Writes up to `limit` pages, or commits the checkpoint if all pages are written. Returns the
    /// number of pages written (`limit` for the commit), or `None` if the log is full.
    fn write_batch(&mut self, now: Time, team: TeamId, limit: usize) -> Option<usize> {
        if self.team_wal.is_paused && !self.is_writing_team_checkpoint() {
            return None;
        }
        // Leave half of the log space for concurrent commits.
        let fits = (self.log_space / 2 / PAGE_RECORD_BYTES).min(limit as u64) as usize;
        let pending = self.team_checkpoints.pending.get_mut(&team)?;
        let Some(pages) = pending.next_unwritten(fits) else {
            let bytes = COMMIT_RECORD_BYTES + pending.state().len() as u64;
            self.log_space = self.log_space.checked_sub(bytes)?;
            self.commit_team_checkpoint(now, team);
            return Some(limit);
        };
        let count = pages.len();
        if count == 0 {
            return None;
        }
        let skip_first = mutant::triggers(Mutant::DropCheckpointPage);
        let pages = pages.iter().skip(usize::from(skip_first));
        let writes = team_checkpoint_pages::encode(pages.map(|(page, bytes)| (*page, &**bytes)));
        let chunk = pending.cursor.chunks;
        pending.cursor.page += count;
        pending.cursor.chunks += 1;
        let body = Body::TeamCheckpointChunk {
            team,
            chunk,
            writes,
        };
        let record = Record {
            stamp: self.stamp(),
            body,
        };
        self.log_space -= record.encoded_bytes() as u64;
        self.append(record.body);
        Some(count)
    }

    fn wait_for_log_space(&mut self, now: Time, team: TeamId) {
        let since = *self.team_wal.stalled_since.get_or_insert(now);
        self.team_wal.due = now + POLL_INTERVAL;
        if now.since(since) >= LOG_FULL_TIMEOUT {
            self.counters.log_full += 1;
            self.reject_team_checkpoint(team, TeamCheckpointError::LogFull);
        }
    }

    /// Pauses or resumes new team checkpoints, which wait as if the log were full. A partly written
    /// one continues, because it blocks heap checkpoints until it completes.
    pub fn pause_team_checkpoints(&mut self, paused: bool) {
        self.team_wal.is_paused = paused;
    }

    /// Returns whether a partly written team checkpoint is waiting for log space. No heap
    /// checkpoint can run to free space in this state.
    #[must_use]
    pub fn is_team_checkpoint_stalled(&self) -> bool {
        self.team_wal.stalled_since.is_some() && self.is_writing_team_checkpoint()
    }

    /// Returns whether a team checkpoint is partly written to the log.
    pub(super) fn is_writing_team_checkpoint(&self) -> bool {
        let pending = self.team_wal.team;
        let pending = pending.and_then(|team| self.team_checkpoints.pending.get(&team));
        pending.is_some_and(|pending| pending.cursor.chunks > 0)
    }
}
