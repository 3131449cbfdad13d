//! Dirty pages in [`Coherence::Invalidate`] mode. A station retains its committed writes until they
//! are needed elsewhere.
//!
//! ```text
//!   committed ──► dirty ──recall, size limit or leave──► write-back sent ──► acknowledged
//!                                           resent after a reconnect ┘
//! ```
//!
//! The writes are stored separately from the page memory, so that the driver can write them back
//! while a transaction is running.
//!
//! **Invariant**: a page's write-back contains every byte that this station's commits have modified
//! since the page's previous write-back, up to the latest commit that the leader has confirmed.

use std::collections::VecDeque;

use plurix_wire::message::{PageRange, Request, StreamItem, Welcome, WriteBack};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{
    Coherence, CommitNumber, CommitSequence, PAGE_BYTES, PageNumber, StationCheckpoints, WriteSet,
};

use super::Station;
use super::overlay::Overlay;
use super::send_queue::PendingCommit;
use crate::page_set::PageSet;

/// Maximum number of pages per write-back message. The limit is high enough that the dirty pages
/// almost always fit in one message and become visible atomically. It is low enough that the
/// message fits even if every second byte was modified.
const WRITE_BACK_PAGES_MAX: usize = 4096;

/// Committed writes that the leader does not have yet.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct DirtyPages {
    pub(super) coherence: Coherence,
    checkpoints: StationCheckpoints,
    changes: Overlay,
    /// The writes of commits up to and including this one have already been retained or written
    /// back.
    latest_commit: CommitNumber,
    /// Write-backs that have been sent but not acknowledged.
    unacknowledged: VecDeque<WriteBack>,
    /// Abandoned commit requests that the leader may still accept.
    abandoned: Vec<PendingCommit>,
    /// Pages recalled while commits were in flight. Those commits may be ordered before the recall.
    recalled: PageSet,
}

impl DirtyPages {
    /// Discards all state at the start of a new incarnation or generation. Commits that the leader
    /// already has in full are not retained again if their results are redelivered.
    pub(super) fn reset(&mut self, welcome: &Welcome) {
        *self = Self {
            coherence: welcome.coherence,
            checkpoints: welcome.station_checkpoints,
            latest_commit: welcome.written_back_through,
            ..Self::default()
        };
    }

    /// Keeps an abandoned commit request, whose writes must still be retained if it commits.
    pub(super) fn abandon(&mut self, submitted: PendingCommit) {
        if self.coherence == Coherence::Invalidate {
            self.abandoned.push(submitted);
        }
    }

    fn add(&mut self, number: CommitNumber, writes: &WriteSet) {
        // Skip a commit that was already added, because results are redelivered after a reconnect.
        if number > self.latest_commit {
            self.latest_commit = number;
            self.changes.add(writes);
        }
    }
}

impl Station {
    /// Updates the dirty pages for one stream item: a commit result, a recall or a write-back
    /// acknowledgment.
    pub(super) fn handle_dirty_item(&mut self, item: &StreamItem) {
        match item {
            StreamItem::Committed { sequence, number } => self.retain_writes(*sequence, *number),
            StreamItem::Rejected { sequence, .. } => self.remove_abandoned(*sequence),
            StreamItem::Recall(ranges) if ranges.is_empty() => self.write_back_all(),
            StreamItem::Recall(ranges) => {
                let pages: Vec<_> = ranges.iter().copied().flat_map(PageRange::pages).collect();
                self.handle_recall(&pages);
                if self.has_commits_in_flight() {
                    self.dirty.recalled.insert_all(pages);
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
        let current = self.transaction.committing().filter(has_sequence);
        let found = current
            .or_else(|| self.pipeline.get(sequence))
            .or_else(|| self.dirty.abandoned.iter().find(has_sequence));
        let writes = found.map(|submitted| submitted.commit().writes.clone());
        let writes = writes.unwrap_or_default();
        self.dirty.add(number, &writes);
        self.remove_abandoned(sequence);
        let was_recalled = |page: &PageNumber| self.dirty.recalled.remove(*page);
        let recalled: Vec<_> = writes.pages().filter(was_recalled).collect();
        if !recalled.is_empty() {
            self.handle_recall(&recalled);
        }
        if self.dirty.changes.page_count() * PAGE_BYTES > self.settings.queue_bytes_max {
            self.write_back_all();
        }
    }

    /// Returns whether the result of any commit request is outstanding.
    fn has_commits_in_flight(&self) -> bool {
        let is_committing = self.transaction.committing().is_some();
        is_committing || !self.pipeline.is_empty() || !self.dirty.abandoned.is_empty()
    }

    /// Removes an abandoned request whose result has arrived.
    fn remove_abandoned(&mut self, sequence: CommitSequence) {
        let abandoned = &mut self.dirty.abandoned;
        abandoned.retain(|submitted| submitted.commit().sequence != sequence);
    }

    /// Writes back the recalled `pages`, which must be sorted. With induced station checkpoints,
    /// writes back all dirty pages, so that no station sees only some of them.
    fn handle_recall(&mut self, pages: &[PageNumber]) {
        match self.dirty.checkpoints {
            StationCheckpoints::Independent => self.write_back(pages),
            StationCheckpoints::Induced => self.write_back_all(),
        }
    }

    /// Writes back the retained writes to `pages`, which must be sorted.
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

    /// Writes back all dirty pages.
    pub fn write_back_all(&mut self) {
        let pages: Vec<_> = self.dirty.changes.page_numbers().collect();
        self.write_back(&pages);
    }

    /// Resends unacknowledged write-backs after the session has resumed.
    pub(super) fn resend_write_backs(&mut self) {
        if mutant::triggers(Mutant::ForgetWriteBack) {
            self.dirty.unacknowledged.clear();
        }
        for message in self.dirty.unacknowledged.clone() {
            self.request(Request::WriteBack(message));
        }
    }

    /// Returns whether stations retain their committed writes (invalidate mode).
    #[must_use]
    pub fn retains_writes(&self) -> bool {
        self.dirty.coherence == Coherence::Invalidate
    }

    /// Returns whether commits would be lost if this station failed now. This includes abandoned
    /// commits that the leader may still accept.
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

    /// Returns the number of pages with writes that exist only on this station. Used by test
    /// oracles.
    #[must_use]
    pub fn dirty_pages(&self) -> usize {
        self.dirty.changes.page_count()
    }
}
