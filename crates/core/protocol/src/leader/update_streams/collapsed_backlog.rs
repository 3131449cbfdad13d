//! Catch-up for a station whose backlog of deltas has collapsed to a set of stale cache lines. The
//! cache lines are sent in passes.
//!
//! ```text
//!   mark --> next_pass --(pass starts)--> current --(sent as of `logged`)--> done
//!               ^                          |            |
//!               +--- written after `logged` in the meantime
//!                                          |
//!                    small enough: frozen as of `logged` --(sent)--> done, batch group ends
//! ```
//!
//! A small pass is *frozen*: its cache lines are copied when it starts. They all belong to one
//! commit, however long sending takes, and the batch group ends with the last of them. A station
//! whose link is slower than the write rate therefore still advances from snapshot to snapshot.
//!
//! A larger pass is *live*: each cache line is sent as of the latest logged commit at that moment.
//! If no commit is logged during the pass, the station is up to date. Otherwise the cache lines
//! that changed need another pass. If the link is faster than the writers, the passes shrink until
//! one can be frozen.
//!
//! Pages on disk are loaded in small batches. A pass starts only when its first pages are in
//! memory, and pauses at the next page that is not. A pass is frozen only if all of its pages are
//! in memory.

use std::collections::BTreeMap;

use plurix_wire::message::{CacheLineUpdate, Delta};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{
    CACHE_LINE_BYTES, CacheLineMask, CommitNumber, PAGE_BYTES, PageNumber, WriteSetBuilder,
};

use crate::leader::pages::PageTable;
use crate::leader::version_store::VersionStore;

/// Number of pages loaded from disk at a time.
const READ_AHEAD_PAGES: usize = 64;

type Masks = BTreeMap<PageNumber, CacheLineMask>;

/// The cache lines that have changed since a station was last up to date.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct CollapsedBacklog {
    /// Cache lines to send in the current pass.
    current: Masks,
    /// Cache lines to send in the next pass.
    next_pass: Masks,
    pass: Option<Pass>,
    /// The station has received all changes before this commit.
    since: CommitNumber,
    /// No new pass over the stale cache lines starts until a commit later than `blocked_at` is
    /// logged.
    blocked_at: CommitNumber,
}

/// How the current pass over the stale cache lines obtains their contents.
#[derive(Debug, Clone, Hash)]
enum Pass {
    /// Each cache line in `current` is read when it is sent, as of the latest logged commit.
    Live {
        /// The latest logged commit at the start of the pass.
        began: CommitNumber,
    },
    Frozen(Frozen),
}

/// A copy of a pass's cache lines as of one commit.
#[derive(Debug, Clone, Hash)]
struct Frozen {
    at: CommitNumber,
    pages: BTreeMap<PageNumber, CacheLineUpdate>,
    bytes: usize,
}

/// Read access to the current and recent versions of the heap.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HeapView<'a> {
    pub(crate) pages: &'a PageTable,
    pub(crate) versions: &'a VersionStore,
    /// The latest commit.
    pub(crate) number: CommitNumber,
}

impl CollapsedBacklog {
    /// Creates a backlog for a station that has all changes before commit `since`. `lines` are the
    /// cache lines that have changed from that commit onward.
    pub(crate) fn new(since: CommitNumber, lines: Masks) -> Self {
        Self {
            next_pass: lines,
            since,
            ..Self::default()
        }
    }

    /// Marks the cache lines that `delta` modifies as stale.
    pub(crate) fn mark(&mut self, delta: &Delta) {
        for section in delta.writes.sections() {
            let mut lines = section.cache_lines().0;
            if mutant::triggers(Mutant::LoseCollapsedCacheLine) {
                lines &= lines - 1;
            }
            self.next_pass.entry(section.page()).or_default().0 |= lines;
        }
    }

    /// Removes `page` from the backlog.
    pub(crate) fn remove_page(&mut self, page: PageNumber) {
        self.invalidate(page);
        if let Some(Pass::Frozen(frozen)) = &mut self.pass
            && let Some(lines) = frozen.pages.remove(&page)
        {
            frozen.bytes -= payload_bytes(&lines);
        }
    }

    /// Removes `page` from the backlog, except from a frozen pass. The invalidation reaches the
    /// station only in a later batch group, so the current group still needs the frozen data.
    pub(crate) fn invalidate(&mut self, page: PageNumber) {
        self.current.remove(&page);
        self.next_pass.remove(&page);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pages() == 0
    }

    /// Returns the number of pages to send, counting a page once for each pass that contains it.
    fn pages(&self) -> usize {
        let frozen = self.frozen().map_or(0, |frozen| frozen.pages.len());
        self.current.len() + self.next_pass.len() + frozen
    }

    /// Returns the backlog's size in bytes, assuming an overhead of `page_bytes` per page.
    pub(crate) fn bytes(&self, page_bytes: usize) -> usize {
        self.pages() * page_bytes + self.frozen().map_or(0, |frozen| frozen.bytes)
    }

    /// Returns the commit at which the current batch group will end, if the pass is frozen.
    pub(crate) fn frozen_at(&self) -> Option<CommitNumber> {
        self.frozen().map(|frozen| frozen.at)
    }

    /// Returns the pages that must be in memory to send the next cache lines.
    pub(crate) fn next_pages(&self, logged: CommitNumber) -> impl Iterator<Item = PageNumber> {
        let needs_pages = self.has_sendable(logged) && self.frozen().is_none();
        let next = match self.pass {
            None => &self.next_pass,
            Some(_) => &self.current,
        };
        let limit = if needs_pages { READ_AHEAD_PAGES } else { 0 };
        next.keys().copied().take(limit)
    }

    fn frozen(&self) -> Option<&Frozen> {
        match &self.pass {
            Some(Pass::Frozen(frozen)) => Some(frozen),
            _ => None,
        }
    }

    /// Returns whether the backlog has changes that may be sent, given that `logged` is the latest
    /// logged commit.
    pub(crate) fn has_sendable(&self, logged: CommitNumber) -> bool {
        self.pass.is_some() || (self.since <= logged && self.blocked_at < logged)
    }

    /// Passes cache lines to `emit`, which returns whether the batch has space for more.
    ///
    /// Returns the commit through which the station is now up to date, which is `logged` or an
    /// earlier one. Returns `None` if more must be sent first.
    pub(crate) fn drain(
        &mut self,
        logged: CommitNumber,
        heap: HeapView<'_>,
        frozen_bytes_max: usize,
        mut has_space: bool,
        mut emit: impl FnMut(CacheLineUpdate) -> bool,
    ) -> Option<CommitNumber> {
        while self.since <= logged {
            let is_absent = |page| heap.pages.is_absent(page);
            if self.pass.is_none() && self.next_pages(logged).any(is_absent) {
                return None;
            }
            match &mut self.pass {
                None if self.blocked_at >= logged => return None,
                None => self.begin_pass(logged, heap, frozen_bytes_max),
                Some(Pass::Live { began }) => {
                    let began = *began;
                    if !self.drain_live_pass(logged, heap, &mut has_space, &mut emit) {
                        return None;
                    }
                    self.pass = None;
                    if self.blocked_at < logged && began == logged {
                        self.since = logged.next();
                    }
                }
                Some(Pass::Frozen(frozen)) => {
                    while has_space && let Some((_, lines)) = frozen.pages.pop_first() {
                        frozen.bytes -= payload_bytes(&lines);
                        has_space = emit(lines);
                    }
                    if !frozen.pages.is_empty() {
                        return None;
                    }
                    let sent = frozen.at;
                    self.pass = None;
                    self.since = sent.next();
                    return Some(sent);
                }
            }
        }
        Some(logged)
    }

    fn begin_pass(&mut self, logged: CommitNumber, heap: HeapView<'_>, frozen_bytes_max: usize) {
        debug_assert!(self.current.is_empty());
        std::mem::swap(&mut self.current, &mut self.next_pass);
        self.pass = Some(match self.freeze(logged, heap, frozen_bytes_max) {
            Some(frozen) => Pass::Frozen(frozen),
            None => Pass::Live { began: logged },
        });
    }

    /// Copies the cache lines of the current pass as of commit `at`. Returns `None` if they exceed
    /// `bytes_max`, a page is not in memory, or the version store does not reach back to `at`.
    fn freeze(&mut self, at: CommitNumber, heap: HeapView<'_>, bytes_max: usize) -> Option<Frozen> {
        let mut bytes = 0;
        for (page, lines) in &self.current {
            bytes += lines.count() * CACHE_LINE_BYTES;
            if bytes > bytes_max || heap.pages.is_absent(*page) {
                return None;
            }
        }
        let copy = |(page, lines): (&PageNumber, &CacheLineMask)| {
            Some((*page, lines_as_of(heap, *page, *lines, at)?))
        };
        let pages = self.current.iter().map(copy).collect::<Option<_>>()?;
        for (page, lines) in std::mem::take(&mut self.current) {
            self.mark_newer(page, lines, at, heap);
        }
        Some(Frozen { at, pages, bytes })
    }

    /// Emits the cache lines of a live pass. Returns whether the pass is complete.
    fn drain_live_pass(
        &mut self,
        logged: CommitNumber,
        heap: HeapView<'_>,
        has_space: &mut bool,
        mut emit: impl FnMut(CacheLineUpdate) -> bool,
    ) -> bool {
        while let Some((page, lines)) = self.current.pop_first() {
            if !*has_space || heap.pages.is_absent(page) {
                self.current.insert(page, lines);
                return false;
            }
            if let Some(data) = lines_as_of(heap, page, lines, logged) {
                *has_space = emit(data);
                self.mark_newer(page, lines, logged, heap);
            } else {
                self.blocked_at = logged;
                self.next_pass.entry(page).or_default().0 |= lines.0;
            }
        }
        true
    }

    /// Schedules those of `lines` that were written after commit `as_of` for the next pass.
    fn mark_newer(
        &mut self,
        page: PageNumber,
        lines: CacheLineMask,
        as_of: CommitNumber,
        heap: HeapView<'_>,
    ) {
        let newer = heap.pages.written_since(page, as_of).0 & lines.0;
        if newer != 0 {
            self.next_pass.entry(page).or_default().0 |= newer;
        }
    }
}

fn payload_bytes(lines: &CacheLineUpdate) -> usize {
    let sections = lines.writes.sections();
    sections.map(|section| section.payload().len()).sum()
}

/// Returns `lines` of `page` as of commit `logged`, or `None` if the version store no longer
/// reaches back that far.
fn lines_as_of(
    heap: HeapView<'_>,
    page: PageNumber,
    lines: CacheLineMask,
    logged: CommitNumber,
) -> Option<CacheLineUpdate> {
    let latest = heap.pages.contents(page);
    let served;
    let bytes: &[u8] = if heap.pages.version(page) <= logged {
        &latest.as_ref().expect("a stale page has been written")[..]
    } else {
        let versions = heap.versions;
        served = versions.page_as_of(heap.pages, page, logged, heap.number);
        if served.base > logged {
            return None;
        }
        served.content.bytes().map_or(&[0; PAGE_BYTES], |it| it)
    };
    let mut builder = WriteSetBuilder::new();
    for at in lines.indices().map(|line| line * CACHE_LINE_BYTES) {
        builder.push(page, at, &bytes[at..at + CACHE_LINE_BYTES]);
    }
    Some(CacheLineUpdate::new(logged, builder.finish()))
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::leader::update_streams::test_heap::TestHeap;

    /// A heap in which every commit writes all pages from 1 to `pages`.
    struct Fixture {
        heap: TestHeap,
        pages: u32,
        backlog: CollapsedBacklog,
        frozen_bytes_max: usize,
    }

    impl Fixture {
        fn new(pages: u32, version_bytes_max: usize) -> Self {
            Self {
                heap: TestHeap::new(version_bytes_max),
                pages,
                backlog: CollapsedBacklog::new(CommitNumber(1), Masks::new()),
                frozen_bytes_max: 0,
            }
        }

        fn commit(&mut self) {
            self.backlog.mark(&self.heap.commit(self.pages));
        }

        /// Drains at most `limit` pages. Returns their numbers and values, and the commit reached
        /// if the batch group ended.
        fn drain(&mut self, logged: u64, limit: usize) -> (Vec<(u32, u8)>, Option<u64>) {
            let mut sent = Vec::new();
            let emit = |lines: CacheLineUpdate| {
                let section = lines.writes.sections().next().unwrap();
                sent.push((section.page().0, section.payload()[0]));
                sent.len() < limit
            };
            let (logged, heap) = (CommitNumber(logged), self.heap.view());
            let backlog = &mut self.backlog;
            let through = backlog.drain(logged, heap, self.frozen_bytes_max, true, emit);
            (sent, through.map(|number| number.0))
        }
    }

    #[test]
    fn batch_group_ends_despite_concurrent_writes_to_every_page() {
        let mut fixture = Fixture::new(3, 1 << 20);
        (0..5).for_each(|_| fixture.commit());
        assert_eq!(fixture.drain(4, 2), (vec![(1, 4), (2, 4)], None));
        assert_eq!(fixture.drain(4, 2), (vec![(3, 4)], Some(4)));
        // Commit 5 is not logged yet.
        assert!(!fixture.backlog.has_sendable(CommitNumber(4)));
        assert_eq!(fixture.drain(5, 9), (vec![(1, 5), (2, 5), (3, 5)], Some(5)));
        assert!(fixture.backlog.is_empty());
    }

    #[test]
    fn commit_logged_during_a_pass_causes_another_pass() {
        let mut fixture = Fixture::new(2, 1 << 20);
        fixture.commit();
        assert_eq!(fixture.drain(1, 1), (vec![(1, 1)], None));
        fixture.commit();
        assert_eq!(fixture.drain(2, 9), (vec![(2, 2), (1, 2), (2, 2)], Some(2)));
    }

    #[test]
    fn evicted_version_waits_until_more_is_logged() {
        let mut fixture = Fixture::new(1, 0);
        (0..5).for_each(|_| fixture.commit());
        assert_eq!(fixture.drain(3, 9), (vec![], None));
        assert!(!fixture.backlog.has_sendable(CommitNumber(3)));
        assert!(fixture.backlog.has_sendable(CommitNumber(5)));
        assert_eq!(fixture.drain(5, 9), (vec![(1, 5)], Some(5)));
    }

    #[test]
    fn frozen_pass_stays_at_one_commit() {
        let mut fixture = Fixture::new(3, 0);
        fixture.frozen_bytes_max = 3 * CACHE_LINE_BYTES;
        fixture.commit();
        assert_eq!(fixture.drain(1, 1), (vec![(1, 1)], None));
        assert_eq!(fixture.backlog.bytes(0), 2 * CACHE_LINE_BYTES);
        fixture.commit();
        assert_eq!(fixture.drain(2, 1), (vec![(2, 1)], None));
        fixture.commit();
        assert_eq!(fixture.drain(3, 1), (vec![(3, 1)], Some(1)));
        assert!(fixture.backlog.has_sendable(CommitNumber(3)));
        assert_eq!(fixture.drain(3, 9), (vec![(1, 3), (2, 3), (3, 3)], Some(3)));
        assert!(fixture.backlog.is_empty());
    }

    #[test]
    fn dropped_page_is_removed_from_frozen_pass() {
        let mut fixture = Fixture::new(3, 0);
        fixture.frozen_bytes_max = usize::MAX;
        fixture.commit();
        assert_eq!(fixture.drain(1, 1), (vec![(1, 1)], None));
        fixture.backlog.remove_page(PageNumber(2));
        assert_eq!(fixture.drain(1, 1), (vec![(3, 1)], Some(1)));
    }

    #[test]
    fn unlogged_write_is_sent_after_frozen_pass() {
        let mut fixture = Fixture::new(1, 1 << 20);
        fixture.frozen_bytes_max = usize::MAX;
        (0..2).for_each(|_| fixture.commit());
        assert_eq!(fixture.drain(1, 9), (vec![(1, 1)], Some(1)));
        assert_eq!(fixture.drain(2, 9), (vec![(1, 2)], Some(2)));
    }
}
