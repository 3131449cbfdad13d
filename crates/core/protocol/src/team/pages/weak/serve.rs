//! Serves remote requests for weak pages: home assignment as a manager, and fetches and diffs as a
//! home.

use bytes::Bytes;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{DiffBatch, Home, Pages, WeakMessage};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{PageNumber, Rank};

use super::state::{self, Entry, State};
use super::{Access, Error, View, Weak};
use crate::team::{MAX_EARLY_MESSAGES, ensure};

impl<V: View> Weak<'_, V> {
    /// Makes the requester the home of those pages in `range` that have none, and replies with all
    /// homes.
    pub(super) fn on_claim(&mut self, from: Rank, range: PageRange) -> Result<(), Error> {
        let is_managed = |page| self.pages.regions.manager(page) == Some(self.context.rank);
        let is_manager = range.pages().all(is_managed);
        ensure(is_manager, from, "home request sent to the wrong manager")?;
        let homes = self.assign_homes(from, range);
        self.context.send(from, WeakMessage::Claimed(homes));
        Ok(())
    }

    pub(super) fn assign_homes(&mut self, to: Rank, range: PageRange) -> Vec<Home> {
        let homes = range.pages().map(|page| {
            let entry = self.pages.regions.get_mut(page);
            let entry = entry.expect("this station manages the page");
            let rank = entry.home().unwrap_or(to);
            entry.set_home(rank);
            (page, rank)
        });
        state::compact_homes(&homes.collect::<Vec<_>>())
    }

    /// Serves a fetch of home pages, or defers it until they are available.
    pub(super) fn on_fetch(&mut self, from: Rank, range: PageRange) -> Result<(), Error> {
        // Defer the fetch while this station's own home request is pending, because the requester
        // may learn from the manager that this station is the home before this station does.
        let is_home_known = |page| {
            let entry = self.pages.regions.get(page);
            entry.is_none_or(|e| e.home().is_some() || e.state == State::Invalid)
        };
        if range.pages().all(is_home_known) && !self.is_loading(range) {
            return self.serve(from, range);
        }
        self.pages.deferred_fetches.push((from, range));
        let has_room = self.pages.deferred_fetches.len() <= MAX_EARLY_MESSAGES;
        ensure(has_room, from, "too many outstanding fetches")
    }

    /// Starts loading the untouched pages of `range` from the checkpoint, and returns whether any
    /// page of it is still loading.
    fn is_loading(&mut self, range: PageRange) -> bool {
        let regions = &mut self.pages.regions;
        if self.context.checkpoint.is_restored {
            let untouched = regions.transition(range.pages(), State::Untouched, State::Loading);
            for range in PageRange::coalesce(untouched) {
                self.context.load(range);
            }
        }
        let is_loading = |page| regions.has_state(page, State::Loading);
        range.pages().any(is_loading)
    }

    /// Retries the fetches that were waiting for a home assignment or for checkpoint pages.
    pub(super) fn serve_deferred(&mut self) -> Result<(), Error> {
        for (from, range) in std::mem::take(&mut self.pages.deferred_fetches) {
            self.on_fetch(from, range)?;
        }
        Ok(())
    }

    pub(super) fn serve(&mut self, from: Rank, range: PageRange) -> Result<(), Error> {
        for page in range.pages() {
            let is_home = self.pages.entry(from, page)?.state.is_home();
            let violation = "fetch sent to a station that is not the home";
            ensure(is_home, from, violation)?;
        }
        // Write-protect the pages before copying them, so that later stores cause write notices.
        let regions = &mut self.pages.regions;
        let exclusive = regions.transition(range.pages(), State::Exclusive, State::Shared);
        self.context.view.set_access_each(exclusive, Access::Read);
        let (mut page, mut remaining) = (range.first, range.count);
        while remaining > 0 {
            let untouched = self.pages.regions.has_state(page, State::Untouched);
            let is_same_kind = |entry: Entry| (entry.state == State::Untouched) == untouched;
            let limit = remaining.min(self.context.settings.pages_per_reply);
            let range = self.pages.regions.range_while(page, limit, is_same_kind);
            for page in range.pages() {
                if !mutant::triggers(Mutant::ForgetReader) {
                    self.pages.copysets.add(page, from);
                }
            }
            let bytes = match untouched {
                true => Bytes::new(),
                false => self.context.view.export(range),
            };
            let pages = WeakMessage::Pages {
                interval: self.context.interval,
                pages: Pages { range, bytes },
            };
            self.context.send(from, pages);
            remaining -= range.count;
            page = PageNumber(page.0.wrapping_add(range.count));
        }
        Ok(())
    }

    /// Applies remote diffs to home pages and acknowledges them.
    pub(super) fn on_diffs(&mut self, from: Rank, batch: &DiffBatch) -> Result<(), Error> {
        for diff in batch.diffs.pages() {
            let page = diff.page();
            let (state, view) = (self.pages.entry(from, page)?.state, &mut self.context.view);
            if state == State::Untouched && !self.context.checkpoint.is_restored {
                view.install(page.into(), &[], Access::Read);
                self.pages.regions.set(page, State::Shared);
            } else {
                let violation = "diff sent to a station that is not the home";
                ensure(state.is_resident(), from, violation)?;
            }
            self.context.checkpoint.before_write(&[page], view);
            if !mutant::triggers(Mutant::LoseDiff) {
                view.apply(&diff);
            }
        }
        let count = self.pages.flush.on_diffs_received(from);
        self.context.send(from, WeakMessage::DiffAck(count));
        Ok(())
    }
}
