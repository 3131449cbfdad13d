//! Writes team checkpoints to the write-ahead log. Once all shards are stored, the published pages
//! are appended in small batches so that transactions can commit in between. A final record with
//! the manifest commits the checkpoint.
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

use plurix_wire::message::team_checkpoint::TeamCheckpointError;
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::team_manifest::ManifestUpdate;
use plurix_wire::wal_record::{Body, HEADER_BYTES, Record};
use plurix_wire::{PAGE_BYTES, TeamId, team_checkpoint_pages};

use super::catalog::Catalog;
use super::uploads::Uploads;
use crate::leader::context::Context;
use crate::{Span, Time};

/// Number of pages written per batch, which takes about 20 µs.
const BATCH_PAGES: usize = 16;
/// Maximum log space for one page in bytes, including record headers.
const PAGE_RECORD_BYTES: u64 = (PAGE_BYTES + 2 * HEADER_BYTES) as u64;
/// Size of a team checkpoint's commit record in bytes, excluding the manifest update.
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
pub(super) struct WalWriter {
    team: Option<TeamId>,
    /// When the next batch is due.
    due: Time,
    /// When the writer started to wait for log space.
    pub(super) stalled_since: Option<Time>,
    /// Since when a checkpoint has waited for the previous one to be replicated.
    backlog_since: Option<Time>,
    /// End of the pause after a wait for replication. The pause lets a heartbeat renew the leader's
    /// lease.
    resume_at: Time,
    /// Set while no new team checkpoint may start, so that heap checkpoints can run.
    pub(super) is_paused: bool,
}

impl WalWriter {
    pub(super) fn due(&self) -> Option<Time> {
        self.team.map(|_| self.due)
    }

    /// Returns whether a team checkpoint is partly written to the log.
    pub(super) fn is_writing(&self, uploads: &Uploads) -> bool {
        let pending = self.team.and_then(|team| uploads.get(team));
        pending.is_some_and(|pending| pending.chunks() > 0)
    }

    /// Appends the next batch of a team checkpoint to the WAL. If no checkpoint is being written,
    /// selects one whose shards are all stored. Returns the team once its pages are written and
    /// space for its commit record is reserved.
    pub(super) fn write(
        &mut self,
        now: Time,
        uploads: &mut Uploads,
        catalog: &Catalog,
        cx: &mut Context,
    ) -> Option<TeamId> {
        let team = uploads.next_complete(self.team);
        if team != self.team {
            (self.team, self.stalled_since) = (team, None);
        }
        let team = team?;
        let is_starting = !self.is_writing(uploads);
        self.due = now + POLL_INTERVAL;
        if is_starting && self.must_wait_for_replicas(now, catalog, cx) {
            return None;
        }
        let may_write = !(is_starting && self.is_paused);
        if may_write && let Some(is_done) = write_batch(team, uploads, cx) {
            (self.due, self.stalled_since) = (now, None);
            return is_done.then_some(team);
        }
        if now.since(*self.stalled_since.get_or_insert(now)) >= LOG_FULL_TIMEOUT {
            cx.counters.log_full += 1;
            uploads.reject(team, TeamCheckpointError::LogFull, cx);
        }
        None
    }

    /// Applies backpressure: a team checkpoint is not written until a quorum has the previous one.
    /// Otherwise the replication backlog on a slow link grows without bound, and every commit and
    /// membership change is delayed by it.
    fn must_wait_for_replicas(&mut self, now: Time, catalog: &Catalog, cx: &Context) -> bool {
        if cx.settings.is_replicated && catalog.last() > cx.log.logged() {
            let waited = now.since(*self.backlog_since.get_or_insert(now));
            self.resume_at = now + waited.min(LEASE_PAUSE_MAX);
            return true;
        }
        self.backlog_since = None;
        now < self.resume_at
    }
}

/// Returns the log space that the record of `update` needs, in bytes.
pub(super) fn commit_record_bytes(update: &ManifestUpdate) -> u64 {
    COMMIT_RECORD_BYTES + update.to_bytes().len() as u64
}

/// Writes up to `BATCH_PAGES` pages. Returns whether the checkpoint is ready to commit, or `None`
/// if the log is full.
fn write_batch(team: TeamId, uploads: &mut Uploads, cx: &mut Context) -> Option<bool> {
    let pending = uploads.get_mut(team)?;
    let mut left = BATCH_PAGES;
    while left > 0 {
        // Leave half of the log space for concurrent commits.
        let fits = (cx.log.space / 2 / PAGE_RECORD_BYTES).min(left as u64) as usize;
        let Some(pages) = pending.next_unwritten(fits) else {
            let bytes = commit_record_bytes(&pending.update());
            return cx.log.reserve(bytes).then_some(true);
        };
        let count = pages.len();
        if count == 0 {
            return None;
        }
        let skip_first = mutant::triggers(Mutant::DropCheckpointPage);
        let pages = pages.iter().skip(usize::from(skip_first));
        let writes = team_checkpoint_pages::encode(pages.map(|(page, bytes)| (*page, &**bytes)));
        let body = Body::TeamCheckpointChunk {
            team,
            chunk: pending.chunks(),
            writes,
        };
        let stamp = cx.log.stamp();
        let record = Record { stamp, body };
        let is_reserved = cx.log.reserve(record.encoded_bytes() as u64);
        assert!(is_reserved, "the batch was sized to fit in the log");
        cx.append(record.body);
        pending.on_chunk_written(count);
        left -= count;
    }
    Some(false)
}
