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
struct Info {
    state: u8,
    /// The length of a listener's accept queue, and its limit.
    unaccepted: u32,
    backlog: u32,
}

impl Info {
    fn of(socket: &OwnedFd) -> Result<Self> {
        let bytes = option(socket, (SOL_TCP, TCP_INFO), 32).context(CAPTURE)?;
        Ok(Self {
            state: bytes[0],
            unaccepted: word(&bytes, 6),
            backlog: word(&bytes, 7),
        })
    }

    fn has_sent_fin(&self) -> bool {
        [FIN_WAIT1, FIN_WAIT2, CLOSING, LAST_ACK, CLOSE].contains(&self.state)
    }
}

impl Sockets {
    pub(super) fn capture_tcp(&mut self, handles: &Handles) -> Result<()> {
        let (mut connections, mut states) = (BTreeMap::new(), BTreeMap::new());
        for (inode, it) in self.of(Transport::Tcp) {
            if !matches!(Info::of(&handles[&inode])?.state, LISTEN | CLOSE | SYN_SENT) {
                connections.insert((&it.name, &it.peer_name), inode);
            }
        }
        for (names, inode) in &connections {
            let peer = connections.get(&(names.1, names.0));
            states.extend(peer.map(|it| (*inode, State::Connected(*it))));
        }
        let all = self.of(Transport::Tcp);
        let others = Vec::from_iter(all.filter(|it| !states.contains_key(&it.0)));
        let mut warnings = Vec::new();
        for (inode, it) in others {
            let (socket, info) = (&handles[&inode], Info::of(&handles[&inode])?);
            if info.state == LISTEN && info.unaccepted > 0 && self.has_outside_clients(it)? {
                warnings.push(super::unaccepted_warning(it));
            }
            states.insert(inode, self.classify_tcp(it, socket, &info)?);
        }
        self.warnings.extend(warnings);
        let endpoints = self.endpoints.iter_mut();
        for (inode, it) in endpoints.filter(|it| states.contains_key(it.0)) {
            it.state = states[inode];
            capture_stream(it, &handles[inode], handles)?;
        }
        Ok(())
    }

    /// Returns the state of a socket whose peer, if any, the job has no descriptor for.
    fn classify_tcp(&self, it: &Endpoint, socket: &OwnedFd, info: &Info) -> Result<State> {
        let (name, peer_name, backlog) = (it.name.inet(), it.peer_name.inet(), info.backlog);
        match info.state {
            LISTEN => return Ok(State::Listening { backlog }),
            CLOSE if is_ready(socket, PollFlags::ERR) => return Ok(State::Reset),
            CLOSE if is_ready(socket, PollFlags::RDHUP) => return Ok(State::Closed),
            CLOSE => return Ok(State::Unconnected),
            _ if !is_local(peer_name.ip()) => return Ok(State::Outside),
            _ => {}
        }
        let mut peers = diag::inet(IPPROTO_TCP, peer_name.port())?.into_iter();
        let peer = peers.find(|it| (it.name, it.peer_name) == (peer_name, name));
        let mut listeners = self.of(Transport::Tcp).filter(|it| it.1.is_listening());
        let listener = listeners.find(|it| serves(&it.1.name, peer_name));
        match (peer, listener) {
            (Some(peer), _) if peer.inode != 0 => Ok(State::Outside),
            _ if matches!(info.state, CLOSE_WAIT | CLOSING | LAST_ACK) => Ok(State::Closed),
            (Some(peer), _) if peer.shutdown == FULL_SHUTDOWN => {
                let has_ended = || is_ready(socket, PollFlags::RDHUP);
                tcp_queue::pull(socket, has_ended).map(|()| State::Closed)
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
            (_, Some(_)) => refuse_unaccepted(&it.peer_name),
            (_, None) => Ok(State::Outside),
        }
    }

    /// Returns whether the accept queue of `listener` has connections that cannot be restored.
    fn has_outside_clients(&self, listener: &Endpoint) -> Result<bool> {
        let mut queue = diag::inet(IPPROTO_TCP, listener.name.inet().port())?;
        queue.retain(|it| is_unaccepted(it) && serves(&listener.name, it.name));
        let own = || self.of(Transport::Tcp).map(|it| it.1.name.inet());
        queue.retain(|it| own().all(|name| name != it.peer_name));
        // A closed client on this host may have been part of the job.
        let mut closed = queue.iter().filter(|it| it.state == CLOSE_WAIT);
        match closed.any(|it| it.unread > 0 && is_local(it.peer_name.ip())) {
            true => refuse_unaccepted(&listener.name),
            false => Ok(!queue.is_empty()),
        }
    }
}

fn is_unaccepted(it: &InetStatus) -> bool {
    it.inode == 0 && matches!(it.state, ESTABLISHED | CLOSE_WAIT)
}

/// Adds the data that is on its way to `socket`, and whether the socket can still send.
fn capture_stream(it: &mut Endpoint, socket: &OwnedFd, handles: &Handles) -> Result<()> {
    let has_upper_layer = it.options.changed.remove(&(SOL_TCP, TCP_ULP)).is_some();
    let data = match it.state {
        State::Unconnected | State::Listening { .. } => return Ok(()),
        State::Outside | State::Reset if has_upper_layer => return Ok(()),
        _ if has_upper_layer => return unsupported("uses kernel TLS on a socket"),
        State::Connected(_) if it.name == it.peer_name => {
            return unsupported("has a TCP socket that is connected to itself");
        }
        State::Connected(peer) => {
            let sender = &handles[&peer];
            tcp_queue::capture(sender, socket, Info::of(sender)?.has_sent_fin())?
        }
        State::Closed => tcp_queue::peek_all(socket)?,
        _ => tcp_queue::peek(socket).context(CAPTURE)?,
    };
    it.queue.push(Message {
        data: data.into(),
        ..Message::default()
    });
    let info = Info::of(socket)?;
    // The restored peer sends its FIN again, after the data. A shutdown would overtake the data.
    if !matches!(info.state, ESTABLISHED | FIN_WAIT1 | FIN_WAIT2) || it.state == State::Outside {
        it.shutdown = 0;
    }
    it.shutdown |= u8::from(info.has_sent_fin()) * SEND_SHUTDOWN;
    Ok(())
}

impl Restorer<'_> {
    pub(super) fn restore_tcp(&mut self) -> Result<()> {
        let all = self.saved.of(Transport::Tcp);
        let (paired, single): (Vec<_>, Vec<_>) = all.partition(|it| self.saved.is_paired(it.0));
        // No other socket can be bound to a port once a socket listens on it.
        for &(inode, it) in &single {
            let socket = match it.state {
                State::Unaccepted { .. } => bind_preferably(it.class, it.name.inet()),
                _ => self.bind_exactly(it),
            };
            self.handles
                .insert(inode, socket.map_err(|error| it.cannot_bind(error))?);
        }
        for (inode, it) in paired {
            if !self.handles.contains_key(&inode) {
                self.restore_connection(inode, it).context(RESTORE)?;
            }
        }
        for (inode, it) in &single {
            if let State::Listening { backlog } = it.state {
                net::listen(&self.handles[inode], backlog as i32)
                    .map_err(|error| it.cannot_bind(error.into()))?;
            }
        }
        for (inode, it) in &single {
            if let State::Unaccepted { .. } = it.state {
                let server = it.class.address(localize(it.peer_name.inet()));
                // The listener may have an address that this host lacks.
                if net::connect(&self.handles[inode], &server).is_err() {
                    let text = format!("the program's connection to {} was reset", it.peer_name);
                    self.warnings.insert(text);
                    self.restore_connection(*inode, it).context(RESTORE)?;
                }
            }
        }
        Ok(())
    }

    fn restore_connection(&mut self, inode: Inode, it: &Endpoint) -> io::Result<()> {
        let (name, peer_name) = (it.name.inet(), it.peer_name.inet());
        let any_port = SocketAddr::new(name.ip(), 0);
        let (peer_class, peer_name) = match it.state {
            State::Connected(peer) => (self.saved.endpoints[&peer].class, peer_name),
            State::Closed if peer_name.port() != 0 => (it.class, peer_name),
            _ => (it.class, any_port),
        };
        let classes = [it.class, peer_class];
        let [own, other] =
            pair(classes, [name, peer_name]).or_else(|_| pair(classes, [any_port; 2]))?;
        let fill = |sender, receiver, it: &Endpoint| {
            let mut queue = it.queue.iter();
            queue.try_for_each(|it| tcp_queue::fill(sender, receiver, &it.data))
        };
        fill(&other, &own, it)?;
        match it.state {
            State::Connected(peer) => {
                let saved = &self.saved.endpoints[&peer];
                fill(&own, &other, saved)?;
                self.check_name(&own, it)?;
                self.check_name(&other, saved)?;
                self.handles.insert(peer, other);
            }
            state => {
                // A reset may discard the data that does not fit. A FIN follows that data.
                let _ = tcp_queue::flush(&other, &own);
                let linger = (state != State::Closed).then_some(Duration::ZERO);
                sockopt::set_socket_linger(&other, linger)?;
            }
        }
        self.handles.insert(inode, own);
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

/// Creates both ends of a connection.
fn pair(classes: [Class; 2], names: [SocketAddr; 2]) -> io::Result<[OwnedFd; 2]> {
    let listener = bind_preferably(classes[0], names[0])?;
    let client = bind_preferably(classes[1], names[1])?;
    net::listen(&listener, SOMAXCONN)?;
    let name = Address::of(&listener)?[0].inet();
    net::connect(&client, &classes[1].address(name))?;
    loop {
        // Any other process can connect to the listener as well.
        let server = net::accept_with(&listener, SocketFlags::CLOEXEC)?;
        if Address::of(&server)?[1] == Address::of(&client)?[0] {
            return Ok([server, client]);
        }
        sockopt::set_socket_linger(&server, Some(Duration::ZERO))?;
    }
}
