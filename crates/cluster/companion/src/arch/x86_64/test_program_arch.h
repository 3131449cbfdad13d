/* The x86-64 part of test_program.c, which defines CHECK and includes the system headers. */

#define has_vector_registers() __builtin_cpu_supports("avx")

/* Raises a signal while the upper half of a vector register is in use. */
static void raise_with_vector(void) {
    long call = SYS_tkill, in[4] = {1, 2, 3, 4}, out[4];
    __asm__ volatile("vmovdqu %2, %%ymm7; syscall; vmovdqu %%ymm7, %1"
                     : "+a"(call), "=m"(out)
                     : "m"(in), "D"(getpid()), "S"(SIGUSR1)
                     : "rcx", "r11", "xmm7", "memory");
    CHECK(out[0] == 1 && out[3] == 4);
}
