//! What passes a network interface, whomever it is for.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd};

/// Has a packet socket hear all that passes the interface of this number, until it is closed: the interface is promiscuous
/// for as long.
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
    // SAFETY: the kernel reads `length` bytes, and `request` has as many.
    match unsafe { libc::setsockopt(socket, level, option, (&raw const request).cast(), length) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
