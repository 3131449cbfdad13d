//! Coherence protocols for the pages that a team shares. Each consistency model has a submodule
//! with a type that implements [`PageProtocol`].
//!
//! A protocol does not implement barriers, locks or checkpoints. It is only notified of their
//! effect on its pages. Regions of different models coexist in a team: each access and each message
//! belongs to one protocol, and every protocol takes part in every checkpoint.
//!
//! | event | `weak` (home-based release consistency) | `sequential` (also total store order) |
//! |---|---|---|
//! | access: `access` | Fetches a copy from the home. The first store to a copy creates a twin. | Fetches a copy from the owner. A store needs ownership and the invalidation of all other copies, which total store order may delay. |
//! | message: `handle`, `on_pages_loaded` | Assigns homes, serves copies and applies diffs. | Forwards requests to the owner. Invalidates copies and acknowledges that. |
//! | release: `release`, `is_released`, `take_write_notices` | Flushes diffs to the homes, waits for acknowledgments and issues write notices. | Nothing, because a writer has the only copy. Total store order waits for all invalidation acknowledgments. |
//! | acquire: `acquire` | Invalidates the copies named in the write notices. | Applies delayed invalidations. |
//! | barrier: `quiesce`, `arrive`, `can_pass`, `pass` | Release and acquire in one exchange. Homes migrate to sole writers. | Waits until no page is in transit, so that each has an owner at a checkpoint. Pushes copies needed after the barrier. |
//! | checkpoint: `begin_checkpoint`, `has_unloaded_pages` | Homes write-protect their dirty pages to detect the next store. | Owners do the same. |
//!
//! If all stations run on one host, they need none of this and can use [`host_shared`] pages
//! instead.
//!
//! A protocol that reacts to releases and acquires also implements [`ReleaseProtocol`]. The
//! [`Context`] holds what all protocols share: the send queue, the time, and the [checkpoint
//! state](super::checkpoint), which copies a page before it changes if its upload is pending.

mod copyset;
mod host_shared;
mod prefetch;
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

/// Tuning parameters of a station's page protocols.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Maximum number of pages prefetched for sequential misses. Default: 256.
    pub read_ahead: u32,
    /// Number of requested pages in flight at which prefetching pauses. Default: 512.
    pub max_in_flight: u32,
    /// Approximate size of one diff message, so that the home applies a batch while the next is
    /// being built. Default: 128 KiB.
    pub diff_batch_bytes: usize,
    /// Maximum number of update pushes of a page that follow one fetch. Default: 64.
    pub max_pushes: u8,
    /// Maximum time for which a sequential page is retained for a waiting worker that has not been
    /// scheduled yet. Default: 10 ms.
    pub wake_up_timeout: Span,
    /// Time for which a repeatedly lost sequential page is retained after another awaited page
    /// arrives, because the worker may need both. Default: 200 µs.
    pub page_hold_time: Span,
    /// Maximum time for which a lock-intensive station defers remote requests for locks and
    /// sequential pages. Default: 128 ms.
    pub max_hold_window: Span,
    /// Maximum time until a remote store becomes visible under total store order. Default: 1 ms.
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

/// A range of pages with one consistency model.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Region {
    /// The pages of the region.
    pub range: PageRange,
    /// Determines when the stores of other stations become visible.
    pub consistency: Consistency,
    /// Number of pages that one fault fetches or unprotects. Must be a power of two. Blocks are
    /// aligned to the start of the region.
    pub block_pages: u32,
    /// The initial distribution of the pages over the stations.
    pub placement: Placement,
}

/// The initial home or owner of a region's pages. A page that only one station writes later
/// migrates to that station.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Placement {
    /// Each page is placed on the station that accesses it first.
    #[default]
    FirstTouch,
    /// The region is divided into equal contiguous chunks, one per station in rank order.
    Block,
    /// Chunks of this many pages are assigned round-robin.
    Cyclic(u32),
}

/// The coherence protocol of one consistency model on one station.
pub(super) trait PageProtocol {
    /// The messages that stations exchange in this protocol.
    type Message;

    /// Checks what decoding cannot: that the pages in `message` belong to this protocol, that its
    /// ranks are in the team, and that its lists have the right length. Everything else is checked
    /// where it is used.
    fn is_valid(&self, message: &ToPeer) -> bool;

    /// Handles a page fault and returns whether the access can proceed. If not, the caller retries
    /// after a message has been handled.
    fn access(&mut self, page: PageNumber, access: Access) -> Result<bool, Error>;

    /// Handles a message of the current interval.
    fn handle(&mut self, from: Rank, message: Self::Message) -> Result<(), Error>;

    /// Installs pages loaded from the checkpoint that the team resumed from.
    fn on_pages_loaded(&mut self, pages: &Pages) -> Result<(), Error>;

    /// Called when all local workers wait at a barrier. Stops prefetching, and returns whether no
    /// requests are in flight.
    fn quiesce(&mut self) -> bool;

    /// Returns this station's checkpoint shard: the pages that it is responsible for among `dirty`,
    /// or all of them if `dirty` is `None`. From now on, the [checkpoint
    /// state](super::checkpoint::CheckpointState) is notified before one of them changes.
    fn begin_checkpoint(&mut self, dirty: Option<&PageSet>) -> PageSet;

    /// Returns whether this station is responsible for pages that may exist only in the checkpoint
    /// that the team resumed from.
    fn has_unloaded_pages(&self) -> bool;
}

/// A protocol in which stores become visible only after a release and a subsequent acquire.
pub(super) trait ReleaseProtocol: PageProtocol {
    /// The protocol's data in a station's barrier arrival message.
    type Arrival;
    /// The protocol's data in the coordinator's barrier release message.
    type Release;

    /// Starts to make the program's stores visible to the next station that acquires a lock or
    /// observes a flag.
    fn release(&mut self);

    /// Returns whether an acquire would now observe all released stores.
    fn is_released(&self) -> bool;

    /// Returns the pages whose remote copies were made stale by releases since the previous call.
    fn take_write_notices(&mut self) -> Vec<PageRange>;

    /// Applies the write notices that arrived with a lock grant or a flag.
    fn acquire(&mut self, written: &[PageRange]);

    /// Performs the release for a barrier arrival, and returns the data for the coordinator.
    fn arrive(&mut self) -> Self::Arrival;

    /// Returns whether everything that other stations released at the barrier has arrived.
    fn can_pass(&self, release: &Self::Release) -> bool;

    /// Performs the acquire when the barrier opens.
    fn pass(&mut self, release: &Self::Release) -> Result<(), Error>;

    /// Called when the interval after the barrier has started.
    fn begin_interval(&mut self, release: &Self::Release) -> Result<(), Error>;
}

/// Page operations for the driver.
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

    /// Returns the host-shared page protocol, if it is enabled.
    pub(super) fn host_shared(&mut self) -> Option<HostShared<'_, V>> {
        let pages = self.host_shared.as_mut()?;
        let context = &mut self.context;
        Some(HostShared { pages, context })
    }

    /// Enables host-shared memory, coordinated through `table`. Every station must call this before
    /// adding a region. All regions then provide total store order, even weak ones.
    /// [Sequential](Consistency::Sequential) regions are not supported.
    pub fn share_host_memory(&mut self, table: Arc<dyn PageTable>) {
        let Context { rank, size, .. } = self.context;
        let settings = self.weak.settings().clone();
        self.host_shared = Some(HostSharedPages::new(rank, size, settings, table));
    }

    /// Adds a region. All stations must add it in the same interval. Returns `false` if the region
    /// is empty, overlaps another one, or has an unsupported consistency model.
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

    /// Handles a page fault and returns whether the access can proceed. If not, retry after a
    /// message has been [handled](Self::handle).
    pub fn access(&mut self, page: PageNumber, access: Access) -> Result<bool, Error> {
        if let Some(mut host_shared) = self.host_shared() {
            return host_shared.access(page, access);
        }
        match self.is_sequential(page) {
            true => self.sequential().access(page, access),
            false => self.weak().access(page, access),
        }
    }

    /// Like [`access`](Self::access), for a range of pages within one region.
    pub fn access_range(&mut self, range: PageRange, access: Access) -> Result<bool, Error> {
        if let Some(mut host_shared) = self.host_shared() {
            return host_shared.access_range(range, access);
        }
        match self.is_sequential(range.first) {
            true => self.sequential().access_range(range, access),
            false => self.weak().access_range(range, access),
        }
    }

    /// Prefetches the missing pages of `range` for use in this interval, up to
    /// [`Settings::max_in_flight`] at a time. The remaining weak pages are requested as replies
    /// arrive. The hint is dropped if too many are queued.
    pub fn prefetch(&mut self, range: PageRange) {
        if self.host_shared.is_some() {
            return;
        }
        match self.is_sequential(range.first) {
            true => self.sequential().prefetch(range),
            false => self.weak().prefetch(range),
        }
    }

    /// Installs checkpoint pages that were requested with [`Command::Load`](super::Command::Load).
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

    /// Advances the clock and performs deferred work that has become due. If
    /// [`needs_clock`](Self::needs_clock) is true, call this before any other operation.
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

    /// Returns the next time at which [`tick`](Self::tick) has work to do.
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

    /// Returns whether the protocol currently depends on the time.
    #[must_use]
    pub fn needs_clock(&self) -> bool {
        self.host_shared.is_some() || !self.sequential.is_empty() || self.sync.has_locks()
    }

    /// Flushes the program's stores in `range` to the pages' homes, for stations that refresh the
    /// range. [`is_flushed`](Self::is_flushed) reports completion. Sequential pages need no flush.
    pub fn flush_range(&mut self, range: PageRange) {
        self.weak().flush_range(range);
    }

    /// Returns whether all flushed diffs and all invalidations have been acknowledged.
    #[must_use]
    pub fn is_flushed(&mut self) -> bool {
        self.weak().is_released() && self.sequential().all_invalidations_acked()
    }

    /// Invalidates the possibly stale copies in `range`, so that the next load fetches the current
    /// contents.
    pub fn refresh_range(&mut self, range: PageRange) {
        self.weak().invalidate(&[range]);
        self.sequential().apply_invalidations();
    }

    /// Returns the number of pages received from other stations so far.
    #[must_use]
    pub fn pages_fetched(&self) -> u64 {
        self.weak.fetched.0 + self.sequential.fetched.0
    }

    /// Returns, for each region, the number of pages for which this station has received write
    /// notices or invalidations.
    pub fn invalidation_counts(&self) -> impl Iterator<Item = (PageRange, u64)> {
        self.weak
            .invalidation_counts()
            .chain(self.sequential.invalidation_counts())
    }

    /// Returns the sharing state of a page if this station is its home or owner. Intended for test
    /// oracles.
    #[must_use]
    pub fn sharing(&self, page: PageNumber) -> Option<Sharing> {
        self.weak
            .sharing(page)
            .or_else(|| self.sequential.sharing(page))
    }
}
