/* Descriptors and credentials in flight arrive with the same bytes as without a restore. */
#include "socket.h"

static int ends[2], credited[2], nested[2], kept;
static struct {
    struct cmsghdr header;
    int values[4];
} control;
static char byte;
static struct iovec data = {&byte, 1};

static void send_file(int socket, int file) {
    control = (typeof(control)){{CMSG_LEN(sizeof file), SOL_SOCKET, SCM_RIGHTS}, {file}};
    struct msghdr message = {.msg_iov = &data, .msg_iovlen = 1, .msg_control = &control};
    message.msg_controllen = CMSG_SPACE(sizeof file);
    CHECK(sendmsg(socket, &message, 0) == 1 && close(file) == 0);
}

/* Reads one byte. Returns the first integer of its control message, or -1. */
static int receive(int socket) {
    struct msghdr message = {.msg_iov = &data, .msg_iovlen = 1, .msg_control = &control};
    message.msg_controllen = sizeof control;
    CHECK(recvmsg(socket, &message, MSG_DONTWAIT) == 1);
    return message.msg_controllen ? control.values[0] : -1;
}

static void create(void) {
    int pipes[2], memory = memfd_create("in flight", 0);
    CHECK(pipe(pipes) == 0 && write(pipes[1], "pipe", 4) == 4 && pwrite(memory, "file", 4, 0) == 4);
    socketpair(AF_UNIX, SOCK_STREAM, 0, ends);
    socketpair(AF_UNIX, SOCK_DGRAM, 0, nested);
    send_file(nested[0], pipes[0]);
    send_file(nested[0], pipes[1]);
    CHECK(put(ends[0], "abc"));
    send_file(ends[0], nested[1]);
    send_file(ends[0], memory);
    send_file(ends[0], dup(kept = creat("kept", 0600)));

    socketpair(AF_UNIX, SOCK_SEQPACKET, 0, credited);
    set_option(credited[1], SOL_SOCKET, SO_PASSCRED, 1);
    CHECK(put(credited[0], "x"));
}

static void verify_once(void) {
    for (int i = 0; i < 3; i++) CHECK(receive(ends[1]) == -1 && byte == 'a' + i);
    int inner = receive(ends[1]), reader = receive(inner);
    CHECK(got(reader, "pipe") && close(receive(inner)) == 0 && got(reader, ""));
    CHECK(put(inner, "back") && got(nested[0], "back"));
    CHECK(got(receive(ends[1]), "file"));
    CHECK(lseek(receive(ends[1]), 5, SEEK_SET) == 5 && lseek(kept, 0, SEEK_CUR) == 5);
    CHECK(receive(credited[1]) == getpid());
}
