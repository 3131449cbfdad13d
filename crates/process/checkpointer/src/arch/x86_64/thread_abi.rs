//! The kernel's conventions for threads, as far as running them on another host depends on them.

use super::{Context, Registers};

/// Size of the kernel's `struct sigaction`, which differs from that of the C library.
pub(crate) const SIGACTION_BYTES: u64 = 32;
/// The indices of the arguments of `clone` that point to the parent's and the child's thread id.
pub(crate) const CLONE_TID_ARGUMENTS: [usize; 2] = [2, 3];
/// Length of the `int3` instruction.
const BREAKPOINT_BYTES: u64 = 1;

/// Moves a thread that has raised `SIGTRAP` back to its breakpoint, so that it traps again.
pub(crate) fn repeat_breakpoint(registers: &mut Registers) {
    registers.set_instruction_pointer(registers.instruction_pointer() - BREAKPOINT_BYTES);
}

/// Returns why `context` cannot be loaded into another process, phrased to follow "the program".
pub(crate) fn migration_obstacle(context: &Context) -> Option<&'static str> {
    context
        .uses_tiles()
        .then_some("uses the AMX tile registers")
}
