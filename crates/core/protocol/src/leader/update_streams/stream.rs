//! The ordered, bounded stream of updates and replies from the leader to one station.
//!
//! ```text
//!              push                                batch
//!   commits ---------> queue of items ---------------------> Batch { items, through }
//!                        | backlog exceeds its limit
//!                        v
//!                      collapsed: page -> cache lines -----> Batch { cache lines, ... }
//! ```
//!
//! A station that keeps up receives a delta for each commit. If its backlog exceeds the limit, the
//! deltas collapse into the set of modified cache lines. The station later receives the contents of
//! those cache lines, as of `logged` or as of the start of a frozen pass. Replies and served pages
//! never collapse, and are bounded by the station's limit on requests in flight.
//!
//! Batches form groups, and the last batch of a group is marked. Stale cache lines are sent after
//! the queued items. The station applies a collapsed backlog only once its last batch has arrived,
//! so it never sees a mixture of two commits.
//!
//! **Invariant**: no item or cache line that is sent reflects a commit after `logged`.

use std::collections::{BTreeMap, VecDeque};

use plurix_wire::message::{Batch, CacheLineUpdate, Delta, PageContent, PageRange, StreamItem};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{
    CacheLineMask, CommitNumber, Generation, PAGE_BYTES, PageNumber, StreamSequence, Term,
};

use super::collapsed_backlog::{CollapsedBacklog, HeapView};

/// Fixed overhead per item in bytes, which counts toward the size limits.
const ITEM_BYTES: usize = 64;
/// Maximum initial capacity of a batch's item list.
const PREALLOCATED_ITEMS_MAX: usize = 256;

/// The update stream of one station session.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct UpdateStream {
    /// Queued items in commit order, each with the latest commit at the time it was queued.
    queue: VecDeque<(CommitNumber, StreamItem)>,
    /// Total size of the deltas in `queue`.
    delta_bytes: usize,
    /// Total size of all other items in `queue`.
    reply_bytes: usize,
    /// The stale cache lines, while the backlog is collapsed.
    collapsed: Option<CollapsedBacklog>,
    sequence: StreamSequence,
    /// Set if the last batch sent did not end its batch group.
    is_group_open: bool,
    sent_through: CommitNumber,
}

/// The leader state and limits that are needed to build a batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchContext {
    pub(crate) term: Term,
    pub(crate) generation: Generation,
    /// The latest commit that the leader may send to stations.
    pub(crate) logged: CommitNumber,
    /// The latest commit that will survive a power failure.
    pub(crate) durable: CommitNumber,
    /// Target size of a batch in bytes. The last item may exceed it.
    pub(crate) batch_bytes: usize,
    /// Maximum size in bytes of a collapsed backlog that is frozen at one commit.
    pub(crate) frozen_bytes_max: usize,
}

impl UpdateStream {
    /// Creates the stream for a session whose pages are up to date as of commit `through`,
    /// except for the cache lines in `stale`.
    pub(crate) fn new(through: CommitNumber, stale: BTreeMap<PageNumber, CacheLineMask>) -> Self {
        Self {
            collapsed: (!stale.is_empty()).then(|| CollapsedBacklog::new(through.next(), stale)),
            sent_through: through,
            ..Self::default()
        }
    }

    /// Queues an item that is not a delta.
    pub(crate) fn push(&mut self, now: CommitNumber, item: StreamItem) {
        self.reply_bytes += item_size(&item);
        self.enqueue(now, item);
    }

    /// Queues a commit's changes to the station's pages. If the backlog exceeds `backlog_max`
    /// bytes, only the set of modified cache lines is recorded.
    pub(crate) fn push_delta(&mut self, delta: Delta, backlog_max: usize) {
        if let Some(stale) = &mut self.collapsed {
            stale.mark(&delta);
            return;
        }
        let number = delta.number;
        let item = StreamItem::Delta(delta);
        self.delta_bytes += item_size(&item);
        self.enqueue(number, item);
        if self.delta_bytes > backlog_max {
            self.collapse();
        }
    }

    /// Queues an invalidation of the station's copy of `page` by commit `number`.
    pub(crate) fn invalidate(&mut self, number: CommitNumber, page: PageNumber) {
        if let Some(stale) = &mut self.collapsed {
            stale.invalidate(page);
        }
        if let Some((last, StreamItem::Invalidated(ranges))) = self.queue.back_mut()
            && *last == number
        {
            ranges.push(page.into());
            self.reply_bytes += size_of::<PageRange>();
            return;
        }
        self.push(number, StreamItem::Invalidated(vec![page.into()]));
    }

    fn enqueue(&mut self, number: CommitNumber, item: StreamItem) {
        debug_assert!(self.queue.back().is_none_or(|(last, _)| *last <= number));
        self.queue.push_back((number, item));
    }

    fn collapse(&mut self) {
        let mut stale = CollapsedBacklog::new(self.sent_through.next(), BTreeMap::new());
        self.queue.retain(|(_, item)| match item {
            StreamItem::Delta(delta) => {
                stale.mark(delta);
                false
            }
            _ => true,
        });
        self.delta_bytes = 0;
        self.collapsed = Some(stale);
    }

    /// Removes `page` from the collapsed backlog, because the station no longer has its old copy.
    pub(crate) fn remove_page(&mut self, page: PageNumber) {
        if let Some(stale) = &mut self.collapsed {
            stale.remove_page(page);
        }
    }

    /// Returns the pages whose stale cache lines are sent next, given the logged commit `at`.
    pub(crate) fn next_stale_pages(&self, at: CommitNumber) -> impl Iterator<Item = PageNumber> {
        let stale = self.collapsed.iter();
        stale.flat_map(move |stale| stale.next_pages(at))
    }

    /// Returns the size of the queued items that cannot collapse.
    pub(crate) fn reply_bytes(&self) -> usize {
        self.reply_bytes
    }

    /// Returns the total size of the backlog in bytes.
    pub(crate) fn backlog_bytes(&self) -> usize {
        let stale = self.collapsed.as_ref();
        let stale = stale.map_or(0, |stale| stale.bytes(ITEM_BYTES));
        self.reply_bytes + self.delta_bytes + stale
    }

    /// Returns whether the next batch would be more than a heartbeat.
    pub(crate) fn has_sendable(&self, context: BatchContext) -> bool {
        let stale = self.collapsed.as_ref();
        self.front_within(context.logged).is_some()
            || self.is_group_open
            || stale.is_some_and(|stale| stale.has_sendable(context.logged))
    }

    /// Returns the first queued item, unless it was queued after a commit later than `limit`.
    fn front_within(&self, limit: CommitNumber) -> Option<&(CommitNumber, StreamItem)> {
        self.queue.front().filter(|(number, _)| *number <= limit)
    }

    /// Builds the next batch, which is empty if there is nothing to send. Returns `None` if the
    /// current group cannot continue until more commits are logged.
    pub(crate) fn batch(&mut self, context: BatchContext, heap: HeapView<'_>) -> Option<Batch> {
        // A batch usually drains the whole queue, unless the queue is long.
        let mut items = Vec::with_capacity(self.queue.len().min(PREALLOCATED_ITEMS_MAX));
        let mut space = context.batch_bytes as isize;
        let mut sent = CommitNumber(0);
        let limit = self.reveal_limit(context);
        while space > 0 && self.front_within(limit).is_some() {
            let (number, item) = self.queue.pop_front().expect("checked above");
            sent = number;
            let bytes = item_size(&item);
            match item {
                StreamItem::Delta(_) => self.delta_bytes -= bytes,
                _ => self.reply_bytes -= bytes,
            }
            space -= bytes as isize;
            if space <= 0 && mutant::triggers(Mutant::DropTail) {
                break;
            }
            items.push(item);
        }
        let (last, through) = match self.front_within(limit) {
            // End the batch group at a commit boundary. If groups ended only on an empty queue, a
            // station that barely keeps up could buffer one group without bound.
            Some((next, _)) if sent < *next && self.collapsed.is_none() => {
                let promised = match mutant::triggers(Mutant::EarlyThrough) {
                    true => next.0,
                    false => next.0 - 1,
                };
                (true, CommitNumber(promised))
            }
            // Also end the batch group before a fetched page, so that groups stay bounded for a
            // station that fetches continuously. This is safe because a commit's changes precede
            // the pages requested after it.
            Some((_, StreamItem::Page(_))) if self.collapsed.is_none() => (true, sent),
            // The batch group continues. Report only the last commit sent, because a later batch
            // may end the group at a commit before `logged`.
            Some(_) => (false, sent),
            None => match self.drain_collapsed(context, heap, &mut items, space) {
                Some(through) => (true, through),
                // More stale cache lines follow. The batch group will end at this commit or a later
                // one.
                None => (false, self.reveal_limit(context)),
            },
        };
        if items.is_empty() && !last {
            return None;
        }
        self.is_group_open = !last;
        if last {
            assert!(self.sent_through <= through, "the stream moved backward");
            self.sent_through = through;
        }
        self.sequence = self.sequence.next();
        Some(Batch {
            term: context.term,
            generation: context.generation,
            sequence: self.sequence,
            through,
            durable: context.durable,
            last,
            items,
        })
    }

    /// Returns the latest commit that the current or next batch group may include. While a frozen
    /// copy of the stale cache lines is being sent, this is the commit of that copy.
    fn reveal_limit(&self, context: BatchContext) -> CommitNumber {
        let collapsed = self.collapsed.as_ref();
        let frozen_at = collapsed.and_then(CollapsedBacklog::frozen_at);
        frozen_at.unwrap_or(context.logged)
    }

    /// Adds stale cache lines to `items` while there is space. Returns the commit through which the
    /// station is then up to date, or `None` if more must be sent first.
    fn drain_collapsed(
        &mut self,
        context: BatchContext,
        heap: HeapView<'_>,
        items: &mut Vec<StreamItem>,
        mut space: isize,
    ) -> Option<CommitNumber> {
        let Some(stale) = &mut self.collapsed else {
            return Some(context.logged);
        };
        let has_space = space > 0;
        let emit = |lines: CacheLineUpdate| {
            let item = StreamItem::CacheLines(Box::new(lines));
            space -= item_size(&item) as isize;
            items.push(item);
            space > 0
        };
        let (logged, frozen_max) = (context.logged, context.frozen_bytes_max);
        let through = stale.drain(logged, heap, frozen_max, has_space, emit);
        if stale.is_empty() {
            self.collapsed = None;
        }
        through
    }
}

fn item_size(item: &StreamItem) -> usize {
    let content = |content: &PageContent| content.bytes().map_or(0, |it| it.len().max(PAGE_BYTES));
    let delta = |delta: &Delta| ITEM_BYTES + delta.writes.as_bytes().len();
    ITEM_BYTES
        + match item {
            StreamItem::Delta(one) => delta(one),
            StreamItem::Page(page) => {
                content(&page.content) + page.deltas.iter().map(delta).sum::<usize>()
            }
            StreamItem::CacheLines(lines) => lines.writes.as_bytes().len(),
            StreamItem::Invalidated(ranges) | StreamItem::Recall { ranges, .. } => {
                size_of_val(&ranges[..])
            }
            StreamItem::Committed { .. }
            | StreamItem::Rejected { .. }
            | StreamItem::WriteBackAck
            | StreamItem::Latest
            | StreamItem::Token
            | StreamItem::Joined(_)
            | StreamItem::Left(_) => 0,
        }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::update_streams::test_heap::TestHeap;
    use plurix_wire::message::FetchedPage;

    fn context(logged: u64) -> BatchContext {
        BatchContext {
            term: Term(1),
            generation: Generation(0),
            logged: CommitNumber(logged),
            durable: CommitNumber(0),
            batch_bytes: 1 << 18,
            frozen_bytes_max: 0,
        }
    }

    /// A stream with a backlog of commits 1 to `commits`, each of which wrote page 1.
    struct Fixture {
        stream: UpdateStream,
        heap: TestHeap,
    }

    impl Fixture {
        fn new(commits: u64, backlog_max: usize) -> Self {
            let mut fixture = Self {
                stream: UpdateStream::new(CommitNumber(0), BTreeMap::new()),
                heap: TestHeap::new(1 << 20),
            };
            (0..commits).for_each(|_| fixture.commit(backlog_max));
            fixture
        }

        fn commit(&mut self, backlog_max: usize) {
            self.stream.push_delta(self.heap.commit(1), backlog_max);
        }

        fn batch(&mut self, logged: u64) -> Option<Batch> {
            self.stream.batch(context(logged), self.heap.view())
        }

        /// Pulls `count` single-item batches. Returns each batch's `through` and whether it ends a
        /// group.
        fn small_batches(&mut self, count: usize) -> Vec<(u64, bool)> {
            let small = BatchContext {
                batch_bytes: 1,
                ..context(self.heap.commits)
            };
            let batches = (0..count).map(|_| self.stream.batch(small, self.heap.view()).unwrap());
            let sent = batches.map(|batch| {
                assert_eq!(batch.items.len(), 1);
                (batch.through.0, batch.last)
            });
            sent.collect()
        }
    }

    fn sent_value(batch: &Batch) -> u8 {
        let [StreamItem::CacheLines(lines)] = &batch.items[..] else {
            panic!("{:?}", batch.items)
        };
        lines.writes.sections().next().unwrap().payload()[0]
    }

    #[test]
    fn unlogged_commits_are_not_sent() {
        let mut fixture = Fixture::new(3, usize::MAX);
        let batch = fixture.batch(2).unwrap();
        assert_eq!((batch.items.len(), batch.through.0), (2, 2));
        assert!(batch.last);
        assert!(!fixture.stream.has_sendable(context(2)));
        assert_eq!(fixture.batch(3).unwrap().items.len(), 1);
    }

    #[test]
    fn group_ends_even_if_more_commits_are_queued() {
        let mut fixture = Fixture::new(3, usize::MAX);
        for number in 1..=3 {
            fixture.commit(usize::MAX);
            assert_eq!(fixture.small_batches(1), [(number, true)]);
            assert!(fixture.stream.has_sendable(context(fixture.heap.commits)));
        }
    }

    #[test]
    fn items_of_one_commit_form_one_group() {
        let mut fixture = Fixture::new(1, usize::MAX);
        fixture.stream.push(CommitNumber(1), StreamItem::Latest);
        fixture.stream.push(CommitNumber(1), StreamItem::Latest);
        fixture.commit(usize::MAX);
        let sent = fixture.small_batches(4);
        assert_eq!(sent, [(1, false), (1, false), (1, true), (2, true)]);
    }

    #[test]
    fn group_ends_before_a_served_page() {
        let mut fixture = Fixture::new(1, usize::MAX);
        for page in 2..4 {
            let page = FetchedPage::new(PageNumber(page), CommitNumber(1), PageContent::Zero);
            let item = StreamItem::Page(Box::new(page));
            fixture.stream.push(CommitNumber(1), item);
        }
        fixture.stream.push(CommitNumber(1), StreamItem::Latest);
        let sent = fixture.small_batches(4);
        // A batch group ends before each page, so the final `Latest` item is in the same group as
        // the last page.
        assert_eq!(sent, [(1, true), (1, true), (1, false), (1, true)]);
    }

    #[test]
    fn long_backlog_collapses_to_latest_data() {
        let mut fixture = Fixture::new(100, 1000);
        assert!(fixture.stream.backlog_bytes() < 1000);
        let batch = fixture.batch(100).unwrap();
        assert_eq!((sent_value(&batch), batch.last), (100, true));
        assert!(fixture.batch(100).unwrap().items.is_empty());
    }

    #[test]
    fn continuously_written_page_does_not_stall_stream() {
        let mut fixture = Fixture::new(100, 1000);
        for logged in 99..120 {
            let batch = fixture.batch(logged).unwrap();
            assert_eq!((sent_value(&batch), batch.last), (logged as u8, true));
            assert_eq!(batch.through, CommitNumber(logged));
            // Nothing can be sent until more is logged.
            assert!(!fixture.stream.has_sendable(context(logged)));
            fixture.commit(1000);
        }
    }

    #[test]
    fn dropped_page_is_not_refreshed() {
        let mut fixture = Fixture::new(100, 1000);
        fixture.stream.remove_page(PageNumber(1));
        assert!(fixture.batch(100).unwrap().items.is_empty());
    }
}
