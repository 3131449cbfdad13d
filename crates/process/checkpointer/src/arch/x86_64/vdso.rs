//! The functions of the vDSO, and the machine code that redirects them.

/// The symbol of each function, with the system call that can replace it.
pub(crate) const FUNCTIONS: [(&str, i64); 6] = [
    ("__vdso_clock_gettime", libc::SYS_clock_gettime),
    ("__vdso_clock_getres", libc::SYS_clock_getres),
    ("__vdso_gettimeofday", libc::SYS_gettimeofday),
    ("__vdso_time", libc::SYS_time),
    ("__vdso_getcpu", libc::SYS_getcpu),
    ("__vdso_getrandom", libc::SYS_getrandom),
];
/// Maximum size of the code from [`far_jump`] and [`syscall_function`].
pub(crate) const TRAMPOLINE_BYTES: u64 = 16;

/// Returns the shortest code for address `from` that jumps to `to`, later in the same vDSO.
pub(crate) fn near_jump(from: u64, to: u64) -> Vec<u8> {
    const INSTRUCTION_BYTES: u64 = 5;
    let distance = (to - (from + INSTRUCTION_BYTES)) as u32;
    // jmp distance
    [&[0xe9][..], &distance.to_le_bytes()].concat()
}

/// Returns position-independent code that jumps to `target` and changes no other register.
pub(crate) fn far_jump(target: u64) -> Vec<u8> {
    // jmp [rip]; .quad target
    [&[0xff, 0x25, 0, 0, 0, 0][..], &target.to_le_bytes()].concat()
}

/// Returns a function that passes its arguments, at most three, to system call `number`.
pub(crate) fn syscall_function(number: i64) -> Vec<u8> {
    let number = (number as u32).to_le_bytes();
    // mov eax, number; syscall; ret
    [&[0xb8][..], &number, &[0x0f, 0x05, 0xc3]].concat()
}
