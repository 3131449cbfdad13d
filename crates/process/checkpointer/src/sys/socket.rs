//! Socket calls with untyped options and addresses.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use libc::*;
use zerocopy::{FromBytes, IntoBytes};

use super::{adopt, check};

/// The level and the name of a socket option.
pub(crate) type OptionId = (c_int, c_int);

/// Reads the socket option `id`, a level and a name, as raw bytes. `length` is its maximum size,
/// which the kernel replaces with the actual one.
pub(crate) fn option(socket: impl AsFd, id: OptionId, mut length: u32) -> io::Result<Vec<u8>> {
    // `SO_GET_FILTER` counts its length in BPF instructions, and every other option in bytes.
    let unit_bytes = match id {
        (SOL_SOCKET, SO_GET_FILTER) => size_of::<sock_filter>(),
        _ => 1,
    };
    let socket = socket.as_fd().as_raw_fd();
    let mut value = vec![0; length as usize * unit_bytes];
    // SAFETY: `value` has room for `length` units.
    check(unsafe { getsockopt(socket, id.0, id.1, value.as_mut_ptr().cast(), &mut length) })?;
    value.truncate(length as usize * unit_bytes);
    Ok(value)
}

pub(crate) fn set_option(socket: impl AsFd, id: OptionId, value: &[u8]) -> io::Result<()> {
    let (socket, length) = (socket.as_fd().as_raw_fd(), value.len() as u32);
    // SAFETY: the kernel only reads `value`.
    check(unsafe { setsockopt(socket, id.0, id.1, value.as_ptr().cast(), length) }).map(drop)
}

/// Returns the `sockaddr` of a socket.
pub(crate) fn local_address(socket: &OwnedFd) -> io::Result<Vec<u8>> {
    address(socket, getsockname)
}

/// Returns the `sockaddr` of a socket's peer.
pub(crate) fn peer_address(socket: &OwnedFd) -> io::Result<Vec<u8>> {
    address(socket, getpeername)
}

/// The signature of `getsockname(2)` and `getpeername(2)`.
type GetAddress = unsafe extern "C" fn(c_int, *mut sockaddr, *mut socklen_t) -> c_int;

fn address(socket: &OwnedFd, call: GetAddress) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; size_of::<sockaddr_storage>()];
    let mut length = bytes.len() as u32;
    // SAFETY: the kernel writes at most `length` bytes.
    check(unsafe { call(socket.as_raw_fd(), bytes.as_mut_ptr().cast(), &mut length) })?;
    bytes.truncate(length as usize);
    Ok(bytes)
}

/// Returns the size of the send queue.
pub(crate) fn unsent(socket: &OwnedFd) -> io::Result<usize> {
    let mut count: c_int = 0;
    // SAFETY: the request writes one integer.
    check(unsafe { ioctl(socket.as_raw_fd(), TIOCOUTQ, &raw mut count) })?;
    Ok(count as usize)
}

/// The result of [`peek`].
#[derive(Debug, Default)]
pub(crate) struct Peeked {
    /// The number of bytes copied from a stream, or the whole length of a datagram.
    pub(crate) length: usize,
    /// A `sockaddr`.
    pub(crate) sender: Vec<u8>,
    pub(crate) sender_pid: Option<i32>,
    pub(crate) files: Vec<OwnedFd>,
}

/// Copies the next message of a Unix or UDP socket to `buffer` without consuming it, so that a
/// checkpoint can save queued data. Also returns its sender and the descriptors attached to it.
///
/// This calls `recvmsg` directly, because `rustix` cannot represent credentials with the process id
/// 0, which the kernel reports for a sender outside our PID namespace.
pub(crate) fn peek(socket: &OwnedFd, buffer: &mut [u8]) -> io::Result<Peeked> {
    let mut sender = [0_u8; size_of::<sockaddr_storage>()];
    let mut control = [0_u64; 512];
    let buffer_address = buffer.as_mut_ptr() as u64;
    let mut data = [super::iovec(buffer_address, buffer.len() as u64)];
    let mut header = message_header(&mut data);
    header.msg_name = sender.as_mut_ptr().cast();
    header.msg_namelen = sender.len() as u32;
    header.msg_control = control.as_mut_ptr().cast();
    header.msg_controllen = size_of_val(&control) as _;
    // With `MSG_TRUNC`, the result is a datagram's whole length even if `buffer` is smaller.
    let flags = MSG_PEEK | MSG_DONTWAIT | MSG_TRUNC | MSG_CMSG_CLOEXEC;
    // SAFETY: `header` describes buffers that outlive the call.
    let length = check(unsafe { recvmsg(socket.as_raw_fd(), &mut header, flags) } as c_long)?;
    let mut peeked = Peeked {
        length: length as usize,
        sender: sender[..header.msg_namelen as usize].to_vec(),
        ..Peeked::default()
    };

    // SAFETY: the kernel has just written these messages, and has created their descriptors.
    unsafe { take_control_messages(control.as_bytes(), &mut peeked) };

    // The kernel truncates the control data if it cannot create a descriptor for us, so report that
    // as a lack of descriptors.
    if header.msg_flags & MSG_CTRUNC != 0 {
        return Err(io::Error::from_raw_os_error(EMFILE));
    }
    Ok(peeked)
}

/// Stores in `peeked` the passed descriptors and the sender's process id from the control messages
/// of a `recvmsg`. The part of `messages` that the kernel has not written must be zero, because a
/// length of zero ends the list.
///
/// # Safety
/// Nothing else may own the descriptors in the messages.
unsafe fn take_control_messages(mut messages: &[u8], peeked: &mut Peeked) {
    // A `cmsghdr` has 16 bytes: a 64-bit length, read here as two halves, a level and a type.
    while let Ok(([length, _, level, kind], _)) = <[i32; 4]>::read_from_prefix(messages)
        && length >= size_of::<cmsghdr>() as i32
    {
        // Both payloads consist of 32-bit integers: descriptors, or a pid, a uid and a gid.
        let (words, _) = messages[size_of::<cmsghdr>()..length as usize].as_chunks();
        let mut values = words.iter().map(|word| i32::from_ne_bytes(*word));
        match (level, kind) {
            (SOL_SOCKET, SCM_RIGHTS) => {
                // SAFETY: the caller guarantees that the descriptors have no owner.
                let files = values.flat_map(|descriptor| unsafe { adopt(descriptor) });
                peeked.files.extend(files);
            }
            (SOL_SOCKET, SCM_CREDENTIALS) => peeked.sender_pid = values.next(),
            _ => {}
        }
        // The next message is aligned to 8 bytes.
        messages = &messages[(length as usize).next_multiple_of(8)..];
    }
}

/// Returns the offset at which the last message starts within the next `length` queued bytes of a
/// Unix stream socket, without consuming them. A stream hides the boundaries between its messages,
/// but a checkpoint needs this one to attach passed descriptors to the right bytes.
///
/// The trick is to peek into a buffer whose last byte is at the null address. Copying the last
/// message faults, so the kernel returns only the size of the messages before it.
pub(crate) fn last_message_start(socket: &OwnedFd, length: usize) -> io::Result<usize> {
    let mut buffer = vec![0_u8; length - 1];
    let mut data = [
        super::iovec(buffer.as_mut_ptr() as u64, buffer.len() as u64),
        super::iovec(0, 1),
    ];
    let mut header = message_header(&mut data);
    // SAFETY: the kernel can write only to `buffer`.
    let count = unsafe { recvmsg(socket.as_raw_fd(), &mut header, MSG_PEEK | MSG_DONTWAIT) };
    match check(count as c_long) {
        // Nothing was copied before the fault, so all bytes belong to one message.
        Err(error) if error.raw_os_error() == Some(EFAULT) => Ok(0),
        count => Ok(count? as usize),
    }
}

fn message_header(data: &mut [iovec]) -> msghdr {
    // SAFETY: the structure consists of integers and raw pointers.
    let mut header: msghdr = unsafe { std::mem::zeroed() };
    (header.msg_iov, header.msg_iovlen) = (data.as_mut_ptr(), data.len() as _);
    header
}

/// Runs `work` in a temporary thread whose root and working directory are `directory`, and returns
/// its result. A restore uses this to bind a Unix socket to its original path without touching the
/// real file at that path.
pub(crate) fn in_root(
    directory: &std::path::Path,
    work: impl FnOnce() -> io::Result<()> + Send,
) -> io::Result<()> {
    let run = || {
        // Give this thread its own root and working directory, so that the others keep theirs.
        // SAFETY: the descriptor table remains shared.
        check(unsafe { unshare(CLONE_FS) })?;
        std::env::set_current_dir(directory)?;
        std::os::unix::fs::chroot(".")?;
        work()
    };
    let result = std::thread::scope(|it| it.spawn(run).join());
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
