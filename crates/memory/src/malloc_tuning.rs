//! What the allocator does with memory that is freed.

#![allow(unsafe_code)]

/// Blocks up to this come from memory that is kept.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const MMAP_THRESHOLD_BYTES: i32 = 8 << 20;
/// So much of it may be free.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const TRIM_THRESHOLD_BYTES: i32 = 32 << 20;

/// Has the allocator keep up to 32 MiB that the process has freed, for its next buffers. The C library of GNU gives long
/// buffers back to the system at once, and each next one costs page faults: a quarter of the time of transactions
/// that change megabytes. A process that is a member of a cluster and little else calls it when it begins. Elsewhere
/// it does nothing.
pub fn retain_freed_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    for (option, bytes) in [
        (libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES),
        (libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES),
    ] {
        // SAFETY: it sets a number of the allocator, under its lock; both are options that it has.
        let _ = unsafe { libc::mallopt(option, bytes) };
    }
}

/// Returns the allocator's free pages to the operating system, including those between live
/// allocations. This can take milliseconds. It does nothing without the GNU C library.
pub fn release_freed_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu", not(miri)))]
    // SAFETY: it takes the allocator's locks and touches only free memory.
    let _ = unsafe { libc::malloc_trim(0) };
}
