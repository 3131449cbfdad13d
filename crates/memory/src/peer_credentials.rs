//! Whose process is at the other end of a Unix socket.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd};

/// The user whose process has connected to `socket`, or listens there. The kernel vouches for it.
pub fn peer_uid(socket: impl AsFd) -> io::Result<u32> {
    let socket = socket.as_fd().as_raw_fd();
    // The process has number 0 if it is in another container, so that a type for process numbers would
    // not do.
    let mut peer = libc::ucred {
        pid: 0,
        uid: 0,
        gid: 0,
    };
    let mut length = size_of_val(&peer) as libc::socklen_t;
    let into = (&raw mut peer).cast();
    let (level, option) = (libc::SOL_SOCKET, libc::SO_PEERCRED);
    // SAFETY: the kernel writes `length` bytes at most, and `peer` has as many.
    match unsafe { libc::getsockopt(socket, level, option, into, &raw mut length) } {
        0 => Ok(peer.uid),
        _ => Err(io::Error::last_os_error()),
    }
}
