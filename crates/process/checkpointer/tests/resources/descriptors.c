/* Duplicates share their offset and status flags, but not their close-on-exec flag. */
#include "resource.h"

static int first, second, offset = 5;

static void create(void) {
    CHECK(open("/proc/self/fdinfo/0", O_RDONLY) >= 0);
    expect_refusal("fdinfo/0 open");
    closefrom(3);
    first = open("file", O_CREAT | O_RDWR | O_APPEND, 0600), second = open("file", O_RDONLY);
    CHECK(dup3(first, 40, O_CLOEXEC) == 40);
    lseek(first, offset, SEEK_SET), lseek(second, offset, SEEK_SET);
}

static void verify(void) {
    CHECK(lseek(first, 1, SEEK_CUR) == ++offset && lseek(40, 0, SEEK_CUR) == offset);
    CHECK(lseek(second, 1, SEEK_CUR) == offset);
    CHECK(fcntl(first, F_GETFD) == 0 && fcntl(40, F_GETFD) == FD_CLOEXEC);
    CHECK(fcntl(40, F_GETFL) & O_APPEND && !(fcntl(second, F_GETFL) & O_APPEND));
    for (int i = second + 1; i < 40; i++) CHECK(fcntl(i, F_GETFD) == -1);
}
