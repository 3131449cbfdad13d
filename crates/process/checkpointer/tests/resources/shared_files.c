/* Pipes, an epoll instance, locks and a signal's recipient that two processes share. */
#include "resource.h"
#include <poll.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/file.h>
#include <sys/wait.h>

static int down[2], up[2], epoll, locked, child, handle, restores;

static void serve(void) {
    sigset_t set = {0};
    sigaddset(&set, SIGIO), sigprocmask(SIG_BLOCK, &set, NULL);
    int own = eventfd(1, 0);
    CHECK(epoll_ctl(epoll, EPOLL_CTL_ADD, own, &(struct epoll_event){EPOLLIN}) == 0);
    CHECK(lockf(locked, F_LOCK, 0) == 0 && close(down[1]) == 0 && write(up[1], "", 1) == 1);
    for (char byte; read(down[0], &byte, 1) == 1;)
        CHECK(sigwaitinfo(&set, NULL) == SIGIO && write(up[1], "", 1) == 1);
    _exit(0);
}

static void create(void) {
    CHECK(pipe(down) == 0 && pipe(up) == 0 && flock(locked = creat("file", 0600), LOCK_EX) == 0);
    epoll = epoll_create1(0);
    if ((child = fork()) == 0) serve();
    CHECK(fcntl(down[0], F_SETOWN, child) == 0 && fcntl(down[0], F_SETFL, O_ASYNC) == 0);
    CHECK(close(down[0]) == 0 && close(up[1]) == 0 && read(up[0], &(char){0}, 1) == 1);
    handle = syscall(SYS_pidfd_open, child, 0);
}

static void verify(void) {
    struct flock found = {F_WRLCK};
    struct pollfd ends[] = {{up[0], POLLIN}, {handle, POLLIN}};
    CHECK(fcntl(locked, F_GETLK, &found) == 0 && found.l_pid == child && poll(ends, 2, 0) == 0);
    CHECK(flock(open("file", O_RDONLY), LOCK_SH | LOCK_NB) == -1);
    CHECK(epoll_wait(epoll, (struct epoll_event[2]){0}, 2, 0) == 1);
    CHECK(write(down[1], "", 1) == 1 && read(up[0], &(char){0}, 1) == 1);
    if (++restores < 2) return;
    CHECK(close(down[1]) == 0 && wait(NULL) == child);
    CHECK(poll(ends, 2, 0) == 2 && ends->revents == POLLHUP);
}
