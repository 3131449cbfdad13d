/* Helpers for the tests of sockets. */
#include "resource.h"
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>

struct address {
    union {
        struct sockaddr any;
        struct sockaddr_un local;
        struct sockaddr_in v4;
        struct sockaddr_in6 v6;
    };
    socklen_t length;
};

/* A leading "@" stands for the abstract namespace. */
static struct address local(const char *path) {
    struct address it = {.local = {AF_UNIX}, .length = 2 + strlen(path) + (*path != '@')};
    strcpy(it.local.sun_path, path);
    if (*path == '@') it.local.sun_path[0] = 0;
    return it;
}

/* The port is in network byte order. */
static struct address inet(const char *ip, int port) {
    struct address it = {.v6 = {AF_INET6, port}, .length = sizeof it.v6};
    if (inet_pton(AF_INET6, ip, &it.v6.sin6_addr)) return it;
    return (struct address){.v4 = {AF_INET, port, {inet_addr(ip)}}, .length = sizeof it.v4};
}

static struct address name_of(int socket) {
    struct address it = {.length = sizeof it.local};
    CHECK(getsockname(socket, &it.any, &it.length) == 0);
    return it;
}

static struct address peer_of(int socket) {
    struct address it = {.length = sizeof it.local};
    CHECK(getpeername(socket, &it.any, &it.length) == 0);
    return it;
}

static int same(struct address a, struct address b) {
    return a.length == b.length && memcmp(&a, &b, a.length) == 0;
}

/* Creates a bound socket, which listens if its type has connections. */
static int server(int type, struct address name) {
    int it = socket(name.any.sa_family, type, 0);
    CHECK(bind(it, &name.any, name.length) == 0 && (type == SOCK_DGRAM || listen(it, 7) == 0));
    return it;
}

/* A TCP client is bound first. `connect` could choose a port that other connections of the host use
 * too, which a restore cannot bind. */
static int client(int type, struct address peer) {
    int it = socket(peer.any.sa_family, type, 0);
    struct address any = {.v6 = {peer.any.sa_family}, .length = peer.length};
    if (type == SOCK_STREAM && peer.any.sa_family != AF_UNIX)
        CHECK(bind(it, &any.any, any.length) == 0);
    CHECK(connect(it, &peer.any, peer.length) == 0);
    return it;
}

static int put(int socket, const char *text) {
    return send(socket, text, strlen(text), MSG_NOSIGNAL) == strlen(text);
}

static int got(int socket, const char *text) {
    char buffer[100] = "";
    return read(socket, buffer, 99) == strlen(text) && strcmp(buffer, text) == 0;
}

static int got_from(int socket, const char *text, struct address expected) {
    struct address sender = {.length = sizeof sender.local};
    recvfrom(socket, NULL, 0, MSG_PEEK, &sender.any, &sender.length);
    return same(sender, expected) && got(socket, text);
}

static int read_fails(int socket, int error) {
    return recv(socket, &(char){0}, 1, MSG_DONTWAIT) == -1 && errno == error;
}

static int option(int socket, int level, int name) {
    int value;
    CHECK(getsockopt(socket, level, name, &value, &(socklen_t){sizeof value}) == 0);
    return value;
}

static void set_option(int socket, int level, int name, int value) {
    CHECK(setsockopt(socket, level, name, &value, sizeof value) == 0);
}

/* Writes a pattern that continues at `*position` until the socket is full. */
static void fill(int socket, long *position) {
    static char pattern[251 * 40];
    for (int i = 0; i < sizeof pattern; i++) pattern[i] = i % 251;
    for (long count; (count = send(socket, pattern + *position % 251, 9000, MSG_DONTWAIT)) > 0;)
        *position += count;
    CHECK(errno == EAGAIN);
}

static void expect_pattern(int socket, long length) {
    static unsigned char buffer[1 << 16];
    for (long position = 0, count; position < length;) {
        CHECK((count = read(socket, buffer, sizeof buffer)) > 0 && position + count <= length);
        for (int i = 0; i < count; i++) CHECK(buffer[i] == position++ % 251);
    }
}

/* Reading a queue destroys it, so the checks run after the second restore. */
static void verify_once(void);
static void verify(void) {
    static int restores;
    checkpoint();
    if (++restores == 2) verify_once();
}
