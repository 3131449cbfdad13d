//! Page fault handling for sequential pages: initialization, requests to the owner, prefetching,
//! and upgrades to write access.

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{PageRequest, SequentialMessage};
use plurix_wire::{PageNumber, RankSet};

use super::state::{Entry, State};
use super::{Access, PageProtocol as _, PendingWrite, Sequential, View};
use crate::team::pages::group_by_value;
use crate::team::pages::prefetch::Miss;

impl<V: View> Sequential<'_, V> {
    /// Initializes an untouched page, with read-ahead for sequential access. Pages are loaded from
    /// the checkpoint if the team resumed from one, and are zero otherwise.
    pub(super) fn initialize(&mut self, first: PageNumber, access: Access) {
        let (pages, settings) = (&mut *self.pages, &self.context.settings);
        let window = pages.read_streams.read_window(first, settings);
        let max_pages = window.max(pages.regions.block(first).count);
        let is_untouched = |entry: Entry| entry.state == State::Untouched;
        let range = pages.regions.range_while(first, max_pages, is_untouched);
        pages.read_streams.record_request(range);
        if self.context.checkpoint.is_restored {
            pages.set_all(range.pages(), State::Loading);
            return self.context.load(range);
        }
        let mut state = State::Shared;
        if access == Access::Write {
            state = State::Exclusive;
            for page in range.pages() {
                self.context.checkpoint.mark_dirty(page);
            }
        }
        pages.set_all(range.pages(), state);
        self.context.view.install(range, &[], state.access());
    }

    /// Requests the block that contains `page`, and the pages that the prefetchers predict.
    pub(super) fn request_page(&mut self, page: PageNumber, mut access: Access) {
        let (pages, settings) = (&mut *self.pages, &self.context.settings);
        if access == Access::Write {
            pages.migratory.on_write_fault(page);
        } else if pages.migratory.on_read_fault(page, settings) {
            access = Access::Write;
        }
        let block = pages.regions.block(page);
        let first = match needs_request(*pages.entry(block.first), access) {
            true => block.first,
            false => page,
        };
        let ahead = settings.read_ahead;
        let window = match access {
            Access::Write => pages.write_streams.write_window(first, settings).min(ahead),
            Access::None | Access::Read => pages.read_streams.read_window(first, settings),
        };
        self.request_range(first, window.max(block.count), access);
        if needs_request(*self.pages.entry(page), access) {
            // The request above ended before `page`, at a page that is present or has a different
            // probable owner. Request `page` separately.
            self.request_range(page, 1, access);
        }
        // Request all neighboring pages during a hold window, because this station needs most of
        // the pages that the other stations used, and they do not need them until the window ends.
        let is_dense = ahead > 1 && self.record_miss(page);
        if self.context.hold_window.is_for_locks() || is_dense && access == Access::Read {
            self.request_neighbors(page, access, |_| true);
        } else if is_dense || self.context.hold_window.is_active {
            // Request only pages that this station has owned before. Other pages may be another
            // station's private data.
            self.request_neighbors(page, access, |entry| entry.was_owned);
        }
        if access == Access::Read {
            let miss = Miss {
                page,
                max_pages: ahead,
                is_isolated: window == 1,
            };
            let regions = &self.pages.regions;
            let is_remote = |page| regions.get(page).is_some_and(|it| !it.state.is_owned());
            let settings = &self.context.settings;
            for next in self.pages.read_predictor.predict(miss, settings, is_remote) {
                self.prefetch(next.into());
            }
        }
    }

    /// Records a miss, and returns whether its cluster has had enough misses to request the rest.
    fn record_miss(&mut self, page: PageNumber) -> bool {
        let cluster = page.0 / self.context.settings.cluster_pages;
        let misses = self.pages.cluster_misses.entry(cluster).or_default();
        *misses = misses.saturating_add(1);
        *misses > self.context.settings.cluster_miss_threshold
    }

    /// Requests the missing pages around `page` that pass `filter`.
    fn request_neighbors(&mut self, page: PageNumber, access: Access, filter: fn(Entry) -> bool) {
        let cluster_pages = self.context.settings.cluster_pages;
        let around = self.pages.regions.aligned_block(page, cluster_pages);
        let should_request = |entry| needs_request(entry, access) && filter(entry);
        let missing = self.pages.regions.select(around.pages(), should_request);
        for mut rest in PageRange::coalesce(missing) {
            // One request covers only pages with the same probable owner.
            while rest.count > 0 {
                let requested = self.request_range(rest.first, rest.count, access);
                rest = PageRange::new(PageNumber(rest.first.0 + requested), rest.count - requested);
            }
        }
    }

    /// Requests up to `max_pages` starting at the missing page `first`, and returns the number
    /// requested.
    pub(super) fn request_range(
        &mut self,
        first: PageNumber,
        max_pages: u32,
        access: Access,
    ) -> u32 {
        let owner = self.pages.entry(first).owner;
        let range = self.pages.regions.range_while(first, max_pages, |entry| {
            needs_request(entry, access) && entry.owner == owner
        });
        let is_write = access == Access::Write;
        for page in range.pages() {
            self.pages.entry(page).requested = access;
            if is_write {
                self.pages.pending_writes.insert(page, Default::default());
            }
        }
        self.pages.in_flight += u64::from(range.count);
        match is_write {
            true => self.pages.write_streams.record_request(range),
            false => self.pages.read_streams.record_request(range),
        }
        let request = SequentialMessage::Request(PageRequest {
            interval: self.context.interval,
            requester: self.context.rank,
            range,
            is_write,
        });
        self.context.send(owner, request);
        range.count
    }

    /// Upgrades an owned page to write access by invalidating its copies. Without copies it becomes
    /// writable immediately.
    ///
    /// A sequential write stream also upgrades the following pages. Their copies are invalidated
    /// only once the stream is established, because other stations may be reading them.
    pub(super) fn upgrade(&mut self, page: PageNumber) {
        let mut range = self.pages.regions.block(page);
        let settings = &self.context.settings;
        let window = self.pages.write_streams.write_window(range.first, settings);
        let is_established = window >= settings.min_write_stream_pages;
        let is_next = |page: &PageNumber| {
            let entry = self.pages.regions.get(*page);
            let is_here = entry.is_some_and(|entry| entry.state.is_resident());
            is_here && (is_established || !self.pages.copysets.has_copies(*page))
        };
        let following = PageRange::new(range.first, window).pages();
        let following = following.skip(range.count as usize).take_while(is_next);
        range.count += following.count() as u32;
        self.pages.write_streams.record_request(range);
        let is_read_only = |it: Entry| it.state == State::Shared && it.requested == Access::None;
        let read_only = self.pages.regions.select(range.pages(), is_read_only);
        let has_copies = |page: &PageNumber| self.pages.copysets.has_copies(*page);
        let (shared, unshared): (Vec<_>, Vec<_>) = read_only.into_iter().partition(has_copies);
        self.make_writable(unshared);
        for range in PageRange::coalesce(shared) {
            self.invalidate_copies(range);
        }
    }

    /// On a blocking write fault, also requests write access to the pages that followed `page` last
    /// time.
    pub(super) fn prefetch_for_write(&mut self, page: PageNumber) {
        let settings = &self.context.settings;
        let miss = Miss {
            page,
            max_pages: settings.read_ahead.min(settings.max_write_ahead),
            is_isolated: false,
        };
        let predictor = &mut self.pages.write_predictor;
        for next in predictor.predict(miss, settings, |_| false) {
            let entry = self.pages.regions.get(next);
            match entry.filter(|entry| entry.requested == Access::None) {
                Some(entry) if entry.state == State::Shared => {
                    match self.pages.copysets.has_copies(next) {
                        true => self.invalidate_copies(next.into()),
                        false => self.make_writable(vec![next]),
                    }
                }
                Some(entry) if needs_request(entry, Access::Write) => {
                    self.request_range(next, 1, Access::Write);
                }
                _ => {}
            }
        }
    }

    /// Invalidates the copies of owned pages before a write.
    fn invalidate_copies(&mut self, range: PageRange) {
        let mut copysets: Vec<(PageNumber, RankSet)> = Vec::new();
        for page in range.pages() {
            let copyset = self.pages.copysets.take(page);
            let pushes = &mut self.pages.pushes;
            pushes.on_invalidated(page, copyset.clone(), self.context.interval);
            copysets.push((page, copyset.clone()));
            self.pages.entry(page).requested = Access::Write;
            self.pages.in_flight += 1;
            let pending = PendingWrite {
                copyset: Some(copyset),
                acked: RankSet::default(),
            };
            self.pages.pending_writes.insert(page, pending);
        }
        for (range, ranks) in group_by_value(&copysets) {
            self.send_invalidations(range, ranks, self.context.rank);
        }
    }
}

/// Returns whether a remote page lacks `access` and has no outstanding request.
pub(super) fn needs_request(entry: Entry, access: Access) -> bool {
    entry.requested == Access::None && !entry.state.is_owned() && entry.state.access() < access
}
