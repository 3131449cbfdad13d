/* /proc/PID/stat keeps the times of a process, even if it was created after a restore. */
#include "resource.h"

static int ids[4], count, kept;
static long times[4];

static int open_stat(int id) {
    char path[40];
    sprintf(path, "/proc/%d/stat", id);
    return open(path, O_RDONLY);
}

/* Reads `step` bytes at a time, and returns the field at `index`. */
static long field(int file, int step, int index) {
    char line[2000] = "", *at = line;
    for (int length; (length = read(file, at, step)) > 0;) at += length;
    CHECK(at > line && strchr(line, '\n') == at - 1 && close(file) == 0);
    for (at = line; index > 0; index--) at = strchr(at, ' ') + 1;
    return atol(at);
}

static long start_time(int file) { return field(file, 1000, 21); }

static long user_time(void) { return field(open_stat(ids[0]), 1000, 13); }

static void *read_later(void *file) {
    while (*(volatile int *)file < 0) usleep(1000);
    for (int i = 0; i < 1000; i++) getppid();
    CHECK(field(*(int *)file, 1, 21) == times[0]);
    return NULL;
}

static void add(int id) {
    if (id == 0) prctl(PR_SET_PDEATHSIG, SIGUSR1), pause();
    ids[count] = id, times[count] = start_time(open_stat(id));
    count++;
    /* A restored process must start in a later clock tick. */
    usleep(20000);
}

static void create(void) {
    add(getpid()), add(fork()), kept = open_stat(ids[0]);
    while (user_time() < 10)
        for (volatile int i = 0; i < 1000000; i++) {}
}

static void verify(void) {
    CHECK(start_time(kept) == times[0] && user_time() >= 10);
    int file = -1;
    pthread_t reader = start_thread(read_later, &file);
    usleep(10000);
    file = open_stat(ids[0]);
    pthread_join(reader, NULL);
    for (int i = 0; i < count; i++) CHECK(start_time(open_stat(ids[i])) == times[i]);
    if (count == 2) add(fork()), kept = open_stat(ids[0]);
}
