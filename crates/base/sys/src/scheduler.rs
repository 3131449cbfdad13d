//! The CPU and the scheduler time slice of the current thread.

#![allow(unsafe_code)]

use std::time::Duration;

/// Returns the CPU that this thread runs on, if known. The thread may migrate at any time.
pub(crate) fn current_cpu() -> Option<u32> {
    #[cfg(all(target_os = "linux", not(miri)))]
    // SAFETY: `sched_getcpu` has no preconditions. The libc version is used because it reads a
    // kernel-maintained word instead of calling into the kernel.
    return u32::try_from(unsafe { libc::sched_getcpu() }).ok();
    #[cfg(not(all(target_os = "linux", not(miri))))]
    None
}

/// Limits the current thread's time slice to `max_slice`. Under CPU contention, the thread then
/// runs more often, but its CPU share does not change.
///
/// A thread that yields while it polls needs a short slice. Since Linux 6.18, yielding forfeits the
/// rest of the slice, typically a few milliseconds, and the thread only runs again after other
/// threads have used that much time.
///
/// Linux 6.12 and later accept slices of 0.1 ms or more. The call has no effect on other systems or
/// on threads with a real-time policy.
pub fn request_time_slice(max_slice: Duration) {
    #[cfg(all(target_os = "linux", not(miri)))]
    {
        let size = size_of::<libc::sched_attr>() as u32;
        // SAFETY: `sched_attr` consists of integers, for which zero is valid.
        let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
        let (this_thread, into) = (0, &raw mut attributes);
        // SAFETY: the kernel writes at most `size` bytes, which is the size of `attributes`.
        let result = unsafe { libc::syscall(libc::SYS_sched_getattr, this_thread, into, size, 0) };
        let is_default_policy = attributes.sched_policy == libc::SCHED_OTHER as u32;
        let max_slice = max_slice.as_nanos() as u64;
        if result != 0 || !is_default_policy || attributes.sched_runtime <= max_slice {
            return;
        }
        attributes.sched_runtime = max_slice;
        let from = &raw const attributes;
        // SAFETY: the kernel reads `attributes.size` bytes. A failed call changes nothing.
        let _ = unsafe { libc::syscall(libc::SYS_sched_setattr, this_thread, from, 0) };
    }
    #[cfg(not(all(target_os = "linux", not(miri))))]
    let _ = max_slice;
}

#[cfg(all(test, target_os = "linux", not(miri)))]
mod tests {
    use super::*;

    fn slice() -> Option<Duration> {
        let status = std::fs::read_to_string("/proc/thread-self/sched").ok()?;
        let slice = status.lines().find(|line| line.starts_with("se.slice"))?;
        let nanoseconds = slice.rsplit(' ').next()?.parse().ok()?;
        Some(Duration::from_nanos(nanoseconds))
    }

    #[test]
    fn time_slice_shrinks_but_never_grows() {
        let Some(before) = slice() else {
            plurix_skip::skip("time-slices", "the kernel does not report time slices");
            return;
        };
        let requested = before / 4;
        request_time_slice(requested);
        if slice() == Some(before) {
            plurix_skip::skip("time-slices", "the kernel ignores requested time slices");
            return;
        }
        assert_eq!(slice(), Some(requested));
        request_time_slice(before);
        assert_eq!(slice(), Some(requested));
    }
}
