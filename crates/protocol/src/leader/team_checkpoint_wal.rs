//! Recovery lines on their way into the log. Once all parts of a line have come, its pages are written there a few
//! at a time, so that commits go on in between; behind the last ones the line is taken.
//!
//! ```text
//!   complete ──► some pages ──► … ──► the record of the line: taken
//!                    │ a member is lost      ▲ waits while the log has no room, and is refused if it
//!                    ▼                       └ gets none
//!                 abandoned: pages without that record change nothing
//! ```
//!
//! **Invariants**
//! 1. One line is written at a time: whoever reads the log has the pages of one in memory.
//! 2. No checkpoint is cut within a line, for who starts there would lack the pages before.

use std::sync::Arc;

use plurix_wire::message::team_checkpoint::TeamCheckpointError;
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::team_checkpoint_pages::{self, StagedTeamCheckpoint};
use plurix_wire::wal_record::{Body, HEADER_BYTES, Record};
use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber, TeamId};

use super::Leader;
use super::team_checkpoint::PendingCheckpoint;
use crate::{Span, Time};

/// Pages written in one go: some 20 µs of work.
const BATCH_PAGES: usize = 16;
/// What a page takes in the log at most, in bytes, the headers of its record included.
const PAGE_RECORD_BYTES: u64 = (PAGE_BYTES + 2 * HEADER_BYTES) as u64;
/// What the record of a line takes beside its state.
const COMMIT_RECORD_BYTES: u64 = HEADER_BYTES as u64 + 24;
/// A log without room is looked at again after so long,
const POLL_INTERVAL: Span = Span::from_millis(1);
/// and a line refused that has waited so long: a disk that was full is tried again each second.
const LOG_FULL_TIMEOUT: Span = Span::from_millis(3_000);

/// Maximum pause after a replication backlog has drained. It lets a heartbeat renew the leader's
/// lease, without which no commit is answered.
const LEASE_PAUSE_MAX: Span = Span::from_millis(300);

/// Which line is being written.
#[derive(Debug, Clone, Default)]
pub(super) struct TeamWalWriter {
    team: Option<TeamId>,
    /// When it goes on.
    due: Time,
    /// Since when the log has had no room.
    stalled_since: Option<Time>,
    /// Since when a checkpoint has waited for the previous one to be replicated.
    backlog_since: Option<Time>,
    /// End of the pause after such a wait.
    resume_at: Time,
    /// No line begins, so that checkpoints can.
    is_paused: bool,
    /// What a replay has read of a line so far.
    pub(super) staged: StagedTeamCheckpoint,
}

impl TeamWalWriter {
    pub(super) fn due(&self) -> Option<Time> {
        self.team.map(|_| self.due)
    }
}

/// How much of a line is in the log.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(super) struct WriteCursor {
    /// The next page is in this part,
    shard: usize,
    /// and there at this place.
    page: usize,
    pub(super) chunks: u32,
}

impl PendingCheckpoint {
    /// The next pages for the log, ascending and at most `limit`; `None` behind the last one.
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
    /// Goes on with the line that is being written, or the next one that is complete.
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

    /// Applies backpressure: a checkpoint is not written until a quorum has the previous one.
    /// Otherwise the replication backlog on a slow link grows without bound, and every commit and
    /// membership change waits behind it.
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

    /// Writes up to `limit` pages, or behind the last one takes the line, which counts as so many; returns how
    /// many it has written, if the log has room.
    fn write_batch(&mut self, now: Time, team: TeamId, limit: usize) -> Option<usize> {
        if self.team_wal.is_paused && !self.is_writing_team_checkpoint() {
            return None;
        }
        // Half of the room is for commits that come meanwhile.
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

    /// Whether lines wait as if the log had no room. One that has begun goes on, for no checkpoint can before its end.
    pub fn pause_team_checkpoints(&mut self, paused: bool) {
        self.team_wal.is_paused = paused;
    }

    /// Whether a line that has begun waits for room. No checkpoint can give it any.
    #[must_use]
    pub fn is_team_checkpoint_stalled(&self) -> bool {
        self.team_wal.stalled_since.is_some() && self.is_writing_team_checkpoint()
    }

    /// Whether some pages of a line are in the log, and others are to follow.
    pub(super) fn is_writing_team_checkpoint(&self) -> bool {
        let pending = self.team_wal.team;
        let pending = pending.and_then(|team| self.team_checkpoints.pending.get(&team));
        pending.is_some_and(|pending| pending.cursor.chunks > 0)
    }
}
