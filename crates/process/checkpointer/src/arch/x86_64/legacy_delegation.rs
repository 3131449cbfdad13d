//! What a deputy of a distributed thread must know about the system calls that newer architectures
//! lack.

use libc::*;

use crate::distributed::syscall_buffers::{
    self, Buffer, EPOLL_EVENT, INT, PATH, POLLFD, STAT, TIMESPEC, reads, writes,
};

/// The calls besides `openat` whose result is a descriptor for an existing path.
pub(crate) const OPEN_CALLS: [c_long; 1] = [SYS_open];
/// The calls besides `clone` and `clone3` that start a process.
pub(crate) const FORK_CALLS: [c_long; 2] = [SYS_fork, SYS_vfork];

/// Returns the memory that an x86-only legacy call reads and writes. If a thread on another host
/// makes the call, a local *deputy* thread executes it, and needs that memory.
///
/// Returns `None` for a call that is not listed. `a` to `d` are the arguments in the order of the
/// manual page, and the constants are sizes in bytes.
pub(crate) fn buffers(number: c_long, arguments: [u64; 6]) -> Option<Vec<Buffer>> {
    let [a, b, c, d, ..] = arguments;
    Some(match number {
        SYS_dup2 | SYS_getpgrp | SYS_alarm | SYS_pause => vec![],
        SYS_open | SYS_creat | SYS_access | SYS_unlink | SYS_mkdir | SYS_rmdir | SYS_chmod
        | SYS_chown => vec![reads(a, PATH)],
        SYS_rename | SYS_link | SYS_symlink => vec![reads(a, PATH), reads(b, PATH)],
        SYS_renameat => vec![reads(b, PATH), reads(d, PATH)],
        SYS_stat | SYS_lstat => vec![reads(a, PATH), writes(b, STAT)],
        SYS_readlink => vec![reads(a, PATH), writes(b, c)],
        SYS_pipe => vec![writes(a, 2 * INT)],
        SYS_poll => vec![writes(a, b.saturating_mul(POLLFD))],
        SYS_select => syscall_buffers::of_select(arguments),
        SYS_epoll_wait => vec![writes(b, c.saturating_mul(EPOLL_EVENT))],
        SYS_time => vec![writes(a, TIMESPEC)],
        _ => return None,
    })
}
