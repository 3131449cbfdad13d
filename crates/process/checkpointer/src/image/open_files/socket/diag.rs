//! Queries to `sock_diag(7)`, which shows peers and sockets that have no descriptor.
//!
//! Messages are read with `word(bytes, index)`, which returns the 32-bit word at `index`, or 0
//! beyond the end.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;

use libc::*;
use zerocopy::IntoBytes as _;

use super::address::parse_inet;
use super::{Class, Inode, Occupancy, word};
use crate::error::{Result, unsupported};

/// The mask in a request that selects sockets in all states.
const ANY_STATE: u32 = !0;
const HEADER_BYTES: usize = size_of::<nlmsghdr>();

/// The states of TCP, which Unix sockets use as well.
pub(super) mod state {
    pub(crate) const ESTABLISHED: u8 = 1;
    pub(crate) const SYN_SENT: u8 = 2;
    pub(crate) const FIN_WAIT1: u8 = 4;
    pub(crate) const FIN_WAIT2: u8 = 5;
    pub(crate) const TIME_WAIT: u8 = 6;
    pub(crate) const CLOSE: u8 = 7;
    pub(crate) const CLOSE_WAIT: u8 = 8;
    pub(crate) const LAST_ACK: u8 = 9;
    pub(crate) const LISTEN: u8 = 10;
    pub(crate) const CLOSING: u8 = 11;
}

pub(super) struct UnixStatus {
    pub(super) state: u8,
    pub(super) shutdown: u8,
    /// The low bits of the inode number of the socket's file.
    pub(super) file: Option<u32>,
    /// This is 0 if the peer is closed or has not been accepted.
    pub(super) peer: Option<Inode>,
    /// This is meaningful only for a listener.
    pub(super) occupancy: Occupancy,
}

/// Asks `sock_diag(7)` about the Unix socket with the number `inode`: its state, its peer, its
/// file, and for a listener the length of its accept queue.
pub(super) fn unix_status(inode: Inode) -> Result<UnixStatus> {
    // These are the `UNIX_DIAG_*` attribute types: the socket's file, its peer, its queue lengths,
    // and its shutdown state, which is sent without a request.
    const VFS: u32 = 1;
    const PEER: u32 = 2;
    const RQLEN: u32 = 4;
    const SHUTDOWN: u32 = 6;
    const MESSAGE_BYTES: usize = 16;
    const NO_COOKIE: u32 = !0;

    // The request is a `unix_diag_req`, in which the mask has a bit for each wanted attribute.
    let attribute_mask = 1 << VFS | 1 << PEER | 1 << RQLEN;
    let request = [
        AF_UNIX as u32,
        ANY_STATE,
        inode,
        attribute_mask,
        NO_COOKIE,
        NO_COOKIE,
    ];
    let replies =
        query(Scope::OneSocket, &request).or_else(|error| unavailable("unix_diag", &error))?;

    // The only reply is a `unix_diag_msg`, whose third byte is the state. Attributes follow it.
    let reply = &replies[0];
    let values = attributes(&reply[MESSAGE_BYTES..]);
    Ok(UnixStatus {
        state: reply[2],
        shutdown: values[&SHUTDOWN][0],
        file: values.get(&VFS).map(|it| word(it, 0)),
        peer: values.get(&PEER).map(|it| word(it, 0)),
        occupancy: Occupancy {
            length: word(values[&RQLEN], 0),
            backlog: word(values[&RQLEN], 1),
        },
    })
}

pub(super) struct InetStatus {
    pub(super) state: u8,
    pub(super) shutdown: u8,
    pub(super) name: SocketAddr,
    pub(super) peer_name: SocketAddr,
    /// This is 0 if the socket is closed or has not been accepted.
    pub(super) inode: Inode,
}

impl InetStatus {
    /// Parses what `sock_diag(7)` reports about a TCP or UDP socket of the address `family`: a
    /// `struct inet_diag_msg`, followed by attributes.
    fn parse(family: c_int, message: &[u8]) -> Self {
        // These are the offsets of its fields in bytes, and its size.
        const STATE: usize = 1;
        const SOURCE_PORT: usize = 4;
        const DESTINATION_PORT: usize = 6;
        const SOURCE: usize = 8;
        const DESTINATION: usize = 24;
        const INODE: usize = 68;
        const MESSAGE_BYTES: usize = 72;
        const INET_DIAG_SHUTDOWN: u32 = 8;

        let values = attributes(&message[MESSAGE_BYTES..]);
        Self {
            state: message[STATE],
            shutdown: values.get(&INET_DIAG_SHUTDOWN).map_or(0, |it| it[0]),
            name: parse_inet(family, &message[SOURCE..], &message[SOURCE_PORT..]),
            peer_name: parse_inet(
                family,
                &message[DESTINATION..],
                &message[DESTINATION_PORT..],
            ),
            inode: word(&message[INODE..], 0),
        }
    }
}

/// Lists all sockets of this host, over IPv4 and IPv6, that have `protocol` (TCP or UDP) and the
/// local `port`. This includes those without a descriptor, such as unaccepted connections.
pub(super) fn sockets_on_port(protocol: c_int, port: u16) -> Result<Vec<InetStatus>> {
    let mut sockets = Vec::new();
    for family in [AF_INET, AF_INET6] {
        // This is an `inet_diag_req_v2` in 32-bit words. Its other fields are zero.
        let family_and_protocol = (family | protocol << 8) as u32;
        let local_port = u32::from(port.to_be());
        let mut request = [0; 14];
        request[..3].copy_from_slice(&[family_and_protocol, ANY_STATE, local_port]);
        let replies = query(Scope::Dump, &request);
        let replies = replies.or_else(|error| unavailable("tcp_diag or udp_diag", &error))?;
        sockets.extend(replies.iter().map(|reply| InetStatus::parse(family, reply)));
    }
    // The replies may include other ports: for example, the port 0 selects every socket.
    sockets.retain(|socket| socket.name.port() == port);
    Ok(sockets)
}

fn unavailable<T>(module: &str, error: &io::Error) -> Result<T> {
    unsupported(format!(
        "has a socket that the kernel module {module} does not report: {error}"
    ))
}

/// The sockets that a request asks about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    OneSocket,
    /// All matching sockets.
    Dump,
}

/// Sends one `request` to `sock_diag(7)`, and returns the payloads of the replies.
fn query(scope: Scope, request: &[u32]) -> io::Result<Vec<Vec<u8>>> {
    const SOCK_DIAG_BY_FAMILY: c_int = 20;
    let class = Class {
        family: AF_NETLINK,
        kind: SOCK_RAW,
        protocol: NETLINK_SOCK_DIAG,
    };
    let mut socket = File::from(class.open()?);

    // This is an `nlmsghdr`: the length, the type and the flags, a sequence number, and a port.
    let length = HEADER_BYTES + size_of_val(request);
    let flags = match scope {
        Scope::OneSocket => NLM_F_REQUEST,
        Scope::Dump => NLM_F_REQUEST | NLM_F_DUMP,
    };
    let kind_and_flags = SOCK_DIAG_BY_FAMILY | flags << 16;
    let header = [length as c_int, kind_and_flags, 0, 0];
    socket.write_all(&[header.as_bytes(), request.as_bytes()].concat())?;
    receive_replies(&mut socket, scope)
}

/// Reads the replies to a netlink request from `socket`, and returns their payloads. A dump ends
/// with `NLMSG_DONE`, and any other request has one reply.
fn receive_replies(socket: &mut File, scope: Scope) -> io::Result<Vec<Vec<u8>>> {
    let mut buffer = vec![0; 32 << 10];
    let mut replies = Vec::new();
    while scope == Scope::Dump || replies.is_empty() {
        let received = socket.read(&mut buffer)?;
        let mut datagram = &buffer[..received];
        while let Some((kind, payload)) = take_message(&mut datagram) {
            // The payload of `NLMSG_DONE` and `NLMSG_ERROR` starts with a negated `errno`, or 0.
            let error = word(payload, 0) as c_int;
            match kind {
                NLMSG_DONE if error == 0 => return Ok(replies),
                NLMSG_DONE | NLMSG_ERROR => return Err(io::Error::from_raw_os_error(-error)),
                _ => replies.push(payload.to_vec()),
            }
        }
    }
    Ok(replies)
}

/// Removes the first netlink message from `datagram`, and returns its type and its payload. Returns
/// `None` if no message is left.
fn take_message<'a>(datagram: &mut &'a [u8]) -> Option<(c_int, &'a [u8])> {
    let bytes = *datagram;
    // An `nlmsghdr` starts with the length of the message in 32 bits, and its type in 16 bits.
    let length = word(bytes, 0) as usize;
    if length < HEADER_BYTES {
        return None;
    }
    let kind = word(bytes, 1) as c_int & 0xffff;
    *datagram = &bytes[length.next_multiple_of(4)..];
    Some((kind, &bytes[HEADER_BYTES..length]))
}

/// Returns the values of netlink attributes by type.
fn attributes(mut bytes: &[u8]) -> BTreeMap<u32, &[u8]> {
    let mut values = BTreeMap::new();
    // Each attribute starts with its length and its type, in 16 bits each.
    while let length @ 4.. = word(bytes, 0) as usize & 0xffff {
        values.insert(word(bytes, 0) >> 16, &bytes[4..length]);
        bytes = &bytes[length.next_multiple_of(4)..];
    }
    values
}
