//! Functions of the C library that hand buffers to the kernel, for buffers whose pages are closed.
//!
//! A page of a view that is closed to the program raises a signal when the program touches it, and none
//! when the kernel does: the system call fails with `EFAULT`. Safe code such as `file.write_all(&slice)`
//! cannot know that. So these functions take the places of the C library's own, for the standard library and
//! all others in the program, and touch such pages before they try again:
//!
//! - *Out of memory* (`write`, `send`): the call fails first, and has done nothing.
//! - *Into memory* (`read`, `recv`): a datagram that the kernel cannot store is lost, and so is the count
//!   of an eventfd. So the pages are touched before the call.
//!
//! As many pages are touched as a datagram can have. For longer buffers the call does a part, as it may,
//! and whoever wants all of it calls again. A program without views pays a load and a branch, before calls
//! of the second kind.
//!
//! Not served are system calls that do not go through the C library (`rustix` makes its own, and `io_uring` makes
//! none), and what the C library does itself, such as `fwrite`. These functions are no cancellation points of
//! `pthread_cancel`.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_long, c_uint, c_void};
use std::slice;

#[cfg(target_env = "gnu")]
use libc::msghdr;
use libc::{iovec, off_t, size_t, sockaddr, socklen_t, ssize_t, syscall};

use crate::view::{is_any_view_registered, prefault};

/// Pages touched for one call: 256 KiB.
const PAGES_MAX: usize = 64;
/// Others may close the pages again before the kernel comes to them.
const RETRIES_MAX: u32 = 1000;

/// Which way the bytes go.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Out,
    In,
}

/// Where the bytes are, as the arguments of a call say it.
#[derive(Clone, Copy)]
enum Buffers {
    One(*const c_void, size_t),
    List(*const iovec, c_int),
    #[cfg(target_env = "gnu")]
    Message(*const msghdr),
}

/// Makes a system call, and sees to it that the kernel reaches its buffers.
///
/// # Safety
/// The caller may use these buffers so.
#[inline]
unsafe fn with_prefault(
    direction: Direction,
    buffers: Buffers,
    call: impl Fn() -> c_long,
) -> ssize_t {
    if direction == Direction::In && is_any_view_registered() {
        // SAFETY: by the caller's promise.
        unsafe { prefault_buffers(direction, buffers) };
    }
    let mut result = call();
    for _ in 0..RETRIES_MAX {
        // SAFETY: by the caller's promise.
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

/// Whether a call of this thread has failed because the kernel could not reach some memory, and there are
/// views.
#[cold]
fn is_possible_view_fault() -> bool {
    // SAFETY: only tells where this thread's error number is.
    let errno_pointer = unsafe { libc::__errno_location() };
    // SAFETY: it is this thread's own.
    let errno = unsafe { *errno_pointer };
    errno == libc::EFAULT && is_any_view_registered()
}

/// Touches the first pages of the buffers that lie in views; returns whether there were any.
///
/// # Safety
/// As [`with_prefault`].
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
        // SAFETY: by the caller's promise.
        Buffers::Message(message) => match unsafe { message.as_ref() } {
            Some(message) => (message.msg_iov.cast_const(), message.msg_iovlen),
            None => return false,
        },
    };
    if list.is_null() {
        return false;
    }
    let mut touched = 0;
    // SAFETY: by the caller's promise.
    for buffer in unsafe { slice::from_raw_parts(list, count) } {
        let start = buffer.iov_base.expose_provenance();
        let addresses = start..start.saturating_add(buffer.iov_len);
        touched += prefault(&addresses, PAGES_MAX - touched, direction == Direction::In);
    }
    touched > 0
}

/// Defines functions as the C library has them: which way the bytes go, the arguments, where the buffers
/// are, and the system call.
macro_rules! functions {
    ($($direction:ident $name:ident($($argument:ident: $kind:ty),*) $buffers:ident($($where:expr),*)
        => $($passed:expr),*;)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $kind),*) -> ssize_t {
            // SAFETY: the arguments are passed on as they are, in the order that the kernel wants.
            let call = || unsafe { syscall($($passed),*) };
            // SAFETY: the caller promises what the C library asks for.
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

// Elsewhere the C library's header of a message is not the kernel's.
#[cfg(target_env = "gnu")]
functions! {
    Out sendmsg(socket: c_int, message: *const msghdr, flags: c_int) Message(message)
        => libc::SYS_sendmsg, socket, message, flags;
    In recvmsg(socket: c_int, message: *mut msghdr, flags: c_int) Message(message)
        => libc::SYS_recvmsg, socket, message, flags;
}
