/* The program break, and the arguments that the kernel shows. */
#include "resource.h"

static char *end;

static void create(void) {
    program_invocation_name[0] = '!';
    end = (char *)sbrk(PAGE) + PAGE;
}

static void verify(void) {
    char first;
    int file = open("/proc/self/cmdline", O_RDONLY);
    CHECK(read(file, &first, 1) == 1 && first == '!' && close(file) == 0);
    CHECK(syscall(SYS_brk, 0) == (long)end && sbrk(PAGE) == end);
    *end = 1, end += PAGE;
}
