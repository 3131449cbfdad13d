//! The station's page cache: the pages it holds, the queue of unapplied updates, and its snapshot.
//!
//! A *batch group* is a sequence of batches that ends with one marked `last`. Batches are queued on
//! arrival, regardless of which thread reads them. Only complete groups change memory, and only
//! between transactions, so a transaction sees a single snapshot.
//!
//! ```text
//!  enqueue(batch) --> queue: Delta Page CacheLines CommitResult GroupEnd | Delta ...
//!                            |<---------- applied atomically ----------->| (incomplete group)
//!  miss --> a queued page is installed immediately, as of the snapshot; its later deltas
//!           are applied when it reaches the front of the queue
//! ```
//!
//! **Invariants**
//! 1. `held` contains the pages of which the applied part of the stream made the station a holder.
//!    Updates to other pages are ignored, so an update that was in transit during an eviction never
//!    affects a copy that is fetched later.
//! 2. `snapshot` advances only at the end of a complete group, and every page in memory then
//!    reflects it.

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

/// An entry of the update queue.
#[derive(Debug, Clone, Hash)]
enum Entry {
    Delta(Delta),
    /// A fetched page. Its contents are in `Cache::arrived`.
    Page(PageNumber),
    CacheLines(Box<CacheLineUpdate>),
    /// The cached copies of these pages are stale.
    Invalidated(Vec<PageRange>),
    CommitResult(CommitSequence, CommitResult),
    Membership(MembershipChange),
    /// The end of a batch group, which is complete up to and including this commit.
    GroupEnd(CommitNumber),
}

impl Entry {
    fn is_commit_result(&self) -> bool {
        matches!(self, Self::CommitResult(..))
    }
}

#[derive(Debug, Clone, Hash)]
enum MembershipChange {
    Joined(Member),
    Left(Incarnation),
    /// The full membership after a resume.
    Replaced(Vec<Member>),
}

impl MembershipChange {
    fn apply(&self, members: &mut BTreeMap<Incarnation, Member>) {
        match self {
            Self::Joined(member) => _ = members.insert(member.incarnation, *member),
            Self::Left(incarnation) => _ = members.remove(incarnation),
            Self::Replaced(all) => *members = all.iter().map(|it| (it.incarnation, *it)).collect(),
        }
    }
}

/// The page cache of one incarnation.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Cache {
    held: PageSet,
    arrived: Unordered<FxHashMap<PageNumber, QueuedPage>>,
    queue: VecDeque<Entry>,
    /// Number of leading entries of `queue` that belong to complete batch groups.
    complete_len: usize,
    /// Pages that have a `CacheLines` entry in the incomplete batch group.
    updated_pages: PageSet,
    /// Total size of the queued updates, in bytes.
    queued_bytes: usize,
    /// The queue is collapsed when it exceeds this many bytes. If collapsing does not shrink it
    /// enough, the threshold is raised to twice the queue's size until the queue is empty.
    collapse_threshold: usize,
    queue_bytes_max: usize,
    snapshot: CommitNumber,
    /// Pages in memory that no longer receive updates. They are evicted between transactions.
    orphans: Vec<PageNumber>,
    members: BTreeMap<Incarnation, Member>,
    latest: LatestRequests,
    /// The cache lines being watched for changes between transactions.
    watch: Option<Watch>,
}

/// Counts the requests for the latest snapshot since the snapshot last advanced. Replies arrive in
/// request order.
#[derive(Debug, Clone, Default, Hash)]
struct LatestRequests {
    sent: u32,
    /// Number of replies received. `complete` counts those in complete groups.
    received: u32,
    complete: u32,
}

impl LatestRequests {
    /// Removes the requests whose replies have been applied.
    fn on_applied(&mut self) {
        // Clamp the counts, so that an unsolicited reply is not taken as the reply to the next
        // request.
        self.sent = self.sent.saturating_sub(self.complete);
        self.received = self.received.saturating_sub(self.complete).min(self.sent);
        self.complete = 0;
    }

    /// Drops the unanswered requests after the connection is lost.
    fn on_disconnect(&mut self) {
        if self.complete < self.sent {
            self.sent = 0;
        }
        (self.received, self.complete) = (self.sent, self.sent);
    }
}

impl Cache {
    /// Creates an empty cache at `snapshot`. `orphans` are the pages that an earlier incarnation
    /// left in memory.
    pub(super) fn new(
        snapshot: CommitNumber,
        members: &[Member],
        orphans: Vec<PageNumber>,
        queue_bytes_max: usize,
    ) -> Self {
        Self {
            snapshot,
            orphans,
            members: members.iter().map(|it| (it.incarnation, *it)).collect(),
            collapse_threshold: queue_bytes_max,
            queue_bytes_max,
            ..Self::default()
        }
    }

    pub(super) fn snapshot(&self) -> CommitNumber {
        self.snapshot
    }

    pub(super) fn members(&self) -> &BTreeMap<Incarnation, Member> {
        &self.members
    }

    /// The members after all queued membership changes.
    pub(super) fn latest_members(&self) -> BTreeSet<Incarnation> {
        let mut members = self.members.clone();
        for entry in &self.queue {
            if let Entry::Membership(change) = entry {
                change.apply(&mut members);
            }
        }
        members.into_keys().collect()
    }

    /// Queues the membership of a resumed session after the existing entries.
    pub(super) fn resume_members(&mut self, members: Vec<Member>) {
        let change = MembershipChange::Replaced(members);
        self.queue.push_back(Entry::Membership(change));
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

    /// Returns `true` if there is nothing to apply.
    pub(super) fn is_idle(&self) -> bool {
        self.complete_len == 0 && self.orphans.is_empty()
    }

    /// Returns whether applying the queue would change anything, which heartbeats do not.
    pub(super) fn has_updates(&self) -> bool {
        let is_heartbeat =
            |entry: &Entry| matches!(entry, Entry::GroupEnd(through) if *through == self.snapshot);
        !self.orphans.is_empty() || !self.queue.range(..self.complete_len).all(is_heartbeat)
    }

    /// Returns all pages that may be in memory. The cache must not be used afterward.
    pub(super) fn take_all_pages(&mut self) -> Vec<PageNumber> {
        let mut pages = std::mem::take(&mut self.held);
        pages.insert_all(self.orphans.drain(..));
        let arrived = self.arrived.drain();
        pages.insert_all(arrived.filter_map(|(page, copy)| copy.installed_at.map(|_| page)));
        pages.iter().collect()
    }

    /// Treats an earlier incarnation's pages as held. This is a deliberate bug for mutation
    /// testing.
    pub(super) fn adopt_orphans(&mut self) {
        self.held.insert_all(self.orphans.drain(..));
    }

    /// Appends the items of `batch` to the update queue.
    pub(super) fn enqueue(&mut self, batch: Batch) {
        for item in batch.items {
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
                    Entry::Page(number)
                }
                StreamItem::CacheLines(mut lines) => {
                    self.merge_cache_lines(&mut lines);
                    Entry::CacheLines(lines)
                }
                StreamItem::Invalidated(ranges) => Entry::Invalidated(ranges),
                StreamItem::Latest => {
                    self.latest.received += 1;
                    continue;
                }
                // The session handles these items.
                StreamItem::Token | StreamItem::Recall { .. } | StreamItem::WriteBackAck => {
                    continue;
                }
                StreamItem::Joined(member) => Entry::Membership(MembershipChange::Joined(member)),
                StreamItem::Left(left) => Entry::Membership(MembershipChange::Left(left)),
            };
            self.queued_bytes += self.entry_bytes(&entry);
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
        for entry in self.queue.range(self.complete_len..) {
            if let Entry::Page(page) = entry {
                (self.arrived.entry(*page)).and_modify(|it| it.is_group_complete = true);
            }
        }
        self.complete_len = self.queue.len();
        if !self.updated_pages.is_empty() {
            self.updated_pages = PageSet::default();
        }
    }

    /// Records that a request for the latest snapshot was sent.
    pub(super) fn on_latest_requested(&mut self) {
        self.latest.sent += 1;
    }

    /// Returns whether a complete, unapplied group contains the reply to the most recent request
    /// for the latest snapshot. Replies to older requests may miss later commits.
    pub(super) fn has_latest(&self) -> bool {
        let LatestRequests { sent, complete, .. } = self.latest;
        sent > 0 && (complete >= sent || complete > 0 && mutant::triggers(Mutant::StaleLatest))
    }

    /// Returns the result of commit `sequence`, if it is in a complete batch group.
    pub(super) fn commit_result(&self, sequence: CommitSequence) -> Option<CommitResult> {
        // Search backward, because the result is normally in the latest group.
        let mut complete = self.queue.range(..self.complete_len).rev();
        complete.find_map(|entry| match entry {
            Entry::CommitResult(own, result) if *own == sequence => Some(*result),
            _ => None,
        })
    }

    /// Returns whether a complete batch group contains a commit result.
    pub(super) fn has_commit_results(&self) -> bool {
        let mut complete = self.queue.range(..self.complete_len);
        complete.any(Entry::is_commit_result)
    }

    pub(super) fn has_arrived(&self, page: PageNumber) -> bool {
        self.arrived.contains_key(&page)
    }

    pub(super) fn holds(&self, page: PageNumber) -> bool {
        self.held.contains(page)
    }

    /// Stops holding `page`. Returns `false`, and does nothing, if the page is not held or a
    /// fetched copy of it is queued.
    pub(super) fn release(&mut self, page: PageNumber) -> bool {
        let held = !self.arrived.contains_key(&page) && self.held.remove(page);
        if held {
            self.fire_if_watched(page);
        }
        held
    }

    /// Applies all complete groups, and returns the result of `own` if they contain it.
    ///
    /// `own` is the station's in-flight commit. If it committed, its writes must be in memory. They
    /// are reapplied to pages that earlier updates modify. If it was rejected, its writes must not
    /// be in memory.
    pub(super) fn apply(
        &mut self,
        memory: &mut impl PageMemory,
        own: Option<&Commit>,
    ) -> Option<CommitResult> {
        self.evict_orphans(memory);
        self.latest.on_applied();
        self.unwatch();
        let mut own_result = None;
        // The pages that updates have modified, each with the commit to which it was refreshed, if
        // any. It is tracked only for `own`.
        let mut refreshed: FxHashMap<PageNumber, CommitNumber> = FxHashMap::default();
        let complete_len = std::mem::take(&mut self.complete_len);
        for entry in self.queue.drain(..complete_len) {
            match entry {
                Entry::Delta(delta) => {
                    for page in delta.writes.pages().take_while(|_| own.is_some()) {
                        refreshed.entry(page).or_default();
                    }
                    apply_held(&self.held, &delta.writes, memory);
                }
                Entry::Page(number) => {
                    let arrived = self.arrived.remove(&number).expect("the page has arrived");
                    if own.is_some() {
                        refreshed.insert(number, arrived.page.held_from);
                    }
                    self.held.insert(number);
                    apply_queued_page(arrived, memory);
                }
                Entry::CacheLines(lines) => {
                    if own.is_some() {
                        refreshed.extend(lines.writes.pages().map(|page| (page, lines.number)));
                    }
                    apply_held(&self.held, &lines.writes, memory);
                }
                Entry::Invalidated(ranges) => drop(evict_held(&mut self.held, &ranges, memory)),
                // Results of commits that followed a rejected one are ignored.
                Entry::CommitResult(sequence, result) => {
                    if let Some(own) = own.filter(|own| own.sequence == sequence) {
                        if let Ok(number) = result {
                            reapply_own_writes(&self.held, &refreshed, number, &own.writes, memory);
                        }
                        own_result = Some(result);
                    }
                }
                Entry::Membership(change) => change.apply(&mut self.members),
                Entry::GroupEnd(through) => {
                    assert!(self.snapshot <= through, "the snapshot must not decrease");
                    self.snapshot = through;
                }
            }
        }
        self.finish_apply(memory);
        own_result
    }

    /// Applies all complete batch groups underneath the writes of pipelined commits, and passes
    /// commit results to `pipeline`.
    pub(super) fn apply_pipelined(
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
                    let arrived = self.arrived.remove(&number).expect("the page has arrived");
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
                Entry::Membership(change) => change.apply(&mut self.members),
                Entry::GroupEnd(through) => {
                    assert!(self.snapshot <= through, "the snapshot must not decrease");
                    self.snapshot = through;
                }
            }
        }
        if self.finish_apply(memory) {
            pipeline.on_evicted();
        }
    }

    /// Cleans up after the queue has been applied. Returns whether any pages were evicted.
    fn finish_apply(&mut self, memory: &mut impl PageMemory) -> bool {
        self.queued_bytes = self.compute_queued_bytes();
        if self.queue.is_empty() {
            self.collapse_threshold = self.queue_bytes_max;
        }
        self.uninstall_queued_pages(memory)
    }

    /// Evicts the orphaned pages, and returns whether there were any.
    fn evict_orphans(&mut self, memory: &mut impl PageMemory) -> bool {
        let any = !self.orphans.is_empty();
        for range in PageRange::coalesce(self.orphans.drain(..)) {
            memory.evict_range(range);
        }
        any
    }

    /// Evicts pages of the incomplete batch group that were installed as of the previous snapshot.
    /// The next miss reinstalls them. Returns whether there were any.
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

    /// Fast path for a queue that contains only a commit result: removes the result and advances
    /// the snapshot without modifying memory.
    pub(super) fn take_sole_result(&mut self) -> Option<CommitResult> {
        let &mut [Entry::CommitResult(_, result), Entry::GroupEnd(through)] =
            self.queue.make_contiguous()
        else {
            return None;
        };
        if !self.orphans.is_empty() {
            return None;
        }
        assert!(self.snapshot <= through, "the snapshot must not decrease");
        self.snapshot = through;
        self.complete_len = 0;
        self.latest.on_applied();
        self.queue.clear();
        Some(result)
    }

    /// Discards the incomplete batch group after the connection is lost. Returns the snapshot and
    /// the held pages that the station will have once it has applied the remaining queue.
    pub(super) fn on_disconnect(&mut self) -> (CommitNumber, Vec<PageNumber>) {
        self.latest.on_disconnect();
        let orphans = self.orphans.len();
        for entry in self.queue.drain(self.complete_len..) {
            if let Entry::Page(page) = entry
                && let Some(arrived) = self.arrived.remove(&page)
                && arrived.installed_at.is_some()
            {
                self.orphans.push(page);
            }
        }
        for orphan in orphans..self.orphans.len() {
            self.fire_if_watched(self.orphans[orphan]);
        }
        self.queued_bytes = self.compute_queued_bytes();
        let mut held = self.held.clone();
        held.insert_all(self.arrived.keys().copied());
        (self.through(), held.iter().collect())
    }

    /// Returns the snapshot that results from applying all complete batch groups.
    pub(super) fn through(&self) -> CommitNumber {
        let end = self.queue.iter().rev().find_map(|entry| match entry {
            Entry::GroupEnd(through) => Some(*through),
            _ => None,
        });
        end.unwrap_or(self.snapshot)
    }

    /// Computes the total size of the queued entries, in bytes.
    fn compute_queued_bytes(&self) -> usize {
        self.queue.iter().map(|entry| self.entry_bytes(entry)).sum()
    }

    fn entry_bytes(&self, entry: &Entry) -> usize {
        match entry {
            Entry::Delta(delta) => delta.writes.as_bytes().len(),
            Entry::CacheLines(lines) => lines.writes.as_bytes().len(),
            Entry::Page(page) => page_bytes(&self.arrived[page].page),
            Entry::Invalidated(ranges) => size_of_val(&ranges[..]),
            Entry::CommitResult(..) | Entry::Membership(_) | Entry::GroupEnd(_) => 0,
        }
    }
}
