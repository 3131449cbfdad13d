//! The connections of a remote node to the home and to the other nodes.
//!
//! The *home* is the host of the original process, and a *node* runs some of its threads. Node 0
//! (`HOME_NODE`) is on the home, and all others are *remote*. A `Peer` message is addressed to a
//! node, or to the original process's memory (`MEMORY`).

use plurix_coherence::{MEMORY, NodeId};
use plurix_net::{Connection, NetError};

use super::channel::Channel;
use super::handshake::{Handshake, lost, wait_for_message};
use super::message::{ToHome, ToNode};
use super::{HOME_NODE, Readiness};
use crate::error::{Error, Result};

/// Connects to the node at an address, or accepts a connection if there is none.
pub type Connect<'a> = &'a dyn Fn(Option<&str>) -> Result<Connection>;

/// A node's connections.
pub(super) struct Mesh {
    home: Channel,
    /// The connections by node id. There is none to the home's node, to this node itself, and to a
    /// node that has become unreachable.
    nodes: Vec<Option<Channel>>,
}

impl Mesh {
    pub(super) fn new(home: Connection) -> Self {
        Self {
            home: Channel::new(home),
            nodes: Vec::new(),
        }
    }

    /// Connects this node, number `id`, directly to all other remote nodes, whose `addresses` are
    /// indexed by their ids. So that each pair has one connection, a node connects to those with
    /// lower ids, and accepts those with higher ones.
    ///
    /// `open` dials the given address, or accepts a connection if it gets `None`.
    pub(super) fn connect(
        &mut self,
        open: Connect<'_>,
        id: NodeId,
        addresses: &[String],
    ) -> Result<()> {
        self.nodes = addresses.iter().map(|_| None).collect();
        self.dial_lower_nodes(open, id, addresses)?;
        for _ in usize::from(id) + 1..addresses.len() {
            self.accept_higher_node(open)?;
        }
        Ok(())
    }

    /// Connects to the remote nodes whose ids are below `own_id`, and sends each of them that id.
    fn dial_lower_nodes(
        &mut self,
        open: Connect<'_>,
        own_id: NodeId,
        addresses: &[String],
    ) -> Result<()> {
        // Node 0 is skipped, because it is reached through the existing connection to its host.
        let lower_nodes = addresses.iter().enumerate().take(own_id.into());
        for (node, address) in lower_nodes.skip(1) {
            let mut connection = open(Some(address))?;
            connection.send(&Handshake::Hello(own_id)).map_err(lost)?;
            self.nodes[node] = Some(Channel::new(connection));
        }
        Ok(())
    }

    /// Accepts a connection. The nodes connect in any order, so each first sends its id.
    fn accept_higher_node(&mut self, open: Connect<'_>) -> Result<()> {
        let mut connection = open(None)?;
        let Handshake::Hello(node) = wait_for_message(&mut connection)? else {
            return Err(Error::NodeLost("the handshake is invalid".to_owned()));
        };
        if let Some(entry) = self.nodes.get_mut(usize::from(node)) {
            *entry = Some(Channel::new(connection));
        }
        Ok(())
    }

    /// Iterates over the open connections, starting with that to the home.
    pub(super) fn connections(&self) -> impl Iterator<Item = &Connection> {
        let channels = [&self.home].into_iter().chain(self.nodes.iter().flatten());
        channels.map(Channel::connection)
    }

    /// Applies `operation` to the direct connection to `node`. If that fails, or the connection is
    /// gone, reports the node as unreachable, and returns `T::default()`.
    fn with_connection_to<T: Default>(
        &mut self,
        node: usize,
        operation: impl FnOnce(&mut Channel) -> Result<T, NetError>,
    ) -> Result<T> {
        let result = match self.nodes.get_mut(node) {
            Some(Some(channel)) => operation(channel),
            _ => Err(NetError::Closed),
        };
        result.or_else(|error| {
            self.disconnect_and_report(node, &error)?;
            Ok(T::default())
        })
    }

    /// Drops the connection to `node`, and reports its `error` to the home. Only the home knows
    /// whether the failure matters: it is harmless while no threads run on the nodes.
    fn disconnect_and_report(&mut self, node: usize, error: &NetError) -> Result<()> {
        if let Some(entry) = self.nodes.get_mut(node) {
            *entry = None;
        }
        let report = ToHome::Unreachable(error.to_string());
        self.home.queue(report).map_err(lost)
    }

    /// Queues `message` until the next `flush`. A message for another remote node takes the direct
    /// connection to it. All others go to the home.
    pub(super) fn queue(&mut self, message: ToHome) -> Result<()> {
        // A node emits all of its messages as `ToHome`, but another node expects a `ToNode`.
        match message {
            ToHome::Peer(envelope) if is_remote(envelope.receiver) => {
                let node = usize::from(envelope.receiver);
                self.with_connection_to(node, |it| it.queue(ToNode::Peer(envelope)))
            }
            _ => self.home.queue(message).map_err(lost),
        }
    }

    /// Sends the queued messages to the other nodes and to the coordinating host (`home`), as far
    /// as each connection accepts them without blocking. The rest stays queued for the next call.
    pub(super) fn flush(&mut self) -> Result<()> {
        for node in 0..self.nodes.len() {
            if self.nodes[node]
                .as_ref()
                .is_some_and(|it| it.connection().is_sending())
            {
                self.with_connection_to(node, Channel::flush)?;
            }
        }

        // This comes last, because a failure above queues a report for the home.
        self.home.flush().map_err(lost)
    }

    /// Returns the messages that have arrived on the connections that `poll` has reported as ready.
    ///
    /// `polled` has one entry for each of [`connections`](Self::connections): first that to the
    /// coordinating host (`home`), and then only the open ones to other nodes.
    pub(super) fn receive(&mut self, polled: &[Readiness]) -> Result<Vec<ToNode>> {
        let mut polled = polled.iter().copied();
        let mut messages = Vec::new();
        if polled.next() == Some(Readiness::Ready) {
            messages = self.home.receive().map_err(lost)?;
        }
        for node in 0..self.nodes.len() {
            if self.nodes[node].is_some() && polled.next() == Some(Readiness::Ready) {
                messages.extend(self.with_connection_to(node, Channel::receive)?);
            }
        }
        Ok(messages)
    }

    /// Passes on the messages that the handshake with another node has read after its own.
    pub(super) fn handle_buffered(
        &mut self,
        mut handle: impl FnMut(ToNode) -> Result<()>,
    ) -> Result<()> {
        for channel in self.nodes.iter_mut().flatten() {
            while let Some(message) = channel.next_buffered().map_err(lost)? {
                handle(message)?;
            }
        }
        Ok(())
    }
}

/// Returns whether `receiver` is on another host than the home.
fn is_remote(receiver: NodeId) -> bool {
    !matches!(receiver, HOME_NODE | MEMORY)
}
