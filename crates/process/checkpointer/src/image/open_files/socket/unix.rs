//! Unix sockets of all types.
//!
//! A connection is restored as a socket pair, whose ends are then bound to their names. Only
//! sockets that share an abstract name have to be accepted from a listener again.
//!
//! The *job* is the tree of processes that is checkpointed, and the *companion* is the process that
//! runs this code. An *endpoint* is the saved state of one socket, its *name* is its local address,
//! and its *class* is its family, type (`kind`) and protocol. Sockets are identified by their inode
//! numbers. A *handle* is the companion's descriptor of a socket. A *stand-in* is a temporary
//! socket that replaces one that is closed or outside the job. A *route* is an address that reaches
//! a restored socket even if its file is deleted.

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
use super::unix_name::{SocketFile, bind_without_file};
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
    /// Completes the saved state of each Unix socket with what `sock_diag(7)` reports: its peer,
    /// its shutdown state and its file. Refuses the checkpoint if a restore could not reproduce
    /// that state. Records a warning for unaccepted clients from outside the job, which are lost.
    pub(super) fn capture_unix(
        &mut self,
        handles: &Handles,
        process: &mut Target<'_>,
    ) -> Result<()> {
        let mut statuses = BTreeMap::new();
        for (inode, _) in self.with_transport(Transport::Unix) {
            statuses.insert(inode, diag::unix(inode)?);
        }

        for (inode, endpoint) in &mut self.endpoints {
            // Only Unix sockets have a status.
            let Some(status) = statuses.get(inode) else {
                continue;
            };
            endpoint.state = classify(*inode, endpoint, &handles[inode], &statuses)?;
            endpoint.shutdown = status.shutdown;

            // An accepted socket reports the file of its listener, and must not create that file
            // too. So connected stream sockets are saved without a file.
            let may_own_file = endpoint.class.kind == SOCK_DGRAM || status.peer.is_none();
            if may_own_file && let Some(file_inode) = status.file {
                endpoint.file = SocketFile::find(&endpoint.name, file_inode, process);
            }

            // `clients` is a listener's accept queue.
            let is_outside_job = |client: &Inode| !statuses.contains_key(client);
            if status.clients.iter().any(is_outside_job) {
                self.warnings.insert(super::unaccepted_warning(endpoint));
            }
            if endpoint.state == State::Outside && endpoint.class.kind == SOCK_SEQPACKET {
                // A restore resets this connection, and the program would receive the reset before
                // these messages, so they are not saved.
                endpoint.queue.clear();
            }
        }

        // This check needs the states of the peers, so it follows the loop above.
        for (inode, endpoint) in self.with_transport(Transport::Unix) {
            if !self.is_reproducible(inode, endpoint) {
                return unsupported("has a Unix datagram socket that has changed its peer");
            }
        }
        Ok(())
    }

    /// Returns whether a restore can reproduce the peer and the queue of a Unix socket, given that
    /// it first connects the sockets and then sends the saved messages. That can fail only for a
    /// datagram socket, which may have changed its peer after it has received messages.
    fn is_reproducible(&self, inode: Inode, endpoint: &Endpoint) -> bool {
        if endpoint.class.kind != SOCK_DGRAM {
            return true;
        }
        // Unless the socket is restored as one end of a pair, its messages are sent to its name.
        let has_name_or_no_messages =
            endpoint.name != Address::Unnamed || endpoint.queue.is_empty();
        // A sender that had no name may have been the peer.
        let is_from_peer = |message: &Message| {
            message.sender == endpoint.peer_name || message.sender == Address::Unnamed
        };
        match endpoint.state {
            State::Unconnected => has_name_or_no_messages,
            // A connected socket accepts messages only from its peer.
            _ if !endpoint.queue.iter().all(is_from_peer) => false,
            // The peer is not connected back to this socket. To be connected to, the peer must have
            // a name, and must not be connected to a third socket.
            State::Connected(peer) if peer != inode && !self.is_created_as_pair(inode) => {
                has_name_or_no_messages
                    && endpoint.peer_name != Address::Unnamed
                    && self.endpoints[&peer].state == State::Unconnected
            }
            // The socket is connected to itself, or is paired with its peer or a stand-in.
            _ => true,
        }
    }
}

/// Returns the state to save for the Unix socket `inode`, given the `sock_diag(7)` `statuses` of
/// all Unix sockets of the job. Refuses the checkpoint if an unaccepted connection may hold data.
fn classify(
    inode: Inode,
    endpoint: &Endpoint,
    socket: &OwnedFd,
    statuses: &BTreeMap<Inode, UnixStatus>,
) -> Result<State> {
    /// The inode number of a socket that is closed or has not been accepted.
    const NO_INODE: Inode = 0;

    let status = &statuses[&inode];
    let find_in_accept_queue = |(&listener, other): (_, &UnixStatus)| {
        let position = other.clients.iter().position(|client| *client == inode)?;
        Some(State::Unaccepted { listener, position })
    };
    Ok(match status.peer {
        // There is no peer, so this is a listener or an unconnected socket. A closed client in a
        // listener's accept queue may have left data, which cannot be read.
        None if status.clients.contains(&NO_INODE) => {
            return super::refuse_unaccepted(&endpoint.name);
        }
        None if status.state == state::LISTEN => State::Listening {
            backlog: status.backlog,
        },
        None => State::Unconnected,
        // The peer is closed or unaccepted. A datagram socket's peer can only be closed.
        Some(NO_INODE) if endpoint.class.kind == SOCK_DGRAM => State::Closed,
        Some(NO_INODE) => match statuses.iter().find_map(find_in_accept_queue) {
            // A listener of the job has yet to accept the connection. That can be saved only if
            // this socket has sent nothing, because the data cannot be read.
            Some(unaccepted) if unsent(socket).is_ok_and(|bytes| bytes == 0) => unaccepted,
            Some(_) => return super::refuse_unaccepted(&endpoint.peer_name),
            // No listener of the job has the connection. A peer that closes shuts this socket down,
            // and leaves an error if it had unread data. Otherwise, the listener is outside.
            None if is_ready(socket, PollFlags::ERR) => State::Reset,
            None if status.shutdown == FULL_SHUTDOWN => State::Closed,
            None => State::Outside,
        },
        // The peer is open, in the job or outside it.
        Some(peer) if statuses.contains_key(&peer) => State::Connected(peer),
        Some(_) => State::Outside,
    })
}

impl<'a> Restorer<'a> {
    /// Re-creates, binds and connects the job's Unix sockets. Their queues are filled later.
    pub(super) fn restore_unix(&mut self, process: &mut Target<'_>) -> Result<()> {
        let sockets = self.saved.with_transport(Transport::Unix);
        // A paired socket is created together with its peer, or with a temporary stand-in for a
        // peer that is closed or outside the job. The single ones are created on their own.
        let (paired, single): (Vec<_>, Vec<_>) =
            sockets.partition(|(inode, _)| self.saved.is_created_as_pair(*inode));

        // Create the single sockets. Those that must connect to another one are noted as clients,
        // each with its position in the accept queue (0 for datagrams) and its server.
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

        // Create the pairs. Some are accepted from a listener, so its queue must still be empty.
        let listeners = self.abstract_listeners()?;
        self.create_unix_pairs(paired, &listeners, process)?;

        // Connect in the order of the positions, which reproduces the accept queues.
        clients.sort_unstable();
        for (_, inode, server) in clients {
            net::connect(&self.handles[&inode], &self.routes[&server].address).context(RESTORE)?;
        }
        Ok(())
    }

    /// Creates each of the connected Unix `sockets` together with its peer, and binds it. If the
    /// peer was closed or outside the job, a temporary stand-in takes its place. A socket with an
    /// abstract name is accepted from the one of `listeners` that has the name.
    fn create_unix_pairs(
        &mut self,
        sockets: Vec<(Inode, &Endpoint)>,
        listeners: &Listeners<'_>,
        process: &mut Target<'_>,
    ) -> Result<()> {
        for (inode, endpoint) in sockets {
            let was_created_with_peer = self.handles.contains_key(&inode);
            if !was_created_with_peer {
                let (socket, peer_socket) = pair(endpoint, listeners).context(RESTORE)?;
                self.handles.insert(inode, socket);
                match endpoint.state {
                    State::Connected(peer) => self.handles.insert(peer, peer_socket),
                    _ => self.stand_ins.insert(inode, peer_socket),
                };
            }
            self.bind_unix(inode, endpoint, process)
                .map_err(|error| endpoint.cannot_bind(error))?;
        }
        Ok(())
    }

    /// Binds the restored Unix socket `inode` to its former name. Records a route to it: an address
    /// that works during the restore, even if the socket's file has been deleted.
    ///
    /// Also sets `may_be_shared` for a datagram socket or a bound one, which can reach outside
    /// processes. The job could then pass them a file that it maps, and checkpoints can no longer
    /// assume that only the job writes to that file.
    fn bind_unix(
        &mut self,
        inode: Inode,
        endpoint: &Endpoint,
        process: &mut Target<'_>,
    ) -> io::Result<()> {
        if endpoint.class.kind == SOCK_DGRAM {
            process.events.mapped.may_be_shared = true;
        }

        let socket = &self.handles[&inode];
        // Nothing needs binding if the socket had no name, or has inherited it from its listener.
        if Address::of(socket)? == endpoint.name {
            return Ok(());
        }
        let route = match &endpoint.file {
            Some(file) => file.bind(socket, &endpoint.name, process)?,
            // The name is abstract, or its file is deleted or belongs to a listener.
            None => bind_without_file(socket, &endpoint.name)?,
        };
        process.events.mapped.may_be_shared = true;
        self.routes.insert(inode, route);
        Ok(())
    }

    /// Returns listeners from which connections with an abstract name can be accepted again, by
    /// socket type and name. Only one socket can be bound to such a name, so all others must
    /// inherit it from a listener.
    ///
    /// These are the job's own listeners, and temporary stand-ins for those that it has closed.
    fn abstract_listeners(&self) -> Result<Listeners<'a>> {
        let sockets = self.saved.with_transport(Transport::Unix);
        let (listening, others): (Vec<_>, Vec<_>) = sockets
            .filter(|(_, endpoint)| matches!(endpoint.name, Address::Abstract(_)))
            .partition(|(_, endpoint)| endpoint.is_listening());
        let mut listeners = Listeners::new();
        for (inode, endpoint) in listening {
            let listener = self.handles[&inode].try_clone().context(RESTORE)?;
            listeners.insert((endpoint.class.kind, &endpoint.name), listener);
        }

        // Several sockets have the same name only if they were accepted from one listener. So the
        // second occurrence of a name without a listener shows that a stand-in is needed.
        let mut seen = BTreeSet::new();
        for (_, endpoint) in others {
            let key = (endpoint.class.kind, &endpoint.name);
            if !seen.insert(key) && !listeners.contains_key(&key) {
                let stand_in = endpoint.class.open().context(RESTORE)?;
                bind_without_file(&stand_in, &endpoint.name)
                    .map_err(|error| endpoint.cannot_bind(error))?;
                net::listen(&stand_in, 1).context(RESTORE)?;
                listeners.insert(key, stand_in);
            }
        }
        Ok(listeners)
    }

    /// Puts the saved messages back into the queue of the Unix socket `inode`, by sending them
    /// again. `files` has the files that they carry.
    ///
    /// If the former peer was closed or outside the job, a temporary stand-in sends the messages.
    /// It is then closed, so that the program sees the connection end. If the peer was outside the
    /// job or had reset the connection, that close is made a reset. A datagram socket is instead
    /// connected to its outside peer again.
    pub(super) fn fill_unix(
        &mut self,
        inode: Inode,
        endpoint: &Endpoint,
        files: &BTreeMap<usize, OwnedFd>,
    ) -> io::Result<()> {
        let socket = &self.handles[&inode];
        let stand_in = self.stand_ins.remove(&inode);
        // Give the stand-in the peer's name. It stays unnamed if the real peer still has the name.
        if let Some(peer) = &stand_in {
            let _ = bind_without_file(peer, &endpoint.peer_name);
        }

        // Send the messages. The sender needs an address, unless it is the other end of a pair.
        let destination = match self.routes.get(&inode) {
            Some(route) if !self.saved.is_created_as_pair(inode) => Some(&route.address),
            _ => None,
        };
        for message in &endpoint.queue {
            let sender = match (endpoint.state, &stand_in) {
                (State::Connected(peer), _) => &self.handles[&peer],
                (_, Some(stand_in)) => stand_in,
                // An unconnected datagram socket may have a different sender for each message.
                _ => &self.unix_sender(endpoint, &message.sender)?,
            };
            send(sender, destination, message, files)?;
        }

        match endpoint.state {
            State::Outside if endpoint.class.kind == SOCK_DGRAM => {
                // Close the stand-in first, so that the connection cannot reach it by its name.
                drop(stand_in);
                reconnect_outside(socket, &endpoint.peer_name)?;
            }
            // Send a byte to the stand-in. Closing it with unread data resets the connection.
            State::Outside | State::Reset => drop(net::send(socket, &[0], SendFlags::DONTWAIT)?),
            _ => {}
        }
        Ok(())
    }

    /// Returns a socket from which a restore can send a saved datagram to `receiver` again, so that
    /// it has the source address `name`. That is the job's socket with this name, or else a
    /// temporary stand-in.
    fn unix_sender(&self, receiver: &Endpoint, name: &Address) -> io::Result<OwnedFd> {
        let mut sockets = self.saved.with_transport(Transport::Unix);
        if *name != Address::Unnamed
            && let Some((inode, _)) =
                sockets.find(|(_, it)| it.class == receiver.class && it.name == *name)
        {
            return self.handles[&inode].try_clone();
        }
        // If the name is unavailable, the datagram is sent without a source address.
        let stand_in = receiver.class.open()?;
        let _ = bind_without_file(&stand_in, name);
        Ok(stand_in)
    }
}

/// Tries to connect the restored datagram `socket` to its former peer outside the job, such as
/// syslog. A failure to connect is ignored: the program's next message then fails as if the peer
/// had exited. Only an invalid `peer_name` is an error.
fn reconnect_outside(socket: &OwnedFd, peer_name: &Address) -> io::Result<()> {
    let address = match peer_name {
        Address::Path(path) if path.as_encoded_bytes()[0] == b'/' => SocketAddrUnix::new(path)?,
        Address::Abstract(name) => SocketAddrUnix::new_abstract_name(name)?,
        // The peer had no name, or a path relative to an unknown directory.
        _ => return Ok(()),
    };
    let _ = net::connect(socket, &address);
    Ok(())
}

/// Creates a connected pair of Unix sockets, and returns the one for `endpoint` and its peer.
/// Normally that is a `socketpair`. If one end had the abstract name of one of the `listeners`,
/// however, that end is accepted from the listener, because it cannot be bound to the same name.
fn pair(endpoint: &Endpoint, listeners: &Listeners<'_>) -> io::Result<(OwnedFd, OwnedFd)> {
    let connect = |listener| -> io::Result<_> {
        let client = endpoint.class.open()?;
        net::connect(&client, &net::getsockname(listener)?)?;
        let server = net::accept_with(listener, SocketFlags::CLOEXEC)?;
        Ok((server, client))
    };
    let kind = endpoint.class.kind;
    if let Some(listener) = listeners.get(&(kind, &endpoint.name)) {
        // `endpoint` was the accepted end.
        connect(listener)
    } else if let Some(listener) = listeners.get(&(kind, &endpoint.peer_name)) {
        // Its peer was the accepted end.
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

/// Sends a saved `message` from `sender` again: to the address `receiver`, or else to the connected
/// peer. Attaches the files that the message carried, which `files` has by index, and if possible
/// the original sender's credentials.
fn send(
    sender: &OwnedFd,
    receiver: Option<&SocketAddrUnix>,
    message: &Message,
    files: &BTreeMap<usize, OwnedFd>,
) -> io::Result<()> {
    let carried: Vec<_> = message.files.iter().map(|it| files[it].as_fd()).collect();
    let mut space =
        [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SCM_MAX_FD), ScmCredentials(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&carried));

    // If the job has its own PID namespace (`is_isolated`), the companion may send in the name of
    // any process that still exists. A message without credentials has the id 0, for which
    // `from_raw` returns `None`.
    let new_sender_pid = crate::tracer::translation::restored(message.sender_pid);
    if let Some(pid) = Pid::from_raw(new_sender_pid)
        && crate::sys::namespaces::is_isolated()
        && process::test_kill_process(pid).is_ok()
    {
        let (uid, gid) = (process::getuid(), process::getgid());
        let credentials = UCred { pid, uid, gid };
        control.push(SendAncillaryMessage::ScmCredentials(credentials));
    }

    // Unread messages count against the sender's buffer, so enlarge it for this call.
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
