//! Recovery lines: at a barrier that is a cut, the pages that have changed since the one before are
//! closed, and handed over while the program runs on.
//!
//! ```text
//!   a store to a page kept here  ──first since the cut──► is it pending? then it is copied first
//!   a change of another's                                 it has changed
//!   release of a cut ──► what has changed is closed and pending ──collect──► handed over
//! ```
//!
//! [`CheckpointChain`] knows when one line may follow the other and what it adds to, page protocols which pages
//! belong to it, [`CheckpointState`] how they were, and [`CheckpointClient`] hands them over to the page server.
//!
//! Each page is looked at by one station alone, which keeps it: what others have written has come there before
//! the barrier opens. What they change in the next interval is not looked at before. Pages that are stored to
//! unseen are closed at the cut, and their next store is noticed.
//!
//! A line of all that a station keeps is added to the line that the team went on from, which has what nobody
//! has touched since. A station that has loaded all of its pages needs no such line, and says so: if the page
//! server has lost it, there are lines again as soon as all stations have come that far.
//!
//! **Invariant**: what is collected for a page is its bytes as the barrier opened.
//!
//! The same is done for a heap by the leader's checkpoints; copying before a change is from Li, Naughton
//! and Plank, "Real-time, concurrent checkpoint for parallel programs", PPoPP 1990.

mod chain;
mod client;

use std::collections::VecDeque;

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, SERVED_PAGES_MAX};
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, CheckpointBase, SyncState};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, PageNumber};

use super::pages::PageProtocol as _;
use super::{Command, Context, Peer, View};
use crate::page_set::PageSet;
pub use chain::CheckpointChain;
pub use client::{
    CheckpointClient, CheckpointClientSettings, CheckpointCommand, CheckpointRequest,
    UnexpectedReply,
};

/// The pages of a station's part, whatever their model.
#[derive(Debug, Clone, Default)]
pub(super) struct CheckpointState {
    /// The team goes on from a line: pages that are kept here begin as they are in it.
    pub(super) is_restored: bool,
    /// Pages kept here that may differ from those of the last cut.
    dirty: PageSet,
    /// The last cut.
    barrier: Option<CheckpointBarrier>,
    /// Pages that are yet to be collected, and have not changed since the cut.
    pending: PageSet,
    /// None of them comes before it.
    cursor: PageNumber,
    /// Pages that have changed before they were collected, as they were.
    saved: VecDeque<Pages>,
}

impl CheckpointState {
    /// A page that is kept here may differ from now on from what it was.
    pub(super) fn mark_dirty(&mut self, page: PageNumber) {
        self.dirty.insert(page);
    }

    /// Pages that are kept here, and ascend, are about to change.
    pub(super) fn before_write(&mut self, pages: &[PageNumber], view: &impl View) {
        let pending = pages.iter().copied().filter(|page| {
            !mutant::triggers(Mutant::SkipCheckpointCopy) && self.pending.remove(*page)
        });
        self.saved.extend(copy_pages(pending, view));
        pages.iter().for_each(|page| self.mark_dirty(*page));
    }

    /// A page is kept elsewhere from now on, and its bytes go.
    pub(super) fn on_page_migrated(&mut self, page: PageNumber, view: &impl View) {
        self.before_write(&[page], view);
        self.dirty.remove(page);
    }

    /// The next pages of the last cut, `max_pages` of them or a few more, and whether these are the last ones.
    fn collect(&mut self, max_pages: usize, view: &impl View) -> (Vec<Pages>, bool) {
        let mut chunks = Vec::new();
        let mut remaining = max_pages;
        while remaining > 0
            && let Some(saved) = self.saved.pop_front()
        {
            remaining = remaining.saturating_sub(saved.range.count as usize);
            chunks.push(saved);
        }
        let next: Vec<PageNumber> = self
            .pending
            .iter_from(self.cursor)
            .take(remaining)
            .collect();
        for page in &next {
            self.pending.remove(*page);
            self.cursor = *page;
        }
        chunks.extend(copy_pages(next, view));
        (chunks, self.saved.is_empty() && self.pending.is_empty())
    }
}

impl<V: View> Peer<V> {
    /// The pages of this team begin as they are in a recovery line, and the coordinator knows these
    /// marks: to be said before any of its regions is used.
    pub fn restore(&mut self, sync_state: SyncState) {
        self.context.checkpoint.is_restored = true;
        if let Some(coordinator) = &mut self.sync.coordinator {
            coordinator.restore(sync_state);
        }
    }

    /// The next pages of a cut, `max_pages` of them or a few more, and whether these are the last ones;
    /// `None` if there has been a later cut. Where stations have the same memory there may be none now, and some later.
    pub fn collect(
        &mut self,
        barrier: CheckpointBarrier,
        max_pages: usize,
    ) -> Option<(Vec<Pages>, bool)> {
        if self.context.checkpoint.barrier != Some(barrier) {
            return None;
        }
        if let Some(mut host_shared) = self.host_shared() {
            return Some(host_shared.collect(max_pages));
        }
        let Context {
            checkpoint, view, ..
        } = &mut self.context;
        Some(checkpoint.collect(max_pages, view))
    }

    /// The barrier that has just opened is a cut.
    pub(super) fn begin_checkpoint(&mut self, mut begin_checkpoint: CheckpointBarrier) {
        let is_cumulative = matches!(begin_checkpoint.base, CheckpointBase::Cumulative(_));
        // What all stations have, none of them knows to be complete.
        let is_host_shared = self.host_shared.is_some();
        let has_unloaded_pages = is_host_shared
            || self.weak().has_unloaded_pages()
            || self.sequential().has_unloaded_pages();
        if is_cumulative && !(self.context.checkpoint.is_restored && has_unloaded_pages) {
            begin_checkpoint.base = CheckpointBase::Cumulative(CommitNumber(0));
        }
        let dirty = std::mem::take(&mut self.context.checkpoint.dirty);
        let dirty = (!is_cumulative).then_some(&dirty);
        let mut pending = self.weak().begin_checkpoint(dirty);
        self.sequential()
            .begin_checkpoint(dirty)
            .iter()
            .for_each(|page| {
                pending.insert(page);
            });
        let host_shared = self
            .host_shared()
            .map(|mut host_shared| host_shared.begin_checkpoint(is_cumulative));
        let pages = pending.len() + host_shared.unwrap_or(0);
        let checkpoint = &mut self.context.checkpoint;
        checkpoint.pending = pending;
        checkpoint.cursor = PageNumber(0);
        checkpoint.saved.clear();
        checkpoint.barrier = Some(begin_checkpoint);
        let coordinator = self.sync.coordinator.as_mut();
        let sync_state = coordinator.map(|coordinator| coordinator.take_checkpoint_state());
        let command = Command::Checkpoint {
            barrier: begin_checkpoint,
            pages,
            sync_state,
        };
        self.context.commands.push_back(command);
    }
}

/// Copies of pages, which ascend, in messages of neighbours.
pub(super) fn copy_pages(
    pages: impl IntoIterator<Item = PageNumber>,
    view: &impl View,
) -> Vec<Pages> {
    let whole = PageRange::coalesce(pages).into_iter();
    let ranges = whole.flat_map(|range| range.chunks(SERVED_PAGES_MAX));
    ranges
        .map(|range| Pages {
            range,
            bytes: view.copy_range(range),
        })
        .collect()
}
