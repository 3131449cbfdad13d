//! Controls when glibc's `malloc` returns freed memory to the operating system.

#![allow(unsafe_code)]

use std::time::{Duration, Instant};

/// Minimum time between two releases by [`PeriodicRelease`].
const RELEASE_PERIOD: Duration = Duration::from_secs(5);
/// [`PeriodicRelease`] pauses for at least this multiple of the duration of the previous release.
const RELEASE_PAUSE_FACTOR: u32 = 2000;

/// Allocations up to this size are served from the `malloc` arena instead of a new mapping.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const MMAP_THRESHOLD_BYTES: i32 = 8 << 20;
/// Maximum amount of free memory that `malloc` retains.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const TRIM_THRESHOLD_BYTES: i32 = 32 << 20;

/// Configures `malloc` to retain up to 32 MiB of freed memory for reuse.
///
/// By default, glibc unmaps large buffers as soon as they are freed, so every new buffer incurs
/// page faults. These take a quarter of the time of a transaction that changes megabytes. Processes
/// that mainly act as cluster members call this at startup. It does nothing without glibc.
pub fn retain_freed_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    for (option, bytes) in [
        (libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES),
        (libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES),
    ] {
        // SAFETY: both options are valid, and `mallopt` sets them under the allocator's lock.
        let _ = unsafe { libc::mallopt(option, bytes) };
    }
}

/// Makes all threads that start from now on share one `malloc` arena. This suits only a process
/// whose threads allocate mainly a few large buffers. It does nothing without glibc.
///
/// [`release_freed_memory`] cannot shrink the other arenas, so each thread that has ever needed a
/// few megabytes would keep them, even after it has exited.
pub fn use_one_arena() {
    #[cfg(all(target_os = "linux", target_env = "gnu", not(miri)))]
    // SAFETY: the option is valid, and `mallopt` sets it under the allocator's lock.
    let _ = unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
}

/// Returns the allocator's free pages to the operating system, including those between live
/// allocations. This can take milliseconds. It does nothing without the GNU C library.
pub fn release_freed_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu", not(miri)))]
    // SAFETY: `malloc_trim` takes the allocator's locks and touches only free memory.
    let _ = unsafe { libc::malloc_trim(0) };
}

/// Calls [`release_freed_memory`] every few seconds, in at most 0.05 % of the time.
///
/// A long-running process would otherwise keep the memory of its greatest need forever. A single
/// release after that peak does not suffice, because short-lived allocations touch the free pages
/// again.
#[derive(Debug)]
pub struct PeriodicRelease {
    due_at: Instant,
}

impl Default for PeriodicRelease {
    fn default() -> Self {
        Self {
            due_at: Instant::now() + RELEASE_PERIOD,
        }
    }
}

impl PeriodicRelease {
    /// Releases the freed memory if that is due.
    pub fn poll(&mut self) {
        let start = Instant::now();
        if start >= self.due_at {
            release_freed_memory();
            self.due_at = start + RELEASE_PERIOD.max(RELEASE_PAUSE_FACTOR * start.elapsed());
        }
    }
}
