//! UDP sockets. Queued datagrams are sent again from their source addresses, which is possible only
//! for addresses of this host.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use libc::{IPPROTO_UDP, SK_MEMINFO_OPTMEM, SO_BROADCAST, SO_MEMINFO, SOL_SOCKET};
use rustix::event::PollFlags;
use rustix::net::{self, SendFlags};

use super::inet::{is_local, localize, serves};
use super::options::{Override, RECEIVE_BUFFER};
use super::{
    Address, CAPTURE, Endpoint, Handles, Message, RESTORE, Restorer, Sockets, State, Transport,
    diag, is_ready, word,
};
use crate::error::{Context as _, Result, unsupported};
use crate::sys::socket::{option, unsent};

impl Sockets {
    pub(super) fn capture_udp(&mut self, handles: &Handles) -> Result<()> {
        let all = self.of(Transport::Udp);
        let names = Vec::from_iter(all.map(|(inode, it)| (inode, it.name.clone())));
        let endpoints = self.endpoints.iter_mut();
        for (inode, it) in endpoints.filter(|it| it.1.transport == Transport::Udp) {
            let socket = &handles[inode];
            // Memberships cannot be listed, but they use the socket's memory for options.
            let memory = option(socket, (SOL_SOCKET, SO_MEMINFO), 64).context(CAPTURE)?;
            if word(&memory, SK_MEMINFO_OPTMEM as usize) > 0 && it.options.filter.is_empty() {
                return unsupported("has a socket in a multicast group");
            } else if unsent(socket).context(CAPTURE)? > 0 {
                return unsupported("has an unsent UDP datagram");
            } else if is_ready(socket, PollFlags::ERR) {
                let name = &it.name;
                let text = format!("the program's socket at {name} has lost a pending error");
                self.warnings.insert(text);
            }
            let mut all = diag::inet(IPPROTO_UDP, it.name.inet().port())?.into_iter();
            let status = all.find(|it| it.inode == *inode);
            it.shutdown |= status.map_or(0, |it| it.shutdown);
            if let Address::Inet(peer) = it.peer_name {
                let peer = names.iter().find(|it| serves(&it.1, peer));
                it.state = peer.map_or(State::Outside, |it| State::Connected(it.0));
            }
        }
        Ok(())
    }
}

impl Restorer<'_> {
    pub(super) fn restore_udp(&mut self) -> Result<()> {
        for (inode, it) in self.saved.of(Transport::Udp) {
            let socket = self.bind_udp(it).map_err(|error| it.cannot_bind(error))?;
            self.handles.insert(inode, socket);
        }
        for (inode, it) in self.saved.of(Transport::Udp) {
            let socket = &self.handles[&inode].try_clone().context(RESTORE)?;
            let _buffer = Override::enlarge(socket, RECEIVE_BUFFER);
            for message in &it.queue {
                if self.resend(socket, it, message).is_err() {
                    let text = format!("unread datagrams from {} were lost", message.sender);
                    self.warnings.insert(text);
                }
            }
            let peer = match it.state {
                State::Unconnected => continue,
                State::Outside => it.peer_name.inet(),
                _ => localize(it.peer_name.inet()),
            };
            let _broadcast = Override::new(socket, &[((SOL_SOCKET, SO_BROADCAST), 1)]);
            if let Err(error) = net::connect(socket, &it.class.address(peer)) {
                let text = format!("cannot connect the program to {peer} again: {error}");
                self.warnings.insert(text);
            }
            self.check_name(socket, it).context(RESTORE)?;
        }
        Ok(())
    }

    fn bind_udp(&mut self, it: &Endpoint) -> io::Result<OwnedFd> {
        let name = it.name.inet();
        match it.state {
            // If the address is unavailable, `connect` chooses another.
            State::Outside => self
                .open_inet(it)
                .inspect(|socket| _ = net::bind(socket, &it.class.address(name))),
            State::Connected(_) if !is_local(name.ip()) => it.class.open_at(localize(name)),
            _ => self.bind_exactly(it),
        }
    }

    fn resend(&self, socket: &OwnedFd, it: &Endpoint, message: &Message) -> io::Result<usize> {
        let (source, mut destination) = (message.sender.inet(), Address::of(socket)?[0].inet());
        if destination.ip().is_unspecified() {
            destination = SocketAddr::new(source.ip(), destination.port());
        }
        if !is_local(destination.ip()) {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        let mut all = self.saved.of(Transport::Udp);
        let (sender, class) = match all.find(|it| serves(&it.1.name, source)) {
            Some((inode, sender)) => (&self.handles[&inode], sender.class),
            None => (&it.class.open_at(source)?, it.class),
        };
        let (address, flags) = (class.address(destination), SendFlags::empty());
        Ok(net::sendto(sender, &message.data, flags, &address)?)
    }
}
