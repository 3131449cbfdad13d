//! Context switching between two stacks.
//!
//! A switch pushes the callee-saved registers and the floating-point control words onto the stack
//! that it leaves. The contents of a stack and its stack pointer are therefore enough to resume it,
//! in this process or in another one.
//!
//! ```text
//!   ▲ lower addresses
//!   │ MXCSR, x87 control word │ r15 r14 r13 r12 rbx rbp │ return address │ caller's frame …
//!   └ saved stack pointer
//! ```

#![allow(unsafe_code)]

use std::arch::naked_asm;

/// Size of a saved context, in words: the control words, six registers, and the return address.
const FRAME_WORDS: usize = 8;
/// Initial floating-point control state: MXCSR in the low 32 bits, the x87 control word above it.
const DEFAULT_FP_CONTROL: u64 = 0x037f << 32 | 0x1f80;

/// Saves the current context, stores its stack pointer in `from`, and resumes the context at `to`.
///
/// # Safety
/// `to` must come from [`init_stack`], or from this function for a context that has not been
/// resumed since. The contents of that stack must be unchanged.
#[unsafe(naked)]
pub(crate) unsafe extern "C" fn switch(from: *mut usize, to: usize) {
    naked_asm!(
        "push rbp",
        "push rbx",
        "push r12",
        "push r13",
        "push r14",
        "push r15",
        "sub rsp, 8",
        "stmxcsr [rsp]",
        "fnstcw [rsp + 4]",
        "mov [rdi], rsp",
        "mov rsp, rsi",
        "ldmxcsr [rsp]",
        "fldcw [rsp + 4]",
        "add rsp, 8",
        "pop r15",
        "pop r14",
        "pop r13",
        "pop r12",
        "pop rbx",
        "pop rbp",
        "ret",
    )
}

/// Entry point of a new stack: calls the function in `r12` with the argument in `r13`. Marks itself
/// as the outermost frame for unwinders.
#[unsafe(naked)]
unsafe extern "C" fn first() {
    naked_asm!(
        ".cfi_startproc",
        ".cfi_undefined rip",
        "xor ebp, ebp",
        "mov rdi, r13",
        "call r12",
        "ud2",
        ".cfi_endproc",
    )
}

/// Initializes a stack so that switching to it calls `function(argument)`. Returns the stack
/// pointer to pass to [`switch`]. `top` must be a multiple of 16.
///
/// # Safety
/// The memory below `top` must be an unused stack.
pub(crate) unsafe fn init_stack(
    top: usize,
    function: extern "C" fn(usize) -> !,
    argument: usize,
) -> usize {
    let stack_pointer = top - FRAME_WORDS * size_of::<u64>();
    // Control words, r15, r14, r13, r12, rbx, rbp, return address.
    let frame = [
        DEFAULT_FP_CONTROL,
        0,
        0,
        argument as u64,
        function as usize as u64,
        0,
        0,
        first as *const () as usize as u64,
    ];
    let destination = std::ptr::with_exposed_provenance_mut::<[u64; FRAME_WORDS]>(stack_pointer);
    // SAFETY: the caller guarantees that the stack is unused.
    unsafe { destination.write(frame) };
    stack_pointer
}
