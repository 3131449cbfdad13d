//! Decides when the leader syncs its log or starts a checkpoint.

use plurix_wire::{CheckpointStrategy, CommitNumber};

use super::heap_checkpoints::HeapCheckpoints;
use super::invalidate_mode::RecallReason;
use super::{Command, Leader};
use crate::{Span, Time};

impl Leader {
    pub(super) fn notify_durable(&mut self, now: Time) {
        self.teams.acknowledge(&mut self.cx);
        let is_awaited = self.streams.notify_durable(&self.sessions, &self.cx);
        if is_awaited || self.teams.awaits_durability(&self.cx) {
            self.make_durable(now);
        }
    }

    /// Starts a sync or, in invalidate mode, a checkpoint. Members that start to wait while a sync
    /// is in progress share the next one.
    pub(super) fn make_durable(&mut self, now: Time) {
        if self.cx.is_invalidate_mode() {
            self.checkpoints.expedite();
            self.request_checkpoint(now);
        } else if self.cx.log.start_sync() {
            self.cx.emit(Command::Sync);
        }
    }

    /// Evicts pages if memory use is over the limit. If that is not enough, requests a checkpoint
    /// so that dirty pages become evictable.
    pub(super) fn relieve_memory_pressure(&mut self, now: Time) {
        let pages = &mut self.cx.pages;
        if pages.is_over_limit() {
            pages.evict(self.cx.log.checkpoint.number);
            let helps = pages.is_over_limit() && pages.checkpoint.dirty_count() > 0;
            if helps && self.checkpoints.can_relieve_pressure(now) {
                self.request_checkpoint(now);
            }
        }
    }

    /// Advances the team checkpoints. If a team has committed since commit `before`, starts to make
    /// that commit durable, and requests a heap checkpoint if one is due.
    pub(super) fn advance_teams(&mut self, now: Time, before: CommitNumber) {
        self.teams.advance(now, &mut self.streams, &mut self.cx);
        let has_committed = self.last_commit() > before;
        if has_committed && HeapCheckpoints::is_due_after_team_commit(&self.cx) {
            self.request_checkpoint(now);
        }
        // Invalidate mode makes commits durable by the heap checkpoint that was just requested.
        if self.teams.awaits_durability(&self.cx) && !self.cx.is_invalidate_mode() {
            self.make_durable(now);
        }
    }

    /// Starts a checkpoint now, or as soon as the one in progress completes.
    pub(super) fn request_checkpoint(&mut self, now: Time) {
        self.checkpoints.request();
        self.checkpoint_if_due(now);
    }

    pub(super) fn checkpoint_if_due(&mut self, now: Time) {
        if !self.is_stopping
            && !self.teams.blocks_heap_checkpoint()
            && let Some((strategy, pacing)) = self.checkpoints.take_due(now, &self.cx)
        {
            self.begin_checkpoint(now, strategy, pacing);
        }
    }

    pub(super) fn begin_checkpoint(&mut self, now: Time, strategy: CheckpointStrategy, pace: Span) {
        // A blocking checkpoint handles no messages, so owned pages must be recalled first.
        let (reason, cx) = (RecallReason::BlockingCheckpoint, &mut self.cx);
        let is_blocking = strategy == CheckpointStrategy::Blocking;
        if is_blocking && !self.invalidate.start_full_recall(reason, cx) {
            return self.checkpoints.restart_interval(now);
        }
        let changed = self.checkpoints.begin(now, strategy, pace, cx);
        let snooped_percent = match cx.is_invalidate_mode() {
            true => self.invalidate.take_snooped_percent(changed, &cx.pages),
            false => self.teams.take_snooped_percent(),
        };
        cx.pages.recall_all();
        let state = self.encode_state();
        self.cx.emit(Command::BeginCheckpoint {
            position: self.cx.log.stamp(),
            state,
            strategy,
            snooped_percent,
        });
    }
}
