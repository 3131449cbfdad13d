//! Changes that stay here, in a heap of [`Coherence::Invalidate`]: what this station's commits have written, until
//! somebody needs it.
//!
//! ```text
//!   commit answered ──► kept, the newest bytes of each page ──recalled, too much, or the end──► under way ──► taken
//!                                                                 the connection is lost: sent again ┘
//! ```
//!
//! It is kept apart from the pages in memory, so that whoever drives the session can send it while a transaction runs.
//!
//! **Invariant**: what is said of a page are all bytes that own commits have changed there since that was said last, up
//! to the newest one that the leader has told of.

use std::collections::VecDeque;

use plurix_wire::message::{PageRange, Request, StreamItem, Welcome, WriteBack};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{
    Coherence, CommitNumber, CommitSequence, PAGE_BYTES, PageNumber, StationCheckpoints, WriteSet,
};

use super::overlay::Overlay;
use super::send_queue::PendingCommit;
use super::{Station, Transaction};
use crate::page_set::PageSet;

/// Pages whose changes are sent in one message: hardly ever more than there are, so that nobody sees a part of what is kept; and
/// a message has room for them even where every other byte has changed.
const WRITE_BACK_PAGES_MAX: usize = 4096;

/// See the module's text.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct DirtyPages {
    pub(super) coherence: Coherence,
    checkpoints: StationCheckpoints,
    changes: Overlay,
    /// The newest commit whose changes are not to be kept again, because they were, or are with the leader.
    latest_commit: CommitNumber,
    /// What was sent, and is not known to have come.
    unacknowledged: VecDeque<WriteBack>,
    /// Requests that nobody waits for any more, and that may still be accepted.
    abandoned: Vec<PendingCommit>,
    /// Pages that were recalled while requests were under way, which may have been accepted before.
    recalled: PageSet,
}

impl DirtyPages {
    /// A new life begins, or a new generation: what was there is of no use. What the leader has of all commits, it has of those
    /// that are answered once more.
    pub(super) fn reset(&mut self, welcome: &Welcome) {
        *self = Self {
            coherence: welcome.coherence,
            checkpoints: welcome.station_checkpoints,
            latest_commit: welcome.written_back_through,
            ..Self::default()
        };
    }

    /// The program does not wait for this request any more.
    pub(super) fn abandon(&mut self, submitted: PendingCommit) {
        if self.coherence == Coherence::Invalidate {
            self.abandoned.push(submitted);
        }
    }

    fn add(&mut self, number: CommitNumber, writes: &WriteSet) {
        // What was answered before a connection broke is answered again.
        if number > self.latest_commit {
            self.latest_commit = number;
            self.changes.add(writes);
        }
    }
}

impl Station {
    /// Sees to what an item of the stream means for changes that stay here.
    pub(super) fn handle_dirty_item(&mut self, item: &StreamItem) {
        match item {
            StreamItem::Committed { sequence, number } => self.retain_writes(*sequence, *number),
            StreamItem::Rejected { sequence, .. } => self.remove_abandoned(*sequence),
            StreamItem::Recall(ranges) if ranges.is_empty() => self.write_back_all(),
            StreamItem::Recall(ranges) => {
                let pages: Vec<_> = ranges.iter().copied().flat_map(PageRange::pages).collect();
                self.handle_recall(&pages);
                if self.has_commits_in_flight() {
                    self.dirty.recalled.extend(&pages.into_iter().collect());
                }
            }
            StreamItem::WriteBackAck => drop(self.dirty.unacknowledged.pop_front()),
            _ => {}
        }
    }

    fn retain_writes(&mut self, sequence: CommitSequence, number: CommitNumber) {
        if !self.retains_writes() {
            return;
        }
        let has_sequence = |submitted: &&PendingCommit| submitted.commit().sequence == sequence;
        let current = match &self.transaction {
            Transaction::Committing(submitted) => Some(submitted),
            _ => None,
        };
        let found = current
            .filter(has_sequence)
            .or_else(|| self.pipeline.get(sequence))
            .or_else(|| self.dirty.abandoned.iter().find(has_sequence));
        let writes = found.map(|submitted| submitted.commit().writes.clone());
        let writes = writes.unwrap_or_default();
        self.dirty.add(number, &writes);
        let changed = writes.sections().map(|section| section.page());
        self.remove_abandoned(sequence);
        let recalled = changed.filter(|page| self.dirty.recalled.remove(*page));
        let recalled: Vec<_> = recalled.collect();
        if !recalled.is_empty() {
            self.handle_recall(&recalled);
        }
        if self.dirty.changes.page_count() * PAGE_BYTES > self.settings.queue_bytes_max {
            self.write_back_all();
        }
    }

    /// Whether something is under way of which it is not known whether it was accepted.
    fn has_commits_in_flight(&self) -> bool {
        let is_committing = matches!(self.transaction, Transaction::Committing(_));
        is_committing || !self.pipeline.is_empty() || !self.dirty.abandoned.is_empty()
    }

    /// A request has been answered.
    fn remove_abandoned(&mut self, sequence: CommitSequence) {
        let abandoned = &mut self.dirty.abandoned;
        abandoned.retain(|submitted| submitted.commit().sequence != sequence);
    }

    /// Others want `pages`, which ascend: sends them, and all else, if nobody shall see a part of what stays here.
    fn handle_recall(&mut self, pages: &[PageNumber]) {
        match self.dirty.checkpoints {
            StationCheckpoints::Independent => self.write_back(pages),
            StationCheckpoints::Induced => self.write_back_all(),
        }
    }

    /// Sends what own commits have changed in `pages`, which ascend.
    fn write_back(&mut self, pages: &[PageNumber]) {
        let mut pages = pages.iter().copied();
        loop {
            let writes = self.dirty.changes.take(&mut pages, WRITE_BACK_PAGES_MAX);
            if writes.is_empty() {
                return;
            }
            let through = self.dirty.latest_commit;
            let message = WriteBack { through, writes };
            self.dirty.unacknowledged.push_back(message.clone());
            self.request(Request::WriteBack(message));
        }
    }

    /// Sends all that stays here.
    pub fn write_back_all(&mut self) {
        let pages: Vec<_> = self.dirty.changes.page_numbers().collect();
        self.write_back(&pages);
    }

    /// The session goes on: sends again what may not have come.
    pub(super) fn resend_write_backs(&mut self) {
        if mutant::triggers(Mutant::ForgetWriteBack) {
            self.dirty.unacknowledged.clear();
        }
        for message in self.dirty.unacknowledged.clone() {
            self.request(Request::WriteBack(message));
        }
    }

    /// Whether the bytes that commits change stay with their stations.
    #[must_use]
    pub fn retains_writes(&self) -> bool {
        self.dirty.coherence == Coherence::Invalidate
    }

    /// Whether commits, also one that was given up and may still be accepted, would be lost with this station.
    #[must_use]
    pub fn needs_write_back(&self) -> bool {
        let DirtyPages {
            changes,
            unacknowledged,
            abandoned,
            ..
        } = &self.dirty;
        changes.page_count() > 0 || !unacknowledged.is_empty() || !abandoned.is_empty()
    }

    /// How many pages have changes that are nowhere else. For oracles.
    #[must_use]
    pub fn dirty_pages(&self) -> usize {
        self.dirty.changes.page_count()
    }
}
