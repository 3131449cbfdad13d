/* A socket is restored only if its peer is closed. */
#include "resource.h"
#include <sys/socket.h>

static int ends[2];

static void create(void) {
    CHECK(socketpair(AF_UNIX, SOCK_STREAM, 0, ends) == 0);
    expect_refusal("socket");
    close(ends[1]);
}

static void verify(void) {
    CHECK(recv(ends[0], &(char){0}, 1, MSG_DONTWAIT) == 0);
}
