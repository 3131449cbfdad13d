//! Peer credentials of a Unix socket (`SO_PEERCRED`).

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd};

/// Returns the user ID of the process at the other end of `socket`, as reported by the kernel.
pub fn peer_uid(socket: impl AsFd) -> io::Result<u32> {
    let socket = socket.as_fd().as_raw_fd();
    // Use the raw `ucred`: the PID is 0 for a peer in another container, which a nonzero PID type
    // cannot represent.
    let mut peer = libc::ucred {
        pid: 0,
        uid: 0,
        gid: 0,
    };
    let mut length = size_of_val(&peer) as libc::socklen_t;
    let into = (&raw mut peer).cast();
    let (level, option) = (libc::SOL_SOCKET, libc::SO_PEERCRED);
    // SAFETY: the kernel writes at most `length` bytes, which is the size of `peer`.
    match unsafe { libc::getsockopt(socket, level, option, into, &raw mut length) } {
        0 => Ok(peer.uid),
        _ => Err(io::Error::last_os_error()),
    }
}
