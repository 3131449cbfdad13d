/* A signalfd reports the pending signals in its mask, also through epoll. */
#include "resource.h"
#include <sys/epoll.h>
#include <sys/signalfd.h>

static int file, epoll;

static void create(void) {
    sigset_t set = {0};
    sigaddset(&set, SIGUSR2);
    file = signalfd(-1, &set, SFD_NONBLOCK), epoll = epoll_create1(0);
    CHECK(epoll_ctl(epoll, EPOLL_CTL_ADD, file, &(struct epoll_event){EPOLLIN}) == 0);
    sigaddset(&set, SIGUSR1);
    sigprocmask(SIG_BLOCK, &set, NULL);
    raise(SIGUSR1), raise(SIGUSR2);
}

static void verify(void) {
    struct signalfd_siginfo info[2];
    CHECK(epoll_wait(epoll, &(struct epoll_event){0}, 1, 0) == 1);
    CHECK(read(file, info, sizeof info) == sizeof *info && info->ssi_signo == SIGUSR2);
    CHECK(read(file, info, sizeof info) == -1 && raise(SIGUSR2) == 0);
}
