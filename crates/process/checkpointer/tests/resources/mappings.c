/* Pages that change between incremental checkpoints, in a mapping that is loaded lazily. */
#include "resource.h"

enum { COUNT = 2048 };
static char *area, expected[COUNT];
static int next = 700;

/* Changes pages by a store, in the kernel, by discarding them, and by moving a mapping. */
static void change(void) {
    char *moved = map(1, RW, MAP_PRIVATE, -1, 0), *first = area + next * PAGE;
    *moved = 3;
    checkpoint();
    *first = 2;
    CHECK(getcwd(first + PAGE, PAGE) && madvise(first + 2 * PAGE, PAGE, MADV_DONTNEED) == 0);
    CHECK(mremap(moved, PAGE, PAGE, MREMAP_MAYMOVE | MREMAP_FIXED, first + 3 * PAGE) != MAP_FAILED);
    CHECK(madvise(first + 4 * PAGE, PAGE, MADV_DONTNEED) == 0 && first[4 * PAGE] == 0);
    memcpy(expected + next, (char[]){2, '/', 0, 3, 0}, 5);
    next += 5;
    /* The second time, clear the soft-dirty bits, as a garbage collector may. */
    int control = next == 710 ? open("/proc/self/clear_refs", O_WRONLY) : -1;
    CHECK(control < 0 || (write(control, "4", 1) == 1 && close(control) == 0));
}

static void create(void) {
    area = map(COUNT, RW, MAP_PRIVATE, -1, 0);
    for (int i = 0; i < COUNT; i++) area[i * PAGE] = expected[i] = 50 + i % 50;
    change();
}

static void verify(void) {
    for (int i = COUNT - 1; i >= 0; i--) CHECK(area[i * PAGE] == expected[i]);
    change();
}
