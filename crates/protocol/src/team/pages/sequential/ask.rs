//! What the program's loads and stores lead to: pages begin, are asked for, and opened to stores.

use plurix_wire::message::PageRun;
use plurix_wire::message::peer::{SERVED_PAGES_MAX, SequentialMessage, Want};
use plurix_wire::{PageNumber, RankSet};

use super::clusters::BLOCK;
use super::state::{Entry, State};
use super::{Access, Claim, Error, PageProtocol as _, Sequential, View};
use crate::team::Command;
use crate::team::pages::copies::runs_alike;
use crate::team::pages::streams::WALK_PAGES_MIN;
use crate::team::pages::trails::Miss;

/// Most pages that are asked for, or opened, ahead of a walk of stores: others may be at work in them.
const STORED_AHEAD_MAX: u32 = 64;

impl<V: View> Sequential<'_, V> {
    pub(in crate::team) fn access_run(
        &mut self,
        run: PageRun,
        wants: Access,
    ) -> Result<bool, Error> {
        let mut is_ready = true;
        for page in run.pages() {
            is_ready &= self.access(page, wants)?;
            if !is_ready && self.pages.asked >= u64::from(self.pages.settings.under_way) {
                return Ok(false);
            }
        }
        Ok(is_ready)
    }

    pub(in crate::team) fn prefetch(&mut self, run: PageRun) {
        let mut rest = run;
        while let Some(entry) = self.pages.regions.get(rest.first)
            && rest.count > 0
            && self.pages.asked < u64::from(self.pages.settings.under_way)
        {
            let room = u64::from(self.pages.settings.under_way) - self.pages.asked;
            let most = u64::from(rest.count).min(room) as u32;
            let asked = match is_wanting(entry, Access::Read) {
                true => self.ask_run(rest.first, most, Access::Read),
                false => 1,
            };
            rest = PageRun::new(
                PageNumber(rest.first.0.wrapping_add(asked)),
                rest.count - asked,
            );
        }
    }

    /// Makes pages that nobody has touched begin as they are in the heap: the one that the program wants, and more
    /// if it walks through them.
    pub(super) fn begin(&mut self, first: PageNumber, wants: Access) {
        let window = self
            .pages
            .misses
            .window(first, self.pages.settings.read_ahead);
        let most = window.max(self.pages.regions.unit(first).count);
        let is_untouched = |entry: Entry| entry.state == State::Untouched;
        let run = self.pages.regions.run(first, most, is_untouched);
        self.pages.misses.asked(run);
        if self.context.cuts.goes_on {
            self.pages.set_all(run.pages(), State::Loading);
            let parts = run.parts(SERVED_PAGES_MAX);
            self.context.out.extend(parts.map(Command::Load));
            return;
        }
        let state = match wants {
            Access::Write => State::Sole,
            Access::None | Access::Read => State::Shared,
        };
        if state == State::Sole {
            run.pages().for_each(|page| self.context.cuts.changes(page));
        }
        self.pages.set_all(run.pages(), state);
        self.context.view.bring(run, &[], state.access());
    }

    /// Asks for a page, for its unit, and for more if the program walks through pages.
    pub(super) fn ask(&mut self, page: PageNumber, wants: Access) {
        let wants = match wants {
            Access::Write => {
                self.pages.migration.stores(page);
                wants
            }
            _ if self.pages.migration.loads(page) => Access::Write,
            _ => wants,
        };
        let unit = self.pages.regions.unit(page);
        let first = match is_wanting(*self.pages.entry(unit.first), wants) {
            true => unit.first,
            false => page,
        };
        let ahead = self.pages.settings.read_ahead;
        let window = match wants {
            Access::Write => self.pages.stores.window(first, ahead.min(STORED_AHEAD_MAX)),
            Access::None | Access::Read => self.pages.misses.window(first, ahead),
        };
        self.ask_run(first, window.max(unit.count), wants);
        if is_wanting(*self.pages.entry(page), wants) {
            // The run ended before it, at a page that is here or seems to be another one's.
            self.ask_run(page, 1, wants);
        }
        // In its turn it has to take most of what others have used, and they need none of it before that is over.
        let is_dense = ahead > 1 && self.pages.clusters.is_dense(page);
        if self.context.turn.is_for_locks() || is_dense && wants == Access::Read {
            self.ask_neighbours(page, wants, |_| true);
        } else if is_dense || self.context.turn.goes_on() {
            // To store to what never was here would take from others what they alone use.
            self.ask_neighbours(page, wants, |entry| entry.was_here);
        }
        if wants == Access::Read {
            let miss = Miss {
                page,
                most: ahead,
                is_apart: window == 1,
            };
            let regions = &self.pages.regions;
            let is_elsewhere = |page| regions.get(page).is_some_and(|it| !it.state.is_owned());
            for next in self.pages.trail.follow(miss, is_elsewhere) {
                self.prefetch(next.into());
            }
        }
    }

    /// Asks for what is wanting around a page.
    fn ask_neighbours(&mut self, page: PageNumber, wants: Access, which: fn(Entry) -> bool) {
        let around = self.pages.regions.neighbours(page, BLOCK);
        let is_asked = |page: &PageNumber| {
            let entry = self.pages.regions.get(*page);
            entry.is_some_and(|entry| is_wanting(entry, wants) && which(entry))
        };
        let asked: Vec<PageNumber> = around.pages().filter(is_asked).collect();
        for run in PageRun::compact(asked) {
            self.ask_whole(run, wants);
        }
    }

    /// Asks for a run of pages that are wanting, whoever owns them.
    fn ask_whole(&mut self, run: PageRun, wants: Access) {
        let mut rest = run;
        while rest.count > 0 {
            let asked = self.ask_run(rest.first, rest.count, wants);
            let next = PageNumber(rest.first.0 + asked);
            rest = PageRun::new(next, rest.count - asked);
        }
    }

    /// Asks for up to `most` pages from `first` on, which is wanting; returns for how many.
    fn ask_run(&mut self, first: PageNumber, most: u32, wants: Access) -> u32 {
        let owner = self.pages.entry(first).owner;
        let run = self.pages.regions.run(first, most, |entry| {
            is_wanting(entry, wants) && entry.owner == owner
        });
        let stores = wants == Access::Write;
        for page in run.pages() {
            self.pages.entry(page).asked = wants;
            if stores {
                self.pages.claims.insert(page, Claim::default());
            }
        }
        self.pages.asked += u64::from(run.count);
        match stores {
            true => self.pages.stores.asked(run),
            false => self.pages.misses.asked(run),
        }
        let want = Want {
            interval: self.context.interval,
            asker: self.context.rank,
            run,
            stores,
        };
        self.context.tell(owner, SequentialMessage::Want(want));
        run.count
    }

    /// The program wants to store to a page that is owned here: copies elsewhere must go. Where there are none, the
    /// page is opened at once. If the program walks through pages, it is the same with those behind it; copies of them go
    /// only once it has come some way, for others may be reading them.
    pub(super) fn claim(&mut self, page: PageNumber) {
        let mut run = self.pages.regions.unit(page);
        let window = self.pages.stores.window(run.first, STORED_AHEAD_MAX);
        let is_next = |page: &PageNumber| {
            let entry = self.pages.regions.get(*page);
            let is_here = entry.is_some_and(|entry| entry.state.is_here());
            is_here && (window >= WALK_PAGES_MIN || !self.pages.copies.any(*page))
        };
        let behind = PageRun::new(run.first, window).pages();
        let behind = behind.skip(run.count as usize).take_while(is_next);
        run.count += behind.count() as u32;
        self.pages.stores.asked(run);
        let is_closed = |page: &PageNumber| {
            let entry = self.pages.regions.get(*page);
            entry.is_some_and(|it| it.state == State::Shared && it.asked == Access::None)
        };
        let closed: Vec<PageNumber> = run.pages().filter(is_closed).collect();
        let (copied, alone): (Vec<_>, Vec<_>) = closed
            .into_iter()
            .partition(|page| self.pages.copies.any(*page));
        self.open(alone);
        for run in PageRun::compact(copied) {
            self.claim_copied(run);
        }
    }

    /// The program waits to store to a page: what it waited to store to behind that one before is claimed with it.
    pub(super) fn claim_ahead(&mut self, page: PageNumber) {
        let miss = Miss {
            page,
            most: self.pages.settings.read_ahead.min(STORED_AHEAD_MAX),
            is_apart: false,
        };
        for next in self.pages.store_trail.follow(miss, |_| false) {
            let entry = self.pages.regions.get(next);
            match entry.filter(|entry| entry.asked == Access::None) {
                Some(entry) if entry.state == State::Shared => match self.pages.copies.any(next) {
                    true => self.claim_copied(next.into()),
                    false => self.open(vec![next]),
                },
                Some(entry) if is_wanting(entry, Access::Write) => {
                    self.ask_run(next, 1, Access::Write);
                }
                _ => {}
            }
        }
    }

    /// Copies of pages that are owned here must go before the program may store to them; in total store order it need not
    /// wait for that.
    fn claim_copied(&mut self, run: PageRun) {
        let is_early = self.pages.may_linger(run.first);
        let mut copies: Vec<(PageNumber, RankSet)> = Vec::new();
        for page in run.pages() {
            let of_page = self.pages.copies.take(page);
            self.pages
                .renewals
                .note_gone(page, of_page.clone(), self.context.interval);
            copies.push((page, of_page.clone()));
            if is_early {
                self.pages.unconfirmed += of_page.len();
                continue;
            }
            self.pages.entry(page).asked = Access::Write;
            self.pages.asked += 1;
            let claim = Claim {
                copies: Some(of_page),
                gone: RankSet::default(),
            };
            self.pages.claims.insert(page, claim);
        }
        for (run, of_each) in runs_alike(&copies) {
            self.have_dropped(run, of_each, self.context.rank);
        }
        if is_early {
            self.open(run.pages().collect());
        }
    }
}

/// Whether a page lacks what the program wants, and nobody was asked for it.
fn is_wanting(entry: Entry, wants: Access) -> bool {
    entry.asked == Access::None && !entry.state.is_owned() && entry.state.access() < wants
}
