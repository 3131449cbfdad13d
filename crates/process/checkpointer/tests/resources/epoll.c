/* Epoll entries whose descriptors have been closed or reused. */
#include "resource.h"
#include <sys/epoll.h>
#include <sys/eventfd.h>

static int epoll, events[4];

static void create(void) {
    CHECK(dup(epoll = epoll_create1(0)) >= 0);
    /* Number 30 is used twice and then reused, 31 remains closed, and 32 remains open. */
    for (int i = 0; i < 4; i++) {
        int number = dup2(events[i] = eventfd(0, 0), (int[]){30, 30, 31, 32}[i]);
        struct epoll_event event = {EPOLLIN, {.u64 = 1UL << 20 * i}};
        CHECK(epoll_ctl(epoll, EPOLL_CTL_ADD, number, &event) == 0);
    }
    CHECK(close(31) == 0 && dup3(0, 30, O_CLOEXEC) == 30);
}

static void verify(void) {
    for (int i = 0; i < 4; i++) {
        struct epoll_event ready[4];
        CHECK(eventfd_write(events[i], 1) == 0);
        CHECK(epoll_wait(epoll, ready, 4, 0) == 1 && ready->data.u64 == 1UL << 20 * i);
        CHECK(eventfd_read(events[i], &(eventfd_t){0}) == 0);
    }
    CHECK(fcntl(30, F_GETFD) == FD_CLOEXEC && fcntl(30, F_GETPIPE_SZ) > 0);
    CHECK(fcntl(31, F_GETFD) == -1);
}
