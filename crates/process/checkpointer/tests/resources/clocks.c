/* No clock runs backwards, whether it is read through the vDSO or with a system call. */
#include "resource.h"
#include <time.h>

static const clockid_t clocks[] = {CLOCK_MONOTONIC, CLOCK_BOOTTIME, CLOCK_PROCESS_CPUTIME_ID,
                                   CLOCK_THREAD_CPUTIME_ID};
static long latest[4];

static void create(void) {
    /* Use more CPU time than a restore does. */
    while (latest[3] < 30000000) verify();
}

static void verify(void) {
    for (int i = 0; i < 4; i++) {
        struct timespec time;
        CHECK(clock_gettime(clocks[i], &time) == 0);
        long now = time.tv_sec * 1000000000 + time.tv_nsec;
        CHECK(now >= latest[i]);
        latest[i] = now;
    }
}
