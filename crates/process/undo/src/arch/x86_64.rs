//! The instructions of x86-64 that the undo log uses.

/// Returns the CPU's time-stamp counter.
pub(crate) fn cycles() -> u64 {
    // SAFETY: every x86-64 CPU has the instruction.
    unsafe { std::arch::x86_64::_rdtsc() }
}
