/* The program of the fixtures for stopped jobs. It writes a random line to the file `result`, waits
 * for the file `../1`, and writes the line again. It uses no C library, to keep its jobs small. */
#include <fcntl.h>
#include <sys/syscall.h>

static long call(long number, long a, long b, long c) {
    __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c) : "rcx", "r11", "memory");
    return number;
}

__attribute__((force_align_arg_pointer)) void _start(void) {
    static unsigned char line[17];
    call(SYS_getrandom, (long)line, 16, 0);
    for (int i = 0; i < 16; i++) line[i] = 'a' + line[i] % 26;
    line[16] = '\n';
    long file = call(SYS_open, (long)"result", O_WRONLY | O_CREAT | O_TRUNC, 0644);
    call(SYS_write, file, (long)line, sizeof line);
    while (call(SYS_access, (long)"../1", 0, 0)) call(SYS_poll, 0, 0, 50);
    call(SYS_exit_group, call(SYS_write, file, (long)line, sizeof line) != sizeof line, 0, 0);
}
