//! Host-shared pages. When all stations of a team run on one host, they map the same memory and see
//! each other's stores as threads do. No page is ever transferred, and the guarantees are at least
//! those of weak consistency and total store order.
//!
//! ```text
//!   first access ──► page state ── not being copied ──► unprotect
//!                       └── still needed by the last checkpoint: copy it first
//!   checkpoint barrier ──► write-protect the pages that this station made writable
//! ```
//!
//! The protocol only has to track the pages that changed since the last checkpoint, copy those that
//! change again before they are uploaded, and load pages from the checkpoint that the team resumed
//! from. Stations coordinate through a shared [state word](table) per page: the station whose
//! compare-and-swap succeeds does the work. This follows the two-level design of Cashmere-2L (Stets
//! et al., SOSP 1997).
//!
//! **Invariants**
//! 1. A page is writable on a station only while its state is "written" for the current checkpoint
//!    epoch.
//! 2. Each page of a checkpoint is in one station's shard, or in several shards with identical
//!    contents.
//! 3. No shard is complete until all pages of the checkpoint have been copied, because its station
//!    may still have to copy another one.

mod table;

use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};

use plurix_wire::PageNumber;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::Pages;
use plurix_wire::mutant::{self, Mutant};
use rustc_hash::FxHashMap;

use super::super::{Context, Error, NoDebug};
use super::prefetch::SequentialPrefetcher;
use super::regions::Regions;
use super::{Access, Bound, Consistency, PageProtocol, ProtocolState, Region, View};
use crate::Time;
use crate::page_set::PageSet;
use crate::team::checkpoint::copy_pages;
use table::{Counter, PageState, counter, reset_counters};
pub use table::{PAGE_TABLE_COUNTERS, PageTable};

/// The host-shared page protocol: its state, borrowed together with the station's context.
type HostShared<'a, V> = Bound<'a, HostSharedPages, V>;

/// A station's state for host-shared pages.
#[derive(Debug, Clone)]
pub(super) struct HostSharedPages {
    table: Arc<dyn PageTable>,
    /// The local program's access to each page.
    regions: Regions<Access>,
    read_streams: NoDebug<SequentialPrefetcher>,
    write_streams: NoDebug<SequentialPrefetcher>,
    /// Number of write faults in each chunk since the last checkpoint barrier.
    write_faults: FxHashMap<u32, u32>,
    /// The checkpoint epoch: one more than the number of checkpoint barriers so far.
    epoch: u32,
    /// Pages that this station made writable in this epoch.
    written: PageSet,
    /// Pages that this station made writable in any earlier epoch.
    ever_written: PageSet,
    /// Number of pages that any station had written before this epoch.
    total_written: u64,
    checkpoint: Checkpoint,
    /// When blocked accesses should be retried.
    retry_at: Time,
}

/// The checkpoint that started the current epoch.
#[derive(Debug, Clone, Default)]
struct Checkpoint {
    /// Whether it contains every page ever written, or only those written since the previous
    /// checkpoint.
    is_cumulative: bool,
    /// Total number of its pages across all stations.
    count: u64,
    /// The pages that this station has yet to collect.
    pages: PageSet,
    /// Lower bound of `pages`.
    cursor: PageNumber,
}

impl ProtocolState for HostSharedPages {
    fn new<V>(context: &Context<V>) -> Option<Self> {
        Some(Self {
            table: context.host_page_table.clone()?,
            regions: Regions::new(context.rank, context.size),
            read_streams: NoDebug::default(),
            write_streams: NoDebug::default(),
            write_faults: FxHashMap::default(),
            epoch: 1,
            written: PageSet::default(),
            ever_written: PageSet::default(),
            total_written: 0,
            checkpoint: Checkpoint::default(),
            retry_at: Time(u64::MAX),
        })
    }

    fn needs_clock(&self) -> bool {
        true
    }

    fn next_timeout(&self) -> Time {
        self.retry_at
    }

    fn dirty_pages(&self) -> u64 {
        self.written.len()
    }
}

impl HostSharedPages {
    fn state(&self, page: PageNumber) -> PageState {
        PageState::from_word(self.table.page(page).load(Acquire))
    }

    /// Sets the state of a page that this station is loading or copying.
    fn set_state(&self, page: PageNumber, state: PageState) {
        self.table.page(page).store(state.to_word(), Release);
    }

    /// Records the local program's access to `range`.
    fn record_access(&mut self, range: PageRange, access: Access) {
        for page in range.pages() {
            if let Some(current) = self.regions.get_mut(page) {
                *current = access;
            }
        }
    }

    /// Atomically changes the state of `page` from `from` to `to`, and returns whether it
    /// succeeded.
    fn transition(&self, page: PageNumber, from: PageState, to: PageState) -> bool {
        let word = self.table.page(page);
        word.compare_exchange(from.to_word(), to.to_word(), AcqRel, Relaxed)
            .is_ok()
    }

    /// Increments a shared counter of the current epoch.
    fn increment(&self, kind: Counter) {
        counter(&*self.table, self.epoch, kind).fetch_add(1, AcqRel);
    }

    /// Returns whether a page in this state belongs to the last checkpoint and has not been copied
    /// yet.
    fn needs_copy(&self, page_state: PageState) -> bool {
        match page_state {
            _ if self.epoch == 1 => false,
            PageState::Written(at) | PageState::Copied(at) if self.checkpoint.is_cumulative => {
                at < self.epoch
            }
            PageState::Written(at) => at + 1 == self.epoch,
            _ => false,
        }
    }

    /// Returns whether all pages of the last checkpoint have been copied, by any station.
    fn is_checkpoint_copied(&self) -> bool {
        counter(&*self.table, self.epoch, Counter::Copied).load(Acquire) >= self.checkpoint.count
    }
}

impl<V: View> PageProtocol for HostShared<'_, V> {
    /// Returns `true` for every consistency model, because host-shared pages replace all other
    /// protocols when enabled.
    fn claims(&self, _: Consistency) -> bool {
        true
    }

    fn add_region(&mut self, region: Region) -> bool {
        let is_supported = matches!(
            region.consistency,
            Consistency::Weak | Consistency::TotalStoreOrder
        );
        if is_supported {
            self.pages.regions.add(region, |_, _| Access::None);
        }
        is_supported
    }

    fn tick(&mut self) {
        if self.context.now >= self.pages.retry_at {
            self.pages.retry_at = Time(u64::MAX);
        }
    }

    fn access(&mut self, page: PageNumber, access: Access) -> Result<bool, Error> {
        let current = self.pages.regions.get(page).ok_or(Error::NoRegion(page))?;
        let is_ready = current >= access
            || match access {
                Access::Write => self.make_writable(page),
                Access::None | Access::Read => self.make_readable(page),
            };
        if !is_ready {
            self.pages.retry_at = self.context.now + self.context.settings.retry_interval;
        }
        Ok(is_ready)
    }

    fn access_range(&mut self, range: PageRange, access: Access) -> Result<bool, Error> {
        let mut is_ready = true;
        for page in range.pages() {
            is_ready &= self.access(page, access)?;
        }
        Ok(is_ready)
    }

    fn on_pages_loaded(&mut self, pages: &Pages) -> Result<(), Error> {
        let is_loading = |page: &PageNumber| {
            self.pages.regions.get(*page).is_some() && self.pages.state(*page) == PageState::Loading
        };
        let arrived: Vec<PageNumber> = pages.range.pages().filter(is_loading).collect();
        for range in PageRange::coalesce(arrived) {
            self.pages.record_access(range, Access::Read);
            self.context.install(range, pages);
            for page in range.pages() {
                self.pages.set_state(page, PageState::Unchanged);
            }
        }
        Ok(())
    }

    /// Starts the next checkpoint epoch. The barrier ensures that all stations have stopped writing
    /// before any station calls this, and each station calls this before its workers write again.
    fn begin_checkpoint(&mut self, dirty: Option<&PageSet>) -> u64 {
        let is_cumulative = dirty.is_none();
        let pages = &mut *self.pages;
        let written = std::mem::take(&mut pages.written);
        pages.write_faults.clear();
        pages.ever_written.extend(&written);
        for page in written.iter() {
            pages.record_access(page.into(), Access::Read);
        }
        let (protected, settings) = (written.iter().collect(), &self.context.settings);
        let is_read_only = |current| current == Access::Read;
        for range in pages.regions.coalesce(protected, settings, is_read_only) {
            self.context.view.set_access(range, Access::Read);
        }
        let epoch_count = |kind| counter(&*pages.table, pages.epoch, kind).load(Acquire);
        pages.total_written += epoch_count(Counter::FirstWritten);
        let (count, shard) = match is_cumulative {
            true => (pages.total_written, pages.ever_written.clone()),
            false => (epoch_count(Counter::Written), written),
        };
        pages.checkpoint = Checkpoint {
            is_cumulative,
            count,
            pages: shard,
            ..Checkpoint::default()
        };
        pages.epoch += 1;
        reset_counters(&*pages.table, pages.epoch + 1);
        pages.checkpoint.pages.len()
    }

    /// Collects the next pages of this station's shard. The result may be empty without being the
    /// last, because the shard stays open until all stations have copied their pages.
    fn collect(&mut self, max_pages: usize) -> Option<(Vec<Pages>, bool)> {
        let pages = &mut *self.pages;
        let checkpoint = &mut pages.checkpoint;
        let next = checkpoint.pages.iter_from(checkpoint.cursor);
        let next: Vec<PageNumber> = next.take(max_pages).collect();
        for page in &next {
            checkpoint.pages.remove(*page);
            checkpoint.cursor = *page;
        }
        let copying = PageState::Copying(pages.epoch);
        let try_claim = |page: &PageNumber| {
            let page_state = pages.state(*page);
            pages.needs_copy(page_state) && pages.transition(*page, page_state, copying)
        };
        let claimed: Vec<PageNumber> = next.into_iter().filter(try_claim).collect();
        let chunks = copy_pages(claimed.iter().copied(), &self.context.view);
        for page in claimed {
            pages.increment(Counter::Copied);
            pages.set_state(page, PageState::Copied(pages.epoch));
        }
        let is_shard_done = pages.checkpoint.pages.is_empty();
        Some((chunks, is_shard_done && pages.is_checkpoint_copied()))
    }

    fn rewrite(&mut self, range: PageRange) {
        for page in self.pages.regions.select(range.pages(), |_| true) {
            if self.pages.state(page) != PageState::Untouched {
                self.begin_write(page);
            }
        }
    }

    /// Always returns `true`, because no single station knows whether all pages are loaded.
    fn has_unloaded_pages(&self) -> bool {
        true
    }
}

impl<V: View> HostShared<'_, V> {
    /// Makes `page` and its already initialized neighbors readable. Returns `false` if the page is
    /// still being loaded.
    fn make_readable(&mut self, page: PageNumber) -> bool {
        use PageState::{Loading, Unchanged, Untouched};
        match self.pages.state(page) {
            Loading => return false,
            Untouched if self.context.checkpoint.is_restored => {
                self.load(page);
                return false;
            }
            // An untouched page is all zeros and needs no load. If the transition fails, another
            // station has just initialized the page, which is harmless.
            Untouched => _ = self.pages.transition(page, Untouched, Unchanged),
            _ => {}
        }
        self.unprotect_dirty_neighbors(page);
        let mut opened = self.neighbors_below(page, Access::Read);
        opened.retain(|page| !matches!(self.pages.state(*page), Untouched | Loading));
        self.set_access(opened, Access::Read);
        true
    }

    /// Makes `page` writable, along with pages that are likely to be written next. Returns `false`
    /// if the caller must wait.
    fn make_writable(&mut self, page: PageNumber) -> bool {
        let Some(before) = self.begin_write(page) else {
            return false;
        };
        let mut opened = vec![(page, before)];
        let ahead = self.predict_writes(page).pages();
        for ahead in ahead.filter(|ahead| *ahead != page) {
            if self.can_unprotect(ahead)
                && let Some(before) = self.begin_write(ahead)
            {
                opened.push((ahead, before));
            }
        }
        opened.sort_unstable_by_key(|(page, _)| *page);
        let (new, known): (Vec<_>, Vec<_>) = opened
            .into_iter()
            .partition(|(_, before)| *before == PageState::Untouched);
        for range in PageRange::coalesce(new.into_iter().map(|(page, _)| page)) {
            self.pages.record_access(range, Access::Write);
            self.context.view.map_new(range, Access::Write);
        }
        self.set_access(known.into_iter().map(|(page, _)| page), Access::Write);
        self.unprotect_dirty_neighbors(page);
        true
    }

    /// Makes those neighbors of `page` writable that other stations have written in this epoch.
    /// They are in the next checkpoint anyway, and a worker often modifies data that another has
    /// just produced.
    fn unprotect_dirty_neighbors(&mut self, page: PageNumber) {
        let mut dirty = self.neighbors_below(page, Access::Write);
        dirty.retain(|page| self.pages.state(*page) == PageState::Written(self.pages.epoch));
        for page in &dirty {
            self.pages.written.insert(*page);
        }
        self.set_access(dirty, Access::Write);
    }

    /// Returns the pages in the fault-around block of `page` whose access is lower than `access`.
    fn neighbors_below(&self, page: PageNumber, access: Access) -> Vec<PageNumber> {
        let regions = &self.pages.regions;
        let around = regions.aligned_block(page, self.context.settings.fault_around_pages);
        regions.select(around.pages(), |current| current < access)
    }

    /// Predicts the next writes: the following pages for a sequential stream, or the surrounding
    /// pages if the chunk has had many write faults.
    fn predict_writes(&mut self, page: PageNumber) -> PageRange {
        let (pages, settings) = (&mut *self.pages, &self.context.settings);
        let window = pages.write_streams.write_window(page, settings);
        let streamed = pages.regions.range_while(page, window, |_| true);
        pages.write_streams.record_request(streamed);
        let chunk = page.0 / settings.dense_chunk_pages;
        let faults = pages.write_faults.entry(chunk).or_default();
        *faults += 1;
        let size = (*faults / settings.faults_per_extra_page).min(settings.dense_chunk_pages);
        match size > streamed.count {
            true => pages.regions.aligned_block(page, size.next_power_of_two()),
            false => streamed,
        }
    }

    /// Returns whether `page` is write-protected and can be made writable without waiting.
    fn can_unprotect(&self, page: PageNumber) -> bool {
        let is_protected = |current: Access| current < Access::Write;
        let is_available = match self.pages.state(page) {
            PageState::Untouched => !self.context.checkpoint.is_restored,
            PageState::Loading | PageState::Copying(_) => false,
            _ => true,
        };
        is_available && self.pages.regions.get(page).is_some_and(is_protected)
    }

    fn set_access(&mut self, pages: impl IntoIterator<Item = PageNumber>, access: Access) {
        for range in PageRange::coalesce(pages) {
            self.pages.record_access(range, access);
            self.context.view.set_access(range, access);
        }
    }

    /// Marks `page` as written, after copying it if the last checkpoint needs it. Returns the
    /// previous state, or `None` if the page is being loaded or copied.
    fn begin_write(&mut self, page: PageNumber) -> Option<PageState> {
        let stored = PageState::Written(self.pages.epoch);
        loop {
            let before = self.pages.state(page);
            match before {
                PageState::Loading | PageState::Copying(_) => return None,
                PageState::Untouched if self.context.checkpoint.is_restored => {
                    self.load(page);
                    return None;
                }
                _ if before == stored => {}
                _ if self.pages.needs_copy(before) => {
                    let copying = PageState::Copying(self.pages.epoch);
                    if !self.pages.transition(page, before, copying) {
                        continue;
                    }
                    if !mutant::triggers(Mutant::SkipCheckpointCopy) {
                        self.context.checkpoint.save(page, &self.context.view);
                    }
                    self.pages.increment(Counter::Copied);
                    self.pages.increment(Counter::Written);
                    self.pages.set_state(page, stored);
                }
                _ if !self.pages.transition(page, before, stored) => continue,
                _ => {
                    self.pages.increment(Counter::Written);
                    if !before.was_written() {
                        self.pages.increment(Counter::FirstWritten);
                    }
                }
            }
            self.pages.written.insert(page);
            return Some(before);
        }
    }

    /// Requests an untouched page from the checkpoint, with read-ahead for sequential access.
    fn load(&mut self, first: PageNumber) {
        let (pages, settings) = (&*self.pages, &self.context.settings);
        let window = pages.read_streams.read_window(first, settings);
        let is_protected = |current| current == Access::None;
        let range = pages.regions.range_while(first, window, is_protected);
        let begin = |page: &_| pages.transition(*page, PageState::Untouched, PageState::Loading);
        let count = range.pages().take_while(begin).count();
        if count > 0 {
            let range = PageRange::new(first, count as u32);
            self.pages.read_streams.record_request(range);
            self.context.load(range);
        }
    }
}
