//! Checkpoints, as the leader sees them: the cut is a commit number, and nobody stops for it.
//!
//! ```text
//!            due, or asked for                    all collected           on disk
//!   waiting ──────────────────▶ collecting ──────────────────▶ writing ───────────▶ waiting
//!      ▲     the cut: changed        │ a page about to change     │ failed
//!      │     pages are frozen        │ is copied first            ▼
//!      └──────────────────────────────────────────── all frozen pages count as changed again
//! ```
//!
//! The pages changed since the last cut are collected in ascending order, a few at a time, so that
//! no turn of the loop takes long and the disk is not flooded. A page that a commit is about to change
//! before its turn has come is set aside as it is: its bytes are shared with the image being
//! written, so the commit changes a copy (copy on write, as the concurrent checkpoint of Li, Naughton
//! and Plank 1990, but by software and without stopping anybody).
//!
//! **Invariant**: what is collected for a page is its bytes at the cut.

use std::sync::Arc;

use plurix_wire::message::ToStation;
use plurix_wire::wal_record::Stamp;
use plurix_wire::{CheckpointStrategy, PageBytes, PageNumber};

use super::invalidate::RecallReason;
use super::{Command, Leader};
use crate::state_hash::Unhashed;
use crate::{ConnectionId, Span, Time};

/// While pages are collected at a pace, the next ones are due after so long, or when there are so many:
/// to hand one over costs its driver more than the page.
const COLLECT_INTERVAL: Span = Span::from_millis(2);
const COLLECT_BATCH_PAGES: u64 = 128;
/// How long a disk is left alone that had no room for a checkpoint.
const RETRY_AFTER: Span = Span::from_millis(1_000);
/// Pages set aside before their turn, beyond which the pace is given up: 64 MiB.
const SAVED_PAGES_MAX: u64 = 16 << 10;

/// When checkpoints are taken, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointSettings {
    /// How.
    pub strategy: CheckpointStrategy,
    /// From one cut to the next.
    pub interval: Span,
    /// A checkpoint is also due when so many bytes of pages have changed.
    pub changed_bytes: u64,
}

/// A page as of the cut.
pub type CollectedPage = (PageNumber, Arc<PageBytes>);

/// How the last checkpoint began, and how far it is.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct CheckpointState {
    pub(super) stage: Stage,
    /// The cut of the newest checkpoint on disk.
    pub(super) durable: Stamp,
    /// When the last one began or failed.
    last_attempt: Unhashed<Time>,
    /// When the next pages are due.
    next_collect: Unhashed<Time>,
    /// One is to begin as soon as none runs.
    requested: bool,
    /// Who waits for the next one to begin,
    next_waiters: Vec<ConnectionId>,
    /// and who for the running one.
    current_waiters: Vec<ConnectionId>,
    /// After a failure nobody but a person asks for another one before this.
    retry_at: Unhashed<Time>,
    /// So many other page servers take one before this one does,
    rotation_index: Unhashed<u64>,
    /// and so many pages had changed when another one did.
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
    /// The pages are spread over this span; none for as fast as can be.
    pacing_window: Span,
    /// Frozen pages in all.
    pages: u64,
}

impl CheckpointState {
    /// The newest checkpoint on disk was cut at `stamp`.
    pub(super) fn start(&mut self, now: Time, stamp: Stamp) {
        (self.durable, *self.last_attempt) = (stamp, now);
    }
}

impl Leader {
    /// Takes a checkpoint now, or as soon as the running one is done.
    pub(super) fn request_checkpoint(&mut self, now: Time) {
        self.checkpointing.requested = true;
        self.checkpoint_if_due(now);
    }

    /// Somebody waits for a checkpoint of everything up to now: it may be there already, or run.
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

    /// Whoever waited on this connection does so no more.
    pub(super) fn remove_checkpoint_waiter(&mut self, connection: ConnectionId) {
        let CheckpointState {
            next_waiters,
            current_waiters,
            ..
        } = &mut self.checkpointing;
        next_waiters.retain(|waiter| *waiter != connection);
        current_waiters.retain(|waiter| *waiter != connection);
    }

    /// Nobody waits any more; returns who did.
    pub(super) fn take_checkpoint_waiters(&mut self) -> Vec<ConnectionId> {
        let mut waiters = std::mem::take(&mut self.checkpointing.current_waiters);
        waiters.append(&mut self.checkpointing.next_waiters);
        waiters
    }

    /// Drops pages from memory if there are too many. Those that changed can go after a checkpoint.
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

    /// So many changed pages are in no checkpoint yet; `None` unless checkpoints are taken unasked.
    #[must_use]
    pub fn uncheckpointed_pages(&self) -> Option<u64> {
        let pages = self.pages.checkpoint.uncheckpointed_count();
        self.settings.checkpoint.map(|_| pages)
    }

    /// The disk is filling up, and checkpoints let the old log go: takes one at once. Also one that has nothing new,
    /// as the log is kept from the second newest on.
    pub fn checkpoint_to_free_log(&mut self, now: Time) {
        if self.is_checkpointing() {
            self.expedite_checkpoint();
        } else if now >= *self.checkpointing.retry_at {
            self.request_checkpoint(now);
        }
    }

    /// Begins a checkpoint if it is time.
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
                // Done long before the next one is due, be it by time or because as much has changed
                // again. At once if pages stay with stations: what no checkpoint holds may be lost
                // with any of them.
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
        // Who waits for a checkpoint says nothing meanwhile.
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
            "none is running"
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

    /// At most `limit` pages of the running checkpoint, and whether these are the last ones; `None`
    /// if no checkpoint is collecting, or none are due. To be asked for when
    /// [`next_timeout`](Self::next_timeout) says, and whenever the store takes more.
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

    /// The running checkpoint is on disk.
    pub(super) fn on_checkpointed(&mut self, now: Time) {
        let Stage::Writing { position } = self.checkpointing.stage else {
            unreachable!("a checkpoint is on disk after its last page was collected");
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

    /// The running checkpoint could not be written.
    pub(super) fn on_checkpoint_failed(&mut self, now: Time, reason: &str) {
        for connection in std::mem::take(&mut self.checkpointing.current_waiters) {
            self.send(connection, ToStation::Checkpointed(Err(reason.to_owned())));
        }
        self.checkpointing.stage = Stage::Idle;
        *self.checkpointing.last_attempt = now;
        *self.checkpointing.retry_at = now + RETRY_AFTER;
        self.pages.checkpoint.abort();
    }

    /// When [`follow`](Self::follow) is due.
    #[must_use]
    pub fn next_checkpoint(&self) -> Time {
        self.checkpoint_due().unwrap_or(Time(u64::MAX))
    }

    /// When [`collect`](Self::collect) or the next checkpoint is due.
    pub(super) fn checkpoint_due(&self) -> Option<Time> {
        match self.checkpointing.stage {
            Stage::Collecting(collection) if collection.pacing_window > Span(0) => {
                Some(*self.checkpointing.next_collect)
            }
            Stage::Collecting(_) | Stage::Writing { .. } => None,
            Stage::Idle => {
                let settings = self.settings.checkpoint?;
                // While a line waits for room in the log, no checkpoint can begin, however late it is.
                let can_begin = self.needs_checkpoint() && !self.is_writing_team_checkpoint();
                can_begin.then(|| self.next_scheduled_checkpoint(settings))
            }
        }
    }

    /// Whether the newest checkpoint is not all that there is to keep.
    fn needs_checkpoint(&self) -> bool {
        self.stamp().number > self.checkpointing.durable.number || self.lacks_first_checkpoint()
    }

    /// When this page server is to take its next checkpoint.
    fn next_scheduled_checkpoint(&self, settings: CheckpointSettings) -> Time {
        let intervals = 1 + *self.checkpointing.rotation_index;
        *self.checkpointing.last_attempt + Span(settings.interval.0.saturating_mul(intervals))
    }

    fn rotates_checkpoints(&self) -> bool {
        let settings = self.settings.checkpoint;
        settings.is_some_and(|it| it.strategy == CheckpointStrategy::Independent)
    }

    /// If page servers take turns, so many come before this one.
    pub fn set_rotation_index(&mut self, rotation_index: u64) {
        if self.rotates_checkpoints() {
            *self.checkpointing.rotation_index = rotation_index;
        }
    }

    /// Another page server has a new checkpoint. If they take turns, so many come before this one now.
    pub fn on_peer_checkpoint(&mut self, now: Time, rotation_index: u64) {
        if self.rotates_checkpoints() {
            *self.checkpointing.last_attempt = now;
            *self.checkpointing.dirty_baseline = self.pages.checkpoint.dirty_count();
            self.set_rotation_index(rotation_index);
        }
    }

    /// Takes a last checkpoint as fast as can be, if the heap changed since the newest one and
    /// checkpoints are taken at all; returns whether one begins.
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

    /// Somebody waits for the running checkpoint: its pages are collected as fast as can be.
    pub fn expedite_checkpoint(&mut self) {
        if let Stage::Collecting(collection) = &mut self.checkpointing.stage {
            collection.pacing_window = Span(0);
        }
    }

    /// Whether so many pages wait in memory for the running checkpoint that all else must wait.
    #[must_use]
    pub fn must_block_for_checkpoint(&self) -> bool {
        self.is_checkpointing()
            && self.pages.is_over_hard_limit()
            && !self.pages.is_recall_pending()
    }

    /// The stamp of the newest record.
    pub(super) fn stamp(&self) -> Stamp {
        Stamp::new(self.generation, self.term, self.last_commit)
    }

    /// Whether a checkpoint is being taken.
    #[must_use]
    pub fn is_checkpointing(&self) -> bool {
        self.checkpointing.stage != Stage::Idle
    }
}

impl Collection {
    /// How many pages should be collected by now.
    fn pages_due(&self, now: Time) -> u64 {
        let elapsed = now.since(*self.started).0;
        if elapsed >= self.pacing_window.0 || self.strategy == CheckpointStrategy::Blocking {
            return self.pages;
        }
        let share = u128::from(self.pages) * u128::from(elapsed) / u128::from(self.pacing_window.0);
        share as u64
    }
}
