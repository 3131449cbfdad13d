/* The three kinds of file lock and a read lease are restored, and a write lease is refused. */
#include "resource.h"
#include <sys/file.h>

static int owner, other, leased;
static const struct flock ranges[] = {{F_WRLCK, SEEK_SET, 10, 5}, {F_RDLCK, SEEK_SET, 100, 0}};

static void create(void) {
    CHECK(fcntl(other = open("file", O_CREAT, 0600), F_SETLEASE, F_WRLCK) == 0);
    expect_refusal("lease");
    CHECK(fcntl(other, F_SETLEASE, F_UNLCK) == 0);
    CHECK(fcntl(leased = open("leased", O_CREAT, 0600), F_SETLEASE, F_RDLCK) == 0);
    CHECK(flock(owner = open("file", O_RDWR), LOCK_EX) == 0);
    CHECK(fcntl(owner, F_SETLK, &ranges[0]) == 0 && fcntl(owner, F_OFD_SETLK, &ranges[1]) == 0);
}

static void verify(void) {
    CHECK(fcntl(leased, F_GETLEASE) == F_RDLCK && fcntl(leased, F_GETOWN) == getpid());
    CHECK(flock(other, LOCK_SH | LOCK_NB) == -1);
    for (int i = 0; i < 2; i++) {
        struct flock found = {F_WRLCK, SEEK_SET, ranges[i].l_start, 1};
        CHECK(fcntl(other, F_OFD_GETLK, &found) == 0 && found.l_pid == (i ? -1 : getpid()));
        CHECK(found.l_type == ranges[i].l_type && found.l_len == ranges[i].l_len);
    }
}
