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
//!    the invalidation.
//! 2. A page has exactly one owner, or its ownership is in transit in exactly one message.
//! 3. When all workers of a team wait at a barrier, only [pushed copies](update_push) are in
//!    flight, so each page belongs to one station's checkpoint shard.
//! 4. A page that a worker has waited for is retained long enough for that worker to make progress.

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

use super::super::{Context, Error, NoDebug, ensure};
use super::copyset::Copysets;
use super::prefetch::{SequentialPrefetcher, StridePrefetcher};
use super::regions::Regions;
use super::{Access, Bound, Consistency, PageProtocol, ProtocolState, Region, Sharing, View};
use crate::page_set::PageSet;
use crate::team::hold_window::Resource;
use crate::{Span, Time};
use fault::needs_request;
use migratory::MigratoryDetector;
use serve::RemoteRequest;
use state::{Entry, State};
use update_push::PushPredictor;

/// The sequential consistency protocol: its state, borrowed together with the station's context.
type Sequential<'a, V> = Bound<'a, SequentialPages, V>;

/// A station's state for sequential pages.
#[derive(Debug, Clone, Default)]
pub(super) struct SequentialPages {
    regions: Regions<Entry>,
    /// Copysets of the pages that this station owns.
    copysets: Copysets,
    /// Predicts non-sequential read faults.
    read_predictor: NoDebug<StridePrefetcher>,
    /// Predicts write faults that have to wait for other stations.
    write_predictor: NoDebug<StridePrefetcher>,
    /// Detects reads that are followed by a write.
    migratory: NoDebug<MigratoryDetector>,
    /// Number of misses in each cluster of pages since the last barrier.
    cluster_misses: NoDebug<FxHashMap<u32, u8>>,
    /// Predicts the copies that other stations need after a barrier.
    pushes: PushPredictor,
    /// Pages whose ownership moved to another station since the last barrier. Faults on many of
    /// these pages indicate contention.
    lost_pages: FxHashSet<PageNumber>,
    read_streams: NoDebug<SequentialPrefetcher>,
    write_streams: NoDebug<SequentialPrefetcher>,
    /// Number of pages with an outstanding request.
    in_flight: u64,
    /// Outstanding requests for write access.
    pending_writes: FxHashMap<PageNumber, PendingWrite>,
    /// Remote requests that cannot be served yet.
    deferred: Vec<RemoteRequest>,
    /// Maximum time for which a contended page is retained while workers wait for other pages.
    retention_timeout: Span,
    /// When deferred requests must be reconsidered.
    next_check: Time,
}

/// Progress of a request for write access to a page.
#[derive(Debug, Clone, Default)]
struct PendingWrite {
    /// The copyset to invalidate. `None` until ownership is granted.
    copyset: Option<RankSet>,
    /// Stations that have acknowledged the invalidation.
    acked: RankSet,
}

impl ProtocolState for SequentialPages {
    fn new<V>(context: &Context<V>) -> Self {
        Self {
            regions: Regions::new(context.rank, context.size),
            retention_timeout: context.settings.min_retention,
            next_check: Time(u64::MAX),
            ..Self::default()
        }
    }

    fn needs_clock(&self) -> bool {
        !self.regions.is_empty()
    }

    fn next_timeout(&self) -> Time {
        self.next_check
    }

    fn has_deferred_work(&self) -> bool {
        !self.deferred.is_empty()
    }

    fn resident_pages(&self) -> PageSet {
        (self.regions).checkpoint_shard(None, |entry| entry.state.is_resident())
    }

    fn sharing(&self, page: PageNumber) -> Option<Sharing> {
        let entry = self.regions.get(page)?;
        entry.state.is_owned().then(|| Sharing {
            is_exclusive: entry.state == State::Exclusive,
            copyset: self.copysets.get(page),
        })
    }
}

impl SequentialPages {
    /// Returns the entry of `page`, which must be in a sequential region.
    fn entry(&mut self, page: PageNumber) -> &mut Entry {
        let entry = self.regions.get_mut(page);
        entry.expect("the caller checked that the page is in a sequential region")
    }

    fn set_all(&mut self, pages: impl IntoIterator<Item = PageNumber>, state: State) {
        for page in pages {
            self.entry(page).state = state;
        }
    }
}

impl<V: View> PageProtocol for Sequential<'_, V> {
    fn claims(&self, model: Consistency) -> bool {
        model == Consistency::Sequential
    }

    fn add_region(&mut self, region: Region) -> bool {
        let own_rank = self.context.rank;
        self.pages.regions.add(region, |initial_rank, manager| {
            Entry::new(initial_rank.unwrap_or(manager), own_rank)
        });
        true
    }

    fn is_valid(&self, message: &ToPeer) -> bool {
        let ToPeer::Sequential(message) = message else {
            return true;
        };
        let size = self.context.size;
        let (range, are_ranks_valid) = match message {
            SequentialMessage::Request(request) => (request.range, request.requester.0 < size),
            SequentialMessage::ReadCopies(it) | SequentialMessage::Push(it) => (it.range, true),
            SequentialMessage::Grant(grant) => (grant.pages.range, grant.copyset.is_within(size)),
            SequentialMessage::Invalidate { range, new_owner } => (*range, new_owner.0 < size),
            SequentialMessage::InvalidateAck(range) => (*range, true),
        };
        are_ranks_valid && self.pages.regions.contains(range)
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
        let (now, settings) = (self.context.now, &self.context.settings);
        let entry = self.pages.entry(page);
        let is_ready = entry.state.access() >= access;
        if is_ready {
            let until = now + Span(settings.page_hold_time.0 / settings.use_time_divisor);
            entry.retain_until = until;
            if !self.pages.deferred.is_empty() {
                // The worker is about to use the page, so retry the deferred requests as soon as
                // the retention time ends.
                self.pages.next_check = self.pages.next_check.min(until);
            }
        } else if !std::mem::replace(&mut entry.is_awaited, true) {
            self.context.hold_window.awaited_pages += 1;
            self.context.hold_window.on_wait(now);
            if self.pages.lost_pages.contains(&page) {
                self.context.hold_window.on_contention(Resource::Page(page));
            }
        }
        Ok(is_ready)
    }

    fn access_range(&mut self, range: PageRange, access: Access) -> Result<bool, Error> {
        let mut is_ready = true;
        for page in range.pages() {
            is_ready &= self.access(page, access)?;
            if !is_ready && self.pages.in_flight >= u64::from(self.context.settings.max_in_flight) {
                return Ok(false);
            }
        }
        Ok(is_ready)
    }

    fn prefetch(&mut self, range: PageRange) {
        let (mut rest, limit) = (range, u64::from(self.context.settings.max_in_flight));
        while let Some(entry) = self.pages.regions.get(rest.first)
            && rest.count > 0
            && self.pages.in_flight < limit
        {
            let max_pages = u64::from(rest.count).min(limit - self.pages.in_flight) as u32;
            let requested = match needs_request(entry, Access::Read) {
                true => self.request_range(rest.first, max_pages, Access::Read),
                false => 1,
            };
            rest.first.0 = rest.first.0.wrapping_add(requested);
            rest.count -= requested;
        }
    }

    fn handle(&mut self, from: Rank, message: &ToPeer) -> Result<(), Error> {
        let ToPeer::Sequential(message) = message else {
            return Ok(());
        };
        match *message {
            SequentialMessage::Request(request) => self.serve(RemoteRequest::Fetch(request)),
            SequentialMessage::ReadCopies(ref pages) => self.on_copies(from, pages)?,
            SequentialMessage::Push(ref pages) => self.on_pushed_copies(from, pages)?,
            SequentialMessage::Grant(ref grant) => self.on_grant(from, grant)?,
            SequentialMessage::Invalidate { range, new_owner } => {
                let is_copy = |page| self.pages.entry(page).state == State::Copy;
                let violation = "invalidation of a copy that this station does not have";
                ensure(range.pages().all(is_copy), from, violation)?;
                self.serve(RemoteRequest::Invalidate { range, new_owner });
            }
            SequentialMessage::InvalidateAck(range) => self.on_invalidation_ack(from, range)?,
        }
        self.retry_deferred();
        Ok(())
    }

    fn on_pages_loaded(&mut self, pages: &Pages) -> Result<(), Error> {
        let is_loading = |entry: Entry| entry.state == State::Loading;
        let arrived = self.pages.regions.select(pages.range.pages(), is_loading);
        for range in PageRange::coalesce(arrived) {
            self.pages.set_all(range.pages(), State::Shared);
            for page in range.pages() {
                self.wake(page);
            }
            self.context.install(range, pages);
        }
        self.retry_deferred();
        Ok(())
    }

    fn tick(&mut self) {
        if self.context.now >= self.pages.next_check {
            self.retry_deferred();
        }
    }

    fn quiesce(&mut self) -> bool {
        self.pages.migratory = NoDebug::default();
        self.pages.cluster_misses.clear();
        self.pages.lost_pages.clear();
        self.context.hold_window.reset_contention();
        self.retry_deferred();
        let is_quiescent = self.pages.in_flight == 0;
        if is_quiescent {
            self.push_copies();
        }
        is_quiescent
    }

    fn begin_checkpoint(&mut self, dirty: Option<&PageSet>) -> u64 {
        let pages = &mut *self.pages;
        let regions = &pages.regions;
        let shard = regions.checkpoint_shard(dirty, |entry| entry.state.is_resident());
        let exclusive = regions.select(shard.iter(), |entry| entry.state == State::Exclusive);
        pages.set_all(exclusive.iter().copied(), State::Shared);
        let is_read_only = |entry: Entry| entry.state.access() == Access::Read;
        let settings = &self.context.settings;
        for range in pages.regions.coalesce(exclusive, settings, is_read_only) {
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
        let mut states = self.pages.regions.entries().map(|(_, entry)| entry.state);
        states.any(|state| state.is_owned() && !state.is_resident())
    }
}

impl<V: View> Sequential<'_, V> {
    /// Completes the outstanding request for `page`.
    fn complete_request(&mut self, page: PageNumber) {
        self.pages.in_flight -= 1;
        self.pages.entry(page).requested = Access::None;
        self.wake(page);
    }

    /// Ends a local worker's wait for `page`, and retains the page until the worker has had time to
    /// retry its access.
    fn wake(&mut self, page: PageNumber) {
        let entry = self.pages.entry(page);
        if std::mem::take(&mut entry.is_awaited) {
            entry.retain_until = self.context.now + self.context.settings.wake_up_timeout;
            self.context.hold_window.awaited_pages -= 1;
            self.context.hold_window.last_page_arrival = self.context.now;
        }
    }

    /// Installs requested copies. Some may already be present because they were also pushed.
    fn on_copies(&mut self, from: Rank, pages: &Pages) -> Result<(), Error> {
        let mut missing = Vec::new();
        for page in pages.range.pages() {
            let entry = self.pages.entry(page);
            match (entry.state, entry.requested) {
                (State::Invalid, Access::Read) => missing.push(page),
                (State::Copy, Access::Read) => {}
                _ => return Err(Error::Violation(from, "unrequested page copy")),
            }
            (entry.state, entry.owner) = (State::Copy, from);
            self.complete_request(page);
        }
        for range in PageRange::coalesce(missing) {
            self.install_copies(range, pages);
        }
        Ok(())
    }

    /// Installs pushed copies. A request that crossed the push still gets its own reply.
    fn on_pushed_copies(&mut self, from: Rank, pages: &Pages) -> Result<(), Error> {
        for page in pages.range.pages() {
            let entry = self.pages.entry(page);
            let is_missing = entry.state == State::Invalid;
            ensure(is_missing, from, "push of a page that is already present")?;
            entry.state = State::Copy;
            if entry.requested == Access::None {
                entry.owner = from;
            }
            self.wake(page);
        }
        self.install_copies(pages.range, pages);
        Ok(())
    }

    fn install_copies(&mut self, range: PageRange, pages: &Pages) {
        self.context.statistics.fetched += u64::from(range.count);
        self.context.install(range, pages);
    }

    /// Takes ownership of the granted pages.
    fn on_grant(&mut self, from: Rank, grant: &Grant) -> Result<(), Error> {
        let (pages, content, copyset) = (&grant.pages, grant.content, &grant.copyset);
        for page in pages.range.pages() {
            let entry = self.pages.entry(page);
            let is_expected = match (content, entry.state) {
                (GrantContent::Untouched, State::Invalid) => entry.requested != Access::None,
                (GrantContent::Cached, State::Copy) | (GrantContent::Attached, State::Invalid) => {
                    entry.requested == Access::Write
                }
                _ => false,
            };
            ensure(is_expected, from, "unrequested ownership grant")?;
            entry.owner = self.context.rank;
            if content == GrantContent::Untouched {
                entry.state = State::Untouched;
                self.pages.pending_writes.remove(&page);
                self.complete_request(page);
            } else {
                entry.state = State::Shared;
                // The previous owner may have changed the page since the last checkpoint.
                self.context.checkpoint.mark_dirty(page);
                self.pages.pending_writes.entry(page).or_default().copyset = Some(copyset.clone());
            }
        }
        if content == GrantContent::Attached {
            self.context.statistics.fetched += u64::from(pages.range.count);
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
            let Some(pending) = self.pages.pending_writes.get_mut(&page) else {
                let violation = "unexpected invalidation acknowledgment";
                return Err(Error::Violation(from, violation));
            };
            pending.acked.insert(from);
        }
        self.complete_writes(range);
        Ok(())
    }

    /// Completes the pending writes in `range` whose copies have all been invalidated.
    fn complete_writes(&mut self, range: PageRange) {
        let mut ready = Vec::new();
        for page in range.pages() {
            if let Some(pending) = self.pages.pending_writes.get(&page)
                && let Some(copyset) = &pending.copyset
                && (copyset.difference_len(&pending.acked) == 0
                    || mutant::triggers(Mutant::StoreEarly))
            {
                ready.push(page);
            }
        }
        for page in &ready {
            self.pages.pending_writes.remove(page);
            self.complete_request(*page);
        }
        self.make_writable(ready);
    }

    /// Makes owned pages with an empty copyset writable.
    fn make_writable(&mut self, pages: Vec<PageNumber>) {
        let view = &mut self.context.view;
        self.context.checkpoint.before_write(&pages, view);
        self.pages.set_all(pages.iter().copied(), State::Exclusive);
        view.set_access_each(pages, Access::Write);
    }
}
