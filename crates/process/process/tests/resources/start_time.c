/* /proc/PID/stat keeps the start time of a process, even if it was created after a restore. */
#include "resource.h"

static int ids[4], count, kept;
static long times[4];

static int open_stat(int id) {
    char path[40];
    sprintf(path, "/proc/%d/stat", id);
    return open(path, O_RDONLY);
}

static long start_time(int file) {
    char line[1000] = "", *field = line;
    int length = read(file, line, sizeof line);
    CHECK(length > 0 && line[length - 1] == '\n' && close(file) == 0);
    for (int i = 0; i < 21; i++) field = strchr(field, ' ') + 1;
    return atol(field);
}

static void add(int id) {
    if (id == 0) prctl(PR_SET_PDEATHSIG, SIGUSR1), pause();
    ids[count] = id, times[count] = start_time(open_stat(id));
    count++;
    /* A restored process must start in a later clock tick. */
    usleep(20000);
}

static void create(void) { add(getpid()), add(fork()), kept = open_stat(ids[0]); }

static void verify(void) {
    CHECK(start_time(kept) == times[0]);
    for (int i = 0; i < 1000; i++) getppid();
    for (int i = 0; i < count; i++) CHECK(start_time(open_stat(ids[i])) == times[i]);
    if (count == 2) add(fork()), kept = open_stat(ids[0]);
}
