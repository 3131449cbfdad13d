//! The home's connections to the nodes, and what it knows about each of them.
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! program's threads, and is itself node 0.

use std::ops::{Deref, DerefMut, Range};

use plurix_coherence::NodeId;
use plurix_net::{Connection, NetError};

use crate::distributed::affinity::Cpus;
use crate::distributed::channel::Channel;
use crate::distributed::layout::Region;
use crate::distributed::message::{Report, Setup, ToHome, ToNode};
use crate::distributed::openmp::Team;
use crate::distributed::{HOME_NODE, Link, PageProfile, send_budget};
use crate::error::{Error, Result};
use crate::image::Vdso;

/// The nodes. They can be accessed as a slice, whose indices are their ids.
#[derive(Debug)]
pub(super) struct Peers {
    nodes: Vec<Peer>,
    /// Nodes that take part from the next distribution on.
    joining: Vec<Peer>,
    /// The messages for node 0.
    inbox: Vec<ToNode>,
    /// Set whenever a message is added to `inbox`, so that the event loop runs again.
    pub(super) has_new_inbox: bool,
    /// The addresses of the nodes when they last connected to each other.
    addresses: Vec<String>,
    /// The number of the current [round](ToNode::Round).
    round: u64,
    /// Number of outstanding answers to [`ToNode::Map`].
    unconfirmed_maps: usize,
    /// Number of outstanding answers to [`ask_all`](Self::ask_all).
    unanswered_nodes: usize,
}

/// A node. It has no connection if it runs in this companion.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) name: String,
    channel: Option<Channel>,
    address: String,
    pub(super) cpus: Cpus,
    /// The latest report.
    pub(super) report: Report,
    /// Number of [`ToNode::Clear`] messages that the node has not answered.
    pub(super) unconfirmed_clears: usize,
    /// Its copy of the OpenMP team, once it has stopped.
    pub(super) team: Team,
    /// The page faults that it has recorded for a profile.
    pub(super) pages: Vec<PageProfile>,
}

impl Peers {
    /// Creates a list with only node 0, which runs in this process and is called `name`.
    pub(super) fn new(name: String) -> Self {
        Self {
            nodes: vec![Peer::new(name, None, Cpus::current())],
            joining: Vec::new(),
            inbox: Vec::new(),
            has_new_inbox: false,
            addresses: Vec::new(),
            round: 0,
            unconfirmed_maps: 0,
            unanswered_nodes: 0,
        }
    }

    pub(super) fn ids(&self) -> Range<NodeId> {
        0..self.nodes.len() as NodeId
    }

    /// Returns node 0.
    pub(super) fn home(&self) -> &Peer {
        &self.nodes[usize::from(HOME_NODE)]
    }

    /// Returns whether there is a node besides node 0, or will be one in the next distribution.
    pub(super) fn has_remote(&self) -> bool {
        self.nodes.len() + self.joining.len() > 1
    }

    /// Returns the CPUs of each node.
    pub(super) fn cpus(&self) -> Vec<&Cpus> {
        self.nodes.iter().map(|it| &it.cpus).collect()
    }

    /// Returns the number of CPUs of each node, divided among the nodes on its machine.
    pub(super) fn capacities(&self) -> Vec<f64> {
        let cpus = self.cpus();
        Vec::from_iter(cpus.iter().map(|it| it.capacity(&cpus)))
    }

    /// Returns the number of CPUs of the home, divided among the nodes on its machine. That
    /// includes those that are joining.
    pub(super) fn home_capacity(&self) -> f64 {
        let nodes = self.nodes.iter().chain(&self.joining);
        let cpus = Vec::from_iter(nodes.map(|it| &it.cpus));
        self.home().cpus.capacity(&cpus)
    }

    /// Returns the number of distinct CPUs of all nodes, including those that are joining.
    pub(super) fn total_cpus(&self) -> usize {
        Cpus::total(self.nodes.iter().chain(&self.joining).map(|it| &it.cpus))
    }

    /// Returns the size of the pages that the nodes have, in bytes.
    pub(super) fn resident_bytes(&self) -> u64 {
        self.nodes.iter().map(|it| it.report.resident).sum()
    }

    /// Adds a node for the next distribution.
    pub(super) fn join(&mut self, link: Link) {
        let peer = Peer::new(link.name, Some(link.connection), link.cpus);
        self.joining.push(Peer {
            address: link.address,
            ..peer
        });
    }

    /// Admits the joining nodes, drops those that have failed, and assigns new ids. The threads
    /// must be at home, so that a failed node has lost nothing.
    pub(super) fn update_membership(&mut self) {
        self.nodes.append(&mut self.joining);
        self.nodes
            .retain_mut(|peer| peer.discard_messages().is_ok());
        // Node 0 sorts first (`None`), and nodes on Unix sockets last (`Some(true)`): each node
        // connects to those before it, and other hosts cannot reach a Unix socket.
        self.nodes
            .sort_by_key(|peer| peer.connection().map(Connection::is_local));
    }

    /// Returns the addresses of the nodes if they have changed since the last call.
    fn take_new_addresses(&mut self) -> Option<Vec<String>> {
        let addresses = Vec::from_iter(self.nodes.iter().map(|it| it.address.clone()));
        if addresses == self.addresses {
            return None;
        }
        self.addresses.clone_from(&addresses);
        Some(addresses)
    }

    /// Iterates over the connections, which belong to the nodes from 1 on.
    pub(super) fn connections(&self) -> impl Iterator<Item = &Connection> {
        self.nodes.iter().filter_map(Peer::connection)
    }

    /// Returns whether a connection has so many unsent bytes that no pages may be queued.
    pub(super) fn is_congested(&self) -> bool {
        send_budget(self.connections()) == 0
    }

    /// Queues `message` for `node`. Node 0 runs in this process, so its messages go to an inbox,
    /// which the event loop empties with [`take_inbox`](Self::take_inbox). Those for remote nodes
    /// are sent by [`flush`](Self::flush).
    pub(super) fn send(&mut self, node: NodeId, message: ToNode) -> Result<()> {
        if node == HOME_NODE {
            self.inbox.push(message);
            self.has_new_inbox = true;
            return Ok(());
        }
        self.nodes[usize::from(node)].with_channel(|it| it.queue(message))
    }

    /// Queues a `message` for every node, including node 0.
    pub(super) fn broadcast(&mut self, message: impl Fn() -> ToNode) -> Result<()> {
        self.ids().try_for_each(|node| self.send(node, message()))
    }

    /// Asks all nodes to discard their threads and pages, and the messages of all rounds so far.
    /// Each node's messages are ignored until it has confirmed that.
    pub(super) fn request_clear(&mut self) -> Result<()> {
        let round = self.round;
        for peer in &mut self.nodes {
            peer.unconfirmed_clears += 1;
            peer.report.resident = 0;
            peer.report.available = 0;
        }
        self.broadcast(|| ToNode::Clear(round))
    }

    /// Sends each node its id, the CPUs that it may use, and the program's `vdso` with its `code`.
    /// If the set of nodes has changed, they also get each other's addresses.
    pub(super) fn send_setups(&mut self, vdso: &Vdso, code: &[u8]) -> Result<()> {
        let addresses = self.take_new_addresses();
        for id in self.ids() {
            let setup = Setup {
                id,
                nodes: self.ids().end,
                addresses: addresses.clone(),
                cpus: Cpus::share(&self.cpus(), id.into()),
                vdso: vdso.clone(),
                code: code.to_vec(),
            };
            self.send(id, ToNode::Prepare(Box::new(setup)))?;
        }
        Ok(())
    }

    /// Removes each stopped node's copy of the OpenMP team.
    pub(super) fn take_teams(&mut self) -> Vec<Team> {
        Vec::from_iter(self.nodes.iter_mut().map(|it| std::mem::take(&mut it.team)))
    }

    /// Removes the queued messages for node 0.
    pub(super) fn take_inbox(&mut self) -> Vec<ToNode> {
        std::mem::take(&mut self.inbox)
    }

    /// Sends the queued messages for the other nodes, as far as their connections have room.
    pub(super) fn flush(&mut self) -> Result<()> {
        for peer in &mut self.nodes {
            peer.with_channel(Channel::flush)?;
        }
        Ok(())
    }

    /// Returns the messages that have arrived from a remote `node`.
    pub(super) fn receive(&mut self, node: NodeId) -> Result<Vec<ToHome>> {
        self.nodes[usize::from(node)].with_channel(Channel::receive)
    }

    /// Sends changes of the layout to all nodes.
    pub(super) fn broadcast_layout(&mut self, changes: Vec<Region>) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        self.unconfirmed_maps += self.len();
        self.broadcast(|| ToNode::Map(changes.clone()))
    }

    /// Sends [`ToNode::Round`] with a new number to all nodes.
    pub(super) fn announce_round(&mut self, team: &Team, placement: &[NodeId]) -> Result<()> {
        self.round += 1;
        let number = self.round;
        self.broadcast(|| ToNode::Round {
            number,
            team: team.clone(),
            placement: placement.to_vec(),
        })
    }

    pub(super) fn announce_round_without_threads(&mut self) -> Result<()> {
        self.announce_round(&Team::default(), &[])
    }

    pub(super) fn round(&self) -> u64 {
        self.round
    }

    /// Notes that a node has applied a change of the layout.
    pub(super) fn on_mapped(&mut self) {
        self.unconfirmed_maps = self.unconfirmed_maps.saturating_sub(1);
    }

    /// Returns whether all nodes have applied all changes of the layout.
    pub(super) fn is_layout_confirmed(&self) -> bool {
        self.unconfirmed_maps == 0
    }

    /// Stops expecting confirmations of the layout, which are dropped once a distribution ends.
    pub(super) fn forget_unconfirmed_maps(&mut self) {
        self.unconfirmed_maps = 0;
    }

    /// Sends a `request` that each node answers once: [`ToNode::Stop`] or [`ToNode::GetProfile`].
    /// Only one request may be outstanding, because the answers are merely counted.
    pub(super) fn ask_all(&mut self, request: impl Fn() -> ToNode) -> Result<()> {
        self.unanswered_nodes = self.len();
        self.broadcast(request)
    }

    /// Counts a node's answer to [`ask_all`](Self::ask_all).
    pub(super) fn on_answer(&mut self) {
        self.unanswered_nodes = self.unanswered_nodes.saturating_sub(1);
    }

    pub(super) fn have_all_answered(&self) -> bool {
        self.unanswered_nodes == 0
    }
}

impl Deref for Peers {
    type Target = [Peer];

    fn deref(&self) -> &[Peer] {
        &self.nodes
    }
}

impl DerefMut for Peers {
    fn deref_mut(&mut self) -> &mut [Peer] {
        &mut self.nodes
    }
}

impl Peer {
    /// Creates the record of a node that has not reported anything yet. `connection` is `None` for
    /// the node that runs in this process.
    fn new(name: String, connection: Option<Connection>, cpus: Cpus) -> Self {
        Self {
            name,
            channel: connection.map(Channel::new),
            address: String::new(),
            cpus,
            report: Report::default(),
            unconfirmed_clears: 0,
            team: Team::default(),
            pages: Vec::new(),
        }
    }

    fn connection(&self) -> Option<&Connection> {
        self.channel.as_ref().map(Channel::connection)
    }

    /// Applies `operation` to the channel, if there is one.
    fn with_channel<T: Default>(
        &mut self,
        operation: impl FnOnce(&mut Channel) -> Result<T, NetError>,
    ) -> Result<T> {
        let Some(channel) = &mut self.channel else {
            return Ok(T::default());
        };
        operation(channel).map_err(|error| Error::NodeLost(format!("{}: {error}", self.name)))
    }

    /// Reads and drops this node's messages from an ended distribution, so that the next
    /// distribution does not see them. Fails if the connection is broken.
    ///
    /// The confirmations of [`ToNode::Clear`] are still counted, because the node's messages are
    /// ignored until all of those have arrived.
    fn discard_messages(&mut self) -> Result<()> {
        loop {
            let messages: Vec<ToHome> = self.with_channel(Channel::receive)?;
            if messages.is_empty() {
                return Ok(());
            }
            let answers = messages.iter().filter(|it| matches!(it, ToHome::Cleared));
            self.unconfirmed_clears -= answers.count();
        }
    }
}
