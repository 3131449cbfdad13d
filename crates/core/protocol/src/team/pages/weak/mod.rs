//! Weak consistency, implemented as home-based release consistency (HLRC). A write before a release
//! is visible after the following acquire.
//!
//! ```text
//!   fault ───► request ── fetch ─────────► home: write-protects, copies, updates the copyset
//!              install ◄─ pages ──────────
//!   release ─► diffs against twins ──────► home: applies them
//!              write notices ────────────► coordinator
//!   acquire ─► invalidates stale copies ◄─ write notices
//!              awaits subscribed pages ◄── home: pushes them when the barrier has opened
//! ```
//!
//! The protocol follows Mome (Jégou, "Implementation of page management in Mome", CCGRID 2003) and
//! Munin's multiple-writer protocol (Carter, Bennett, Zwaenepoel, SOSP 1991). Each page has a home,
//! which applies remote diffs at byte granularity. Two stations can therefore write different bytes
//! of a page between two barriers, and both writes survive. A page without remote copies has no
//! overhead: its home reads and writes it without faults.
//!
//! **Invariants**
//! 1. A page that its home writes without tracking (`Exclusive` in `state.rs`) has no remote
//!    copies, except those that are invalidated before any worker of their station runs again.
//! 2. From a barrier's release until the next arrival, every copy contains all writes made before
//!    that barrier.
//! 3. A home that serves a fetch of interval `n` has applied all diffs of earlier intervals.
//! 4. A lock grant carries a write notice for every page that was written under the lock, or
//!    earlier by one of its holders, since the receiver's previous write notices.

mod fault;
mod home_migration;
mod serve;
mod state;
mod twin_diff;
mod update_push;
mod validate;
mod write_notices;

use std::collections::VecDeque;

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Arrive, Pages, Release, ToPeer, WeakArrival, WeakMessage};
use plurix_wire::{PageNumber, Rank};

use super::super::{Context, Error, NoDebug};
use super::copyset::Copysets;
use super::prefetch::{SequentialPrefetcher, StridePrefetcher};
use super::{Access, Bound, Consistency, PageProtocol, ProtocolState, Region, Sharing, View};
use crate::page_set::PageSet;
use state::{Entry, State, WeakRegions};
use twin_diff::{FlushState, HomeAccess};
use update_push::Pushes;
pub(in crate::team) use write_notices::combine_arrivals;

/// The weak consistency protocol: its state, borrowed together with the station's context.
type Weak<'a, V> = Bound<'a, WeakPages, V>;

/// A station's state for weak pages.
#[derive(Debug, Clone, Default)]
pub(super) struct WeakPages {
    regions: WeakRegions,
    copysets: Copysets,
    /// Predicts non-sequential misses.
    predictor: NoDebug<StridePrefetcher>,
    read_streams: NoDebug<SequentialPrefetcher>,
    write_streams: NoDebug<SequentialPrefetcher>,
    flush: FlushState,
    pushes: Pushes,
    /// Number of pages whose home or contents have been requested and have not arrived.
    in_flight: u64,
    /// Ranges to prefetch once fewer requests are in flight.
    prefetch_queue: VecDeque<PageRange>,
    /// Remote fetches of pages whose home assignment has not arrived yet, or that are being loaded
    /// from the checkpoint.
    deferred_fetches: Vec<(Rank, PageRange)>,
}

impl ProtocolState for WeakPages {
    fn new<V>(context: &Context<V>) -> Self {
        Self {
            regions: WeakRegions::new(context.rank, context.size),
            flush: FlushState::new(context.size),
            ..Self::default()
        }
    }

    /// Queued prefetches count as deferred work, because any page reply may let them proceed.
    fn has_deferred_work(&self) -> bool {
        !self.prefetch_queue.is_empty()
    }

    fn resident_pages(&self) -> PageSet {
        (self.regions).checkpoint_shard(None, |entry| entry.state.is_resident())
    }

    fn sharing(&self, page: PageNumber) -> Option<Sharing> {
        let entry = self.regions.get(page)?;
        entry.state.is_home().then(|| Sharing {
            is_exclusive: entry.state == State::Exclusive,
            copyset: self.copysets.get(page),
        })
    }
}

impl WeakPages {
    /// Returns the entry of a page that a message from `from` refers to.
    fn entry(&self, from: Rank, page: PageNumber) -> Result<Entry, Error> {
        let entry = self.regions.get(page);
        entry.ok_or(Error::Violation(from, "page outside all weak regions"))
    }
}

impl<V: View> PageProtocol for Weak<'_, V> {
    fn claims(&self, model: Consistency) -> bool {
        model == Consistency::Weak
    }

    fn add_region(&mut self, region: Region) -> bool {
        let own_rank = self.context.rank;
        let new_entry = |home, _| Entry::new(home, own_rank);
        self.pages.regions.add(region, new_entry);
        true
    }

    fn is_valid(&self, message: &ToPeer) -> bool {
        self.pages.is_valid(message)
    }

    fn access(&mut self, page: PageNumber, access: Access) -> Result<bool, Error> {
        let entry = self.pages.regions.get(page).ok_or(Error::NoRegion(page))?;
        match entry.state {
            State::Invalid => {
                self.request_block(page);
                // If this station is the page's manager, the request has just made it the home, so
                // the access can proceed without a reply.
                match self.pages.regions.has_state(page, State::Untouched) {
                    true => self.access(page, access),
                    false => Ok(false),
                }
            }
            State::Requested | State::RequestedStale | State::Loading => Ok(false),
            State::Untouched => {
                self.initialize(page);
                self.access(page, access)
            }
            State::Clean | State::Shared if access == Access::Write => {
                self.make_writable(page, entry.state);
                Ok(true)
            }
            State::Clean | State::Dirty | State::Exclusive | State::Shared | State::Written => {
                Ok(true)
            }
        }
    }

    fn access_range(&mut self, range: PageRange, access: Access) -> Result<bool, Error> {
        let remaining = self.request_missing(range);
        let mut is_ready = remaining.count == 0;
        for page in range.pages().take((range.count - remaining.count) as usize) {
            is_ready &= self.access(page, access)?;
        }
        Ok(is_ready)
    }

    fn prefetch(&mut self, range: PageRange) {
        if self.pages.prefetch_queue.len() < self.context.settings.max_queued_prefetches {
            self.pages.prefetch_queue.push_back(range);
            self.issue_prefetches();
        }
    }

    fn flush_range(&mut self, range: PageRange) {
        self.flush(HomeAccess::ReadOnly, |page| range.contains(page));
    }

    fn handle(&mut self, from: Rank, message: &ToPeer) -> Result<(), Error> {
        let ToPeer::Weak(message) = message else {
            return Ok(());
        };
        match *message {
            WeakMessage::Claim { range, .. } => self.on_claim(from, range),
            WeakMessage::Claimed(ref homes) => self.on_homes_assigned(from, homes),
            WeakMessage::Fetch {
                range,
                subscription,
                ..
            } => {
                self.pages.pushes.subscribe(from, range, subscription);
                self.on_fetch(from, range)
            }
            WeakMessage::Pages { ref pages, .. } => self.on_pages(from, pages),
            WeakMessage::Diffs(ref diffs) => self.on_diffs(from, diffs),
            WeakMessage::DiffAck(count) => self.pages.flush.on_diffs_acked(from, count),
        }
    }

    fn on_pages_loaded(&mut self, pages: &Pages) -> Result<(), Error> {
        let regions = &mut self.pages.regions;
        let arrived = regions.transition(pages.range.pages(), State::Loading, State::Shared);
        for range in PageRange::coalesce(arrived) {
            self.install_loaded(range, pages);
        }
        self.serve_deferred()
    }

    fn quiesce(&mut self) -> bool {
        self.pages.prefetch_queue.clear();
        self.pages.in_flight == 0
    }

    fn begin_checkpoint(&mut self, dirty: Option<&PageSet>) -> u64 {
        let regions = &mut self.pages.regions;
        let shard = regions.checkpoint_shard(dirty, |entry| entry.state.is_resident());
        let exclusive = regions.transition(shard.iter(), State::Exclusive, State::Shared);
        let is_read_only = |entry: Entry| matches!(entry.state, State::Shared | State::Clean);
        for range in regions.coalesce(exclusive, &self.context.settings, is_read_only) {
            self.context.view.set_access(range, Access::Read);
        }
        self.context.checkpoint.add_to_shard(&shard)
    }

    fn rewrite(&mut self, range: PageRange) {
        let regions = &self.pages.regions;
        for page in regions.select(range.pages(), |entry| entry.state.is_resident()) {
            self.context.checkpoint.mark_dirty(page);
        }
    }

    fn has_unloaded_pages(&self) -> bool {
        let is_unloaded = |(page, entry): (PageNumber, Entry)| match entry.home() {
            Some(_) => entry.state.is_home() && !entry.state.is_resident(),
            None => self.pages.regions.manager(page) == Some(self.pages.regions.rank),
        };
        self.pages.regions.entries().any(is_unloaded)
    }

    fn release(&mut self) {
        self.flush(HomeAccess::ReadOnly, |_| true);
    }

    fn is_released(&self) -> bool {
        self.pages.flush.is_applied()
    }

    fn take_write_notices(&mut self) -> Vec<PageRange> {
        PageRange::coalesce(self.pages.flush.take_write_notices())
    }

    fn acquire(&mut self, written: &[PageRange]) {
        for range in written {
            self.context.statistics.count_invalidations(*range);
        }
        self.invalidate(written);
    }

    fn refresh_range(&mut self, range: PageRange) {
        self.invalidate(&[range]);
    }

    fn arrive(&mut self, arrival: &mut Arrive) {
        self.flush(HomeAccess::Writable, |_| true);
        let written = self.pages.flush.take_write_notices();
        let wants_home = |page: &PageNumber| {
            self.context.settings.migrate_homes
                && self.pages.regions.has_state(*page, State::Clean)
                && self.pages.flush.sole_writer.contains(page)
        };
        arrival.weak = WeakArrival {
            migration_requests: PageRange::coalesce(written.iter().copied().filter(wants_home)),
            write_notices: PageRange::coalesce(written),
            diffs: self.pages.flush.unacknowledged(self.context.rank),
        };
    }

    fn can_pass(&self, release: &Release) -> bool {
        (self.pages.flush).has_received(self.context.rank, &release.weak.diffs)
    }

    fn pass(&mut self, release: &Release) -> Result<(), Error> {
        self.apply_barrier_notices(&release.weak.write_notices);
        self.migrate_homes(&release.weak.migrations)
    }

    fn begin_interval(&mut self, release: &Release) -> Result<(), Error> {
        self.push(&release.weak.write_notices)
    }
}
