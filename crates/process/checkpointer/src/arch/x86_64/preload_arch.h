/* The assembly code of distributed/preload/. */

/* Makes a system call. Unlike the C library's wrapper, this preserves `errno`. */
static long system_call(long number, volatile void *a, long b, long c, long d) {
    register long r10 __asm__("r10") = d, r8 __asm__("r8") = -1, r9 __asm__("r9") = 0;
    __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8), "r"(r9)
                     : "rcx", "r11", "memory");
    return number;
}

/* Signals to the CPU that the thread is in a spin loop. */
#define spin_hint() __builtin_ia32_pause()

/* Defines `hook_NAME`, which calls `action`, restores the argument registers, and jumps to
 * `target`. */
#define HOOK(name, action, target) \
    __attribute__((visibility("hidden"))) void hook_##name(void); \
    __asm__(".pushsection .text\nhook_" #name ":\n" \
            ".irp it, di, si, dx, cx, 8, 9, ax; push %r\\it; .endr; call " #action "\n" \
            ".irp it, ax, 9, 8, cx, dx, si, di; pop %r\\it; .endr; jmp " target "\n.popsection");

/* The targets of a hook: a function of another object, or the one that `variable` points to. */
#define IMPORTED(function) #function "@PLT"
#define THROUGH_POINTER(variable) "*" #variable "(%rip)"

/* Machine code that replaces the start of a function with one argument. */
struct __attribute__((packed)) detour {
    uint8_t branch_target[4], move_to_rsi[2];
    void *context;
    uint8_t move_to_rax[2];
    void *target;
    uint8_t jump_to_rax[2];
};

/* Returns code that jumps to `target`, with `context` as a second argument. */
static struct detour detour_to(void *target, void *context) {
    return (struct detour){
        {0xf3, 0x0f, 0x1e, 0xfa}, {0x48, 0xbe}, context, {0x48, 0xb8}, target, {0xff, 0xe0},
    };
}

/* Returns a fast counter that advances a few times per nanosecond. */
#define cycle_count() __builtin_ia32_rdtsc()

/* The relocations for entries of the global offset table: for the PLT, and for other code. */
enum { PLT_RELOCATION = R_X86_64_JUMP_SLOT, GOT_RELOCATION = R_X86_64_GLOB_DAT };

/* Number of integer arguments that are passed in registers. */
enum { REGISTER_ARGUMENTS = 6 };

/* Calls `function` with `count` `arguments`. That array has at least `REGISTER_ARGUMENTS`
 * elements. An odd number of arguments on the stack is padded, to keep the stack aligned. */
__attribute__((visibility("hidden"))) void call_with_arguments(void *function, void **arguments,
                                                               long count);
__asm__(".pushsection .text\n"
        "call_with_arguments: .cfi_startproc\n"
        "    push %rbp; .cfi_def_cfa_offset 16; .cfi_offset %rbp, -16\n"
        "    mov %rsp, %rbp; .cfi_def_cfa_register %rbp\n"
        "    mov %rdi, %r11; mov %rsi, %r10\n"
        "    cmp $6, %rdx; jle 2f\n"
        "    test $1, %dl; jz 1f; push %rax\n"
        "1:  dec %rdx; pushq (%r10, %rdx, 8); cmp $6, %rdx; jg 1b\n"
        "2:  mov (%r10), %rdi; mov 8(%r10), %rsi; mov 16(%r10), %rdx\n"
        "    mov 24(%r10), %rcx; mov 32(%r10), %r8; mov 40(%r10), %r9\n"
        "    xor %eax, %eax; call *%r11\n"
        "    leave; .cfi_def_cfa %rsp, 8\n"
        "    ret; .cfi_endproc\n"
        ".popsection");
