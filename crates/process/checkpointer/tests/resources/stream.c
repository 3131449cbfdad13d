/* Duplicates of a standard stream, and a stream that was opened again. */
#include "resource.h"

static int copies[2];

static void create(void) {
    copies[0] = dup(1);
    copies[1] = open("/proc/self/fd/1", O_WRONLY);
}

static void verify(void) {
    struct stat stream, copy;
    CHECK(fstat(1, &stream) == 0);
    for (int i = 0; i < 2; i++) CHECK(fstat(copies[i], &copy) == 0 && copy.st_ino == stream.st_ino);
}
