/* The program break, the address of new mappings, and the arguments that the kernel shows. */
#include "resource.h"
#include <sys/personality.h>

static char *end, *next_mapping;

static char *probe(void) {
    char *memory = map(5000, PROT_NONE, MAP_PRIVATE, -1, 0);
    CHECK(munmap(memory, 5000 * PAGE) == 0);
    return memory;
}

static void create(void) {
    program_invocation_name[0] = '!';
    end = (char *)sbrk(PAGE) + PAGE;
    next_mapping = probe();
}

static void verify(void) {
    struct rlimit stack;
    CHECK(getrlimit(RLIMIT_STACK, &stack) == 0);
    if (stack.rlim_max == RLIM_INFINITY && stack.rlim_cur != RLIM_INFINITY)
        CHECK(probe() == next_mapping);
    if (has_companion()) CHECK(!(personality(0xffffffff) & ADDR_NO_RANDOMIZE));
    char first;
    int file = open("/proc/self/cmdline", O_RDONLY);
    CHECK(read(file, &first, 1) == 1 && first == '!' && close(file) == 0);
    CHECK(syscall(SYS_brk, 0) == (long)end && sbrk(PAGE) == end);
    *end = 1, end += PAGE;
}
