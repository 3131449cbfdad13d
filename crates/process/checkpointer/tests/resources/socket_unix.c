/* Unix sockets keep their names, connections, queues and shutdown state. */
#include "socket.h"

enum { RELATIVE, DELETED, RENAMED, ABSTRACT, CLOSED_ABSTRACT, SERVICES };
static struct {
    struct address name;
    int listener, clients[2], accepted[2], waiting;
} services[SERVICES];
static int full[2], packets[2], closed[2], reset[2], receiver, named, unnamed, unconnected;
static long written;

static void create(void) {
    CHECK(mkdir("sub", 0700) == 0 && chdir("sub") == 0);
    const char *paths[] = {"../sub/relative", "deleted", "old"};
    for (int i = 0; i < SERVICES; i++) {
        struct address automatic = {.local = {AF_UNIX}, .length = 2};
        typeof(*services) *it = &services[i];
        it->listener = server(SOCK_STREAM, i < ABSTRACT ? local(paths[i]) : automatic);
        it->name = name_of(it->listener);
        for (int j = 0; j < 2; j++) {
            CHECK(put(it->clients[j] = client(SOCK_STREAM, it->name), "request"));
            if (i + j == 0) checkpoint();
            it->accepted[j] = accept(it->listener, NULL, NULL);
        }
        it->waiting = client(SOCK_STREAM, it->name);
    }
    close(services[CLOSED_ABSTRACT].listener);
    checkpoint();
    CHECK(!unlink("deleted") && !rename("old", "new") && !chmod("new", 0600) && !chdir(".."));

    socketpair(AF_UNIX, SOCK_STREAM, 0, full);
    fill(full[0], &written);
    shutdown(full[0], SHUT_WR);
    socketpair(AF_UNIX, SOCK_SEQPACKET, 0, packets);
    CHECK(put(packets[0], "") && put(packets[0], "a") && put(packets[0], "bc"));
    close(packets[0]);
    unconnected = socket(AF_UNIX, SOCK_SEQPACKET, 0);
    socketpair(AF_UNIX, SOCK_STREAM, 0, closed);
    CHECK(put(closed[0], "last") && close(closed[0]) == 0);
    socketpair(AF_UNIX, SOCK_STREAM, 0, reset);
    CHECK(put(reset[1], "unread") && close(reset[0]) == 0);

    struct address name = local("receiver");
    receiver = server(SOCK_DGRAM, name), unnamed = client(SOCK_DGRAM, name);
    CHECK(put(unnamed, "a") && put(unnamed, ""));
    checkpoint();
    expect_refusal("empty datagram");
    CHECK(got(receiver, "a") && got(receiver, ""));
    checkpoint();
    int gone = server(SOCK_DGRAM, local("gone"));
    named = server(SOCK_DGRAM, local("named"));
    sendto(named, "1", 1, 0, &name.any, name.length);
    sendto(gone, "2", 1, 0, &name.any, name.length);
    CHECK(put(unnamed, "3") && close(gone) == 0);
}

static void verify_once(void) {
    for (int i = 0; i < SERVICES; i++) {
        typeof(*services) *it = &services[i];
        for (int j = 0; j < 2; j++) {
            CHECK(same(name_of(it->accepted[j]), it->name) && got(it->accepted[j], "request"));
            CHECK(same(peer_of(it->clients[j]), it->name));
            CHECK(put(it->accepted[j], "reply") && got(it->clients[j], "reply"));
        }
        if (i == CLOSED_ABSTRACT) CHECK(read_fails(it->waiting, ECONNRESET));
        else CHECK(put(accept(it->listener, NULL, NULL), "late") && got(it->waiting, "late"));
    }
    struct stat status;
    CHECK(stat("sub/new", &status) == 0 && status.st_mode == (S_IFSOCK | 0600));
    CHECK(access("sub/deleted", F_OK) && access("sub/old", F_OK));
    client(SOCK_STREAM, local("sub/relative"));
    client(SOCK_STREAM, local("sub/new"));

    expect_pattern(full[1], written);
    CHECK(got(full[1], "") && !put(full[0], "x") && put(full[1], "back") && got(full[0], "back"));
    CHECK(option(full[0], SOL_SOCKET, SO_SNDBUF) == option(full[1], SOL_SOCKET, SO_SNDBUF));
    CHECK(option(full[1], SOL_SOCKET, SO_PEEK_OFF) == -1);
    CHECK(got(packets[1], "") && got(packets[1], "a") && got(packets[1], "bc"));
    CHECK(read_fails(unconnected, ENOTCONN));
    CHECK(got(closed[1], "last") && got(closed[1], "") && read_fails(reset[1], ECONNRESET));
    CHECK(got_from(receiver, "1", local("named")) && got_from(receiver, "2", local("gone")));
    CHECK(got(receiver, "3") && put(unnamed, "4") && got(receiver, "4"));
}
