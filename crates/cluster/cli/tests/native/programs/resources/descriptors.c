/* Epoll entries with moved descriptors, signal-driven I/O, and a deleted working directory. */
#include "resource.h"
#include <sys/epoll.h>
#include <sys/eventfd.h>

static int epoll, events[3], ends[2];
static sigset_t signals;

static void create(void) {
    epoll = epoll_create1(0);
    /* Two entries have a number that is reused, and one has a number that remains closed. */
    for (int i = 0; i < 3; i++) {
        int number = dup2(events[i] = eventfd(0, EFD_SEMAPHORE), 30 + i / 2);
        struct epoll_event event = {EPOLLIN, {.u32 = i}};
        CHECK(epoll_ctl(epoll, EPOLL_CTL_ADD, number, &event) == 0 && close(number) == 0);
    }
    CHECK(pipe(ends) == 0 && dup3(ends[1], 30, O_CLOEXEC) == 30);
    sigaddset(&signals, SIGRTMIN);
    sigprocmask(SIG_BLOCK, &signals, NULL);
    CHECK(fcntl(ends[0], F_SETOWN, getpid()) == 0 && fcntl(ends[0], F_SETSIG, SIGRTMIN) == 0);
    CHECK(fcntl(ends[0], F_SETFL, O_ASYNC) == 0 && fcntl(ends[0], F_SETPIPE_SZ, 1 << 18) > 0);
    CHECK(mkdir("gone", 0700) == 0 && chdir("gone") == 0 && rmdir("../gone") == 0);
}

static void verify(void) {
    eventfd_t count;
    for (int i = 0; i < 3; i++) {
        struct epoll_event ready[3];
        CHECK(eventfd_write(events[i], 2) == 0);
        CHECK(epoll_wait(epoll, ready, 3, 0) == 1 && ready->data.u32 == i);
        for (int j = 0; j < 2; j++) CHECK(eventfd_read(events[i], &count) == 0 && count == 1);
    }
    CHECK(fcntl(30, F_GETFD) == FD_CLOEXEC && fcntl(31, F_GETFD) == -1);
    CHECK(fcntl(30, F_GETPIPE_SZ) == 1 << 18 && write(30, "x", 1) == 1);
    siginfo_t info;
    CHECK(sigtimedwait(&signals, &info, &(struct timespec){0}) > 0 && info.si_fd == ends[0]);
    CHECK(getcwd(NULL, 0) == NULL && creat("file", 0600) == -1);
}
