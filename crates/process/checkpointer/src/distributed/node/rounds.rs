//! Decides whether a message from another node is early, valid or outdated.
//!
//! A *round* lasts from starting the program's threads on the nodes until they stop again. The
//! nodes begin a round at different times, so each message carries the round of its sender.

use crate::distributed::message::{Body, Envelope};

#[derive(Debug, Default)]
pub(super) struct Rounds {
    current: u64,
    /// The last round of the previous process.
    cleared: u64,
    /// The messages of nodes that have already begun the next round.
    early_messages: Vec<Envelope>,
}

impl Rounds {
    pub(super) fn current(&self) -> u64 {
        self.current
    }

    /// Returns whether a round has begun since the previous process was cleared.
    pub(super) fn has_process(&self) -> bool {
        self.current > self.cleared
    }

    /// Begins round `number`, and returns the messages that have arrived early.
    pub(super) fn begin(&mut self, number: u64) -> Vec<Envelope> {
        self.current = number;
        std::mem::take(&mut self.early_messages)
    }

    /// Makes all messages of the rounds up to `last` outdated.
    pub(super) fn clear(&mut self, last: u64) {
        self.current = last;
        self.cleared = last;
        self.early_messages.retain(|it| it.round > last);
    }

    /// Returns `envelope` if the node must handle it now. An early message is retained for
    /// [`begin`](Self::begin), and an outdated message is dropped.
    pub(super) fn admit(&mut self, envelope: Envelope) -> Option<Envelope> {
        if envelope.round > self.current {
            self.early_messages.push(envelope);
            return None;
        }
        // Cached pages outlive a round, whereas the barrier and the futex queues do not. A page
        // message is outdated only if the cache has been cleared since the message's round.
        let is_valid = match envelope.body {
            Body::Pages(_) => envelope.round > self.cleared,
            Body::Barrier { .. } | Body::Futex(_) => envelope.round == self.current,
        };
        is_valid.then_some(envelope)
    }
}
