//! Incremental heap checkpoints. A checkpoint captures the heap as of one commit number, the
//! checkpoint position, while commits continue.
//!
//! ```text
//!            due or requested                  all collected           on disk
//!   idle ──────────────────────▶ collecting ──────────────────▶ writing ───────────▶ idle
//!    ▲      dirty pages are          │ a page is copied           │ failed
//!    │      frozen                   │ before it is modified      ▼
//!    └─────────────────────────────────────────────── all frozen pages become dirty again
//! ```
//!
//! Pages modified since the previous checkpoint are collected in ascending order and in small
//! batches, which keeps event-loop iterations short and avoids flooding the disk. If a commit
//! modifies a page that is not collected yet, the checkpoint keeps the old frame and the commit
//! writes to a copy. This is the copy-on-write concurrent checkpoint of Li, Naughton and Plank
//! (1990), implemented in software and without a pause.
//!
//! **Invariant**: each collected page has its contents as of the checkpoint position.

use std::sync::Arc;

use plurix_wire::message::ToStation;
use plurix_wire::wal_record::Stamp;
use plurix_wire::{CheckpointStrategy, PageBytes, PageNumber};

use super::invalidate::RecallReason;
use super::{Command, Leader};
use crate::state_hash::Unhashed;
use crate::{ConnectionId, Span, Time};

/// Interval between two batches of a paced checkpoint, unless `COLLECT_BATCH_PAGES` pages are due
/// sooner. Pages are batched because passing them to the driver one by one costs more than copying
/// them.
const COLLECT_INTERVAL: Span = Span::from_millis(2);
const COLLECT_BATCH_PAGES: u64 = 128;
/// Delay before retrying a failed checkpoint, for example on a full disk.
const RETRY_AFTER: Span = Span::from_millis(1_000);
/// Number of copy-on-write pages (64 MiB) above which collection runs ahead of its pace.
const SAVED_PAGES_MAX: u64 = 16 << 10;

/// Schedule and strategy of periodic checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointSettings {
    /// How a checkpoint obtains its pages, and whether it blocks commits.
    pub strategy: CheckpointStrategy,
    /// Time between the starts of two checkpoints.
    pub interval: Span,
    /// Total size of modified pages, in bytes, that triggers a checkpoint before the interval has
    /// elapsed.
    pub changed_bytes: u64,
}

/// A page and its contents as of the checkpoint position.
pub type CollectedPage = (PageNumber, Arc<PageBytes>);

/// Scheduling state and progress of heap checkpoints.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct CheckpointState {
    pub(super) stage: Stage,
    /// Position of the latest checkpoint on disk.
    pub(super) durable: Stamp,
    /// When the last checkpoint started or failed.
    last_attempt: Unhashed<Time>,
    /// When the next batch of pages is due.
    next_collect: Unhashed<Time>,
    /// Set if a checkpoint must start as soon as none is in progress.
    requested: bool,
    /// Clients that are waiting for the next checkpoint.
    next_waiters: Vec<ConnectionId>,
    /// Clients that are waiting for the checkpoint in progress.
    current_waiters: Vec<ConnectionId>,
    /// After a failure, memory or disk pressure triggers no checkpoint before this time.
    retry_at: Unhashed<Time>,
    /// Number of page servers ahead of this one in the checkpoint rotation.
    rotation_index: Unhashed<u64>,
    /// Number of dirty pages at the time of another page server's latest checkpoint.
    dirty_baseline: Unhashed<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
pub(super) enum Stage {
    #[default]
    Idle,
    Collecting(Collection),
    Writing {
        position: Stamp,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Collection {
    position: Stamp,
    strategy: CheckpointStrategy,
    started: Unhashed<Time>,
    /// Period over which collection is spread. Zero means as fast as possible.
    pacing_window: Span,
    /// Total number of pages to collect.
    pages: u64,
}

impl CheckpointState {
    /// Records `stamp` as the position of the latest checkpoint on disk, and restarts the interval.
    pub(super) fn start(&mut self, now: Time, stamp: Stamp) {
        (self.durable, *self.last_attempt) = (stamp, now);
    }
}

impl Leader {
    /// Starts a checkpoint now, or as soon as the one in progress completes.
    pub(super) fn request_checkpoint(&mut self, now: Time) {
        self.checkpointing.requested = true;
        self.checkpoint_if_due(now);
    }

    /// Handles a client's request for a checkpoint of all commits so far. The latest checkpoint or
    /// the one in progress is reused if it covers them.
    pub(super) fn handle_checkpoint_request(&mut self, now: Time, connection: ConnectionId) {
        let checkpointing = &mut self.checkpointing;
        let running = match checkpointing.stage {
            Stage::Idle => None,
            Stage::Collecting(Collection { position, .. }) | Stage::Writing { position } => {
                Some(position)
            }
        };
        let has_checkpoint = checkpointing.durable != Stamp::default();
        if running.is_none() && has_checkpoint && checkpointing.durable.number == self.last_commit {
            self.commands
                .push_back(Command::SendCheckpoint { connection });
            return;
        }
        let is_running = running.is_some_and(|position| position.number == self.last_commit);
        let waiting = match is_running {
            true => &mut checkpointing.current_waiters,
            false => &mut checkpointing.next_waiters,
        };
        if !waiting.contains(&connection) {
            waiting.push(connection);
        }
        self.expedite_checkpoint();
        if !is_running {
            self.request_checkpoint(now);
        }
    }

    /// Cancels the checkpoint requests of `connection`.
    pub(super) fn remove_checkpoint_waiter(&mut self, connection: ConnectionId) {
        let CheckpointState {
            next_waiters,
            current_waiters,
            ..
        } = &mut self.checkpointing;
        next_waiters.retain(|waiter| *waiter != connection);
        current_waiters.retain(|waiter| *waiter != connection);
    }

    /// Removes and returns all clients that are waiting for a checkpoint.
    pub(super) fn take_checkpoint_waiters(&mut self) -> Vec<ConnectionId> {
        let mut waiters = std::mem::take(&mut self.checkpointing.current_waiters);
        waiters.append(&mut self.checkpointing.next_waiters);
        waiters
    }

    /// Evicts pages if memory use is over the limit. If that is not enough, requests a checkpoint
    /// so that dirty pages become evictable.
    pub(super) fn relieve_memory_pressure(&mut self, now: Time) {
        if !self.pages.is_over_limit() {
            return;
        }
        self.pages.evict(self.checkpointing.durable.number);
        let helps = self.pages.checkpoint.dirty_count() > 0 && !self.is_checkpointing();
        if self.pages.is_over_limit() && helps && now >= *self.checkpointing.retry_at {
            self.request_checkpoint(now);
        }
    }

    /// Returns the number of modified pages that are not in a completed checkpoint, or `None` if
    /// periodic checkpoints are disabled.
    #[must_use]
    pub fn uncheckpointed_pages(&self) -> Option<u64> {
        let pages = self.pages.checkpoint.uncheckpointed_count();
        self.settings.checkpoint.map(|_| pages)
    }

    /// Starts or expedites a checkpoint so that old log segments can be deleted. Call this when
    /// disk space is low.
    ///
    /// A checkpoint is taken even if nothing has changed, because the log is retained back to the
    /// second-latest checkpoint.
    pub fn checkpoint_to_free_log(&mut self, now: Time) {
        if self.is_checkpointing() {
            self.expedite_checkpoint();
        } else if now >= *self.checkpointing.retry_at {
            self.request_checkpoint(now);
        }
    }

    /// Starts a checkpoint if one is requested or scheduled.
    pub(super) fn checkpoint_if_due(&mut self, now: Time) {
        let is_writing_team_checkpoint =
            self.is_writing_team_checkpoint() || self.team_wal.staged.is_in_progress();
        let is_possible = self.checkpointing.stage == Stage::Idle && !is_writing_team_checkpoint;
        if !is_possible || self.stopping {
            return;
        }
        let requested = std::mem::take(&mut self.checkpointing.requested);
        let scheduled = self.settings.checkpoint;
        let is_due = scheduled.is_some_and(|settings| {
            let by_time = now >= self.next_scheduled_checkpoint(settings);
            let changed = self.pages.checkpoint.dirty_count();
            let changed = changed.saturating_sub(*self.checkpointing.dirty_baseline);
            let changed = changed * plurix_wire::PAGE_BYTES as u64;
            let intervals = 1 + *self.checkpointing.rotation_index;
            self.needs_checkpoint() && (by_time || changed / intervals >= settings.changed_bytes)
        });
        if requested || is_due {
            let strategy = scheduled.map(|settings| settings.strategy);
            let strategy = match strategy.unwrap_or_default() {
                strategy if self.is_leader || !strategy.collects_pages() => strategy,
                _ => CheckpointStrategy::Log,
            };
            let pacing_window = match scheduled {
                // Finish well before the next checkpoint is triggered by time or by volume.
                // Invalidate mode does not pace, because any station failure can lose the commits
                // that are not checkpointed.
                Some(settings) if !requested && !self.is_invalidate_mode() => {
                    let since_last = now.since(*self.checkpointing.last_attempt);
                    Span(since_last.min(settings.interval).0 / 2)
                }
                _ => Span(0),
            };
            self.begin_checkpoint(now, strategy, pacing_window);
        }
    }

    fn begin_checkpoint(&mut self, now: Time, strategy: CheckpointStrategy, pacing_window: Span) {
        // A blocking checkpoint handles no messages, so owned pages must be recalled first.
        let is_blocking = strategy == CheckpointStrategy::Blocking;
        if is_blocking && !self.start_full_recall(RecallReason::BlockingCheckpoint) {
            *self.checkpointing.last_attempt = now;
            return;
        }
        let position = self.stamp();
        let pages = self.pages.checkpoint.freeze(strategy.collects_pages());
        let snooped_percent = self.snooped_percent(pages);
        self.pages.recall_all();
        *self.checkpointing.last_attempt = now;
        *self.checkpointing.dirty_baseline = 0;
        debug_assert!(
            self.checkpointing.current_waiters.is_empty(),
            "a checkpoint is already in progress"
        );
        self.checkpointing.current_waiters = std::mem::take(&mut self.checkpointing.next_waiters);
        self.checkpointing.stage = Stage::Collecting(Collection {
            position,
            strategy,
            started: Unhashed(now),
            pacing_window,
            pages,
        });
        let state = self.encode_state();
        self.commands.push_back(Command::BeginCheckpoint {
            position,
            state,
            strategy,
            snooped_percent,
        });
    }

    /// Returns the next batch of pages for the checkpoint in progress, and whether it is the last
    /// batch.
    ///
    /// `limit` is the number of pages that the store can accept. Returns `None` if no checkpoint is
    /// collecting or no pages are due. Call this at [`next_timeout`](Self::next_timeout) and
    /// whenever the store can accept more pages.
    pub fn collect(&mut self, now: Time, limit: usize) -> Option<(Vec<CollectedPage>, bool)> {
        let Stage::Collecting(collection) = self.checkpointing.stage else {
            return None;
        };
        let due = collection.pages_due(now);
        let saved = self.pages.checkpoint.saved_count() as u64;
        let collected = collection.pages - self.pages.checkpoint.uncollected_count() - saved;
        let pace = match self.pages.is_over_hard_limit() {
            true => u64::MAX,
            false => (due - collected.min(due)).max(saved.saturating_sub(SAVED_PAGES_MAX)),
        };
        if now < *self.checkpointing.next_collect
            && pace < COLLECT_BATCH_PAGES
            && due < collection.pages
        {
            return None;
        }
        *self.checkpointing.next_collect = now + COLLECT_INTERVAL;
        let (pages, is_last) = self.pages.collect(pace.min(limit as u64) as usize);
        if is_last {
            let position = collection.position;
            self.checkpointing.stage = Stage::Writing { position };
        }
        Some((pages, is_last))
    }

    pub(super) fn on_checkpointed(&mut self, now: Time) {
        let Stage::Writing { position } = self.checkpointing.stage else {
            unreachable!("checkpoint reported complete before its last page was collected");
        };
        self.checkpointing.stage = Stage::Idle;
        self.checkpointing.durable = position;
        self.pages.on_checkpoint_stored(position.number);
        for connection in std::mem::take(&mut self.checkpointing.current_waiters) {
            self.commands
                .push_back(Command::SendCheckpoint { connection });
        }
        if self.is_invalidate_mode() {
            self.notify_durable_waiters(now);
        }
        self.checkpoint_if_due(now);
    }

    pub(super) fn on_checkpoint_failed(&mut self, now: Time, reason: &str) {
        for connection in std::mem::take(&mut self.checkpointing.current_waiters) {
            self.send(connection, ToStation::Checkpointed(Err(reason.to_owned())));
        }
        self.checkpointing.stage = Stage::Idle;
        *self.checkpointing.last_attempt = now;
        *self.checkpointing.retry_at = now + RETRY_AFTER;
        self.pages.checkpoint.abort();
    }

    /// Returns when a follower must next call [`follower_tick`](Self::follower_tick).
    #[must_use]
    pub fn next_checkpoint(&self) -> Time {
        self.checkpoint_due().unwrap_or(Time(u64::MAX))
    }

    /// Returns when the next call to [`collect`](Self::collect) or the next checkpoint is due.
    pub(super) fn checkpoint_due(&self) -> Option<Time> {
        match self.checkpointing.stage {
            Stage::Collecting(collection) if collection.pacing_window > Span(0) => {
                Some(*self.checkpointing.next_collect)
            }
            Stage::Collecting(_) | Stage::Writing { .. } => None,
            Stage::Idle => {
                let settings = self.settings.checkpoint?;
                // Even an overdue checkpoint cannot start while a partly written team checkpoint
                // waits for log space.
                let can_begin = self.needs_checkpoint() && !self.is_writing_team_checkpoint();
                can_begin.then(|| self.next_scheduled_checkpoint(settings))
            }
        }
    }

    /// Returns whether there are commits after the latest checkpoint, or the initial checkpoint of
    /// invalidate mode is missing.
    fn needs_checkpoint(&self) -> bool {
        self.stamp().number > self.checkpointing.durable.number || self.lacks_first_checkpoint()
    }

    /// Returns when this page server's next periodic checkpoint is due.
    fn next_scheduled_checkpoint(&self, settings: CheckpointSettings) -> Time {
        let intervals = 1 + *self.checkpointing.rotation_index;
        *self.checkpointing.last_attempt + Span(settings.interval.0.saturating_mul(intervals))
    }

    fn rotates_checkpoints(&self) -> bool {
        let settings = self.settings.checkpoint;
        settings.is_some_and(|it| it.strategy == CheckpointStrategy::Independent)
    }

    /// Sets the number of page servers ahead of this one in the checkpoint rotation. Has no effect
    /// unless the strategy is [`CheckpointStrategy::Independent`].
    pub fn set_rotation_index(&mut self, rotation_index: u64) {
        if self.rotates_checkpoints() {
            *self.checkpointing.rotation_index = rotation_index;
        }
    }

    /// Records that another page server has completed a checkpoint, leaving `rotation_index`
    /// servers ahead of this one. Has no effect unless the strategy is
    /// [`CheckpointStrategy::Independent`].
    pub fn on_peer_checkpoint(&mut self, now: Time, rotation_index: u64) {
        if self.rotates_checkpoints() {
            *self.checkpointing.last_attempt = now;
            *self.checkpointing.dirty_baseline = self.pages.checkpoint.dirty_count();
            self.set_rotation_index(rotation_index);
        }
    }

    /// Starts an unpaced checkpoint before shutdown, if periodic checkpoints are enabled and the
    /// heap has changed since the latest one. Returns whether a checkpoint was started.
    pub fn start_final_checkpoint(&mut self, now: Time) -> bool {
        let has_changed = self.last_commit > self.checkpointing.durable.number;
        let Some(settings) = self.settings.checkpoint.filter(|_| has_changed) else {
            return false;
        };
        if self.checkpointing.stage != Stage::Idle {
            return false;
        }
        self.begin_checkpoint(now, settings.strategy, Span(0));
        true
    }

    /// Disables pacing for the checkpoint in progress, so that it completes as soon as possible.
    pub fn expedite_checkpoint(&mut self) {
        if let Stage::Collecting(collection) = &mut self.checkpointing.stage {
            collection.pacing_window = Span(0);
        }
    }

    /// Returns whether memory use is so far over the limit that the driver must block until the
    /// checkpoint in progress completes.
    #[must_use]
    pub fn must_block_for_checkpoint(&self) -> bool {
        self.is_checkpointing()
            && self.pages.is_over_hard_limit()
            && !self.pages.is_recall_pending()
    }

    /// Returns the stamp of the latest record.
    pub(super) fn stamp(&self) -> Stamp {
        Stamp::new(self.generation, self.term, self.last_commit)
    }

    /// Returns whether a checkpoint is in progress.
    #[must_use]
    pub fn is_checkpointing(&self) -> bool {
        self.checkpointing.stage != Stage::Idle
    }
}

impl Collection {
    /// Returns the number of pages that should have been collected by `now`.
    fn pages_due(&self, now: Time) -> u64 {
        let elapsed = now.since(*self.started).0;
        if elapsed >= self.pacing_window.0 || self.strategy == CheckpointStrategy::Blocking {
            return self.pages;
        }
        let share = u128::from(self.pages) * u128::from(elapsed) / u128::from(self.pacing_window.0);
        share as u64
    }
}
