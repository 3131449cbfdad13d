/* Threads that hardly leave the vDSO can be paused, and keep their signal masks and actions. */
#include "resource.h"
#include <time.h>

static void on_trap(int signal) { CHECK(!signal); }

static void *spin(void *clock) {
    struct timespec time;
    for (;;) CHECK(clock_gettime((long)clock, &time) == 0);
}

static void create(void) {
    sigset_t all;
    signal(SIGTRAP, on_trap), sigfillset(&all), sigprocmask(SIG_BLOCK, &all, NULL);
    start_thread(spin, (void *)CLOCK_MONOTONIC);
    start_thread(spin, (void *)CLOCK_PROCESS_CPUTIME_ID);
}

static void verify(void) {
    static int round;
    if (round++ == 1) kill(getpid(), SIGUSR1);
    usleep(10000), checkpoint();
    CHECK(signal(SIGTRAP, on_trap) == on_trap);
}
