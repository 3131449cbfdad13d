//! Socket addresses of all supported families.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::{fmt, io};

use libc::*;
use serde::{Deserialize, Serialize};

use super::word;
use crate::sys::socket::{local_address, option, peer_address};

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Address {
    #[default]
    Unnamed,
    Path(OsString),
    Abstract(Vec<u8>),
    /// An IPv4-mapped address is stored as IPv4, so that both ends of a connection agree.
    Inet(SocketAddr),
    Netlink {
        port: u32,
        groups: u32,
    },
}

impl Address {
    /// Returns the address of a socket.
    pub(super) fn of(socket: &OwnedFd) -> io::Result<Self> {
        Ok(Self::parse(&local_address(socket)?))
    }

    /// Returns the address of a socket's peer, which is unnamed if there is no peer.
    pub(super) fn of_peer(socket: &OwnedFd) -> io::Result<Self> {
        if let Ok(peer) = peer_address(socket) {
            return Ok(Self::parse(&peer));
        }
        // Unlike `getpeername`, `SO_PEERNAME` works while TCP is still connecting. It needs the
        // exact size of an address.
        let size = local_address(socket)?.len() as u32;
        let peer = option(socket, (SOL_SOCKET, SO_PEERNAME), size);
        Ok(Self::parse(&peer.unwrap_or_default()))
    }

    /// Parses the bytes of a `sockaddr` of the Unix, IPv4, IPv6 or netlink family. Anything else,
    /// including the address of an unbound Unix socket, is `Unnamed`.
    pub(super) fn parse(bytes: &[u8]) -> Self {
        // These are the offsets of fields in `sockaddr_in` and `sockaddr_in6`, in bytes.
        const PORT: usize = 2;
        const IPV4: usize = 4;
        const IPV6: usize = 8;

        let Some((family, rest)) = bytes.split_first_chunk() else {
            return Self::Unnamed;
        };
        match (u16::from_ne_bytes(*family).into(), rest) {
            // An abstract name starts with a NUL byte, and a path ends with one.
            (AF_UNIX, [0, name @ ..]) => Self::Abstract(name.to_vec()),
            (AF_UNIX, [path @ .., 0]) => Self::Path(OsString::from_vec(path.to_vec())),
            (AF_INET, _) => Self::Inet(parse_inet(AF_INET, &bytes[IPV4..], &bytes[PORT..])),
            (AF_INET6, _) => Self::Inet(parse_inet(AF_INET6, &bytes[IPV6..], &bytes[PORT..])),
            // In a `sockaddr_nl`, the port and the groups are the second and third 32-bit word.
            (AF_NETLINK, _) => Self::Netlink {
                port: word(bytes, 1),
                groups: word(bytes, 2),
            },
            _ => Self::Unnamed,
        }
    }

    /// Returns the IP address and the port, which are zero for other kinds of addresses.
    pub(super) fn inet(&self) -> SocketAddr {
        match self {
            Self::Inet(address) => *address,
            _ => ([0; 4], 0).into(),
        }
    }
}

/// Parses the starts of `ip` and `port`, which are in network byte order.
pub(super) fn parse_inet(family: c_int, ip: &[u8], port: &[u8]) -> SocketAddr {
    let ip = match family {
        AF_INET => IpAddr::from(ip.as_chunks::<4>().0[0]),
        _ => IpAddr::from(ip.as_chunks::<16>().0[0]),
    };
    (ip.to_canonical(), u16::from_be_bytes([port[0], port[1]])).into()
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unnamed => write!(out, "an unnamed socket"),
            Self::Path(path) => path.display().fmt(out),
            Self::Abstract(name) => write!(out, "@{}", name.escape_ascii()),
            Self::Inet(address) => address.fmt(out),
            Self::Netlink { port, .. } => write!(out, "netlink port {port}"),
        }
    }
}
