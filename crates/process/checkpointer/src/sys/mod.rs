//! Safe wrappers for the system calls that `rustix` does not provide. Apart from the machine code
//! in [`arch`](crate::arch), all unsafe code of this crate is in this module.

pub(crate) mod abi;
pub(crate) mod descriptors;
pub(crate) mod helper_process;
pub(crate) mod ipc;
pub(crate) mod ipc_cleanup;
pub(crate) mod namespaces;
pub(crate) mod outside_signals;
pub(crate) mod pagemap;
pub(crate) mod pid_blocks;
pub(crate) mod ptrace;
pub(crate) mod signal_origin;
pub(crate) mod socket;
pub(crate) mod spawn;
pub(crate) mod termination_signals;
pub(crate) mod wait_timer;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt};
use std::path::Path;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use libc::{c_int, c_long};
use plurix_sys::userfault::Userfault;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

/// A process or thread id, as the companion sees it.
pub(crate) type Pid = i32;

/// Locks `mutex`. Poisoning is irrelevant, because a panic ends the companion.
pub(crate) fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns whether the kernel has `fsopen(2)` and the related calls.
pub(crate) fn has_mount_api() -> bool {
    // SAFETY: the call only fails for the null pointer.
    let result = check(unsafe { libc::syscall(libc::SYS_fsopen, 0_usize, 0_usize) });
    result.is_err_and(|error| error.raw_os_error() != Some(libc::ENOSYS))
}

/// Number of resource limits that Linux defines.
const LIMITS: u32 = 16;

fn check(result: impl Into<c_long>) -> io::Result<c_long> {
    match result.into() {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result),
    }
}

/// Takes ownership of the descriptor that a system call has returned.
///
/// # Safety
/// `result` is -1, or a descriptor that nothing else owns.
unsafe fn adopt(result: c_int) -> io::Result<OwnedFd> {
    check(result)?;
    // SAFETY: guaranteed by the caller.
    Ok(unsafe { OwnedFd::from_raw_fd(result) })
}

/// A resource limit, as in `getrlimit(2)`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[repr(C)]
pub struct Limit {
    pub(crate) soft: u64,
    pub(crate) hard: u64,
}

/// Returns all resource limits of this process, indexed by resource number.
pub fn limits() -> io::Result<Vec<Limit>> {
    limits_of(0)
}

pub(crate) fn limits_of(pid: Pid) -> io::Result<Vec<Limit>> {
    (0..LIMITS).map(|it| prlimit(pid, it, None)).collect()
}

/// Returns a resource limit of a process, and optionally replaces it.
pub(crate) fn prlimit(pid: Pid, resource: u32, new: Option<&Limit>) -> io::Result<Limit> {
    let (mut old, new) = (Limit::default(), new.map_or(std::ptr::null(), |it| it));
    // SAFETY: `Limit` has the layout of `struct rlimit64`, and `new` may be null.
    check(unsafe { libc::syscall(libc::SYS_prlimit64, pid, resource, new, &raw mut old) })?;
    Ok(old)
}

/// Returns the soft `RLIMIT_FSIZE` of process `pid` in bytes, or `u64::MAX` if it is unlimited.
pub(crate) fn file_size_limit(pid: Pid) -> io::Result<u64> {
    match prlimit(pid, libc::RLIMIT_FSIZE, None) {
        Ok(limit) => Ok(limit.soft),
        // For another user's process, `prlimit` needs a capability that root lacks in most
        // containers.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            file_size_limit_from_proc(pid)?.ok_or(error)
        }
        Err(error) => Err(error),
    }
}

/// Reads the soft `RLIMIT_FSIZE` from `/proc/PID/limits`. Returns `None` if it is not listed.
fn file_size_limit_from_proc(pid: Pid) -> io::Result<Option<u64>> {
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits"))?;
    let columns = limits
        .lines()
        .find_map(|it| it.strip_prefix("Max file size"));
    let soft_limit = columns.and_then(|it| it.split_whitespace().next());
    match soft_limit {
        Some("unlimited") => Ok(Some(u64::MAX)),
        Some(bytes) => bytes.parse::<u64>().map(Some).map_err(io::Error::other),
        None => Ok(None),
    }
}

/// Opens an existing file with the given `flags` and `O_CLOEXEC`.
pub(crate) fn open(path: impl AsRef<Path>, flags: OFlags) -> io::Result<File> {
    let open = || rustix::fs::open(path.as_ref(), flags | OFlags::CLOEXEC, 0.into());
    Ok(rustix::io::retry_on_intr(open)?.into())
}

/// Opens a pseudoterminal, without making it the controlling terminal. Returns its master and its
/// slave side.
pub fn open_terminal() -> io::Result<(OwnedFd, OwnedFd)> {
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_NOCTTY);
    let master = options.open("/dev/ptmx")?;
    // SAFETY: the call takes no pointers.
    check(unsafe { libc::unlockpt(master.as_raw_fd()) })?;

    // `TIOCGPTPEER` opens the slave side through the master, without a lookup in `/dev/pts`.
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: the request takes an integer.
    let slave = unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags) };
    // SAFETY: the request returns a new descriptor.
    Ok((master.into(), unsafe { adopt(slave) }?))
}

/// Whether `process_vm_readv(2)` is permitted. Docker denies it by default before version 23.
pub(crate) static HAS_PROCESS_VM: LazyLock<bool> = LazyLock::new(|| {
    // SAFETY: without any ranges, the call accesses no memory.
    unsafe { libc::process_vm_readv(0, std::ptr::null(), 0, std::ptr::null(), 0, 0) == 0 }
});

/// Copies `ranges` of the memory of process `pid` to `buffer`, one after the other. Returns the
/// number of bytes that were copied before the first inaccessible page. The kernel accepts at most
/// 1024 ranges.
pub(crate) fn read_memory(pid: Pid, ranges: &[Range<u64>], buffer: &mut [u8]) -> io::Result<usize> {
    // Some containers forbid `process_vm_readv`, which leaves the slower `/proc/PID/mem`.
    if !*HAS_PROCESS_VM {
        return read_memory_file(pid, ranges, buffer);
    }
    let local = iovec(buffer.as_mut_ptr() as u64, buffer.len() as u64);
    let remote = ranges.iter().map(|it| iovec(it.start, it.end - it.start));
    let remote: Vec<_> = remote.collect();
    let count = remote.len() as u64;
    // SAFETY: the kernel writes only to `buffer`.
    let copied = unsafe { libc::process_vm_readv(pid, &local, 1, remote.as_ptr(), count, 0) };
    check(copied as c_long).map(|it| it as usize)
}

/// Copies `ranges` of the memory of process `pid` to `buffer` through `/proc/PID/mem`, as a
/// fallback for `process_vm_readv`. Returns the number of bytes that were copied before the first
/// unmapped page. Unlike that call, this also reads pages without read permission.
fn read_memory_file(pid: Pid, ranges: &[Range<u64>], buffer: &mut [u8]) -> io::Result<usize> {
    let file = File::open(format!("/proc/{pid}/mem"))?;
    let mut copied = 0;
    for range in ranges {
        let length = ((range.end - range.start) as usize).min(buffer.len() - copied);
        let destination = &mut buffer[copied..][..length];
        // An error means that the range starts at an unmapped page, and counts as a short read.
        let bytes_read = file.read_at(destination, range.start).unwrap_or(0);
        copied += bytes_read;
        if bytes_read < length {
            break;
        }
    }
    Ok(copied)
}

/// Copies `bytes` to the memory of another process. Returns the number of bytes that were copied.
pub(crate) fn write_memory(pid: Pid, address: u64, bytes: &[u8]) -> io::Result<usize> {
    assert_ne!(pid as u32, std::process::id());
    let length = bytes.len() as u64;
    let (local, remote) = (iovec(bytes.as_ptr() as u64, length), iovec(address, length));
    // SAFETY: the kernel only reads `bytes`, and writes to another address space.
    let copied = unsafe { libc::process_vm_writev(pid, &local, 1, &remote, 1, 0) };
    check(copied as c_long).map(|it| it as usize)
}

/// Enables `features` on a userfaultfd that was taken from process `creator`.
pub(crate) fn userfault(creator: Pid, file: File, features: u32) -> io::Result<Userfault> {
    assert_ne!(creator as u32, std::process::id());
    // SAFETY: the userfaultfd controls another address space.
    Ok(unsafe { Userfault::new(file.into(), features) }?)
}

fn iovec(address: u64, length: u64) -> libc::iovec {
    libc::iovec {
        iov_base: address as *mut _,
        iov_len: length as usize,
    }
}

/// Allocates a buffer with unspecified contents for copying pages. It is resident, and uses huge
/// pages if possible, so that filling it causes neither page faults nor many TLB misses.
#[must_use]
pub fn resident_buffer(bytes: usize) -> Vec<u8> {
    /// A smaller buffer may be in `malloc`'s arena, whose memory would then stay in huge pages.
    const HUGE_BYTES_MIN: usize = 8 << 20;
    let mut buffer = if bytes >= HUGE_BYTES_MIN {
        plurix_sys::mapping::large_zeroed_buffer(bytes)
    } else {
        vec![0; bytes]
    };

    // Write to every page, so that the kernel allocates it now.
    for page in buffer.chunks_mut(crate::PAGE_BYTES as usize) {
        page[0] = 1;
    }
    buffer
}

/// Returns whether two threads share a kernel object, as `kcmp(2)` identifies it.
pub(crate) fn kcmp(threads: [Pid; 2], kind: c_int, [one, other]: [u64; 2]) -> io::Result<bool> {
    // SAFETY: the call does not write to memory.
    let order = unsafe { libc::syscall(libc::SYS_kcmp, threads[0], threads[1], kind, one, other) };
    check(order).map(|order| order == 0)
}

/// Asks the scheduler to run this thread, which serves the program's page faults, promptly when it
/// wakes, even if other threads keep all cores busy. Raises its priority, shortens its time slice
/// (from Linux 6.12 on), and minimizes its timer slack. Each step may fail, which only costs speed.
///
/// Returns the nice value to give the program's threads, so that they rank well below this one. At
/// equal priority, a spinning thread would get half of the CPU, and page faults would wait for the
/// timer tick.
pub(crate) fn prefer_low_latency() -> i32 {
    const NICE_DISTANCE: i32 = 20;
    const NICE_MAX: i32 = 19;

    // This requires `CAP_SYS_NICE` or `RLIMIT_NICE`, so read back the value that is in effect.
    let _ = rustix::process::nice(-NICE_DISTANCE);
    let nice = rustix::process::getpriority_process(None).unwrap_or(0);

    shorten_time_slice(nice);
    let _ = rustix::thread::set_current_timer_slack(Some(std::num::NonZero::<u64>::MIN));
    (nice + NICE_DISTANCE).min(NICE_MAX)
}

/// Requests a short time slice for this thread, and keeps its children from inheriting that or a
/// raised priority. The call also sets the nice value, so `nice` must be the current one.
fn shorten_time_slice(nice: i32) {
    const SLICE_NANOSECONDS: u64 = 100_000;
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_OTHER as u32,
        sched_flags: libc::SCHED_FLAG_RESET_ON_FORK as u64,
        sched_nice: nice,
        sched_priority: 0,
        // For `SCHED_OTHER`, this is the time slice.
        sched_runtime: SLICE_NANOSECONDS,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the kernel only reads `attributes`. A failure only costs speed.
    unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
}

/// Returns whether a process may turn address space randomization off, which Docker forbids.
pub(crate) fn can_fix_layout() -> bool {
    // SAFETY: the call takes no pointers.
    let set = |value| unsafe { libc::personality(value as u64) };
    let former = set(libc::ADDR_NO_RANDOMIZE);
    former >= 0 && set(former) >= 0
}

/// Sends a signal to a process.
pub(crate) fn kill(pid: Pid, signal: i32) -> io::Result<()> {
    // SAFETY: the call takes no pointers.
    check(unsafe { libc::kill(pid, signal) }).map(drop)
}

/// Returns whether thread `tid` belongs to process `pid`. This is much faster than reading `/proc`.
pub(crate) fn is_thread_of(pid: Pid, tid: Pid) -> bool {
    let no_signal = 0;
    // SAFETY: the call takes no pointers.
    check(unsafe { libc::syscall(libc::SYS_tgkill, pid, tid, no_signal) }).is_ok()
}

/// Returns the address of the head of the list of robust mutexes that thread `tid` holds, or zero.
pub(crate) fn robust_list_head(tid: Pid) -> io::Result<u64> {
    let (mut head, mut size) = (0_u64, 0_usize);
    // SAFETY: the call writes one word to each of the two variables.
    check(unsafe { libc::syscall(libc::SYS_get_robust_list, tid, &raw mut head, &raw mut size) })?;
    Ok(head)
}

/// Returns the description of a signal, such as "Segmentation fault".
#[must_use]
pub fn signal_name(signal: i32) -> String {
    // SAFETY: the call accepts any number.
    let name = unsafe { libc::strsignal(signal) };
    // SAFETY: the result is a string that is valid until this thread's next call.
    let name = unsafe { std::ffi::CStr::from_ptr(name) };
    name.to_string_lossy().into_owned()
}

/// Returns the bit that stands for `signal` in a signal set.
pub(crate) const fn signal_bit(signal: i32) -> u64 {
    1 << (signal - 1)
}
