/* Keeps modifying a few pages of a large mapped file, also while a checkpoint compares the file.
 * The file must always match the counters in memory. */
#include "steps.h"
#include <pthread.h>
#include <sys/mman.h>
#include <sys/wait.h>

enum { PAGE = 4096, PAGES = 10000 };
static char *mapped, counters[PAGES];
static _Atomic int is_done;

static void *store(void *unused) {
    for (int page = 0; !is_done; page = (page + 7919) % PAGES, usleep(200)) {
        CHECK(mapped[page * PAGE + 9] == counters[page]++);
        /* The stores of a child do not show in the page table of its parent. */
        if (page % 600 != 7) mapped[page * PAGE + 9]++;
        else if (fork() == 0) _exit(mapped[page * PAGE + 9]++);
        else CHECK(wait(NULL) > 0);
        if (page % 5 == 0) CHECK(madvise(mapped + page * PAGE, PAGE, MADV_DONTNEED) == 0);
    }
    return unused;
}

int main(void) {
    pthread_t thread;
    int file = open("mapped", O_RDWR | O_CREAT, 0600);
    CHECK(ftruncate(file, (PAGES + 1) * PAGE - 5) == 0);
    mapped = mmap(NULL, PAGES * PAGE, PROT_READ | PROT_WRITE, MAP_SHARED, file, PAGE);
    CHECK(pthread_create(&thread, NULL, store, NULL) == 0);
    for (int step = 0; step < STEPS; step++) begin_step(step);
    is_done = 1;
    CHECK(pthread_join(thread, NULL) == 0 && unlink("mapped") == 0);
    for (int page = 0; page < PAGES; page++) CHECK(mapped[page * PAGE + 9] == counters[page]);
    puts("equal");
}
