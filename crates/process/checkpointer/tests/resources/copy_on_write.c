/* Pages that forked processes share stay shared, and each process keeps its own changes. */
#include "resource.h"
#include <stdint.h>
#include <sys/wait.h>

enum { WORKERS = 3, PAGES = 64, WRITTEN = 10, DISCARDED = 20, LATE = 30, UNTOUCHED = 50 };
static char *memory, expected[PAGES];
static int commands[WORKERS][2], replies[2];

static void set(int page, char value) { memory[page * PAGE] = expected[page] = value; }

static void check_and_change(int rank) {
    for (int i = 0; i < PAGES; i++) CHECK(memory[i * PAGE] == expected[i]);
    uint64_t entry, offset = ((uintptr_t)memory / PAGE + UNTOUCHED) * 8;
    int pagemap = open("/proc/self/pagemap", O_RDONLY);
    CHECK(pread(pagemap, &entry, 8, offset) == 8 && close(pagemap) == 0);
    CHECK(!(entry >> 56 & 1)); /* The page is not exclusive. */
    static int round;
    set(WRITTEN + rank, 70 + round), set(LATE + round, 80 + rank);
    expected[DISCARDED + rank + round] = 0;
    madvise(memory + (DISCARDED + rank + round++) * PAGE, PAGE, MADV_DONTNEED);
}

static void create(void) {
    memory = map(PAGES, RW, MAP_PRIVATE, -1, 0);
    for (int i = 0; i < PAGES; i++) set(i, i + 1);
    checkpoint();
    CHECK(pipe(replies) == 0);
    for (int rank = 0; rank < WORKERS; rank++) {
        set(0, 100 + rank);
        CHECK(pipe(commands[rank]) == 0);
        if (fork() > 0) continue;
        close(commands[rank][1]);
        for (char it; read(commands[rank][0], &it, 1) == 1; write(replies[1], &it, 1))
            check_and_change(rank);
        _exit(0);
    }
    signal(SIGCHLD, _exit);
    checkpoint();
    verify();
}

static void verify(void) {
    for (int rank = 0; rank < WORKERS; rank++)
        CHECK(write(commands[rank][1], "x", 1) == 1 && read(replies[0], &(char){0}, 1) == 1);
    check_and_change(WORKERS);
}
