//! Page fault handling for weak pages: home lookup, fetching, prefetching, and enabling writes.

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Home, Pages, WeakMessage};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{PageNumber, Rank};

use super::state::{Entry, State};
use super::{Access, Error, PageProtocol as _, View, Weak};
use crate::team::ensure;
use crate::team::pages::{group_by_value, prefetch::Miss};

impl<V: View> Weak<'_, V> {
    /// Requests queued prefetches until the in-flight limit is reached.
    pub(super) fn issue_prefetches(&mut self) {
        while let Some(range) = self.pages.prefetch_queue.pop_front() {
            let remaining = self.request_missing(range);
            if remaining.count > 0 {
                return self.pages.prefetch_queue.push_front(remaining);
            }
        }
    }

    /// Requests the missing pages of `range` until the in-flight limit is reached, and returns the
    /// rest of the range.
    pub(super) fn request_missing(&mut self, range: PageRange) -> PageRange {
        let (mut first, mut count) = (range.first, range.count);
        let limit = u64::from(self.context.settings.max_in_flight);
        while count > 0 && self.pages.in_flight < limit {
            let capacity = u64::from(count).min(limit - self.pages.in_flight) as u32;
            let requested = match self.pages.regions.has_state(first, State::Invalid) {
                true => self.request_range(first, capacity),
                false => 1,
            };
            first.0 = first.0.wrapping_add(requested);
            count -= requested;
        }
        PageRange::new(first, count)
    }

    /// Requests the block that contains the invalid `page`, and the pages that the prefetchers
    /// predict.
    pub(super) fn request_block(&mut self, page: PageNumber) {
        let block = self.pages.regions.block(page);
        let first = match self.pages.regions.has_state(block.first, State::Invalid) {
            true => block.first,
            false => page,
        };
        let settings = &self.context.settings;
        let window = self.pages.read_streams.read_window(first, settings);
        self.request_range(first, window.max(block.count));
        if self.pages.regions.has_state(page, State::Invalid) {
            // The request above ended before `page`, at a page that is present or has a different
            // home. Request `page` separately.
            self.request_range(page, 1);
        }
        let miss = Miss {
            page,
            max_pages: self.context.settings.read_ahead,
            is_isolated: window == 1,
        };
        // The first station to request a page becomes its home. Follow strides only through pages
        // that already have a remote home, so that prefetching does not make this station the home
        // of other stations' data.
        let (regions, own_rank) = (&self.pages.regions, self.context.rank);
        let is_remote = |page| {
            let home = regions.get(page).and_then(Entry::home);
            home.is_some_and(|home| home != own_rank)
        };
        let settings = &self.context.settings;
        for next in self.pages.predictor.predict(miss, settings, is_remote) {
            self.prefetch(next.into());
        }
    }

    /// Requests up to `limit` pages starting at the invalid page `first`, and returns the number
    /// requested.
    fn request_range(&mut self, first: PageNumber, limit: u32) -> u32 {
        let home = self.pages.regions.get(first).and_then(Entry::home);
        let range = self.pages.regions.range_while(first, limit, |entry| {
            entry.state == State::Invalid && entry.home() == home
        });
        self.pages.regions.set_all(range.pages(), State::Requested);
        self.pages.in_flight += u64::from(range.count);
        self.pages.read_streams.record_request(range);
        match (home, self.pages.regions.manager(first)) {
            (Some(home), _) => self.fetch_from(home, range),
            (None, Some(manager)) if manager == self.context.rank => {
                let homes = self.assign_homes(manager, range);
                self.record_homes(&homes);
            }
            (None, Some(manager)) => {
                let interval = self.context.interval;
                self.context
                    .send(manager, WeakMessage::Claim { interval, range });
            }
            (None, None) => {}
        }
        range.count
    }

    /// Handles the reply in which the pages' manager names their homes. Pages whose home is this
    /// station become `Untouched`, and the others are fetched from their homes.
    pub(super) fn on_homes_assigned(&mut self, from: Rank, homes: &[Home]) -> Result<(), Error> {
        for page in homes.iter().flat_map(|home| home.range.pages()) {
            let state = self.pages.entry(from, page)?.state;
            let is_requested = matches!(state, State::Requested | State::RequestedStale);
            ensure(is_requested, from, "unrequested home assignment")?;
        }
        self.record_homes(homes);
        self.issue_prefetches();
        self.serve_deferred()
    }

    fn record_homes(&mut self, homes: &[Home]) {
        for Home { range, rank } in homes.iter().copied() {
            for page in range.pages() {
                if let Some(entry) = self.pages.regions.get_mut(page) {
                    entry.set_home(rank);
                    if rank == self.context.rank {
                        entry.state = State::Untouched;
                        self.pages.in_flight -= 1;
                    }
                }
            }
            if rank != self.context.rank {
                self.fetch_from(rank, range);
            }
        }
    }

    /// Handles fetched or pushed pages from their home.
    pub(super) fn on_pages(&mut self, from: Rank, pages: &Pages) -> Result<(), Error> {
        let mut arrived = Vec::new();
        for page in pages.range.pages() {
            let entry = self.pages.entry(from, page)?;
            let is_home = entry.home() == Some(from);
            ensure(is_home, from, "page sent by a station that is not its home")?;
            match entry.state {
                State::Requested => arrived.push(page),
                State::RequestedStale => self.pages.regions.set(page, State::Invalid),
                _ => return Err(Error::Violation(from, "unrequested page")),
            }
        }
        self.pages.in_flight -= u64::from(pages.range.count);
        self.context.statistics.fetched += u64::from(pages.range.count);
        for range in PageRange::coalesce(arrived) {
            self.pages.regions.set_all(range.pages(), State::Clean);
            self.context.install(range, pages);
        }
        self.issue_prefetches();
        Ok(())
    }

    /// Initializes untouched home pages, with read-ahead for sequential access. They are loaded
    /// from the checkpoint if the team resumed from one, and are zero otherwise.
    pub(super) fn initialize(&mut self, first: PageNumber) {
        let settings = &self.context.settings;
        let window = self.pages.read_streams.read_window(first, settings);
        let limit = window.max(self.pages.regions.block(first).count);
        let is_untouched = |entry: Entry| entry.state == State::Untouched;
        let range = self.pages.regions.range_while(first, limit, is_untouched);
        self.pages.read_streams.record_request(range);
        if self.context.checkpoint.is_restored {
            self.pages.regions.set_all(range.pages(), State::Loading);
            return self.context.load(range);
        }
        let is_shared = |page: &PageNumber| self.pages.copysets.has_copies(*page);
        let (shared, exclusive): (Vec<_>, Vec<_>) = range.pages().partition(is_shared);
        exclusive
            .iter()
            .for_each(|page| self.context.checkpoint.mark_dirty(*page));
        for (pages, state, access) in [
            (shared, State::Shared, Access::Read),
            (exclusive, State::Exclusive, Access::Write),
        ] {
            for range in PageRange::coalesce(pages) {
                self.pages.regions.set_all(range.pages(), state);
                self.context.view.install(range, &[], access);
            }
        }
    }

    /// Installs the `Shared` home pages in `range`, which have been loaded from the checkpoint as a
    /// part of `pages`.
    ///
    /// If a write stream is about to reach them, they become writable immediately, because removing
    /// write protection costs half as much as installing a page. The last few stay read-only, so
    /// that the stream continues only if the program still writes.
    pub(super) fn install_loaded(&mut self, range: PageRange, pages: &Pages) {
        let settings = &self.context.settings;
        let window = self.pages.write_streams.write_window(range.first, settings);
        let candidates = match window >= settings.min_write_stream_pages {
            true => range.count.saturating_sub(settings.min_write_stream_pages),
            false => 0,
        };
        let candidates = PageRange::new(range.first, candidates).pages();
        let private = candidates.take_while(|page| !self.pages.copysets.has_copies(*page));
        let writable = PageRange::new(range.first, private.count() as u32);
        if writable.count > 0 {
            for page in writable.pages() {
                self.context.checkpoint.mark_dirty(page);
                self.pages.regions.set(page, State::Exclusive);
            }
            self.pages.write_streams.record_request(writable);
            let bytes = pages.bytes_of(writable);
            self.context.view.install(writable, bytes, Access::Write);
        }
        if let Some(read_only) = PageRange::between(writable.end(), range.end()) {
            self.context.install(read_only, pages);
        }
    }

    /// Makes `page` writable, along with the pages of its block that are in the same state. For
    /// home pages, a sequential write stream also unprotects the following pages.
    pub(super) fn make_writable(&mut self, page: PageNumber, state: State) {
        let mut range = self.pages.regions.block(page);
        if state == State::Shared {
            range = self.extend_write_range(range);
        }
        let regions = &self.pages.regions;
        let unprotected = regions.select(range.pages(), |entry| entry.state == state);
        if state == State::Shared {
            let view = &self.context.view;
            self.context.checkpoint.before_write(&unprotected, view);
        }
        for &page in &unprotected {
            let next = match state {
                State::Clean => {
                    if mutant::triggers(Mutant::LateTwin) {
                        self.context.view.set_access(page.into(), Access::Write);
                    }
                    self.context.view.create_twin(page);
                    State::Dirty
                }
                _ if self.pages.copysets.has_copies(page) => State::Written,
                _ => State::Exclusive,
            };
            if next != State::Exclusive {
                self.pages.flush.unflushed.push(page);
            }
            self.pages.regions.set(page, next);
        }
        let is_writable = |entry: Entry| matches!(entry.state, State::Exclusive | State::Written);
        let (regions, settings) = (&self.pages.regions, &self.context.settings);
        for range in regions.coalesce(unprotected, settings, is_writable) {
            self.context.view.set_access(range, Access::Write);
        }
    }

    /// Extends `block` by the following home pages that a sequential write stream will reach. Pages
    /// with remote copies are included only once the stream is established, because they cause
    /// write notices.
    fn extend_write_range(&mut self, block: PageRange) -> PageRange {
        let settings = &self.context.settings;
        let window = self.pages.write_streams.write_window(block.first, settings);
        let is_established = window >= settings.min_write_stream_pages;
        let following = PageRange::new(block.first, window).pages();
        let is_next = |page: &PageNumber| {
            self.pages.regions.has_state(*page, State::Exclusive)
                || self.pages.regions.has_state(*page, State::Shared)
                    && (is_established || !self.pages.copysets.has_copies(*page))
        };
        let following = following.skip(block.count as usize).take_while(is_next);
        let mut range = PageRange::new(block.first, block.count + following.count() as u32);
        // Extend the range over the `Exclusive` pages that follow. They are already writable, so
        // the write stream's next fault comes after them.
        let end = range.first.0.saturating_add(range.count);
        let candidates = (end..end.saturating_add(settings.max_write_ahead)).map(PageNumber);
        let is_exclusive =
            |page: &PageNumber| self.pages.regions.has_state(*page, State::Exclusive);
        range.count += candidates.take_while(is_exclusive).count() as u32;
        self.pages.write_streams.record_request(range);
        range
    }

    fn fetch_from(&mut self, home: Rank, range: PageRange) {
        let interval = self.context.interval;
        let (pushes, settings) = (&mut self.pages.pushes, &self.context.settings);
        let subscribe = |page| (page, pushes.on_local_fetch(page, interval, settings));
        let subscriptions: Vec<_> = range.pages().map(subscribe).collect();
        for (range, &subscription) in group_by_value(&subscriptions) {
            let fetch = WeakMessage::Fetch {
                interval,
                range,
                subscription,
            };
            self.context.send(home, fetch);
        }
    }
}
