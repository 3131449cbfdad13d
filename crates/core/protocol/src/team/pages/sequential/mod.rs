//! Sequential consistency: a load returns the latest store to its bytes by any worker, without
//! synchronization in between. This is a single-writer, write-invalidate protocol.
//!
//! ```text
//!   fault ──request──► probable owner ── … ──► owner ─┬─ read:  copy ─────────────────► ready
//!                                                     └─ write: ownership, and
//!                                                        invalidate ──► copyset ─ack─► ready
//! ```
//!
//! The protocol is the dynamic distributed manager of Li and Hudak, "Memory coherence in shared
//! virtual memory systems", TOCS 7(4), 1989. Each page has one owner, which tracks the copyset, and
//! each station records a probable owner. A station that forwards a write request points its
//! probable owner at the requester, as in Naimi and Trehel's token algorithm (ICDCS 1987). Every
//! chain of probable owners therefore ends at the owner, or at a station that is waiting for the
//! page and queues other requests until it has used it.
//!
//! **Invariants**
//! 1. A writer has the only copy: a page becomes writable once the whole copyset has acknowledged
//!    the invalidation. Under total store order, [stale copies](delayed_invalidation) may remain
//!    readable, but never writable.
//! 2. A page has exactly one owner, or its ownership is in transit in exactly one message.
//! 3. When all workers of a team wait at a barrier, only [pushed copies](update_push) are in flight, so
//!    each page belongs to one station's checkpoint shard.
//! 4. A page that a worker has waited for is retained long enough for that worker to make progress.

mod delayed_invalidation;
mod fault;
mod migratory;
mod serve;
mod state;
mod update_push;

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Grant, GrantContent, Pages, SequentialMessage, ToPeer};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{PageNumber, Rank, RankSet};
use rustc_hash::{FxHashMap, FxHashSet};

use super::super::{Context, Error};
use super::copyset::Copysets;
use super::prefetch::{MarkovPrefetcher, SequentialPrefetcher, SpatialPrefetcher};
use super::regions::Regions;
use super::stat_counter::StatCounter;
use super::{Access, PageProtocol, Region, Settings, Sharing, View};
use crate::page_set::PageSet;
use crate::team::hold_window::Resource;
use crate::{Span, Time};
use delayed_invalidation::DelayedInvalidations;
use migratory::MigratoryDetector;
use serve::RemoteRequest;
use state::{Entry, State};
use update_push::PushPredictor;

/// After a worker wakes up, its page is retained for [`Settings::page_hold_time`] divided by this
/// value, so that the access can complete.
const USE_TIME_DIVISOR: u64 = 20;

/// The sequential consistency protocol: its state, borrowed together with the station's context.
pub(in crate::team) struct Sequential<'a, V> {
    pub(in crate::team) pages: &'a mut SequentialPages,
    pub(in crate::team) context: &'a mut Context<V>,
}

/// A station's state for sequential and total-store-order pages.
#[derive(Debug, Clone)]
pub(in crate::team) struct SequentialPages {
    settings: Settings,
    regions: Regions<Entry>,
    /// Copysets of the pages that this station owns.
    copysets: Copysets,
    /// Predicts non-sequential read faults.
    read_predictor: MarkovPrefetcher,
    /// Predicts write faults that have to wait for other stations.
    write_predictor: MarkovPrefetcher,
    /// Detects reads that are followed by a write.
    migratory: MigratoryDetector,
    /// Detects unordered misses that are close together.
    spatial: SpatialPrefetcher,
    /// Predicts the copies that other stations need after a barrier.
    pushes: PushPredictor,
    /// Pages that other stations have taken since the last barrier. Faults on many of them indicate
    /// contention.
    lost_pages: FxHashSet<PageNumber>,
    read_streams: SequentialPrefetcher,
    write_streams: SequentialPrefetcher,
    /// Number of pages with an outstanding request.
    in_flight: u64,
    /// Outstanding requests for write access.
    pending_writes: FxHashMap<PageNumber, PendingWrite>,
    delayed: DelayedInvalidations,
    /// Number of unacknowledged invalidations of pages that are already writable (total store order
    /// only).
    unacked_invalidations: u64,
    /// Remote requests that cannot be served yet.
    deferred: Vec<RemoteRequest>,
    /// Number of pages that local workers are waiting for.
    awaited: u64,
    /// When an awaited page last arrived.
    last_arrival: Time,
    /// Maximum time for which a contended page is retained while workers wait for other pages.
    retention_timeout: Span,
    /// When deferred requests and delayed invalidations must be reconsidered.
    pub(super) next_check: Time,
    /// Number of pages received from other stations.
    pub(super) fetched: StatCounter,
}

/// Progress of a request for write access to a page.
#[derive(Debug, Clone, Default)]
struct PendingWrite {
    /// The copyset to invalidate. `None` until ownership is granted.
    copyset: Option<RankSet>,
    /// Stations that have acknowledged the invalidation.
    acked: RankSet,
}

impl SequentialPages {
    pub(in crate::team) fn new(rank: Rank, size: u16, settings: Settings) -> Self {
        Self {
            settings,
            regions: Regions::new(rank, size),
            copysets: Copysets::default(),
            read_predictor: MarkovPrefetcher::default(),
            write_predictor: MarkovPrefetcher::default(),
            migratory: MigratoryDetector::default(),
            spatial: SpatialPrefetcher::default(),
            pushes: PushPredictor::default(),
            lost_pages: FxHashSet::default(),
            read_streams: SequentialPrefetcher::default(),
            write_streams: SequentialPrefetcher::default(),
            in_flight: 0,
            pending_writes: FxHashMap::default(),
            delayed: DelayedInvalidations::default(),
            unacked_invalidations: 0,
            deferred: Vec::new(),
            awaited: 0,
            last_arrival: Time(0),
            retention_timeout: serve::MIN_RETENTION,
            next_check: Time(u64::MAX),
            fetched: StatCounter::default(),
        }
    }

    pub(in crate::team) fn has_deferred_requests(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Returns whether a local worker is waiting for a sequential page.
    pub(in crate::team) fn is_awaiting_page(&self) -> bool {
        self.awaited > 0
    }

    /// Returns when an awaited page last arrived.
    pub(in crate::team) fn last_arrival(&self) -> Time {
        self.last_arrival
    }

    pub(super) fn is_empty(&self) -> bool {
        self.regions.is_empty()
    }

    pub(super) fn contains(&self, page: PageNumber) -> bool {
        self.regions.region(page).is_some()
    }

    /// Returns the number of invalidated pages for each region.
    pub(super) fn invalidation_counts(&self) -> impl Iterator<Item = (PageRange, u64)> {
        self.regions.invalidation_counts()
    }

    pub(super) fn is_disjoint(&self, region: &Region) -> bool {
        self.regions.is_disjoint(region)
    }

    pub(super) fn add_region(&mut self, region: Region) {
        let own_rank = self.regions.rank;
        self.regions.add(region, |initial_rank, manager| {
            Entry::new(initial_rank.unwrap_or(manager), own_rank)
        });
    }

    pub(super) fn sharing(&self, page: PageNumber) -> Option<Sharing> {
        let entry = self.regions.get(page)?;
        entry.state.is_owned().then(|| Sharing {
            is_exclusive: entry.state == State::Exclusive,
            copyset: self.copysets.get(page),
        })
    }

    /// Returns the entry of `page`, which must be in a sequential region.
    fn entry(&mut self, page: PageNumber) -> &mut Entry {
        let entry = self.regions.get_mut(page);
        entry.expect("the caller checked that the page is in a sequential region")
    }

    fn set_all(&mut self, pages: impl IntoIterator<Item = PageNumber>, state: State) {
        pages
            .into_iter()
            .for_each(|page| self.entry(page).state = state);
    }

    /// Completes the outstanding request for `page`.
    fn complete_request(&mut self, page: PageNumber, now: Time) {
        self.in_flight -= 1;
        self.entry(page).requested = Access::None;
        self.wake(page, now);
    }

    /// Ends the wait for `page`, and retains the page until the worker has had time to retry its
    /// access.
    fn wake(&mut self, page: PageNumber, now: Time) {
        let timeout = self.settings.wake_up_timeout;
        let entry = self.entry(page);
        if std::mem::take(&mut entry.is_awaited) {
            entry.retain_until = now + timeout;
            self.awaited -= 1;
            self.last_arrival = now;
        }
    }

    fn is_valid_rank(&self, rank: Rank) -> bool {
        rank.0 < self.regions.size
    }
}

impl<V: View> PageProtocol for Sequential<'_, V> {
    type Message = SequentialMessage;

    fn is_valid(&self, message: &ToPeer) -> bool {
        let ToPeer::Sequential(message) = message else {
            return true;
        };
        match message {
            SequentialMessage::Request(request) => {
                self.pages.regions.contains(request.range)
                    && self.pages.is_valid_rank(request.requester)
            }
            SequentialMessage::ReadCopies(pages) | SequentialMessage::Push(pages) => {
                self.pages.regions.contains(pages.range)
            }
            SequentialMessage::Grant(grant) => {
                self.pages.regions.contains(grant.pages.range)
                    && grant.copyset.is_within(self.context.size)
            }
            SequentialMessage::Invalidate { range, new_owner } => {
                self.pages.regions.contains(*range) && self.pages.is_valid_rank(*new_owner)
            }
            SequentialMessage::InvalidateAck(range) => self.pages.regions.contains(*range),
        }
    }

    fn access(&mut self, page: PageNumber, access: Access) -> Result<bool, Error> {
        let entry = self.pages.regions.get(page).ok_or(Error::NoRegion(page))?;
        if entry.state.access() < access {
            match entry.state {
                _ if entry.requested != Access::None => {}
                State::Untouched => self.initialize(page, access),
                State::Shared => self.upgrade(page),
                State::Invalid | State::Copy => self.request_page(page, access),
                State::Loading | State::Exclusive => {}
            }
            if access == Access::Write && self.pages.entry(page).requested == access {
                self.prefetch_for_write(page);
            }
        }
        let (now, hold) = (self.context.now, self.pages.settings.page_hold_time);
        let entry = self.pages.entry(page);
        let is_ready = entry.state.access() >= access;
        if is_ready {
            let until = now + Span(hold.0 / USE_TIME_DIVISOR);
            entry.retain_until = until;
            if !self.pages.deferred.is_empty() {
                // The worker is running now, so deferred requests need not wait beyond `until`.
                self.pages.next_check = self.pages.next_check.min(until);
            }
        } else if !std::mem::replace(&mut entry.is_awaited, true) {
            self.pages.awaited += 1;
            self.context.hold_window.on_wait(now);
            if self.pages.lost_pages.contains(&page) {
                let worked = now.since(self.pages.last_arrival);
                self.context
                    .hold_window
                    .on_contention(Resource::Page(page), worked);
            }
        }
        Ok(is_ready)
    }

    fn handle(&mut self, from: Rank, message: SequentialMessage) -> Result<(), Error> {
        match message {
            SequentialMessage::Request(request) => self.serve(RemoteRequest::Fetch(request)),
            SequentialMessage::ReadCopies(pages) => self.on_copies(from, &pages)?,
            SequentialMessage::Push(pages) => self.on_pushed_copies(from, &pages)?,
            SequentialMessage::Grant(grant) => self.on_grant(from, &grant)?,
            SequentialMessage::Invalidate { range, new_owner } => {
                let is_copy = |page| self.pages.entry(page).state == State::Copy;
                if !range.pages().all(is_copy) {
                    return Err(Error::Violation(
                        from,
                        "invalidation of a copy that this station does not have",
                    ));
                }
                self.serve(RemoteRequest::Invalidate { range, new_owner });
            }
            SequentialMessage::InvalidateAck(range) => self.on_invalidation_ack(from, range)?,
        }
        self.retry_deferred();
        Ok(())
    }

    fn on_pages_loaded(&mut self, pages: &Pages) -> Result<(), Error> {
        let is_loading = |page: &PageNumber| {
            let entry = self.pages.regions.get(*page);
            entry.is_some_and(|entry| entry.state == State::Loading)
        };
        let arrived: Vec<PageNumber> = pages.range.pages().filter(is_loading).collect();
        for range in PageRange::coalesce(arrived) {
            self.pages.set_all(range.pages(), State::Shared);
            for page in range.pages() {
                self.pages.wake(page, self.context.now);
            }
            self.context
                .view
                .install(range, pages.bytes_of(range), Access::Read);
        }
        self.retry_deferred();
        Ok(())
    }

    fn quiesce(&mut self) -> bool {
        self.pages.read_predictor.end_sequence();
        self.pages.write_predictor.end_sequence();
        self.pages.migratory.reset();
        self.pages.spatial.reset();
        self.pages.lost_pages.clear();
        self.context.hold_window.reset_contention();
        self.retry_deferred();
        let is_quiescent = self.pages.in_flight == 0 && self.all_invalidations_acked();
        if is_quiescent {
            self.push_copies();
        }
        is_quiescent
    }

    fn begin_checkpoint(&mut self, dirty: Option<&PageSet>) -> PageSet {
        let pages = &mut *self.pages;
        let shard = pages
            .regions
            .checkpoint_shard(dirty, |entry| entry.state.is_resident());
        let is_exclusive = |page: &PageNumber| pages.entry(*page).state == State::Exclusive;
        let exclusive: Vec<PageNumber> = shard.iter().filter(is_exclusive).collect();
        pages.set_all(exclusive.iter().copied(), State::Shared);
        let is_read_only = |entry: Entry| entry.state.access() == Access::Read;
        for range in pages.regions.coalesce(exclusive, is_read_only) {
            self.context.view.set_access(range, Access::Read);
        }
        shard
    }

    fn has_unloaded_pages(&self) -> bool {
        let mut states = self.pages.regions.entries().map(|(_, entry)| entry.state);
        states.any(|state| state.is_owned() && !state.is_resident())
    }
}

impl<V: View> Sequential<'_, V> {
    /// Installs requested copies. Some may already be present because they were also pushed.
    fn on_copies(&mut self, from: Rank, pages: &Pages) -> Result<(), Error> {
        self.apply_invalidations();
        let mut missing = Vec::new();
        for page in pages.range.pages() {
            let entry = self.pages.entry(page);
            match (entry.state, entry.requested) {
                (State::Invalid, Access::Read) => missing.push(page),
                (State::Copy, Access::Read) => {}
                _ => {
                    let reason = "unrequested page copy";
                    return Err(Error::Violation(from, reason));
                }
            }
            (entry.state, entry.owner) = (State::Copy, from);
            self.pages.complete_request(page, self.context.now);
        }
        for range in PageRange::coalesce(missing) {
            self.install_copies(range, pages);
        }
        Ok(())
    }

    /// Installs pushed copies. A request that crossed the push still gets its own reply.
    fn on_pushed_copies(&mut self, from: Rank, pages: &Pages) -> Result<(), Error> {
        self.apply_invalidations();
        for page in pages.range.pages() {
            let entry = self.pages.entry(page);
            if entry.state != State::Invalid {
                return Err(Error::Violation(
                    from,
                    "push of a page that is already present",
                ));
            }
            entry.state = State::Copy;
            if entry.requested == Access::None {
                entry.owner = from;
            }
            self.pages.wake(page, self.context.now);
        }
        self.install_copies(pages.range, pages);
        Ok(())
    }

    fn install_copies(&mut self, range: PageRange, pages: &Pages) {
        self.pages.fetched.add(range.count);
        self.context
            .view
            .install(range, pages.bytes_of(range), Access::Read);
    }

    /// Takes ownership of the granted pages.
    fn on_grant(&mut self, from: Rank, grant: &Grant) -> Result<(), Error> {
        self.apply_invalidations();
        let Grant {
            pages,
            content,
            copyset,
        } = grant;
        let own_rank = self.context.rank;
        for page in pages.range.pages() {
            let entry = self.pages.entry(page);
            let is_expected = match content {
                GrantContent::Untouched => {
                    entry.state == State::Invalid && entry.requested != Access::None
                }
                GrantContent::Cached => {
                    (entry.state, entry.requested) == (State::Copy, Access::Write)
                }
                GrantContent::Attached => {
                    (entry.state, entry.requested) == (State::Invalid, Access::Write)
                }
            };
            if !is_expected {
                return Err(Error::Violation(from, "unrequested ownership grant"));
            }
            entry.owner = own_rank;
            if *content == GrantContent::Untouched {
                entry.state = State::Untouched;
                self.pages.pending_writes.remove(&page);
                self.pages.complete_request(page, self.context.now);
            } else {
                entry.state = State::Shared;
                self.pages.pending_writes.entry(page).or_default().copyset = Some(copyset.clone());
            }
        }
        if *content == GrantContent::Attached {
            self.pages.fetched.add(pages.range.count);
            let access = match copyset.is_empty() {
                true => Access::Write,
                false => Access::Read,
            };
            self.context.view.install(pages.range, &pages.bytes, access);
        }
        self.complete_writes(pages.range);
        Ok(())
    }

    /// Records that `from` has invalidated its copies of `range`.
    fn on_invalidation_ack(&mut self, from: Rank, range: PageRange) -> Result<(), Error> {
        for page in range.pages() {
            match self.pages.pending_writes.get_mut(&page) {
                Some(pending) => pending.acked.insert(from),
                None if self.pages.unacked_invalidations > 0 => {
                    self.pages.unacked_invalidations -= 1
                }
                None => {
                    let reason = "unexpected invalidation acknowledgment";
                    return Err(Error::Violation(from, reason));
                }
            }
        }
        self.complete_writes(range);
        Ok(())
    }

    /// Completes the pending writes in `range` whose copies have all been invalidated, or whose
    /// invalidation may be [delayed](delayed_invalidation).
    fn complete_writes(&mut self, range: PageRange) {
        let is_tso = self.pages.is_tso(range.first);
        let (mut ready, mut unacked) = (Vec::new(), 0);
        for page in range.pages() {
            let pending = self.pages.pending_writes.get(&page);
            let count_unacked = |pending: &PendingWrite| {
                Some(pending.copyset.as_ref()?.difference_len(&pending.acked))
            };
            let Some(remaining) = pending.and_then(count_unacked) else {
                continue;
            };
            if remaining == 0 || is_tso || mutant::triggers(Mutant::StoreEarly) {
                ready.push(page);
                unacked += remaining;
            }
        }
        if is_tso {
            self.pages.unacked_invalidations += unacked;
        }
        for page in &ready {
            self.pages.pending_writes.remove(page);
            self.pages.complete_request(*page, self.context.now);
        }
        self.make_writable(ready);
    }

    /// Makes owned pages with an empty copyset writable.
    fn make_writable(&mut self, pages: Vec<PageNumber>) {
        let Context {
            checkpoint, view, ..
        } = &mut *self.context;
        checkpoint.before_write(&pages, view);
        self.pages.set_all(pages.iter().copied(), State::Exclusive);
        view.set_access_each(pages, Access::Write);
    }
}
