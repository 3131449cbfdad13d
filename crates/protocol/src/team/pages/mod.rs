//! The pages that a team shares. How they move between its stations, so that a program finds what the
//! consistency model of its region promises, is a page protocol's: a folder here, and a type in it that is a
//! [`PageProtocol`].
//!
//! A protocol knows no barrier, lock or recovery line; it is told what they mean for its pages. Regions of
//! different models stand side by side in a team: an access and a message are those of one protocol, and all
//! of them hear of each cut.
//!
//! | a protocol is told of | which means for `weak` pages | and for `sequential` ones |
//! |---|---|---|
//! | an access: `access` | a copy comes from the page's home; the first store to a copy keeps a twin | the owner sends a copy, and before a store the page itself, once all other copies are confirmed gone; in total store order these may linger |
//! | a message: `handle`, `on_pages_loaded` | homes are given, copies served, changes applied | wishes pass on to the owner; copies are dropped and that is confirmed |
//! | a release: `release`, until `is_released`; `take_write_notices` | changes are sent home, and must be there; the pages are named | nothing: who may store has the only copy, so others see it at once. In total store order it is released when all have confirmed |
//! | an acquire: `acquire` | copies of the pages named are dropped | nothing, but that copies stop lingering |
//! | a barrier, which is both for all: `quiesce`, `arrive`, `can_pass`, `pass` | the same in one round: who wrote what, which pages move to their sole writer | `quiesce`: while a page is on its way, it is nobody's at a cut. Copies that others will need behind the barrier are sent |
//! | a cut: `begin_checkpoint`, `has_unloaded_pages` | homes close the pages that have changed, so that their next store is noticed | owners do |
//!
//! Where all stations are on one host, none of this is needed: their pages are [`host_shared`].
//!
//! A protocol that is told of releases and acquires is a [`ReleaseProtocol`] as well. What all share is in the
//! [`Context`]: the way to other stations, the time, and the [cuts](super::cuts), which copy a
//! page before it changes if it has yet to be handed over.

mod copyset;
mod host_shared;
mod prefetch_markov;
mod prefetch_sequential;
mod regions;
mod sequential;
mod stat_counter;
mod view;
mod weak;

use std::sync::Arc;

pub use plurix_wire::Consistency;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, ToPeer};
use plurix_wire::{PageNumber, Rank};

use super::{Context, Error, Peer};
use crate::page_set::PageSet;
use crate::{Span, Time};
pub use copyset::Sharing;
pub(super) use host_shared::{HostShared, HostSharedPages};
pub use host_shared::{PAGE_TABLE_COUNTERS, PageTable};
pub(super) use sequential::{Sequential, SequentialPages};
pub use view::{Access, View};
pub(super) use weak::{Weak, WeakPages, WriteNotices};

/// Wishes and bounds of a station.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Most pages asked for ahead when misses are sequential.
    pub read_ahead: u32,
    /// While so many are under way, nothing more is asked for ahead of need.
    pub max_in_flight: u32,
    /// Changes are sent in messages of about so many bytes, so that the home applies one while the
    /// next is made.
    pub diff_batch_bytes: usize,
    /// Most times that a copy comes by itself when it is out of date, after it was asked for.
    pub max_pushes: u8,
    /// A sequential page that a worker has waited for is not taken away before that worker is awake, for others may
    /// have the processors; but it stays at most so long.
    pub wake_up_timeout: Span,
    /// A sequential page that a worker has lost again and again stays so long once another one has come that it waited for:
    /// it may need both.
    pub page_hold_time: Span,
    /// A station that works with many locks keeps those that others want, and sequential pages, for so long at most.
    pub max_hold_window: Span,
    /// In total store order, the program sees another one's store after so long at the latest.
    pub invalidation_delay: Span,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            read_ahead: 256,
            max_in_flight: 512,
            diff_batch_bytes: 128 << 10,
            max_pushes: 64,
            wake_up_timeout: Span::from_millis(10),
            page_hold_time: Span::from_micros(200),
            max_hold_window: Span::from_millis(128),
            invalidation_delay: Span::from_millis(1),
        }
    }
}

/// A run of pages under one consistency model.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Region {
    /// Its pages.
    pub range: PageRange,
    /// What is seen of what others store.
    pub consistency: Consistency,
    /// What one fault fetches or opens: this many pages, a power of two, counted from the region's
    /// first.
    pub block_pages: u32,
    /// Where its pages are kept.
    pub placement: Placement,
}

/// Where the pages of a region are kept at first. One that only one station writes moves there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Placement {
    /// By the station whose worker touches them first.
    #[default]
    FirstTouch,
    /// In blocks of equal size, the first by the first station.
    Block,
    /// So many pages by each station in turn.
    Cyclic(u32),
}

/// The protocol of one consistency model at one station; see the module's text.
pub(super) trait PageProtocol {
    /// What stations say to each other in it.
    type Message;

    /// Whether what a message says of pages can be so at all: that they are of this protocol, ranks those of
    /// the team, and lists as long as they must be. Decoding cannot tell; all else is checked where it is
    /// used.
    fn is_valid(&self, message: &ToPeer) -> bool;

    /// The program wants to load or store; returns whether it can now. Else it asks again when a message was
    /// taken.
    fn access(&mut self, page: PageNumber, access: Access) -> Result<bool, Error>;

    /// Takes a message of the interval that has begun here.
    fn handle(&mut self, from: Rank, message: Self::Message) -> Result<(), Error>;

    /// Pages have come of the recovery line that the team goes on from.
    fn on_pages_loaded(&mut self, pages: &Pages) -> Result<(), Error>;

    /// All workers wait at a barrier: asks for nothing more, and returns whether nothing is under way.
    fn quiesce(&mut self) -> bool;

    /// The barrier is a cut. Returns which pages are this station's to hand over, of the `dirty` ones or of
    /// all; from now on the [cuts](super::cuts::CheckpointState) hear before one of them changes.
    fn begin_checkpoint(&mut self, dirty: Option<&PageSet>) -> PageSet;

    /// Whether the recovery line that the team went on from may have bytes that nobody else has, as far as
    /// this station would know.
    fn has_unloaded_pages(&self) -> bool;
}

/// A protocol in which what a program has stored is seen only once it was released, and then acquired.
pub(super) trait ReleaseProtocol: PageProtocol {
    /// What a station says of its pages when it comes to a barrier,
    type Arrival;
    /// and hears when that opens.
    type Release;

    /// What the program has stored shall be seen by whoever gets a lock, or sees a flag, next.
    fn release(&mut self);

    /// Whether whoever acquires now sees all that was released.
    fn is_released(&self) -> bool;

    /// The pages of which copies elsewhere are out of date by what was released since this was last asked.
    fn take_write_notices(&mut self) -> Vec<PageRange>;

    /// A worker gets a lock, or sees a flag: others have written these pages before.
    fn acquire(&mut self, written: &[PageRange]);

    /// The station comes to the barrier: a release, and what the coordinator is to hear of it.
    fn arrive(&mut self) -> Self::Arrival;

    /// Whether all has come that others released at the barrier.
    fn can_pass(&self, release: &Self::Release) -> bool;

    /// The barrier opens: an acquire.
    fn pass(&mut self, release: &Self::Release) -> Result<(), Error>;

    /// The interval behind that barrier has begun.
    fn begin_interval(&mut self, release: &Self::Release) -> Result<(), Error>;
}

/// What a driver asks of pages.
impl<V: View> Peer<V> {
    pub(super) fn weak(&mut self) -> Weak<'_, V> {
        Weak {
            pages: &mut self.weak,
            context: &mut self.context,
        }
    }

    pub(super) fn sequential(&mut self) -> Sequential<'_, V> {
        Sequential {
            pages: &mut self.sequential,
            context: &mut self.context,
        }
    }

    /// The pages of this team, if all its stations have them in the same memory.
    pub(super) fn host_shared(&mut self) -> Option<HostShared<'_, V>> {
        let pages = self.host_shared.as_mut()?;
        let context = &mut self.context;
        Some(HostShared { pages, context })
    }

    /// All stations have the same memory, and tell each other of its pages by this table: to be said by all of them, before any
    /// region is added. All of these are in total store order then, whatever less they ask for; there must be no
    /// [sequential](Consistency::Sequential) one.
    pub fn share_host_memory(&mut self, table: Arc<dyn PageTable>) {
        let Context { rank, size, .. } = self.context;
        let settings = self.weak.settings().clone();
        self.host_shared = Some(HostSharedPages::new(rank, size, settings, table));
    }

    /// Adds a region, as all stations do in the same interval; returns whether it has pages, none in common
    /// with others, and a consistency that is a protocol's.
    #[must_use]
    pub fn add_region(&mut self, region: Region) -> bool {
        if let Some(host_shared) = &mut self.host_shared {
            let is_supported = matches!(
                region.consistency,
                Consistency::Weak | Consistency::TotalStoreOrder
            );
            let fits = is_supported && host_shared.is_disjoint(&region);
            if fits {
                host_shared.add_region(region);
            }
            return fits;
        }
        let is_disjoint = self.weak.is_disjoint(&region) && self.sequential.is_disjoint(&region);
        if is_disjoint {
            match region.consistency {
                Consistency::Weak => self.weak.add_region(region),
                Consistency::Sequential | Consistency::TotalStoreOrder => {
                    self.sequential.add_region(region);
                }
                Consistency::Transactional => return false,
            }
        }
        is_disjoint
    }

    fn is_sequential(&self, page: PageNumber) -> bool {
        self.sequential.contains(page)
    }

    /// The program wants to load or store; returns whether it can now. Else it asks again when a message was
    /// [handled](Self::handle).
    pub fn access(&mut self, page: PageNumber, access: Access) -> Result<bool, Error> {
        if let Some(mut host_shared) = self.host_shared() {
            return host_shared.access(page, access);
        }
        match self.is_sequential(page) {
            true => self.sequential().access(page, access),
            false => self.weak().access(page, access),
        }
    }

    /// As [`access`](Self::access), to all pages of a run, which are of one region.
    pub fn access_range(&mut self, range: PageRange, access: Access) -> Result<bool, Error> {
        if let Some(mut host_shared) = self.host_shared() {
            return host_shared.access_range(range, access);
        }
        match self.is_sequential(range.first) {
            true => self.sequential().access_range(range, access),
            false => self.weak().access_range(range, access),
        }
    }

    /// Asks for those pages of a run that are not here, which will be needed in this interval: for as many
    /// at once as [`Settings::max_in_flight`] allows, and for other weak ones as these come. Of very many such wishes,
    /// the last ones are forgotten.
    pub fn prefetch(&mut self, range: PageRange) {
        if self.host_shared.is_some() {
            return;
        }
        match self.is_sequential(range.first) {
            true => self.sequential().prefetch(range),
            false => self.weak().prefetch(range),
        }
    }

    /// Pages of the recovery line have come, which this station has asked for by
    /// [`Command::Load`](super::Command::Load).
    pub fn on_pages_loaded(&mut self, pages: &Pages) -> Result<(), Error> {
        if let Some(mut host_shared) = self.host_shared() {
            host_shared.on_pages_loaded(pages);
            return Ok(());
        }
        match self.is_sequential(pages.range.first) {
            true => self.sequential().on_pages_loaded(pages),
            false => self.weak().on_pages_loaded(pages),
        }
    }

    /// It is this late: to be said before anything else is, if [the time matters](Self::needs_clock). Does what was put
    /// off until now.
    pub fn tick(&mut self, now: Time) -> Result<(), Error> {
        self.context.now = now;
        if let Some(host_shared) = &mut self.host_shared {
            host_shared.tick(now);
        }
        self.poll_hold_window();
        if now >= self.sequential.next_check {
            self.sequential().retry_deferred();
        }
        self.drain_loopback()
    }

    /// When [`tick`](Self::tick) has something to do.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        let host_shared = self
            .host_shared
            .as_ref()
            .map_or(Time(u64::MAX), |host_shared| host_shared.retry_at);
        self.sequential
            .next_check
            .min(self.context.hold_window.next_check())
            .min(host_shared)
    }

    /// Whether the time matters.
    #[must_use]
    pub fn needs_clock(&self) -> bool {
        self.host_shared.is_some() || !self.sequential.is_empty() || self.sync.has_locks()
    }

    /// Sends home what the program has stored to pages of a run, for whoever refreshes them; it is
    /// there when [`is_flushed`](Self::is_flushed) says so. Of sequential pages all is there at any time.
    pub fn flush_range(&mut self, range: PageRange) {
        self.weak().flush_range(range);
    }

    /// Whether all that was sent home is in its pages.
    #[must_use]
    pub fn is_flushed(&mut self) -> bool {
        self.weak().is_released() && self.sequential().all_invalidations_acked()
    }

    /// Drops the copies of a run's pages that may be out of date, so that the next load fetches what is at their homes.
    pub fn refresh_range(&mut self, range: PageRange) {
        self.weak().invalidate(&[range]);
        self.sequential().apply_invalidations();
    }

    /// Pages that have come from others so far.
    #[must_use]
    pub fn pages_fetched(&self) -> u64 {
        self.weak.fetched.0 + self.sequential.fetched.0
    }

    /// How many pages of each region this station was told of so far, at barriers, with locks and flags, because
    /// others had written to them, or because others wanted to.
    pub fn invalidation_counts(&self) -> impl Iterator<Item = (PageRange, u64)> {
        self.weak
            .invalidation_counts()
            .chain(self.sequential.invalidation_counts())
    }

    /// Who shares a page that this station keeps, if it does. For oracles.
    #[must_use]
    pub fn sharing(&self, page: PageNumber) -> Option<Sharing> {
        self.weak
            .sharing(page)
            .or_else(|| self.sequential.sharing(page))
    }
}
