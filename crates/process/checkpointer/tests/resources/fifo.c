/* Named and deleted FIFOs, with both ends or only one. */
#include "resource.h"
#include <poll.h>

static int reader, writer, waiting, finished, broken;

static int make(const char *name, int flags) {
    CHECK(mkfifo(name, 0640) == 0);
    return open(name, flags);
}

static int events(int file) {
    struct pollfd it = {file, POLLIN};
    return poll(&it, 1, 0), it.revents;
}

static void create(void) {
    int both = make("named", O_RDWR);
    writer = open("named", O_WRONLY), reader = open("named", O_RDONLY);
    CHECK(write(writer, "a", 1) == 1 && close(both) == 0);
    both = make("deleted", O_RDWR), finished = open("deleted", O_RDONLY);
    CHECK(write(both, "xxx", 3) == 3 && close(both) == 0 && unlink("deleted") == 0);
    both = make("broken", O_RDWR), broken = open("broken", O_WRONLY);
    CHECK(write(both, "yy", 2) == 2 && close(both) == 0);
    waiting = make("waiting", O_RDONLY | O_NONBLOCK);
    checkpoint();
}

static void verify(void) {
    char text[8];
    struct stat status;
    CHECK(read(reader, text, 8) == 1 && *text == 'a' && events(reader) == 0);
    CHECK(!(fcntl(reader, F_GETFL) & O_NONBLOCK) && write(open("named", O_WRONLY), "a", 1) == 1);
    CHECK(events(waiting) == 0 && events(broken) == POLLERR);
    CHECK(events(finished) == (POLLIN | POLLHUP) && read(finished, text, 1) == 1 && *text == 'x');
    CHECK(fstat(finished, &status) == 0 && status.st_mode == (S_IFIFO | 0640));
    int late = open("broken", O_RDONLY);
    CHECK(read(late, text, 1) == 1 && *text == 'y' && close(late) == 0);
}
