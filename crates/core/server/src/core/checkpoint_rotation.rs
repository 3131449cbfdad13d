//! Rotates checkpointing among the replicated page servers (`--checkpoint independent`).
//!
//! ```text
//!   every 1 s:  A ───── B ───── C ───── A     each writes what changed since its last one
//!                       B fails: ─ C ── A ── …
//! ```
//!
//! The server whose latest checkpoint is the oldest takes the next one. If it does not do so in
//! time, the following server does. All checkpoints are positions in the same log, so the newest of
//! them is the state that the disks can restore together, and no checkpoint depends on another
//! server's.

use std::collections::BTreeMap;

use plurix_protocol::Time;
use plurix_protocol::replication::Replica;
use plurix_store::Disk;
use plurix_wire::ServerId;
use plurix_wire::message::CheckpointStatus;
use plurix_wire::message::replication::ToServer;

use super::{Core, Output};

/// The latest checkpoint of each other page server.
#[derive(Debug, Default)]
pub(super) struct PeerCheckpoints(BTreeMap<ServerId, CheckpointStatus>);

impl<D: Disk> Core<D> {
    /// Returns the latest known checkpoint of `server`.
    pub(super) fn checkpoint_of(&self, server: ServerId) -> Option<CheckpointStatus> {
        match self.replica.as_ref().map(Replica::id) == Some(server) {
            true => self.store.checkpoints().last().map(|it| it.status()),
            false => self.peer_checkpoints.0.get(&server).cloned(),
        }
    }

    /// Records the latest checkpoint that another server has reported.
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

    /// Notifies the other servers that this one has completed a checkpoint.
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

    /// Sends the status of this server's latest checkpoint to `server`.
    pub(super) fn send_checkpoint_status(&mut self, server: ServerId) {
        let own = self.replica.as_ref().map(Replica::id);
        if let Some(checkpoint) = own.and_then(|own| self.checkpoint_of(own)) {
            let message = ToServer::Checkpointed(Box::new(checkpoint));
            self.outputs
                .push_back(Output::SendServer { server, message });
        }
    }

    /// Returns the number of servers that precede this one in the rotation.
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
