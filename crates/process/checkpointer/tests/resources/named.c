/* A directory, a device, and a renamed and mapped file whose name is not UTF-8. */
#include "resource.h"

static int file, directory, zero;
static char *view;

static void create(void) {
    file = open("old", O_CREAT | O_RDWR, 0600);
    CHECK(write(file, "x", 1) == 1 && rename("old", "\xff ") == 0);
    view = map(1, PROT_READ, MAP_SHARED, file, 0);
    directory = open(".", O_PATH), zero = open("/dev/zero", O_RDONLY);
}

static void verify(void) {
    char byte;
    CHECK(pread(file, &byte, 1, 0) == 1 && byte++ == *view);
    CHECK(pwrite(openat(directory, "\xff ", O_WRONLY), &byte, 1, 0) == 1 && *view == byte);
    CHECK(read(zero, &byte, 1) == 1 && byte == 0);
}
