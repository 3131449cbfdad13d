//! A loop that makes the companion's system calls inside the program.
//!
//! On entry, `rbx` points to a table of `rbp` entries. Each has eight words: the number of the
//! call, six arguments, and the result. The stub needs no stack. It ends by sending SIGSTOP to its
//! own thread, because a breakpoint would reset the program's SIGTRAP disposition.
//!
//! The second entry point, [`CALL`], makes the one system call that the registers describe.

use super::Registers;

/// Size of the stub's code in bytes.
pub(crate) const BYTES: usize = 176;
/// Offset at which a thread stops after the last call. If it continues there, it sleeps forever.
pub(crate) const END: u64 = 144;
/// Offset of a `syscall` instruction. The thread then moves the result to `rbx`, and makes another
/// call, which the seccomp filter selects.
pub(crate) const CALL: u64 = 160;
/// Offset of the instruction after that second call.
pub(crate) const CALL_END: u64 = CALL + 12;
/// The call with which the stub opens a path. Its arguments are those of `open(2)`.
pub(crate) const OPEN: i64 = libc::SYS_open;
/// As the first or fifth argument of a call, this stands for the result of the latest `open` or
/// `socket`.
pub(crate) const OPENED: u64 = i32::MIN as u64;

/// Prepares `registers` for the stub at `code` to make the `count` calls in `table`.
pub(crate) fn enter(registers: &mut Registers, code: u64, table: u64, count: u64) {
    registers.jump_to(code);
    registers.rbx = table;
    registers.rbp = count;
}

/// Returns the result of the call at [`CALL`], once the thread has reached [`CALL_END`].
pub(crate) fn call_result(registers: &Registers) -> i64 {
    registers.rbx as i64
}

std::arch::global_asm!(
    ".pushsection .rodata",
    ".globl plurix_stub",
    ".hidden plurix_stub",
    "plurix_stub:",
    "2:  test rbp, rbp",
    "    jz 3f",
    "    mov rax, [rbx]",
    "    mov rdi, [rbx + 8]",
    "    mov rsi, [rbx + 16]",
    "    mov rdx, [rbx + 24]",
    "    mov r10, [rbx + 32]",
    "    mov r8, [rbx + 40]",
    "    mov r9, [rbx + 48]",
    "    cmp rdi, {opened}",
    "    cmove rdi, r12",
    "    cmp r8, {opened}",
    "    cmove r8, r12",
    "    syscall",
    "    mov [rbx + 56], rax",
    "    cmp qword ptr [rbx], {open}",
    "    cmove r12, rax",
    "    cmp qword ptr [rbx], {socket}",
    "    cmove r12, rax",
    "    add rbx, 64",
    "    dec rbp",
    "    jmp 2b",
    "3:  mov eax, {gettid}",
    "    syscall",
    "    mov edi, eax",
    "    mov esi, {sigstop}",
    "    mov eax, {tkill}",
    "    .org plurix_stub + {end} - 2, 0x90",
    "    syscall",
    "4:  mov eax, {pause}",
    "    syscall",
    "    jmp 4b",
    "    .org plurix_stub + {call}, 0xcc",
    "    syscall",
    "    mov rbx, rax",
    "    mov eax, {semget}",
    "    .org plurix_stub + {call_end} - 2, 0x90",
    "    syscall",
    "    jmp 4b",
    "    .org plurix_stub + {bytes}, 0xcc",
    ".popsection",
    opened = const OPENED as i64,
    open = const OPEN,
    socket = const libc::SYS_socket,
    gettid = const libc::SYS_gettid,
    tkill = const libc::SYS_tkill,
    pause = const libc::SYS_pause,
    sigstop = const libc::SIGSTOP,
    semget = const libc::SYS_semget,
    end = const END,
    call = const CALL,
    call_end = const CALL_END,
    bytes = const BYTES,
);

/// As the third argument of `clock_gettime`, this marks the call of [`SHIFTED_CLOCK`].
pub(crate) const SHIFTED: u32 = 0x706c_7278;
/// Size of that function in bytes, and the number of clocks in the table that follows it.
const SHIFTED_CLOCK_BYTES: usize = 96;
pub(crate) const CLOCKS: i32 = 10;

std::arch::global_asm!(
    ".pushsection .rodata",
    ".globl plurix_shifted_clock",
    ".hidden plurix_shifted_clock",
    "plurix_shifted_clock:",
    "    mov eax, {clock_gettime}",
    "    mov edx, {shifted}",
    "    syscall",
    "    xor edx, edx",
    "    test eax, eax",
    "    jnz 3f",
    "    cmp edi, {clocks}",
    "    jae 3f",
    "    shl edi, 4",
    "    lea rdx, [rip + 4f]",
    "    mov rcx, [rdx + rdi]",
    "    add [rsi], rcx",
    "    mov rcx, [rdx + rdi + 8]",
    "    add rcx, [rsi + 8]",
    "    cmp rcx, 1000000000",
    "    jb 2f",
    "    sub rcx, 1000000000",
    "    inc qword ptr [rsi]",
    "2:  mov [rsi + 8], rcx",
    "3:  ret",
    "    .org plurix_shifted_clock + {bytes}, 0xcc",
    "4:",
    ".popsection",
    clock_gettime = const libc::SYS_clock_gettime,
    shifted = const SHIFTED,
    clocks = const CLOCKS,
    bytes = const SHIFTED_CLOCK_BYTES,
);

unsafe extern "C" {
    /// A `clock_gettime` that adds a `timespec` from a table to each of the first [`CLOCKS`].
    #[link_name = "plurix_shifted_clock"]
    pub(crate) safe static SHIFTED_CLOCK: [u8; SHIFTED_CLOCK_BYTES];
    /// The stub's position-independent machine code.
    #[link_name = "plurix_stub"]
    pub(crate) safe static CODE: [u8; BYTES];
}
