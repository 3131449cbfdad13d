//! Two stacks, and how a thread goes from one to the other. What a function keeps for its caller is put on the stack that
//! is left, with the modes of the floating-point units; so the stack and one number are all that is needed to go on, in
//! this process or in another one.
//!
//! ```text
//!   ▲ lower addresses
//!   │ modes of SSE and x87 │ r15 r14 r13 r12 rbx rbp │ where to go on │ the caller's …
//!   └ the number that is kept
//! ```

#![allow(unsafe_code)]

use std::arch::naked_asm;

/// What a new stack begins with: modes, six registers, where to go on.
const FRAME_WORDS: usize = 8;
/// The modes that programs begin with: of SSE in the lower half, of x87 above.
const DEFAULT_FP_CONTROL: u64 = 0x037f << 32 | 0x1f80;

/// Leaves this stack, of which `from` is told where it is, and goes on with the one at `to`.
///
/// # Safety
/// `to` was made by [`init_stack`], or by this function for a stack that has not gone on since, and has the same bytes.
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

/// Where a new stack goes on: calls what is in `r12` with `r13`. There is nothing above, for whoever walks the stack.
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

/// Prepares a new stack that ends at `top`, a multiple of 16, so that it begins with `function(argument)`, which does not
/// return; returns what [`switch`] wants.
///
/// # Safety
/// The bytes below `top` are a stack that nobody uses.
pub(crate) unsafe fn init_stack(
    top: usize,
    function: extern "C" fn(usize) -> !,
    argument: usize,
) -> usize {
    let stack_pointer = top - FRAME_WORDS * size_of::<u64>();
    // r15, r14, r13, r12, rbx, rbp, and where to go on.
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
    // SAFETY: by the caller's promise.
    unsafe { destination.write(frame) };
    stack_pointer
}
