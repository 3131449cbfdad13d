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
//! With independent checkpoints, a page that was recalled for another station is *shared* for a
//! number of commits, which send its writes along. The leader forwards those to the page's readers,
//! which saves them a miss and a recall in every phase. This is competitive updating (Karlin et
//! al., "Competitive snoopy caching", Algorithmica 3, 1988).
//!
//! **Invariant**: a page's write-back contains every byte that this station's commits have retained
//! since the page's previous write-back, up to the latest commit that the leader has confirmed.

use std::collections::{BTreeMap, VecDeque};

use plurix_wire::message::{
    COMMIT_BYTES_MAX, Commit, PageRange, Request, StreamItem, Welcome, WriteBack,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{
    Coherence, CommitNumber, CommitSequence, PAGE_BYTES, PageNumber, Section, StationCheckpoints,
    WriteSet, WriteSetBuilder,
};

use super::overlay::Overlay;
use super::send_queue::PendingCommit;
use super::{PageMemory, Station};
use crate::page_set::PageSet;

/// Maximum number of pages per write-back message. The limit is high enough that the dirty pages
/// almost always fit in one message and become visible atomically. It is low enough that the
/// message fits even if every second byte was modified.
const WRITE_BACK_PAGES_MAX: usize = 4096;
/// Number of commits to a recalled page that treat it as shared. The next one retains the page
/// again, which tests whether another station still reads it.
const SHARED_COMMITS: u8 = u8::MAX;
/// Maximum number of bytes that a commit writes through. More data travels faster by recalls,
/// because the leader forwards each recalled page as it arrives, but a commit only when it is
/// complete.
const WRITE_THROUGH_BYTES_MAX: usize = 256 << 10;
/// Writes to a shared page that are at most this long are always sent. They are typically flags.
const SMALL_WRITE_BYTES: usize = 256;
/// Maximum size of a commit whose data stays at the station, in bytes.
const RETAINED_COMMIT_BYTES_MAX: usize = 16 << 30;

/// Committed writes that the leader does not have yet.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct DirtyPages {
    coherence: Coherence,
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
    /// The shared pages, each with the number of further commits that treat it as shared.
    shared: BTreeMap<PageNumber, u8>,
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

    fn is_independent(&self) -> bool {
        (self.coherence, self.checkpoints)
            == (Coherence::Invalidate, StationCheckpoints::Independent)
    }

    /// Decides which writes of a new commit request are sent, and which are retained.
    pub(super) fn divide(&mut self, commit: &mut Commit) {
        if self.coherence != Coherence::Invalidate {
            return;
        }
        let size = |section: &Section<'_>| section.encoded().len();
        let is_shared = |section: &Section<'_>| self.shared.contains_key(&section.page());
        let fits = self.shared.len() * PAGE_BYTES <= WRITE_THROUGH_BYTES_MAX || {
            let shared = commit.writes.sections().filter(is_shared);
            shared.map(|it| size(&it)).sum::<usize>() <= WRITE_THROUGH_BYTES_MAX
        };
        let mut budget = WRITE_THROUGH_BYTES_MAX;
        commit.retain(|section| {
            let Some(commits) = self.shared.get_mut(&section.page()) else {
                return false;
            };
            *commits -= 1;
            if *commits == 0 {
                self.shared.remove(&section.page());
            }
            let is_sent = (fits || size(section) <= SMALL_WRITE_BYTES) && size(section) <= budget;
            budget -= if is_sent { size(section) } else { 0 };
            is_sent
        });
    }

    /// Ends a committed transaction in `memory`.
    pub(super) fn keep_writes(&self, commit: &Commit, memory: &mut impl PageMemory) {
        match self.is_independent() {
            true => memory.finish_retained(&commit.writes),
            false => memory.finish(),
        }
    }

    fn add(&mut self, number: CommitNumber, commit: &Commit) {
        // Skip a commit that was already added, because results are redelivered after a reconnect.
        if number > self.latest_commit {
            self.latest_commit = number;
            self.changes.add(&commit.writes);
            // The leader had all earlier writes to these pages before it accepted the commit.
            for page in commit.sent_writes().pages() {
                self.changes.remove(page);
            }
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
            StreamItem::Recall { ranges, .. } if ranges.is_empty() => self.write_back_all(),
            StreamItem::Recall { ranges, is_shared } => {
                let pages: Vec<_> = ranges.iter().copied().flat_map(PageRange::pages).collect();
                self.handle_recall(&pages);
                if *is_shared && self.dirty.is_independent() {
                    let shared = pages.iter().map(|page| (*page, SHARED_COMMITS));
                    self.dirty.shared.extend(shared);
                }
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
        let commit = found.map(|submitted| submitted.commit().clone());
        let commit = commit.unwrap_or_default();
        self.dirty.add(number, &commit);
        self.remove_abandoned(sequence);
        let was_recalled = |page: &PageNumber| self.dirty.recalled.remove(*page);
        let retained = commit.dirty.iter().map(|it| it.page);
        let recalled: Vec<_> = retained.filter(was_recalled).collect();
        if !recalled.is_empty() {
            self.handle_recall(&recalled);
        }
        if self.dirty_pages() > self.dirty_pages_max() {
            self.write_back_all();
        }
    }

    /// Returns the maximum number of dirty pages. With induced checkpoints, they should fit in one
    /// write-back.
    #[must_use]
    pub fn dirty_pages_max(&self) -> usize {
        match self.dirty.is_independent() {
            true => self.settings.cache_pages_max,
            false => self.settings.queue_bytes_max / PAGE_BYTES,
        }
    }

    /// Returns whether most committed pages never leave the station. Finding the exact bytes that a
    /// transaction has changed in a page then costs more than it saves.
    #[must_use]
    pub fn retains_whole_pages(&self) -> bool {
        self.dirty.is_independent()
    }

    /// Returns the maximum size of a commit's write set, in bytes.
    #[must_use]
    pub fn commit_bytes_max(&self) -> usize {
        match self.dirty.is_independent() {
            true => RETAINED_COMMIT_BYTES_MAX,
            false => COMMIT_BYTES_MAX,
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
            self.send_write_back(writes);
        }
    }

    fn send_write_back(&mut self, writes: WriteSet) {
        let through = self.dirty.latest_commit;
        let message = WriteBack { through, writes };
        self.dirty.unacknowledged.push_back(message.clone());
        self.request(Request::WriteBack(message));
    }

    /// Writes back all dirty pages.
    pub fn write_back_all(&mut self) {
        self.write_back(&self.dirty.changes.page_numbers());
    }

    /// Gives up the retained writes to `range`, whose contents become undefined.
    pub fn discard_dirty(&mut self, range: PageRange) {
        let mut pages = self.dirty.changes.page_numbers();
        pages.retain(|page| range.contains(*page) && self.dirty.changes.remove(*page));
        // The leader still needs a write-back to end the ownership, for which one byte suffices.
        for pages in pages.chunks(WRITE_BACK_PAGES_MAX) {
            let mut writes = WriteSetBuilder::new();
            pages.iter().for_each(|page| writes.push(*page, 0, &[0]));
            self.send_write_back(writes.finish());
        }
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
        let dirty = &self.dirty;
        self.dirty_pages() > 0 || !dirty.unacknowledged.is_empty() || !dirty.abandoned.is_empty()
    }

    /// Returns the number of pages with writes that exist only on this station.
    #[must_use]
    pub fn dirty_pages(&self) -> usize {
        self.dirty.changes.page_count()
    }
}
