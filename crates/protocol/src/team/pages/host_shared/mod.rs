//! Common pages: where all stations of a team are on one host, they have the same memory. What one stores, the others
//! find at once, as threads do; so no page is ever sent. That is more than weak pages and total store order promise.
//!
//! ```text
//!   first access ──► mark of the page ── nobody copies it ──► open
//!                        └── as at the last cut, and wanted for its line: copied first
//!   cut ──► what was opened to stores here is closed again
//! ```
//!
//! All that is left to do is to know which pages have changed since the last recovery line, to copy those that change again before they
//! are handed over, and to load pages of the line that the team went on from. Stations agree on that by the page's
//! [mark](table): who changes it first does what is to be done. After the second level of Cashmere-2L (Stets and others,
//! SOSP 1997).
//!
//! **Invariants**
//! 1. A page is open to stores somewhere only while its mark says that it was stored to in this epoch.
//! 2. Each page that a line needs is in one station's part, or in the parts of several with the same bytes.
//! 3. No part is complete before all pages of the line are copied: until then its station may have to copy one more.

mod table;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, SERVED_PAGES_MAX};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{PageNumber, Rank};
use rustc_hash::FxHashMap;

use super::super::{Command, Context, Error};
use super::prefetch_sequential::SequentialPrefetcher;
use super::regions::Regions;
use super::{Access, Region, Settings, View};
use crate::page_set::PageSet;
use crate::team::checkpoint::copy_pages;
use crate::{Span, Time};
use table::{Counter, PageState, counter, reset_counters};
pub use table::{PAGE_TABLE_COUNTERS, PageTable};

/// Who waits for what another station does looks again after so long.
const RETRY_INTERVAL: Span = Span::from_micros(20);
/// Pages around one that misses are opened with it, as far as no recovery line grows by that: it costs next to nothing.
const FAULT_AROUND_PAGES: u32 = 64;
/// Most pages that are opened to stores at once: those that nobody stores to are in the next line for nothing.
const MAX_WRITE_AHEAD: u32 = 64;

/// Where stores miss in no order, so many pages are looked at together,
const DENSITY_CHUNK_PAGES: u32 = 512;
/// and for each so many misses one more page is opened with the next one: where few are stored to, the next line is to have no others.
const FAULTS_PER_EXTRA_PAGE: u32 = 4;

/// The protocol of common pages at work.
pub(in crate::team) struct HostShared<'a, V> {
    pub(in crate::team) pages: &'a mut HostSharedPages,
    pub(in crate::team) context: &'a mut Context<V>,
}

/// What a station knows of common pages.
#[derive(Debug, Clone)]
pub(in crate::team) struct HostSharedPages {
    table: Arc<dyn PageTable>,
    settings: Settings,
    /// What the program here may do with each.
    regions: Regions<Access>,
    /// Walks that load,
    read_streams: SequentialPrefetcher,
    /// and those that store.
    write_streams: SequentialPrefetcher,
    /// How often stores have missed since the last cut, by the part of memory.
    write_faults: FxHashMap<u32, u32>,
    /// One more than there were cuts.
    epoch: u32,
    /// Pages that were opened to stores here since the last one,
    written: PageSet,
    /// and ever.
    ever_written: PageSet,
    /// How many pages anybody had ever stored to when this epoch began.
    total_written: u64,
    checkpoint: Checkpoint,
    /// When whoever waits looks again.
    pub(super) retry_at: Time,
}

/// The line with which this epoch began.
#[derive(Debug, Clone, Default)]
struct Checkpoint {
    /// It has all pages that were ever stored to. Else those that were since the last one.
    is_cumulative: bool,
    /// How many pages it has, of all stations.
    count: u64,
    /// Those that this station looks after.
    pages: PageSet,
    /// None of them comes before it.
    cursor: PageNumber,
    /// Pages that were copied because somebody here wanted to store to them.
    saved: VecDeque<Pages>,
}

impl HostSharedPages {
    pub(in crate::team) fn new(
        rank: Rank,
        size: u16,
        settings: Settings,
        table: Arc<dyn PageTable>,
    ) -> Self {
        Self {
            table,
            settings,
            regions: Regions::new(rank, size),
            read_streams: SequentialPrefetcher::default(),
            write_streams: SequentialPrefetcher::default(),
            write_faults: FxHashMap::default(),
            epoch: 1,
            written: PageSet::default(),
            ever_written: PageSet::default(),
            total_written: 0,
            checkpoint: Checkpoint::default(),
            retry_at: Time(u64::MAX),
        }
    }

    pub(super) fn is_disjoint(&self, region: &Region) -> bool {
        self.regions.is_disjoint(region)
    }

    pub(super) fn add_region(&mut self, region: Region) {
        self.regions.add(region, |_, _| Access::None);
    }

    /// It is this late: whoever waits has looked again, or does so now.
    pub(super) fn tick(&mut self, now: Time) {
        if now >= self.retry_at {
            self.retry_at = Time(u64::MAX);
        }
    }

    fn state(&self, page: PageNumber) -> PageState {
        PageState::from_word(self.table.page(page).load(Acquire))
    }

    /// Changes a mark, if it is still what it was.
    fn transition(&self, page: PageNumber, from: PageState, to: PageState) -> bool {
        let word = self.table.page(page);
        word.compare_exchange(from.to_word(), to.to_word(), AcqRel, Relaxed)
            .is_ok()
    }

    /// Counts one more in this epoch.
    fn increment(&self, kind: Counter) {
        counter(&*self.table, self.epoch, kind).fetch_add(1, AcqRel);
    }

    /// Whether the last line needs a page with this mark, and nobody has copied it.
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

    /// Whether all pages of the last line are copied, by whichever station.
    fn is_checkpoint_copied(&self) -> bool {
        counter(&*self.table, self.epoch, Counter::Copied).load(Acquire) >= self.checkpoint.count
    }
}

impl<V: View> HostShared<'_, V> {
    /// The program wants to load or store; returns whether it can now. Else it asks again, soon or when pages have come.
    pub(in crate::team) fn access(
        &mut self,
        page: PageNumber,
        access: Access,
    ) -> Result<bool, Error> {
        let current = self.pages.regions.get(page).ok_or(Error::NoRegion(page))?;
        let is_ready = current >= access
            || match access {
                Access::Write => self.make_writable(page),
                Access::None | Access::Read => self.make_readable(page),
            };
        if !is_ready {
            self.pages.retry_at = self.context.now + RETRY_INTERVAL;
        }
        Ok(is_ready)
    }

    pub(in crate::team) fn access_range(
        &mut self,
        range: PageRange,
        access: Access,
    ) -> Result<bool, Error> {
        let mut is_ready = true;
        for page in range.pages() {
            is_ready &= self.access(page, access)?;
        }
        Ok(is_ready)
    }

    /// Opens a page to loads, and those around it that have memory.
    fn make_readable(&mut self, page: PageNumber) -> bool {
        match self.pages.state(page) {
            PageState::Loading => return false,
            PageState::Untouched if self.context.checkpoint.is_restored => {
                self.load(page);
                return false;
            }
            // Zeros; if somebody was faster, he has them.
            PageState::Untouched => {
                self.pages
                    .transition(page, PageState::Untouched, PageState::Unchanged);
            }
            _ => {}
        }
        self.unprotect_dirty_neighbors(page);
        let around = self.pages.regions.aligned_block(page, FAULT_AROUND_PAGES);
        let is_available = |at: &PageNumber| {
            let is_protected = self.pages.regions.get(*at) == Some(Access::None);
            let has_memory = !matches!(
                self.pages.state(*at),
                PageState::Untouched | PageState::Loading
            );
            is_protected && has_memory
        };
        let opened: Vec<PageNumber> = around.pages().filter(is_available).collect();
        self.set_access(opened, Access::Read);
        true
    }

    /// Opens a page to stores, and others that the program will most likely store to.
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
            record_access(&mut self.pages.regions, range, Access::Write);
            self.context.view.map_new(range, Access::Write);
        }
        self.set_access(known.into_iter().map(|(page, _)| page), Access::Write);
        self.unprotect_dirty_neighbors(page);
        true
    }

    /// Opens those pages around this one to stores that others have stored to in this epoch. The next line has them anyway,
    /// and a program that reads what another worker has just made often changes it, too.
    fn unprotect_dirty_neighbors(&mut self, page: PageNumber) {
        let pages = &mut *self.pages;
        let is_stored = |at: &PageNumber| {
            pages.state(*at) == PageState::Written(pages.epoch)
                && pages.regions.get(*at) != Some(Access::Write)
        };
        let around = pages
            .regions
            .aligned_block(page, FAULT_AROUND_PAGES)
            .pages();
        let stored: Vec<PageNumber> = around.filter(is_stored).collect();
        for page in &stored {
            pages.written.insert(*page);
        }
        self.set_access(stored, Access::Write);
    }

    /// Where the program stores next, as far as one can tell: behind the page, if it walks through pages; or around it, if
    /// it has stored to many there.
    fn predict_writes(&mut self, page: PageNumber) -> PageRange {
        let window = self.pages.write_streams.window(page, MAX_WRITE_AHEAD);
        let streamed = self.pages.regions.range_while(page, window, |_| true);
        self.pages.write_streams.record_request(streamed);
        let faults = self
            .pages
            .write_faults
            .entry(page.0 / DENSITY_CHUNK_PAGES)
            .or_default();
        *faults += 1;
        let size = (*faults / FAULTS_PER_EXTRA_PAGE).min(DENSITY_CHUNK_PAGES);
        match size > streamed.count {
            true => self
                .pages
                .regions
                .aligned_block(page, size.next_power_of_two()),
            false => streamed,
        }
    }

    /// Whether a page can be opened to stores at once, and is not.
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
            record_access(&mut self.pages.regions, range, access);
            self.context.view.set_access(range, access);
        }
    }

    /// Makes a page one that the program may store to, once it is copied if the last line needs it. Returns what it was, or
    /// `None` if it has to wait for another station.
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
                    if !self
                        .pages
                        .transition(page, before, PageState::Copying(self.pages.epoch))
                    {
                        continue;
                    }
                    if !mutant::triggers(Mutant::SkipCheckpointCopy) {
                        let copied = copy_pages([page], &self.context.view);
                        self.pages.checkpoint.saved.extend(copied);
                    }
                    self.pages.increment(Counter::Copied);
                    self.pages.increment(Counter::Written);
                    self.pages.table.page(page).store(stored.to_word(), Release);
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

    /// Asks the recovery line for a page that nobody has touched, and for those behind it if the program walks through them.
    fn load(&mut self, first: PageNumber) {
        let max_pages = self.pages.settings.read_ahead;
        let window = self.pages.read_streams.window(first, max_pages);
        let range = self
            .pages
            .regions
            .range_while(first, window, |current| current == Access::None);
        let begin = |page: &PageNumber| {
            self.pages
                .transition(*page, PageState::Untouched, PageState::Loading)
        };
        let count = range.pages().take_while(begin).count();
        if count > 0 {
            let range = PageRange::new(first, count as u32);
            self.pages.read_streams.record_request(range);
            let chunks = range.chunks(SERVED_PAGES_MAX);
            self.context.commands.extend(chunks.map(Command::Load));
        }
    }

    /// Pages have come of the recovery line.
    pub(in crate::team) fn on_pages_loaded(&mut self, pages: &Pages) {
        let is_loading = |page: &PageNumber| {
            self.pages.regions.get(*page).is_some() && self.pages.state(*page) == PageState::Loading
        };
        let arrived: Vec<PageNumber> = pages.range.pages().filter(is_loading).collect();
        for range in PageRange::coalesce(arrived) {
            record_access(&mut self.pages.regions, range, Access::Read);
            self.context
                .view
                .install(range, pages.bytes_of(range), Access::Read);
            for page in range.pages() {
                self.pages
                    .table
                    .page(page)
                    .store(PageState::Unchanged.to_word(), Release);
            }
        }
    }

    /// The barrier that has opened is a cut, of all pages or of those that have changed; returns how many of them this station looks
    /// after. No station stores before it has come here, and none comes here before the stores of all have ended.
    pub(in crate::team) fn begin_checkpoint(&mut self, is_cumulative: bool) -> u64 {
        let pages = &mut *self.pages;
        let written = std::mem::take(&mut pages.written);
        pages.write_faults.clear();
        pages.ever_written.extend(&written);
        let is_read_only = |current: Access| current == Access::Read;
        for page in written.iter() {
            record_access(&mut pages.regions, page.into(), Access::Read);
        }
        for range in pages
            .regions
            .coalesce(written.iter().collect(), is_read_only)
        {
            self.context.view.set_access(range, Access::Read);
        }
        let epoch_count = |kind| counter(&*pages.table, pages.epoch, kind).load(Acquire);
        pages.total_written += epoch_count(Counter::FirstWritten);
        pages.checkpoint = Checkpoint {
            is_cumulative,
            count: match is_cumulative {
                true => pages.total_written,
                false => epoch_count(Counter::Written),
            },
            pages: match is_cumulative {
                true => pages.ever_written.clone(),
                false => written,
            },
            ..Checkpoint::default()
        };
        pages.epoch += 1;
        reset_counters(&*pages.table, pages.epoch + 1);
        pages.checkpoint.pages.len()
    }

    /// The next pages of the last cut, `max_pages` of them or a few more, and whether these are the last ones. There may be none now,
    /// and some later.
    pub(in crate::team) fn collect(&mut self, max_pages: usize) -> (Vec<Pages>, bool) {
        let pages = &mut *self.pages;
        let mut chunks = Vec::new();
        let mut remaining = max_pages;
        while remaining > 0
            && let Some(saved) = pages.checkpoint.saved.pop_front()
        {
            remaining = remaining.saturating_sub(saved.range.count as usize);
            chunks.push(saved);
        }
        let next = pages
            .checkpoint
            .pages
            .iter_from(pages.checkpoint.cursor)
            .take(remaining);
        let next: Vec<PageNumber> = next.collect();
        for page in &next {
            pages.checkpoint.pages.remove(*page);
            pages.checkpoint.cursor = *page;
        }
        let copying = PageState::Copying(pages.epoch);
        let try_claim = |page: &PageNumber| {
            let page_state = pages.state(*page);
            pages.needs_copy(page_state) && pages.transition(*page, page_state, copying)
        };
        let claimed: Vec<PageNumber> = next.into_iter().filter(try_claim).collect();
        chunks.extend(copy_pages(claimed.iter().copied(), &self.context.view));
        for page in claimed {
            pages.increment(Counter::Copied);
            let copied = PageState::Copied(pages.epoch).to_word();
            pages.table.page(page).store(copied, Release);
        }
        let is_shard_done = pages.checkpoint.saved.is_empty() && pages.checkpoint.pages.is_empty();
        (chunks, is_shard_done && pages.is_checkpoint_copied())
    }
}

fn record_access(regions: &mut Regions<Access>, range: PageRange, access: Access) {
    for page in range.pages() {
        if let Some(current) = regions.get_mut(page) {
            *current = access;
        }
    }
}
