//! Queries to `sock_diag(7)`, which shows peers and sockets that have no descriptor.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;

use libc::*;
use zerocopy::IntoBytes as _;

use super::address::parse_inet;
use super::{Class, Inode, word};
use crate::error::{Result, unsupported};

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
    /// The clients in a listener's accept queue, with 0 for those that are closed.
    pub(super) clients: Vec<Inode>,
    pub(super) backlog: u32,
}

pub(super) fn unix(inode: Inode) -> Result<UnixStatus> {
    let [vfs, peer, icons, rqlen, shutdown] = [1, 2, 3, 4, 6];
    let shown = 1 << vfs | 1 << peer | 1 << icons | 1 << rqlen;
    // These are a `unix_diag_req` and a `unix_diag_msg`.
    let reply = query(0, &[AF_UNIX as u32, !0, inode, shown, !0, !0]);
    let reply = &reply.or_else(|error| unavailable("unix_diag", &error))?[0];
    let values = attributes(&reply[16..]);
    let clients = values.get(&icons).into_iter().flat_map(|it| it.chunks(4));
    Ok(UnixStatus {
        state: reply[2],
        shutdown: values[&shutdown][0],
        file: values.get(&vfs).map(|it| word(it, 0)),
        peer: values.get(&peer).map(|it| word(it, 0)),
        clients: clients.map(|it| word(it, 0)).collect(),
        backlog: word(values[&rqlen], 1),
    })
}

pub(super) struct InetStatus {
    pub(super) state: u8,
    pub(super) shutdown: u8,
    pub(super) name: SocketAddr,
    pub(super) peer_name: SocketAddr,
    /// The number of unread bytes, without a FIN.
    pub(super) unread: u32,
    /// This is 0 if the socket is closed or has not been accepted.
    pub(super) inode: Inode,
}

/// Lists this host's sockets of `protocol` that have the local `port`.
pub(super) fn inet(protocol: c_int, port: u16) -> Result<Vec<InetStatus>> {
    const INET_DIAG_SHUTDOWN: u32 = 8;
    let mut all = Vec::new();
    for family in [AF_INET, AF_INET6] {
        // These are an `inet_diag_req_v2` and `inet_diag_msg`s.
        let mut request = [0; 14];
        request[..3].copy_from_slice(&[(family | protocol << 8) as u32, !0, port.to_be().into()]);
        let replies = query(NLM_F_DUMP, &request);
        let replies = replies.or_else(|error| unavailable("tcp_diag or udp_diag", &error))?;
        for it in replies {
            let values = attributes(&it[72..]);
            all.push(InetStatus {
                state: it[1],
                shutdown: values.get(&INET_DIAG_SHUTDOWN).map_or(0, |it| it[0]),
                name: parse_inet(family, &it[8..], &it[4..]),
                peer_name: parse_inet(family, &it[24..], &it[6..]),
                unread: word(&it, 14).saturating_sub((it[1] == state::CLOSE_WAIT).into()),
                inode: word(&it, 17),
            });
        }
    }
    all.retain(|it| it.name.port() == port);
    Ok(all)
}

fn unavailable<T>(module: &str, error: &io::Error) -> Result<T> {
    unsupported(format!(
        "has a socket that the kernel module {module} does not report: {error}"
    ))
}

/// Sends one request, and returns the payloads of the replies.
fn query(flags: c_int, request: &[u32]) -> io::Result<Vec<Vec<u8>>> {
    const SOCK_DIAG_BY_FAMILY: c_int = 20;
    const HEADER: usize = size_of::<nlmsghdr>();
    let class = Class {
        family: AF_NETLINK,
        kind: SOCK_RAW,
        protocol: NETLINK_SOCK_DIAG,
    };
    let (mut socket, length) = (File::from(class.open()?), HEADER + size_of_val(request));
    let kind_and_flags = SOCK_DIAG_BY_FAMILY | (NLM_F_REQUEST | flags) << 16;
    let header = [length as c_int, kind_and_flags, 0, 0];
    socket.write_all(&[header.as_bytes(), request.as_bytes()].concat())?;
    let (mut buffer, mut replies) = (vec![0; 32 << 10], Vec::new());
    while flags == NLM_F_DUMP || replies.is_empty() {
        let length = socket.read(&mut buffer)?;
        let mut rest = &buffer[..length];
        while let length @ HEADER.. = word(rest, 0) as usize {
            match (word(rest, 1) as c_int & 0xffff, word(rest, 4) as c_int) {
                (NLMSG_DONE, 0) => return Ok(replies),
                (NLMSG_DONE | NLMSG_ERROR, code) => {
                    return Err(io::Error::from_raw_os_error(-code));
                }
                _ => replies.push(rest[HEADER..length].to_vec()),
            }
            rest = &rest[length.next_multiple_of(4)..];
        }
    }
    Ok(replies)
}

/// Returns the values of netlink attributes by type.
fn attributes(mut bytes: &[u8]) -> BTreeMap<u32, &[u8]> {
    let mut values = BTreeMap::new();
    while let length @ 4.. = word(bytes, 0) as usize & 0xffff {
        values.insert(word(bytes, 0) >> 16, &bytes[4..length]);
        bytes = &bytes[length.next_multiple_of(4)..];
    }
    values
}
