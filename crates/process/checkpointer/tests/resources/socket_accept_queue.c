/* Connections that have not been accepted keep their data, their addresses and their order, in the
 * running program and after a restore. */
#include "socket.h"

enum { TCP, DEFERRED, PATH, ABSTRACT, SERVICES };
enum { CLOSED, SILENT, TALKING, CLIENTS };
static struct service {
    int listener, clients[CLIENTS];
    struct address names[CLIENTS];
} services[SERVICES];

static int is_silent(struct service *it, int index) {
    return index == SILENT && it != &services[DEFERRED];
}

/* Fills the queue completely. The checkpoint precedes the last client. */
static void connect_clients(struct service *it) {
    for (int i = 0; i < CLIENTS; i++) {
        if (i == TALKING) checkpoint();
        it->clients[i] = client(SOCK_STREAM, name_of(it->listener));
        it->names[i] = name_of(it->clients[i]);
        if (!is_silent(it, i)) CHECK(put(it->clients[i], i == CLOSED ? "last" : "request"));
        if (i == CLOSED) close(it->clients[i]);
    }
}

static void accept_clients(struct service *it) {
    for (int i = 0; i < CLIENTS; i++) {
        CHECK(poll(&(struct pollfd){it->listener, POLLIN}, 1, -1) == 1);
        int lowest = dup(0), flags = i == TALKING ? SOCK_CLOEXEC | SOCK_NONBLOCK : 0;
        close(lowest);
        struct address peer = {.length = sizeof peer.local};
        int accepted = accept4(it->listener, &peer.any, &peer.length, flags);
        CHECK(accepted == lowest && same(peer, peer_of(accepted)));
        CHECK(i == CLOSED || same(peer, it->names[i]));
        CHECK(fcntl(accepted, F_GETFD) == !!flags);
        CHECK(!(fcntl(accepted, F_GETFL) & O_NONBLOCK) == !flags);
        if (i == CLOSED) {
            CHECK(got(accepted, "last") && got(accepted, ""));
        } else {
            CHECK(is_silent(it, i) ? read_fails(accepted, EAGAIN) : got(accepted, "request"));
            CHECK(put(accepted, "reply") && got(it->clients[i], "reply"));
        }
        close(accepted);
        if (i != CLOSED) CHECK(got(it->clients[i], "") && close(it->clients[i]) == 0);
    }
    CHECK(poll(&(struct pollfd){it->listener, POLLIN}, 1, 0) == 0);
}

/* A listener that is closed ends the connections in its queue. */
static void close_listener(struct address name) {
    int listener = server(SOCK_STREAM, name), waiting = client(SOCK_STREAM, name_of(listener));
    CHECK(put(waiting, "request"));
    checkpoint();
    close(listener);
    CHECK(poll(&(struct pollfd){waiting, POLLIN}, 1, -1) == 1);
    CHECK(read_fails(waiting, ECONNRESET) && close(waiting) == 0);
}

/* No placeholder can reach a listener whose file is deleted. */
static void delete_listener(void) {
    int listener = server(SOCK_STREAM, local("deleted"));
    int waiting = client(SOCK_STREAM, local("deleted"));
    CHECK(unlink("deleted") == 0);
    expect_refusal("whose file is deleted");
    CHECK(put(waiting, "request") && got(accept(listener, NULL, NULL), "request"));
}

static void create(void) {
    struct address tcp = inet("127.0.0.1", 0), automatic = {.local = {AF_UNIX}, .length = 2};
    close_listener(tcp), close_listener(automatic), delete_listener();
    struct address names[] = {tcp, tcp, local("listener"), automatic};
    for (int i = 0; i < SERVICES; i++) {
        struct service *it = &services[i];
        CHECK(listen(it->listener = server(SOCK_STREAM, names[i]), CLIENTS - 1) == 0);
        if (i == DEFERRED) set_option(it->listener, SOL_TCP, TCP_DEFER_ACCEPT, 60);
        connect_clients(it);
        checkpoint();
        accept_clients(it);
        connect_clients(it);
    }
}

static void verify_once(void) {
    for (int i = 0; i < SERVICES; i++) accept_clients(&services[i]);
}
