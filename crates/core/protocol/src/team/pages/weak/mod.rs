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
use plurix_wire::message::peer::{
    FromCoordinator, Pages, ToCoordinator, ToPeer, WeakArrival, WeakMessage, WeakRelease,
};
use plurix_wire::{PageNumber, Rank};

use super::super::{Context, Error};
use super::copyset::Copysets;
use super::prefetch::{MarkovPrefetcher, SequentialPrefetcher};
use super::stat_counter::StatCounter;
use super::{Access, PageProtocol, Region, ReleaseProtocol, Settings, Sharing, View};
use crate::page_set::PageSet;
use state::{Entry, State, WeakRegions};
use twin_diff::{FlushState, HomeAccess};
use update_push::Pushes;
pub(in crate::team) use write_notices::WriteNotices;

/// The weak consistency protocol: its state, borrowed together with the station's context.
pub(in crate::team) struct Weak<'a, V> {
    pub(in crate::team) pages: &'a mut WeakPages,
    pub(in crate::team) context: &'a mut Context<V>,
}

/// A station's state for weak pages.
#[derive(Debug, Clone, Default)]
pub(in crate::team) struct WeakPages {
    settings: Settings,
    regions: WeakRegions,
    copysets: Copysets,
    /// Predicts non-sequential misses.
    predictor: MarkovPrefetcher,
    read_streams: SequentialPrefetcher,
    write_streams: SequentialPrefetcher,
    flush: FlushState,
    pushes: Pushes,
    /// Number of pages whose home or contents have been requested and have not arrived.
    in_flight: u64,
    /// Ranges to prefetch once fewer requests are in flight.
    prefetch_queue: VecDeque<PageRange>,
    /// Remote fetches of pages whose home assignment has not arrived yet, or that are being loaded
    /// from the checkpoint.
    deferred_fetches: Vec<(Rank, PageRange)>,
    /// Number of pages received from other stations.
    pub(super) fetched: StatCounter,
}

impl WeakPages {
    pub(in crate::team) fn new(rank: Rank, size: u16, settings: Settings) -> Self {
        Self {
            settings,
            regions: WeakRegions::new(rank, size),
            flush: FlushState::new(size),
            ..Self::default()
        }
    }

    pub(in crate::team) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns whether the next reply will trigger further prefetch requests.
    pub(in crate::team) fn has_queued_prefetches(&self) -> bool {
        !self.prefetch_queue.is_empty()
    }

    /// Returns, for each region, the number of pages for which write notices were received.
    pub(super) fn invalidation_counts(&self) -> impl Iterator<Item = (PageRange, u64)> {
        self.regions.invalidation_counts()
    }

    pub(super) fn is_disjoint(&self, region: &Region) -> bool {
        self.regions.is_disjoint(region)
    }

    pub(super) fn add_region(&mut self, region: Region) {
        let own_rank = self.regions.rank;
        self.regions
            .add(region, |home, _| Entry::new(home, own_rank));
    }

    pub(super) fn sharing(&self, page: PageNumber) -> Option<Sharing> {
        let entry = self.regions.get(page)?;
        entry.state.is_home().then(|| Sharing {
            is_exclusive: entry.state == State::Exclusive,
            copyset: self.copysets.get(page),
        })
    }

    /// Returns the entry of a page that a message from `from` refers to.
    fn entry(&self, from: Rank, page: PageNumber) -> Result<Entry, Error> {
        let entry = self.regions.get(page);
        entry.ok_or(Error::Violation(from, "page outside all weak regions"))
    }
}

impl<V: View> PageProtocol for Weak<'_, V> {
    type Message = WeakMessage;

    fn is_valid(&self, message: &ToPeer) -> bool {
        match message {
            ToPeer::Weak(message) => match message {
                WeakMessage::Claim { range, .. } | WeakMessage::Fetch { range, .. } => {
                    self.pages.regions.contains(*range)
                }
                WeakMessage::Claimed(homes) => self.pages.are_valid_homes(homes),
                WeakMessage::Pages { pages, .. } => self.pages.regions.contains(pages.range),
                WeakMessage::Diffs(_) | WeakMessage::DiffAck(_) => true,
            },
            ToPeer::ToCoordinator(ToCoordinator::Arrive(arrive)) => {
                self.pages.is_valid_arrival(&arrive.weak)
            }
            ToPeer::FromCoordinator(FromCoordinator::Release(release)) => {
                self.pages.is_valid_release(&release.weak)
            }
            ToPeer::ToCoordinator(
                ToCoordinator::ReturnLocks {
                    write_notices: written,
                    ..
                }
                | ToCoordinator::SetFlag {
                    write_notices: written,
                    ..
                },
            )
            | ToPeer::FromCoordinator(
                FromCoordinator::Grant {
                    write_notices: written,
                    ..
                }
                | FromCoordinator::FlagSet {
                    write_notices: written,
                    ..
                },
            ) => self.pages.are_valid_ranges(written),
            ToPeer::ToCoordinator(_) | ToPeer::FromCoordinator(_) => true,
            ToPeer::Sequential(_)
            | ToPeer::Snoop(_)
            | ToPeer::Leave
            | ToPeer::Abort
            | ToPeer::Heartbeat => true,
        }
    }

    fn access(&mut self, page: PageNumber, access: Access) -> Result<bool, Error> {
        let entry = self.pages.regions.get(page).ok_or(Error::NoRegion(page))?;
        match entry.state {
            State::Invalid => {
                self.request_block(page);
                // If this station is the page's manager, it has just made itself the home.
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

    fn handle(&mut self, from: Rank, message: WeakMessage) -> Result<(), Error> {
        match message {
            WeakMessage::Claim { range, .. } => self.on_claim(from, range),
            WeakMessage::Claimed(homes) => self.on_homes_assigned(from, &homes),
            WeakMessage::Fetch {
                range,
                subscription,
                ..
            } => {
                self.pages.pushes.on_remote_fetch(from, range, subscription);
                self.on_fetch(from, range)
            }
            WeakMessage::Pages { pages, .. } => self.on_pages(from, &pages),
            WeakMessage::Diffs(diffs) => self.on_diffs(from, &diffs),
            WeakMessage::DiffAck(count) => self.pages.flush.on_diffs_acked(from, count),
        }
    }

    fn on_pages_loaded(&mut self, pages: &Pages) -> Result<(), Error> {
        let is_loading = |page: &PageNumber| self.pages.regions.has_state(*page, State::Loading);
        let arrived: Vec<PageNumber> = pages.range.pages().filter(is_loading).collect();
        self.install(arrived, pages, State::Shared);
        self.serve_deferred()
    }

    fn quiesce(&mut self) -> bool {
        self.pages.prefetch_queue.clear();
        self.pages.predictor.end_sequence();
        self.pages.in_flight == 0
    }

    fn begin_checkpoint(&mut self, dirty: Option<&PageSet>) -> PageSet {
        let regions = &mut self.pages.regions;
        let shard = regions.checkpoint_shard(dirty, |entry| entry.state.is_resident());
        let is_exclusive = |page: &PageNumber| regions.has_state(*page, State::Exclusive);
        let exclusive: Vec<PageNumber> = shard.iter().filter(is_exclusive).collect();
        regions.set_all(exclusive.iter().copied(), State::Shared);
        let is_read_only = |entry: Entry| matches!(entry.state, State::Shared | State::Clean);
        for range in regions.coalesce(exclusive, is_read_only) {
            self.context.view.set_access(range, Access::Read);
        }
        shard
    }

    fn has_unloaded_pages(&self) -> bool {
        let is_unloaded = |(page, entry): (PageNumber, Entry)| match entry.home() {
            Some(_) => entry.state.is_home() && !entry.state.is_resident(),
            None => self.pages.regions.manager(page) == Some(self.pages.regions.rank),
        };
        self.pages.regions.entries().any(is_unloaded)
    }
}

impl<V: View> ReleaseProtocol for Weak<'_, V> {
    type Arrival = WeakArrival;
    type Release = WeakRelease;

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
        written
            .iter()
            .for_each(|range| self.pages.regions.count_invalidations(*range));
        self.invalidate(written);
    }

    fn arrive(&mut self) -> WeakArrival {
        self.flush(HomeAccess::Writable, |_| true);
        let written = self.pages.flush.take_write_notices();
        let wants_home = |page: &PageNumber| {
            self.pages.regions.has_state(*page, State::Clean)
                && self.pages.flush.sole_writer.contains(page)
        };
        WeakArrival {
            migration_requests: PageRange::coalesce(written.iter().copied().filter(wants_home)),
            write_notices: PageRange::coalesce(written),
            diffs_sent: self.pages.flush.sent.clone(),
        }
    }

    fn can_pass(&self, release: &WeakRelease) -> bool {
        self.pages.flush.has_received(&release.diffs_expected)
    }

    fn pass(&mut self, release: &WeakRelease) -> Result<(), Error> {
        self.apply_barrier_notices(&release.write_notices);
        self.migrate_homes(&release.migrations)
    }

    fn begin_interval(&mut self, release: &WeakRelease) -> Result<(), Error> {
        self.push(&release.write_notices)
    }
}
