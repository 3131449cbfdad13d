/* Prints whether the blocks that the main thread allocates for four workers are on separate pages,
 * and whether its other blocks are still packed. Also checks that blocks keep their contents. */
#include "steps.h"

enum { WORKERS = 4, ITEMS = 10000, PAGE_BITS = 12 };

static int count_pages(char **blocks, int count) {
    int pages = 1;
    for (int i = 1; i < count; i++)
        pages += (uintptr_t)blocks[i] >> PAGE_BITS != (uintptr_t)blocks[i - 1] >> PAGE_BITS;
    return pages;
}

int main(void) {
    static char *items[ITEMS], *states[WORKERS];
#ifndef __PIE__
    /* This changes the function's address for all objects, as Debian's Python does. */
    void *(*volatile allocate)(size_t) = malloc;
    free(allocate(1));
#endif
#ifdef FREE_TWICE
    char *volatile block = malloc(24);
    free(block);
    free(block);
#endif
    for (int i = 0; i < ITEMS; i++) items[i] = malloc(24);
    /* The compiler must not unroll this loop, which would create a site for each block. */
    volatile int workers = WORKERS;
    int pages = WORKERS;
    /* A site must get its pages back when its blocks are freed. */
    for (int round = 0; round < 5; round++) {
        for (int i = 0; i < workers; i++) states[i] = calloc(3, 8);
        int used = count_pages(states, WORKERS);
        if (used < pages) pages = used;
        for (int i = 0; i < workers; i++) {
            char *state = states[i];
            CHECK(state[0] == 0 && state[23] == 0);
            memset(state, 'a', 24);
            for (size_t bytes = 24; bytes < 1 << 20; bytes *= 2) {
                CHECK((state = realloc(state, 2 * bytes)) && state[bytes - 1] == 'a');
                memset(state, 'a', 2 * bytes);
            }
            free(state);
        }
        usleep(100000);
    }
    printf("separate: %d, packed: %d\n", pages == WORKERS, count_pages(items, ITEMS) < ITEMS / 50);
}
