//! Authentication by user id, for connections that have neither a shared secret nor TLS.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt;

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};
use rustix::process::geteuid;

use crate::Address;

// Constants and structure layouts of <linux/netlink.h> and <linux/inet_diag.h>.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u8 = 10;
const REQUEST_BYTES: u32 = 72;
const REPLY_TYPE_OFFSET: usize = 4;
const REPLY_STATE_OFFSET: usize = 17;
const REPLY_UID_OFFSET: usize = 80;
const REPLY_INODE_OFFSET: usize = 84;

/// Whether `user` is this process's user or root.
pub(crate) fn is_trusted(user: u32) -> bool {
    user == 0 || user == geteuid().as_raw()
}

/// Whether a client trusts a server that `user` runs at `address`. Root can administer a user's
/// cluster by naming a socket file in a directory of that user.
pub(crate) fn is_trusted_server(user: u32, address: &Address) -> bool {
    is_trusted(user)
        || matches!(address, Address::Unix(path) if geteuid().is_root()
            && path.with_file_name(".").metadata().is_ok_and(|it| it.uid() == user))
}

/// Asks the kernel which user owns the other end of a TCP connection within this host.
pub(crate) fn of_tcp(stream: &TcpStream) -> io::Result<u32> {
    let (kind, protocol) = (SocketType::DGRAM, Some(netlink::SOCK_DIAG));
    let kernel = socket_with(AddressFamily::NETLINK, kind, SocketFlags::CLOEXEC, protocol)?;
    let request = lookup_request(stream.peer_addr()?, stream.local_addr()?);
    send(&kernel, &request, SendFlags::empty())?;
    let mut reply = [0; 256];
    recv(&kernel, &mut reply, RecvFlags::DONTWAIT)?;
    let word = |offset: usize| u32::from_ne_bytes(std::array::from_fn(|at| reply[offset + at]));
    // The lookup falls back to a listener on the same port. A socket that its process has closed
    // has no inode, and appears to belong to root.
    let is_found = reply[REPLY_TYPE_OFFSET..].starts_with(&SOCK_DIAG_BY_FAMILY.to_ne_bytes())
        && reply[REPLY_STATE_OFFSET] != TCP_LISTEN
        && word(REPLY_INODE_OFFSET) != 0;
    let unknown = "cannot identify the peer's user; use --secret-file or --keys on both sides";
    (is_found.then(|| word(REPLY_UID_OFFSET))).ok_or_else(|| io::Error::other(unknown))
}

/// Encodes an `inet_diag_req_v2` for the socket at `source` that is connected to `destination`.
fn lookup_request(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let encode = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(host) => (AddressFamily::INET, u128::from(host.to_bits()) << 96),
        IpAddr::V6(host) => (AddressFamily::INET6, host.to_bits()),
    };
    let ((family, from), (_, to)) = (encode(source), encode(destination));
    let (sequence_and_port, all_states) = ([0; 8], [0xff; 4]);
    let (any_interface, no_cookie) = ([0; 4], [0xff; 8]);
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &sequence_and_port,
        &[family.as_raw() as u8, IPPROTO_TCP, 0, 0],
        &all_states,
        &source.port().to_be_bytes(),
        &destination.port().to_be_bytes(),
        &from.to_be_bytes(),
        &to.to_be_bytes(),
        &any_interface,
        &no_cookie,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn tcp_peer_has_a_user_only_while_its_socket_is_open() {
        for address in ["127.0.0.2:0", "[::1]:0", "[::ffff:127.0.0.1]:0"] {
            let Some(listener) = plurix_skip::or_skip("ipv6", TcpListener::bind(address)) else {
                continue;
            };
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (server, _) = listener.accept().unwrap();
            for side in [&client, &server] {
                assert_eq!(of_tcp(side).unwrap(), geteuid().as_raw());
            }
            drop(client);
            assert!(of_tcp(&server).is_err());
        }
    }
}
