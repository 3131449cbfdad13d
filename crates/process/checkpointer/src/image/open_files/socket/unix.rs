//! Unix sockets of all types.
//!
//! A connection is restored as a socket pair, whose ends are then bound to their names. Only
//! sockets that share an abstract name have to be accepted from a listener again.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};

use libc::{SOCK_DGRAM, SOCK_SEQPACKET};
use rustix::event::PollFlags;
use rustix::net::{
    self, AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix,
    SocketFlags, SocketType, UCred,
};
use rustix::process::{self, Pid};

use super::diag::{self, UnixStatus, state};
use super::options::{Override, SEND_BUFFER};
use super::unix_name::{SocketFile, bind_deleted};
use super::{
    Address, Endpoint, FULL_SHUTDOWN, Handles, Inode, Message, RESTORE, Restorer, Sockets, State,
    Transport, is_ready,
};
use crate::error::{Context as _, Result, unsupported};
use crate::sys::socket::unsent;
use crate::tracer::Target;

/// Maximum number of files in one message.
const SCM_MAX_FD: usize = 253;
/// Listeners by type and abstract name.
type Listeners<'a> = BTreeMap<(i32, &'a Address), OwnedFd>;

impl Sockets {
    /// Determines the state and the file of each Unix socket.
    pub(super) fn capture_unix(
        &mut self,
        handles: &Handles,
        process: &mut Target<'_>,
    ) -> Result<()> {
        let mut statuses = BTreeMap::new();
        for (inode, _) in self.of(Transport::Unix) {
            statuses.insert(inode, diag::unix(inode)?);
        }
        for (inode, endpoint) in &mut self.endpoints {
            let Some(status) = statuses.get(inode) else {
                continue;
            };
            endpoint.state = classify(*inode, endpoint, &handles[inode], &statuses)?;
            endpoint.shutdown = status.shutdown;
            // An accepted socket reports the file of its listener.
            let may_own_file = endpoint.class.kind == SOCK_DGRAM || status.peer.is_none();
            if may_own_file && let Some(file) = status.file {
                endpoint.file = SocketFile::find(&endpoint.name, file, process);
            }
            if status
                .clients
                .iter()
                .any(|client| !statuses.contains_key(client))
            {
                self.warnings.insert(super::unaccepted_warning(endpoint));
            }
            if endpoint.state == State::Outside && endpoint.class.kind == SOCK_SEQPACKET {
                // The program would receive the reset before these messages.
                endpoint.queue.clear();
            }
        }
        for (inode, endpoint) in self.of(Transport::Unix) {
            if !self.is_reproducible(inode, endpoint) {
                return unsupported("has a Unix datagram socket that has changed its peer");
            }
        }
        Ok(())
    }

    /// Returns whether connecting and then sending can produce the state of a socket.
    fn is_reproducible(&self, inode: Inode, endpoint: &Endpoint) -> bool {
        if endpoint.class.kind != SOCK_DGRAM {
            return true;
        }
        // Without a name, a socket can receive only from the other end of a socket pair.
        let can_be_filled = endpoint.name != Address::Unnamed || endpoint.queue.is_empty();
        let is_from_peer = |message: &Message| {
            message.sender == endpoint.peer_name || message.sender == Address::Unnamed
        };
        match endpoint.state {
            State::Unconnected => can_be_filled,
            // A connected socket accepts messages only from its peer.
            _ if !endpoint.queue.iter().all(is_from_peer) => false,
            // A one-way connection needs a peer that has a name, and accepts any sender.
            State::Connected(peer) if peer != inode && !self.is_paired(inode) => {
                can_be_filled
                    && endpoint.peer_name != Address::Unnamed
                    && self.endpoints[&peer].state == State::Unconnected
            }
            _ => true,
        }
    }
}

/// Returns the state of Unix socket `inode`, given the `statuses` of all Unix sockets of the job.
/// The kernel reports the inode number 0 for a socket that is closed or has not been accepted.
fn classify(
    inode: Inode,
    endpoint: &Endpoint,
    socket: &OwnedFd,
    statuses: &BTreeMap<Inode, UnixStatus>,
) -> Result<State> {
    let status = &statuses[&inode];
    let unaccepted = |(&listener, other): (_, &UnixStatus)| {
        let position = other.clients.iter().position(|client| *client == inode)?;
        Some(State::Unaccepted { listener, position })
    };
    Ok(match status.peer {
        None if status.clients.contains(&0) => return super::refuse_unaccepted(&endpoint.name),
        None if status.state == state::LISTEN => State::Listening {
            backlog: status.backlog,
        },
        None => State::Unconnected,
        Some(0) if endpoint.class.kind == SOCK_DGRAM => State::Closed,
        Some(0) => match statuses.iter().find_map(unaccepted) {
            Some(state) if unsent(socket).is_ok_and(|bytes| bytes == 0) => state,
            Some(_) => return super::refuse_unaccepted(&endpoint.peer_name),
            None if is_ready(socket, PollFlags::ERR) => State::Reset,
            None if status.shutdown == FULL_SHUTDOWN => State::Closed,
            None => State::Outside,
        },
        Some(peer) if statuses.contains_key(&peer) => State::Connected(peer),
        Some(_) => State::Outside,
    })
}

impl<'a> Restorer<'a> {
    /// Creates and binds the Unix sockets: first those without a peer of their own, and then the
    /// pairs. Finally, connects the clients to their servers.
    pub(super) fn restore_unix(&mut self, process: &mut Target<'_>) -> Result<()> {
        let sockets = self.saved.of(Transport::Unix);
        let (paired, single): (Vec<_>, Vec<_>) =
            sockets.partition(|(inode, _)| self.saved.is_paired(*inode));

        // Each client is noted with its position in the accept queue, and with its server.
        let mut clients = Vec::new();
        for (inode, endpoint) in single {
            self.handles
                .insert(inode, endpoint.class.open().context(RESTORE)?);
            self.bind_unix(inode, endpoint, process)
                .map_err(|error| endpoint.cannot_bind(error))?;
            match endpoint.state {
                State::Listening { backlog } => {
                    net::listen(&self.handles[&inode], backlog as i32).context(RESTORE)?
                }
                State::Unaccepted { listener, position } => {
                    clients.push((position, inode, listener))
                }
                State::Connected(peer) => clients.push((0, inode, peer)),
                _ => {}
            }
        }
        let listeners = self.abstract_listeners()?;
        for (inode, endpoint) in paired {
            if !self.handles.contains_key(&inode) {
                let (socket, peer_socket) = pair(endpoint, &listeners).context(RESTORE)?;
                self.handles.insert(inode, socket);
                match endpoint.state {
                    State::Connected(peer) => self.handles.insert(peer, peer_socket),
                    _ => self.stand_ins.insert(inode, peer_socket),
                };
            }
            self.bind_unix(inode, endpoint, process)
                .map_err(|error| endpoint.cannot_bind(error))?;
        }
        clients.sort_unstable();
        for (_, inode, server) in clients {
            net::connect(&self.handles[&inode], &self.routes[&server].address).context(RESTORE)?;
        }
        Ok(())
    }

    /// Gives socket `inode` its former name, and records the route by which other sockets reach it.
    fn bind_unix(
        &mut self,
        inode: Inode,
        endpoint: &Endpoint,
        process: &mut Target<'_>,
    ) -> io::Result<()> {
        // Through a datagram socket or a named socket, the job can pass descriptors to processes
        // outside it, including those of its mapped files.
        if endpoint.class.kind == SOCK_DGRAM {
            process.events.mapped.may_be_shared = true;
        }
        let socket = &self.handles[&inode];
        // The socket had no name, or has inherited it from its listener.
        if Address::of(socket)? == endpoint.name {
            return Ok(());
        }
        let route = match &endpoint.file {
            Some(file) => file.bind(socket, &endpoint.name, process)?,
            None => bind_deleted(socket, &endpoint.name)?,
        };
        process.events.mapped.may_be_shared = true;
        self.routes.insert(inode, route);
        Ok(())
    }

    /// Returns the job's abstract listeners, and stand-ins for closed ones whose name is shared.
    fn abstract_listeners(&self) -> Result<Listeners<'a>> {
        let sockets = self.saved.of(Transport::Unix);
        let (listening, others): (Vec<_>, Vec<_>) = sockets
            .filter(|(_, endpoint)| matches!(endpoint.name, Address::Abstract(_)))
            .partition(|(_, endpoint)| endpoint.is_listening());
        let mut listeners = Listeners::new();
        for (inode, endpoint) in listening {
            let listener = self.handles[&inode].try_clone().context(RESTORE)?;
            listeners.insert((endpoint.class.kind, &endpoint.name), listener);
        }
        // Several sockets have the same name only if they were accepted from one listener.
        let mut seen = BTreeSet::new();
        for (_, endpoint) in others {
            let key = (endpoint.class.kind, &endpoint.name);
            if !seen.insert(key) && !listeners.contains_key(&key) {
                let stand_in = endpoint.class.open().context(RESTORE)?;
                bind_deleted(&stand_in, &endpoint.name)
                    .map_err(|error| endpoint.cannot_bind(error))?;
                net::listen(&stand_in, 1).context(RESTORE)?;
                listeners.insert(key, stand_in);
            }
        }
        Ok(listeners)
    }

    /// Sends the queued messages to a socket, and closes its stand-in.
    pub(super) fn fill_unix(
        &mut self,
        inode: Inode,
        endpoint: &Endpoint,
        files: &BTreeMap<usize, OwnedFd>,
    ) -> io::Result<()> {
        let socket = &self.handles[&inode];
        let stand_in = self.stand_ins.remove(&inode);
        // The stand-in remains unnamed if the real peer still has the abstract name.
        if let Some(peer) = &stand_in {
            let _ = bind_deleted(peer, &endpoint.peer_name);
        }
        // The sender needs an address, unless it is connected to the socket.
        let destination = match self.routes.get(&inode) {
            Some(route) if !self.saved.is_paired(inode) => Some(&route.address),
            _ => None,
        };
        for message in &endpoint.queue {
            let sender = match (endpoint.state, &stand_in) {
                (State::Connected(peer), _) => &self.handles[&peer],
                (_, Some(stand_in)) => stand_in,
                _ => &self.unix_sender(endpoint, &message.sender)?,
            };
            send(sender, destination, message, files)?;
        }
        match endpoint.state {
            State::Outside if endpoint.class.kind == SOCK_DGRAM => {
                drop(stand_in);
                // If the service is absent, the next message fails as if the service had exited.
                let _ = match &endpoint.peer_name {
                    Address::Path(path) if path.as_encoded_bytes()[0] == b'/' => {
                        net::connect(socket, &SocketAddrUnix::new(path)?)
                    }
                    Address::Abstract(name) => {
                        net::connect(socket, &SocketAddrUnix::new_abstract_name(name)?)
                    }
                    _ => Ok(()),
                };
            }
            // Closing a socket that has unread data resets its peer.
            State::Outside | State::Reset => drop(net::send(socket, &[0], SendFlags::DONTWAIT)?),
            _ => {}
        }
        Ok(())
    }

    /// Returns a socket from which `receiver` gets datagrams with the source address `name`.
    fn unix_sender(&self, receiver: &Endpoint, name: &Address) -> io::Result<OwnedFd> {
        let mut sockets = self.saved.of(Transport::Unix);
        if *name != Address::Unnamed
            && let Some((inode, _)) =
                sockets.find(|(_, it)| it.class == receiver.class && it.name == *name)
        {
            return self.handles[&inode].try_clone();
        }
        // The stand-in remains unnamed if the name is unavailable.
        let stand_in = receiver.class.open()?;
        let _ = bind_deleted(&stand_in, name);
        Ok(stand_in)
    }
}

/// Creates a socket and its peer. The end whose name is that of one of the `listeners` is accepted
/// from it.
fn pair(endpoint: &Endpoint, listeners: &Listeners<'_>) -> io::Result<(OwnedFd, OwnedFd)> {
    let connect = |listener| -> io::Result<_> {
        let client = endpoint.class.open()?;
        net::connect(&client, &net::getsockname(listener)?)?;
        let server = net::accept_with(listener, SocketFlags::CLOEXEC)?;
        Ok((server, client))
    };
    let kind = endpoint.class.kind;
    if let Some(listener) = listeners.get(&(kind, &endpoint.name)) {
        connect(listener)
    } else if let Some(listener) = listeners.get(&(kind, &endpoint.peer_name)) {
        let (server, client) = connect(listener)?;
        Ok((client, server))
    } else {
        let kind = SocketType::from_raw(kind as u32);
        Ok(net::socketpair(
            AddressFamily::UNIX,
            kind,
            SocketFlags::CLOEXEC,
            None,
        )?)
    }
}

/// Sends `message` with its credentials and its part of `files`, to `receiver` or else to the peer.
fn send(
    sender: &OwnedFd,
    receiver: Option<&SocketAddrUnix>,
    message: &Message,
    files: &BTreeMap<usize, OwnedFd>,
) -> io::Result<()> {
    let files: Vec<_> = message.files.iter().map(|it| files[it].as_fd()).collect();
    let mut space =
        [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SCM_MAX_FD), ScmCredentials(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&files));
    // The owner of a PID namespace may send in the name of any process that exists in it.
    if let Some(pid) = Pid::from_raw(crate::tracer::translation::restored(message.sender_pid))
        && crate::sys::namespaces::is_isolated()
        && process::test_kill_process(pid).is_ok()
    {
        let (uid, gid) = (process::getuid(), process::getgid());
        let credentials = UCred { pid, uid, gid };
        control.push(SendAncillaryMessage::ScmCredentials(credentials));
    }
    let _buffer = Override::enlarge(sender, SEND_BUFFER);
    let data = [IoSlice::new(&message.data)];
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    let sent = match receiver {
        Some(address) => net::sendmsg_addr(sender, address, &data, &mut control, flags),
        None => net::sendmsg(sender, &data, &mut control, flags),
    };
    match sent {
        Ok(count) if count == message.data.len() => Ok(()),
        Ok(_) | Err(rustix::io::Errno::AGAIN) => Err(io::Error::other(
            "its queue exceeds net.core.wmem_max or net.unix.max_dgram_qlen",
        )),
        Err(error) => Err(error.into()),
    }
}
