//! Binding TCP and UDP sockets. The job shares the host's ports, which may still be in use after a
//! failure, and another host has other IP addresses.
//!
//! The *job* is the tree of processes that is checkpointed. An *endpoint* is the saved state of one
//! socket, its *name* is its local address, and its *class* is its family, type and protocol.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use libc::*;
use rustix::net;

use super::diag::{self, InetStatus, state};
use super::options::{self, Override};
use super::{Address, Class, Endpoint, NO_INODE, Sockets, Transport};

/// Maximum time to wait for a port that a process has. The failed job may still be exiting.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time to wait for a port that closed connections have, in FIN-WAIT-2 and in TIME-WAIT.
const LINGER_TIMEOUT: Duration = Duration::from_secs(130);

impl Class {
    /// Returns `address` in the form that a socket of this class needs: an IPv6 socket takes an
    /// IPv4 address in its IPv4-mapped form.
    pub(super) fn native_address(self, address: SocketAddr) -> SocketAddr {
        match address.ip() {
            IpAddr::V4(ip) if self.family == AF_INET6 => {
                (ip.to_ipv6_mapped(), address.port()).into()
            }
            _ => address,
        }
    }

    /// Creates a socket of this type and protocol, and binds it to `address`. For TCP, it sets
    /// `SO_REUSEADDR`, so that the job's other sockets can be bound to the same port.
    pub(super) fn open_at(self, address: SocketAddr) -> io::Result<OwnedFd> {
        // An IPv6 address needs an IPv6 socket, whereas an IPv4 address works with either family.
        let family = match address {
            SocketAddr::V6(_) => AF_INET6,
            SocketAddr::V4(_) => self.family,
        };
        let socket = Self { family, ..self }.open()?;

        let is_tcp = self.kind == SOCK_STREAM;
        options::set(&socket, (SOL_SOCKET, SO_REUSEADDR), is_tcp.into())?;
        // Let an IPv6 socket accept IPv4-mapped addresses. An IPv4 socket rejects the option.
        let _ = options::set(&socket, (SOL_IPV6, IPV6_V6ONLY), 0);
        net::bind(&socket, &self.native_address(address))?;
        Ok(socket)
    }
}

impl Sockets {
    /// Creates the unbound TCP or UDP socket for `endpoint`, with the options that it needs to
    /// share its port with the same sockets as before. These may be enabled even if this socket did
    /// not have them, so a later step sets their saved values, after all sockets are bound.
    pub(super) fn open_inet(&self, endpoint: &Endpoint) -> io::Result<OwnedFd> {
        let socket = endpoint.class.open()?;
        endpoint.options.restore_before_bind(&socket)?;

        // Sockets share a port only if all of them have the option. TCP always needs
        // `SO_REUSEADDR`, because a listener shares its port with its restored connections.
        if endpoint.transport == Transport::Tcp || self.had_option_on_port(endpoint, SO_REUSEADDR) {
            options::set(&socket, (SOL_SOCKET, SO_REUSEADDR), 1)?;
        }
        if self.had_option_on_port(endpoint, SO_REUSEPORT) {
            options::set(&socket, (SOL_SOCKET, SO_REUSEPORT), 1)?;
        }
        Ok(socket)
    }

    /// Returns whether a saved socket with the transport and the port of `endpoint` had changed the
    /// `SOL_SOCKET` `option` from its default.
    fn had_option_on_port(&self, endpoint: &Endpoint, option: c_int) -> bool {
        self.with_transport(endpoint.transport).any(|(_, other)| {
            other.name.inet().port() == endpoint.name.inet().port()
                && other.options.changed.contains_key(&(SOL_SOCKET, option))
        })
    }

    /// Re-creates the TCP or UDP socket `endpoint` at exactly its former address, as a listener
    /// needs, because clients find it by that address. If the port is still in use, for example by
    /// the failed original of the job, this retries for a limited time. If this host lacks the IP
    /// address, the socket is bound nevertheless, and the user gets a warning.
    pub(super) fn bind_exactly(
        &self,
        endpoint: &Endpoint,
        warnings: &mut BTreeSet<String>,
    ) -> io::Result<OwnedFd> {
        let socket = self.open_inet(endpoint)?;
        let name = endpoint.name.inet();
        let was_bound = name.port() != 0 || !name.ip().is_unspecified();
        if !was_bound {
            return Ok(socket);
        }
        if !is_local(name.ip()) {
            warnings.insert(format!(
                "the program's socket at {name} is unreachable, because this host has other \
                 addresses"
            ));
        }

        // `IP_FREEBIND` permits an address that this host lacks, and `IP_BIND_ADDRESS_NO_PORT`
        // keeps a saved port 0 unassigned. Dropping `overrides` resets both.
        let enabled = [IP_FREEBIND, IP_BIND_ADDRESS_NO_PORT].map(|option| ((SOL_IP, option), 1));
        let overrides = Override::new(&socket, &enabled);
        bind_with_retries(&socket, endpoint.class, name)?;
        drop(overrides);
        Ok(socket)
    }
}

/// Binds `socket` of `class` to `name`, and retries for a limited time while the port is in use.
fn bind_with_retries(socket: &OwnedFd, class: Class, name: SocketAddr) -> io::Result<()> {
    let start = Instant::now();
    while let Err(error) = net::bind(socket, &class.native_address(name)) {
        let timeout = match try_to_free_port(class, name.port()) {
            PortHolder::ClosedConnections => LINGER_TIMEOUT,
            PortHolder::Process => EXIT_TIMEOUT,
        };
        if error.kind() != ErrorKind::AddrInUse || start.elapsed() > timeout {
            return Err(error.into());
        }
        // The delay grows with the time waited, up to a few seconds.
        std::thread::sleep((start.elapsed() / 4).min(EXIT_TIMEOUT));
    }
    Ok(())
}

/// What keeps a port in use.
pub(super) enum PortHolder {
    /// Connections that linger after their close, which can take minutes.
    ClosedConnections,
    /// An open socket, as far as is known. It is closed soon only if its process is exiting.
    Process,
}

/// Tries to free `port`, by ending the TIME-WAIT state of its connections to other ports of this
/// host, unless a listener has the port anyway. Returns what was holding the port.
pub(super) fn try_to_free_port(class: Class, port: u16) -> PortHolder {
    let sockets = diag::sockets_on_port(class.protocol, port).unwrap_or_default();
    if sockets.iter().any(|status| status.state == state::LISTEN) {
        return PortHolder::Process;
    }

    for status in &sockets {
        if status.state == state::TIME_WAIT {
            // Only the SYN matters, not the connection. For a remote peer, even binding fails.
            let _ = end_time_wait(class, status);
        }
    }
    if sockets.iter().any(|status| status.inode == NO_INODE) {
        PortHolder::ClosedConnections
    } else {
        PortHolder::Process
    }
}

/// Sends a `connection` in TIME-WAIT a new SYN from its former peer's address. It answers with an
/// old ACK, which provokes a reset that ends the TIME-WAIT state (RFC 1337).
fn end_time_wait(class: Class, connection: &InetStatus) -> io::Result<()> {
    let socket = class.open_at(connection.peer_name)?;
    // A nonblocking `connect` sends the SYN without waiting for an answer.
    rustix::io::ioctl_fionbio(&socket, true)?;
    Ok(net::connect(
        &socket,
        &class.native_address(connection.name),
    )?)
}

/// Returns whether this host has the address `ip`.
pub(super) fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Replaces an IP address that this host lacks with the loopback address.
pub(super) fn local_or_loopback(address: SocketAddr) -> SocketAddr {
    match address.ip() {
        ip if is_local(ip) && !ip.is_unspecified() => address,
        IpAddr::V6(_) if is_local(Ipv6Addr::LOCALHOST.into()) => {
            (Ipv6Addr::LOCALHOST, address.port()).into()
        }
        _ => (Ipv4Addr::LOCALHOST, address.port()).into(),
    }
}

/// Returns whether a socket that is bound to `name` receives the packets for `destination`.
pub(super) fn receives_at(name: &Address, destination: SocketAddr) -> bool {
    let name = name.inet();
    let is_wildcard = name.ip().is_unspecified() && (name.is_ipv6() || destination.is_ipv4());
    name == destination
        || (name.port() == destination.port() && is_wildcard && is_local(destination.ip()))
}
