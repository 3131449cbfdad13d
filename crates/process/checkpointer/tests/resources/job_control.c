/* A session with a controlling terminal, a foreground group, and a member without the terminal. */
#include "resource.h"
#include <sys/ioctl.h>
#include <termios.h>

static int master, leader, replies[2];

/* Reports whether the process has a controlling terminal, at first and after each SIGINT. */
static void serve(void) {
    sigset_t set = {0};
    sigaddset(&set, SIGINT), sigprocmask(SIG_BLOCK, &set, NULL);
    for (int i = 0; i < 3; i++) {
        CHECK(i == 0 || sigwaitinfo(&set, NULL) == SIGINT);
        CHECK(write(replies[1], &(char){open("/dev/tty", O_RDWR) >= 0}, 1) == 1);
    }
    _exit(0);
}

static void expect_replies(void) {
    char one, other;
    CHECK(read(*replies, &one, 1) == 1 && read(*replies, &other, 1) == 1 && one != other);
}

static void create(void) {
    CHECK(unlockpt(master = posix_openpt(O_RDWR)) == 0 && pipe(replies) == 0);
    if ((leader = fork()) != 0) return expect_replies();
    int slave = (setsid(), open(ptsname(master), O_RDWR));
    close(master), signal(SIGTTOU, SIG_IGN);
    /* The leader ends with a SIGHUP when the master is closed. */
    if (fork() != 0) pause();
    CHECK(setpgid(0, 0) == 0 && tcsetpgrp(slave, getpid()) == 0);
    CHECK(fork() != 0 || ioctl(slave, TIOCNOTTY) == 0);
    serve();
}

static void verify(void) {
    CHECK(tcgetsid(master) == leader && write(master, "\3", 1) == 1);
    expect_replies();
}
