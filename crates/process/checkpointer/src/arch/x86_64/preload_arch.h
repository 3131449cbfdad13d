/* The assembly code of distributed/preload.c. */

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
