/* Threads that read a mapped file and use sockets, in a process with a shared semaphore. After the
 * last step, the program waits for children in several ways, and changes the file. */
#include "steps.h"

#include <linux/futex.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <semaphore.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>

enum { WORDS = 1 << 16, READERS = 3 };

static const volatile long *input;
static sem_t *semaphore;
static int ends[READERS][2], pair[2];
/* The threads of all stations write this page, which also has the buffers of the system calls. */
static struct {
    long request, sum;
} slots[READERS];

static void *wait_for_semaphore(void *unused) {
    CHECK(sem_wait(semaphore) == 0);
    return unused;
}

/* Answers each request with a sum over a part of the input, until it gets a negative one. */
static void *serve(void *argument) {
    long id = (long)argument;
    for (;;) {
        struct iovec request = {&slots[id].request, sizeof(long)};
        struct msghdr message = {.msg_iov = &request, .msg_iovlen = 1};
        CHECK(recvmsg(ends[id][1], &message, 0) == sizeof(long));
        if (slots[id].request < 0) return NULL;
        slots[id].sum = 0;
        for (long i = slots[id].request; i < WORDS; i += STEPS) slots[id].sum += input[i];
        CHECK(send(ends[id][1], &slots[id].sum, sizeof(long), 0) == sizeof(long));
    }
}

static void send_request(int id, long request) {
    struct iovec bytes = {&request, sizeof request};
    struct msghdr message = {.msg_iov = &bytes, .msg_iovlen = 1};
    CHECK(sendmsg(ends[id][0], &message, 0) == sizeof request);
}

static long ask_readers(long request) {
    long total = 0, sum;
    for (int id = 0; id < READERS; id++) send_request(id, request);
    for (int id = 0; id < READERS; id++) {
        CHECK(recv(ends[id][0], &sum, sizeof sum, 0) == sizeof sum);
        total += sum;
    }
    return total;
}

/* Opens a TCP connection to a new listener, which does not accept it yet. Returns the listener. */
static int connect_over_tcp(int *client) {
    struct sockaddr_in address = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}};
    socklen_t length = sizeof address;
    int listener = socket(AF_INET, SOCK_STREAM, 0), flag = 1;
    CHECK(bind(listener, (void *)&address, length) == 0 && listen(listener, 1) == 0);
    CHECK(getsockname(listener, (void *)&address, &length) == 0);
    *client = socket(AF_INET, SOCK_STREAM, 0);
    CHECK(setsockopt(*client, IPPROTO_TCP, TCP_NODELAY, &flag, sizeof flag) == 0);
    CHECK(connect(*client, (void *)&address, length) == 0);
    flag = 0, length = sizeof flag;
    CHECK(getsockopt(*client, IPPROTO_TCP, TCP_NODELAY, &flag, &length) == 0 && flag);
    CHECK(send(*client, "x", 1, 0) == 1);
    return listener;
}

static void accept_and_close(int listener, int client) {
    struct sockaddr_in peer, own;
    socklen_t length = sizeof peer;
    char byte;
    int server = accept(listener, (void *)&peer, &length);
    CHECK(getsockname(client, (void *)&own, &length) == 0 && own.sin_port == peer.sin_port);
    CHECK(recv(server, &byte, 1, 0) == 1 && byte == 'x');
    CHECK(close(server) == 0 && close(client) == 0 && close(listener) == 0);
}

/* If DISTRIBUTED is set, waits until the threads run on the nodes. Only those have a futex
 * operation for barriers. */
static void await_distribution(void) {
    enum { FUTEX_BARRIER = 64 };
    static int word;
    while (getenv("DISTRIBUTED") && syscall(SYS_futex, &word, FUTEX_BARRIER, 1) < 0) usleep(10000);
}

/* Runs `action` in a child after `delay` microseconds. */
static pid_t in_child(int delay, void (*action)(void)) {
    pid_t child = fork();
    if (child == 0) usleep(delay), action(), _exit(0);
    return child;
}

static void wake_input_futex(void) {
    while (syscall(SYS_futex, input, FUTEX_WAKE, 1) < 1 && access("woken", F_OK) != 0) usleep(10000);
}

static void send_in_two_parts(void) {
    CHECK(send(pair[1], "abc", 3, 0) == 3);
    usleep(700000);
    CHECK(send(pair[1], "def", 3, 0) == 3);
}

static void post_semaphore(void) { CHECK(sem_post(semaphore) == 0); }

/* Creates an input file that is two seconds old, whose pages are still dirty, and maps it. */
static void map_input(void) {
    FILE *file = fopen("input", "w");
    for (long i = 0; i < WORDS; i++) fwrite(&i, sizeof i, 1, file);
    CHECK(fclose(file) == 0);
    struct timespec old = {time(NULL) - 2};
    CHECK(utimensat(AT_FDCWD, "input", (struct timespec[]){old, old}, 0) == 0);
    input = mmap(NULL, WORDS * sizeof *input, PROT_READ, MAP_SHARED, open("input", O_RDONLY), 0);
    CHECK(input != MAP_FAILED);
}

int main(void) {
    map_input();
    int access = PROT_READ | PROT_WRITE, listener = -1, client = -1;
    semaphore = mmap(NULL, sizeof *semaphore, access, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    CHECK(semaphore != MAP_FAILED && sem_init(semaphore, 1, 0) == 0);

    pthread_t readers[READERS], waiter;
    for (long id = 0; id < READERS; id++) {
        CHECK(socketpair(AF_UNIX, SOCK_STREAM, 0, ends[id]) == 0);
        CHECK(pthread_create(&readers[id], NULL, serve, (void *)id) == 0);
    }
    await_distribution();
    long total = 0;
    for (int step = 1; step <= STEPS; step++) {
        begin_step(step);
        /* The connection waits in the listener's queue during the checkpoint at the first point. */
        if (step == 50) listener = connect_over_tcp(&client);
        if (step == 70) accept_and_close(listener, client);
        total += ask_readers(step - 1);
    }
    printf("%ld\n", total);

    pid_t child = in_child(500000, wake_input_futex);
    await_distribution();
    CHECK(syscall(SYS_futex, input, FUTEX_WAIT, 0, NULL) == 0 && creat("woken", 0600) >= 0);
    CHECK(waitpid(child, NULL, 0) == child);

    char bytes[6];
    CHECK(socketpair(AF_UNIX, SOCK_STREAM, 0, pair) == 0);
    child = in_child(0, send_in_two_parts);
    CHECK(recv(pair[0], bytes, 6, MSG_WAITALL) == 6 && waitpid(child, NULL, 0) == child);

    /* Each reader has a copy of the page that changes. */
    await_distribution();
    long before = ask_readers(0), word = 1000;
    CHECK(pwrite(open("input", O_WRONLY), &word, sizeof word, 0) == sizeof word);
    CHECK(ask_readers(0) == before + READERS * word);

    child = in_child(1000000, post_semaphore);
    await_distribution();
    CHECK(pthread_create(&waiter, NULL, wait_for_semaphore, NULL) == 0);
    CHECK(pthread_join(waiter, NULL) == 0 && waitpid(child, NULL, 0) == child);
    for (int id = 0; id < READERS; id++) send_request(id, -1), pthread_join(readers[id], NULL);
    return 0;
}
