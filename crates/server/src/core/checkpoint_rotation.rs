//! Who of several page servers takes the next checkpoint, where they share that work (`--checkpoint independent`).
//!
//! ```text
//!   every 1 s:   one ───────── two ───────── three ───────── one      each writes what has changed since its own last
//!                                  ended: ─── three ──── one ──── …
//! ```
//!
//! Whoever's newest checkpoint is the oldest comes first. If it does not take one in time, it is the next one's turn. All
//! cuts are places in one log, so the newest of them is the state to which the disks reach together, and no checkpoint
//! depends on another server's.

use std::collections::BTreeMap;

use plurix_protocol::Time;
use plurix_protocol::replication::Replica;
use plurix_store::Disk;
use plurix_wire::ServerId;
use plurix_wire::message::CheckpointStatus;
use plurix_wire::message::replication::ToServer;

use super::{Core, Output};

/// The newest checkpoints of the others.
#[derive(Debug, Default)]
pub(super) struct PeerCheckpoints(BTreeMap<ServerId, CheckpointStatus>);

impl<D: Disk> Core<D> {
    /// The newest checkpoint of a page server, as far as this one knows.
    pub(super) fn checkpoint_of(&self, server: ServerId) -> Option<CheckpointStatus> {
        match self.replica.as_ref().map(Replica::id) == Some(server) {
            true => self.store.checkpoints().last().map(|it| it.status()),
            false => self.peer_checkpoints.0.get(&server).cloned(),
        }
    }

    /// Another server has taken a checkpoint, or says which one it has.
    pub(super) fn on_peer_checkpoint(
        &mut self,
        now: Time,
        server: ServerId,
        checkpoint: CheckpointStatus,
    ) {
        self.peer_checkpoints.0.insert(server, checkpoint);
        let before = self.rotation_index();
        self.leader.on_peer_checkpoint(now, before);
    }

    /// This server has taken a checkpoint: the others are told.
    pub(super) fn announce_checkpoint(&mut self) {
        let Some(replica) = &self.replica else {
            return;
        };
        let others = replica.servers().all.iter().map(|server| server.id);
        let others: Vec<_> = others.filter(|it| *it != replica.id()).collect();
        others
            .into_iter()
            .for_each(|it| self.send_checkpoint_status(it));
        let before = self.rotation_index();
        self.leader.set_rotation_index(before);
    }

    /// Says to a server which checkpoint this one has.
    pub(super) fn send_checkpoint_status(&mut self, server: ServerId) {
        let own = self.replica.as_ref().map(Replica::id);
        if let Some(checkpoint) = own.and_then(|own| self.checkpoint_of(own)) {
            let message = ToServer::Checkpointed(Box::new(checkpoint));
            self.outputs
                .push_back(Output::SendServer { server, message });
        }
    }

    /// How many servers come before this one.
    fn rotation_index(&self) -> u64 {
        let Some(replica) = &self.replica else {
            return 0;
        };
        let sort_key = |server: ServerId| {
            let checkpoint = self.checkpoint_of(server);
            let position = checkpoint.map(|it| (it.generation, it.commit));
            (position, server)
        };
        let own = sort_key(replica.id());
        let others = replica.servers().all.iter().map(|server| server.id);
        let before = others.filter(|it| {
            let participates = replica.is_connected_to(*it) && !replica.is_witness(*it);
            participates && sort_key(*it) < own
        });
        before.count() as u64
    }
}
