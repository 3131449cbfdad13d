//! Serves remote requests for sequential pages: fetches, which are answered or forwarded to the
//! probable owner, and invalidations.
//!
//! A request is deferred if the page is in transit to this station, or if a local worker has waited
//! for the page and has not used it yet.
//!
//! An instruction that touches two pages can lose the first while it waits for the second, so two
//! stations could livelock. A station that has repeatedly lost a page while a worker was waiting
//! therefore retains it until the awaited page arrives. Only the lower rank of the two does so,
//! which prevents deadlock.

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Grant, GrantContent, PageRequest, Pages, SequentialMessage};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{PageNumber, Rank, RankSet};

use super::state::State;
use super::{Access, Sequential, View};
use crate::team::pages::group_by_value;
use crate::{Span, Time};

/// A request from another station, which may have to be deferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemoteRequest {
    /// A request for copies or for ownership.
    Fetch(PageRequest),
    /// A request to invalidate local copies and acknowledge that to `new_owner`.
    Invalidate { range: PageRange, new_owner: Rank },
}

/// How a remote request is handled for one page.
#[derive(Debug, PartialEq, Eq)]
enum Disposition {
    /// Retry later.
    Defer,
    /// Forward the request to this probable owner.
    Forward(Rank),
    /// Send a copy to the requester.
    Copy,
    /// Transfer ownership to the requester, and invalidate this copyset.
    Grant(GrantContent, RankSet),
    /// Invalidate the local copy.
    Invalidate,
}

impl RemoteRequest {
    fn range(self) -> PageRange {
        match self {
            Self::Fetch(fetch) => fetch.range,
            Self::Invalidate { range, .. } => range,
        }
    }

    /// Returns the station that is waiting for this request.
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
    /// Retries the deferred requests.
    pub(super) fn retry_deferred(&mut self) {
        self.pages.next_check = Time(u64::MAX);
        for request in std::mem::take(&mut self.pages.deferred) {
            self.serve(request);
        }
    }

    /// Serves as much of `request` as possible and defers the rest.
    pub(super) fn serve(&mut self, request: RemoteRequest) {
        use RemoteRequest::{Fetch, Invalidate};
        let decide = |page| (page, self.disposition(page, request));
        let dispositions: Vec<_> = request.range().pages().map(decide).collect();
        for (range, disposition) in group_by_value(&dispositions) {
            match (request.with_range(range), disposition) {
                (deferred, Disposition::Defer) => self.pages.deferred.push(deferred),
                (Fetch(fetch), Disposition::Forward(owner)) => self.forward(fetch, *owner),
                (Fetch(fetch), Disposition::Grant(content, copyset)) => {
                    self.grant(fetch, *content, copyset);
                }
                (Fetch(fetch), _) => {
                    self.record_fetch(fetch);
                    self.send_copies(fetch, SequentialMessage::ReadCopies);
                }
                (Invalidate { range, new_owner }, _) => self.invalidate(range, new_owner),
            }
        }
    }

    fn disposition(&mut self, page: PageNumber, request: RemoteRequest) -> Disposition {
        let entry = *self.pages.entry(page);
        let RemoteRequest::Fetch(fetch) = request else {
            return match self.should_retain(page, request) {
                true => Disposition::Defer,
                false => Disposition::Invalidate,
            };
        };
        // A station that is waiting for ownership queues requests. One that is waiting for a copy
        // will not become the owner, so it forwards them.
        let is_in_transit = entry.requested == Access::Write || entry.state == State::Loading;
        let is_unused = entry.retain_until > self.context.now;
        let reduces_access = fetch.is_write || entry.state == State::Exclusive;
        match entry.state {
            _ if is_in_transit => Disposition::Defer,
            State::Invalid | State::Copy => Disposition::Forward(entry.owner),
            // Defer the request if the page arrived for a worker that has not run yet. Otherwise
            // two stations could pass the page back and forth forever.
            State::Untouched if is_unused && self.should_retain(page, request) => {
                Disposition::Defer
            }
            State::Untouched | State::Loading => {
                Disposition::Grant(GrantContent::Untouched, RankSet::default())
            }
            _ if reduces_access && self.should_retain(page, request) => Disposition::Defer,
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

    /// Returns whether to retain `page` for the local program. If so, schedules a retry of
    /// `request`. Otherwise counts the loss of the page.
    fn should_retain(&mut self, page: PageNumber, request: RemoteRequest) -> bool {
        let (own_rank, other, now) = (self.context.rank, request.requester(), self.context.now);
        if self.context.should_defer(Some(other)) {
            let window = &self.context.hold_window;
            self.pages.next_check = self.pages.next_check.min(window.next_check);
            return true;
        }
        let (window, settings) = (&self.context.hold_window, &self.context.settings);
        let (awaited, last_arrival) = (window.awaited_pages, window.last_page_arrival);
        let timeout = self.pages.retention_timeout;
        let entry = self.pages.entry(page);
        let is_starving = entry.losses >= settings.max_losses_to_lower_rank
            || entry.losses >= settings.max_losses && own_rank < other;
        let mut until = entry.retain_until;
        if is_starving && (awaited == 0 || last_arrival > until) {
            // The other page that the worker was waiting for appears to have arrived. Retain this
            // page briefly once more, so that the worker can use both.
            until = until.max(last_arrival + settings.page_hold_time);
            (entry.retain_until, entry.losses) = (until, 0);
            self.pages.retention_timeout = settings.min_retention;
        } else if is_starving {
            until = until + timeout + Span(settings.retention_per_rank.0 * u64::from(own_rank.0));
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
            self.pages.retention_timeout = Span(2 * timeout.0).min(settings.max_retention);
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

    /// Sends read-only copies to the requester, in messages that `wrap` constructs.
    pub(super) fn send_copies(&mut self, fetch: PageRequest, wrap: fn(Pages) -> SequentialMessage) {
        // Write-protect the pages before copying them.
        self.pages.set_all(fetch.range.pages(), State::Shared);
        self.context.view.set_access(fetch.range, Access::Read);
        for range in fetch.range.chunks(self.context.settings.pages_per_reply) {
            for page in range.pages() {
                if !mutant::triggers(Mutant::ForgetReader) {
                    self.pages.copysets.add(page, fetch.requester);
                }
            }
            let bytes = self.context.view.export(range);
            self.context
                .send(fetch.requester, wrap(Pages { range, bytes }));
        }
    }

    /// Transfers ownership of the pages to the requester.
    fn grant(&mut self, fetch: PageRequest, content: GrantContent, copyset: &RankSet) {
        self.send_invalidations(fetch.range, copyset, fetch.requester);
        if content != GrantContent::Untouched {
            self.context.view.set_access(fetch.range, Access::Read);
        }
        for range in fetch.range.chunks(self.context.settings.pages_per_reply) {
            let bytes = match content {
                GrantContent::Attached => self.context.view.export(range),
                GrantContent::Untouched | GrantContent::Cached => Default::default(),
            };
            let grant = SequentialMessage::Grant(Grant {
                pages: Pages { range, bytes },
                content,
                copyset: copyset.clone(),
            });
            self.context.send(fetch.requester, grant);
        }
        for page in fetch.range.pages() {
            if content != GrantContent::Untouched {
                let view = &self.context.view;
                self.context.checkpoint.on_page_migrated(page, view);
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

    /// Asks `copyset` to invalidate `range` and to send the acknowledgments to `new_owner`.
    pub(super) fn send_invalidations(
        &mut self,
        range: PageRange,
        copyset: &RankSet,
        new_owner: Rank,
    ) {
        for holder in copyset.iter() {
            let message = SequentialMessage::Invalidate { range, new_owner };
            self.context.send(holder, message);
        }
    }

    fn invalidate(&mut self, range: PageRange, new_owner: Rank) {
        for page in range.pages() {
            let entry = self.pages.entry(page);
            (entry.state, entry.owner) = (State::Invalid, new_owner);
        }
        self.context.statistics.count_invalidations(range);
        if !mutant::triggers(Mutant::KeepCopy) {
            self.context.view.set_access(range, Access::None);
        }
        self.context
            .send(new_owner, SequentialMessage::InvalidateAck(range));
    }
}
