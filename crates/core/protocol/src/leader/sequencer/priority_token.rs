//! The priority token, which prevents starvation. Under optimistic concurrency control, a stream of
//! short transactions can abort a long one indefinitely. A station that has aborted too often
//! requests the token. While it holds the token, other stations' commits wait, so its next attempt
//! cannot conflict.
//!
//! ```text
//!   Request::Token --> queue --head--> holder: lease = 2 x attempt, at most token_lease_max
//!                        ^               |  other stations' commits wait in order
//!                        | new request   |
//!                        |               v
//!        the holder commits, returns the token, disconnects or fails, or its lease expires:
//!        the waiting commits are decided, then the next station gets the token
//! ```
//!
//! Only commits are delayed. Reads and page fetches continue. Waiting commits are decided *between*
//! two holders, so a commit waits for at most one holder however long the queue is.
//!
//! **Invariants**
//! 1. There is at most one holder.
//! 2. A commit waits for at most `token_lease_max`, and commits are decided in arrival order.
//! 3. The token is granted in request order.
//! 4. No token state outlives the requester's connection or the term.

use std::collections::VecDeque;
use std::sync::Arc;

use plurix_wire::PageBytes;
use plurix_wire::message::{Commit, StreamItem, Violation};
use plurix_wire::mutant::{self, Mutant};

use super::load_dirty_pages;
use super::outcomes::Outcomes;
use crate::leader::Settings;
use crate::leader::context::Context;
use crate::leader::pages::Waiter;
use crate::leader::slots::Slot;
use crate::leader::update_streams::UpdateStreams;
use crate::{Span, Time};

/// Lease length as a multiple of the holder's last attempt. It allows for a slower attempt and for
/// the network latency of the grant and the commit.
const LEASE_FACTOR: u64 = 2;
/// Minimum lease. For shorter attempts, thread wake-up latency dominates.
const LEASE_MIN: Span = Span::from_millis(2);

/// The token's holder, the stations that requested it, and the commits that it delays.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct PriorityToken {
    holder: Option<Holder>,
    /// The requesting members, each with the duration of its last attempt.
    queue: VecDeque<(Slot, Span)>,
    /// Deferred commits in arrival order.
    waiting: VecDeque<(Slot, Commit)>,
    waiting_bytes: usize,
    /// Pages loaded for the first deferred commit, pinned while it waits for further pages.
    pinned_pages: Vec<Arc<PageBytes>>,
}

#[derive(Debug, Clone, Copy, Hash)]
struct Holder {
    slot: Slot,
    expires: Time,
}

impl PriorityToken {
    /// Returns when the current lease expires.
    pub(crate) fn due(&self) -> Option<Time> {
        self.holder.map(|holder| holder.expires)
    }

    /// Revokes the lease if it has expired, and returns whether it did.
    pub(crate) fn expire(&mut self, now: Time) -> bool {
        let expired = self.holder.take_if(|holder| now >= holder.expires);
        expired.is_some()
    }

    /// Releases the token if the member holds it, and cancels the member's request.
    pub(crate) fn release(&mut self, slot: Slot) {
        self.holder = self.holder.filter(|holder| holder.slot != slot);
        self.queue.retain(|(requester, _)| *requester != slot);
    }

    /// Drops the lease, request and deferred commits of a member that disconnected or was removed.
    /// The station retransmits them if it resumes.
    pub(crate) fn remove_member(&mut self, slot: Slot) {
        self.release(slot);
        self.waiting.retain(|(writer, _)| *writer != slot);
        self.waiting_bytes = self.waiting.iter().map(|it| commit_size(&it.1)).sum();
    }

    /// Resets all token state when all connections are closed.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Queues a token request for a transaction whose attempts take `attempt`. A holder that
    /// requests the token again loses it and moves to the back of the queue.
    pub(crate) fn request(&mut self, slot: Slot, attempt: Span) {
        self.release(slot);
        self.queue.push_back((slot, attempt));
    }

    /// Pins a page that was loaded for the first deferred commit.
    pub(crate) fn on_loaded(&mut self, bytes: Arc<PageBytes>) {
        self.pinned_pages.push(bytes);
    }

    /// Returns the number and total size in bytes of the deferred commits.
    pub(crate) fn deferred(&self) -> (usize, usize) {
        (self.waiting.len(), self.waiting_bytes)
    }

    /// Returns whether a member's new commit must be deferred, and takes the token back if the
    /// member holds it. If `is_paused` is set, even the holder's commit waits.
    pub(super) fn must_defer(&mut self, slot: Slot, is_paused: bool) -> bool {
        let was_holder = self.holder.take_if(|holder| holder.slot == slot).is_some();
        match self.holder {
            _ if is_paused => true,
            Some(_) => !mutant::triggers(Mutant::SkipToken),
            // Wait while other commits are deferred, because this commit may be pipelined after one
            // of them and must not overtake it.
            None => !was_holder && !self.waiting.is_empty(),
        }
    }

    /// Defers a commit of the member with these `outcomes`.
    pub(super) fn defer(
        &mut self,
        slot: Slot,
        commit: Commit,
        outcomes: &Outcomes,
        settings: &Settings,
    ) -> Result<(), Violation> {
        let own = self.waiting.iter().filter(|(writer, _)| *writer == slot);
        // After a rejection, a station acknowledges the successors without waiting for their
        // outcomes. Up to one window of them may still be deferred, and they are not in flight.
        let acknowledged = own
            .clone()
            .filter(|it| it.1.sequence <= commit.acknowledged);
        let in_flight = own.count() - acknowledged.take(settings.outcomes_max).count();
        outcomes.check(&commit)?;
        if !outcomes.has_capacity(&commit, in_flight, settings.outcomes_max) {
            return Err(Violation::TooManyInFlight);
        }
        self.waiting_bytes += commit_size(&commit);
        self.waiting.push_back((slot, commit));
        if self.waiting_bytes > settings.token_bytes_max {
            self.holder = None;
        }
        Ok(())
    }

    /// If the token is free, returns the next deferred commit to decide. Once none is left, grants
    /// the token to the next requester.
    pub(crate) fn advance(
        &mut self,
        now: Time,
        streams: &mut UpdateStreams,
        cx: &mut Context,
    ) -> Option<(Slot, Commit)> {
        if self.holder.is_some() {
            return None;
        }
        if let Some((slot, commit)) = self.waiting.front() {
            // The commit's pages may have been evicted while it waited.
            let written = commit.written_cache_lines();
            if load_dirty_pages(*slot, written, Waiter::Token, &mut cx.pages) > 0 {
                return None;
            }
            self.pinned_pages.clear();
            self.waiting_bytes -= commit_size(commit);
            return self.waiting.pop_front();
        }
        let (slot, attempt) = self.queue.pop_front()?;
        let lease = Span(attempt.0.saturating_mul(LEASE_FACTOR)).max(LEASE_MIN);
        let expires = now + lease.min(cx.settings.token_lease_max);
        self.holder = Some(Holder { slot, expires });
        streams.reply(slot, StreamItem::Token, cx);
        None
    }
}

/// Returns the number of bytes that a deferred commit counts toward the size limit.
pub(crate) fn commit_size(commit: &Commit) -> usize {
    size_of::<Commit>()
        + size_of_val(&commit.reads[..])
        + size_of_val(&commit.dirty[..])
        + commit.sent_writes().as_bytes().len()
}
