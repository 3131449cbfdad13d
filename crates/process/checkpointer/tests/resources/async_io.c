/* Signal-driven I/O. */
#include "resource.h"

static int ends[2];
static sigset_t signals;

static void create(void) {
    sigaddset(&signals, SIGRTMIN);
    sigprocmask(SIG_BLOCK, &signals, NULL);
    CHECK(pipe(ends) == 0 && fcntl(ends[0], F_SETFL, O_ASYNC) == 0);
    CHECK(fcntl(ends[0], F_SETOWN, getpid()) == 0 && fcntl(ends[0], F_SETSIG, SIGRTMIN) == 0);
}

static void verify(void) {
    siginfo_t info;
    CHECK(write(ends[1], "x", 1) == 1);
    CHECK(sigtimedwait(&signals, &info, &(struct timespec){0}) > 0 && info.si_fd == ends[0]);
}
