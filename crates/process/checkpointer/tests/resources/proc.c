/* Open files and a working directory in /proc, also of a reaped process. */
#include "resource.h"
#include <sys/wait.h>

static int name, namespace, reaped, offset;

static void create(void) {
    char text[40];
    int child = fork();
    if (child == 0) _exit(0);
    sprintf(text, "/proc/%d/status", child);
    CHECK(read(reaped = open(text, O_RDONLY), text, 5) == 5 && wait(NULL) == child);
    CHECK(chdir("/proc/thread-self") == 0);
    name = open("comm", O_RDONLY), namespace = open("ns/pid", O_RDONLY);
}

static void verify(void) {
    char byte;
    struct stat one, other;
    CHECK(read(name, &byte, 1) == 1 && byte == "program"[offset++]);
    CHECK(!fstat(namespace, &one) && !stat("ns/pid", &other) && one.st_ino == other.st_ino);
    CHECK(pread(reaped, &byte, 1, 0) == -1 && errno == ESRCH);
}
