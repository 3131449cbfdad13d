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

use plurix_wire::canary::{self, Canary};
use plurix_wire::message::PageRun;
use plurix_wire::message::peer::{Pages, SERVED_PAGES_MAX};
use plurix_wire::{PageNumber, Rank};
use rustc_hash::FxHashMap;

use super::super::{Command, Context, Error};
use super::regions::Regions;
use super::streams::Streams;
use super::{Access, Region, Settings, View};
use crate::page_set::PageSet;
use crate::team::cuts::copies;
use crate::{Span, Time};
pub use table::{COUNTS, PageTable};
use table::{Count, Mark, clear, count};

/// Who waits for what another station does looks again after so long.
const LOOK_AGAIN: Span = Span::from_micros(20);
/// Pages around one that misses are opened with it, as far as no recovery line grows by that: it costs next to nothing.
const AROUND: u32 = 64;
/// Most pages that are opened to stores at once: those that nobody stores to are in the next line for nothing.
const STORED_AHEAD_MAX: u32 = 64;

/// Where stores miss in no order, so many pages are looked at together,
const CROWD_PAGES: u32 = 512;
/// and for each so many misses one more page is opened with the next one: where few are stored to, the next line is to have no others.
const CROWDED: u32 = 4;

/// The protocol of common pages at work.
pub(in crate::team) struct Common<'a, V> {
    pub(in crate::team) pages: &'a mut CommonPages,
    pub(in crate::team) context: &'a mut Context<V>,
}

/// What a station knows of common pages.
#[derive(Debug, Clone)]
pub(in crate::team) struct CommonPages {
    table: Arc<dyn PageTable>,
    settings: Settings,
    /// What the program here may do with each.
    regions: Regions<Access>,
    /// Walks that load,
    loads: Streams,
    /// and those that store.
    stores: Streams,
    /// How often stores have missed since the last cut, by the part of memory.
    crowds: FxHashMap<u32, u32>,
    /// One more than there were cuts.
    epoch: u32,
    /// Pages that were opened to stores here since the last one,
    opened: PageSet,
    /// and ever.
    ever: PageSet,
    /// How many pages anybody had ever stored to when this epoch began.
    known: u64,
    line: Line,
    /// When whoever waits looks again.
    pub(super) due: Time,
}

/// The line with which this epoch began.
#[derive(Debug, Clone, Default)]
struct Line {
    /// It has all pages that were ever stored to. Else those that were since the last one.
    is_all: bool,
    /// How many pages it has, of all stations.
    count: u64,
    /// Those that this station looks after.
    pages: PageSet,
    /// None of them comes before it.
    cursor: PageNumber,
    /// Pages that were copied because somebody here wanted to store to them.
    saved: VecDeque<Pages>,
}

impl CommonPages {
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
            loads: Streams::default(),
            stores: Streams::default(),
            crowds: FxHashMap::default(),
            epoch: 1,
            opened: PageSet::default(),
            ever: PageSet::default(),
            known: 0,
            line: Line::default(),
            due: Time(u64::MAX),
        }
    }

    pub(super) fn is_apart_from(&self, region: &Region) -> bool {
        self.regions.is_apart(region)
    }

    pub(super) fn add_region(&mut self, region: Region) {
        self.regions.add(region, |_, _| Access::None);
    }

    /// It is this late: whoever waits has looked again, or does so now.
    pub(super) fn wake(&mut self, now: Time) {
        if now >= self.due {
            self.due = Time(u64::MAX);
        }
    }

    fn mark(&self, page: PageNumber) -> Mark {
        Mark::of(self.table.page(page).load(Acquire))
    }

    /// Changes a mark, if it is still what it was.
    fn change(&self, page: PageNumber, from: Mark, to: Mark) -> bool {
        let word = self.table.page(page);
        word.compare_exchange(from.word(), to.word(), AcqRel, Relaxed)
            .is_ok()
    }

    /// Counts one more in this epoch.
    fn count(&self, what: Count) {
        count(&*self.table, self.epoch, what).fetch_add(1, AcqRel);
    }

    /// Whether the last line needs a page with this mark, and nobody has copied it.
    fn is_wanted(&self, mark: Mark) -> bool {
        match mark {
            _ if self.epoch == 1 => false,
            Mark::Stored(at) | Mark::Kept(at) if self.line.is_all => at < self.epoch,
            Mark::Stored(at) => at + 1 == self.epoch,
            _ => false,
        }
    }

    /// Whether all pages of the last line are copied, by whichever station.
    fn is_copied(&self) -> bool {
        count(&*self.table, self.epoch, Count::Copied).load(Acquire) >= self.line.count
    }
}

impl<V: View> Common<'_, V> {
    /// The program wants to load or store; returns whether it can now. Else it asks again, soon or when pages have come.
    pub(in crate::team) fn access(
        &mut self,
        page: PageNumber,
        wants: Access,
    ) -> Result<bool, Error> {
        let has = self.pages.regions.get(page).ok_or(Error::NoRegion(page))?;
        let is_ready = has >= wants
            || match wants {
                Access::Write => self.open_to_stores(page),
                Access::None | Access::Read => self.open_to_loads(page),
            };
        if !is_ready {
            self.pages.due = self.context.now + LOOK_AGAIN;
        }
        Ok(is_ready)
    }

    pub(in crate::team) fn access_run(
        &mut self,
        run: PageRun,
        wants: Access,
    ) -> Result<bool, Error> {
        let mut is_ready = true;
        for page in run.pages() {
            is_ready &= self.access(page, wants)?;
        }
        Ok(is_ready)
    }

    /// Opens a page to loads, and those around it that have memory.
    fn open_to_loads(&mut self, page: PageNumber) -> bool {
        match self.pages.mark(page) {
            Mark::Loading => return false,
            Mark::Untouched if self.context.cuts.goes_on => {
                self.load(page);
                return false;
            }
            // Zeros; if somebody was faster, he has them.
            Mark::Untouched => {
                self.pages.change(page, Mark::Untouched, Mark::Unchanged);
            }
            _ => {}
        }
        self.open_stored_around(page);
        let around = self.pages.regions.neighbours(page, AROUND);
        let is_there = |at: &PageNumber| {
            let is_closed = self.pages.regions.get(*at) == Some(Access::None);
            let has_memory = !matches!(self.pages.mark(*at), Mark::Untouched | Mark::Loading);
            is_closed && has_memory
        };
        let opened: Vec<PageNumber> = around.pages().filter(is_there).collect();
        self.open(opened, Access::Read);
        true
    }

    /// Opens a page to stores, and others that the program will most likely store to.
    fn open_to_stores(&mut self, page: PageNumber) -> bool {
        let Some(before) = self.begin_stores(page) else {
            return false;
        };
        let mut opened = vec![(page, before)];
        let ahead = self.stores_ahead(page).pages();
        for ahead in ahead.filter(|ahead| *ahead != page) {
            if self.is_ready_for_stores(ahead)
                && let Some(before) = self.begin_stores(ahead)
            {
                opened.push((ahead, before));
            }
        }
        opened.sort_unstable_by_key(|(page, _)| *page);
        let (new, known): (Vec<_>, Vec<_>) = opened
            .into_iter()
            .partition(|(_, before)| *before == Mark::Untouched);
        for run in PageRun::compact(new.into_iter().map(|(page, _)| page)) {
            set(&mut self.pages.regions, run, Access::Write);
            self.context.view.open_new(run, Access::Write);
        }
        self.open(known.into_iter().map(|(page, _)| page), Access::Write);
        self.open_stored_around(page);
        true
    }

    /// Opens those pages around this one to stores that others have stored to in this epoch. The next line has them anyway,
    /// and a program that reads what another worker has just made often changes it, too.
    fn open_stored_around(&mut self, page: PageNumber) {
        let pages = &mut *self.pages;
        let is_stored = |at: &PageNumber| {
            pages.mark(*at) == Mark::Stored(pages.epoch)
                && pages.regions.get(*at) != Some(Access::Write)
        };
        let around = pages.regions.neighbours(page, AROUND).pages();
        let stored: Vec<PageNumber> = around.filter(is_stored).collect();
        for page in &stored {
            pages.opened.insert(*page);
        }
        self.open(stored, Access::Write);
    }

    /// Where the program stores next, as far as one can tell: behind the page, if it walks through pages; or around it, if
    /// it has stored to many there.
    fn stores_ahead(&mut self, page: PageNumber) -> PageRun {
        let window = self.pages.stores.window(page, STORED_AHEAD_MAX);
        let walked = self.pages.regions.run(page, window, |_| true);
        self.pages.stores.asked(walked);
        let crowd = self.pages.crowds.entry(page.0 / CROWD_PAGES).or_default();
        *crowd += 1;
        let size = (*crowd / CROWDED).min(CROWD_PAGES);
        match size > walked.count {
            true => self
                .pages
                .regions
                .neighbours(page, size.next_power_of_two()),
            false => walked,
        }
    }

    /// Whether a page can be opened to stores at once, and is not.
    fn is_ready_for_stores(&self, page: PageNumber) -> bool {
        let is_closed = |has: Access| has < Access::Write;
        let is_there = match self.pages.mark(page) {
            Mark::Untouched => !self.context.cuts.goes_on,
            Mark::Loading | Mark::Copying(_) => false,
            _ => true,
        };
        is_there && self.pages.regions.get(page).is_some_and(is_closed)
    }

    fn open(&mut self, pages: impl IntoIterator<Item = PageNumber>, access: Access) {
        for run in PageRun::compact(pages) {
            set(&mut self.pages.regions, run, access);
            self.context.view.set_access(run, access);
        }
    }

    /// Makes a page one that the program may store to, once it is copied if the last line needs it. Returns what it was, or
    /// `None` if it has to wait for another station.
    fn begin_stores(&mut self, page: PageNumber) -> Option<Mark> {
        let stored = Mark::Stored(self.pages.epoch);
        loop {
            let before = self.pages.mark(page);
            match before {
                Mark::Loading | Mark::Copying(_) => return None,
                Mark::Untouched if self.context.cuts.goes_on => {
                    self.load(page);
                    return None;
                }
                _ if before == stored => {}
                _ if self.pages.is_wanted(before) => {
                    if !self
                        .pages
                        .change(page, before, Mark::Copying(self.pages.epoch))
                    {
                        continue;
                    }
                    if !canary::strikes(Canary::ForgetLineCopy) {
                        let copied = copies([page], &self.context.view);
                        self.pages.line.saved.extend(copied);
                    }
                    self.pages.count(Count::Copied);
                    self.pages.count(Count::Stored);
                    self.pages.table.page(page).store(stored.word(), Release);
                }
                _ if !self.pages.change(page, before, stored) => continue,
                _ => {
                    self.pages.count(Count::Stored);
                    if !before.was_stored() {
                        self.pages.count(Count::New);
                    }
                }
            }
            self.pages.opened.insert(page);
            return Some(before);
        }
    }

    /// Asks the recovery line for a page that nobody has touched, and for those behind it if the program walks through them.
    fn load(&mut self, first: PageNumber) {
        let most = self.pages.settings.read_ahead;
        let window = self.pages.loads.window(first, most);
        let run = self
            .pages
            .regions
            .run(first, window, |has| has == Access::None);
        let begin = |page: &PageNumber| self.pages.change(*page, Mark::Untouched, Mark::Loading);
        let count = run.pages().take_while(begin).count();
        if count > 0 {
            let run = PageRun::new(first, count as u32);
            self.pages.loads.asked(run);
            let parts = run.parts(SERVED_PAGES_MAX);
            self.context.out.extend(parts.map(Command::Load));
        }
    }

    /// Pages have come of the recovery line.
    pub(in crate::team) fn loaded(&mut self, pages: &Pages) {
        let is_loading = |page: &PageNumber| {
            self.pages.regions.get(*page).is_some() && self.pages.mark(*page) == Mark::Loading
        };
        let came: Vec<PageNumber> = pages.run.pages().filter(is_loading).collect();
        for run in PageRun::compact(came) {
            set(&mut self.pages.regions, run, Access::Read);
            self.context
                .view
                .bring(run, pages.bytes_of(run), Access::Read);
            for page in run.pages() {
                self.pages
                    .table
                    .page(page)
                    .store(Mark::Unchanged.word(), Release);
            }
        }
    }

    /// The barrier that has opened is a cut, of all pages or of those that have changed; returns how many of them this station looks
    /// after. No station stores before it has come here, and none comes here before the stores of all have ended.
    pub(in crate::team) fn cut(&mut self, is_all: bool) -> u64 {
        let pages = &mut *self.pages;
        let opened = std::mem::take(&mut pages.opened);
        pages.crowds.clear();
        pages.ever.extend(&opened);
        let may_load = |has: Access| has == Access::Read;
        for page in opened.iter() {
            set(&mut pages.regions, page.into(), Access::Read);
        }
        for run in pages.regions.with_gaps(opened.iter().collect(), may_load) {
            self.context.view.set_access(run, Access::Read);
        }
        let of_last = |what| count(&*pages.table, pages.epoch, what).load(Acquire);
        pages.known += of_last(Count::New);
        pages.line = Line {
            is_all,
            count: match is_all {
                true => pages.known,
                false => of_last(Count::Stored),
            },
            pages: match is_all {
                true => pages.ever.clone(),
                false => opened,
            },
            ..Line::default()
        };
        pages.epoch += 1;
        clear(&*pages.table, pages.epoch + 1);
        pages.line.pages.len()
    }

    /// The next pages of the last cut, `most` of them or a few more, and whether these are the last ones. There may be none now,
    /// and some later.
    pub(in crate::team) fn collect(&mut self, most: usize) -> (Vec<Pages>, bool) {
        let pages = &mut *self.pages;
        let mut parts = Vec::new();
        let mut left = most;
        while left > 0
            && let Some(saved) = pages.line.saved.pop_front()
        {
            left = left.saturating_sub(saved.run.count as usize);
            parts.push(saved);
        }
        let next = pages.line.pages.from(pages.line.cursor).take(left);
        let next: Vec<PageNumber> = next.collect();
        for page in &next {
            pages.line.pages.remove(*page);
            pages.line.cursor = *page;
        }
        let copying = Mark::Copying(pages.epoch);
        let begins = |page: &PageNumber| {
            let mark = pages.mark(*page);
            pages.is_wanted(mark) && pages.change(*page, mark, copying)
        };
        let mine: Vec<PageNumber> = next.into_iter().filter(begins).collect();
        parts.extend(copies(mine.iter().copied(), &self.context.view));
        for page in mine {
            pages.count(Count::Copied);
            let kept = Mark::Kept(pages.epoch).word();
            pages.table.page(page).store(kept, Release);
        }
        let is_mine_done = pages.line.saved.is_empty() && pages.line.pages.is_empty();
        (parts, is_mine_done && pages.is_copied())
    }
}

fn set(regions: &mut Regions<Access>, run: PageRun, access: Access) {
    for page in run.pages() {
        if let Some(has) = regions.get_mut(page) {
            *has = access;
        }
    }
}
