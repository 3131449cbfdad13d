//! The stack memory that the kernel accesses when a thread enters or leaves a signal handler.

use std::ops::Range;

use super::Registers;

/// Maximum size of a signal frame, including the red zone.
const FRAME_BYTES_MAX: u64 = 16 << 10;
/// Size of the return address at the start of a frame, which the handler's `ret` pops.
const RETURN_ADDRESS_BYTES: u64 = 8;

/// Returns the addresses at which the kernel may write a frame on a stack whose top is `top`.
pub(crate) fn written_below(top: u64) -> Range<u64> {
    top.saturating_sub(FRAME_BYTES_MAX)..top
}

/// Returns the addresses that an `rt_sigreturn` call with these `registers` may read.
pub(crate) fn read_by_sigreturn(registers: &Registers) -> Range<u64> {
    let stack = registers.stack_pointer();
    stack - RETURN_ADDRESS_BYTES..stack + FRAME_BYTES_MAX
}
