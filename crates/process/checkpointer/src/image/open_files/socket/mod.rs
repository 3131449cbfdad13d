//! Unix, TCP, UDP and netlink sockets.
//!
//! Sockets refer to each other, so they are captured together, after all other descriptors. A
//! restore uses only ordinary calls: it binds and connects new sockets, and sends the queued data
//! again. A temporary *stand-in* replaces each peer that is not part of the job. A peer outside the
//! job cannot be rolled back, so its stand-in resets the connection.
//!
//! An *endpoint* is the saved state of one socket, and its *name* is its local address. The
//! *companion* is the process that runs this code and supervises the job. A *handle* is the
//! companion's own descriptor of a socket.

mod accept_queue;
mod address;
mod diag;
mod inet;
mod netlink;
mod options;
mod queue;
mod tcp;
mod tcp_queue;
mod udp;
mod unix;
mod unix_name;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::PathBuf;

use libc::*;
use rustix::event::{PollFd, PollFlags};
use rustix::net::{self, AddressFamily, Shutdown, SocketFlags, SocketType};
use serde::{Deserialize, Serialize};

use super::in_flight::own_fd;
use super::{Collector, Creation, Kind, OpenFile};
use crate::error::{Context as _, Error, Result, unsupported};
use crate::sys;
use crate::tracer::Target;
pub(crate) use accept_queue::HeldConnections;
use accept_queue::{Entrance, Occupancy};
use address::Address;
use options::Options;
use queue::Message;
use unix::UnixRestorer;

const CAPTURE: &str = "inspect a socket of the program";
const RESTORE: &str = "restore a socket of the program";
/// The bits of [`Endpoint::shutdown`], as in the kernel.
const RCV_SHUTDOWN: u8 = 1;
const SEND_SHUTDOWN: u8 = 2;
const FULL_SHUTDOWN: u8 = RCV_SHUTDOWN | SEND_SHUTDOWN;

/// The inode number that a socket had at the checkpoint.
type Inode = u32;
/// What `sock_diag(7)` reports as the inode of a socket that is closed or has not been accepted.
const NO_INODE: Inode = 0;
/// The companion's descriptors of sockets.
type Handles = BTreeMap<Inode, OwnedFd>;

/// A reference to one of the job's [`Sockets`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Socket {
    pub(super) inode: Inode,
}

impl Kind for Socket {
    /// Returns whether `file` is a socket. Refuses the checkpoint for a socket other than Unix,
    /// TCP, UDP or netlink.
    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        // An `O_PATH` descriptor of a socket's file has the same type, but an absolute path.
        let is_socket = file.metadata.file_type().is_socket() && !file.path.is_absolute();
        if is_socket && let Ok(class) = file.duplicate().and_then(|it| Class::of(&it.into())) {
            // Only the refusal of an unsupported class matters here.
            class.transport()?;
        }
        Ok(is_socket)
    }

    fn capture(file: &OpenFile, _: &mut Target<'_>) -> Result<Self> {
        Ok(Self {
            inode: file.metadata.ino() as Inode,
        })
    }

    fn create(&self, context: &Creation<'_>) -> Result<OwnedFd> {
        let socket = context.sockets.handle(self.inode);
        socket.try_clone().context(RESTORE)
    }
}

/// The arguments of `socket(2)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Class {
    family: c_int,
    kind: c_int,
    protocol: c_int,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Transport {
    Unix,
    Tcp,
    Udp,
    Netlink,
}

impl Class {
    /// Asks the kernel with which arguments `socket` was created.
    fn of(socket: &OwnedFd) -> io::Result<Self> {
        Ok(Self {
            family: options::get(socket, (SOL_SOCKET, SO_DOMAIN))?,
            kind: options::get(socket, (SOL_SOCKET, SO_TYPE))?,
            protocol: options::get(socket, (SOL_SOCKET, SO_PROTOCOL))?,
        })
    }

    /// Classifies a socket with this family, type and protocol as Unix, TCP, UDP or netlink.
    /// Refuses the checkpoint for any other socket, because it cannot be restored.
    fn transport(self) -> Result<Transport> {
        match (self.family, self.kind, self.protocol) {
            (AF_UNIX, ..) => Ok(Transport::Unix),
            (AF_INET | AF_INET6, SOCK_STREAM, IPPROTO_TCP) => Ok(Transport::Tcp),
            (AF_INET | AF_INET6, SOCK_DGRAM, IPPROTO_UDP) => Ok(Transport::Udp),
            (AF_NETLINK, ..) => Ok(Transport::Netlink),
            (family, kind, protocol) => unsupported(format!(
                "has a socket of family {family}, type {kind} and protocol {protocol} open"
            )),
        }
    }

    /// Creates a new socket of this class.
    fn open(self) -> io::Result<OwnedFd> {
        let family = AddressFamily::from_raw(self.family as u16);
        let kind = SocketType::from_raw(self.kind as u32);
        let protocol = std::num::NonZero::new(self.protocol as u32).map(net::Protocol::from_raw);
        net::socket_with(family, kind, SocketFlags::CLOEXEC, protocol).map_err(Into::into)
    }
}

/// The state of one socket.
#[derive(Debug, Serialize, Deserialize)]
struct Endpoint {
    class: Class,
    transport: Transport,
    state: State,
    name: Address,
    peer_name: Address,
    file: Option<unix_name::SocketFile>,
    shutdown: u8,
    options: Options,
    /// Everything that has been sent to this socket and not yet read.
    queue: Vec<Message>,
    /// The connections that wait for a listener, from the oldest to the newest.
    accept_queue: Vec<Inode>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum State {
    Unconnected,
    Listening {
        backlog: u32,
    },
    /// Connected to a socket of the job.
    Connected(Inode),
    /// Connected to a socket outside the job.
    Outside,
    /// The peer has closed the connection.
    Closed,
    /// The connection has failed, and the program has not yet received the error.
    Reset,
}

impl Endpoint {
    /// Reads the state that all kinds of sockets have in common, such as addresses and options. The
    /// queued data, the file and the peer are filled in by later steps of the capture. Refuses the
    /// checkpoint if the socket has out-of-band data, which cannot be saved.
    fn new(socket: &OwnedFd) -> Result<Self> {
        let class = Class::of(socket).context(CAPTURE)?;
        if is_ready(socket, PollFlags::PRI) {
            return unsupported("has unread out-of-band data in a socket");
        }
        // The state, with its backlog, and the shutdown bits are only first approximations, which
        // `capture_unix`, `capture_tcp` and `capture_udp` refine later.
        let state = match options::get(socket, (SOL_SOCKET, SO_ACCEPTCONN)) {
            Ok(1) => State::Listening { backlog: 0 },
            _ => State::Unconnected,
        };
        let shutdown = if is_ready(socket, PollFlags::RDHUP) {
            RCV_SHUTDOWN
        } else {
            0
        };
        Ok(Self {
            class,
            name: Address::of(socket).context(CAPTURE)?,
            peer_name: Address::of_peer(socket).context(CAPTURE)?,
            transport: class.transport()?,
            state,
            file: None,
            shutdown,
            options: Options::capture(socket, class)?,
            queue: Vec::new(),
            accept_queue: Vec::new(),
        })
    }

    fn is_listening(&self) -> bool {
        matches!(self.state, State::Listening { .. })
    }

    /// Returns a warning for the user if the restored `socket` has another local address than this
    /// saved one, which it replaces.
    fn new_address_warning(&self, socket: &OwnedFd) -> io::Result<Option<String>> {
        if Address::of(socket)? == self.name {
            return Ok(None);
        }
        let kind = match self.transport {
            Transport::Tcp => "connection",
            _ => "socket",
        };
        Ok(Some(format!(
            "the program's {kind} at {} has a new address, because the old one is unavailable",
            self.name
        )))
    }

    /// Repeats the saved `shutdown(2)` calls on the restored `socket`. Their errors are ignored,
    /// because an unconnected socket reports one, but is shut down nevertheless.
    fn restore_shutdown(&self, socket: &OwnedFd) {
        if self.shutdown & RCV_SHUTDOWN != 0 {
            let _ = net::shutdown(socket, Shutdown::Read);
        }
        if self.shutdown & SEND_SHUTDOWN != 0 {
            let _ = net::shutdown(socket, Shutdown::Write);
        }
    }

    /// Returns the error for an address that this host cannot provide.
    fn cannot_bind(&self, error: io::Error) -> Error {
        Error::Incompatible(format!(
            "cannot bind the program's socket to {} again: {error}; make the address available, or \
             resume the job on another host",
            self.name
        ))
    }
}

/// Facts about the sockets of a running job that the kernel does not report.
#[derive(Debug, Default)]
pub(crate) struct SocketNotes {
    /// The directories in which the job has bound sockets.
    directories: BTreeSet<PathBuf>,
    /// The sockets that may hold datagrams that cannot be peeked at again.
    may_hide_datagrams: BTreeSet<Inode>,
    pub(crate) held: HeldConnections,
    /// Descriptions of the state that the restore has lost.
    pub(crate) warnings: BTreeSet<String>,
}

/// All sockets of a job.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Sockets {
    endpoints: BTreeMap<Inode, Endpoint>,
    /// Descriptions of the state that a restore loses.
    warnings: BTreeSet<String>,
}

impl Sockets {
    /// Captures all sockets that `collector` has found among the job's descriptors. First reads
    /// each socket on its own, and then determines how they are connected. Files that queued
    /// messages carry (*in-flight* files) are added to `collector`. Refuses the checkpoint if a
    /// restore would exceed the limit on open files.
    pub(super) fn capture(collector: &mut Collector, process: &mut Target<'_>) -> Result<Self> {
        let mut sockets = Self::default();
        let handles = sockets.capture_individually(collector, process)?;

        // Now that all sockets are known, find their peers and the state specific to each protocol.
        sockets.capture_unix(&handles, process)?;
        sockets.capture_udp(&handles)?;
        for (inode, endpoint) in sockets.with_transport(Transport::Netlink) {
            netlink::check_restorable(endpoint, &handles[&inode])?;
        }
        sockets.capture_tcp(&handles)?;

        // A restore cannot reconnect to a peer outside the job, and will warn about that.
        let endpoints = sockets.endpoints.values();
        let outside = endpoints.filter(|it| it.state == State::Outside);
        sockets.warnings.extend(outside.map(outside_warning));
        Ok(sockets)
    }

    /// Saves an endpoint for each socket in `collector`, without regard to its peer, and returns
    /// the handles of all sockets. Refuses the checkpoint if a restore would exceed the limit on
    /// open files.
    fn capture_individually(
        &mut self,
        collector: &mut Collector,
        process: &mut Target<'_>,
    ) -> Result<Handles> {
        let mut handles = Handles::new();
        let limit = sys::prlimit(0, RLIMIT_NOFILE, None).context(CAPTURE)?.soft;

        // A queued message can carry further sockets, and so can the accept queue of a listener.
        // They are added to `collector.sockets` during the loop.
        while let Some((inode, descriptor)) = collector.sockets.pop() {
            // A restore holds up to three descriptors for each socket: the socket, a temporary
            // peer, and the socket's file. In-flight files are counted like sockets.
            let descriptors_needed = 3 * (handles.len() + collector.in_flight.len()) as u64;
            if descriptors_needed > limit {
                let text = "has too many sockets for the limit on open files (ulimit -Hn)";
                return unsupported(text);
            }
            let socket = descriptor.duplicate().context(CAPTURE)?.into();
            let mut endpoint = Endpoint::new(&socket)?;
            if endpoint.is_listening() {
                accept_queue::hold_waiting(&socket, inode, &endpoint, process)?;
                for connection in process.file_calls.sockets.held.of(inode) {
                    let waiting = inode_of(connection).context(CAPTURE)?;
                    endpoint.accept_queue.push(waiting);
                    collector.sockets.push((waiting, own_fd(connection)));
                }
            } else if matches!(endpoint.transport, Transport::Unix | Transport::Udp) {
                // The data of a TCP connection is captured later, because that involves both ends.
                endpoint.queue =
                    queue::capture(&socket, inode, endpoint.class, collector, process)?;
            }
            self.endpoints.insert(inode, endpoint);
            handles.insert(inode, socket);
        }
        Ok(handles)
    }

    /// Iterates over the sockets of one transport.
    fn with_transport(&self, transport: Transport) -> impl Iterator<Item = (Inode, &Endpoint)> {
        self.endpoints
            .iter()
            .filter(move |(_, endpoint)| endpoint.transport == transport)
            .map(|(inode, endpoint)| (*inode, endpoint))
    }

    /// Asserts invariant 5 of the [image](crate::image) for one reference to a socket.
    pub(super) fn assert_has(&self, inode: Inode) {
        assert!(
            self.endpoints.contains_key(&inode),
            "image invariant 5: socket {inode} is missing"
        );
    }

    /// Asserts invariant 5 of the [image](crate::image) for the references between sockets.
    pub(super) fn assert_has_peers(&self) {
        for endpoint in self.endpoints.values() {
            if let State::Connected(peer) = endpoint.state {
                self.assert_has(peer);
            }
            for &connection in &endpoint.accept_queue {
                self.assert_has(connection);
            }
        }
    }

    /// Returns whether a socket is created together with its peer, or with a stand-in for it.
    fn is_created_as_pair(&self, inode: Inode) -> bool {
        match self.endpoints[&inode].state {
            State::Connected(peer) => {
                peer != inode && self.endpoints[&peer].state == State::Connected(inode)
            }
            state => matches!(state, State::Outside | State::Closed | State::Reset),
        }
    }

    /// Iterates over the open file descriptions in all queues.
    pub(super) fn in_flight(&self) -> impl Iterator<Item = usize> {
        let messages = self.endpoints.values().flat_map(|it| &it.queue);
        messages.flat_map(|it| it.files.iter().copied())
    }
}

/// Returns the warning that a restore prints for a socket whose peer is outside the job.
fn outside_warning(endpoint: &Endpoint) -> String {
    // A datagram socket has no connection to reset, and a restore tries to connect it again.
    let fate = match endpoint.class.kind {
        SOCK_DGRAM => "interrupted",
        _ => "reset",
    };
    format!(
        "the program's connection to {} was {fate}, because the peer is not part of the job; \
         requests since the checkpoint may be repeated",
        endpoint.peer_name
    )
}

/// Holds the sockets of a job during a restore.
pub(super) struct Restorer<'a> {
    saved: &'a Sockets,
    /// The TCP, UDP and netlink sockets.
    handles: Handles,
    unix: UnixRestorer<'a>,
    warnings: BTreeSet<String>,
}

impl<'a> Restorer<'a> {
    /// Prepares to restore the `saved` sockets, and starts with the warnings from their capture.
    pub(super) fn new(saved: &'a Sockets) -> Self {
        Self {
            saved,
            handles: Handles::new(),
            unix: UnixRestorer::new(saved),
            warnings: saved.warnings.clone(),
        }
    }

    /// Creates, binds and connects all sockets.
    pub(super) fn create(&mut self, process: &mut Target<'_>) -> Result<()> {
        self.unix.create(process)?;
        self.restore_tcp()?;
        self.restore_udp()?;
        for (inode, endpoint) in self.saved.with_transport(Transport::Netlink) {
            let socket = netlink::restore(endpoint, &mut self.warnings).context(RESTORE)?;
            self.handles.insert(inode, socket);
        }
        Ok(())
    }

    /// Returns the restored socket that replaces the saved socket `inode`.
    fn handle(&self, inode: Inode) -> &OwnedFd {
        match self.saved.endpoints[&inode].transport {
            Transport::Unix => &self.unix.handles[&inode],
            Transport::Tcp | Transport::Udp | Transport::Netlink => &self.handles[&inode],
        }
    }

    /// Completes the restored sockets, closes the handles, and hands the warnings about lost state
    /// to the job's [`SocketNotes`]. `files` has the files that the saved messages of Unix sockets
    /// carry, by the index of their open file description.
    pub(super) fn finish(
        &mut self,
        files: &BTreeMap<usize, OwnedFd>,
        process: &mut Target<'_>,
    ) -> Result<()> {
        for (inode, endpoint) in self.saved.with_transport(Transport::Unix) {
            self.unix
                .restore_queue(inode, endpoint, files)
                .context(RESTORE)?;
        }
        self.refill_accept_queues(&mut process.file_calls.sockets.held)?;
        // These come after the queues, because they could have prevented sending.
        self.restore_options_and_shutdowns()?;

        // The job has its own descriptors by now.
        self.handles.clear();
        self.unix.close();
        let notes: &mut SocketNotes = &mut process.file_calls.sockets;
        notes.warnings.append(&mut self.warnings);
        Ok(())
    }

    /// Makes the restored connections that the program had not accepted wait for their listeners
    /// again. If a listener has an address that this host lacks, they are closed with a warning.
    fn refill_accept_queues(&mut self, held: &mut HeldConnections) -> Result<()> {
        for (&inode, endpoint) in &self.saved.endpoints {
            let State::Listening { backlog } = endpoint.state else {
                continue;
            };
            let listener = self.handle(inode);
            let entrance = match self.unix.address_of(inode) {
                Some(address) => Entrance::Unix(address),
                None => Entrance::Tcp(endpoint.name.inet()),
            };
            let mut refill = || {
                for &connection in &endpoint.accept_queue {
                    held.hold(listener, &entrance, |_| self.handle(connection).try_clone())?;
                }
                Ok(())
            };
            let length = endpoint.accept_queue.len() as u32;
            let refilled = Occupancy { length, backlog }.with_room(listener, &mut refill);
            if refilled.is_err() && endpoint.transport == Transport::Tcp {
                let name = &endpoint.name;
                let text = format!("the unaccepted connections to {name} were closed");
                self.warnings.insert(text);
            } else {
                refilled.context(RESTORE)?;
            }
        }
        Ok(())
    }

    /// Applies the saved options and shutdowns of all sockets. An option that this host rejects
    /// only causes a warning.
    fn restore_options_and_shutdowns(&mut self) -> Result<()> {
        for (inode, endpoint) in &self.saved.endpoints {
            let socket = self.handle(*inode);
            let warnings = endpoint
                .options
                .restore(socket, endpoint.class)
                .context(RESTORE)?;
            endpoint.restore_shutdown(socket);
            self.warnings.extend(warnings);
        }
        Ok(())
    }
}

fn inode_of(socket: &OwnedFd) -> io::Result<Inode> {
    Ok(rustix::fs::fstat(socket)?.st_ino as Inode)
}

/// Polls for `event`. Unlike other calls, this does not clear a pending error.
fn is_ready(socket: &OwnedFd, event: PollFlags) -> bool {
    let mut polled = [PollFd::new(socket, event)];
    let _ = rustix::event::poll(&mut polled, Some(&Default::default()));
    polled[0].revents().contains(event)
}

/// Returns the number of unread bytes of a stream, or the length of the first datagram.
fn unread(socket: &OwnedFd) -> usize {
    rustix::io::ioctl_fionread(socket).unwrap_or(0) as usize
}

/// Returns the 32-bit word `index` of a kernel structure, or 0 if the structure is shorter.
fn word(bytes: &[u8], index: usize) -> u32 {
    let word = bytes.as_chunks().0.get(index);
    word.map_or(0, |it| u32::from_ne_bytes(*it))
}
