//! The memory that each system call accesses. A deputy executes only the calls that are listed.
//!
//! The arguments of a call are named `a` to `e`, in the order of its manual page.
//!
//! That memory may be on the *nodes*, which run the threads, and must be fetched before the
//! *deputy*, the original thread, executes a call. `reads` and `writes` take an address and a
//! length, and describe what the kernel does. Constants such as `PATH` and `TIMESPEC` are sizes in
//! bytes.

use std::ops::Range;

use libc::*;

use zerocopy::{FromBytes, IntoBytes};

use super::shared_mappings::SharedMappings;
use super::socket_calls;
use super::syscall_delegation::ACTION;
use crate::PAGE_BYTES;
use crate::arch::legacy_syscalls;
use crate::arch::thread_abi::{CLONE_TID_ARGUMENTS, SIGACTION_BYTES};
use crate::distributed::syscall_buffers::{
    self, Buffer, EPOLL_EVENT, INT, PATH, POLLFD, STAT, TIMESPEC, reads, writes,
};
use crate::error::Result;
use crate::memory::whole_pages;
use crate::sys::Pid;
use crate::sys::ptrace::Syscall;
use crate::tracer::{Batch, ProcessTree, Tracee};

// The sizes of buffers in bytes.
const IOVEC: u64 = size_of::<iovec>() as u64;
const RLIMIT: u64 = size_of::<rlimit>() as u64;
const SIGINFO: u64 = size_of::<siginfo_t>() as u64;
const SIGNAL_STACK: u64 = size_of::<stack_t>() as u64;
/// The kernel's signal set, which is smaller than that of the C library.
const SIGSET: u64 = 8;
const THREAD_NAME: u64 = 16;
const RUSAGE: u64 = size_of::<rusage>() as u64;
/// Size of `struct robust_list_head`.
const ROBUST_LIST_HEAD_BYTES: u64 = 24;

/// Two of the program's actions, phrased to follow "the program".
pub(super) const STARTS_CHILD: &str = "starts a child process";
const FORKS: &str = "starts a child process with fork";

const IOVECS_MAX: u64 = 1024;
/// The flags with which `clone` creates an ordinary thread, and those that it may have as well.
const THREAD: c_int = CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_SIGHAND | CLONE_THREAD;
const THREAD_OPTIONS: c_int =
    CLONE_SYSVSEM | CLONE_SETTLS | CLONE_PARENT_SETTID | CLONE_CHILD_CLEARTID | CLONE_DETACHED;

/// Whether the buffers of a call that are known so far can be read, to follow the pointers in them.
#[derive(Clone, Copy)]
pub(super) enum BufferContents<'a> {
    /// The buffers may still be on the nodes. The call is planned again once they have arrived.
    NotFetched,
    /// These buffers, of the call's previous plan, can be read through this deputy.
    Fetched(Tracee, &'a [Buffer]),
}

impl BufferContents<'_> {
    /// Reads a value from a buffer. Returns `None` if that buffer has not been fetched, or if
    /// `address` is invalid, which the kernel reports itself.
    pub(super) fn read<T: FromBytes + IntoBytes>(self, address: u64) -> Option<T> {
        let Self::Fetched(deputy, buffers) = self else {
            return None;
        };
        let end = address.checked_add(size_of::<T>() as u64)?;
        let has_value = |it: &Buffer| it.range.start <= address && end <= it.range.end;
        if !buffers.iter().any(has_value) {
            return None;
        }
        deputy.read(address).ok()
    }
}

/// What a system call needs.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The memory that the kernel may access.
    pub(super) buffers: Vec<Buffer>,
    /// Whether the call may change the mappings.
    pub(super) changes_layout: bool,
    /// The pages whose contents are replaced if the call succeeds.
    pub(super) replaced: Range<u64>,
    /// The result, if the call need not be executed.
    pub(super) result: Option<i64>,
}

impl Plan {
    /// Returns the plan for a call that may change the mappings.
    fn remapping(buffers: Vec<Buffer>, replaced: Range<u64>) -> Self {
        Self {
            buffers,
            changes_layout: true,
            replaced,
            result: None,
        }
    }

    /// Returns the plan for a call that ends with `result` without being executed.
    fn returning(result: c_int) -> Self {
        Self {
            result: Some(result.into()),
            ..Self::default()
        }
    }
}

/// Returns the *plan* of a system call: the memory that must be fetched from the nodes before the
/// original process executes the call for a distributed thread. Returns `None` if the call is
/// possible only while all threads and pages are on the home host.
///
/// Some buffers contain pointers to further ones. The caller therefore fetches the buffers of the
/// plan, and asks again with their `contents`.
pub(super) fn plan(
    number: c_long,
    arguments: [u64; 6],
    contents: BufferContents<'_>,
    shared: &SharedMappings,
) -> Option<Plan> {
    if matches!(
        number,
        SYS_mmap | SYS_munmap | SYS_mprotect | SYS_brk | SYS_mremap | SYS_madvise
    ) {
        return mapping_plan(number, arguments, shared);
    }
    // A legacy call, such as `open`, accesses the same memory as its portable form.
    let portable = legacy_syscalls::to_portable(&Syscall::new(number, arguments));
    let buffers = file_buffers(portable.number, portable.arguments, contents)
        .or_else(|| thread_buffers(number, arguments, contents))
        .or_else(|| socket_calls::buffers(number, arguments, contents))
        .or_else(|| legacy_syscalls::buffers(number, arguments))?;
    Some(Plan {
        buffers,
        ..Plan::default()
    })
}

/// Returns the memory that the kernel accesses if the call is a `vfork` in any of its forms, and
/// otherwise `None`. The flags of `clone3` are known only once its `contents` have been fetched.
pub(super) fn vfork_buffers(
    number: c_long,
    arguments: [u64; 6],
    contents: BufferContents<'_>,
) -> Option<Vec<Buffer>> {
    const VFORK: u64 = (CLONE_VM | CLONE_VFORK) as u64;
    let [first, size, ..] = arguments;
    match number {
        // The lowest byte is the signal for the child's exit.
        SYS_clone if first & !(CSIGNAL as u64) == VFORK => Some(Vec::new()),
        SYS_clone3 => {
            let flags = contents.read::<u64>(first)? & !linux_raw_sys::general::CLONE_CLEAR_SIGHAND;
            (flags == VFORK).then(|| vec![reads(first, size.min(PAGE_BYTES))])
        }
        _ => legacy_syscalls::VFORK_CALLS
            .contains(&number)
            .then(Vec::new),
    }
}

/// Returns what a system call that concerns mappings needs while the threads are distributed: the
/// buffers to fetch from the nodes, and the pages whose contents it replaces. Returns `None` if the
/// nodes cannot mirror its effect, as for a change to a `shared` mapping.
fn mapping_plan(number: c_long, arguments: [u64; 6], shared: &SharedMappings) -> Option<Plan> {
    // The third argument is `advice` only for `madvise`, and the fourth is `flags` only for `mmap`
    // and `mremap`.
    let [address, length, advice, flags, ..] = arguments;
    let flags = flags as c_int;
    // Ranges that are newly mapped or unmapped are found by comparing the mappings afterwards, so
    // only a replacement in place must be listed.
    let none_replaced = 0..0;
    let pages = whole_pages(address..address.saturating_add(length));
    // `mremap` with a length of zero duplicates a shared mapping.
    let is_shared = shared.overlaps(address..address.saturating_add(length.max(1)));
    Some(match number {
        SYS_mprotect | SYS_mremap if is_shared => return None,
        SYS_mmap if flags & MAP_GROWSDOWN != 0 => return None,
        SYS_mmap if flags & MAP_FIXED != 0 && (is_shared || flags & MAP_SHARED != 0) => {
            return None;
        }
        SYS_mmap if flags & MAP_FIXED != 0 => Plan::remapping(vec![], pages),
        SYS_mmap | SYS_munmap | SYS_mprotect | SYS_brk => Plan::remapping(vec![], none_replaced),
        // The kernel may move the pages, so it needs their contents.
        SYS_mremap if flags & !MREMAP_MAYMOVE == 0 => {
            Plan::remapping(vec![writes(address, length)], none_replaced)
        }
        SYS_madvise => return madvise_plan(advice as c_int, pages),
        _ => return None,
    })
}

/// Returns the plan for giving `advice` about `pages`, or `None` if the nodes cannot mirror it.
fn madvise_plan(advice: c_int, pages: Range<u64>) -> Option<Plan> {
    match advice {
        MADV_DONTNEED => Some(Plan::remapping(vec![], pages)),
        // The kernel is free to keep the contents, so the call can succeed without doing anything.
        MADV_FREE => Some(Plan::returning(0)),
        // These hints do not change the contents.
        MADV_NORMAL..=MADV_WILLNEED | MADV_DONTFORK..=MADV_KEEPONFORK => Some(Plan::default()),
        // Newer advice, such as guard pages, is refused as by an older kernel.
        MADV_COLD.. => Some(Plan::returning(-EINVAL)),
        _ => None,
    }
}

/// Returns the memory that the kernel accesses when the thread `tracee` calls `exit`: the thread id
/// that it clears, which must be the first buffer, and the head of the thread's list of robust
/// mutexes. That list is examined only once its `contents` have been fetched.
///
/// Returns `None` if the thread can exit only while all pages are on this host. That applies to the
/// main thread, and to one that holds a robust mutex, whose list the kernel would walk.
pub(super) fn exit_plan(
    tree: &mut ProcessTree,
    tracee: Tracee,
    contents: BufferContents<'_>,
) -> Result<Option<Plan>> {
    let addresses = query_exit_addresses(tree, tracee)?;
    let head = addresses.robust_list_head;

    // The head of an empty list points to itself.
    let holds_mutex = contents
        .read::<u64>(head)
        .is_some_and(|first| first != head);
    let is_main_thread = tracee.tid == tracee.pid;
    if is_main_thread || holds_mutex {
        return Ok(None);
    }
    let buffers = vec![
        writes(addresses.cleared_tid, size_of::<Pid>() as u64),
        reads(head, ROBUST_LIST_HEAD_BYTES),
    ];
    Ok(Some(Plan {
        buffers,
        ..Plan::default()
    }))
}

/// The addresses that a thread has registered with the kernel for its exit.
struct ExitAddresses {
    cleared_tid: u64,
    robust_list_head: u64,
}

/// Asks the kernel for the addresses that it accesses when `tracee` exits, with injected calls.
fn query_exit_addresses(tree: &mut ProcessTree, tracee: Tracee) -> Result<ExitAddresses> {
    // `query` and `put` reserve space for a call's output and return its address, from which `get`
    // reads after the calls have run.
    let mut batch = Batch::default();
    let output_argument = 1;
    let tid_output = batch.query::<u64>(SYS_prctl, &[PR_GET_TID_ADDRESS as u64], output_argument);

    let head_output = batch.put(&0_u64);
    let size_output = batch.put(&0_u64);
    let calling_thread = 0;
    let arguments = [calling_thread, head_output, size_output];
    batch.call(ACTION, SYS_get_robust_list, &arguments);

    tree.events.run(tracee, &mut batch)?;
    Ok(ExitAddresses {
        cleared_tid: batch.get(tid_output),
        robust_list_head: batch.get(head_output),
    })
}

/// Returns the memory of a call such as `readv`: the `array` of `count` iovecs, and the buffers
/// that they point to, which the kernel `reads` or `writes` according to `access`. Those buffers
/// are known only once the `contents` of the array have been fetched.
pub(super) fn iovec_buffers(
    contents: BufferContents<'_>,
    array: u64,
    count: u64,
    access: fn(u64, u64) -> Buffer,
) -> Vec<Buffer> {
    let entries = (0..count.min(IOVECS_MAX))
        .filter_map(|index| contents.read(array.wrapping_add(IOVEC * index)));
    let buffers = entries.map(|[address, length]: [u64; 2]| access(address, length));
    std::iter::once(reads(array, count.saturating_mul(IOVEC)))
        .chain(buffers)
        .collect()
}

/// Returns the memory that a system call on files or descriptors reads and writes, which must be
/// fetched from the nodes before the call is executed for a distributed thread. Returns `None` for
/// a call that is not listed.
///
/// The arguments are named `a` to `e`, in the order of the manual page. Pointers in buffers are
/// followed only once their `contents` have been fetched.
fn file_buffers(
    number: c_long,
    arguments: [u64; 6],
    contents: BufferContents<'_>,
) -> Option<Vec<Buffer>> {
    let [a, b, c, d, e, _] = arguments;
    Some(match number {
        SYS_close | SYS_close_range | SYS_lseek | SYS_dup | SYS_dup3 | SYS_fsync
        | SYS_fdatasync | SYS_ftruncate | SYS_fallocate | SYS_fadvise64 | SYS_flock
        | SYS_fchmod | SYS_fchown | SYS_fchdir | SYS_umask | SYS_eventfd2 | SYS_epoll_create1 => {
            vec![]
        }
        SYS_read | SYS_pread64 | SYS_getdents64 => vec![writes(b, c)],
        SYS_write | SYS_pwrite64 => vec![reads(b, c)],
        SYS_readv | SYS_preadv | SYS_preadv2 => iovec_buffers(contents, b, c, writes),
        SYS_writev | SYS_pwritev | SYS_pwritev2 => iovec_buffers(contents, b, c, reads),
        SYS_chdir | SYS_truncate => vec![reads(a, PATH)],
        SYS_openat | SYS_faccessat | SYS_faccessat2 | SYS_unlinkat | SYS_mkdirat | SYS_fchmodat
        | SYS_fchownat | SYS_mknodat => vec![reads(b, PATH)],
        SYS_symlinkat => vec![reads(a, PATH), reads(c, PATH)],
        SYS_renameat2 | SYS_linkat => vec![reads(b, PATH), reads(d, PATH)],
        SYS_statfs => vec![reads(a, PATH), writes(b, STAT)],
        SYS_fstat | SYS_fstatfs => vec![writes(b, STAT)],
        SYS_newfstatat => vec![reads(b, PATH), writes(c, STAT)],
        SYS_statx => vec![reads(b, PATH), writes(e, size_of::<statx>() as u64)],
        SYS_utimensat => vec![reads(b, PATH), reads(c, 2 * TIMESPEC)],
        SYS_readlinkat => vec![reads(b, PATH), writes(c, d)],
        SYS_getcwd => vec![writes(a, b)],
        SYS_pipe2 => vec![writes(a, 2 * INT)],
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
        SYS_ioctl if matches!(b, FIOCLEX | FIONCLEX) => vec![],
        SYS_ioctl if b == FIONBIO => vec![reads(c, INT)],
        SYS_ppoll => vec![
            writes(a, b.saturating_mul(POLLFD)),
            writes(c, TIMESPEC),
            reads(d, SIGSET),
        ],
        // These two calls are delegated only without a signal mask.
        SYS_pselect6 if arguments[5] == 0 => syscall_buffers::of_select(arguments),
        SYS_epoll_pwait if e == 0 => vec![writes(b, c.saturating_mul(EPOLL_EVENT))],
        SYS_epoll_ctl => vec![reads(d, EPOLL_EVENT)],
        _ => return None,
    })
}

/// Returns the memory that a system call on threads, signals, clocks or the system reads and
/// writes, which must be fetched from the nodes before the call is executed for a distributed
/// thread. Returns `None` for a call that is not listed, or that creates a process.
///
/// The arguments are named `a` to `e`, in the order of the manual page. Pointers in buffers are
/// followed only once their `contents` have been fetched.
fn thread_buffers(
    number: c_long,
    arguments: [u64; 6],
    contents: BufferContents<'_>,
) -> Option<Vec<Buffer>> {
    let [a, b, c, d, e, _] = arguments;
    // Whether `clone` with these flags creates an ordinary thread, as `pthread_create` does.
    let is_thread = |flags: u64| flags & !(THREAD_OPTIONS as u64) == THREAD as u64;
    Some(match number {
        SYS_getpid
        | SYS_gettid
        | SYS_getppid
        | SYS_getuid
        | SYS_geteuid
        | SYS_getgid
        | SYS_getegid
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
        | SYS_mlock
        | SYS_munlock => vec![],
        // A node delegates only the calls on a futex that other processes may use.
        SYS_futex => match b as c_int & FUTEX_CMD_MASK {
            FUTEX_WAIT | FUTEX_WAIT_BITSET => vec![reads(a, INT), reads(d, TIMESPEC)],
            FUTEX_WAKE | FUTEX_WAKE_BITSET => vec![],
            _ => return None,
        },
        SYS_clone if is_thread(a) => CLONE_TID_ARGUMENTS
            .map(|index| writes(arguments[index], INT))
            .into(),
        // The first fields of `struct clone_args` can be read only after the structure itself has
        // been fetched.
        SYS_clone3 => match contents.read::<[u64; 4]>(a) {
            None => vec![reads(a, b.min(PAGE_BYTES))],
            Some([flags, _pidfd, child_tid, parent_tid]) if is_thread(flags) => {
                vec![
                    reads(a, b.min(PAGE_BYTES)),
                    writes(child_tid, INT),
                    writes(parent_tid, INT),
                ]
            }
            Some(_) => return None,
        },
        SYS_prctl if matches!(a as c_int, PR_SET_NAME | PR_GET_NAME) => {
            vec![writes(b, THREAD_NAME)]
        }
        SYS_rt_sigprocmask => vec![reads(b, SIGSET), writes(c, SIGSET)],
        SYS_rt_sigaction => vec![reads(b, SIGACTION_BYTES), writes(c, SIGACTION_BYTES)],
        SYS_sigaltstack => vec![reads(a, SIGNAL_STACK), writes(b, SIGNAL_STACK)],
        SYS_rt_sigsuspend => vec![reads(a, SIGSET)],
        SYS_rt_sigtimedwait => vec![reads(a, SIGSET), writes(b, SIGINFO), reads(c, TIMESPEC)],
        SYS_nanosleep => vec![reads(a, TIMESPEC), writes(b, TIMESPEC)],
        SYS_clock_nanosleep => vec![reads(c, TIMESPEC), writes(d, TIMESPEC)],
        SYS_clock_gettime | SYS_clock_getres => vec![writes(b, TIMESPEC)],
        // The sizes are those of `gettimeofday`, whose buffers are the largest.
        SYS_gettimeofday | SYS_getcpu => vec![writes(a, TIMESPEC), writes(b, 2 * INT)],
        SYS_wait4 => vec![writes(b, INT), writes(d, RUSAGE)],
        SYS_getrusage => vec![writes(b, RUSAGE)],
        SYS_times => vec![writes(a, size_of::<tms>() as u64)],
        SYS_getrlimit => vec![writes(b, RLIMIT)],
        // Only a query, which has no new limit, is delegated.
        SYS_prlimit64 if c == 0 => vec![writes(d, RLIMIT)],
        SYS_sched_getaffinity => vec![writes(c, b)],
        SYS_sched_setaffinity => vec![reads(c, b)],
        SYS_sched_getparam => vec![writes(b, INT)],
        // The policy is only a hint, and applies only at home. The mask has `e` bits, in words.
        SYS_mbind => vec![reads(d, e.div_ceil(64).saturating_mul(8))],
        SYS_getrandom => vec![writes(a, b)],
        SYS_uname => vec![writes(a, size_of::<utsname>() as u64)],
        SYS_sysinfo => vec![writes(a, size_of::<sysinfo>() as u64)],
        _ => return None,
    })
}

/// Describes the system call `number`, which cannot be executed while the threads run on several
/// hosts, for a message to the user. The text is phrased to follow "the program", and names the
/// unsupported use of a call that is otherwise supported.
pub(super) fn describe(number: c_long) -> String {
    match number {
        SYS_clone | SYS_clone3 => FORKS,
        _ if legacy_syscalls::FORK_CALLS.contains(&number) => FORKS,
        SYS_execve | SYS_execveat => "executes another program",
        SYS_mmap => "maps memory with MAP_GROWSDOWN, or shared memory with MAP_FIXED",
        SYS_mprotect | SYS_mremap => "changes a shared mapping, or moves a mapping",
        SYS_exit => "ends its main thread, or a thread that holds a robust mutex",
        SYS_timer_create..=SYS_timer_delete | SYS_getitimer | SYS_setitimer => "uses a timer",
        SYS_sendto | SYS_recvfrom | SYS_sendmsg | SYS_recvmsg => "uses MSG_WAITALL or MSG_ZEROCOPY",
        SYS_setsockopt | SYS_getsockopt => "uses a rare socket option",
        _ => return format!("makes system call {number}"),
    }
    .to_owned()
}
