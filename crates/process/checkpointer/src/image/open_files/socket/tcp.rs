//! TCP sockets. `TCP_REPAIR` requires privileges, so a connection is restored as a new connection,
//! between the same addresses if they are available.
//!
//! The *job* is the tree of processes that is checkpointed, and the *companion* is the process that
//! runs this code. An *endpoint* is the saved state of one socket, its *name* is its local address,
//! and its *class* is its family, type and protocol. Sockets are identified by their inode numbers.
//! A *handle* is the companion's descriptor of a socket. A *stand-in* is a temporary socket that
//! replaces a peer that is closed or outside the job.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::time::Duration;

use libc::{IPPROTO_TCP, SOL_TCP, SOMAXCONN, TCP_INFO, TCP_MAXSEG, TCP_ULP, c_int};
use rustix::event::PollFlags;
use rustix::net::{self, SocketFlags, sockopt};

use super::diag::{self, state::*};
use super::inet::{is_local, local_or_loopback, receives_at, try_to_free_port};
use super::{
    Address, CAPTURE, Class, Endpoint, FULL_SHUTDOWN, Handles, Inode, Message, NO_INODE, Occupancy,
    RESTORE, Restorer, SEND_SHUTDOWN, Sockets, State, Transport, is_ready, options, tcp_queue,
    word,
};
use crate::error::{Context as _, Result, unsupported};
use crate::sys::socket::option;

/// The linger time with which closing a socket resets its connection.
pub(super) const RESET_ON_CLOSE: Option<Duration> = Some(Duration::ZERO);

/// The start of `struct tcp_info`.
pub(super) struct Info {
    state: u8,
    /// This is meaningful only for a listener.
    pub(super) occupancy: Occupancy,
}

impl Info {
    /// Reads the start of the socket's `struct tcp_info`.
    pub(super) fn of(socket: &OwnedFd) -> Result<Self> {
        // For a listener, `tcpi_unacked` and `tcpi_sacked` describe the accept queue.
        let bytes = option(socket, (SOL_TCP, TCP_INFO), 32).context(CAPTURE)?;
        Ok(Self {
            state: bytes[0],
            occupancy: Occupancy {
                length: word(&bytes, 6),
                backlog: word(&bytes, 7),
            },
        })
    }

    /// Returns whether the socket has been shut down for sending.
    pub(super) fn has_sent_fin(&self) -> bool {
        [FIN_WAIT1, FIN_WAIT2, CLOSING, LAST_ACK, CLOSE].contains(&self.state)
    }
}

impl Sockets {
    /// Determines the state of each TCP socket of the job, and saves the data that has been sent to
    /// it but not yet read.
    pub(super) fn capture_tcp(&mut self, handles: &Handles) -> Result<()> {
        // Find the connections within the job first, and then classify the remaining sockets.
        let mut states = self.find_tcp_pairs(handles)?;
        for (inode, endpoint) in self.with_transport(Transport::Tcp) {
            if states.contains_key(&inode) {
                continue;
            }
            let socket = &handles[&inode];
            let info = Info::of(socket)?;
            states.insert(inode, self.classify_tcp(endpoint, socket, &info)?);
        }

        // Store the states, and capture the data. Only the TCP sockets are in `states`.
        for (inode, endpoint) in &mut self.endpoints {
            if let Some(state) = states.get(inode) {
                endpoint.state = *state;
                capture_stream(endpoint, &handles[inode], handles)?;
            }
        }
        Ok(())
    }

    /// Finds the TCP connections of which the job has both ends open, by matching each socket's
    /// local and peer address with the reversed pair. Returns `State::Connected` for each such end.
    fn find_tcp_pairs(&self, handles: &Handles) -> Result<BTreeMap<Inode, State>> {
        let mut connections = BTreeMap::new();
        for (inode, endpoint) in self.with_transport(Transport::Tcp) {
            if !matches!(Info::of(&handles[&inode])?.state, LISTEN | CLOSE | SYN_SENT) {
                connections.insert((&endpoint.name, &endpoint.peer_name), inode);
            }
        }
        let mut states = BTreeMap::new();
        for (&(name, peer_name), inode) in &connections {
            if let Some(peer) = connections.get(&(peer_name, name)) {
                states.insert(*inode, State::Connected(*peer));
            }
        }
        Ok(states)
    }

    /// Returns the state to save for a TCP socket that is not connected to another open socket of
    /// the job. `info` is its `TCP_INFO`.
    fn classify_tcp(&self, endpoint: &Endpoint, socket: &OwnedFd, info: &Info) -> Result<State> {
        match info.state {
            LISTEN => Ok(State::Listening {
                backlog: info.occupancy.backlog,
            }),
            // The kernel's state `CLOSE` covers three cases: a failed connection whose error is
            // still pending, a connection that has ended, and a socket that was never connected.
            CLOSE if is_ready(socket, PollFlags::ERR) => Ok(State::Reset),
            CLOSE if is_ready(socket, PollFlags::RDHUP) => Ok(State::Closed),
            CLOSE => Ok(State::Unconnected),
            _ if !is_local(endpoint.peer_name.inet().ip()) => Ok(State::Outside),
            _ => self.classify_local_connection(endpoint, socket, info),
        }
    }

    /// Returns the state to save for a TCP connection whose peer is on this host, but not open in
    /// the job. That peer is open in a process outside the job, has been closed, or has not been
    /// accepted. Refuses the checkpoint if a listener of the job has yet to queue it.
    fn classify_local_connection(
        &self,
        endpoint: &Endpoint,
        socket: &OwnedFd,
        info: &Info,
    ) -> Result<State> {
        let name = endpoint.name.inet();
        let peer_name = endpoint.peer_name.inet();
        let peer = diag::sockets_on_port(IPPROTO_TCP, peer_name.port())?
            .into_iter()
            .find(|other| other.name == peer_name && other.peer_name == name);

        let is_peer_open = peer.as_ref().is_some_and(|it| it.inode != NO_INODE);
        if is_peer_open {
            return Ok(State::Outside);
        }

        // The peer is closed, and its FIN has arrived.
        if matches!(info.state, CLOSE_WAIT | CLOSING | LAST_ACK) {
            return Ok(State::Closed);
        }
        // The peer is closed, but its FIN waits behind data that does not fit into the receive
        // queue. All of that data must arrive, so that it can be captured.
        let is_peer_shut_down = peer.as_ref().is_some_and(|it| it.shutdown == FULL_SHUTDOWN);
        if is_peer_shut_down {
            let has_fin_arrived = || is_ready(socket, PollFlags::RDHUP);
            tcp_queue::make_room_until(socket, has_fin_arrived)?;
            return Ok(State::Closed);
        }

        // The capture has accepted all connections in the job's own accept queues.
        let is_listener = |it: &Endpoint| it.is_listening() && receives_at(&it.name, peer_name);
        if self
            .with_transport(Transport::Tcp)
            .any(|(_, other)| is_listener(other))
        {
            return unsupported(format!(
                "has a connection to {peer_name} that its listener has not queued, because of its \
                 backlog or TCP_DEFER_ACCEPT"
            ));
        }
        Ok(State::Outside)
    }
}

/// Completes the saved `endpoint` of the TCP `socket` with the data that has been sent to it but
/// not yet read, and with the shutdowns that a restore must repeat. `handles` has the companion's
/// descriptors of the job's sockets.
fn capture_stream(endpoint: &mut Endpoint, socket: &OwnedFd, handles: &Handles) -> Result<()> {
    // A restore cannot set an upper layer protocol, such as kernel TLS, so do not save that option.
    let saved_options = &mut endpoint.options.changed;
    let has_upper_layer = saved_options.remove(&(SOL_TCP, TCP_ULP)).is_some();
    if matches!(endpoint.state, State::Unconnected | State::Listening { .. }) {
        // Without a connection, there is no data and no shutdown.
        return Ok(());
    }
    if has_upper_layer {
        return match endpoint.state {
            // A restore resets this connection anyway, so it is saved without its data.
            State::Outside | State::Reset => Ok(()),
            _ => unsupported("uses kernel TLS on a socket"),
        };
    }

    let data = unread_data(endpoint, socket, handles)?;
    endpoint.queue.push(Message {
        data: data.into(),
        ..Message::default()
    });
    endpoint.shutdown = shutdowns_to_repeat(endpoint, &Info::of(socket)?);
    Ok(())
}

/// Returns the data that has been sent to the connected TCP `socket` but not yet read.
fn unread_data(endpoint: &Endpoint, socket: &OwnedFd, handles: &Handles) -> Result<Vec<u8>> {
    match endpoint.state {
        State::Connected(_) if endpoint.name == endpoint.peer_name => {
            unsupported("has a TCP socket that is connected to itself")
        }
        // Some of the data may still be in the peer's send queue.
        State::Connected(peer) => {
            let sender = &handles[&peer];
            tcp_queue::capture(sender, &Info::of(sender)?, socket)
        }
        // All data has arrived, and the program must still be able to read all of it.
        State::Closed => tcp_queue::peek_all(socket),
        // An `Outside` or `Reset` connection will be reset, so a part of a long queue suffices.
        _ => tcp_queue::peek_up_to_capacity(socket).context(CAPTURE),
    }
}

/// Returns the `shutdown(2)` calls that a restore must repeat for the connected TCP `endpoint`,
/// whose `shutdown` field so far only shows whether the receiving side is shut down.
fn shutdowns_to_repeat(endpoint: &Endpoint, info: &Info) -> u8 {
    // A peer that has ended the connection looks like a receive shutdown. The restored peer ends it
    // again after the queued data, whereas a local shutdown would overtake that data.
    let has_peer_ended = !matches!(info.state, ESTABLISHED | FIN_WAIT1 | FIN_WAIT2);
    let will_be_reset = endpoint.state == State::Outside;
    let receive_shutdown = if has_peer_ended || will_be_reset {
        0
    } else {
        endpoint.shutdown
    };

    if info.has_sent_fin() {
        receive_shutdown | SEND_SHUTDOWN
    } else {
        receive_shutdown
    }
}

impl Restorer<'_> {
    /// Re-creates the job's TCP sockets. Listeners start to listen only after the connections have
    /// been restored, because no other socket can be bound to a port once a socket listens on it.
    pub(super) fn restore_tcp(&mut self) -> Result<()> {
        let sockets = self.saved.with_transport(Transport::Tcp);
        // A paired socket is created together with its peer, or with a temporary stand-in for it.
        // The single ones are listeners and unconnected sockets.
        let (paired, single): (Vec<_>, Vec<_>) =
            sockets.partition(|(inode, _)| self.saved.is_created_as_pair(*inode));

        // Bind the single sockets.
        for &(inode, endpoint) in &single {
            let socket = self.saved.bind_exactly(endpoint, &mut self.warnings);
            self.handles
                .insert(inode, socket.map_err(|error| endpoint.cannot_bind(error))?);
        }

        // Restore the connections. A socket exists already if its peer came first.
        for (inode, endpoint) in paired {
            if !self.handles.contains_key(&inode) {
                self.restore_connection(inode, endpoint).context(RESTORE)?;
            }
        }

        // All sockets are bound now, so the listeners can start.
        for (inode, endpoint) in &single {
            if let State::Listening { backlog } = endpoint.state {
                net::listen(&self.handles[inode], backlog as i32)
                    .map_err(|error| endpoint.cannot_bind(error.into()))?;
            }
        }
        Ok(())
    }

    /// Creates a connection on this host to replace that of `endpoint`, between the former
    /// addresses if possible. Returns the socket for `endpoint`, and the other end.
    fn create_replacement_connection(&self, endpoint: &Endpoint) -> io::Result<(OwnedFd, OwnedFd)> {
        let own = End::of(endpoint);
        let any_port = SocketAddr::new(own.name.ip(), 0);
        let former_peer_name = endpoint.peer_name.inet();
        let stand_in = |name| End {
            name,
            receive_buffer: None,
            ..own
        };
        let peer = match endpoint.state {
            // The peer is in the job, and gets its former address.
            State::Connected(peer) => End::of(&self.saved.endpoints[&peer]),
            // The peer was closed, so a stand-in can take its address, if that is known.
            State::Closed if former_peer_name.port() != 0 => stand_in(former_peer_name),
            // A peer outside the job may still be using its address, so the stand-in avoids it.
            _ => stand_in(any_port),
        };

        // If those addresses cannot be connected, let the kernel choose both ports.
        let at_any_port = |end| End {
            name: any_port,
            ..end
        };
        connect_pair(own, peer).or_else(|_| connect_pair(at_any_port(own), at_any_port(peer)))
    }

    /// Restores the TCP socket `inode` as one end of a new connection on this host, and queues its
    /// unread data. If the peer belongs to the job, it is restored too. Otherwise, a temporary
    /// stand-in sends the data and is closed on return, which ends or resets the connection.
    fn restore_connection(&mut self, inode: Inode, endpoint: &Endpoint) -> io::Result<()> {
        let (socket, peer_socket) = self.create_replacement_connection(endpoint)?;

        // Each end sends the data that the other end had not yet read.
        resend_queue(&peer_socket, &socket, endpoint)?;
        match endpoint.state {
            State::Connected(peer) => {
                let saved_peer = &self.saved.endpoints[&peer];
                resend_queue(&socket, &peer_socket, saved_peer)?;
                // Warn about each end that did not get its former address.
                self.warnings.extend(endpoint.new_address_warning(&socket)?);
                self.warnings
                    .extend(saved_peer.new_address_warning(&peer_socket)?);
                self.handles.insert(peer, peer_socket);
            }
            state => prepare_stand_in_for_close(&peer_socket, &socket, state)?,
        }
        self.handles.insert(inode, socket);
        Ok(())
    }
}

/// Sends the data that the `saved` socket had not read from `sender` to its replacement `receiver`.
fn resend_queue(sender: &OwnedFd, receiver: &OwnedFd, saved: &Endpoint) -> io::Result<()> {
    for message in &saved.queue {
        tcp_queue::fill(sender, receiver, &message.data)?;
    }
    Ok(())
}

/// Arranges that closing `stand_in` ends its connection to `socket` as the saved `state` requires:
/// with a FIN if the former peer had closed the connection, and otherwise with a reset.
fn prepare_stand_in_for_close(
    stand_in: &OwnedFd,
    socket: &OwnedFd,
    state: State,
) -> io::Result<()> {
    // Deliver as much as possible before the close. Failure is acceptable: a FIN follows the
    // remaining data, and a reset may discard it.
    let _ = tcp_queue::flush(stand_in, socket);
    let linger = match state {
        State::Closed => None,
        _ => RESET_ON_CLOSE,
    };
    Ok(sockopt::set_socket_linger(stand_in, linger)?)
}

/// Creates a TCP socket that is bound to `address` if possible. The loopback address replaces an IP
/// address that this host lacks, and any free port replaces a port that stays in use.
fn bind_at_or_near(class: Class, address: SocketAddr) -> io::Result<OwnedFd> {
    let address = local_or_loopback(address);
    if let Ok(socket) = class.open_at(address) {
        return Ok(socket);
    }
    // Closed connections may block the port. Try to free it, and retry once without waiting.
    try_to_free_port(class, address.port());
    let at_any_port = |_| class.open_at((address.ip(), 0).into());
    class.open_at(address).or_else(at_any_port)
}

/// The properties of one end of a connection that are fixed when it is established.
#[derive(Clone, Copy)]
struct End {
    class: Class,
    name: SocketAddr,
    /// The size in bytes, if the program has set it.
    receive_buffer: Option<c_int>,
}

impl End {
    fn of(endpoint: &Endpoint) -> Self {
        Self {
            class: endpoint.class,
            name: endpoint.name.inet(),
            receive_buffer: endpoint.options.fixed_receive_buffer(),
        }
    }

    /// Creates the bound socket that will connect or listen.
    fn open(self) -> io::Result<OwnedFd> {
        /// The range that `TCP_MAXSEG` permits.
        const SEGMENT_BYTES: RangeInclusive<c_int> = 88..=32_767;

        let socket = bind_at_or_near(self.class, self.name)?;
        // A receiver opens its window only for a whole segment. If its buffer is too small for the
        // segments that the handshake has negotiated, the connection stalls.
        if let Some(bytes) = self.receive_buffer
            && SEGMENT_BYTES.contains(&(bytes / 4))
        {
            options::set(&socket, options::RECEIVE_BUFFER, bytes)?;
            options::set(&socket, (SOL_TCP, TCP_MAXSEG), bytes / 4)?;
        }
        Ok(socket)
    }
}

/// Creates both ends of a connection, at the given addresses if they are available. Returns the
/// server's end and the client's end.
fn connect_pair(server_end: End, client_end: End) -> io::Result<(OwnedFd, OwnedFd)> {
    let listener = server_end.open()?;
    let client = client_end.open()?;
    net::listen(&listener, SOMAXCONN)?;
    let name = Address::of(&listener)?.inet();
    net::connect(&client, &client_end.class.native_address(name))?;
    loop {
        // Any other process can connect to the temporary listener as well, so accept until the
        // connection is that of `client`.
        let server = net::accept_with(&listener, SocketFlags::CLOEXEC)?;
        if Address::of_peer(&server)? == Address::of(&client)? {
            return Ok((server, client));
        }
        sockopt::set_socket_linger(&server, RESET_ON_CLOSE)?;
    }
}
