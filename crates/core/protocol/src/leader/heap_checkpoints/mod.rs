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

pub(super) mod state_encoding;

use std::sync::Arc;

use plurix_wire::message::ToStation;
use plurix_wire::wal_record::Stamp;
use plurix_wire::{CheckpointStrategy, PAGE_BYTES, PageBytes, PageNumber};

use super::Command;
use super::context::Context;
use super::pages::PageTable;
use crate::state_hash::Unhashed;
use crate::{ConnectionId, Span, Time};

/// Minimum interval between two batches of a paced checkpoint, unless `COLLECT_BATCH_PAGES` pages
/// are due sooner. Pages are batched because passing them to the driver one by one costs more than
/// copying them.
const COLLECT_INTERVAL: Span = Span::from_millis(2);
const COLLECT_BATCH_PAGES: u64 = 128;
/// Delay before retrying a failed checkpoint, for example on a full disk.
const RETRY_AFTER: Span = Span::from_millis(1_000);
/// Number of copy-on-write pages (64 MiB) above which collection runs ahead of its pace.
const SAVED_PAGES_MAX: u64 = 16 << 10;
/// Number of dirty pages (16 MiB) at which a team checkpoint triggers an unscheduled heap
/// checkpoint.
const TEAM_DIRTY_PAGES_MAX: u64 = 4096;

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
pub(super) struct HeapCheckpoints {
    stage: Stage,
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
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
enum Stage {
    #[default]
    Idle,
    Collecting(Collection),
    Writing {
        position: Stamp,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Collection {
    position: Stamp,
    strategy: CheckpointStrategy,
    started: Unhashed<Time>,
    /// Period over which collection is spread. Zero means as fast as possible.
    pacing_window: Span,
    /// Total number of pages to collect.
    pages: u64,
}

impl HeapCheckpoints {
    pub(super) fn is_running(&self) -> bool {
        self.stage != Stage::Idle
    }

    /// Returns the position of the checkpoint in progress, if any.
    pub(super) fn running_position(&self) -> Option<Stamp> {
        match self.stage {
            Stage::Idle => None,
            Stage::Collecting(Collection { position, .. }) | Stage::Writing { position } => {
                Some(position)
            }
        }
    }

    /// Makes a checkpoint due as soon as none is in progress.
    pub(super) fn request(&mut self) {
        self.requested = true;
    }

    pub(super) fn restart_interval(&mut self, now: Time) {
        *self.last_attempt = now;
    }

    /// Disables pacing for the checkpoint in progress.
    pub(super) fn expedite(&mut self) {
        if let Stage::Collecting(collection) = &mut self.stage {
            collection.pacing_window = Span(0);
        }
    }

    /// Handles a client's request for a checkpoint of all commits so far. Returns whether a new
    /// checkpoint is needed, because neither the latest one nor the one in progress covers them.
    pub(super) fn add_waiter(&mut self, connection: ConnectionId, cx: &mut Context) -> bool {
        let (latest, last_commit) = (cx.log.checkpoint, cx.log.last_commit());
        let position = self.running_position();
        if position.is_none() && latest != Stamp::default() && latest.number == last_commit {
            cx.emit(Command::SendCheckpoint { connection });
            return false;
        }
        let is_covered = position.is_some_and(|it| it.number == last_commit);
        let waiters = match is_covered {
            true => &mut self.current_waiters,
            false => &mut self.next_waiters,
        };
        if !waiters.contains(&connection) {
            waiters.push(connection);
        }
        self.expedite();
        !is_covered
    }

    /// Cancels the checkpoint requests of `connection`.
    pub(super) fn remove_waiter(&mut self, connection: ConnectionId) {
        self.next_waiters.retain(|waiter| *waiter != connection);
        self.current_waiters.retain(|waiter| *waiter != connection);
    }

    /// Removes and returns all clients that are waiting for a checkpoint.
    pub(super) fn take_waiters(&mut self) -> Vec<ConnectionId> {
        let mut waiters = std::mem::take(&mut self.current_waiters);
        waiters.append(&mut self.next_waiters);
        waiters
    }

    /// Returns whether memory or disk pressure may trigger a checkpoint now.
    pub(super) fn can_relieve_pressure(&self, now: Time) -> bool {
        !self.is_running() && now >= *self.retry_at
    }

    /// Returns whether the commit of a team checkpoint should trigger a heap checkpoint.
    pub(super) fn is_due_after_team_commit(cx: &Context) -> bool {
        // Replaying a few small team checkpoints is cheaper than taking a heap checkpoint after
        // each one. Invalidate mode always takes one, because its log omits the data of
        // transactions and so cannot be replayed past the latest heap checkpoint.
        let is_long = cx.pages.checkpoint.dirty_count() >= TEAM_DIRTY_PAGES_MAX;
        cx.settings.checkpoint.is_some() && (is_long || cx.is_invalidate_mode())
    }

    /// If a checkpoint is requested or scheduled, returns its strategy and the period over which to
    /// spread the collection of its pages.
    pub(super) fn take_due(
        &mut self,
        now: Time,
        cx: &Context,
    ) -> Option<(CheckpointStrategy, Span)> {
        if self.is_running() {
            return None;
        }
        let requested = std::mem::take(&mut self.requested);
        let scheduled = cx.settings.checkpoint;
        let is_due = scheduled.is_some_and(|settings| {
            let by_time = now >= self.next_scheduled(settings);
            let changed = cx.pages.checkpoint.dirty_count() * PAGE_BYTES as u64;
            let by_volume = changed >= settings.changed_bytes;
            has_changes(cx) && (by_time || by_volume)
        });
        let is_leader = cx.log.term_start.is_some();
        let strategy = match scheduled.map(|it| it.strategy).unwrap_or_default() {
            strategy if is_leader || !strategy.collects_pages() => strategy,
            _ => CheckpointStrategy::Log,
        };
        let pacing_window = match scheduled {
            // Spread page collection over half the time between checkpoints, so that it finishes
            // well before the next one. Invalidate mode collects at full speed, because a station
            // failure can lose any commit that is not in a checkpoint.
            Some(settings) if !requested && !cx.is_invalidate_mode() => {
                Span(now.since(*self.last_attempt).min(settings.interval).0 / 2)
            }
            _ => Span(0),
        };
        (requested || is_due).then_some((strategy, pacing_window))
    }

    /// Freezes the dirty pages for a checkpoint at the current log position. Returns their number.
    pub(super) fn begin(
        &mut self,
        now: Time,
        strategy: CheckpointStrategy,
        pacing_window: Span,
        cx: &mut Context,
    ) -> u64 {
        let pages = cx.pages.checkpoint.freeze(strategy.collects_pages());
        (*self.last_attempt, *self.next_collect) = (now, now);
        debug_assert!(self.current_waiters.is_empty(), "checkpoint in progress");
        self.current_waiters = std::mem::take(&mut self.next_waiters);
        self.stage = Stage::Collecting(Collection {
            position: cx.log.stamp(),
            strategy,
            started: Unhashed(now),
            pacing_window,
            pages,
        });
        pages
    }

    /// Returns up to `limit` pages that are due, and whether they are the checkpoint's last ones.
    pub(super) fn collect(
        &mut self,
        now: Time,
        limit: usize,
        table: &mut PageTable,
    ) -> Option<(Vec<CollectedPage>, bool)> {
        let Stage::Collecting(collection) = self.stage else {
            return None;
        };
        let due = collection.pages_due(now);
        let saved = table.checkpoint.saved_count() as u64;
        let collected = collection.pages - table.checkpoint.uncollected_count() - saved;
        let pace = match table.is_over_hard_limit() {
            true => u64::MAX,
            false => (due - collected.min(due)).max(saved.saturating_sub(SAVED_PAGES_MAX)),
        };
        if now < *self.next_collect && pace < COLLECT_BATCH_PAGES && due < collection.pages {
            return None;
        }
        // A small checkpoint must not wake the server for every few pages.
        *self.next_collect = collection
            .time_of(due + COLLECT_BATCH_PAGES / 4)
            .max(now + COLLECT_INTERVAL);
        let (pages, is_last) = table.collect(pace.min(limit as u64) as usize);
        if is_last {
            let position = collection.position;
            self.stage = Stage::Writing { position };
        }
        Some((pages, is_last))
    }

    pub(super) fn on_stored(&mut self, cx: &mut Context) {
        let Stage::Writing { position } = std::mem::take(&mut self.stage) else {
            unreachable!("checkpoint reported complete before its last page was collected");
        };
        cx.log.checkpoint = position;
        cx.pages.on_checkpoint_stored(position.number);
        for connection in self.current_waiters.drain(..) {
            cx.emit(Command::SendCheckpoint { connection });
        }
    }

    pub(super) fn on_failed(&mut self, now: Time, reason: &str, cx: &mut Context) {
        for connection in self.current_waiters.drain(..) {
            cx.send(connection, ToStation::Checkpointed(Err(reason.to_owned())));
        }
        self.stage = Stage::Idle;
        (*self.last_attempt, *self.retry_at) = (now, now + RETRY_AFTER);
        cx.pages.checkpoint.abort();
    }

    /// Returns when the next call to [`collect`](Self::collect) is due or, if `can_begin` is set,
    /// the next checkpoint.
    pub(super) fn due(&self, can_begin: bool, cx: &Context) -> Option<Time> {
        match self.stage {
            Stage::Collecting(collection) if collection.pacing_window > Span(0) => {
                Some(*self.next_collect)
            }
            Stage::Collecting(_) | Stage::Writing { .. } => None,
            Stage::Idle => {
                let settings = cx.settings.checkpoint?;
                (can_begin && has_changes(cx)).then(|| self.next_scheduled(settings))
            }
        }
    }

    /// Returns when this page server's next periodic checkpoint is due.
    fn next_scheduled(&self, settings: CheckpointSettings) -> Time {
        *self.last_attempt + settings.interval
    }
}

/// Returns whether there are commits after the latest checkpoint, or the initial checkpoint of
/// invalidate mode is missing.
fn has_changes(cx: &Context) -> bool {
    cx.log.last_commit() > cx.log.checkpoint.number || cx.lacks_first_checkpoint()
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

    /// Returns the earliest time at which `count` pages are due.
    fn time_of(&self, count: u64) -> Time {
        let product = u128::from(self.pacing_window.0) * u128::from(count.min(self.pages));
        *self.started + Span(product.div_ceil(self.pages.max(1).into()) as u64)
    }
}
