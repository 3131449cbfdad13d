//! TCP sockets. `TCP_REPAIR` requires privileges, so a connection is restored as a new connection,
//! between the same addresses if they are available.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use libc::{IPPROTO_TCP, SOL_TCP, SOMAXCONN, TCP_INFO, TCP_ULP};
use rustix::event::PollFlags;
use rustix::net::{self, SocketFlags, sockopt};

use super::diag::{self, InetStatus, state::*};
use super::inet::{end_time_wait, is_local, localize, serves};
use super::{
    Address, CAPTURE, Class, Endpoint, FULL_SHUTDOWN, Handles, Inode, Message, RESTORE, Restorer,
    SEND_SHUTDOWN, Sockets, State, Transport, is_ready, refuse_unaccepted, tcp_queue, word,
};
use crate::error::{Context as _, Result, unsupported};
use crate::sys::socket::{option, unsent};

/// The start of `struct tcp_info`.
pub(super) struct Info {
    state: u8,
    /// The length of a listener's accept queue, and its limit.
    unaccepted: u32,
    backlog: u32,
}

impl Info {
    /// Reads the start of the socket's `struct tcp_info`.
    fn of(socket: &OwnedFd) -> Result<Self> {
        // For a listener, `tcpi_unacked` and `tcpi_sacked` describe the accept queue.
        let bytes = option(socket, (SOL_TCP, TCP_INFO), 32).context(CAPTURE)?;
        Ok(Self {
            state: bytes[0],
            unaccepted: word(&bytes, 6),
            backlog: word(&bytes, 7),
        })
    }

    /// Returns whether the socket has been shut down for sending.
    pub(super) fn has_sent_fin(&self) -> bool {
        [FIN_WAIT1, FIN_WAIT2, CLOSING, LAST_ACK, CLOSE].contains(&self.state)
    }
}

impl Sockets {
    /// Determines the state of each TCP socket, and captures the data on its way to it.
    pub(super) fn capture_tcp(&mut self, handles: &Handles) -> Result<()> {
        let mut states = self.find_tcp_pairs(handles)?;
        let mut warnings = Vec::new();
        for (inode, endpoint) in self.of(Transport::Tcp) {
            if states.contains_key(&inode) {
                continue;
            }
            let socket = &handles[&inode];
            let info = Info::of(socket)?;
            if info.state == LISTEN && info.unaccepted > 0 && self.has_outside_clients(endpoint)? {
                warnings.push(super::unaccepted_warning(endpoint));
            }
            states.insert(inode, self.classify_tcp(endpoint, socket, &info)?);
        }
        self.warnings.extend(warnings);

        for (inode, endpoint) in &mut self.endpoints {
            if let Some(state) = states.get(inode) {
                endpoint.state = *state;
                capture_stream(endpoint, &handles[inode], handles)?;
            }
        }
        Ok(())
    }

    /// Returns the states of the TCP sockets whose peers the job has open as well.
    fn find_tcp_pairs(&self, handles: &Handles) -> Result<BTreeMap<Inode, State>> {
        let mut connections = BTreeMap::new();
        for (inode, endpoint) in self.of(Transport::Tcp) {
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

    /// Returns the state of a socket whose peer, if any, the job has no descriptor for.
    fn classify_tcp(&self, endpoint: &Endpoint, socket: &OwnedFd, info: &Info) -> Result<State> {
        match info.state {
            LISTEN => Ok(State::Listening {
                backlog: info.backlog,
            }),
            CLOSE if is_ready(socket, PollFlags::ERR) => Ok(State::Reset),
            CLOSE if is_ready(socket, PollFlags::RDHUP) => Ok(State::Closed),
            CLOSE => Ok(State::Unconnected),
            _ if !is_local(endpoint.peer_name.inet().ip()) => Ok(State::Outside),
            _ => self.classify_local_connection(endpoint, socket, info),
        }
    }

    /// Returns the state of a connection whose peer is on this host. That peer is open in a process
    /// outside the job, has been closed, or waits in an accept queue.
    fn classify_local_connection(
        &self,
        endpoint: &Endpoint,
        socket: &OwnedFd,
        info: &Info,
    ) -> Result<State> {
        let name = endpoint.name.inet();
        let peer_name = endpoint.peer_name.inet();
        let peer = diag::inet(IPPROTO_TCP, peer_name.port())?
            .into_iter()
            .find(|other| other.name == peer_name && other.peer_name == name);
        let listener = self
            .of(Transport::Tcp)
            .find(|(_, other)| other.is_listening() && serves(&other.name, peer_name));
        match (peer, listener) {
            // Some process has a descriptor for the peer.
            (Some(peer), _) if peer.inode != 0 => Ok(State::Outside),
            // The peer's FIN has arrived.
            _ if matches!(info.state, CLOSE_WAIT | CLOSING | LAST_ACK) => Ok(State::Closed),
            // The peer is closed, but its FIN waits behind data that does not fit yet.
            (Some(peer), _) if peer.shutdown == FULL_SHUTDOWN => {
                tcp_queue::pull(socket, || is_ready(socket, PollFlags::RDHUP))?;
                Ok(State::Closed)
            }
            (Some(peer), Some((listener, _)))
                if is_unaccepted(&peer)
                    && peer.unread == 0
                    && unsent(socket).is_ok_and(|it| it == 0) =>
            {
                Ok(State::Unaccepted {
                    listener,
                    position: 0,
                })
            }
            (_, Some(_)) => refuse_unaccepted(&endpoint.peer_name),
            (_, None) => Ok(State::Outside),
        }
    }

    /// Returns whether the accept queue of `listener` has connections that cannot be restored.
    fn has_outside_clients(&self, listener: &Endpoint) -> Result<bool> {
        let is_of_job = |client: SocketAddr| {
            self.of(Transport::Tcp)
                .any(|(_, endpoint)| endpoint.name.inet() == client)
        };
        let mut queue = diag::inet(IPPROTO_TCP, listener.name.inet().port())?;
        queue.retain(|server| {
            is_unaccepted(server)
                && serves(&listener.name, server.name)
                && !is_of_job(server.peer_name)
        });
        // A closed client on this host may have been part of the job.
        let may_have_data_of_job = |server: &InetStatus| {
            server.state == CLOSE_WAIT && server.unread > 0 && is_local(server.peer_name.ip())
        };
        if queue.iter().any(may_have_data_of_job) {
            return refuse_unaccepted(&listener.name);
        }
        Ok(!queue.is_empty())
    }
}

fn is_unaccepted(status: &InetStatus) -> bool {
    status.inode == 0 && matches!(status.state, ESTABLISHED | CLOSE_WAIT)
}

/// Adds the data that is on its way to `socket`, and whether the socket can still send.
fn capture_stream(endpoint: &mut Endpoint, socket: &OwnedFd, handles: &Handles) -> Result<()> {
    let has_upper_layer = endpoint
        .options
        .changed
        .remove(&(SOL_TCP, TCP_ULP))
        .is_some();
    let data = match endpoint.state {
        State::Unconnected | State::Listening { .. } => return Ok(()),
        State::Outside | State::Reset if has_upper_layer => return Ok(()),
        _ if has_upper_layer => return unsupported("uses kernel TLS on a socket"),
        State::Connected(_) if endpoint.name == endpoint.peer_name => {
            return unsupported("has a TCP socket that is connected to itself");
        }
        State::Connected(peer) => {
            let sender = &handles[&peer];
            tcp_queue::capture(sender, &Info::of(sender)?, socket)?
        }
        State::Closed => tcp_queue::peek_all(socket)?,
        _ => tcp_queue::peek(socket).context(CAPTURE)?,
    };
    endpoint.queue.push(Message {
        data: data.into(),
        ..Message::default()
    });
    let info = Info::of(socket)?;
    // The restored peer sends its FIN again, after the data. A shutdown would overtake the data.
    if !matches!(info.state, ESTABLISHED | FIN_WAIT1 | FIN_WAIT2)
        || endpoint.state == State::Outside
    {
        endpoint.shutdown = 0;
    }
    if info.has_sent_fin() {
        endpoint.shutdown |= SEND_SHUTDOWN;
    }
    Ok(())
}

impl Restorer<'_> {
    /// Creates the TCP sockets: binds all of them, restores the connections, starts to listen, and
    /// then puts the unaccepted connections back into their queues.
    pub(super) fn restore_tcp(&mut self) -> Result<()> {
        let sockets = self.saved.of(Transport::Tcp);
        let (paired, single): (Vec<_>, Vec<_>) =
            sockets.partition(|(inode, _)| self.saved.is_paired(*inode));
        // No other socket can be bound to a port once a socket listens on it.
        for &(inode, endpoint) in &single {
            let socket = match endpoint.state {
                State::Unaccepted { .. } => bind_preferably(endpoint.class, endpoint.name.inet()),
                _ => self.bind_exactly(endpoint),
            };
            self.handles
                .insert(inode, socket.map_err(|error| endpoint.cannot_bind(error))?);
        }
        for (inode, endpoint) in paired {
            if !self.handles.contains_key(&inode) {
                self.restore_connection(inode, endpoint).context(RESTORE)?;
            }
        }
        for (inode, endpoint) in &single {
            if let State::Listening { backlog } = endpoint.state {
                net::listen(&self.handles[inode], backlog as i32)
                    .map_err(|error| endpoint.cannot_bind(error.into()))?;
            }
        }
        for (inode, endpoint) in &single {
            if let State::Unaccepted { .. } = endpoint.state {
                let server = endpoint.class.address(localize(endpoint.peer_name.inet()));
                // The listener may have an address that this host lacks.
                if net::connect(&self.handles[inode], &server).is_err() {
                    let text = format!(
                        "the program's connection to {} was reset",
                        endpoint.peer_name
                    );
                    self.warnings.insert(text);
                    self.restore_connection(*inode, endpoint).context(RESTORE)?;
                }
            }
        }
        Ok(())
    }

    /// Creates socket `inode` with a peer, and fills their queues. If the peer is not part of the
    /// job, it is closed afterwards, which ends or resets the connection.
    fn restore_connection(&mut self, inode: Inode, endpoint: &Endpoint) -> io::Result<()> {
        let name = endpoint.name.inet();
        let peer_name = endpoint.peer_name.inet();
        let any_port = SocketAddr::new(name.ip(), 0);
        let (peer_class, peer_name) = match endpoint.state {
            State::Connected(peer) => (self.saved.endpoints[&peer].class, peer_name),
            State::Closed if peer_name.port() != 0 => (endpoint.class, peer_name),
            _ => (endpoint.class, any_port),
        };
        let (socket, peer_socket) = connect_pair(endpoint.class, name, peer_class, peer_name)
            .or_else(|_| connect_pair(endpoint.class, any_port, peer_class, any_port))?;

        let fill = |sender, receiver, saved: &Endpoint| {
            let mut queue = saved.queue.iter();
            queue.try_for_each(|message| tcp_queue::fill(sender, receiver, &message.data))
        };
        fill(&peer_socket, &socket, endpoint)?;
        match endpoint.state {
            State::Connected(peer) => {
                let saved = &self.saved.endpoints[&peer];
                fill(&socket, &peer_socket, saved)?;
                self.check_name(&socket, endpoint)?;
                self.check_name(&peer_socket, saved)?;
                self.handles.insert(peer, peer_socket);
            }
            state => {
                // A reset may discard the data that does not fit. A FIN follows that data.
                let _ = tcp_queue::flush(&peer_socket, &socket);
                let linger = (state != State::Closed).then_some(Duration::ZERO);
                sockopt::set_socket_linger(&peer_socket, linger)?;
            }
        }
        self.handles.insert(inode, socket);
        Ok(())
    }
}

/// Creates a socket at `address`, or at a similar address if that one is unavailable.
fn bind_preferably(class: Class, address: SocketAddr) -> io::Result<OwnedFd> {
    let address = localize(address);
    class.open_at(address).or_else(|_| {
        end_time_wait(class, address.port());
        let any_port = |_| class.open_at((address.ip(), 0).into());
        class.open_at(address).or_else(any_port)
    })
}

/// Creates both ends of a connection, at the given addresses if they are available. Returns the
/// server's end and the client's end.
fn connect_pair(
    server_class: Class,
    server_name: SocketAddr,
    client_class: Class,
    client_name: SocketAddr,
) -> io::Result<(OwnedFd, OwnedFd)> {
    let listener = bind_preferably(server_class, server_name)?;
    let client = bind_preferably(client_class, client_name)?;
    net::listen(&listener, SOMAXCONN)?;
    let name = Address::of(&listener)?.inet();
    net::connect(&client, &client_class.address(name))?;
    loop {
        // Any other process can connect to the listener as well. Its connection is reset.
        let server = net::accept_with(&listener, SocketFlags::CLOEXEC)?;
        if Address::of_peer(&server)? == Address::of(&client)? {
            return Ok((server, client));
        }
        sockopt::set_socket_linger(&server, Some(Duration::ZERO))?;
    }
}
