//! Replacements for libc's I/O functions that support buffers in protected pages of a view.
//!
//! When the application accesses a protected page, it receives a signal. When the kernel does, the
//! system call just fails with `EFAULT`, which safe code such as `file.write_all(&slice)` does not
//! expect. A program that invokes [`interpose_libc_io`](crate::interpose_libc_io) overrides the
//! libc symbols, also for the standard library, with functions that fault in the buffer's pages:
//!
//! - *Output* (`write`, `send`): the call is tried first. It has no effect if it fails with
//!   `EFAULT`, so the pages are then faulted in and the call is retried.
//! - *Input* (`read`, `recv`): the pages are faulted in before the call, because the kernel drops a
//!   datagram or an eventfd count that it cannot copy out.
//!
//! Each call faults in enough pages for the largest datagram. A longer buffer may result in a short
//! read or write, which callers must handle anyway. A program without views pays one load and one
//! branch before each input call.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_long, c_void};
use std::slice;

pub use libc;
#[cfg(target_env = "gnu")]
use libc::msghdr;
use libc::{iovec, size_t, ssize_t, syscall};

use crate::view::{is_any_view_registered, prefault};

/// Maximum number of pages faulted in per call (256 KiB).
const PAGES_MAX: usize = 64;
/// Maximum number of retries. The protocol may protect the pages again before the kernel uses them.
const RETRIES_MAX: u32 = 1000;

/// Whether a system call reads from its buffers (`Out`) or writes to them (`In`).
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Out,
    In,
}

/// The buffer arguments of a system call.
#[derive(Clone, Copy)]
pub enum Buffers {
    One(*const c_void, size_t),
    List(*const iovec, c_int),
    #[cfg(target_env = "gnu")]
    Message(*const msghdr),
}

/// Makes system call `number`, faulting in the view pages of its buffers as needed. Missing
/// arguments are zero.
///
/// # Safety
/// `arguments` must be valid for the system call, and `buffers` for a transfer in `direction`.
pub unsafe fn system_call(
    number: c_long,
    arguments: &[usize],
    direction: Direction,
    buffers: Buffers,
) -> ssize_t {
    let [a, b, c, d, e, f] = std::array::from_fn(|at| arguments.get(at).copied().unwrap_or(0));
    // SAFETY: guaranteed by the caller.
    let call = || unsafe { syscall(number, a, b, c, d, e, f) };
    if direction == Direction::In && is_any_view_registered() {
        // SAFETY: guaranteed by the caller.
        unsafe { prefault_buffers(direction, buffers) };
    }
    let mut result = call();
    for _ in 0..RETRIES_MAX {
        let is_view_fault = result < 0 && is_possible_view_fault();
        // SAFETY: guaranteed by the caller.
        if !is_view_fault || !unsafe { prefault_buffers(direction, buffers) } {
            break;
        }
        result = call();
    }
    result as ssize_t
}

/// Returns whether this thread's last call failed with `EFAULT` while a view is registered.
#[cold]
fn is_possible_view_fault() -> bool {
    std::io::Error::last_os_error().raw_os_error() == Some(libc::EFAULT) && is_any_view_registered()
}

/// Faults in up to [`PAGES_MAX`] pages of `buffers` that are in views. Returns whether there were
/// any.
///
/// # Safety
/// Same as [`system_call`].
#[cold]
unsafe fn prefault_buffers(direction: Direction, buffers: Buffers) -> bool {
    let touch = |start: *const c_void, length: usize, max_pages| {
        let start = start.expose_provenance();
        let addresses = start..start.saturating_add(length);
        prefault(&addresses, max_pages, direction == Direction::In)
    };
    let (list, count) = match buffers {
        Buffers::One(start, length) => return touch(start, length, PAGES_MAX) > 0,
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
        touched += touch(buffer.iov_base, buffer.iov_len, PAGES_MAX - touched);
    }
    touched > 0
}

/// Defines replacements for libc functions. Each entry gives the transfer direction, the signature,
/// the buffer arguments and the system call.
#[doc(hidden)]
#[macro_export]
macro_rules! define_libc_functions {
    ($($direction:ident $name:ident($($argument:ident: $kind:ty),*) $buffers:ident($($where:expr),*)
        => $number:ident;)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $kind),*) -> ssize_t {
            let (buffers, arguments) = (Buffers::$buffers($($where),*), [$($argument as usize),*]);
            // SAFETY: the caller upholds the contract of the libc function, whose arguments are in
            // the order that the kernel expects.
            unsafe { system_call(libc::$number, &arguments, Direction::$direction, buffers) }
        }
    )*};
}

/// Replaces libc's `read`, `write`, `send`, `recv` and their variants in this program, so that the
/// slices of a team's regions can be passed directly to files and sockets. Invoke the macro once,
/// at module level in the executable's crate.
///
/// The kernel cannot fetch a page that is on another station. Without this macro, a system call on
/// such a page fails with `EFAULT` ("Bad address"), or transfers fewer bytes and reports their
/// number. A program that copies the data through a buffer of its own does not need the macro.
///
/// The replacements do not cover system calls that bypass libc (`rustix`, `io_uring`), or calls
/// within libc, such as those of `fwrite`. They are not cancellation points for `pthread_cancel`.
#[macro_export]
macro_rules! interpose_libc_io {
    () => {
        const _: () = {
            use $crate::libc_interpose::libc::{
                self, c_int, c_uint, c_void, iovec, off_t, size_t, sockaddr, socklen_t, ssize_t,
            };
            use $crate::libc_interpose::{Buffers, Direction, system_call};

            $crate::define_libc_functions! {
                Out write(file: c_int, from: *const c_void, length: size_t)
                    One(from, length) => SYS_write;
                Out pwrite(file: c_int, from: *const c_void, length: size_t, at: off_t)
                    One(from, length) => SYS_pwrite64;
                Out pwrite64(file: c_int, from: *const c_void, length: size_t, at: off_t)
                    One(from, length) => SYS_pwrite64;
                Out writev(file: c_int, list: *const iovec, count: c_int)
                    List(list, count) => SYS_writev;
                Out pwritev(file: c_int, list: *const iovec, count: c_int, at: off_t)
                    List(list, count) => SYS_pwritev;
                Out pwritev64(file: c_int, list: *const iovec, count: c_int, at: off_t)
                    List(list, count) => SYS_pwritev;
                Out send(socket: c_int, from: *const c_void, length: size_t, flags: c_int)
                    One(from, length) => SYS_sendto;
                Out sendto(
                    socket: c_int, from: *const c_void, length: size_t, flags: c_int,
                    to: *const sockaddr, to_length: socklen_t
                ) One(from, length) => SYS_sendto;

                In read(file: c_int, to: *mut c_void, length: size_t)
                    One(to, length) => SYS_read;
                In pread(file: c_int, to: *mut c_void, length: size_t, at: off_t)
                    One(to, length) => SYS_pread64;
                In pread64(file: c_int, to: *mut c_void, length: size_t, at: off_t)
                    One(to, length) => SYS_pread64;
                In readv(file: c_int, list: *const iovec, count: c_int)
                    List(list, count) => SYS_readv;
                In preadv(file: c_int, list: *const iovec, count: c_int, at: off_t)
                    List(list, count) => SYS_preadv;
                In preadv64(file: c_int, list: *const iovec, count: c_int, at: off_t)
                    List(list, count) => SYS_preadv;
                In recv(socket: c_int, to: *mut c_void, length: size_t, flags: c_int)
                    One(to, length) => SYS_recvfrom;
                In recvfrom(
                    socket: c_int, to: *mut c_void, length: size_t, flags: c_int,
                    from: *mut sockaddr, from_length: *mut socklen_t
                ) One(to, length) => SYS_recvfrom;
                In getrandom(to: *mut c_void, length: size_t, flags: c_uint)
                    One(to, length) => SYS_getrandom;
            }

            // Only glibc's `msghdr` has the same layout as the kernel's.
            #[cfg(target_env = "gnu")]
            $crate::define_libc_functions! {
                Out sendmsg(socket: c_int, message: *const libc::msghdr, flags: c_int)
                    Message(message) => SYS_sendmsg;
                In recvmsg(socket: c_int, message: *mut libc::msghdr, flags: c_int)
                    Message(message) => SYS_recvmsg;
            }
        };
    };
}
