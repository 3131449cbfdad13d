//! Exchanges the status of the latest checkpoint among the replicated page servers, for
//! `plurix cluster members list`.

use plurix_protocol::replication::Replica;
use plurix_store::Disk;
use plurix_wire::ServerId;
use plurix_wire::message::CheckpointStatus;
use plurix_wire::message::replication::ToServer;

use super::{Core, Output};

impl<D: Disk> Core<D> {
    /// Returns the latest known checkpoint of `server`.
    pub(super) fn checkpoint_of(&self, server: ServerId) -> Option<CheckpointStatus> {
        match self.replica.as_ref().map(Replica::id) == Some(server) {
            true => self.store.checkpoints().last().map(|it| it.status()),
            false => self.peer_checkpoints.get(&server).cloned(),
        }
    }

    /// Notifies the other servers that this one has completed a checkpoint.
    pub(super) fn announce_checkpoint(&mut self) {
        let Some(replica) = &self.replica else {
            return;
        };
        let others = replica.servers().all.iter().map(|server| server.id);
        let others: Vec<_> = others.filter(|it| *it != replica.id()).collect();
        for server in others {
            self.send_checkpoint_status(server);
        }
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
}
