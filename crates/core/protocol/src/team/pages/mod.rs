//! Coherence protocols for the pages that a team shares. Each protocol has a submodule that
//! implements [`PageProtocol`], and the rest of the station reaches it only through that trait.
//!
//! A protocol does not implement barriers, locks or checkpoints. It is only notified of their
//! effect on its pages. Regions of different models coexist in a team: each access and each message
//! belongs to one protocol, and every protocol takes part in every checkpoint.
//!
//! | event | `weak` (home-based release consistency) | `sequential` |
//! |---|---|---|
//! | access: `access` | Fetches a copy from the home. The first store to a copy creates a twin. | Fetches a copy from the owner. A store needs ownership and the invalidation of all other copies. |
//! | message: `handle`, `on_pages_loaded` | Assigns homes, serves copies and applies diffs. | Forwards requests to the owner. Invalidates copies and acknowledges that. |
//! | release: `release`, `is_released`, `take_write_notices` | Flushes diffs to the homes, waits for acknowledgments and issues write notices. | Nothing, because a writer has the only copy. |
//! | acquire: `acquire` | Invalidates the copies named in the write notices. | Nothing. |
//! | barrier: `quiesce`, `arrive`, `can_pass`, `pass` | Release and acquire in one exchange. Homes migrate to sole writers. | Waits until no page is in transit, so that each has an owner at a checkpoint. Pushes copies needed after the barrier. |
//! | checkpoint: `begin_checkpoint`, `rewrite`, `has_unloaded_pages` | Homes write-protect their dirty pages to detect the next store. | Owners do the same. |
//!
//! The [`Context`] holds what all protocols share: the settings, the send queue,
//! the time, and the [checkpoint state](super::checkpoint), which copies a page before it changes
//! if its upload is pending.
//!
//! # Adding a consistency model
//!
//! 1. Create a folder here with a type for the protocol's state. Implement [`ProtocolState`] for
//!    that type, and [`PageProtocol`] for a [`Bound`] of it. Events that the protocol ignores need
//!    no code.
//! 2. Declare the module and add the type to `register_protocols!` below.
//!
//! Nothing else in this crate changes. The model's name and its messages are part of the wire
//! format, so they are new variants of [`Consistency`] and
//! [`ToPeer`](plurix_wire::message::peer::ToPeer) in `plurix-wire`.

mod copyset;
mod prefetch;
mod protocol;
mod regions;
mod sequential;
mod view;
mod weak;

use std::collections::BTreeMap;

pub use plurix_wire::Consistency;
use plurix_wire::PageNumber;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, SERVED_PAGES_MAX};
use plurix_wire::mutant::{self, Mutant};

use super::{Command, Context, Error, Peer};
use crate::Time;
pub use copyset::Sharing;
use protocol::{Bound, PageProtocol, ProtocolState, register_protocols};
pub(super) use regions::Regions;
pub use view::{Access, View};
pub(super) use weak::combine_arrivals;

/// Number of pages of a range that are made writable between two checks of the copy-on-write
/// buffer. It exceeds the default number of requests in flight, so that fetches stay pipelined.
const WRITE_CHUNK_PAGES: u32 = 1024;

// A region belongs to the first protocol that handles its consistency model.
register_protocols! {
    weak: weak::WeakPages,
    sequential: sequential::SequentialPages,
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

/// Counters to which all page protocols contribute.
#[derive(Clone, Default)]
pub(super) struct PageStatistics {
    /// Number of pages received from other stations.
    fetched: u64,
    /// Each region by its first page, with the number of pages for which write notices or
    /// invalidations were received.
    invalidations: BTreeMap<PageNumber, (PageRange, u64)>,
}

impl PageStatistics {
    /// Counts a write notice or an invalidation for `range`, which must start in a region.
    fn count_invalidations(&mut self, range: PageRange) {
        if let Some((_, (_, count))) = self.invalidations.range_mut(..=range.first).next_back() {
            *count += u64::from(range.count);
        }
    }
}

impl<V: View> Context<V> {
    /// Requests `range` from the checkpoint that the team resumed from.
    fn load(&mut self, range: PageRange) {
        let chunks = range.chunks(SERVED_PAGES_MAX);
        self.commands.extend(chunks.map(Command::Load));
    }

    /// Installs the part of `pages` that is in `range` as read-only.
    fn install(&mut self, range: PageRange, pages: &Pages) {
        let bytes = pages.bytes_of(range);
        self.view.install(range, bytes, Access::Read);
    }
}

/// Groups ascending pages into the longest contiguous ranges whose pages have equal values.
pub(super) fn group_by_value<T: PartialEq>(
    pages: &[(PageNumber, T)],
) -> impl Iterator<Item = (PageRange, &T)> {
    let groups = pages.chunk_by(|one, next| one.0.0 + 1 == next.0.0 && one.1 == next.1);
    groups.map(|group| (PageRange::new(group[0].0, group.len() as u32), &group[0].1))
}

/// Page operations for the driver.
impl<V: View> Peer<V> {
    /// Adds a region. All stations must add it in the same interval. Returns `false` if the region
    /// is empty, overlaps another one, or has an unsupported consistency model.
    #[must_use]
    pub fn add_region(&mut self, region: Region) -> bool {
        let is_added = self.regions.is_disjoint(&region)
            && self.with_protocol(region.consistency, |it| it.add_region(region.clone()))
                == Some(true);
        if is_added {
            let invalidations = &mut self.context.statistics.invalidations;
            invalidations.insert(region.range.first, (region.range, 0));
            self.regions.add(region, |_, _| ());
        }
        is_added
    }

    /// Returns the pages of the region that contains `page`.
    #[must_use]
    pub fn region_range(&self, page: PageNumber) -> Option<PageRange> {
        self.regions.region(page).map(|region| region.range)
    }

    /// Handles a page fault and returns whether the access can proceed. If not, retry after a
    /// message has been [handled](Self::handle), pages have been [collected](Self::collect), or a
    /// timeout has expired.
    pub fn access(&mut self, page: PageNumber, access: Access) -> Result<bool, Error> {
        if self.must_wait_for_upload(access) {
            return Ok(false);
        }
        self.with_protocol_of(page, |it| it.access(page, access))?
    }

    /// Like [`access`](Self::access), for a range of pages within one region.
    pub fn access_range(&mut self, range: PageRange, access: Access) -> Result<bool, Error> {
        if access != Access::Write {
            return self.with_protocol_of(range.first, |it| it.access_range(range, access))?;
        }
        for chunk in range.chunks(WRITE_CHUNK_PAGES) {
            if self.must_wait_for_upload(access)
                || !self.with_protocol_of(chunk.first, |it| it.access_range(chunk, access))??
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether an access must wait, because it may add pages to a full copy-on-write
    /// buffer.
    fn must_wait_for_upload(&self, access: Access) -> bool {
        access == Access::Write
            && self.is_checkpoint_buffer_full()
            && !mutant::triggers(Mutant::IgnoreBufferLimit)
    }

    /// Prefetches the missing pages of `range` for use in this interval, up to
    /// [`max_in_flight`](super::Settings::max_in_flight) at a time. The remaining weak pages are
    /// requested as replies arrive. The hint is dropped if too many are queued.
    pub fn prefetch(&mut self, range: PageRange) {
        // A hint outside all regions is harmless.
        let _ = self.with_protocol_of(range.first, |it| it.prefetch(range));
    }

    /// Installs checkpoint pages that were requested with [`Command::Load`].
    pub fn on_pages_loaded(&mut self, pages: &Pages) -> Result<(), Error> {
        // Pages that were not requested are ignored.
        let result = self.with_protocol_of(pages.range.first, |it| it.on_pages_loaded(pages));
        result.unwrap_or(Ok(()))
    }

    /// Advances the clock and performs deferred work that has become due. If
    /// [`needs_clock`](Self::needs_clock) is true, call this before any other operation.
    pub fn tick(&mut self, now: Time) -> Result<(), Error> {
        self.context.now = now;
        self.poll_hold_window();
        self.check_upload();
        self.each_protocol(|it| it.tick());
        self.drain_loopback()
    }

    /// Returns the next time at which [`tick`](Self::tick) has work to do.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        let timeouts = self.protocols.states().map(|it| it.next_timeout());
        let upload = self.context.checkpoint.next_timeout(self.context.now);
        timeouts.fold(self.context.hold_window.next_check.min(upload), Time::min)
    }

    /// Returns whether the protocol currently depends on the time.
    #[must_use]
    pub fn needs_clock(&self) -> bool {
        self.sync.has_locks()
            || self.is_checkpoint_buffer_full()
            || self.protocols.states().any(|it| it.needs_clock())
    }

    /// Sends the program's stores in `range` to the pages' homes, so that other stations see them
    /// after [`refresh_range`](Self::refresh_range). [`is_flushed`](Self::is_flushed) reports
    /// completion. Sequential pages need no flush.
    pub fn flush_range(&mut self, range: PageRange) {
        self.each_protocol(|it| it.flush_range(range));
    }

    /// Returns whether all flushed diffs and all invalidations have been acknowledged.
    #[must_use]
    pub fn is_flushed(&mut self) -> bool {
        self.all_protocols(|it| it.is_released())
    }

    /// Invalidates the possibly stale copies in `range`, so that the next load fetches the current
    /// contents.
    pub fn refresh_range(&mut self, range: PageRange) {
        self.each_protocol(|it| it.refresh_range(range));
    }

    /// Returns the number of pages received from other stations so far.
    #[must_use]
    pub fn pages_fetched(&self) -> u64 {
        self.context.statistics.fetched
    }

    /// Returns, for each region, the number of pages for which this station has received write
    /// notices or invalidations.
    pub fn invalidation_counts(&self) -> impl Iterator<Item = (PageRange, u64)> {
        self.context.statistics.invalidations.values().copied()
    }

    /// Returns the sharing state of a page if this station is its home or owner. Intended for test
    /// oracles.
    #[must_use]
    pub fn sharing(&self, page: PageNumber) -> Option<Sharing> {
        self.protocols.states().find_map(|it| it.sharing(page))
    }
}
