/* A deleted file with two open file descriptions. */
#include "resource.h"

static int writer, reader;
static char count = 1;

static void create(void) {
    writer = open("file", O_CREAT | O_WRONLY, 0600), reader = open("file", O_RDONLY);
    CHECK(unlink("file") == 0 && fchmod(writer, 0400) == 0 && pwrite(writer, "x", 1, PAGE) == 1);
    checkpoint();
    CHECK(pwrite(writer, &count, 1, PAGE) == 1);
}

static void verify(void) {
    char byte;
    struct stat status;
    CHECK(pread(reader, &byte, 1, PAGE) == 1 && byte == count++);
    CHECK(pwrite(writer, &count, 1, PAGE) == 1 && fstat(reader, &status) == 0);
    CHECK(status.st_size == PAGE + 1 && status.st_mode == (S_IFREG | 0400));
}
