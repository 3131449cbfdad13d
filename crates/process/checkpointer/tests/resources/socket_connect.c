/* A checkpoint interrupts `connect` after the handshake. The call still succeeds, also after a
 * restore, and also with a timeout, for which the kernel would not restart it. */
#include "socket.h"

enum { THREADS = 8, ROUNDS = 20 };
static volatile long connections[THREADS];

static void *connect_forever(void *argument) {
    long index = (long)argument;
    int listener = server(SOCK_STREAM, inet("127.0.0.1", 0));
    struct address name = name_of(listener);
    /* A reset leaves no port in TIME_WAIT. */
    struct linger reset = {.l_onoff = 1};
    struct timeval timeout = {.tv_sec = index % 2 * 1000};
    for (;; connections[index]++) {
        int own = socket(AF_INET, SOCK_STREAM, 0);
        CHECK(setsockopt(own, SOL_SOCKET, SO_LINGER, &reset, sizeof reset) == 0);
        CHECK(setsockopt(own, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout) == 0);
        CHECK(connect(own, &name.any, name.length) == 0);
        int accepted = accept(listener, NULL, NULL);
        CHECK(put(own, "hello") && got(accepted, "hello"));
        close(own), close(accepted);
    }
}

static void verify_once(void) {
    for (int index = 0; index < THREADS; index++)
        for (long end = connections[index] + ROUNDS; connections[index] < end;) usleep(1000);
}

static void create(void) {
    for (long index = 0; index < THREADS; index++) start_thread(connect_forever, (void *)index);
    verify_once();
}
