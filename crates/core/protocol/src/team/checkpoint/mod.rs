//! Copy-on-write checkpoints of a team. At a checkpoint barrier, the pages that changed since the
//! previous checkpoint are write-protected, and then uploaded while the program continues.
//!
//! ```text
//!   first write to an owned page ──► copy it if its upload is pending ──► mark it dirty
//!   (a local store or a remote diff)
//!   checkpoint barrier ──► dirty pages become write-protected and pending ──collect──► upload
//! ```
//!
//! [`CheckpointChain`] decides when the next checkpoint may start and what it is based on. The page
//! protocols select its pages, [`CheckpointState`] preserves their contents in a bounded
//! [`buffer`], and [`CheckpointClient`] uploads them to the shard stores.
//!
//! Each page is checkpointed by exactly one station, its home or owner. Remote writes reach that
//! station before the barrier opens, and writes of the next interval are not applied until it has
//! opened. Pages that were writable without tracking are write-protected at the barrier, so that
//! their next store faults.
//!
//! A cumulative checkpoint has all resident pages. Its base is the checkpoint that the team resumed
//! from, which supplies the pages that have not been accessed since. A station that has loaded all
//! of its pages reports that it needs no base. If the page server has lost the base, checkpointing
//! therefore recovers as soon as every station has loaded its pages.
//!
//! **Invariant**: a collected page has the contents that it had when the barrier opened, or when
//! its [`deferred`] write finished.
//!
//! The leader checkpoints the heap in the same way. The copy-on-write scheme is from Li, Naughton
//! and Plank, "Real-time, concurrent checkpoint for parallel programs", PPoPP 1990.

mod buffer;
mod chain;
mod client;
mod deferred;

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, SERVED_PAGES_MAX};
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, CheckpointBase, SyncState};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, PageNumber};

use super::{Command, Peer, View};
use crate::Time;
use crate::page_set::PageSet;
use buffer::Buffer;
pub use buffer::BufferLimits;
pub use chain::CheckpointChain;
pub use client::{
    CheckpointClient, CheckpointClientSettings, CheckpointCommand, CheckpointRequest, Lane, LinkId,
    UnexpectedReply,
};

/// Tracks the pages of this station's checkpoint shard, for all consistency models.
#[derive(Debug, Clone, Default)]
pub(super) struct CheckpointState {
    /// Whether the team resumed from a checkpoint, which then supplies the initial page contents.
    pub(super) is_restored: bool,
    /// Owned pages that may have changed since the last checkpoint barrier.
    dirty: PageSet,
    /// Owned pages that were dirty at a checkpoint barrier since the last committed checkpoint.
    uncommitted: PageSet,
    /// The last checkpoint barrier.
    barrier: Option<CheckpointBarrier>,
    /// Pages that still have to be collected and are unchanged since the barrier.
    pending: PageSet,
    /// Pages with an unfinished deferred write. They stay in `pending` until it has finished.
    deferred: PageSet,
    /// Lower bound of the pages in `pending` that are not deferred.
    cursor: PageNumber,
    /// Before-images of pages that were written before they were collected.
    buffer: Buffer,
    /// Pages that the leader wants in the next checkpoint even if they do not change.
    rewrite: Vec<PageRange>,
    /// Set if the checkpoint of `barrier` cannot commit, so that its pages need not be preserved.
    is_abandoned: bool,
}

impl CheckpointState {
    /// Includes an owned page in the next checkpoint.
    pub(super) fn mark_dirty(&mut self, page: PageNumber) {
        self.dirty.insert(page);
    }

    /// Adds pages to the shard of the checkpoint that is starting, and returns their number.
    pub(super) fn add_to_shard(&mut self, pages: &PageSet) -> u64 {
        self.pending.extend(pages);
        pages.len()
    }

    /// Must be called before owned pages are modified. Saves those that are still pending, and
    /// marks all of them dirty. `pages` must be ascending.
    pub(super) fn before_write(&mut self, pages: &[PageNumber], view: &impl View) {
        let pending = pages.iter().copied().filter(|page| {
            !mutant::triggers(Mutant::SkipCheckpointCopy)
                && !self.deferred.contains(*page)
                && self.pending.remove(*page)
        });
        for copied in copy_pages(pending, view) {
            self.buffer.push(copied);
        }
        pages.iter().for_each(|page| self.mark_dirty(*page));
    }

    /// Returns when [`Peer::check_upload`] must next be called.
    pub(super) fn next_timeout(&self, now: Time) -> Time {
        self.buffer.next_timeout(now)
    }

    /// Must be called before a page moves to another station and its local contents are discarded.
    pub(super) fn on_page_migrated(&mut self, page: PageNumber, view: &impl View) {
        self.before_write(&[page], view);
        self.dirty.remove(page);
    }

    /// Copies up to `max_pages` pending pages, and returns whether they are the last.
    fn collect(&mut self, max_pages: usize, view: &impl View) -> (Vec<Pages>, bool) {
        let pending = self.pending.iter_from(self.cursor);
        let ready = pending.filter(|page| !self.deferred.contains(*page));
        let next: Vec<PageNumber> = ready.take(max_pages).collect();
        for page in &next {
            self.pending.remove(*page);
            self.cursor = *page;
        }
        if next.len() < max_pages && !self.pending.is_empty() {
            // Only deferred pages are left. Do not scan them again on every call.
            self.cursor = PageNumber(u32::MAX);
        }
        (copy_pages(next, view), self.pending.is_empty())
    }
}

impl<V: View> Peer<V> {
    /// Resumes from a checkpoint: pages are loaded from it on demand, and the coordinator restores
    /// the flags and counters in `sync_state`. Call this before any region is accessed.
    pub fn restore(&mut self, sync_state: SyncState) {
        self.context.checkpoint.is_restored = true;
        if let Some(coordinator) = &mut self.sync.coordinator {
            coordinator.restore(sync_state);
        }
    }

    /// Returns the next pages of this station's shard for `barrier`, and whether they are the last.
    /// The result may slightly exceed `max_pages`. An abandoned shard never returns its last page.
    ///
    /// Returns `None` if a later checkpoint has superseded this one.
    pub fn collect(
        &mut self,
        barrier: CheckpointBarrier,
        max_pages: usize,
    ) -> Option<(Vec<Pages>, bool)> {
        let checkpoint = &mut self.context.checkpoint;
        if checkpoint.barrier != Some(barrier) {
            return None;
        }
        if checkpoint.is_abandoned {
            return Some((Vec::new(), false));
        }
        let (mut pages, max_pages) = checkpoint.buffer.take(max_pages);
        let (copied, is_last) = checkpoint.collect(max_pages, &self.context.view);
        pages.extend(copied);
        Some((pages, is_last && checkpoint.buffer.pages() == 0))
    }

    /// Bounds the copy-on-write buffer for this membership epoch. By default it is unbounded.
    pub fn limit_checkpoint_buffer(&mut self, limits: BufferLimits) {
        self.context.checkpoint.buffer.limits = Some(limits);
    }

    /// Returns the number of pages in the copy-on-write buffer.
    #[must_use]
    pub fn checkpoint_buffer_pages(&self) -> u64 {
        self.context.checkpoint.buffer.pages()
    }

    /// Returns whether write faults are waiting for [`collect`](Self::collect) to drain the
    /// copy-on-write buffer.
    #[must_use]
    pub fn is_checkpoint_buffer_full(&self) -> bool {
        self.context.checkpoint.buffer.is_full()
    }

    /// Returns the number of pages that this station would upload for an incremental checkpoint.
    #[must_use]
    pub fn dirty_pages(&self) -> u64 {
        self.context.checkpoint.dirty.len()
    }

    /// Records that the checkpoint of `barrier` has committed.
    pub fn commit_checkpoint(&mut self, barrier: CheckpointBarrier) {
        if self.context.checkpoint.barrier == Some(barrier) {
            self.context.checkpoint.uncommitted = PageSet::default();
        }
    }

    /// Returns the resident pages that this station is responsible for and that still have their
    /// contents of the last [committed](Self::commit_checkpoint) checkpoint, or of the checkpoint
    /// that the team resumed from if none has committed since.
    ///
    /// The result is empty with message logging, whose replay bypasses the page protocol.
    #[must_use]
    pub fn unchanged_pages(&self) -> Vec<PageRange> {
        if self.message_logging.is_some() {
            return Vec::new();
        }
        let mut pages = PageSet::default();
        for protocol in self.protocols.states() {
            pages.extend(&protocol.resident_pages());
        }
        let dirty = &self.context.checkpoint.dirty;
        let uncommitted = &self.context.checkpoint.uncommitted;
        let is_unchanged = |page: &_| !dirty.contains(*page) && !uncommitted.contains(*page);
        PageRange::coalesce(pages.iter().filter(is_unchanged))
    }

    /// Stops preserving pages for the checkpoint of `barrier`, whose upload has failed. Does
    /// nothing if a later checkpoint has started.
    pub fn abandon_checkpoint(&mut self, barrier: CheckpointBarrier) {
        let checkpoint = &mut self.context.checkpoint;
        if checkpoint.barrier == Some(barrier) {
            checkpoint.is_abandoned = true;
            checkpoint.pending = PageSet::default();
            checkpoint.buffer.clear();
        }
    }

    /// Includes this station's resident pages among `ranges` in the next checkpoint, even if they
    /// do not change. See [`CheckpointCommand::Rewrite`].
    pub fn rewrite(&mut self, ranges: Vec<PageRange>) {
        self.context.checkpoint.rewrite = ranges;
    }

    /// Marks the pages of [`rewrite`](Self::rewrite) as modified. Like a store of the program, this
    /// must happen before the station arrives at a barrier.
    pub(super) fn mark_rewritten(&mut self) {
        for range in std::mem::take(&mut self.context.checkpoint.rewrite) {
            self.each_protocol(|it| it.rewrite(range));
        }
    }

    /// Abandons the current checkpoint if its stalled upload blocks the workers.
    pub(super) fn check_upload(&mut self) {
        if self.context.checkpoint.buffer.is_stalled(self.context.now)
            && let Some(barrier) = self.context.checkpoint.barrier
        {
            self.abandon_checkpoint(barrier);
            let command = Command::AbandonCheckpoint(barrier);
            self.context.commands.push_back(command);
        }
    }

    /// Starts a checkpoint at the barrier that has just opened.
    pub(super) fn begin_checkpoint(&mut self, mut barrier: CheckpointBarrier) {
        let is_cumulative = matches!(barrier.base, CheckpointBase::Cumulative(_));
        let needs_base = self.context.checkpoint.is_restored
            && !self.all_protocols(|it| !it.has_unloaded_pages());
        if is_cumulative && !needs_base {
            barrier.base = CheckpointBase::Cumulative(CommitNumber(0));
        }
        let dirty = std::mem::take(&mut self.context.checkpoint.dirty);
        self.context.checkpoint.uncommitted.extend(&dirty);
        let dirty = (!is_cumulative).then_some(&dirty);
        self.context.checkpoint.pending = PageSet::default();
        let mut pages = 0;
        self.each_protocol(|it| pages += it.begin_checkpoint(dirty));
        let checkpoint = &mut self.context.checkpoint;
        checkpoint.cursor = PageNumber(0);
        checkpoint.buffer.clear();
        checkpoint.is_abandoned = false;
        checkpoint.barrier = Some(barrier);
        let coordinator = self.sync.coordinator.as_mut();
        let sync_state = coordinator.map(|coordinator| coordinator.take_checkpoint_state());
        let command = Command::Checkpoint {
            barrier,
            pages,
            sync_state,
        };
        self.context.commands.push_back(command);
    }
}

/// Copies ascending pages into message-sized contiguous ranges.
fn copy_pages(pages: impl IntoIterator<Item = PageNumber>, view: &impl View) -> Vec<Pages> {
    let whole = PageRange::coalesce(pages).into_iter();
    let ranges = whole.flat_map(|range| range.chunks(SERVED_PAGES_MAX));
    let copy = |range| Pages {
        range,
        bytes: view.copy_range(range),
    };
    ranges.map(copy).collect()
}
