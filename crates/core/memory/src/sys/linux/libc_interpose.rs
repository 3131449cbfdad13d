//! Replacements for libc's I/O functions that support buffers in protected pages of a view.
//!
//! When the application accesses a protected page, it receives a signal. When the kernel does, the
//! system call just fails with `EFAULT`, which safe code such as `file.write_all(&slice)` does not
//! expect. These functions override the libc symbols for the whole program, including the standard
//! library, and fault in the buffer's pages:
//!
//! - *Output* (`write`, `send`): the call is tried first. It has no effect if it fails with
//!   `EFAULT`, so the pages are then faulted in and the call is retried.
//! - *Input* (`read`, `recv`): the pages are faulted in before the call, because the kernel drops a
//!   datagram or an eventfd count that it cannot copy out.
//!
//! Each call faults in enough pages for the largest datagram. A longer buffer may result in a short
//! read or write, which callers must handle anyway. A program without views pays one load and one
//! branch before each input call.
//!
//! This does not cover system calls that bypass libc (`rustix`, `io_uring`), or calls within libc,
//! such as those of `fwrite`. The replacements are not cancellation points for `pthread_cancel`.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_long, c_uint, c_void};
use std::slice;

#[cfg(target_env = "gnu")]
use libc::msghdr;
use libc::{iovec, off_t, size_t, sockaddr, socklen_t, ssize_t, syscall};

use crate::view::{is_any_view_registered, prefault};

/// Maximum number of pages faulted in per call (256 KiB).
const PAGES_MAX: usize = 64;
/// Maximum number of retries. The protocol may protect the pages again before the kernel uses them.
const RETRIES_MAX: u32 = 1000;

/// Whether a system call reads from its buffers (`Out`) or writes to them (`In`).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Out,
    In,
}

/// The buffer arguments of a system call.
#[derive(Clone, Copy)]
enum Buffers {
    One(*const c_void, size_t),
    List(*const iovec, c_int),
    #[cfg(target_env = "gnu")]
    Message(*const msghdr),
}

/// Makes a system call, faulting in the view pages of its buffers as needed.
///
/// # Safety
/// `buffers` must be valid for a transfer in `direction`.
#[inline]
unsafe fn with_prefault(
    direction: Direction,
    buffers: Buffers,
    call: impl Fn() -> c_long,
) -> ssize_t {
    if direction == Direction::In && is_any_view_registered() {
        // SAFETY: guaranteed by the caller.
        unsafe { prefault_buffers(direction, buffers) };
    }
    let mut result = call();
    for _ in 0..RETRIES_MAX {
        // SAFETY: guaranteed by the caller.
        if result >= 0
            || !is_possible_view_fault()
            || !unsafe { prefault_buffers(direction, buffers) }
        {
            break;
        }
        result = call();
    }
    result as ssize_t
}

/// Returns whether this thread's last call failed with `EFAULT` while a view is registered.
#[cold]
fn is_possible_view_fault() -> bool {
    // SAFETY: `__errno_location` has no preconditions.
    let errno_pointer = unsafe { libc::__errno_location() };
    // SAFETY: the pointer refers to this thread's `errno`.
    let errno = unsafe { *errno_pointer };
    errno == libc::EFAULT && is_any_view_registered()
}

/// Faults in up to [`PAGES_MAX`] pages of `buffers` that are in views. Returns whether there were
/// any.
///
/// # Safety
/// Same as [`with_prefault`].
#[cold]
unsafe fn prefault_buffers(direction: Direction, buffers: Buffers) -> bool {
    let (list, count) = match buffers {
        Buffers::One(start, length) => {
            let start = start.expose_provenance();
            let addresses = start..start.saturating_add(length);
            return prefault(&addresses, PAGES_MAX, direction == Direction::In) > 0;
        }
        Buffers::List(list, count) => (list, usize::try_from(count).unwrap_or(0)),
        #[cfg(target_env = "gnu")]
        // SAFETY: guaranteed by the caller.
        Buffers::Message(message) => match unsafe { message.as_ref() } {
            Some(message) => (message.msg_iov.cast_const(), message.msg_iovlen),
            None => return false,
        },
    };
    if list.is_null() {
        return false;
    }
    let mut touched = 0;
    // SAFETY: guaranteed by the caller.
    for buffer in unsafe { slice::from_raw_parts(list, count) } {
        let start = buffer.iov_base.expose_provenance();
        let addresses = start..start.saturating_add(buffer.iov_len);
        touched += prefault(&addresses, PAGES_MAX - touched, direction == Direction::In);
    }
    touched > 0
}

/// Defines replacements for libc functions. Each entry gives the transfer direction, the signature,
/// the buffer arguments and the system call.
macro_rules! functions {
    ($($direction:ident $name:ident($($argument:ident: $kind:ty),*) $buffers:ident($($where:expr),*)
        => $($passed:expr),*;)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $kind),*) -> ssize_t {
            // SAFETY: the arguments are forwarded unchanged, in the order that the kernel expects.
            let call = || unsafe { syscall($($passed),*) };
            // SAFETY: the caller upholds the contract of the libc function.
            unsafe { with_prefault(Direction::$direction, Buffers::$buffers($($where),*), call) }
        }
    )*};
}

functions! {
    Out write(file: c_int, from: *const c_void, length: size_t) One(from, length)
        => libc::SYS_write, file, from, length;
    Out pwrite(file: c_int, from: *const c_void, length: size_t, at: off_t) One(from, length)
        => libc::SYS_pwrite64, file, from, length, at;
    Out pwrite64(file: c_int, from: *const c_void, length: size_t, at: off_t) One(from, length)
        => libc::SYS_pwrite64, file, from, length, at;
    Out writev(file: c_int, list: *const iovec, count: c_int) List(list, count)
        => libc::SYS_writev, file, list, count;
    Out pwritev(file: c_int, list: *const iovec, count: c_int, at: off_t) List(list, count)
        => libc::SYS_pwritev, file, list, count, at, 0_usize;
    Out pwritev64(file: c_int, list: *const iovec, count: c_int, at: off_t) List(list, count)
        => libc::SYS_pwritev, file, list, count, at, 0_usize;
    Out send(socket: c_int, from: *const c_void, length: size_t, flags: c_int) One(from, length)
        => libc::SYS_sendto, socket, from, length, flags, 0_usize, 0_usize;
    Out sendto(
        socket: c_int, from: *const c_void, length: size_t, flags: c_int,
        to: *const sockaddr, to_length: socklen_t
    ) One(from, length)
        => libc::SYS_sendto, socket, from, length, flags, to, to_length;

    In read(file: c_int, to: *mut c_void, length: size_t) One(to, length)
        => libc::SYS_read, file, to, length;
    In pread(file: c_int, to: *mut c_void, length: size_t, at: off_t) One(to, length)
        => libc::SYS_pread64, file, to, length, at;
    In pread64(file: c_int, to: *mut c_void, length: size_t, at: off_t) One(to, length)
        => libc::SYS_pread64, file, to, length, at;
    In readv(file: c_int, list: *const iovec, count: c_int) List(list, count)
        => libc::SYS_readv, file, list, count;
    In preadv(file: c_int, list: *const iovec, count: c_int, at: off_t) List(list, count)
        => libc::SYS_preadv, file, list, count, at, 0_usize;
    In preadv64(file: c_int, list: *const iovec, count: c_int, at: off_t) List(list, count)
        => libc::SYS_preadv, file, list, count, at, 0_usize;
    In recv(socket: c_int, to: *mut c_void, length: size_t, flags: c_int) One(to, length)
        => libc::SYS_recvfrom, socket, to, length, flags, 0_usize, 0_usize;
    In recvfrom(
        socket: c_int, to: *mut c_void, length: size_t, flags: c_int,
        from: *mut sockaddr, from_length: *mut socklen_t
    ) One(to, length)
        => libc::SYS_recvfrom, socket, to, length, flags, from, from_length;
    In getrandom(to: *mut c_void, length: size_t, flags: c_uint) One(to, length)
        => libc::SYS_getrandom, to, length, flags;
}

// Only glibc's `msghdr` has the same layout as the kernel's.
#[cfg(target_env = "gnu")]
functions! {
    Out sendmsg(socket: c_int, message: *const msghdr, flags: c_int) Message(message)
        => libc::SYS_sendmsg, socket, message, flags;
    In recvmsg(socket: c_int, message: *mut msghdr, flags: c_int) Message(message)
        => libc::SYS_recvmsg, socket, message, flags;
}
