//! What others want of this station: pages that it owns, may own, or will own; and the end of its copies.
//!
//! What cannot be had yet is put off: because the page is on its way here, or because a worker here has waited for
//! it and must come to use it.
//!
//! An instruction that needs two pages may lose the first one while it waits for the second, and two stations may
//! take both from each other for ever. So who has lost a page some times while a worker waited keeps it at last,
//! until that worker has what it waits for. Only the lower rank of two does, so that no two wait for each other.

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{
    Grant, GrantContent, PageRequest, Pages, SERVED_PAGES_MAX, SequentialMessage,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{PageNumber, Rank, RankSet};

use super::state::State;
use super::{Access, Sequential, View};
use crate::{Span, Time};

/// Of a longer run, the first pages are on their way and taken while the next are copied.
const PAGES_PER_REPLY: u32 = 64;
const _: () = assert!(PAGES_PER_REPLY <= SERVED_PAGES_MAX);
/// Who has lost a page so often while a worker waited keeps it,
const MAX_LOSSES: u8 = 4;
/// also from a lower rank if it has lost it so often, lest it never gets on:
const MAX_LOSSES_TO_LOWER_RANK: u8 = 64;
/// but no longer than this, or twice as long each time that this was too short,
pub(super) const MIN_RETENTION: Span = Span::from_millis(20);
const MAX_RETENTION: Span = Span::from_millis(1000);
/// and this for each rank, so that one of two is the first to give in.
const RETENTION_PER_RANK: Span = Span::from_millis(10);

/// See the module's text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemoteRequest {
    /// Somebody wants pages.
    Fetch(PageRequest),
    /// Copies are to go.
    Invalidate { range: PageRange, new_owner: Rank },
}

/// What becomes of a page that is demanded.
#[derive(Debug, PartialEq, Eq)]
enum Disposition {
    /// Not now.
    Defer,
    /// It is another one's, perhaps.
    Forward(Rank),
    /// The asker gets a copy.
    Copy,
    /// The asker owns it from now on; these have copies, which are to go.
    Grant(GrantContent, RankSet),
    /// The copy here goes.
    Invalidate,
}

impl RemoteRequest {
    fn range(self) -> PageRange {
        match self {
            Self::Fetch(fetch) => fetch.range,
            Self::Invalidate { range, .. } => range,
        }
    }

    /// For whom it is.
    fn requester(self) -> Rank {
        match self {
            Self::Fetch(fetch) => fetch.requester,
            Self::Invalidate { new_owner, .. } => new_owner,
        }
    }

    fn with_range(self, range: PageRange) -> Self {
        match self {
            Self::Fetch(fetch) => Self::Fetch(PageRequest { range, ..fetch }),
            Self::Invalidate { new_owner, .. } => Self::Invalidate { range, new_owner },
        }
    }
}

impl<V: View> Sequential<'_, V> {
    /// Looks again at what others want.
    pub(in crate::team) fn retry_deferred(&mut self) {
        self.pages.next_check = Time(u64::MAX);
        self.poll_invalidations();
        for request in std::mem::take(&mut self.pages.deferred) {
            self.serve(request);
        }
    }

    /// Does what is demanded, as far as that can be done now.
    pub(super) fn serve(&mut self, serve: RemoteRequest) {
        let pages = serve.range().pages();
        let dispositions: Vec<(PageNumber, Disposition)> = pages
            .map(|page| (page, self.disposition(page, serve)))
            .collect();
        for group in dispositions.chunk_by(|one, other| one.1 == other.1) {
            let (first, action) = &group[0];
            let range = PageRange::new(*first, group.len() as u32);
            match (serve.with_range(range), action) {
                (deferred, Disposition::Defer) => self.pages.deferred.push(deferred),
                (RemoteRequest::Fetch(fetch), Disposition::Forward(owner)) => {
                    self.forward(fetch, *owner)
                }
                (RemoteRequest::Fetch(fetch), Disposition::Grant(content, copyset)) => {
                    self.grant(fetch, *content, copyset);
                }
                (RemoteRequest::Fetch(fetch), _) => {
                    self.record_fetch(fetch);
                    self.send_copies(fetch, SequentialMessage::ReadCopies);
                }
                (RemoteRequest::Invalidate { range, new_owner }, _) => {
                    self.invalidate(range, new_owner)
                }
            }
        }
    }

    fn disposition(&mut self, page: PageNumber, request: RemoteRequest) -> Disposition {
        let entry = *self.pages.entry(page);
        let RemoteRequest::Fetch(fetch) = request else {
            return match !self.pages.is_tso(page) && self.should_retain(page, request) {
                true => Disposition::Defer,
                false => Disposition::Invalidate,
            };
        };
        // Who waits to own a page serves those who ask meanwhile; who waits for a copy never owns it by that.
        let is_in_transit = entry.requested == Access::Write || entry.state == State::Loading;
        let reduces_access = fetch.is_write || entry.state == State::Exclusive;
        match entry.state {
            _ if is_in_transit => Disposition::Defer,
            state if state.is_owned() && !self.all_invalidations_acked() => Disposition::Defer,
            State::Invalid | State::Copy => Disposition::Forward(entry.owner),
            // It has come for a worker that is not awake yet. Else two could pass it back and forth for ever.
            State::Untouched
                if entry.retain_until > self.context.now && self.should_retain(page, request) =>
            {
                Disposition::Defer
            }
            State::Untouched | State::Loading => {
                Disposition::Grant(GrantContent::Untouched, RankSet::default())
            }
            State::Shared | State::Exclusive
                if reduces_access && self.should_retain(page, request) =>
            {
                Disposition::Defer
            }
            State::Shared | State::Exclusive if fetch.is_write => {
                let mut copyset = self.pages.copysets.get(page);
                let content = match copyset.remove(fetch.requester) {
                    false => GrantContent::Attached,
                    true => GrantContent::Cached,
                };
                Disposition::Grant(content, copyset)
            }
            State::Shared | State::Exclusive => Disposition::Copy,
        }
    }

    /// Whether the program here shall have a page for longer. If so, the demand is looked at again in time; else the
    /// page is lost.
    fn should_retain(&mut self, page: PageNumber, request: RemoteRequest) -> bool {
        let (own_rank, other, now) = (self.context.rank, request.requester(), self.context.now);
        if self
            .context
            .should_defer(self.pages.awaited > 0, Some(other))
        {
            self.pages.next_check = self
                .pages
                .next_check
                .min(self.context.hold_window.next_check());
            return true;
        }
        let (awaited, last_arrival) = (self.pages.awaited, self.pages.last_arrival);
        let (hold, timeout) = (
            self.pages.settings.page_hold_time,
            self.pages.retention_timeout,
        );
        let entry = self.pages.entry(page);
        let is_starving = entry.losses >= MAX_LOSSES_TO_LOWER_RANK
            || entry.losses >= MAX_LOSSES && own_rank < other;
        let mut until = entry.retain_until;
        if is_starving && (awaited == 0 || last_arrival > until) {
            // What the worker waited for has come, for all that one can tell: it has had its chance.
            until = until.max(last_arrival + hold);
            (entry.retain_until, entry.losses) = (until, 0);
            self.pages.retention_timeout = MIN_RETENTION;
        } else if is_starving {
            until = until + timeout + Span(RETENTION_PER_RANK.0 * u64::from(own_rank.0));
        }
        if until > now && !self.context.is_at_barrier {
            self.pages.next_check = self.pages.next_check.min(until);
            return true;
        }
        let entry = self.pages.entry(page);
        entry.losses = match awaited {
            0 => 0,
            _ => entry.losses.saturating_add(1),
        };
        if is_starving && awaited > 0 {
            self.pages.retention_timeout = Span(2 * timeout.0).min(MAX_RETENTION);
        }
        false
    }

    fn forward(&mut self, fetch: PageRequest, owner: Rank) {
        if fetch.is_write {
            for page in fetch.range.pages() {
                self.pages.entry(page).owner = fetch.requester;
            }
        }
        self.context.send(owner, SequentialMessage::Request(fetch));
    }

    pub(super) fn send_copies(
        &mut self,
        fetch: PageRequest,
        make_message: fn(Pages) -> SequentialMessage,
    ) {
        // First nobody stores, then the copies.
        self.pages.set_all(fetch.range.pages(), State::Shared);
        self.context.view.set_access(fetch.range, Access::Read);
        for range in fetch.range.chunks(PAGES_PER_REPLY) {
            for page in range.pages() {
                if !mutant::triggers(Mutant::ForgetReader) {
                    self.pages.copysets.add(page, fetch.requester);
                }
            }
            let bytes = self.context.view.copy_range(range);
            self.context
                .send(fetch.requester, make_message(Pages { range, bytes }));
        }
    }

    /// Pages are another one's from now on.
    fn grant(&mut self, fetch: PageRequest, content: GrantContent, copyset: &RankSet) {
        self.send_invalidations(fetch.range, copyset, fetch.requester);
        if content != GrantContent::Untouched {
            self.context.view.set_access(fetch.range, Access::Read);
        }
        for range in fetch.range.chunks(PAGES_PER_REPLY) {
            let bytes = match content {
                GrantContent::Attached => self.context.view.copy_range(range),
                GrantContent::Untouched | GrantContent::Cached => Default::default(),
            };
            let grant = Grant {
                pages: Pages { range, bytes },
                content,
                copyset: copyset.clone(),
            };
            self.context
                .send(fetch.requester, SequentialMessage::Grant(grant));
        }
        for page in fetch.range.pages() {
            if content != GrantContent::Untouched {
                self.context
                    .checkpoint
                    .on_page_migrated(page, &self.context.view);
            }
            self.pages.copysets.take(page);
            self.pages.pushes.forget(page);
            if self.context.hold_window.is_enabled() {
                self.pages.lost_pages.insert(page);
            }
            let entry = self.pages.entry(page);
            (entry.state, entry.owner) = (State::Invalid, fetch.requester);
            entry.was_owned = content != GrantContent::Untouched;
        }
        self.context.view.set_access(fetch.range, Access::None);
    }

    /// Has others drop their copies of pages, and tell `new_owner`.
    pub(super) fn send_invalidations(
        &mut self,
        range: PageRange,
        copyset: &RankSet,
        new_owner: Rank,
    ) {
        for holder in copyset.iter() {
            let drop = SequentialMessage::Invalidate { range, new_owner };
            self.context.send(holder, drop);
        }
    }

    fn invalidate(&mut self, range: PageRange, new_owner: Rank) {
        for page in range.pages() {
            let entry = self.pages.entry(page);
            (entry.state, entry.owner) = (State::Invalid, new_owner);
        }
        self.pages.regions.count_invalidations(range);
        if self.pages.is_tso(range.first) {
            self.delay_invalidation(range);
        } else if !mutant::triggers(Mutant::KeepCopy) {
            self.context.view.set_access(range, Access::None);
        }
        self.context
            .send(new_owner, SequentialMessage::InvalidateAck(range));
    }
}
