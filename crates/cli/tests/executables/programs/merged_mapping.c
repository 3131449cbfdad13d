/* Moves one mapping next to another, so that the kernel merges the two, and then writes to a page
 * of the unmoved one before and after a checkpoint. */
#include "steps.h"
#include <sys/mman.h>

enum { BYTES = 16 << 12 };

int main(void) {
    const char *control = getenv("STEPS_CONTROL");
    /* Inaccessible gaps keep the two mappings apart from each other and from all others. */
    char *area = mmap(NULL, 5 * BYTES, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    volatile char *unmoved = area + BYTES;
    char *moved = area + 3 * BYTES;
    CHECK(mprotect((char *)unmoved, BYTES, PROT_READ | PROT_WRITE) == 0);
    CHECK(mprotect(moved, BYTES, PROT_READ | PROT_WRITE) == 0);
    *unmoved = 1;
    hold(control, 1);

    char *target = area + 2 * BYTES;
    CHECK(mremap(moved, BYTES, BYTES, MREMAP_MAYMOVE | MREMAP_FIXED, target) == target);
    *unmoved = 2;
    hold(control, 2);

    *unmoved = 3;
    hold(control, 3);

    CHECK(*unmoved == 3);
    puts("intact");
}
