//! The parts that the models of a team share: protocol state machines, messages in flight, and
//! common invariants.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash, Hasher};
use std::ops::{Deref, DerefMut};

use plurix_protocol::team::{Command, Peer};
use plurix_wire::Rank;
use plurix_wire::message::peer::ToPeer;

use crate::mock_view::MockView;

pub(crate) const NO_ERROR: &str = "correct stations accept each other's messages";
pub(crate) const VALUES: &str = "a load returns the latest store";
pub(crate) const NO_DEADLOCK: &str = "every worker finishes";

/// A station's protocol state machine, hashed by its `Debug` output.
#[derive(Debug, Clone)]
pub(crate) struct HashedPeer(pub(crate) Peer<MockView>);

impl Hash for HashedPeer {
    fn hash<H: Hasher>(&self, state: &mut H) {
        format!("{:?}", self.0).hash(state);
    }
}

impl Deref for HashedPeer {
    type Target = Peer<MockView>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for HashedPeer {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// One FIFO queue for each pair of sender and receiver.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct PeerChannels(BTreeMap<(Rank, Rank), VecDeque<ToPeer>>);

impl PeerChannels {
    /// Queues the outgoing messages of `peer`, and calls `inspect` on each.
    pub(crate) fn drain_peer(&mut self, peer: &mut Peer<MockView>, inspect: impl Fn(&ToPeer)) {
        while let Some(Command::Send(to, message)) = peer.poll() {
            inspect(&message);
            let queue = self.0.entry((peer.rank(), to)).or_default();
            queue.push_back(message);
        }
    }

    /// Returns the pairs of sender and receiver that have a message in flight.
    pub(crate) fn non_empty(&self) -> impl Iterator<Item = (Rank, Rank)> {
        self.0.keys().copied()
    }

    /// Removes and returns the next message from `from` to `to`.
    pub(crate) fn deliver(&mut self, from: Rank, to: Rank) -> Option<ToPeer> {
        let queue = self.0.get_mut(&(from, to))?;
        let message = queue.pop_front();
        if queue.is_empty() {
            self.0.remove(&(from, to));
        }
        message
    }
}
