/* After a restore, enlarges a mapping at the address at which it has had shared memory. With an
 * argument, a private mapping replaces the shared one first. */
#include "steps.h"
#include <sys/mman.h>

enum { BYTES = 16 << 12, WRITABLE = PROT_READ | PROT_WRITE };

int main(int count, char **arguments) {
    (void)arguments;
    char *memory = mmap(NULL, BYTES, WRITABLE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    hold(getenv("STEPS_CONTROL"), 1);

    int private = MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED;
    CHECK(count == 1 || mmap(memory, BYTES, WRITABLE, private, -1, 0) == memory);
    CHECK(mremap(memory, BYTES, 2 * BYTES, MREMAP_MAYMOVE) != MAP_FAILED);
    puts("intact");
}
