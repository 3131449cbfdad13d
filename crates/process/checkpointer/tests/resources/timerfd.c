/* Relative, absolute, expired and disarmed timers. */
#include "resource.h"
#include <sys/timerfd.h>

static int relative, absolute, periodic, expired[2], disarmed, restores;
static long start, counted;

static long nanoseconds(struct timespec it) { return it.tv_sec * 1000000000 + it.tv_nsec; }

static long now(void) {
    struct timespec it;
    return clock_gettime(CLOCK_MONOTONIC, &it), nanoseconds(it);
}

static int make(int flags, long value, long interval) {
    int timer = timerfd_create(CLOCK_MONOTONIC, 0);
    struct itimerspec it = {{0, interval}, {value / 1000000000, value % 1000000000}};
    CHECK(timerfd_settime(timer, flags, &it, NULL) == 0);
    return timer;
}

static long remaining(int timer) {
    struct itimerspec it;
    CHECK(timerfd_gettime(timer, &it) == 0);
    return nanoseconds(it.it_value);
}

static void create(void) {
    start = now();
    relative = make(0, 1000e9, 0), disarmed = make(0, 0, 5);
    absolute = make(TFD_TIMER_ABSTIME, start + 1000e9, 0);
    periodic = make(TFD_TIMER_ABSTIME, start - 1e9, 1e6);
    for (int i = 0; i < 2; i++) expired[i] = make(i ? TFD_TIMER_ABSTIME : 0, 1, 0);
    checkpoint();
}

static void verify(void) {
    long ticks, before = now() - start, left = remaining(absolute);
    CHECK(remaining(relative) > 800e9 && remaining(relative) < 1000e9 && remaining(disarmed) == 0);
    CHECK(before + left < 1000.1e9 && now() - start + left > 999.9e9);
    CHECK(read(periodic, &ticks, 8) == 8);
    CHECK((counted += ticks) > 900 + before / 1e6 && counted < 1100 + (now() - start) / 1e6);
    CHECK(read(expired[restores++], &ticks, 8) == 8 && ticks == 1);
}
