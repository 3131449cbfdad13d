//! The commit token, which prevents starvation. Under optimistic concurrency control, a stream of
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

use super::Leader;
use super::pages::{Slot, Waiter};
use crate::{Span, Time};

/// Lease length as a multiple of the holder's last attempt. It allows for a slower attempt and for
/// the network latency of the grant and the commit.
const LEASE_FACTOR: u64 = 2;
/// Minimum lease. For shorter attempts, thread wake-up latency dominates.
const LEASE_MIN: Span = Span::from_millis(2);

/// The token's holder, the stations that requested it, and the commits that it delays.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct CommitToken {
    holder: Option<Holder>,
    /// The requesting members, each with the duration of its last attempt.
    queue: VecDeque<(Slot, Span)>,
    /// Deferred commits in arrival order.
    waiting: VecDeque<(Slot, Commit)>,
    waiting_bytes: usize,
    /// Pages loaded for the first deferred commit, pinned while it waits for further pages.
    pub(super) pinned_pages: Vec<Arc<PageBytes>>,
}

#[derive(Debug, Clone, Copy, Hash)]
struct Holder {
    slot: Slot,
    expires: Time,
}

impl CommitToken {
    /// Returns when the current lease expires.
    pub(super) fn due(&self) -> Option<Time> {
        self.holder.map(|holder| holder.expires)
    }

    /// Revokes the lease if it has expired, and returns whether it did.
    pub(super) fn expire(&mut self, now: Time) -> bool {
        self.holder
            .take_if(|holder| now >= holder.expires)
            .is_some()
    }

    /// Releases the token if the member holds it, and cancels the member's request.
    pub(super) fn release(&mut self, slot: Slot) {
        self.holder = self.holder.filter(|holder| holder.slot != slot);
        self.queue.retain(|(requester, _)| *requester != slot);
    }

    /// Drops the lease, request and deferred commits of a member that disconnected or was removed.
    /// The station retransmits them if it resumes.
    pub(super) fn remove_member(&mut self, slot: Slot) {
        self.release(slot);
        self.waiting.retain(|(writer, _)| *writer != slot);
        self.waiting_bytes = self
            .waiting
            .iter()
            .map(|(_, commit)| commit_size(commit))
            .sum();
    }

    /// Resets all token state when all connections are closed.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Leader {
    /// Queues a token request for a transaction whose attempts take `attempt`. A holder that
    /// requests the token again loses it and moves to the back of the queue.
    pub(super) fn request_token(&mut self, slot: Slot, attempt: Span) {
        self.token.release(slot);
        self.token.queue.push_back((slot, attempt));
    }

    /// Defers a commit while another member holds the token or all pages are being recalled.
    /// Returns the commit if it can be decided now.
    pub(super) fn defer_commit(
        &mut self,
        slot: Slot,
        commit: Commit,
    ) -> Result<Option<Commit>, Violation> {
        if self.members.get(slot).outcomes.is_decided(commit.sequence) {
            // Answer a retransmission immediately. Other stations may be waiting for its data, and
            // the sender does not know yet that it committed.
            return Ok(Some(commit));
        }
        let (token, is_recalling) = (&mut self.token, self.invalidation.full_recall.is_some());
        match token.holder {
            // During a full recall, even the holder's commit waits.
            Some(holder) if is_recalling && holder.slot == slot => token.holder = None,
            _ if is_recalling => {}
            Some(holder) if holder.slot == slot => {
                token.holder = None;
                return Ok(Some(commit));
            }
            Some(_) if mutant::triggers(Mutant::SkipToken) => return Ok(Some(commit)),
            Some(_) => {}
            None if token.waiting.is_empty() => return Ok(Some(commit)),
            // Preserve the order, because this commit may be pipelined after a deferred one.
            None => {}
        }
        let own = token.waiting.iter().filter(|(writer, _)| *writer == slot);
        let outcomes = &self.members.get(slot).outcomes;
        outcomes.check(commit.sequence, commit.acknowledged)?;
        if !outcomes.has_capacity(&commit, own.count(), self.settings.outcomes_max) {
            return Err(Violation::TooManyInFlight);
        }
        token.waiting_bytes += commit_size(&commit);
        token.waiting.push_back((slot, commit));
        if token.waiting_bytes > self.settings.token_bytes_max {
            token.holder = None;
        }
        Ok(None)
    }

    /// If the token is free, decides the deferred commits and then grants the token to the next
    /// requester.
    pub(super) fn advance_token(&mut self, now: Time) {
        while self.token.holder.is_none()
            && self.invalidation.full_recall.is_none()
            && !self.first_waits_for_pages()
        {
            if let Some((slot, commit)) = self.token.waiting.pop_front() {
                self.token.waiting_bytes -= commit_size(&commit);
                if let Err(violation) = self.process_commit(slot, commit) {
                    self.violation(slot, violation);
                }
                self.schedule_lazy_flush(now);
            } else if let Some((slot, attempt)) = self.token.queue.pop_front() {
                let lease = Span(attempt.0.saturating_mul(LEASE_FACTOR)).max(LEASE_MIN);
                let expires = now + lease.min(self.settings.token_lease_max);
                self.token.holder = Some(Holder { slot, expires });
                let stream = &mut self.members.get_mut(slot).stream;
                stream.push(self.last_commit, StreamItem::Token);
                self.make_urgent(slot);
            } else {
                return;
            }
        }
    }

    /// Requests any pages of the first deferred commit that were evicted while it waited. Returns
    /// whether there are any.
    fn first_waits_for_pages(&mut self) -> bool {
        let Some((slot, commit)) = self.token.waiting.front() else {
            return false;
        };
        let pages = commit.written_cache_lines().map(|changed| changed.page);
        let pages: Vec<_> = pages
            .filter(|page| !self.pages.is_exclusive_to(*page, *slot))
            .collect();
        let is_ready = self.pages.load(pages.into_iter(), Waiter::Token) == 0;
        if is_ready {
            self.token.pinned_pages.clear();
        }
        !is_ready
    }

    /// Returns the number and total size in bytes of the deferred commits. Used by test oracles.
    #[must_use]
    pub fn deferred_commits(&self) -> (usize, usize) {
        (self.token.waiting.len(), self.token.waiting_bytes)
    }
}

/// Returns the number of bytes that a deferred commit counts toward the size limit.
pub(super) fn commit_size(commit: &Commit) -> usize {
    size_of::<Commit>()
        + size_of_val(&commit.reads[..])
        + size_of_val(&commit.dirty[..])
        + commit.sent_writes().as_bytes().len()
}
