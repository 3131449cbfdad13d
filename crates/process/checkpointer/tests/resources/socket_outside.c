/* Connections to the test harness's services, which are not part of the job, are reset. */
#include "socket.h"

static int streams[2], logger;

static void create(void) {
    if (!has_companion()) exit(0);
    uint16_t port;
    CHECK(read(open("../port", O_RDONLY), &port, 2) == 2);
    streams[0] = client(SOCK_STREAM, local("../service"));
    streams[1] = client(SOCK_STREAM, inet("127.0.0.1", htons(port)));
    logger = client(SOCK_DGRAM, local("../log"));
    checkpoint();
    for (int i = 0; i < 2; i++) CHECK(put(streams[i], "request") && read_fails(streams[i], EAGAIN));
}

static void verify_once(void) {
    for (int i = 0; i < 2; i++) CHECK(read_fails(streams[i], ECONNRESET) && !put(streams[i], "x"));
    CHECK(put(logger, "connected again"));
}
