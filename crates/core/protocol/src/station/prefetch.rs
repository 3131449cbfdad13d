//! Page misses, sequential read-ahead and explicit prefetching. See also
//! [`eviction`](super::eviction).
//!
//! ```text
//!   sequential misses:   | cached | cached | current window | next window .............. |
//!                                                            `-- requested when the current window
//!                                                                is reached, and twice as large
//! ```
//!
//! **Invariant**: the number of held, queued and requested pages is at most `cache_pages_max`, plus
//! the pages installed for the running transaction, plus twice `read_ahead`.

use plurix_prefetch::Stream;
use plurix_wire::message::{FETCH_PAGES_MAX, PageRange, Request};
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::cache::InstallResult;
use super::{InstallPages, Miss, State, Station, Transaction};

/// Minimum window size, in pages, at which the next window is requested before it is missed. A
/// lower threshold would prefetch the neighbors of objects that span only a few pages.
const ASYNC_READ_AHEAD_PAGES_MIN: u32 = 8;

/// The page range of the latest miss-driven fetch, used to detect sequential access.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct ReadAheadWindow {
    stream: Stream,
    /// Set until [`Station::take_new_window`] has returned this window.
    is_new: bool,
}

impl Station {
    /// Handles an access by the running transaction to a page that is not in memory.
    ///
    /// If the page has arrived, it is installed together with the following pages that have
    /// arrived. Otherwise it is requested. One call suffices to request it: if there is no
    /// connection or the connection is lost, the request is sent when the session resumes.
    pub fn miss(&mut self, page: PageNumber, memory: &impl InstallPages) -> Miss {
        let miss = self.resolve_miss(page, memory);
        self.missed_page = (miss == Miss::Pending).then_some(page);
        miss
    }

    fn resolve_miss(&mut self, page: PageNumber, memory: &impl InstallPages) -> Miss {
        if matches!(self.transaction, Transaction::Doomed) {
            return Miss::SessionLost;
        }
        debug_assert!(matches!(self.transaction, Transaction::Running));
        let installed = &mut self.pages_installed;
        let is_installed = match self.cache.install_with_neighbors(page, memory, installed) {
            InstallResult::SnapshotTooOld => return Miss::SnapshotTooOld,
            // The page is newer than the snapshot, but wait instead of retrying the transaction:
            // the snapshot cannot advance until the batch group is complete.
            InstallResult::AwaitingGroup => return Miss::Pending,
            InstallResult::Installed => true,
            InstallResult::NotArrived => false,
        };
        if !is_installed && !self.pending_fetches.contains(page) {
            self.fetch_on_miss(page);
        }
        let stream = self.read_ahead_window.stream;
        if (stream.first..stream.end()).contains(&page.0.into()) {
            self.fetch_next_window();
        }
        match is_installed {
            true => Miss::Installed,
            false => Miss::Pending,
        }
    }

    /// Requests the page that the running transaction is waiting for, if it is still absent after
    /// the session has resumed.
    pub(super) fn refetch_missed_page(&mut self) {
        if let (Transaction::Running, Some(page)) = (&self.transaction, self.missed_page)
            && self.is_absent(page)
        {
            self.fetch_on_miss(page);
        }
    }

    /// Requests a missed page and, if the misses are sequential, the pages after it.
    fn fetch_on_miss(&mut self, page: PageNumber) {
        let stream = self.read_ahead_window.stream;
        let size = if stream.is_continued_by(page.0.into()) {
            u64::from(stream.next_window(self.settings.read_ahead))
        } else {
            1
        };
        let max_pages = size.min(self.prefetch_budget().saturating_add(1)).max(1);
        self.fetch_window(page, max_pages as u32);
    }

    /// Requests the next read-ahead window once the transaction has reached the current one.
    fn fetch_next_window(&mut self) {
        let stream = self.read_ahead_window.stream;
        if stream.window < ASYNC_READ_AHEAD_PAGES_MIN || stream.end() as u64 >= self.heap_pages() {
            return;
        }
        let window_size = u64::from(stream.next_window(self.settings.read_ahead));
        let max_pages = window_size.min(self.prefetch_budget()) as u32;
        let next = PageNumber(stream.end() as u32);
        if max_pages > 0 && self.is_absent(next) {
            self.fetch_window(next, max_pages);
        }
    }

    fn fetch_window(&mut self, first: PageNumber, max_pages: u32) {
        let range = self.absent_range(first, max_pages);
        self.read_ahead_window = ReadAheadWindow {
            stream: Stream::sequential(first.0, range.count),
            is_new: true,
        };
        self.fetch(range);
    }

    /// Returns the latest read-ahead window, once per window. The caller can allocate memory for
    /// the pages while they are in transit.
    pub fn take_new_window(&mut self) -> Option<PageRange> {
        let stream = self.read_ahead_window.stream;
        let is_new = std::mem::take(&mut self.read_ahead_window.is_new);
        is_new.then(|| PageRange::new(PageNumber(stream.first as u32), stream.window))
    }

    /// Requests `count` pages starting at `first`. Skips pages that are cached, already requested
    /// or outside the heap.
    pub fn prefetch(&mut self, first: PageNumber, count: u32) {
        if matches!(self.state, State::Active) {
            let mut page = u64::from(first.0);
            let end = (page + u64::from(count)).min(self.heap_pages());
            // The leader limits the number of outstanding pages. The rest are fetched on demand.
            while page < end && self.pending_fetches.len() < FETCH_PAGES_MAX.into() {
                let number = PageNumber(page as u32);
                let max_pages = (end - page).min(FETCH_PAGES_MAX.into());
                let max_pages = max_pages.min(self.prefetch_budget()) as u32;
                if max_pages == 0 {
                    return;
                }
                if self.is_absent(number) {
                    let range = self.absent_range(number, max_pages);
                    page += u64::from(range.count);
                    self.fetch(range);
                } else {
                    page += 1;
                }
            }
        }
    }

    /// Returns how many more pages may be requested speculatively.
    fn prefetch_budget(&self) -> u64 {
        let allowance = 2 * self.settings.read_ahead as usize;
        // The cache may exceed its size limit by the pages installed for the running transaction.
        let installed = match self.transaction {
            Transaction::None => 0,
            _ => *self.pages_installed,
        };
        let max_pages = self.settings.cache_pages_max.saturating_add(installed);
        let max_pages = max_pages.saturating_add(allowance);
        max_pages.saturating_sub(self.cached_and_pending_pages()) as u64
    }

    /// Returns the number of pages that are held, queued or requested.
    pub(super) fn cached_and_pending_pages(&self) -> usize {
        self.cache.held_count() + self.cache.pages_queued() + self.pending_fetches.len() as usize
    }

    /// Returns whether [`miss`](Self::miss) would return a result other than `Pending` for `page`.
    #[must_use]
    pub fn has_arrived(&self, page: PageNumber) -> bool {
        self.cache.can_install(page) || matches!(self.transaction, Transaction::Doomed)
    }

    fn heap_pages(&self) -> u64 {
        self.heap_bytes.unwrap_or(0) / PAGE_BYTES as u64
    }

    fn is_absent(&self, page: PageNumber) -> bool {
        !self.cache.holds(page)
            && !self.cache.has_arrived(page)
            && !self.pending_fetches.contains(page)
    }

    /// Returns the contiguous range of at most `max_pages` absent pages that starts at `first`.
    fn absent_range(&self, first: PageNumber, max_pages: u32) -> PageRange {
        let pages_left = self.heap_pages().saturating_sub(first.0.into());
        let fits = pages_left.min(max_pages.into()) as u32;
        let absent = (1..fits).take_while(|offset| self.is_absent(PageNumber(first.0 + offset)));
        PageRange::new(first, 1 + absent.count() as u32)
    }

    fn fetch(&mut self, range: PageRange) {
        if matches!(self.state, State::Active) {
            self.pending_fetches.insert_all(range.pages());
            let snapshot = self.cache.snapshot();
            self.request(Request::Fetch { range, snapshot });
        }
    }
}
