//! How long the scheduler lets a thread run while others wait for the same processor.

#![allow(unsafe_code)]

use std::time::Duration;

/// Asks the scheduler for slices of `max_slice` for this thread, where others want its processor. It then runs more often, and
/// no longer in all.
///
/// Whoever waits for somebody, and offers the processor meanwhile, needs short ones: since Linux 6.18 an offer gives up
/// what is left of a slice, some milliseconds as a rule, and who has made it comes back after others have had as much.
///
/// Linux 6.12 and later grant it, from 0.1 ms on; elsewhere, and for threads with a real-time policy, nothing changes.
pub fn request_time_slice(max_slice: Duration) {
    #[cfg(all(target_os = "linux", not(miri)))]
    {
        let size = size_of::<libc::sched_attr>() as u32;
        // SAFETY: it consists of numbers, which may all be zero.
        let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
        let this_thread = 0;
        // SAFETY: the kernel writes `size` bytes at most, and `attributes` has as many.
        let result = unsafe {
            libc::syscall(
                libc::SYS_sched_getattr,
                this_thread,
                &raw mut attributes,
                size,
                0,
            )
        };
        let is_default_policy = attributes.sched_policy == libc::SCHED_OTHER as u32;
        let max_slice = max_slice.as_nanos() as u64;
        if result != 0 || !is_default_policy || attributes.sched_runtime <= max_slice {
            return;
        }
        attributes.sched_runtime = max_slice;
        // SAFETY: the kernel reads as many bytes as `size` in it says. A refusal changes nothing.
        let _ = unsafe {
            libc::syscall(
                libc::SYS_sched_setattr,
                this_thread,
                &raw const attributes,
                0,
            )
        };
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
