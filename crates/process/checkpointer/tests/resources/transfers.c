/* Neither a pause nor a restore cuts a blocking write short. */
#include "resource.h"
#include <sys/uio.h>
#include <sys/wait.h>

enum { PART = 200000, PARTS = 3 };
static char data[PARTS * PART];
static int pipes[2][2], done;

/* An ignored signal interrupts a write so often that its call site is patched in the middle. */
static void interrupt_often(void) {
    int ends[2], status, sink = open("/dev/null", O_WRONLY);
    CHECK(pipe(ends) == 0);
    pid_t child = fork();
    if (child == 0) {
        /* Only the first patch of a process makes system calls in it. */
        for (int i = 0; i < 100; i++) CHECK(pwrite(sink, data, 1, 0) == 1);
        _exit(write(ends[1], data, sizeof data) != sizeof data);
    }
    close(ends[1]), close(sink);
    char part[PAGE];
    for (int at = 0, count; at < (int)sizeof data; at += count) {
        CHECK((count = read(ends[0], part, sizeof part)) > 0 && !memcmp(part, data + at, count));
        kill(child, SIGWINCH), usleep(1000);
    }
    CHECK(close(ends[0]) == 0 && wait(&status) == child && status == 0);
}

static void create(void) {
    for (size_t i = 0; i < sizeof data; i++) data[i] = i % 251;
    interrupt_often();
    struct iovec halves[] = {{data, sizeof data / 2}, {data + sizeof data / 2, sizeof data / 2}};
    CHECK(pipe(pipes[0]) == 0 && pipe(pipes[1]) == 0);
    if (fork() == 0) _exit(write(pipes[0][1], data, sizeof data) != sizeof data);
    if (fork() == 0) _exit(writev(pipes[1][1], halves, 2) != sizeof data);
    close(pipes[0][1]), close(pipes[1][1]);
    verify();
    checkpoint();
}

static void verify(void) {
    static char part[PART];
    for (int i = 0; i < 2; i++) {
        for (int at = 0, count; at < PART; at += count)
            CHECK((count = read(pipes[i][0], part + at, PART - at)) > 0);
        CHECK(!memcmp(part, data + done * PART, PART));
    }
    if (++done == PARTS)
        for (int status; wait(&status) > 0;) CHECK(status == 0);
}
