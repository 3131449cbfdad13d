//! The memory that the system calls on sockets access. See [`syscall_plan`](super::syscall_plan).

use libc::*;

use super::syscall_plan::{BufferContents, iovec_buffers};
use crate::distributed::syscall_buffers::{Buffer, INT, reads, writes};

const ADDRESS: u64 = size_of::<sockaddr_storage>() as u64;
const MESSAGE_HEADER: u64 = size_of::<msghdr>() as u64;
/// With these flags, the kernel accesses a buffer after the call, or an interruption would return
/// fewer bytes than the program has demanded.
const UNSUPPORTED_FLAGS: c_int = MSG_ZEROCOPY | MSG_WAITALL;

/// Returns the memory that a system call on a socket reads and writes, which must be fetched from
/// the nodes before the call is executed for a distributed thread. Returns `None` for a call that
/// is not listed.
///
/// The arguments are named `a` to `f`, in the order of the manual page. Pointers in buffers are
/// followed only once their `contents` have been fetched.
pub(super) fn buffers(
    number: c_long,
    arguments: [u64; 6],
    contents: BufferContents<'_>,
) -> Option<Vec<Buffer>> {
    let [_, b, c, d, e, f] = arguments;
    let is_supported = |flags: u64| flags as c_int & UNSUPPORTED_FLAGS == 0;
    // The kernel ignores the upper half of an `int` or `socklen_t` argument.
    let int = |argument: u64| u64::from(argument as u32);
    Some(match number {
        SYS_socket | SYS_listen | SYS_shutdown => vec![],
        SYS_socketpair => vec![writes(d, 2 * INT)],
        SYS_bind | SYS_connect => vec![reads(b, int(c))],
        SYS_accept | SYS_accept4 | SYS_getsockname | SYS_getpeername => {
            vec![writes(b, ADDRESS), writes(c, INT)]
        }
        SYS_sendto if is_supported(d) => vec![reads(b, c), reads(e, int(f))],
        SYS_recvfrom if is_supported(d) => vec![writes(b, c), writes(e, ADDRESS), writes(f, INT)],
        SYS_sendmsg if is_supported(c) => message_buffers(contents, b, reads),
        SYS_recvmsg if is_supported(c) => message_buffers(contents, b, writes),
        SYS_setsockopt if is_plain_option(b, c) => vec![reads(d, int(e))],
        SYS_getsockopt if is_plain_option(b, c) => {
            let length: u32 = contents.read(e).unwrap_or(0);
            vec![writes(e, INT), writes(d, length.into())]
        }
        _ => return None,
    })
}

/// Returns the memory of a `sendmsg` or `recvmsg`, which the kernel `reads` or `writes` according
/// to `access`: the `msghdr` at `header`, and everything that it points to.
fn message_buffers(
    contents: BufferContents<'_>,
    header: u64,
    access: fn(u64, u64) -> Buffer,
) -> Vec<Buffer> {
    let mut buffers = vec![access(header, MESSAGE_HEADER)];
    if let Some([name, _, iovecs, count, control, control_bytes]) =
        contents.read::<[u64; 6]>(header)
    {
        buffers.extend([access(name, ADDRESS), access(control, control_bytes)]);
        buffers.extend(iovec_buffers(contents, iovecs, count, access));
    }
    buffers
}

/// Returns whether the value of a socket `option` at `level` is known to contain no pointers.
fn is_plain_option(level: u64, option: u64) -> bool {
    match (level as c_int, option as c_int) {
        (SOL_SOCKET, SO_ATTACH_FILTER | SO_ATTACH_REUSEPORT_CBPF) => false,
        (SOL_SOCKET, _) => true,
        (IPPROTO_TCP, option) => option < TCP_ZEROCOPY_RECEIVE,
        (IPPROTO_IP, IP_TOS | IP_TTL) | (IPPROTO_IPV6, IPV6_V6ONLY) => true,
        _ => false,
    }
}
