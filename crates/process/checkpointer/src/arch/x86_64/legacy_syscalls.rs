//! The system calls that newer architectures lack.

use libc::*;

use crate::distributed::syscall_buffers::{self, Buffer, POLLFD, TIMESPEC, writes};
use crate::sys::ptrace::Syscall;

/// The calls besides `openat` whose result is a descriptor for an existing path.
pub(crate) const OPEN_CALLS: [c_long; 1] = [SYS_open];
/// The calls besides `clone` and `clone3` that start a process.
pub(crate) const FORK_CALLS: [c_long; 2] = [SYS_fork, SYS_vfork];
/// The one of them whose child uses its parent's memory.
pub(crate) const VFORK_CALLS: [c_long; 1] = [SYS_vfork];

/// Converts a legacy x86-64 system call to the equivalent that all architectures have, such as
/// `open` to `openat`, so that callers need to handle only one form. Returns any other call as is.
///
/// The result serves only to examine the call, because the thread's registers are unchanged. The
/// time arguments of the `utime` family are not converted to the format of `utimensat`.
pub(crate) fn to_portable(call: &Syscall) -> Syscall {
    const CWD: u64 = AT_FDCWD as u64;
    const NOFOLLOW: u64 = AT_SYMLINK_NOFOLLOW as u64;
    const CREAT_FLAGS: u64 = (O_CREAT | O_WRONLY | O_TRUNC) as u64;
    let [first, second, third, fourth, ..] = call.arguments;
    let (number, arguments): (c_long, &[u64]) = match call.number {
        SYS_open => (SYS_openat, &[CWD, first, second, third]),
        SYS_creat => (SYS_openat, &[CWD, first, CREAT_FLAGS, second]),
        SYS_stat => (SYS_newfstatat, &[CWD, first, second]),
        SYS_lstat => (SYS_newfstatat, &[CWD, first, second, NOFOLLOW]),
        SYS_access => (SYS_faccessat, &[CWD, first, second]),
        SYS_readlink => (SYS_readlinkat, &[CWD, first, second, third]),
        SYS_chmod => (SYS_fchmodat, &[CWD, first, second]),
        SYS_chown => (SYS_fchownat, &[CWD, first, second, third]),
        SYS_lchown => (SYS_fchownat, &[CWD, first, second, third, NOFOLLOW]),
        SYS_utime | SYS_utimes => (SYS_utimensat, &[CWD, first, second]),
        SYS_futimesat => (SYS_utimensat, &[first, second, third]),
        SYS_mkdir => (SYS_mkdirat, &[CWD, first, second]),
        SYS_mknod => (SYS_mknodat, &[CWD, first, second, third]),
        SYS_symlink => (SYS_symlinkat, &[first, CWD, second]),
        SYS_link => (SYS_linkat, &[CWD, first, CWD, second]),
        SYS_unlink => (SYS_unlinkat, &[CWD, first]),
        SYS_rmdir => (SYS_unlinkat, &[CWD, first, AT_REMOVEDIR as u64]),
        SYS_rename => (SYS_renameat2, &[CWD, first, CWD, second]),
        SYS_renameat => (SYS_renameat2, &[first, second, third, fourth]),
        SYS_pipe => (SYS_pipe2, &[first]),
        SYS_dup2 => (SYS_dup3, &[first, second]),
        SYS_signalfd => (SYS_signalfd4, &[first, second, third]),
        SYS_epoll_wait => (SYS_epoll_pwait, &[first, second, third, fourth]),
        _ => return *call,
    };

    // The remaining arguments of the new form, such as flags, are zero.
    let mut portable = *call;
    portable.number = number;
    portable.arguments = [0; 6];
    portable.arguments[..arguments.len()].copy_from_slice(arguments);
    portable
}

/// Returns the memory that a legacy call accesses, if `to_portable` has no equivalent for the call.
/// That memory must be fetched before the call is executed for a thread on another host. Returns
/// `None` for a call that is not listed.
pub(crate) fn buffers(number: c_long, arguments: [u64; 6]) -> Option<Vec<Buffer>> {
    let [address, count, ..] = arguments;
    Some(match number {
        SYS_getpgrp | SYS_alarm | SYS_pause => vec![],
        // `writes` describes a buffer, by address and size, that the kernel may read and write.
        SYS_poll => vec![writes(address, count.saturating_mul(POLLFD))],
        SYS_select => syscall_buffers::of_select(arguments),
        // The size of a `timespec` is an upper bound for that of the `time_t`.
        SYS_time => vec![writes(address, TIMESPEC)],
        _ => return None,
    })
}

/// Returns the obstacle that a successful x86-specific `call` creates, if any. An obstacle is state
/// that cannot be restored, and that prevents checkpoints while its process or thread exists. Its
/// text is phrased to follow "the program".
pub(crate) fn obstacle(call: &Syscall) -> Option<crate::tracer::kernel_state::Obstacle> {
    use crate::tracer::kernel_state::Obstacle;
    let option = call.arguments[0] as c_int;
    // For `modify_ldt(2)`, the first argument selects a function. The odd ones write the table, and
    // the even ones only read it.
    let writes_table = option & 1 == 1;
    match call.number {
        // Plurix's seccomp filter lets the harmless options, such as `ARCH_SET_FS`, pass unseen.
        // Any option that gets here has an effect that a checkpoint does not save.
        SYS_arch_prctl => Some(Obstacle::of_process(format!(
            "has used arch_prctl option {option:#x}"
        ))),
        SYS_modify_ldt if writes_table => {
            Some(Obstacle::of_process("has a local descriptor table"))
        }
        SYS_iopl | SYS_ioperm => Some(Obstacle::of_thread("has access to I/O ports")),
        _ => None,
    }
}
