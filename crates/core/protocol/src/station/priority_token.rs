//! The station's view of the priority token, whose holder commits before all other stations.
//!
//! Only the leader knows whether the token's lease has expired. After expiry, the holder's commit
//! can be rejected like any other.

use plurix_wire::message::{Batch, Request, StreamItem};

use super::{State, Station};
use crate::Span;

/// The state of the priority token on the current connection.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(super) struct PriorityToken {
    /// The token has been requested and not yet used or returned.
    requested: bool,
    /// The grant has arrived, although its batch group may be incomplete.
    granted: bool,
    held: bool,
}

impl PriorityToken {
    /// Checks `batch` for a grant. The token counts as held once the batch group is complete,
    /// because a transaction that begins then sees all commits that precede the grant.
    pub(super) fn on_batch(&mut self, batch: &Batch) {
        let is_grant = |item: &StreamItem| matches!(item, StreamItem::Token);
        self.granted |= batch.items.iter().any(is_grant);
        self.held |= self.requested && self.granted && batch.last;
    }

    /// Resets the state, because a commit returns the token to the leader.
    pub(super) fn on_commit(&mut self) {
        *self = Self::default();
    }
}

impl Station {
    /// Requests the priority token for a transaction whose last attempt took `attempt`. Does
    /// nothing unless the session is active.
    ///
    /// [`has_token`](Self::has_token) reports the grant. The token is lost if the connection is
    /// lost.
    pub fn request_token(&mut self, attempt: Span) {
        if matches!(self.state, State::Active) {
            self.token = PriorityToken {
                requested: true,
                ..PriorityToken::default()
            };
            let attempt_us = u32::try_from(attempt.0 / 1_000).unwrap_or(u32::MAX);
            self.request(Request::Token { attempt_us });
        }
    }

    /// Returns whether this station holds the priority token.
    #[must_use]
    pub fn has_token(&self) -> bool {
        self.token.held
    }

    /// Returns the token to the leader, or cancels the request for it.
    pub fn return_token(&mut self) {
        if std::mem::take(&mut self.token).requested {
            self.request(Request::ReturnToken);
        }
    }
}
