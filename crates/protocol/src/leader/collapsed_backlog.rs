//! The lines that a collapsed backlog must tell of, and how they are told: in passes.
//!
//! ```text
//!   mark --> later --(a pass begins)--> now --(told, as of logged)--> gone
//!              ^                         |            |
//!              +---- written above logged meanwhile --+
//!                                        |
//!                        few enough: frozen, as of logged --(told)--> gone, the group ends
//! ```
//!
//! Lines that are few enough are copied when the pass begins. However long they take to leave, and
//! whatever is written meanwhile, they are of one commit, and the group ends with the last of them: a
//! station whose link is slower than the others write still goes from snapshot to snapshot.
//!
//! More lines than that are told in passes, each line as of what is logged when its turn comes: a
//! pass that ends with what was logged when it began has told everything up to there. Else what
//! changed under it takes another pass, of fewer lines if the link is faster than the writers, until
//! they are few enough.
//!
//! Pages that are on disk are loaded a few at a time: no pass begins before its first ones are there, and
//! lines leave until the next page is on disk. Those that are frozen were all in memory.

use std::collections::BTreeMap;

use plurix_wire::message::{CacheLineUpdate, Delta};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{
    CACHE_LINE_BYTES, CacheLineMask, CommitNumber, PAGE_BYTES, PageNumber, WriteSetBuilder,
};

use super::pages::PageTable;
use super::version_store::VersionStore;

/// Pages that are loaded at a time.
const READ_AHEAD_PAGES: usize = 64;

type Masks = BTreeMap<PageNumber, CacheLineMask>;

/// Lines that changed since the station was told.
#[derive(Debug, Clone, Hash)]
pub(crate) struct CollapsedBacklog {
    /// To be told in this pass.
    current: Masks,
    /// To be told in the next one.
    next_pass: Masks,
    pass: Option<Pass>,
    /// The station knows everything before this commit.
    since: CommitNumber,
    /// No pass begins before more than this is logged.
    blocked_at: CommitNumber,
}

/// How the lines of this pass are told.
#[derive(Debug, Clone, Hash)]
enum Pass {
    /// Those of `current`, as of what is logged when their turn comes.
    Live {
        /// What was logged when the pass began.
        began: CommitNumber,
    },
    Frozen(Frozen),
}

/// Lines as of one commit, copied.
#[derive(Debug, Clone, Hash)]
struct Frozen {
    at: CommitNumber,
    pages: BTreeMap<PageNumber, CacheLineUpdate>,
    bytes: usize,
}

/// The heap that lines are taken from.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HeapView<'a> {
    pub(crate) pages: &'a PageTable,
    pub(crate) versions: &'a VersionStore,
    /// The newest commit.
    pub(crate) number: CommitNumber,
}

impl CollapsedBacklog {
    /// The station knows everything before commit `since`; `lines` have changed from there on.
    pub(crate) fn new(since: CommitNumber, lines: Masks) -> Self {
        Self {
            current: Masks::new(),
            next_pass: lines,
            pass: None,
            since,
            blocked_at: CommitNumber(0),
        }
    }

    /// A commit changed these lines.
    pub(crate) fn mark(&mut self, delta: &Delta) {
        for section in delta.writes.sections() {
            let mut lines = section.cache_lines().0;
            if mutant::triggers(Mutant::LoseCollapsedCacheLine) {
                lines &= lines - 1;
            }
            self.next_pass.entry(section.page()).or_default().0 |= lines;
        }
    }

    /// Nothing need be said of `page`.
    pub(crate) fn remove_page(&mut self, page: PageNumber) {
        self.current.remove(&page);
        self.next_pass.remove(&page);
        if let Some(Pass::Frozen(frozen)) = &mut self.pass {
            frozen.remove(page);
        }
    }

    /// The station will drop `page` with the next group that tells of a later commit: it needs only what leads up to
    /// the group under way.
    pub(crate) fn invalidate(&mut self, page: PageNumber) {
        self.current.remove(&page);
        self.next_pass.remove(&page);
    }

    /// Whether nothing is to be told.
    pub(crate) fn is_empty(&self) -> bool {
        self.pages() == 0
    }

    /// How many pages there is something to tell of; a page of several passes counts as several.
    fn pages(&self) -> usize {
        self.current.len()
            + self.next_pass.len()
            + self.frozen().map_or(0, |frozen| frozen.pages.len())
    }

    /// What it takes, with `page_bytes` for each page.
    pub(crate) fn bytes(&self, page_bytes: usize) -> usize {
        self.pages() * page_bytes + self.frozen().map_or(0, |frozen| frozen.bytes)
    }

    /// The commit as of which everything is told until the group ends, once that is decided.
    pub(crate) fn frozen_at(&self) -> Option<CommitNumber> {
        self.frozen().map(|frozen| frozen.at)
    }

    /// The pages that are needed next, if there is something to tell that is logged.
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

    /// Whether there is something to tell that is logged.
    pub(crate) fn has_sendable(&self, logged: CommitNumber) -> bool {
        self.pass.is_some() || (self.since <= logged && self.blocked_at < logged)
    }

    /// Hands lines to `tell` as long as it says that there is `has_space`. Returns, if the station is
    /// then told of everything up to a commit, which one that is: `logged`, or an earlier one.
    pub(crate) fn drain(
        &mut self,
        logged: CommitNumber,
        heap: HeapView<'_>,
        frozen_bytes_max: usize,
        mut has_space: bool,
        mut emit: impl FnMut(CacheLineUpdate) -> bool,
    ) -> Option<CommitNumber> {
        while self.since <= logged {
            let mut next = self.next_pages(logged);
            if self.pass.is_none() && next.any(|page| heap.pages.is_absent(page)) {
                return None;
            }
            drop(next);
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
                    while has_space && let Some(lines) = frozen.next() {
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

    /// Copies the lines of this pass as of `at`, if they take at most `bytes_max`, no page is on disk, and
    /// the history reaches back to it.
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

    /// Tells lines of a moving pass; returns whether it has told all.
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

    /// Of `lines`, which are told as of `told`, those written since are told once more.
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

impl Frozen {
    fn next(&mut self) -> Option<CacheLineUpdate> {
        let (_, lines) = self.pages.pop_first()?;
        self.bytes -= payload_bytes(&lines);
        Some(lines)
    }

    fn remove(&mut self, page: PageNumber) {
        if let Some(lines) = self.pages.remove(&page) {
            self.bytes -= payload_bytes(&lines);
        }
    }
}

fn payload_bytes(lines: &CacheLineUpdate) -> usize {
    let sections = lines.writes.sections();
    sections.map(|section| section.payload().len()).sum()
}

/// `lines` of `page` as of `logged`; `None` if the history no longer reaches back to it.
fn lines_as_of(
    heap: HeapView<'_>,
    page: PageNumber,
    lines: CacheLineMask,
    logged: CommitNumber,
) -> Option<CacheLineUpdate> {
    let newest = heap.pages.contents(page);
    let content = if heap.pages.version(page) <= logged {
        None
    } else {
        let served = heap
            .versions
            .page_as_of(heap.pages, page, logged, heap.number);
        if served.base > logged {
            return None;
        }
        Some(served.content)
    };
    let page_bytes: &[u8] = match &content {
        None => &newest.as_ref().expect("a stale page was written")[..],
        Some(content) => content.bytes().map_or(&[0; PAGE_BYTES], |bytes| bytes),
    };
    let mut builder = WriteSetBuilder::new();
    for line in lines.indices() {
        let at = line * CACHE_LINE_BYTES;
        builder.push(page, at, &page_bytes[at..at + CACHE_LINE_BYTES]);
    }
    Some(CacheLineUpdate {
        number: logged,
        writes: builder.finish(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A heap whose pages 1 to `pages` were all written by each commit.
    struct Fixture {
        table: PageTable,
        versions: VersionStore,
        commits: u64,
        pages: u32,
        backlog: CollapsedBacklog,
        frozen_bytes_max: usize,
    }

    impl Fixture {
        fn new(pages: u32, version_bytes_max: usize) -> Self {
            Self {
                table: PageTable::in_memory(1 << 20, 64),
                versions: VersionStore::new(CommitNumber(1), version_bytes_max),
                commits: 0,
                pages,
                backlog: CollapsedBacklog::new(CommitNumber(1), Masks::new()),
                frozen_bytes_max: 0,
            }
        }

        fn commit(&mut self) {
            self.commits += 1;
            let mut builder = WriteSetBuilder::new();
            (1..=self.pages)
                .for_each(|page| builder.push(PageNumber(page), 0, &[self.commits as u8]));
            let number = CommitNumber(self.commits);
            let delta = Delta::new(number, builder.finish());
            let mut undo = Vec::new();
            self.table.apply(number, &delta.writes, &mut undo);
            self.versions.push(number, &delta.writes, &undo);
            self.backlog.mark(&delta);
        }

        /// The pages and values told by one batch of at most `limit`, and whether that was all.
        fn drain(&mut self, logged: u64, limit: usize) -> (Vec<(u32, u8)>, Option<u64>) {
            let heap = HeapView {
                pages: &self.table,
                versions: &self.versions,
                number: CommitNumber(self.commits),
            };
            let mut sent = Vec::new();
            let emit = |lines: CacheLineUpdate| {
                let section = lines.writes.sections().next().unwrap();
                sent.push((section.page().0, section.payload()[0]));
                sent.len() < limit
            };
            let logged = CommitNumber(logged);
            let through = self
                .backlog
                .drain(logged, heap, self.frozen_bytes_max, true, emit);
            (sent, through.map(|number| number.0))
        }
    }

    #[test]
    fn batch_group_ends_despite_concurrent_writes_to_every_page() {
        let mut fixture = Fixture::new(3, 1 << 20);
        (0..5).for_each(|_| fixture.commit());
        assert_eq!(fixture.drain(4, 2), (vec![(1, 4), (2, 4)], None));
        assert_eq!(fixture.drain(4, 2), (vec![(3, 4)], Some(4)));
        assert!(
            !fixture.backlog.has_sendable(CommitNumber(4)),
            "commit 5 is not logged"
        );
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
