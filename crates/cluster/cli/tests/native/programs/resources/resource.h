/* A test of one kind of kernel state, which must be intact after each of two hold points. */
#include "../steps.h"
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>

enum { PAGE = 4096, RW = PROT_READ | PROT_WRITE };

static void create(void);
static void verify(void);

/* Maps a file, or anonymous memory if `file` is -1. */
static char *map(size_t pages, int protection, int flags, int file, int first_page) {
    flags |= file < 0 ? MAP_ANONYMOUS : 0;
    char *memory = mmap(NULL, pages * PAGE, protection, flags, file, first_page * PAGE);
    CHECK(memory != MAP_FAILED);
    return memory;
}

int main(void) {
    create();
    for (int point = 1; point <= 2; point++) {
        if (getenv("STEPS_CONTROL")) hold(getenv("STEPS_CONTROL"), point);
        verify();
    }
}
