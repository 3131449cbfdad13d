//! What is under way between the stations of a team: a queue from each to each other.

use std::collections::{BTreeMap, VecDeque};

use plurix_protocol::team::{Command, Peer};
use plurix_wire::Rank;
use plurix_wire::message::peer::ToPeer;

use crate::sketch::MockView;

/// See the module's text.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct PeerChannels(BTreeMap<(Rank, Rank), VecDeque<ToPeer>>);

impl PeerChannels {
    /// Takes what a station wants to say; `inspect` sees each message.
    pub(crate) fn drain_peer(&mut self, peer: &mut Peer<MockView>, inspect: impl Fn(&ToPeer)) {
        while let Some(Command::Send(to, message)) = peer.poll() {
            inspect(&message);
            let queue = self.0.entry((peer.rank(), to)).or_default();
            queue.push_back(message);
        }
    }

    /// From whom to whom something is under way.
    pub(crate) fn non_empty(&self) -> impl Iterator<Item = (Rank, Rank)> {
        self.0.keys().copied()
    }

    /// The next message between two.
    pub(crate) fn deliver(&mut self, from: Rank, to: Rank) -> Option<ToPeer> {
        let queue = self.0.get_mut(&(from, to))?;
        let message = queue.pop_front();
        if queue.is_empty() {
            self.0.remove(&(from, to));
        }
        message
    }
}
