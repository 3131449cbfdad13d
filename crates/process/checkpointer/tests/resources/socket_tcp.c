/* TCP connections within the job keep their addresses and data, even if all buffers are full. The
 * listener lacks SO_REUSEADDR, so the connections of the killed program block its port. */
#include "socket.h"

enum { FULL, SMALL, SHUT_DOWN, CLOSED, IDLE, CORKED, TIME_WAIT, RESET, COUNT };
static int listener, clients[COUNT], accepted[COUNT], waiting, unconnected;
static struct address name, client_name;
static long written[COUNT], answered;

static void create(void) {
    struct address v6 = inet("::1", 0);
    int has_v6 = bind(socket(AF_INET6, SOCK_STREAM, 0), &v6.any, v6.length) == 0;
    listener = server(SOCK_STREAM, inet(has_v6 ? "::" : "0.0.0.0", 0));
    name = inet("127.0.0.1", v6.v6.sin6_port = name_of(listener).v4.sin_port);
    for (int i = 0; i < COUNT; i++) {
        clients[i] = client(SOCK_STREAM, has_v6 && i % 2 ? v6 : name);
        if (i == RESET) CHECK(put(clients[i], "unread")), checkpoint();
        accepted[i] = accept(listener, NULL, NULL);
    }
    close(accepted[RESET]), close(accepted[TIME_WAIT]), close(clients[TIME_WAIT]);
    for (int i = SMALL; i <= CLOSED; i++) set_option(clients[i], SOL_SOCKET, SO_SNDBUF, 100000);
    set_option(accepted[SMALL], SOL_SOCKET, SO_RCVBUF, 100000);
    set_option(clients[CORKED], SOL_TCP, TCP_CORK, 1);
    CHECK(put(clients[CORKED], "corked"));
    /* A writer that outpaces its reader takes all the room that a checkpoint leaves. */
    for (int round = 0; round < 10; round++) {
        for (int i = 0; i <= CLOSED; i++) fill(clients[i], &written[i]);
        fill(accepted[FULL], &answered);
        checkpoint();
    }
    shutdown(clients[SHUT_DOWN], SHUT_WR), close(clients[CLOSED]);
    client_name = name_of(clients[IDLE]);
    waiting = client(SOCK_STREAM, name);
    unconnected = socket(AF_INET, SOCK_STREAM, 0);
}

static void verify_once(void) {
    for (int i = 0; i <= CLOSED; i++) expect_pattern(accepted[i], written[i]);
    expect_pattern(clients[FULL], answered);
    CHECK(read_fails(accepted[FULL], EAGAIN) && read_fails(clients[RESET], ECONNRESET));
    CHECK(got(accepted[CLOSED], "") && got(accepted[SHUT_DOWN], ""));
    CHECK(put(accepted[SHUT_DOWN], "back") && got(clients[SHUT_DOWN], "back"));
    CHECK(got(accepted[CORKED], "corked") && option(clients[CORKED], SOL_TCP, TCP_CORK));
    CHECK(same(name_of(clients[IDLE]), client_name) && same(peer_of(clients[IDLE]), name));
    CHECK(!option(listener, SOL_SOCKET, SO_REUSEADDR));
    CHECK(!option(clients[FULL], SOL_TCP, TCP_NODELAY));
    CHECK(put(accept(listener, NULL, NULL), "late") && got(waiting, "late"));
    CHECK(connect(unconnected, &name.any, name.length) == 0);
}
