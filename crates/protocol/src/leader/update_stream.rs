//! What one station still has to be told, in order and bounded.
//!
//! ```text
//!              push                       batch
//!   commits ---------> queue of items ------------> Batch { items, through }
//!                        | backlog beyond its bound
//!                        v
//!                      stale: page -> lines  ------> Batch { Lines, ... }
//! ```
//!
//! While a station keeps up, it receives each commit's bytes. When its backlog exceeds the bound,
//! the deltas collapse to the set of lines that changed; when it can receive again it gets those
//! lines' bytes, as of `logged` or, copied, as of what was logged when they began to leave. Answers and served pages never collapse; they are bounded by what a
//! station may have in flight. Lines follow after the queue, and the station applies nothing of a
//! collapsed backlog before its last batch, so it never sees a mixture of two commits.
//!
//! **Invariant**: no item numbered above `logged` leaves, and no line holds bytes of a commit above
//! it.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use plurix_wire::message::{Batch, CacheLineUpdate, Delta, PageContent, PageRange, StreamItem};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{
    CacheLineMask, CommitNumber, Generation, PAGE_BYTES, PageNumber, StreamSequence, Term,
};

use super::collapsed_backlog::{CollapsedBacklog, HeapView};

/// What an item costs beside its bytes, for the bounds.
const ITEM_BYTES: usize = 64;
/// Items for which a batch has room from the beginning, at most.
const PREALLOCATED_ITEMS_MAX: usize = 256;

/// The stream from the leader to one session of a station.
#[derive(Debug, Clone, Hash)]
pub(crate) struct UpdateStream {
    /// Items and the newest commit when each was queued, ascending.
    queue: VecDeque<(CommitNumber, StreamItem)>,
    /// Bytes of the deltas in `queue`.
    delta_bytes: usize,
    /// Bytes of everything else in `queue`.
    reply_bytes: usize,
    /// Set while the backlog is collapsed: the lines that changed since the station was told.
    collapsed: Option<CollapsedBacklog>,
    sequence: StreamSequence,
    /// The last batch sent was not the last of its group.
    is_group_open: bool,
    sent_through: CommitNumber,
}

/// What a batch says of its sender.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchContext {
    pub(crate) term: Term,
    pub(crate) generation: Generation,
    /// The newest commit that may be revealed.
    pub(crate) logged: CommitNumber,
    /// The newest commit that a loss of power cannot take back.
    pub(crate) durable: CommitNumber,
    /// A batch ends after the item that takes it beyond this.
    pub(crate) batch_bytes: usize,
    /// Lines of at most so many bytes are copied to leave as of one commit.
    pub(crate) frozen_bytes_max: usize,
}

impl UpdateStream {
    /// The stream of a session that knows everything of its pages through `sent_through`, but for the
    /// lines in `stale`.
    pub(crate) fn new(
        sent_through: CommitNumber,
        stale: BTreeMap<PageNumber, CacheLineMask>,
    ) -> Self {
        Self {
            queue: VecDeque::new(),
            delta_bytes: 0,
            reply_bytes: 0,
            collapsed: (!stale.is_empty())
                .then(|| CollapsedBacklog::new(sent_through.next(), stale)),
            sequence: StreamSequence(0),
            is_group_open: false,
            sent_through,
        }
    }

    /// Queues an item that is not a delta.
    pub(crate) fn push(&mut self, now: CommitNumber, item: StreamItem) {
        self.reply_bytes += item_size(&item);
        self.enqueue(now, item);
    }

    /// Queues what a commit changed in pages of this station, or, beyond `backlog_max` bytes, only
    /// remembers which lines it was.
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

    /// Commit `number` has made the station's copy of `page` out of date.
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

    /// The station has forgotten `page`; nothing need be said of it before it asks again.
    pub(crate) fn remove_page(&mut self, page: PageNumber) {
        if let Some(stale) = &mut self.collapsed {
            stale.remove_page(page);
        }
    }

    /// Pages whose lines the station is told next.
    pub(crate) fn next_stale_pages(
        &self,
        logged: CommitNumber,
    ) -> impl Iterator<Item = PageNumber> {
        let stale = self.collapsed.iter();
        stale.flat_map(move |stale| stale.next_pages(logged))
    }

    /// Bytes that wait for the station and do not collapse.
    pub(crate) fn reply_bytes(&self) -> usize {
        self.reply_bytes
    }

    /// Bytes that wait for the station.
    pub(crate) fn backlog_bytes(&self) -> usize {
        let stale = self.collapsed.as_ref();
        let stale = stale.map_or(0, |stale| stale.bytes(ITEM_BYTES));
        self.reply_bytes + self.delta_bytes + stale
    }

    /// Whether a batch would tell the station anything but that the leader is alive.
    pub(crate) fn has_sendable(&self, context: BatchContext) -> bool {
        let queued = self
            .queue
            .front()
            .is_some_and(|(number, _)| *number <= context.logged);
        let stale = self.collapsed.as_ref();
        queued
            || self.is_group_open
            || stale.is_some_and(|stale| stale.has_sendable(context.logged))
    }

    /// The next batch; empty if there is nothing to tell. `None` if a group of batches cannot be
    /// continued before more is logged.
    pub(crate) fn batch(&mut self, context: BatchContext, heap: HeapView<'_>) -> Option<Batch> {
        // Mostly all of the queue leaves; of a long one the batch takes a part.
        let mut items = Vec::with_capacity(self.queue.len().min(PREALLOCATED_ITEMS_MAX));
        let mut space = context.batch_bytes as isize;
        let mut sent = CommitNumber(0);
        let newest = self.reveal_limit(context);
        while space > 0
            && self
                .queue
                .front()
                .is_some_and(|(number, _)| *number <= newest)
        {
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
        let waiting = self.queue.front().filter(|(number, _)| *number <= newest);
        let (last, through) = match waiting {
            // A group ends before the next commit. One that ended only when nothing waits might
            // never end for a station that is just fast enough, and grow there without bound.
            Some((next, _)) if sent < *next && self.collapsed.is_none() => {
                let promised = match mutant::triggers(Mutant::EarlyThrough) {
                    true => next.0,
                    false => next.0 - 1,
                };
                (true, CommitNumber(promised))
            }
            // It ends before a page, too, for somebody who asks for many of them all the time: what
            // a commit changed precedes the pages that were asked for after it.
            Some((_, StreamItem::Page(_))) if self.collapsed.is_none() => (true, sent),
            // A later batch of the group may end it, and say less than what is logged now.
            Some(_) => (false, sent),
            None => match self.drain_collapsed(context, heap, &mut items, space) {
                Some(through) => (true, through),
                // A later batch says as much or more.
                None => (false, self.reveal_limit(context)),
            },
        };
        if items.is_empty() && !last {
            return None;
        }
        self.is_group_open = !last;
        if last {
            assert!(self.sent_through <= through, "a stream never goes back");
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

    /// The newest commit that the group under way, or else the next one, may tell of: what follows
    /// frozen lines belongs to another.
    fn reveal_limit(&self, context: BatchContext) -> CommitNumber {
        let frozen_at = self
            .collapsed
            .as_ref()
            .and_then(CollapsedBacklog::frozen_at);
        frozen_at.unwrap_or(context.logged)
    }

    /// Adds stale lines, as far as there is room; returns through which commit the station is then
    /// told of everything, unless there is more to tell first.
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
        let through = stale.drain(
            context.logged,
            heap,
            context.frozen_bytes_max,
            has_space,
            emit,
        );
        if stale.is_empty() {
            self.collapsed = None;
        }
        through
    }
}

fn item_size(item: &StreamItem) -> usize {
    let content = |content: &PageContent| match content {
        PageContent::Zero | PageContent::OnFollower(_) => 0,
        PageContent::Bytes(bytes) => Bytes::len(bytes).max(PAGE_BYTES),
    };
    let delta = |delta: &Delta| ITEM_BYTES + delta.writes.as_bytes().len();
    ITEM_BYTES
        + match item {
            StreamItem::Delta(one) => delta(one),
            StreamItem::Page(page) => {
                content(&page.content) + page.deltas.iter().map(delta).sum::<usize>()
            }
            StreamItem::CacheLines(lines) => lines.writes.as_bytes().len(),
            StreamItem::Invalidated(ranges) | StreamItem::Recall(ranges) => {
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
    use crate::leader::pages::PageTable;
    use crate::leader::version_store::VersionStore;
    use plurix_wire::WriteSetBuilder;
    use plurix_wire::message::FetchedPage;

    fn delta(number: u64, page: u32, value: u8) -> Delta {
        let mut builder = WriteSetBuilder::new();
        builder.push(PageNumber(page), 0, &[value; 8]);
        Delta::new(CommitNumber(number), builder.finish())
    }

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

    /// A stream behind a heap after commits 1 to `commits`, all of which wrote page 1.
    struct Fixture {
        stream: UpdateStream,
        pages: PageTable,
        versions: VersionStore,
        commits: u64,
    }

    impl Fixture {
        fn new(commits: u64, backlog_max: usize) -> Self {
            let mut fixture = Self {
                stream: UpdateStream::new(CommitNumber(0), BTreeMap::new()),
                pages: PageTable::in_memory(1 << 20, 4),
                versions: VersionStore::new(CommitNumber(1), 1 << 20),
                commits: 0,
            };
            (0..commits).for_each(|_| fixture.commit(backlog_max));
            fixture
        }

        fn commit(&mut self, backlog_max: usize) {
            self.commits += 1;
            let delta = delta(self.commits, 1, self.commits as u8);
            let mut undo = Vec::new();
            self.pages.apply(delta.number, &delta.writes, &mut undo);
            self.versions.push(delta.number, &delta.writes, &undo);
            self.stream.push_delta(delta, backlog_max);
        }

        fn batch(&mut self, logged: u64) -> Option<Batch> {
            self.batch_of(context(logged))
        }

        fn batch_of(&mut self, context: BatchContext) -> Option<Batch> {
            let heap = HeapView {
                pages: &self.pages,
                versions: &self.versions,
                number: CommitNumber(self.commits),
            };
            self.stream.batch(context, heap)
        }

        /// Of the next batches, each of one item: through which commit they are, and whether a group ends.
        fn small_batches(&mut self, count: usize) -> Vec<(u64, bool)> {
            let small = BatchContext {
                batch_bytes: 1,
                ..context(self.commits)
            };
            let batches = (0..count).map(|_| self.batch_of(small).unwrap());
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
        assert_eq!(
            (batch.items.len(), batch.through, batch.last),
            (2, CommitNumber(2), true)
        );
        assert!(!fixture.stream.has_sendable(context(2)));
        assert_eq!(fixture.batch(3).unwrap().items.len(), 1);
    }

    #[test]
    fn group_ends_even_if_more_commits_are_queued() {
        let mut fixture = Fixture::new(3, usize::MAX);
        for number in 1..=3 {
            fixture.commit(usize::MAX);
            assert_eq!(fixture.small_batches(1), [(number, true)]);
            assert!(fixture.stream.has_sendable(context(fixture.commits)));
        }
    }

    #[test]
    fn items_of_one_commit_form_one_group() {
        let mut fixture = Fixture::new(1, usize::MAX);
        let latest =
            |fixture: &mut Fixture| fixture.stream.push(CommitNumber(1), StreamItem::Latest);
        latest(&mut fixture);
        latest(&mut fixture);
        fixture.commit(usize::MAX);
        let sent = fixture.small_batches(4);
        assert_eq!(sent, [(1, false), (1, false), (1, true), (2, true)]);
    }

    #[test]
    fn group_ends_before_a_served_page() {
        let mut fixture = Fixture::new(1, usize::MAX);
        for page in 2..4 {
            let page = StreamItem::Page(Box::new(FetchedPage {
                page: PageNumber(page),
                base: CommitNumber(1),
                held_from: CommitNumber(1),
                content: PageContent::Zero,
                deltas: Vec::new(),
            }));
            fixture.stream.push(CommitNumber(1), page);
        }
        fixture.stream.push(CommitNumber(1), StreamItem::Latest);
        let sent = fixture.small_batches(4);
        // What is not a page is part of the group that ends behind it.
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
            assert!(
                !fixture.stream.has_sendable(context(logged)),
                "until more is logged"
            );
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
