//! The memory that each system call accesses. A deputy executes only the calls that are listed.

use std::ops::Range;

use libc::*;
use plurix_coherence::Claim;
use zerocopy::{FromBytes, IntoBytes};

use crate::PAGE_BYTES;
use crate::memory::whole_pages;
use crate::tracer::Tracee;

const PATH: u64 = PATH_MAX as u64;
const TIMESPEC: u64 = size_of::<timespec>() as u64;
const STAT: u64 = size_of::<stat>() as u64;
const RUSAGE: u64 = size_of::<rusage>() as u64;
const IOVECS_MAX: u64 = 1024;
/// Offset of `flags`, `child_tid` and `parent_tid`, in words, in `struct clone_args`.
const CLONE_FIELDS: [usize; 3] = [0, 2, 3];
/// The flags with which `clone` creates an ordinary thread, and those that it may have as well.
const THREAD: c_int = CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_SIGHAND | CLONE_THREAD;
const THREAD_OPTIONS: c_int =
    CLONE_SYSVSEM | CLONE_SETTLS | CLONE_PARENT_SETTID | CLONE_CHILD_CLEARTID | CLONE_DETACHED;

/// What a system call needs.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The memory that the kernel may access.
    pub(super) buffers: Vec<(Range<u64>, Claim)>,
    /// Whether the call may change the mappings.
    pub(super) changes_layout: bool,
    /// The pages whose contents are replaced if the call succeeds.
    pub(super) replaced: Range<u64>,
    /// The result, if the call need not be executed.
    pub(super) result: Option<i64>,
}

fn reads(address: u64, length: u64) -> (Range<u64>, Claim) {
    (address..address.saturating_add(length), Claim::Read)
}

fn writes(address: u64, length: u64) -> (Range<u64>, Claim) {
    (address..address.saturating_add(length), Claim::Write)
}

/// Returns the plan for a call, or `None` if only a thread that runs at home can make it.
///
/// Some calls have pointers in their buffers. Those are followed only if `memory` is given, which
/// requires that the buffers of the plan without it are pinned.
pub(super) fn plan(number: c_long, arguments: [u64; 6], memory: Option<Tracee>) -> Option<Plan> {
    let [a, b, c, d, ..] = arguments;
    let layout = |buffers, replaced| Plan {
        buffers,
        changes_layout: true,
        replaced,
        result: None,
    };
    let result = |result: c_int| Plan {
        result: Some(result.into()),
        ..Plan::default()
    };
    let pages = whole_pages(a..a.saturating_add(b));
    Some(match (number, c as c_int) {
        (SYS_mmap, _) if d as c_int & (MAP_SHARED | MAP_GROWSDOWN) != 0 => return None,
        (SYS_mmap, _) if d as c_int & MAP_FIXED != 0 => layout(vec![], pages),
        (SYS_mmap | SYS_munmap | SYS_mprotect | SYS_brk, _) => layout(vec![], 0..0),
        (SYS_mremap, _) if d as c_int & !MREMAP_MAYMOVE == 0 => layout(vec![writes(a, b)], 0..0),
        (SYS_madvise, MADV_DONTNEED) => layout(vec![], pages),
        // The kernel is free to keep the contents.
        (SYS_madvise, MADV_FREE) => result(0),
        (SYS_madvise, MADV_NORMAL..=MADV_WILLNEED | MADV_DONTFORK..=MADV_KEEPONFORK) => {
            Plan::default()
        }
        // Newer advice, such as guard pages, is refused as by an older kernel.
        (SYS_madvise, MADV_COLD..) => result(-EINVAL),
        _ => Plan {
            buffers: file_buffers(number, arguments, memory)
                .or_else(|| thread_buffers(number, arguments, memory))?,
            ..Plan::default()
        },
    })
}

/// Reads a value if `memory` is given. The kernel reports an invalid address itself.
fn read<T: FromBytes + IntoBytes>(memory: Option<Tracee>, address: u64) -> Option<T> {
    memory?.read(address).ok()
}

type Buffers = Vec<(Range<u64>, Claim)>;

/// Returns the buffers of a call that concerns files or descriptors.
fn file_buffers(number: c_long, arguments: [u64; 6], memory: Option<Tracee>) -> Option<Buffers> {
    let [a, b, c, d, e, _] = arguments;
    let vector = |access: fn(u64, u64) -> (Range<u64>, Claim)| {
        let entries = (0..c.min(IOVECS_MAX)).filter_map(|it| read(memory, b.wrapping_add(16 * it)));
        let buffers = entries.map(|[address, length]: [u64; 2]| access(address, length));
        std::iter::once(reads(b, c.saturating_mul(16)))
            .chain(buffers)
            .collect()
    };
    let descriptor_set = |address| writes(address, u64::from(a as u32).div_ceil(64) * 8);
    Some(match number {
        SYS_close | SYS_close_range | SYS_lseek | SYS_dup | SYS_dup2 | SYS_dup3 | SYS_fsync
        | SYS_fdatasync | SYS_ftruncate | SYS_fallocate | SYS_fadvise64 | SYS_flock
        | SYS_fchmod | SYS_fchown | SYS_fchdir | SYS_umask | SYS_eventfd2 | SYS_epoll_create1 => {
            vec![]
        }
        SYS_read | SYS_pread64 | SYS_getdents64 => vec![writes(b, c)],
        SYS_write | SYS_pwrite64 => vec![reads(b, c)],
        SYS_readv | SYS_preadv | SYS_preadv2 => vector(writes),
        SYS_writev | SYS_pwritev | SYS_pwritev2 => vector(reads),
        SYS_open | SYS_creat | SYS_access | SYS_unlink | SYS_mkdir | SYS_rmdir | SYS_chdir
        | SYS_chmod | SYS_chown | SYS_truncate => vec![reads(a, PATH)],
        SYS_openat | SYS_faccessat | SYS_faccessat2 | SYS_unlinkat | SYS_mkdirat | SYS_fchmodat => {
            vec![reads(b, PATH)]
        }
        SYS_rename | SYS_link | SYS_symlink => vec![reads(a, PATH), reads(b, PATH)],
        SYS_renameat | SYS_renameat2 | SYS_linkat => vec![reads(b, PATH), reads(d, PATH)],
        SYS_stat | SYS_lstat | SYS_statfs => vec![reads(a, PATH), writes(b, STAT)],
        SYS_fstat | SYS_fstatfs => vec![writes(b, STAT)],
        SYS_newfstatat => vec![reads(b, PATH), writes(c, STAT)],
        SYS_statx => vec![reads(b, PATH), writes(e, size_of::<statx>() as u64)],
        SYS_utimensat => vec![reads(b, PATH), reads(c, 2 * TIMESPEC)],
        SYS_readlink => vec![reads(a, PATH), writes(b, c)],
        SYS_readlinkat => vec![reads(b, PATH), writes(c, d)],
        SYS_getcwd => vec![writes(a, b)],
        SYS_pipe | SYS_pipe2 => vec![writes(a, 8)],
        SYS_fcntl => match b as c_int {
            F_DUPFD..=F_SETFL | F_DUPFD_CLOEXEC => vec![],
            F_GETLK..=F_SETLKW | F_OFD_GETLK..=F_OFD_SETLKW => {
                vec![writes(c, size_of::<flock>() as u64)]
            }
            _ => return None,
        },
        SYS_ioctl if matches!(b, TCGETS | TCGETS2 | TIOCGWINSZ | FIONREAD) => {
            vec![writes(c, size_of::<termios>() as u64)]
        }
        SYS_poll => vec![writes(a, b.saturating_mul(8))],
        SYS_ppoll => vec![
            writes(a, b.saturating_mul(8)),
            writes(c, TIMESPEC),
            reads(d, 8),
        ],
        SYS_select | SYS_pselect6 if number == SYS_select || arguments[5] == 0 => {
            vec![
                descriptor_set(b),
                descriptor_set(c),
                descriptor_set(d),
                writes(e, TIMESPEC),
            ]
        }
        SYS_epoll_ctl => vec![reads(d, 12)],
        SYS_epoll_wait => vec![writes(b, c.saturating_mul(12))],
        _ => return None,
    })
}

/// Returns the buffers of a call that concerns threads, signals, clocks or the system.
fn thread_buffers(number: c_long, arguments: [u64; 6], memory: Option<Tracee>) -> Option<Buffers> {
    let [a, b, c, d, ..] = arguments;
    let is_thread = |flags: u64| flags & !(THREAD_OPTIONS as u64) == THREAD as u64;
    Some(match number {
        SYS_getpid
        | SYS_gettid
        | SYS_getppid
        | SYS_getuid
        | SYS_geteuid
        | SYS_getgid
        | SYS_getegid
        | SYS_getpgrp
        | SYS_getpriority
        | SYS_setpriority
        | SYS_sched_getscheduler
        | SYS_sched_get_priority_min
        | SYS_sched_get_priority_max
        | SYS_set_robust_list
        | SYS_set_tid_address
        | SYS_rseq
        | SYS_kill
        | SYS_tkill
        | SYS_tgkill
        | SYS_alarm
        | SYS_pause
        | SYS_mlock
        | SYS_munlock => vec![],
        SYS_clone if is_thread(a) => vec![writes(c, 4), writes(d, 4)],
        SYS_clone3 => match read::<[u64; 4]>(memory, a).map(|it| CLONE_FIELDS.map(|at| it[at])) {
            None => vec![reads(a, b.min(PAGE_BYTES))],
            Some([flags, child, parent]) if is_thread(flags) => {
                vec![
                    reads(a, b.min(PAGE_BYTES)),
                    writes(child, 4),
                    writes(parent, 4),
                ]
            }
            Some(_) => return None,
        },
        SYS_prctl if matches!(a as c_int, PR_SET_NAME | PR_GET_NAME) => vec![writes(b, 16)],
        SYS_rt_sigprocmask => vec![reads(b, 8), writes(c, 8)],
        SYS_rt_sigaction => vec![reads(b, 32), writes(c, 32)],
        SYS_sigaltstack => vec![reads(a, 24), writes(b, 24)],
        SYS_rt_sigsuspend => vec![reads(a, 8)],
        SYS_rt_sigtimedwait => vec![reads(a, 8), writes(b, 128), reads(c, TIMESPEC)],
        SYS_nanosleep => vec![reads(a, TIMESPEC), writes(b, TIMESPEC)],
        SYS_clock_nanosleep => vec![reads(c, TIMESPEC), writes(d, TIMESPEC)],
        SYS_clock_gettime | SYS_clock_getres => vec![writes(b, TIMESPEC)],
        SYS_gettimeofday | SYS_time | SYS_getcpu => vec![writes(a, TIMESPEC), writes(b, 8)],
        SYS_wait4 => vec![writes(b, 4), writes(d, RUSAGE)],
        SYS_getrusage => vec![writes(b, RUSAGE)],
        SYS_times => vec![writes(a, size_of::<tms>() as u64)],
        SYS_getrlimit => vec![writes(b, 16)],
        SYS_prlimit64 if c == 0 => vec![writes(d, 16)],
        SYS_sched_getaffinity => vec![writes(c, b)],
        SYS_sched_setaffinity => vec![reads(c, b)],
        SYS_sched_getparam => vec![writes(b, 4)],
        SYS_getrandom => vec![writes(a, b)],
        SYS_uname => vec![writes(a, size_of::<utsname>() as u64)],
        SYS_sysinfo => vec![writes(a, size_of::<sysinfo>() as u64)],
        _ => return None,
    })
}

/// Explains why a call has no plan, phrased to follow "the program".
pub(super) fn describe(number: c_long) -> String {
    match number {
        SYS_clone | SYS_clone3 | SYS_fork | SYS_vfork => "starts a child process",
        SYS_execve | SYS_execveat => "executes another program",
        SYS_mmap => "maps memory with MAP_SHARED",
        SYS_exit => "ends its main thread, or a thread that holds a robust mutex",
        SYS_timer_create..=SYS_timer_delete | SYS_getitimer | SYS_setitimer => "uses a timer",
        SYS_socket..=SYS_getsockopt => "uses a socket",
        _ => return format!("makes system call {number}"),
    }
    .to_owned()
}
