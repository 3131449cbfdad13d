//! A loop that makes the companion's system calls inside the program.
//!
//! On entry, `rbx` points to a table of `rbp` entries. Each has eight words: the number of the
//! call, six arguments, and the result. The stub needs no stack. It ends by sending SIGSTOP to its
//! own thread, because a breakpoint would reset the program's SIGTRAP disposition.
//!
//! The second entry point, [`CALL`], makes the one system call that the registers describe.

/// Size of the stub's code in bytes.
pub(crate) const BYTES: usize = 176;
/// Offset at which a thread stops after the last call. If it continues there, it sleeps forever.
pub(crate) const END: u64 = 144;
/// Offset of a `syscall` instruction. The thread then moves the result to `rbx`, and makes another
/// call, which the seccomp filter selects.
pub(crate) const CALL: u64 = 160;
/// Offset of the instruction after that second call.
pub(crate) const CALL_END: u64 = CALL + 12;
/// As the first or fifth argument of a call, this stands for the result of the latest `open`.
pub(crate) const OPENED: u64 = i32::MIN as u64;

std::arch::global_asm!(
    ".pushsection .rodata",
    ".globl plurix_process_stub",
    ".hidden plurix_process_stub",
    "plurix_process_stub:",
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
    "    add rbx, 64",
    "    dec rbp",
    "    jmp 2b",
    "3:  mov eax, {gettid}",
    "    syscall",
    "    mov edi, eax",
    "    mov esi, {sigstop}",
    "    mov eax, {tkill}",
    "    .org plurix_process_stub + {end} - 2, 0x90",
    "    syscall",
    "4:  mov eax, {pause}",
    "    syscall",
    "    jmp 4b",
    "    .org plurix_process_stub + {call}, 0xcc",
    "    syscall",
    "    mov rbx, rax",
    "    mov eax, {semget}",
    "    .org plurix_process_stub + {call_end} - 2, 0x90",
    "    syscall",
    "    jmp 4b",
    "    .org plurix_process_stub + {bytes}, 0xcc",
    ".popsection",
    opened = const OPENED as i64,
    open = const libc::SYS_open,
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

unsafe extern "C" {
    /// The stub's position-independent machine code.
    #[link_name = "plurix_process_stub"]
    pub(crate) safe static CODE: [u8; BYTES];
}
