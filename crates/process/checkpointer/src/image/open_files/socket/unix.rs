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

/// Listeners by type and abstract name.
type Listeners<'a> = BTreeMap<(i32, &'a Address), OwnedFd>;

impl Sockets {
    pub(super) fn capture_unix(&mut self, handles: &Handles, job: &mut Target<'_>) -> Result<()> {
        let inodes = self.of(Transport::Unix).map(|it| it.0);
        let all = inodes.map(|inode| Ok((inode, diag::unix(inode)?)));
        let all = all.collect::<Result<BTreeMap<_, _>>>()?;
        let endpoints = self.endpoints.iter_mut();
        for (inode, it) in endpoints.filter(|it| all.contains_key(it.0)) {
            let status = &all[inode];
            it.state = classify(*inode, it, &handles[inode], &all)?;
            it.shutdown = status.shutdown;
            // An accepted socket reports the file of its listener.
            if it.class.kind == SOCK_DGRAM || status.peer.is_none() {
                let find = |file| SocketFile::find(&it.name, file, job);
                it.file = status.file.and_then(find);
            }
            if status.clients.iter().any(|it| !all.contains_key(it)) {
                self.warnings.insert(super::unaccepted_warning(it));
            }
            if it.state == State::Outside && it.class.kind == SOCK_SEQPACKET {
                // The program would receive the reset before these messages.
                it.queue.clear();
            }
        }
        let mut sockets = self.of(Transport::Unix);
        match sockets.all(|(inode, it)| self.is_reproducible(inode, it)) {
            true => Ok(()),
            false => unsupported("has a Unix datagram socket that has changed its peer"),
        }
    }

    /// Returns whether connecting and then sending can produce the state of a socket.
    fn is_reproducible(&self, inode: Inode, it: &Endpoint) -> bool {
        let is_reachable = it.name != Address::Unnamed || it.queue.is_empty();
        let is_from_peer =
            |message: &Message| [&it.peer_name, &Address::Unnamed].contains(&&message.sender);
        match it.state {
            _ if it.class.kind != SOCK_DGRAM => true,
            State::Unconnected => is_reachable,
            _ if !it.queue.iter().all(is_from_peer) => false,
            State::Connected(peer) if peer != inode && !self.is_paired(inode) => {
                is_reachable
                    && it.peer_name != Address::Unnamed
                    && self.endpoints[&peer].state == State::Unconnected
            }
            _ => true,
        }
    }
}

fn classify(
    inode: Inode,
    it: &Endpoint,
    socket: &OwnedFd,
    all: &BTreeMap<Inode, UnixStatus>,
) -> Result<State> {
    let status = &all[&inode];
    let unaccepted = |(&listener, it): (_, &UnixStatus)| {
        let position = it.clients.iter().position(|it| *it == inode)?;
        Some(State::Unaccepted { listener, position })
    };
    Ok(match status.peer {
        None if status.clients.contains(&0) => return super::refuse_unaccepted(&it.name),
        None if status.state == state::LISTEN => State::Listening {
            backlog: status.backlog,
        },
        None => State::Unconnected,
        Some(0) if it.class.kind == SOCK_DGRAM => State::Closed,
        Some(0) => match all.iter().find_map(unaccepted) {
            Some(state) if unsent(socket).is_ok_and(|it| it == 0) => state,
            Some(_) => return super::refuse_unaccepted(&it.peer_name),
            None if is_ready(socket, PollFlags::ERR) => State::Reset,
            None if status.shutdown == FULL_SHUTDOWN => State::Closed,
            None => State::Outside,
        },
        Some(peer) if all.contains_key(&peer) => State::Connected(peer),
        Some(_) => State::Outside,
    })
}

impl<'a> Restorer<'a> {
    pub(super) fn restore_unix(&mut self, job: &mut Target<'_>) -> Result<()> {
        let all = self.saved.of(Transport::Unix);
        let (paired, single): (Vec<_>, Vec<_>) = all.partition(|it| self.saved.is_paired(it.0));
        let mut clients = Vec::new();
        for (inode, it) in single {
            self.handles
                .insert(inode, it.class.open().context(RESTORE)?);
            self.bind_unix(inode, it, job)
                .map_err(|error| it.cannot_bind(error))?;
            match it.state {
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
        for (inode, it) in paired {
            if !self.handles.contains_key(&inode) {
                let [own, other] = pair(it, &listeners).context(RESTORE)?;
                self.handles.insert(inode, own);
                match it.state {
                    State::Connected(peer) => self.handles.insert(peer, other),
                    _ => self.stand_ins.insert(inode, other),
                };
            }
            self.bind_unix(inode, it, job)
                .map_err(|error| it.cannot_bind(error))?;
        }
        clients.sort_unstable();
        for (_, inode, server) in clients {
            net::connect(&self.handles[&inode], &self.routes[&server].address).context(RESTORE)?;
        }
        Ok(())
    }

    fn bind_unix(&mut self, inode: Inode, it: &Endpoint, job: &mut Target<'_>) -> io::Result<()> {
        let socket = &self.handles[&inode];
        job.events.mapped.may_be_shared |= it.class.kind == SOCK_DGRAM;
        let route = match &it.file {
            _ if Address::of(socket)?[0] == it.name => return Ok(()),
            Some(file) => file.bind(socket, &it.name, job)?,
            None => bind_deleted(socket, &it.name)?,
        };
        job.events.mapped.may_be_shared = true;
        self.routes.insert(inode, route);
        Ok(())
    }

    /// Returns the job's abstract listeners, and stand-ins for closed ones whose name is shared.
    fn abstract_listeners(&self) -> Result<Listeners<'a>> {
        let all = self.saved.of(Transport::Unix);
        let all = all.filter(|it| matches!(it.1.name, Address::Abstract(_)));
        let (listening, others): (Vec<_>, Vec<_>) = all.partition(|it| it.1.is_listening());
        let (mut listeners, mut seen) = (Listeners::new(), BTreeSet::new());
        for (inode, it) in listening {
            let listener = self.handles[&inode].try_clone().context(RESTORE)?;
            listeners.insert((it.class.kind, &it.name), listener);
        }
        for (_, it) in others {
            let key = (it.class.kind, &it.name);
            if !seen.insert(key) && !listeners.contains_key(&key) {
                let stand_in = it.class.open().context(RESTORE)?;
                bind_deleted(&stand_in, &it.name).map_err(|error| it.cannot_bind(error))?;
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
        it: &Endpoint,
        files: &BTreeMap<usize, OwnedFd>,
    ) -> io::Result<()> {
        let (socket, stand_in) = (&self.handles[&inode], self.stand_ins.remove(&inode));
        // The stand-in remains unnamed if the real peer still has the abstract name.
        if let Some(peer) = &stand_in {
            let _ = bind_deleted(peer, &it.peer_name);
        }
        let route = self.routes.get(&inode);
        let route = route.filter(|_| !self.saved.is_paired(inode));
        for message in &it.queue {
            let sender = match (it.state, &stand_in) {
                (State::Connected(peer), _) => &self.handles[&peer],
                (_, Some(stand_in)) => stand_in,
                _ => &self.unix_sender(it, &message.sender)?,
            };
            send(sender, route.map(|it| &it.address), message, files)?;
        }
        match it.state {
            State::Outside if it.class.kind == SOCK_DGRAM => {
                drop(stand_in);
                // If the service is absent, the next message fails as if the service had exited.
                let _ = match &it.peer_name {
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
        let (all, class) = (self.saved.of(Transport::Unix), receiver.class);
        let mut named = all.filter(|it| it.1.name != Address::Unnamed);
        match named.find(|(_, it)| it.class == class && it.name == *name) {
            Some((inode, _)) => self.handles[&inode].try_clone(),
            None => class.open().inspect(|it| drop(bind_deleted(it, name))),
        }
    }
}

/// Creates a socket and its peer.
fn pair(it: &Endpoint, listeners: &Listeners<'_>) -> io::Result<[OwnedFd; 2]> {
    let connect = |listener| {
        let client = it.class.open()?;
        net::connect(&client, &net::getsockname(listener)?)?;
        Ok([net::accept_with(listener, SocketFlags::CLOEXEC)?, client])
    };
    let kind = SocketType::from_raw(it.class.kind as u32);
    match [&it.name, &it.peer_name].map(|name| listeners.get(&(it.class.kind, name))) {
        [Some(listener), _] => connect(listener),
        [_, Some(listener)] => connect(listener).map(|[server, client]| [client, server]),
        _ => Ok(net::socketpair(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None)?.into()),
    }
}

fn send(
    sender: &OwnedFd,
    receiver: Option<&SocketAddrUnix>,
    message: &Message,
    files: &BTreeMap<usize, OwnedFd>,
) -> io::Result<()> {
    let files: Vec<_> = message.files.iter().map(|it| files[it].as_fd()).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(253), ScmCredentials(1))];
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
