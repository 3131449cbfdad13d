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
use super::unix_name::{Route, SocketFile, bind_without_file};
use super::{
    Address, Endpoint, FULL_SHUTDOWN, Handles, Inode, Message, NO_INODE, RESTORE, Sockets, State,
    Transport, is_ready,
};
use crate::error::{Context as _, Result, unsupported};
use crate::sys::namespaces::is_isolated;
use crate::tracer::Target;
use crate::tracer::translation::restored as restored_id;

/// Maximum number of files in one message.
const SCM_MAX_FD: usize = 253;
/// Listeners by type and abstract name.
type Listeners<'a> = BTreeMap<(i32, &'a Address), OwnedFd>;

impl Sockets {
    /// Completes the saved state of each Unix socket with what `sock_diag(7)` reports: its peer,
    /// its shutdown state and its file. Refuses the checkpoint if a restore could not reproduce
    /// that state.
    pub(super) fn capture_unix(
        &mut self,
        handles: &Handles,
        process: &mut Target<'_>,
    ) -> Result<()> {
        let mut statuses = BTreeMap::new();
        for (inode, _) in self.with_transport(Transport::Unix) {
            statuses.insert(inode, diag::unix_status(inode)?);
        }

        for (inode, endpoint) in &mut self.endpoints {
            // Only Unix sockets have a status.
            let Some(status) = statuses.get(inode) else {
                continue;
            };
            endpoint.state = classify(status, endpoint, &handles[inode], &statuses);
            apply_status(endpoint, status, process);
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

        match endpoint.state {
            State::Unconnected => can_refill_by_name(endpoint),
            // Once connected, the socket accepts messages only from its peer.
            _ if !has_only_messages_from_peer(endpoint) => false,
            State::Connected(peer) if peer == inode => true,
            State::Connected(_) if self.is_created_as_pair(inode) => true,
            // The connection is one-way, and is restored with `connect`. For that, the peer must
            // have a name, and must not be connected to a third socket.
            State::Connected(peer) => {
                let can_connect = endpoint.peer_name != Address::Unnamed
                    && self.endpoints[&peer].state == State::Unconnected;
                can_connect && can_refill_by_name(endpoint)
            }
            // The peer is closed or outside the job, so the socket is paired with a stand-in.
            _ => true,
        }
    }
}

/// Returns whether a restore can refill the queue of a datagram socket that is not one end of a
/// pair, so that its messages must be sent to its name.
fn can_refill_by_name(endpoint: &Endpoint) -> bool {
    endpoint.queue.is_empty() || endpoint.name != Address::Unnamed
}

/// Returns whether all queued messages of `endpoint` can have come from its peer. A sender that had
/// no name may have been the peer.
fn has_only_messages_from_peer(endpoint: &Endpoint) -> bool {
    let mut senders = endpoint.queue.iter().map(|message| &message.sender);
    senders.all(|sender| *sender == endpoint.peer_name || *sender == Address::Unnamed)
}

/// Completes the classified `endpoint` with the shutdown state and the file that its `sock_diag(7)`
/// `status` reports. Drops queued messages that the restored program could not receive in order.
fn apply_status(endpoint: &mut Endpoint, status: &UnixStatus, process: &mut Target<'_>) {
    endpoint.shutdown = status.shutdown;

    // An accepted socket reports the file of its listener, and must not create that file too. So
    // connected stream sockets are saved without a file.
    let may_own_file = endpoint.class.kind == SOCK_DGRAM || status.peer.is_none();
    if may_own_file && let Some(file_inode) = status.file {
        endpoint.file = SocketFile::find(&endpoint.name, file_inode, process);
    }

    // A restore resets a connection to the outside. With `SOCK_SEQPACKET`, the program would
    // receive that reset before the messages.
    if endpoint.state == State::Outside && endpoint.class.kind == SOCK_SEQPACKET {
        endpoint.queue.clear();
    }
}

/// Returns the state to save for a Unix `socket` with the `sock_diag(7)` `status`. `statuses` has
/// those of all Unix sockets of the job.
fn classify(
    status: &UnixStatus,
    endpoint: &Endpoint,
    socket: &OwnedFd,
    statuses: &BTreeMap<Inode, UnixStatus>,
) -> State {
    match status.peer {
        None if status.state == state::LISTEN => State::Listening {
            backlog: status.occupancy.backlog,
        },
        None => State::Unconnected,
        // The peer is closed or unaccepted. A datagram socket's peer can only be closed.
        Some(NO_INODE) if endpoint.class.kind == SOCK_DGRAM => State::Closed,
        // A peer that closes with unread data leaves an error.
        Some(NO_INODE) if is_ready(socket, PollFlags::ERR) => State::Reset,
        // A peer that closes normally only shuts this socket down.
        Some(NO_INODE) if status.shutdown == FULL_SHUTDOWN => State::Closed,
        Some(peer) if statuses.contains_key(&peer) => State::Connected(peer),
        // This includes an unaccepted peer, because the capture has emptied the job's own queues.
        Some(_) => State::Outside,
    }
}

/// Holds the Unix sockets of a job during a restore. Their queues are filled only after all other
/// files exist, because a message can carry any file.
pub(super) struct UnixRestorer<'a> {
    saved: &'a Sockets,
    pub(super) handles: Handles,
    /// The stand-in for the peer of each Unix socket that needs one.
    stand_ins: Handles,
    /// How to reach each named Unix socket.
    routes: BTreeMap<Inode, Route>,
}

impl<'a> UnixRestorer<'a> {
    pub(super) fn new(saved: &'a Sockets) -> Self {
        Self {
            saved,
            handles: Handles::new(),
            stand_ins: Handles::new(),
            routes: BTreeMap::new(),
        }
    }

    /// Returns an address that reaches the restored socket `inode`, if that is a named Unix socket.
    pub(super) fn address_of(&self, inode: Inode) -> Option<&SocketAddrUnix> {
        Some(&self.routes.get(&inode)?.address)
    }

    /// Closes the handles, and deletes the temporary directories of the routes.
    pub(super) fn close(&mut self) {
        self.handles.clear();
        self.routes.clear();
    }

    /// Re-creates, binds and connects the job's Unix sockets. Their queues are filled later.
    pub(super) fn create(&mut self, process: &mut Target<'_>) -> Result<()> {
        let sockets = self.saved.with_transport(Transport::Unix);
        // A paired socket is created together with its peer, or with a temporary stand-in for a
        // peer that is closed or outside the job. The single ones are created on their own.
        let (paired, single): (Vec<_>, Vec<_>) =
            sockets.partition(|(inode, _)| self.saved.is_created_as_pair(*inode));

        self.create_singles(&single, process)?;

        // Create the pairs. One with an abstract name is accepted from a listener.
        let listeners = self.abstract_listeners()?;
        self.create_pairs(paired, &listeners, process)?;

        // These are the datagram sockets with a one-way connection.
        for (inode, endpoint) in single {
            if let State::Connected(peer) = endpoint.state {
                net::connect(&self.handles[&inode], &self.routes[&peer].address)
                    .context(RESTORE)?;
            }
        }
        Ok(())
    }

    /// Creates and binds each of the Unix `sockets`, which are not ends of a pair, and starts the
    /// listeners.
    fn create_singles(
        &mut self,
        sockets: &[(Inode, &Endpoint)],
        process: &mut Target<'_>,
    ) -> Result<()> {
        for &(inode, endpoint) in sockets {
            self.handles
                .insert(inode, endpoint.class.open().context(RESTORE)?);
            self.bind(inode, endpoint, process)
                .map_err(|error| endpoint.cannot_bind(error))?;
            if let State::Listening { backlog } = endpoint.state {
                net::listen(&self.handles[&inode], backlog as i32).context(RESTORE)?;
            }
        }
        Ok(())
    }

    /// Creates each of the connected Unix `sockets` together with its peer, and binds it. If the
    /// peer was closed or outside the job, a temporary stand-in takes its place. A socket with an
    /// abstract name is accepted from the one of `listeners` that has the name.
    fn create_pairs(
        &mut self,
        sockets: Vec<(Inode, &Endpoint)>,
        listeners: &Listeners<'_>,
        process: &mut Target<'_>,
    ) -> Result<()> {
        for (inode, endpoint) in sockets {
            let was_created_with_peer = self.handles.contains_key(&inode);
            if !was_created_with_peer {
                let (socket, peer_socket) = connect_pair(endpoint, listeners).context(RESTORE)?;
                self.handles.insert(inode, socket);
                match endpoint.state {
                    State::Connected(peer) => self.handles.insert(peer, peer_socket),
                    _ => self.stand_ins.insert(inode, peer_socket),
                };
            }
            self.bind(inode, endpoint, process)
                .map_err(|error| endpoint.cannot_bind(error))?;
        }
        Ok(())
    }

    /// Binds the restored Unix socket `inode` to its former name. Records a route to it: an address
    /// that works during the restore, even if the socket's file has been deleted.
    ///
    /// Also tells the tracer that the job's mapped files `may_be_shared`, if this is a datagram
    /// socket or a bound one. Such a socket can pass a file to an outside process, so checkpoints
    /// can no longer assume that only the job writes to those files.
    fn bind(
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

        // The job's own listeners have been restored already.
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
            let is_repeated = !seen.insert(key);
            if is_repeated && !listeners.contains_key(&key) {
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
    /// If the former peer was closed or outside the job, a temporary stand-in sends the messages,
    /// and is then closed. The program sees that as the end of the connection, or as a reset.
    pub(super) fn restore_queue(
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

        self.resend_queue(inode, endpoint, stand_in.as_ref(), files)?;

        // End the connection to the stand-in, which is closed on return at the latest.
        match endpoint.state {
            State::Outside if endpoint.class.kind == SOCK_DGRAM => {
                // A datagram socket can be connected to its real peer again. Close the stand-in
                // first, because it may have taken that peer's name.
                drop(stand_in);
                reconnect_outside(socket, &endpoint.peer_name)?;
            }
            // Send a byte to the stand-in. Closing it with unread data resets the connection.
            State::Outside | State::Reset => {
                net::send(socket, &[0], SendFlags::DONTWAIT)?;
            }
            // A plain close is right for `Closed`, and the other states have no stand-in.
            _ => {}
        }
        Ok(())
    }

    /// Sends the saved messages of the Unix socket `inode` to it again: from its peer in the job,
    /// or else from its `stand_in`. `files` has the files that they carry.
    fn resend_queue(
        &self,
        inode: Inode,
        endpoint: &Endpoint,
        stand_in: Option<&OwnedFd>,
        files: &BTreeMap<usize, OwnedFd>,
    ) -> io::Result<()> {
        // The messages need a destination address, unless the sender is the other end of a pair.
        let destination = match self.routes.get(&inode) {
            Some(route) if !self.saved.is_created_as_pair(inode) => Some(&route.address),
            _ => None,
        };
        for message in &endpoint.queue {
            let sender = match (endpoint.state, stand_in) {
                (State::Connected(peer), _) => &self.handles[&peer],
                (_, Some(stand_in)) => stand_in,
                // An unconnected datagram socket may have a different sender for each message.
                _ => &self.sender_named(endpoint, &message.sender)?,
            };
            send(sender, destination, message, files)?;
        }
        Ok(())
    }

    /// Returns a socket from which a restore can send a saved datagram to `receiver` again, so that
    /// it has the source address `name`. That is the job's socket with this name, or else a
    /// temporary stand-in.
    fn sender_named(&self, receiver: &Endpoint, name: &Address) -> io::Result<OwnedFd> {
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
fn connect_pair(endpoint: &Endpoint, listeners: &Listeners<'_>) -> io::Result<(OwnedFd, OwnedFd)> {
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

    if let Some(credentials) = sender_credentials(message) {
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

/// Returns the credentials with which the companion can send `message` in the name of its original
/// sender. That needs the job's own PID namespace, and a sender that still exists.
fn sender_credentials(message: &Message) -> Option<UCred> {
    // A message without credentials has the id 0, for which `from_raw` returns `None`.
    let pid = Pid::from_raw(restored_id(message.sender_pid))?;
    let can_impersonate = is_isolated() && process::test_kill_process(pid).is_ok();
    can_impersonate.then(|| UCred {
        pid,
        uid: process::getuid(),
        gid: process::getgid(),
    })
}
