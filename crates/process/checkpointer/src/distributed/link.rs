//! The connections of a node on another host than the home, and that node's event loop.

use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use plurix_coherence::{Contents, MEMORY, NodeId};
use plurix_net::{Connection, NetError};
use plurix_wire::frame::Message;
use rustix::event::{PollFd, PollFlags};
use serde::{Deserialize, Serialize};

use super::affinity::Cpus;
use super::message::{ToHome, ToNode};
use super::node::{Node, Shadow};
use super::{Invalidation, credit, receive, wait};
use crate::error::{Error, Result};
use crate::image::monotonic_clocks;
use crate::tracer::Events;
use crate::{CpuFeatures, Namespaces};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of round trips of which the fastest synchronizes the clocks (Cristian, "Probabilistic
/// clock synchronization", Distributed Computing 1989).
const CLOCK_SAMPLES: usize = 16;

/// What a node must know about a program before it can run its threads.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Offer {
    pub(super) cpu: CpuFeatures,
    pub(super) is_profiling: bool,
    pub(super) invalidation: Invalidation,
    /// By how many nanoseconds the program's monotonic clocks are ahead of the home's companion.
    pub(super) clock_shifts: [i64; 2],
}

#[derive(Debug, Serialize, Deserialize)]
enum Handshake {
    Offer(Offer),
    GetClocks,
    Clocks([i64; 2]),
    Ready(Cpus),
    /// Identifies a node that has connected to another one.
    Hello(NodeId),
}

impl Message for Handshake {}

/// The home's connection to a node that is ready to run threads.
#[derive(Debug)]
pub struct Link {
    pub(super) connection: Connection,
    /// Names the node in messages.
    pub(super) name: String,
    /// Where other nodes can connect to the node.
    pub(super) address: String,
    pub(super) cpus: Cpus,
}

/// Connects to the node at an address, or accepts a connection if there is none.
pub type Connect<'a> = &'a dyn Fn(Option<&str>) -> Result<Connection>;

/// Uploads the pages of a node's snapshots to the checkpoint stores, in the background.
pub trait Uploader {
    /// Passes on an event of the snapshot with this number. A higher number ends that snapshot.
    fn submit(&self, number: u64, event: UploadEvent);

    /// Returns the next request, with the number of its snapshot.
    fn poll(&self) -> Option<(u64, UploadRequest)>;

    /// Returns a descriptor that is readable while [`poll`](Self::poll) may have a request.
    fn waker(&self) -> BorrowedFd<'_>;
}

/// A message from a node to its [`Uploader`].
#[derive(Debug)]
pub enum UploadEvent {
    /// One of the orders that were passed to [`begin_remote_snapshot`].
    ///
    /// [`begin_remote_snapshot`]: crate::Process::begin_remote_snapshot
    Order(Vec<u8>),
    /// Some pages of the snapshot, or its end.
    Pages(Option<Contents>),
    /// The home has abandoned the checkpoint.
    Cancel,
}

/// A message from an [`Uploader`] to its node.
#[derive(Debug)]
pub enum UploadRequest {
    /// Asks for one [`UploadEvent::Pages`].
    Pages,
    /// A [report](crate::ProcessTree::read_upload_reports) for the home, and whether it is the last.
    Report(Vec<u8>, bool),
}

impl Link {
    /// Makes an offer to the node that [serves](serve) `connection`, and waits until it is ready.
    ///
    /// # Errors
    /// [`Error::NodeLost`] if the node refuses the offer or does not answer.
    pub fn open(
        mut connection: Connection,
        offer: &Offer,
        [name, address]: [String; 2],
    ) -> Result<Self> {
        let mut message = Handshake::Offer(offer.clone());
        loop {
            if let Handshake::Ready(cpus) = exchange(&mut connection, Some(&message))? {
                return Ok(Self {
                    connection,
                    name,
                    address,
                    cpus,
                });
            }
            let own = monotonic_clocks();
            message = Handshake::Clocks([0, 1].map(|it| own[it] + offer.clock_shifts[it]));
        }
    }

    /// Returns the number of CPUs that this host and the nodes of `links` have together.
    #[must_use]
    pub fn total_cpus(links: &[Self]) -> usize {
        Cpus::total(links.iter().map(|it| &it.cpus).chain([&Cpus::current()]))
    }
}

fn lost(error: NetError) -> Error {
    Error::NodeLost(error.to_string())
}

/// Sends `message`, if there is one, and waits for the peer's next message.
fn exchange(connection: &mut Connection, message: Option<&Handshake>) -> Result<Handshake> {
    let start = Instant::now();
    message
        .map_or(Ok(()), |it| connection.queue(it))
        .map_err(lost)?;
    while let Some(remaining) = HANDSHAKE_TIMEOUT.checked_sub(start.elapsed()) {
        connection.flush().map_err(lost)?;
        connection.receive().map_err(lost)?;
        if let Some(reply) = connection.next().map_err(lost)? {
            return Ok(reply);
        }
        connection.wait(remaining).map_err(lost)?;
    }
    Err(Error::NodeLost("the handshake timed out".to_owned()))
}

/// Receives the offer, and converts its clock shifts to this host.
fn accept_offer(connection: &mut Connection) -> Result<Offer> {
    let Handshake::Offer(mut offer) = exchange(connection, None)? else {
        return Err(Error::NodeLost("the handshake is invalid".to_owned()));
    };
    offer.cpu.check_host()?;
    let mut fastest = i64::MAX;
    for _ in 0..CLOCK_SAMPLES {
        let before = monotonic_clocks();
        let reply = exchange(connection, Some(&Handshake::GetClocks))?;
        let round_trip = monotonic_clocks()[0] - before[0];
        if let Handshake::Clocks(clocks) = reply
            && round_trip < fastest
        {
            fastest = round_trip;
            offer.clock_shifts = [0, 1].map(|it| clocks[it] - before[it] - round_trip / 2);
        }
    }
    Ok(offer)
}

/// Checks that this host can be a node.
///
/// # Errors
/// [`Error::Incompatible`], with the remedy, if it cannot.
pub fn check_host(_: &Namespaces) -> Result<()> {
    Shadow::new(&mut Events::default(), [0; 2]).map(drop)
}

/// A node's connections to the other nodes, by their ids. The home is node 0.
struct Mesh {
    home: Connection,
    nodes: Vec<Option<Connection>>,
}

impl Mesh {
    /// Connects node `id` to the nodes before it, and accepts the connections of those after it.
    fn connect(&mut self, connect: Connect<'_>, id: NodeId, addresses: &[String]) -> Result<()> {
        self.nodes = addresses.iter().map(|_| None).collect();
        for (node, address) in addresses.iter().enumerate().take(id.into()).skip(1) {
            let mut connection = connect(Some(address))?;
            connection.send(&Handshake::Hello(id)).map_err(lost)?;
            self.nodes[node] = Some(connection);
        }
        for _ in usize::from(id) + 1..addresses.len() {
            let mut connection = connect(None)?;
            let Handshake::Hello(node) = exchange(&mut connection, None)? else {
                return Err(Error::NodeLost("the handshake is invalid".to_owned()));
            };
            if let Some(entry) = self.nodes.get_mut(usize::from(node)) {
                *entry = Some(connection);
            }
        }
        Ok(())
    }

    fn connections(&self) -> impl Iterator<Item = &Connection> {
        [&self.home].into_iter().chain(self.nodes.iter().flatten())
    }

    /// Applies `operation` to the connection to `node`. The home decides about a failure, because
    /// that is harmless while the threads are gathered.
    fn with_node<T: Default>(
        &mut self,
        node: usize,
        operation: impl FnOnce(&mut Connection) -> Result<T, NetError>,
    ) -> Result<T> {
        let connection = self.nodes.get_mut(node).and_then(Option::as_mut);
        let result = connection.map_or(Err(NetError::Closed), operation);
        result.or_else(|error| {
            self.nodes.get_mut(node).map(Option::take);
            let message = ToHome::Unreachable(error.to_string());
            self.home.queue(&message).map_err(lost)?;
            Ok(T::default())
        })
    }

    /// Sends the messages of `node`, with one write per connection.
    fn send(&mut self, node: &mut Node, uploader: &dyn Uploader) -> Result<()> {
        while let Some(mut message) = node.poll() {
            if let ToHome::Peer(envelope) = &mut message {
                envelope.pack();
            }
            match message {
                ToHome::Peer(it) if it.receiver != 0 && it.receiver != MEMORY => {
                    self.with_node(it.receiver.into(), |link| link.queue(&ToNode::Peer(it)))?;
                }
                ToHome::Saved(number, pages) => uploader.submit(number, UploadEvent::Pages(pages)),
                _ => self.home.queue(&message).map_err(lost)?,
            }
        }
        for node in 0..self.nodes.len() {
            if self.nodes[node]
                .as_ref()
                .is_some_and(Connection::is_sending)
            {
                self.with_node(node, Connection::flush)?;
            }
        }
        self.home.flush().map(drop).map_err(lost)
    }
}

/// Runs threads for the home at the other end of `home`, until either side fails.
///
/// # Errors
/// [`Error::Incompatible`] if this host cannot run the threads, and [`Error::NodeLost`] when the
/// connection ends.
pub fn serve(
    namespaces: &Namespaces,
    mut home: Connection,
    connect: Connect<'_>,
    uploader: &dyn Uploader,
) -> Result<std::convert::Infallible> {
    let offer = accept_offer(&mut home)?;
    let events = &mut Events::default();
    let mut node = Node::new(events, &offer)?;
    (home.queue(&Handshake::Ready(Cpus::current()))).map_err(lost)?;
    let nodes = Vec::new();
    let mut mesh = Mesh { home, nodes };
    loop {
        while let Some((tid, stop)) = events.next_deferred() {
            node.on_event(events, tid, stop)?;
        }
        let granted = credit(mesh.connections());
        let deadline = node.advance(granted)?;
        mesh.send(&mut node, uploader)?;
        node.resume_released()?;
        let deadline = (credit(mesh.connections()) > granted)
            .then_some(0)
            .or(deadline);
        let mut fds = vec![node.poll_faults(), namespaces.poll_children()];
        fds.push(PollFd::from_borrowed_fd(uploader.waker(), PollFlags::IN));
        fds.extend(mesh.connections().map(|it| PollFd::new(it, it.interest())));
        let ready = wait(&mut fds, deadline, node.may_poll())?;
        let open = (0..mesh.nodes.len()).filter(|it| mesh.nodes[*it].is_some());
        let mut messages = Vec::new();
        if ready[3] {
            messages = receive(&mut mesh.home).map_err(lost)?;
        }
        for (peer, _) in Vec::from_iter(open.zip(&ready[4..]).filter(|it| *it.1)) {
            messages.extend(mesh.with_node(peer, receive)?);
        }
        for message in messages {
            match (message, node.snapshot()) {
                (ToNode::Upload(number, order), _) => {
                    uploader.submit(number, UploadEvent::Order(order));
                }
                (message @ (ToNode::EndSnapshot | ToNode::Clear(_)), Some(number)) => {
                    uploader.submit(number, UploadEvent::Cancel);
                    node.receive(events, message)?;
                }
                (message, _) => {
                    if let ToNode::Prepare(setup) = &message
                        && let Some(addresses) = &setup.addresses
                    {
                        mesh.connect(connect, setup.id, addresses)?;
                    }
                    node.receive(events, message)?;
                }
            }
        }
        while let Some((number, request)) = ready[2].then(|| uploader.poll()).flatten() {
            match request {
                UploadRequest::Pages if node.snapshot() == Some(number) => {
                    node.receive(events, ToNode::SendSaved)?;
                }
                UploadRequest::Pages => {}
                UploadRequest::Report(report, is_last) => {
                    // The threads must not wait for pages that a failed upload never takes.
                    if is_last && node.snapshot() == Some(number) {
                        node.receive(events, ToNode::EndSnapshot)?;
                    }
                    let message = ToHome::Uploaded(number, report, is_last);
                    mesh.home.queue(&message).map_err(lost)?;
                }
            }
        }
        // The handshake may have read more than its own message.
        for connection in mesh.nodes.iter_mut().flatten() {
            while let Some(message) = connection.next().map_err(lost)? {
                node.receive(events, message)?;
            }
        }
        if ready[0] {
            node.on_faults()?;
        }
        if ready[1] {
            namespaces.reset_children();
            while let Some((tid, stop)) = events.next(false)? {
                node.on_event(events, tid, stop)?;
            }
        }
    }
}
