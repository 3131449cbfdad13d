/* A TCP connection with a small receive buffer keeps segments that fit into it. Larger ones would
 * stall it. */
#include "socket.h"

enum { BUFFER_BYTES = 4096 };
static int sender, receiver;
static long written;

static void create(void) {
    int listener = server(SOCK_STREAM, inet("127.0.0.1", 0));
    set_option(listener, SOL_SOCKET, SO_RCVBUF, BUFFER_BYTES);
    sender = client(SOCK_STREAM, name_of(listener));
    set_option(sender, SOL_SOCKET, SO_SNDBUF, BUFFER_BYTES);
    receiver = accept(listener, NULL, NULL);
}

static void verify_once(void) {
    CHECK(option(sender, SOL_TCP, TCP_MAXSEG) <= BUFFER_BYTES);
    for (int round = 0; round < 10; round++) {
        written = 0;
        fill(sender, &written);
        expect_pattern(receiver, written);
    }
}
