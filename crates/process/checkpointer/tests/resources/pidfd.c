/* Descriptors of a running process and of a reaped one. */
#include "resource.h"
#include <poll.h>
#include <sys/ioctl.h>
#include <sys/wait.h>

static int own, reaped[2], status;

/* Returns zero before Linux 6.15. */
static int exit_status(int file) {
    int info[16] = {8};
    return ioctl(file, _IOWR(0xff, 11, info), info), info[15];
}

static void create(void) {
    int child = fork();
    if (child == 0) _exit(7);
    own = syscall(SYS_pidfd_open, getpid(), 0);
    for (int i = 0; i < 2; i++) reaped[i] = syscall(SYS_pidfd_open, child, 0);
    CHECK(wait(NULL) == child);
    status = exit_status(*reaped);
}

static void verify(void) {
    struct stat one, other;
    CHECK(syscall(SYS_pidfd_getfd, own, reaped[1], 0) >= 0);
    CHECK(syscall(SYS_pidfd_send_signal, *reaped, 0, NULL, 0) == -1 && errno == ESRCH);
    CHECK(poll(&(struct pollfd){*reaped, POLLIN}, 1, 0) == 1 && exit_status(reaped[1]) == status);
    CHECK(!fstat(reaped[0], &one) && !fstat(reaped[1], &other) && one.st_ino == other.st_ino);
}
