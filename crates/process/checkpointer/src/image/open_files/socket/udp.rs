//! UDP sockets. Queued datagrams are sent again from their source addresses, which is possible only
//! for addresses of this host.
//!
//! The *job* is the tree of processes that is checkpointed. An *endpoint* is the saved state of one
//! socket, its *name* is its local address, and its *class* is its family, type and protocol.
//! `handles` has this process's descriptor of each socket, by inode number.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use libc::{IPPROTO_UDP, SK_MEMINFO_OPTMEM, SO_BROADCAST, SO_MEMINFO, SOL_SOCKET};
use rustix::event::PollFlags;
use rustix::net::{self, SendFlags};

use super::inet::{is_local, local_or_loopback, receives_at};
use super::options::{Override, RECEIVE_BUFFER};
use super::{
    Address, CAPTURE, Endpoint, Handles, Inode, Message, RESTORE, Restorer, Sockets, State,
    Transport, diag, is_ready, word,
};
use crate::error::{Context as _, Result, unsupported};
use crate::sys::socket::{option, unsent};

impl Sockets {
    /// Completes the saved state of each UDP socket with its shutdown state and, if it is
    /// connected, with its peer inside or outside the job. Refuses the checkpoint for a multicast
    /// membership or an unsent datagram, and records a warning for a pending error.
    pub(super) fn capture_udp(&mut self, handles: &Handles) -> Result<()> {
        // Copy the names for the search for peers, because the loop borrows the endpoints mutably.
        let sockets = self.with_transport(Transport::Udp);
        let names = Vec::from_iter(sockets.map(|(inode, it)| (inode, it.name.clone())));
        for (inode, endpoint) in &mut self.endpoints {
            if endpoint.transport != Transport::Udp {
                continue;
            }
            let socket = &handles[inode];
            check_restorable(socket, endpoint)?;

            // A pending error is not saved. The restore prints this warning instead.
            if is_ready(socket, PollFlags::ERR) {
                let name = &endpoint.name;
                let text = format!("the program's socket at {name} has lost a pending error");
                self.warnings.insert(text);
            }

            endpoint.shutdown |= shutdown_bits(*inode, endpoint.name.inet().port())?;

            // Only a connected socket has a peer address. The peer is in the job if one of the
            // job's sockets receives at that address.
            if let Address::Inet(peer_name) = endpoint.peer_name {
                endpoint.state = match names.iter().find(|(_, name)| receives_at(name, peer_name)) {
                    Some((peer, _)) => State::Connected(*peer),
                    None => State::Outside,
                };
            }
        }
        Ok(())
    }
}

/// Returns both shutdown bits of the UDP socket `inode`, which only `sock_diag(7)` reports. The
/// result is 0 if the socket is not listed among those with its local `port`.
fn shutdown_bits(inode: Inode, port: u16) -> Result<u8> {
    let sockets = diag::sockets_on_port(IPPROTO_UDP, port)?;
    let status = sockets.iter().find(|status| status.inode == inode);
    Ok(status.map_or(0, |status| status.shutdown))
}

/// Refuses the checkpoint if the UDP `socket` has state that cannot be read: a multicast
/// membership or an unsent datagram.
fn check_restorable(socket: &OwnedFd, endpoint: &Endpoint) -> Result<()> {
    if has_joined_multicast_group(socket, endpoint).context(CAPTURE)? {
        return unsupported("has a socket in a multicast group");
    }
    if unsent(socket).context(CAPTURE)? > 0 {
        return unsupported("has an unsent UDP datagram");
    }
    Ok(())
}

/// Returns whether the UDP `socket`, which is saved as `endpoint`, is in a multicast group.
///
/// The kernel does not list the memberships of a socket, but charges them to its option memory. It
/// charges a filter there too, so this compares with a new socket that has only the same filter.
fn has_joined_multicast_group(socket: &OwnedFd, endpoint: &Endpoint) -> io::Result<bool> {
    let used_bytes = option_memory_bytes(socket)?;
    if used_bytes == 0 {
        return Ok(false);
    }
    let non_member = endpoint.class.open()?;
    endpoint.options.attach_filter(&non_member)?;
    Ok(used_bytes > option_memory_bytes(&non_member)?)
}

/// Returns how much of its option memory (`net.core.optmem_max`) `socket` uses.
fn option_memory_bytes(socket: &OwnedFd) -> io::Result<u32> {
    let counters = option(socket, (SOL_SOCKET, SO_MEMINFO), 64)?;
    Ok(word(&counters, SK_MEMINFO_OPTMEM as usize))
}

impl Restorer<'_> {
    /// Re-creates the job's UDP sockets. All of them are bound first, so that they can send each
    /// other's queued datagrams again. Each is connected only after its queue has been filled,
    /// because a connected socket accepts datagrams only from its peer.
    pub(super) fn restore_udp(&mut self) -> Result<()> {
        for (inode, endpoint) in self.saved.with_transport(Transport::Udp) {
            let socket = self
                .bind_udp(endpoint)
                .map_err(|error| endpoint.cannot_bind(error))?;
            self.handles.insert(inode, socket);
        }
        for (inode, endpoint) in self.saved.with_transport(Transport::Udp) {
            // The duplicate does not borrow `self`, which the calls below change.
            let socket = &self.handles[&inode].try_clone().context(RESTORE)?;
            // Enlarge the buffer for this iteration, so that all datagrams fit.
            let _buffer = Override::enlarge(socket, RECEIVE_BUFFER);
            for message in &endpoint.queue {
                if self.resend(socket, endpoint, message).is_err() {
                    let text = format!("unread datagrams from {} were lost", message.sender);
                    self.warnings.insert(text);
                }
            }
            self.connect_udp(socket, endpoint).context(RESTORE)?;
        }
        Ok(())
    }

    /// Connects the restored UDP `socket` to the former peer of `endpoint`, if it had one. A
    /// failure to connect, or a changed local address, only causes a warning.
    fn connect_udp(&mut self, socket: &OwnedFd, endpoint: &Endpoint) -> io::Result<()> {
        let peer = match endpoint.state {
            State::Unconnected => return Ok(()),
            State::Outside => endpoint.peer_name.inet(),
            // The peer is in the job. If this host lacks the peer's former address, `bind_udp` has
            // bound a connected peer to the loopback address instead.
            _ => local_or_loopback(endpoint.peer_name.inet()),
        };
        // The peer may be a broadcast address, to which `connect` needs this option.
        let _broadcast = Override::new(socket, &[((SOL_SOCKET, SO_BROADCAST), 1)]);
        if let Err(error) = net::connect(socket, &endpoint.class.native_address(peer)) {
            let text = format!("cannot connect the program to {peer} again: {error}");
            self.warnings.insert(text);
        }
        self.warnings.extend(endpoint.new_address_warning(socket)?);
        Ok(())
    }

    /// Creates the UDP socket for `endpoint`, and binds it to its former address. A connected
    /// socket may get another address; an unconnected one must not, because senders know it.
    fn bind_udp(&mut self, endpoint: &Endpoint) -> io::Result<OwnedFd> {
        let name = endpoint.name.inet();
        match endpoint.state {
            // The peer is outside the job. If binding fails, the later `connect` picks an address.
            State::Outside => {
                let socket = self.saved.open_inet(endpoint)?;
                let _ = net::bind(&socket, &endpoint.class.native_address(name));
                Ok(socket)
            }
            // The peer is in the job, and this host lacks the address, so use the loopback address.
            State::Connected(_) if !is_local(name.ip()) => {
                endpoint.class.open_at(local_or_loopback(name))
            }
            _ => self.saved.bind_exactly(endpoint, &mut self.warnings),
        }
    }

    /// Puts the saved datagram `message` back into the queue of the restored UDP `socket`, by
    /// sending it from its original source address. The sender is the job's socket with that
    /// address, or else a temporary one. Fails if this host lacks the addresses.
    fn resend(
        &self,
        socket: &OwnedFd,
        endpoint: &Endpoint,
        message: &Message,
    ) -> io::Result<usize> {
        let source = message.sender.inet();
        let destination = local_destination(socket, source)?;

        // A socket that receives at `source` is bound to that address, and can send from it.
        let mut sockets = self.saved.with_transport(Transport::Udp);
        let (sender, class) = match sockets.find(|(_, other)| receives_at(&other.name, source)) {
            Some((inode, saved_sender)) => (&self.handles[&inode], saved_sender.class),
            None => (&endpoint.class.open_at(source)?, endpoint.class),
        };
        let address = class.native_address(destination);
        let sent = net::sendto(sender, &message.data, SendFlags::empty(), &address)?;
        Ok(sent)
    }
}

/// Returns the address at which a datagram from `source` reaches the restored UDP `socket`. Fails
/// if this host lacks that address.
fn local_destination(socket: &OwnedFd, source: SocketAddr) -> io::Result<SocketAddr> {
    let name = Address::of(socket)?.inet();
    // A socket with the wildcard address is reachable at any local address, such as the source.
    let destination = if name.ip().is_unspecified() {
        SocketAddr::new(source.ip(), name.port())
    } else {
        name
    };
    if !is_local(destination.ip()) {
        return Err(io::ErrorKind::AddrNotAvailable.into());
    }
    Ok(destination)
}
