//! The event loop of a node on another host than the home.
//!
//! The *home* is the host of the original process, and a *node* runs some of its threads. The
//! *mesh* has the connections to the home and to the other nodes. The *uploader* stores a
//! *snapshot* of the node's pages for a checkpoint.
//!
//! `Node` is a state machine without network I/O. Its `receive` executes a `ToNode` command,
//! whether that comes from another host or from this loop, and its `poll` returns its output.

use std::os::fd::BorrowedFd;

use bytes::Bytes;
use plurix_coherence::{Contents, Micros};
use plurix_net::Connection;
use rustix::event::{PollFd, PollFlags};

use super::affinity::Cpus;
use super::handshake::{Handshake, accept_offer, lost};
use super::loaded_pages::LoadedPages;
use super::mesh::{Connect, Mesh};
use super::message::{ToHome, ToNode};
use super::node::{Node, Shadow};
use super::{IMMEDIATELY, Readiness, send_budget, wait};
use crate::Namespaces;
use crate::error::Result;
use crate::tracer::Events;

/// Uploads the pages of a node's snapshots to the checkpoint stores, in the background. It also
/// reads the node's pages during a restore.
pub trait Uploader {
    /// Passes on an event of the snapshot with this number. A higher number ends that snapshot.
    fn submit(&self, number: u64, event: UploadEvent);

    /// Starts to read the pages of an [order](super::DelegatingSource::delegate). The result is an
    /// [`UploadRequest::Loaded`].
    fn load(&self, order: Vec<u8>);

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
    /// [`begin_remote_snapshot`]: crate::ProcessTree::begin_remote_snapshot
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
    /// A [report](crate::ProcessTree::read_upload_reports) for the home.
    Report {
        /// The encoded report.
        report: Vec<u8>,
        /// Whether it is the last one for the snapshot.
        is_last: bool,
    },
    /// Pages that have been [read](Uploader::load) from a checkpoint. They belong to no snapshot.
    Loaded {
        /// The address of each page in the process, with its contents.
        pages: Vec<(u64, Bytes)>,
        /// The encoded [report](super::DelegatingSource::on_loaded) for the home.
        report: Vec<u8>,
    },
}

/// Checks that this host can be a node.
///
/// # Errors
/// [`Incompatible`](crate::Error::Incompatible), with the remedy, if it cannot.
pub fn check_host(_: &Namespaces) -> Result<()> {
    Shadow::new(&mut Events::default(), [0; 2]).map(drop)
}

/// Makes this host a *node*, which runs some threads of a program on another host (its *home*),
/// until either side fails. Completes the handshake on the connection `home`, and then runs the
/// node's event loop.
///
/// `connect` opens the connections to other nodes, and `uploader` stores this node's pages for
/// checkpoints.
///
/// # Errors
/// [`Incompatible`](crate::Error::Incompatible) if this host cannot run the threads, and
/// [`NodeLost`](crate::Error::NodeLost) when the connection ends.
pub fn serve(
    namespaces: &Namespaces,
    mut home: Connection,
    connect: Connect<'_>,
    uploader: &dyn Uploader,
) -> Result<std::convert::Infallible> {
    let offer = accept_offer(&mut home)?;
    let events = &mut Events::default();
    let node = &mut Node::new(events, &offer)?;
    let memory = plurix_sys::cgroup::available_memory();
    home.queue(&Handshake::Ready(Cpus::current(), memory))
        .map_err(lost)?;

    let mut remote = Remote {
        node,
        events,
        mesh: Mesh::new(home),
        connect,
        uploader,
        loaded: LoadedPages::default(),
    };
    loop {
        let deadline = remote.advance()?;
        remote.wait_for_events(namespaces, deadline)?;
    }
}

/// A node with its I/O.
struct Remote<'a> {
    node: &'a mut Node,
    events: &'a mut Events,
    mesh: Mesh,
    connect: Connect<'a>,
    uploader: &'a dyn Uploader,
    loaded: LoadedPages,
}

impl Remote<'_> {
    /// Does all of the node's work that needs no waiting, and sends the resulting messages. Returns
    /// the time at which to call this again, unless an event comes first.
    fn advance(&mut self) -> Result<Option<Micros>> {
        // Handle the `ptrace` stops that were set aside during a wait for one particular thread.
        while let Some((tid, stop)) = self.events.next_deferred() {
            self.node.on_event(self.events, tid, stop)?;
        }

        // The number of bytes of pages that may be sent. It is zero while a connection is
        // congested.
        let budget = send_budget(self.mesh.connections());
        let deadline = self.node.advance(budget)?;
        while let Some(message) = self.node.poll() {
            match message {
                // A remote node uploads its pages for a checkpoint itself.
                ToHome::Saved(number, pages) => {
                    self.uploader.submit(number, UploadEvent::Pages(pages))
                }
                message => self.mesh.queue(message)?,
            }
        }
        self.mesh.flush()?;

        // Threads that have passed a barrier resume only now, so that they do not delay the
        // messages that other nodes are waiting for.
        self.node.on_flushed()?;

        // If the flush has ended a congestion, the node can supply more pages immediately.
        let has_larger_budget = send_budget(self.mesh.connections()) > budget;
        Ok(if has_larger_budget {
            Some(IMMEDIATELY)
        } else {
            deadline
        })
    }

    /// Polls until the `deadline`, and handles what is ready: messages from other hosts, requests
    /// of the checkpoint uploader, and the page faults and `ptrace` stops of this node's threads.
    fn wait_for_events(&mut self, namespaces: &Namespaces, deadline: Option<Micros>) -> Result<()> {
        // The indices in `fds`.
        const FAULTS: usize = 0;
        const PTRACE_STOPS: usize = 1;
        const UPLOADER: usize = 2;
        const CONNECTIONS: usize = 3;
        let mut fds = vec![
            self.node.poll_faults(),
            namespaces.poll_children(),
            PollFd::from_borrowed_fd(self.uploader.waker(), PollFlags::IN),
        ];
        fds.extend(
            self.mesh
                .connections()
                .map(|it| PollFd::new(it, it.interest())),
        );
        let polled = wait(&mut fds, deadline, self.node.waiting())?;

        for message in self.mesh.receive(&polled[CONNECTIONS..])? {
            self.on_message(message)?;
        }
        if polled[UPLOADER] == Readiness::Ready {
            while let Some((number, request)) = self.uploader.poll() {
                self.on_upload_request(number, request)?;
            }
        }

        // `on_message` may have connected to other nodes. Those handshakes may have buffered
        // further messages, which `poll` would not report.
        self.mesh
            .handle_buffered(|message| self.node.receive(self.events, message))?;

        if polled[FAULTS] == Readiness::Ready {
            self.node.on_faults()?;
        }
        if polled[PTRACE_STOPS] == Readiness::Ready {
            // Clear the notification first, so that an event during the loop sets it again.
            namespaces.drain_signals();
            while let Some((tid, stop)) = self.events.try_next()? {
                self.node.on_event(self.events, tid, stop)?;
            }
        }
        Ok(())
    }

    /// Handles a message from another host. The node's state machine does no I/O, so the parts that
    /// concern the checkpoint uploader or the connections to other nodes (`mesh`) are done here.
    /// The node then gets every message but `Upload` and `Load`.
    fn on_message(&mut self, mut message: ToNode) -> Result<()> {
        self.loaded.complete(&mut message)?;
        match message {
            ToNode::Load(order) => {
                self.uploader.load(order);
                return Ok(());
            }
            ToNode::Upload(number, order) => {
                // `order` is an encoded instruction from the home, which only the uploader reads.
                self.uploader.submit(number, UploadEvent::Order(order));
                return Ok(());
            }
            ToNode::EndSnapshot | ToNode::Clear(_) => {
                // Both messages discard the snapshot that is being uploaded, if there is one.
                if let Some(number) = self.node.snapshot() {
                    self.uploader.submit(number, UploadEvent::Cancel);
                }
            }
            ToNode::Prepare(ref setup) => {
                // The addresses are present only if the set of nodes has changed.
                if let Some(addresses) = &setup.addresses {
                    self.mesh.connect(self.connect, setup.id, addresses)?;
                }
            }
            _ => {}
        }
        self.node.receive(self.events, message)
    }

    /// Handles a request of the background uploader, which stores the pages of this node's snapshot
    /// number `snapshot` for a checkpoint. The uploader either asks for more pages, or has a report
    /// for the home.
    fn on_upload_request(&mut self, snapshot: u64, request: UploadRequest) -> Result<()> {
        // The node forgets a snapshot's number once it has handed out or discarded all its pages.
        let has_pages_left = self.node.snapshot() == Some(snapshot);
        match request {
            // Command the node to queue the next pages, which `advance` passes to the uploader.
            UploadRequest::Pages if has_pages_left => {
                self.node.receive(self.events, ToNode::SendSaved)
            }
            // The snapshot has ended meanwhile, so there are no more pages.
            UploadRequest::Pages => Ok(()),
            UploadRequest::Loaded { pages, report } => {
                self.loaded.extend(pages);
                self.mesh.queue(ToHome::Loaded(report))
            }
            UploadRequest::Report { report, is_last } => {
                // If the node still has pages after the last report, the upload has failed. Discard
                // them, or the threads could wait forever for room in the snapshot's buffer.
                if is_last && has_pages_left {
                    self.node.receive(self.events, ToNode::EndSnapshot)?;
                }
                self.mesh.queue(ToHome::Uploaded {
                    snapshot,
                    report,
                    is_last,
                })
            }
        }
    }
}
