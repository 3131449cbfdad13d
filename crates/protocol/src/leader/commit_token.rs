//! Fairness among writers: the token. Optimistic transactions starve whoever takes long while others
//! are quick. A station that was refused too often asks for the token; while it holds it, commits of
//! others wait, so that its next attempt cannot be refused.
//!
//! ```text
//!   Request::Token --> queue --first--> holder: Item::Token, lease = 2 x attempt, at most token_max
//!                        ^                |  commits of others wait, in order
//!                        | asks again     |
//!                        |                v
//!        its connection or life ends, it commits, returns the token, or its lease is over:
//!        what waited is decided, then the next one holds it
//! ```
//!
//! Reads, misses and everything but commits go on. What waits is decided *between* two holders, so
//! however many ask for the token, a commit waits for one of them.
//!
//! **Invariants**: one holder at a time; a commit waits for `token_lease_max` at most, and commits are
//! decided in the order in which they came; the token is granted in the order of asking; nothing of
//! it outlives the connection on which it was asked for, nor the leadership.

use std::collections::VecDeque;
use std::sync::Arc;

use plurix_wire::PageBytes;
use plurix_wire::message::{Commit, StreamItem, Violation};
use plurix_wire::mutant::{self, Mutant};

use super::Leader;
use super::pages::{Slot, Waiter};
use crate::{Span, Time};

/// A lease is so many times the holder's last attempt: the next one may take somewhat longer, and
/// grant and commit must travel.
const LEASE_FACTOR: u64 = 2;
/// A lease is no shorter than this: below, threads that have to be woken count for more than the
/// attempt.
const LEASE_MIN: Span = Span::from_millis(2);

/// Who holds the token, who wants it, and what waits for it.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct CommitToken {
    holder: Option<Holder>,
    /// Who asked for it, and for how long its attempts take.
    queue: VecDeque<(Slot, Span)>,
    /// Commits of others, in the order in which they came.
    waiting: VecDeque<(Slot, Commit)>,
    waiting_bytes: usize,
    /// Pages that have come from disk for the first of them, which may wait for more.
    pub(super) pinned_pages: Vec<Arc<PageBytes>>,
}

#[derive(Debug, Clone, Copy, Hash)]
struct Holder {
    slot: Slot,
    /// When the lease is over.
    expires: Time,
}

impl CommitToken {
    /// When [`expire`](Self::expire) is due.
    pub(super) fn due(&self) -> Option<Time> {
        self.holder.map(|holder| holder.expires)
    }

    /// Ends a lease that is over; returns whether there was one.
    pub(super) fn expire(&mut self, now: Time) -> bool {
        self.holder
            .take_if(|holder| now >= holder.expires)
            .is_some()
    }

    /// The station needs it no more.
    pub(super) fn release(&mut self, slot: Slot) {
        self.holder = self.holder.filter(|holder| holder.slot != slot);
        self.queue.retain(|(requester, _)| *requester != slot);
    }

    /// The station's connection or life has ended: what it asked for it asks for again, if it lives.
    pub(super) fn remove_member(&mut self, slot: Slot) {
        self.release(slot);
        self.waiting.retain(|(writer, _)| *writer != slot);
        self.waiting_bytes = self
            .waiting
            .iter()
            .map(|(_, commit)| commit_size(commit))
            .sum();
    }

    /// All connections end.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Leader {
    /// A member wants the token for attempts as long as `attempt`. Whoever holds it and asks again
    /// has lost it, and is the last in the queue.
    pub(super) fn request_token(&mut self, slot: Slot, attempt: Span) {
        self.token.release(slot);
        self.token.queue.push_back((slot, attempt));
    }

    /// Puts a commit aside while another member holds the token; gives it back if it may be decided
    /// now.
    pub(super) fn defer_commit(
        &mut self,
        slot: Slot,
        commit: Commit,
    ) -> Result<Option<Commit>, Violation> {
        if self.members.get(slot).outcomes.is_decided(commit.sequence) {
            // Others may wait for what it has changed, and its station has yet to learn that it has.
            return Ok(Some(commit));
        }
        let (token, is_recalling) = (&mut self.token, self.invalidation.full_recall.is_some());
        match token.holder {
            // All wait until no page is with a station.
            Some(holder) if is_recalling && holder.slot == slot => token.holder = None,
            _ if is_recalling => {}
            Some(holder) if holder.slot == slot => {
                token.holder = None;
                return Ok(Some(commit));
            }
            Some(_) if mutant::triggers(Mutant::SkipToken) => return Ok(Some(commit)),
            Some(_) => {}
            None if token.waiting.is_empty() => return Ok(Some(commit)),
            // It may follow one of those that wait.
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

    /// If nobody holds the token: decides what has waited, then grants it to the next.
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

    /// Whether the commit that is next needs pages that have left memory while it waited.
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

    /// How many commits wait for the holder of the token, and their bytes. For oracles.
    #[must_use]
    pub fn deferred_commits(&self) -> (usize, usize) {
        (self.token.waiting.len(), self.token.waiting_bytes)
    }
}

/// What a waiting commit counts for.
pub(super) fn commit_size(commit: &Commit) -> usize {
    size_of::<Commit>()
        + size_of_val(&commit.reads[..])
        + size_of_val(&commit.dirty[..])
        + commit.sent_writes().as_bytes().len()
}
