//! Promiscuous mode for packet sockets.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd};

/// Puts the network interface with index `interface` into promiscuous mode until the packet socket
/// is closed, so that the socket also receives frames addressed to other hosts.
pub fn enable_promiscuous_mode(socket: impl AsFd, interface: u32) -> io::Result<()> {
    let socket = socket.as_fd().as_raw_fd();
    let request = libc::packet_mreq {
        mr_ifindex: interface as libc::c_int,
        mr_type: libc::PACKET_MR_PROMISC as libc::c_ushort,
        mr_alen: 0,
        mr_address: [0; 8],
    };
    let length = size_of_val(&request) as libc::socklen_t;
    let (level, option) = (libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP);
    // SAFETY: the kernel reads `length` bytes, which is the size of `request`.
    match unsafe { libc::setsockopt(socket, level, option, (&raw const request).cast(), length) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
