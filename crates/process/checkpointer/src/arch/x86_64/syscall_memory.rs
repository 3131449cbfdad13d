//! The memory that each common system call accesses, for a restored process that still lacks pages.
//!
//! Every argument counts as a pointer to at most one page of data, which covers paths and small
//! structures. The table lists only the accesses beyond that.

use libc::*;

use crate::sys::ptrace::Syscall;
use crate::tracer::missing_pages::Access::{self, *};

const fn bytes(address: usize, count: usize) -> Access {
    Array {
        address,
        count,
        element_bytes: 1,
    }
}

const fn array<T>(address: usize, count: usize) -> Access {
    Array {
        address,
        count,
        element_bytes: size_of::<T>() as u64,
    }
}

/// Returns the accesses of `call`. A call that is not listed may access any memory of its process.
#[rustfmt::skip]
pub(crate) fn accesses(call: &Syscall) -> &'static [Access] {
    if !call.is_64_bit() {
        return &[AnyProcess];
    }
    let argument = |index: usize| call.arguments[index] as c_int;
    match call.number {
        SYS_read | SYS_write | SYS_pread64 | SYS_pwrite64 | SYS_sendto | SYS_recvfrom
        | SYS_getdents | SYS_getdents64 => const { &[bytes(1, 2)] },
        SYS_getrandom => const { &[bytes(0, 1)] },
        SYS_poll | SYS_ppoll => const { &[array::<pollfd>(0, 1)] },
        SYS_epoll_wait | SYS_epoll_pwait => const { &[array::<epoll_event>(1, 2)] },
        SYS_readv | SYS_writev | SYS_preadv | SYS_pwritev | SYS_preadv2 | SYS_pwritev2 => &[Buffers],
        SYS_select if argument(0) <= SELECTED_MAX => &[],
        SYS_pselect6 if argument(0) <= SELECTED_MAX => &[SignalMask],
        SYS_ioctl if SMALL_REQUESTS.contains(&(argument(1) as Ioctl)) => &[],

        SYS_mmap if argument(3) & MAP_FIXED == 0 => &[],
        SYS_mremap if argument(3) & MREMAP_FIXED == 0 => &[Remap],
        SYS_mmap | SYS_munmap | SYS_mprotect | SYS_madvise => &[Remap],
        SYS_brk => &[ProgramBreak],

        SYS_clone if is_fork(call) => &[],
        SYS_clone => &[CloneFlags],
        SYS_clone3 => &[CloneArguments],
        SYS_exit | SYS_exit_group => &[RobustLists],
        SYS_execve => &[Strings { address: 1 }, Strings { address: 2 }, RobustLists],
        SYS_sigaltstack => &[SignalStack],
        SYS_rt_sigreturn => &[SignalFrame],
        SYS_process_vm_readv | SYS_process_vm_writev | SYS_process_madvise | SYS_ptrace => {
            &[AnyProcess]
        }

        // Files and descriptors.
        SYS_open | SYS_openat | SYS_creat | SYS_close | SYS_close_range | SYS_lseek | SYS_fsync
        | SYS_fdatasync | SYS_ftruncate | SYS_fallocate | SYS_fadvise64 | SYS_flock | SYS_fcntl
        | SYS_dup | SYS_dup2 | SYS_dup3 | SYS_pipe | SYS_pipe2 | SYS_eventfd2 | SYS_epoll_create1
        | SYS_epoll_ctl | SYS_stat | SYS_lstat | SYS_fstat | SYS_newfstatat | SYS_statx
        | SYS_statfs | SYS_fstatfs | SYS_access | SYS_faccessat | SYS_faccessat2 | SYS_readlink
        | SYS_readlinkat | SYS_getcwd | SYS_chdir | SYS_fchdir | SYS_umask | SYS_mkdir
        | SYS_mkdirat | SYS_rmdir | SYS_unlink | SYS_unlinkat | SYS_rename | SYS_renameat
        | SYS_renameat2 | SYS_link | SYS_linkat | SYS_symlink | SYS_symlinkat | SYS_chmod
        | SYS_fchmod | SYS_fchmodat | SYS_fchown | SYS_utimensat | SYS_copy_file_range
        // Sockets.
        | SYS_socket | SYS_socketpair | SYS_bind | SYS_listen | SYS_connect | SYS_accept
        | SYS_accept4 | SYS_shutdown | SYS_getsockname | SYS_getpeername
        // Threads, processes and signals.
        | SYS_fork | SYS_vfork | SYS_wait4 | SYS_waitid | SYS_futex | SYS_sched_yield | SYS_rseq
        | SYS_set_robust_list | SYS_sched_getaffinity | SYS_sched_setaffinity | SYS_getcpu
        | SYS_getpid | SYS_getppid | SYS_gettid | SYS_getuid | SYS_geteuid | SYS_getgid
        | SYS_getegid | SYS_setpgid | SYS_setsid | SYS_prlimit64 | SYS_uname | SYS_sysinfo
        | SYS_kill | SYS_tgkill | SYS_rt_sigaction | SYS_rt_sigprocmask | SYS_rt_sigsuspend
        | SYS_rt_sigtimedwait | SYS_pause | SYS_restart_syscall
        // Clocks and timers.
        | SYS_nanosleep | SYS_clock_nanosleep | SYS_clock_gettime | SYS_gettimeofday | SYS_time
        | SYS_getrusage | SYS_times | SYS_alarm | SYS_setitimer | SYS_timerfd_settime => &[],

        _ => &[OwnProcess],
    }
}

/// Returns whether `call` creates an ordinary child process, with a copy of the caller's memory.
pub(crate) fn is_fork(call: &Syscall) -> bool {
    const FLAGS: c_int = CSIGNAL | CLONE_CHILD_SETTID | CLONE_CHILD_CLEARTID | CLONE_PARENT_SETTID;
    let has_only_fork_flags = call.arguments[0] as c_int & !FLAGS == 0;
    call.number == SYS_fork || (call.number == SYS_clone && has_only_fork_flags)
}

/// The number of descriptors whose set fits into a page.
const SELECTED_MAX: c_int = 8 * 4096;
/// The requests of `ioctl(2)` that libraries make for ordinary files. None has nested pointers.
const SMALL_REQUESTS: [Ioctl; 6] = [TCGETS, TIOCGWINSZ, FIOCLEX, FIONCLEX, FIONBIO, FIONREAD];
