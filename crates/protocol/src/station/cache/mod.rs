//! What a station knows of its pages: which it holds, which changes wait to be applied, and the
//! snapshot it is at.
//!
//! Batches are queued as they arrive, whoever reads them, and applied between transactions, the
//! whole of a finished group at a time. A transaction therefore sees one snapshot from its first
//! read to its end.
//!
//! ```text
//!  arrive(batch) --> queue: Delta Page Lines Own End | Delta ...     (group not finished)
//!                            applied together ------>|
//!  miss --> page of the queue installed at once, as of the snapshot; what it says of later
//!           commits is applied when the queue reaches it
//! ```
//!
//! **Invariants**: `held` are the pages for which the applied part of the stream made the station
//! a holder; a change to any other page is ignored, so one that was under way when a page was
//! dropped can never reach a copy fetched later. `snapshot` moves only with a finished group, and
//! every page in memory is then as of it.

mod apply;
mod collapse;
mod queued_page;
#[cfg(test)]
mod tests;
mod watch;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use plurix_wire::message::{Batch, CacheLineUpdate, Commit, Delta, Member, PageRange, StreamItem};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, CommitSequence, Incarnation, PageNumber};
use rustc_hash::FxHashMap;

use super::pipeline::Pipeline;
use super::{CommitResult, PageMemory};
use crate::page_set::PageSet;
use crate::state_hash::Unordered;
use apply::{apply_held, apply_queued_page, evict_held, reapply_own_writes};
pub(super) use queued_page::InstallResult;
use queued_page::{QueuedPage, page_bytes};
use watch::Watch;

/// One entry of the queue.
#[derive(Debug, Clone, Hash)]
enum Entry {
    Delta(Delta),
    /// The page itself waits in `arrived`.
    Page(PageNumber),
    CacheLines(Box<CacheLineUpdate>),
    /// What is held of these pages is out of date.
    Invalidated(Vec<PageRange>),
    CommitResult(CommitSequence, CommitResult),
    Joined(Member),
    Left(Incarnation),
    /// After a resume: exactly these live.
    Members(Vec<Member>),
    /// A group is finished: complete through this commit.
    GroupEnd(CommitNumber),
}

/// The pages of one incarnation.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Cache {
    held: PageSet,
    arrived: Unordered<FxHashMap<PageNumber, QueuedPage>>,
    /// Those of them whose group is not finished.
    incomplete_pages: Vec<PageNumber>,
    queue: VecDeque<Entry>,
    /// How many entries of `queue` belong to finished groups.
    complete_len: usize,
    /// Pages of which lines were named in the group that is not finished.
    updated_pages: PageSet,
    /// Bytes of changes queued.
    queued_bytes: usize,
    /// The queue is collapsed when it grows to this; doubled, until it is empty, if that did not
    /// help.
    collapse_threshold: usize,
    queue_bytes_max: usize,
    snapshot: CommitNumber,
    /// Pages in memory that no stream keeps up to date: to be evicted between transactions.
    orphans: Vec<PageNumber>,
    members: BTreeMap<Incarnation, Member>,
    latest: LatestRequests,
    /// What the station waits for, between transactions.
    watch: Option<Watch>,
}

/// Questions for the newest snapshot since memory was last brought to one; answered in order.
#[derive(Debug, Clone, Default, Hash)]
struct LatestRequests {
    sent: u32,
    /// Answers received, and those of them in finished groups.
    received: u32,
    complete: u32,
}

impl LatestRequests {
    /// What was answered has been applied.
    fn on_applied(&mut self) {
        // A leader that replies with what was not asked has no say in the next question.
        self.sent = self.sent.saturating_sub(self.complete);
        self.received = self.received.saturating_sub(self.complete).min(self.sent);
        self.complete = 0;
    }

    /// The connection is lost, and with it every question that was not answered.
    fn on_disconnect(&mut self) {
        self.sent = if self.complete >= self.sent {
            self.sent
        } else {
            0
        };
        self.received = self.sent;
        self.complete = self.sent;
    }
}

impl Cache {
    /// An empty cache at `snapshot`; `orphans` are what an earlier life left in memory.
    pub(super) fn new(
        snapshot: CommitNumber,
        members: &[Member],
        orphans: Vec<PageNumber>,
        queue_bytes_max: usize,
    ) -> Self {
        let mut cache = Self {
            snapshot,
            orphans,
            collapse_threshold: queue_bytes_max,
            queue_bytes_max,
            ..Self::default()
        };
        cache.set_members(members);
        cache
    }

    pub(super) fn snapshot(&self) -> CommitNumber {
        self.snapshot
    }

    pub(super) fn members(&self) -> &BTreeMap<Incarnation, Member> {
        &self.members
    }

    /// The members after all queued membership changes.
    pub(super) fn latest_members(&self) -> BTreeSet<Incarnation> {
        let mut members: BTreeSet<_> = self.members.keys().copied().collect();
        for entry in &self.queue {
            match entry {
                Entry::Joined(member) => drop(members.insert(member.incarnation)),
                Entry::Left(incarnation) => drop(members.remove(incarnation)),
                Entry::Members(all) => members = all.iter().map(|it| it.incarnation).collect(),
                _ => {}
            }
        }
        members
    }

    /// The stream goes on with these members; takes its turn behind what is queued.
    pub(super) fn resume_members(&mut self, members: Vec<Member>) {
        self.queue.push_back(Entry::Members(members));
    }

    fn set_members(&mut self, members: &[Member]) {
        self.members = members
            .iter()
            .map(|member| (member.incarnation, *member))
            .collect();
    }

    pub(super) fn held_count(&self) -> usize {
        self.held.len() as usize
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    pub(super) fn pages_queued(&self) -> usize {
        self.arrived.len()
    }

    /// Whether there is anything to apply.
    pub(super) fn is_idle(&self) -> bool {
        self.complete_len == 0 && self.orphans.is_empty()
    }

    /// Every page that may be in memory; the cache is of no use afterwards.
    pub(super) fn take_all_pages(&mut self) -> Vec<PageNumber> {
        let mut pages: Vec<_> = std::mem::take(&mut self.orphans);
        pages.extend(std::mem::take(&mut self.held).iter());
        let installed = self
            .arrived
            .drain()
            .filter(|(_, arrived)| arrived.installed_at.is_some());
        pages.extend(installed.map(|(page, _)| page));
        pages.sort_unstable();
        pages.dedup();
        pages
    }

    /// Takes what an earlier life left for what this one holds; a planted bug does that.
    pub(super) fn adopt_orphans(&mut self) {
        for page in self.orphans.drain(..) {
            self.held.insert(page);
        }
    }

    /// Queues a batch.
    pub(super) fn enqueue(&mut self, batch: Batch) {
        for item in batch.items {
            self.queued_bytes += item_bytes(&item);
            let entry = match item {
                StreamItem::Committed { sequence, number } => {
                    Entry::CommitResult(sequence, Ok(number))
                }
                StreamItem::Rejected { sequence, reason } => {
                    Entry::CommitResult(sequence, Err(reason))
                }
                StreamItem::Delta(delta) => Entry::Delta(delta),
                StreamItem::Page(page) => {
                    let number = page.page;
                    self.arrived.insert(number, QueuedPage::new(page));
                    self.incomplete_pages.push(number);
                    Entry::Page(number)
                }
                StreamItem::CacheLines(lines) => Entry::CacheLines(self.merge_cache_lines(lines)),
                StreamItem::Invalidated(ranges) => Entry::Invalidated(ranges),
                StreamItem::Latest => {
                    self.latest.received += 1;
                    continue;
                }
                // The session looks at it.
                StreamItem::Token | StreamItem::Recall(_) | StreamItem::WriteBackAck => continue,
                StreamItem::Joined(member) => Entry::Joined(member),
                StreamItem::Left(incarnation) => Entry::Left(incarnation),
            };
            self.queue.push_back(entry);
        }
        if batch.last {
            self.queue.push_back(Entry::GroupEnd(batch.through));
            self.complete_group();
            self.latest.complete = self.latest.received;
            self.check_watch();
            if self.queued_bytes > self.collapse_threshold {
                self.collapse();
            }
        } else if mutant::triggers(Mutant::ApplyUnfinished) {
            self.complete_group();
        }
    }

    fn complete_group(&mut self) {
        self.complete_len = self.queue.len();
        if !self.updated_pages.is_empty() {
            self.updated_pages = PageSet::default();
        }
        for page in self.incomplete_pages.drain(..) {
            if let Some(arrived) = self.arrived.get_mut(&page) {
                arrived.is_group_complete = true;
            }
        }
    }

    /// A question for the newest snapshot is under way.
    pub(super) fn on_latest_requested(&mut self) {
        self.latest.sent += 1;
    }

    /// Whether the newest question is answered in a finished group that waits to be applied. The
    /// answer to an older one says nothing of what was committed since.
    pub(super) fn has_latest(&self) -> bool {
        let LatestRequests { sent, complete, .. } = self.latest;
        sent > 0 && (complete >= sent || complete > 0 && mutant::triggers(Mutant::StaleLatest))
    }

    /// The answer to `sequence`, if it is in a finished group.
    pub(super) fn commit_result(&self, sequence: CommitSequence) -> Option<CommitResult> {
        // An answer arrives in the newest group, so the search from the end is short.
        self.queue
            .range(..self.complete_len)
            .rev()
            .find_map(|entry| match entry {
                Entry::CommitResult(own, result) if *own == sequence => Some(*result),
                _ => None,
            })
    }

    /// Whether a finished group holds an answer.
    pub(super) fn has_commit_results(&self) -> bool {
        let mut complete = self.queue.range(..self.complete_len);
        complete.any(|entry| matches!(entry, Entry::CommitResult(..)))
    }

    pub(super) fn has_arrived(&self, page: PageNumber) -> bool {
        self.arrived.contains_key(&page)
    }

    pub(super) fn holds(&self, page: PageNumber) -> bool {
        self.held.contains(page)
    }

    /// The station gives up a page that it holds and that no queued fetch has brought; returns whether
    /// there is one.
    pub(super) fn release(&mut self, page: PageNumber) -> bool {
        let held = !self.arrived.contains_key(&page) && self.held.remove(page);
        if held {
            self.fire_if_watched(page);
        }
        held
    }

    /// Applies every finished group. `own` are the bytes of the station's commit in flight, which are put into
    /// memory, again or for the first time, at their place in the order. Returns what became of it. If it was
    /// refused, they are not in memory now.
    pub(super) fn apply(
        &mut self,
        memory: &mut impl PageMemory,
        own: Option<&Commit>,
    ) -> Option<CommitResult> {
        self.evict_orphans(memory);
        self.latest.on_applied();
        self.unwatch();
        let mut own_result = None;
        // Only own bytes ask for it.
        let mut refreshed: FxHashMap<PageNumber, CommitNumber> = FxHashMap::default();
        let complete_len = std::mem::take(&mut self.complete_len);
        for entry in self.queue.drain(..complete_len) {
            match entry {
                Entry::Delta(delta) => apply_held(&self.held, &delta.writes, memory),
                Entry::Page(number) => {
                    let arrived = self.arrived.remove(&number).expect("queued with its page");
                    if own.is_some() {
                        refreshed.insert(number, arrived.page.held_from);
                    }
                    self.held.insert(number);
                    apply_queued_page(arrived, memory);
                }
                Entry::CacheLines(lines) => {
                    if own.is_some() {
                        refreshed.extend(lines.writes.sections().map(|s| (s.page(), lines.number)));
                    }
                    apply_held(&self.held, &lines.writes, memory);
                }
                Entry::Invalidated(ranges) => {
                    evict_held(&mut self.held, &ranges, memory);
                }
                // That to a request that followed a refused one is of no interest.
                Entry::CommitResult(sequence, result) => {
                    if let Some(own) = own.filter(|own| own.sequence == sequence) {
                        if let Ok(number) = result {
                            reapply_own_writes(&self.held, &refreshed, number, &own.writes, memory);
                        }
                        own_result = Some(result);
                    }
                }
                Entry::Joined(_) | Entry::Left(_) | Entry::Members(_) => {
                    apply_membership_change(&mut self.members, entry);
                }
                Entry::GroupEnd(through) => {
                    assert!(self.snapshot <= through, "a snapshot never goes back");
                    self.snapshot = through;
                }
            }
        }
        self.finish_apply(memory);
        own_result
    }

    /// Applies every finished group beneath what is in flight, and settles what they answer of that.
    pub(super) fn apply_under_pipeline(
        &mut self,
        memory: &mut impl PageMemory,
        pipeline: &mut Pipeline,
    ) {
        if self.evict_orphans(memory) {
            pipeline.on_evicted();
        }
        self.latest.on_applied();
        self.unwatch();
        let complete_len = std::mem::take(&mut self.complete_len);
        for entry in self.queue.drain(..complete_len) {
            match entry {
                Entry::Delta(delta) => {
                    pipeline.on_update(&delta.writes);
                    apply_held(&self.held, &delta.writes, memory);
                }
                Entry::Page(number) => {
                    let arrived = self.arrived.remove(&number).expect("queued with its page");
                    pipeline.on_page(&arrived.page, arrived.installed_at);
                    self.held.insert(number);
                    apply_queued_page(arrived, memory);
                }
                Entry::CacheLines(lines) => {
                    pipeline.on_cache_lines(&lines.writes, lines.number);
                    apply_held(&self.held, &lines.writes, memory);
                }
                Entry::Invalidated(ranges) => {
                    for page in evict_held(&mut self.held, &ranges, memory) {
                        pipeline.on_invalidated(page);
                    }
                }
                Entry::CommitResult(sequence, result) => {
                    pipeline.on_result(sequence, result, &self.held, memory);
                }
                Entry::Joined(_) | Entry::Left(_) | Entry::Members(_) => {
                    apply_membership_change(&mut self.members, entry);
                }
                Entry::GroupEnd(through) => {
                    assert!(self.snapshot <= through, "a snapshot never goes back");
                    self.snapshot = through;
                }
            }
        }
        if self.finish_apply(memory) {
            pipeline.on_evicted();
        }
    }

    /// The queue has been applied; returns whether pages have left memory for that.
    fn finish_apply(&mut self, memory: &mut impl PageMemory) -> bool {
        self.queued_bytes = self.compute_queued_bytes();
        if self.queue.is_empty() {
            self.collapse_threshold = self.queue_bytes_max;
        }
        self.uninstall_queued_pages(memory)
    }

    /// Returns whether there were any.
    fn evict_orphans(&mut self, memory: &mut impl PageMemory) -> bool {
        let any = !self.orphans.is_empty();
        for range in PageRange::coalesce(self.orphans.drain(..)) {
            memory.evict_range(range);
        }
        any
    }

    /// Pages of a group that is not finished were installed as of the snapshot that has passed:
    /// they are installed anew when the next transaction misses them. Returns whether there were any.
    fn uninstall_queued_pages(&mut self, memory: &mut impl PageMemory) -> bool {
        let mut any = false;
        for (page, arrived) in self.arrived.iter_mut() {
            if arrived.installed_at.take().is_some() {
                memory.evict(*page);
                any = true;
            }
        }
        any
    }

    /// If nothing of others waits beside the answer, there is nothing to put beneath own bytes:
    /// takes the answer and moves the snapshot.
    pub(super) fn take_sole_result(&mut self) -> Option<CommitResult> {
        let &mut [Entry::CommitResult(_, result), Entry::GroupEnd(through)] =
            self.queue.make_contiguous()
        else {
            return None;
        };
        if !self.orphans.is_empty() {
            return None;
        }
        assert!(self.snapshot <= through, "a snapshot never goes back");
        self.snapshot = through;
        self.complete_len = 0;
        self.latest.on_applied();
        self.queue.clear();
        Some(result)
    }

    /// The connection is lost: forgets what is not finished. Returns where the station stands once
    /// it has applied the rest, and the pages that it then holds.
    pub(super) fn on_disconnect(&mut self) -> (CommitNumber, Vec<PageNumber>) {
        self.latest.on_disconnect();
        self.incomplete_pages.clear();
        let orphans = self.orphans.len();
        for entry in self.queue.drain(self.complete_len..) {
            if let Entry::Page(page) = entry
                && let Some(QueuedPage {
                    installed_at: Some(_),
                    ..
                }) = self.arrived.remove(&page)
            {
                self.orphans.push(page);
            }
        }
        for orphan in orphans..self.orphans.len() {
            self.fire_if_watched(self.orphans[orphan]);
        }
        self.queued_bytes = self.compute_queued_bytes();
        let mut held: Vec<PageNumber> = self.held.iter().collect();
        held.extend(self.arrived.keys());
        held.sort_unstable();
        held.dedup();
        (self.through(), held)
    }

    /// The snapshot once every finished group is applied.
    pub(super) fn through(&self) -> CommitNumber {
        let end = self.queue.iter().rev().find_map(|entry| match entry {
            Entry::GroupEnd(through) => Some(*through),
            _ => None,
        });
        end.unwrap_or(self.snapshot)
    }

    /// The bytes of all that is queued.
    fn compute_queued_bytes(&self) -> usize {
        let bytes = self.queue.iter().map(|entry| match entry {
            Entry::Delta(delta) => delta.writes.as_bytes().len(),
            Entry::CacheLines(lines) => lines.writes.as_bytes().len(),
            Entry::Page(page) => page_bytes(&self.arrived[page].page),
            Entry::Invalidated(ranges) => size_of_val(&ranges[..]),
            Entry::CommitResult(..)
            | Entry::Joined(_)
            | Entry::Left(_)
            | Entry::Members(_)
            | Entry::GroupEnd(_) => 0,
        });
        bytes.sum()
    }
}

fn apply_membership_change(members: &mut BTreeMap<Incarnation, Member>, entry: Entry) {
    match entry {
        Entry::Joined(member) => {
            members.insert(member.incarnation, member);
        }
        Entry::Left(incarnation) => {
            members.remove(&incarnation);
        }
        Entry::Members(all) => {
            *members = all.into_iter().map(|m| (m.incarnation, m)).collect();
        }
        _ => unreachable!("called for these alone"),
    }
}

fn item_bytes(item: &StreamItem) -> usize {
    match item {
        StreamItem::Delta(delta) => delta.writes.as_bytes().len(),
        StreamItem::CacheLines(lines) => lines.writes.as_bytes().len(),
        StreamItem::Page(page) => page_bytes(page),
        StreamItem::Invalidated(ranges) => size_of_val(&ranges[..]),
        StreamItem::Committed { .. }
        | StreamItem::Rejected { .. }
        | StreamItem::Recall(_)
        | StreamItem::WriteBackAck
        | StreamItem::Latest
        | StreamItem::Token
        | StreamItem::Joined(_)
        | StreamItem::Left(_) => 0,
    }
}
