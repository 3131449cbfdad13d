//! Messages in flight between the stations of a team.

use std::collections::{BTreeMap, VecDeque};

use plurix_protocol::team::{Command, Peer};
use plurix_wire::Rank;
use plurix_wire::message::peer::ToPeer;

use crate::sketch::MockView;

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
