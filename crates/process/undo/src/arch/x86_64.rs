//! The page size and the instructions of x86-64 that the undo log uses.

/// Size of a page in bytes.
pub const PAGE_BYTES: u64 = 4096;
/// A typical rate of [`cycles`].
pub(crate) const CYCLES_PER_MILLISECOND: u64 = 2_500_000;

/// Returns the CPU's time-stamp counter.
pub(crate) fn cycles() -> u64 {
    // SAFETY: every x86-64 CPU has the instruction.
    unsafe { std::arch::x86_64::_rdtsc() }
}
