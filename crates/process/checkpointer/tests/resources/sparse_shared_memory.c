/* Large shared mappings keep their contents, and checkpoints do not allocate their other pages. */
#include "resource.h"
#include <sys/wait.h>

enum { PAGES = 5 << 18, STRIDE = PAGES / 8, ANONYMOUS = 0, CLOSED_FILE, KINDS };
static char *memory[KINDS], count;

/* Changes one more page in a child, so that it is not in the parent's page table. */
static void touch_next_page(void) {
    count++;
    int child = fork();
    for (int kind = 0; kind < KINDS && child == 0; kind++)
        memory[kind][(size_t)count * STRIDE * PAGE] = count;
    if (child == 0) _exit(0);
    CHECK(waitpid(child, NULL, 0) == child);
}

static void create(void) {
    int file = memfd_create("closed", 0);
    CHECK(ftruncate(file, (PAGES + 3L) * PAGE) == 0);
    memory[ANONYMOUS] = map(PAGES, RW, MAP_SHARED | MAP_NORESERVE, -1, 0);
    memory[CLOSED_FILE] = map(PAGES, RW, MAP_SHARED, file, 3);
    close(file);
    for (int kind = 0; kind < KINDS; kind++) memory[kind][0] = 1;
    touch_next_page();
    checkpoint();
    /* A stored page that becomes a hole must not come back. */
    for (int kind = 0; kind < KINDS; kind++) CHECK(madvise(memory[kind], PAGE, MADV_REMOVE) == 0);
    touch_next_page();
}

static void verify(void) {
    static unsigned char states[PAGES];
    for (int kind = 0; kind < KINDS; kind++) {
        for (int i = 0; i <= count; i++) CHECK(memory[kind][(size_t)i * STRIDE * PAGE] == i);
        CHECK(mincore(memory[kind], (size_t)PAGES * PAGE, states) == 0);
        int resident = 0;
        for (int i = 0; i < PAGES; i++) resident += states[i] & 1;
        /* This allows for huge pages. */
        CHECK(resident <= (count + 1) * 512);
    }
    touch_next_page();
}
