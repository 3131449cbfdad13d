//! The token that lets a station commit before others, as it knows of it. Whether the lease has run out
//! meanwhile only the leader knows: then the commit may be refused like any other.

use plurix_wire::message::{Batch, Request, StreamItem};

use super::{State, Station};
use crate::Span;

/// What the leader said of the token on this connection.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(super) struct CommitToken {
    /// It is asked for, or granted, and not yet spent or returned.
    requested: bool,
    /// It was granted, in a group that has not ended or has.
    granted: bool,
    held: bool,
}

impl CommitToken {
    /// A transaction that begins at the end of the group sees all that was committed before the
    /// token was granted.
    pub(super) fn on_batch(&mut self, batch: &Batch) {
        self.granted |= batch
            .items
            .iter()
            .any(|item| matches!(item, StreamItem::Token));
        self.held |= self.requested && self.granted && batch.last;
    }

    /// The leader takes it back with the commit.
    pub(super) fn on_commit(&mut self) {
        *self = Self::default();
    }
}

impl Station {
    /// Asks for the token, for a transaction whose last attempt took so long; nothing is asked while
    /// the station is no member. [`has_token`](Self::has_token) tells when it is there; it is lost
    /// with the connection.
    pub fn request_token(&mut self, attempt: Span) {
        if matches!(self.state, State::Active) {
            self.token = CommitToken {
                requested: true,
                ..CommitToken::default()
            };
            let attempt_us = u32::try_from(attempt.0 / 1_000).unwrap_or(u32::MAX);
            self.request(Request::Token { attempt_us });
        }
    }

    /// Whether the next commit of this station goes before those of others.
    #[must_use]
    pub fn has_token(&self) -> bool {
        self.token.held
    }

    /// Gives the token back, or the wish for it, if there is any.
    pub fn return_token(&mut self) {
        if std::mem::take(&mut self.token).requested {
            self.request(Request::ReturnToken);
        }
    }
}
