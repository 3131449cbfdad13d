/* The contents, the capacity and the open ends of pipes. */
#include "resource.h"

static int ends[2], half_closed[2];

static void create(void) {
    CHECK(pipe2(ends, O_DIRECT) == 0);
    expect_refusal("packet mode");
    closefrom(3);
    CHECK(pipe2(ends, O_NONBLOCK) == 0 && fcntl(ends[0], F_SETPIPE_SZ, 1 << 18) > 0);
    CHECK(write(ends[1], "queued", 7) == 7);
    CHECK(pipe2(half_closed, O_NONBLOCK) == 0 && close(half_closed[1]) == 0);
    checkpoint();
}

static void verify(void) {
    char text[16];
    CHECK(read(ends[0], text, sizeof text) == 7 && strcmp(text, "queued") == 0);
    CHECK(fcntl(ends[1], F_GETPIPE_SZ) == 1 << 18 && write(ends[1], text, 7) == 7);
    CHECK(fcntl(ends[0], F_GETFL) == O_NONBLOCK);
    CHECK(read(half_closed[0], text, 1) == 0);
}
